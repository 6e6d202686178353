//! Removes what a replica kept that has left the node.
//!
//! That takes many steps, and a crash may come between any two; by the next start the shard may have been placed here again. So
//! the folder is marked first, and the mark goes last: what is left under it is never opened (`tests`).

use std::io;
use std::path::Path;

use storage::disk::Disk;

/// The mark: a file in the replica's folder.
const MARK: &str = "departed";

/// Whether a folder is what a replica left behind.
pub(crate) fn is_marked(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    Ok(disk.list(dir)?.contains(&dir.join(MARK)))
}

/// Marks a replica's folder, durably.
pub(crate) fn mark(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    if !is_marked(disk, dir)? {
        disk.create(&dir.join(MARK))?.sync()?;
    }
    disk.sync_dir(dir)
}

/// Removes a marked folder.
pub(crate) fn remove(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    disk.remove_dir_all(&dir.join("wal"))?;
    disk.remove_dir_all(&dir.join("data"))?;
    let replica = dir.join("replica");
    if disk.list(dir)?.contains(&replica) {
        disk.remove(&replica)?;
    }
    disk.sync_dir(dir)?;
    disk.remove_dir_all(dir)
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Write};

    use storage::disk::FaultyDisk;

    use super::*;

    #[test]
    fn what_is_left_of_a_replica_is_marked_wherever_its_removal_stops() {
        let dir = Path::new("/data/shards/7");
        let full = FaultyDisk::new(1);
        for name in ["data/MANIFEST", "data/parquet/a.parquet", "data/parquet/b.parquet", "replica", "wal/1.wal", "wal/hard_state"] {
            let mut file = full.create(&dir.join(name)).unwrap();
            file.write_all(b"rows").unwrap();
            file.sync().unwrap();
        }
        let mut stops = 0;
        for n in 1.. {
            let disk = full.kill();
            disk.fail_from(n, ErrorKind::Other);
            let removed = mark(&disk, dir).and_then(|()| remove(&disk, dir));
            let (disk, all) = (disk.kill(), full.files().len());
            if removed.is_ok() {
                assert!(disk.files().is_empty());
                break;
            }
            stops += 1;
            let left = disk.files().len();
            assert!(is_marked(&disk, dir).unwrap() || left == all || left == 0, "{:?} are taken for a replica", disk.files());
            // The next start goes on with it.
            mark(&disk, dir).and_then(|()| remove(&disk, dir)).unwrap();
            assert!(disk.files().is_empty());
        }
        assert!(stops > 10);
    }
}
