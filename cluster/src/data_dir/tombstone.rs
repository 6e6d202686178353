//! Crash-safe deletion of the directory of a removed replica.
//!
//! Deletion takes many steps and may be interrupted by a crash, and the shard may be assigned to
//! this node again before the restart. The directory therefore gets a tombstone first, which is
//! deleted last. A directory with a tombstone is never opened as a replica.

use std::io;
use std::path::Path;

use storage::fs::FileSystem;
use storage::manifest;

/// The name of the tombstone file in the replica's directory.
const TOMBSTONE_FILE: &str = "tombstone";

/// Returns whether `dir` contains a tombstone.
pub(crate) fn is_tombstoned(fs: &dyn FileSystem, dir: &Path) -> io::Result<bool> {
    Ok(fs.list(dir)?.contains(&dir.join(TOMBSTONE_FILE)))
}

/// Durably writes a tombstone into a replica's directory.
pub(crate) fn write_tombstone(fs: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    if !is_tombstoned(fs, dir)? {
        fs.create(&dir.join(TOMBSTONE_FILE))?.sync()?;
    }
    fs.sync_dir(dir)
}

/// Deletes the WAL and the files in a tombstoned directory.
pub(crate) fn delete_replica_data(fs: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    fs.remove_dir_all(&dir.join("wal"))?;
    fs.remove_dir_all(&dir.join("data"))
}

/// Deletes a tombstoned directory.
pub(crate) fn delete_replica_dir(fs: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    delete_replica_data(fs, dir)?;
    let replica = dir.join("replica");
    if fs.list(dir)?.contains(&replica) {
        fs.remove(&replica)?;
    }
    fs.sync_dir(dir)?;
    fs.remove_dir_all(dir)
}

/// Turns a tombstoned directory into one for a new replica. The Parquet files stay, so that the
/// replica need not fetch those that are still live.
pub(crate) fn reset_replica_dir(fs: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    fs.remove_dir_all(&dir.join("wal"))?;
    fs.sync_dir(dir)?;
    for path in [
        dir.join("data").join(manifest::FILE_NAME),
        dir.join("replica"),
        dir.join(TOMBSTONE_FILE),
    ] {
        let parent = path.parent().expect("the path is in the directory");
        if fs.list(parent)?.contains(&path) {
            fs.remove(&path)?;
            fs.sync_dir(parent)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Write};

    use storage::fs::FaultInjectionFileSystem;

    use super::*;

    #[test]
    fn partially_deleted_replica_is_always_tombstoned() {
        let dir = Path::new("/data/shards/7");
        let populated = FaultInjectionFileSystem::new(1);
        for name in [
            "data/MANIFEST",
            "data/parquet/a.parquet",
            "data/parquet/b.parquet",
            "replica",
            "wal/1.wal",
            "wal/hard_state",
        ] {
            let mut file = populated.create(&dir.join(name)).unwrap();
            file.write_all(b"rows").unwrap();
            file.sync().unwrap();
        }

        let mut interruptions = 0;
        for n in 1.. {
            let fs = populated.kill();
            fs.fail_from(n, ErrorKind::Other);
            let removed = write_tombstone(&fs, dir).and_then(|()| delete_replica_dir(&fs, dir));
            let fs = fs.kill();
            let total = populated.files().len();
            if removed.is_ok() {
                assert!(fs.files().is_empty());
                break;
            }

            interruptions += 1;
            let remaining = fs.files().len();
            assert!(
                is_tombstoned(&fs, dir).unwrap() || remaining == total || remaining == 0,
                "{:?} would be mistaken for a replica",
                fs.files()
            );

            // The next start resumes the deletion.
            write_tombstone(&fs, dir)
                .and_then(|()| delete_replica_dir(&fs, dir))
                .unwrap();
            assert!(fs.files().is_empty());
        }
        assert!(interruptions > 10);
    }
}
