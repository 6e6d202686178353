//! Small files that are always read and written in full: the node identity, replica ids, the
//! replica list and the metadata snapshot.
//!
//! ```text
//! | magic "ALLUVIUM" | kind u32 | format u32 | length u64 | payload … | checksum u64 |
//! ```
//!
//! The checksum is the xxh3-64 of all preceding bytes. Integers are little-endian. A file is
//! replaced atomically: a temporary file is written, synced and renamed over it.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use model::ShardId;
use storage::Error as StorageError;
use storage::fs::FileSystem;
use xxhash_rust::xxh3::xxh3_64;

use crate::Result;

const MAGIC: &[u8; 8] = b"ALLUVIUM";
const HEADER_BYTES: usize = 24;
const CHECKSUM_BYTES: usize = 8;

/// Content type of a state file. Discriminants must never be reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub(crate) enum StateFileKind {
    Identity = 1,
    Replica = 2,
    Metadata = 3,
    Replicas = 4,
    History = 5,
    ObjectStore = 6,
    StoreOwner = 7,
    Restore = 8,
    StoreRequired = 9,
}

/// The only format version that this binary reads and writes. Startup reads the identity first, so
/// it rejects an older data directory before modifying anything in it.
const FORMAT_VERSION: u32 = 3;

/// Replaces the file atomically and durably.
pub(crate) fn save(
    disk: &dyn FileSystem,
    path: &Path,
    kind: StateFileKind,
    payload: &[u8],
) -> Result<()> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + payload.len() + CHECKSUM_BYTES);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&(kind as u32).to_le_bytes());
    bytes.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
    bytes.extend_from_slice(&(payload.len() as u64).to_le_bytes());
    bytes.extend_from_slice(payload);
    bytes.extend_from_slice(&xxh3_64(&bytes).to_le_bytes());

    let temp_path = path.with_extension("new");
    let io = |operation: &'static str| {
        move |source: io::Error| StorageError::io(operation, path, source)
    };
    // Remove the temporary file that a crash in this function may have left. Nothing refers to it.
    if path_exists(disk, &temp_path)? {
        disk.remove(&temp_path).map_err(io("remove"))?;
    }

    let write = || -> io::Result<()> {
        let mut file = disk.create(&temp_path)?;
        file.write_all(&bytes)?;
        file.sync()
    };
    if let Err(error) = write() {
        // Remove the partial file, so that a retry after a disk-full error can succeed.
        let _ = disk.remove(&temp_path);
        return Err(StorageError::io("write", path, error).into());
    }

    disk.rename(&temp_path, path).map_err(io("rename"))?;
    sync_parent_dir(disk, path)
}

fn sync_parent_dir(disk: &dyn FileSystem, path: &Path) -> Result<()> {
    let synced = disk.sync_dir(path.parent().expect("state file has a parent directory"));
    synced.map_err(|e| StorageError::io("sync the parent directory of", path, e).into())
}

/// Like [`load`], but also syncs the parent directory. Use it when later actions depend on the
/// contents: a killed process may have renamed the file without syncing the directory.
pub(crate) fn load_and_sync(
    disk: &dyn FileSystem,
    path: &Path,
    kind: StateFileKind,
) -> Result<Option<Vec<u8>>> {
    let payload = load(disk, path, kind)?;
    if payload.is_some() {
        sync_parent_dir(disk, path)?;
    }
    Ok(payload)
}

/// Returns the file's payload, or `None` if the file does not exist.
pub(crate) fn load(
    disk: &dyn FileSystem,
    path: &Path,
    kind: StateFileKind,
) -> Result<Option<Vec<u8>>> {
    if !path_exists(disk, path)? {
        return Ok(None);
    }

    let bytes = disk
        .read(path)
        .map_err(|e| StorageError::io("read", path, e))?;
    let corrupt = |offset: usize, message: &str| StorageError::Corrupt {
        path: path.to_owned(),
        offset: offset as u64,
        reason: message.to_owned(),
    };
    if bytes.len() < HEADER_BYTES + CHECKSUM_BYTES || &bytes[..8] != MAGIC {
        return Err(corrupt(0, "invalid magic bytes: not an alluvium state file").into());
    }

    // Verify length and checksum first, because the version of a corrupt file is meaningless. All
    // future formats must keep both at these offsets.
    let end = bytes.len() - CHECKSUM_BYTES;
    if u64::from_le_bytes(bytes[16..24].try_into().expect("eight bytes"))
        != (end - HEADER_BYTES) as u64
    {
        return Err(corrupt(16, "length mismatch").into());
    }
    if u64::from_le_bytes(bytes[end..].try_into().expect("eight bytes")) != xxh3_64(&bytes[..end]) {
        return Err(corrupt(end, "checksum mismatch").into());
    }

    let read_u32 = |offset: usize| {
        u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
    };
    if read_u32(12) > FORMAT_VERSION {
        return Err(StorageError::NewerFormat {
            path: path.to_owned(),
            found: read_u32(12),
            supported: FORMAT_VERSION,
        }
        .into());
    }
    if read_u32(12) < FORMAT_VERSION {
        return Err(StorageError::OlderFormat {
            path: path.to_owned(),
            found: read_u32(12),
            supported: FORMAT_VERSION,
        }
        .into());
    }
    if read_u32(8) != kind as u32 {
        return Err(corrupt(8, "unexpected state file kind").into());
    }

    Ok(Some(bytes[HEADER_BYTES..end].to_vec()))
}

/// Reads every state file of a stopped node's data directory and returns those that are corrupt.
pub(crate) fn check_state_files(
    disk: &dyn FileSystem,
    data_dir: &Path,
) -> Vec<(PathBuf, crate::Error)> {
    let mut corrupt_files = Vec::new();
    let mut files = vec![
        (data_dir.join("identity"), StateFileKind::Identity),
        (data_dir.join("replicas"), StateFileKind::Replicas),
        (
            data_dir.join("meta").join("snapshot"),
            StateFileKind::Metadata,
        ),
    ];

    match disk.list(&data_dir.join("shards")) {
        Ok(shards) => {
            let shards = shards
                .into_iter()
                .filter(|dir| parse_shard_dir(dir).is_some());
            files.extend(shards.map(|shard| (shard.join("replica"), StateFileKind::Replica)));
        }
        Err(e) => corrupt_files.push((
            data_dir.join("shards"),
            StorageError::io("list", data_dir.join("shards"), e).into(),
        )),
    }

    corrupt_files.extend(
        files
            .into_iter()
            .filter_map(|(path, kind)| load(disk, &path, kind).err().map(|error| (path, error))),
    );
    corrupt_files
}

/// Parses the shard id from a directory name. Returns `None` for unrelated entries, such as those
/// created by an operator or the OS.
pub(crate) fn parse_shard_dir(dir: &Path) -> Option<ShardId> {
    dir.file_name()?.to_str()?.parse().ok().map(ShardId)
}

/// Returns `true` if a file or directory exists at `path`.
pub(crate) fn path_exists(disk: &dyn FileSystem, path: &Path) -> Result<bool> {
    let dir = path.parent().expect("state file has a parent directory");
    let names = disk
        .list(dir)
        .map_err(|e| StorageError::io("list", dir, e))?;
    Ok(names
        .iter()
        .any(|name| name.file_name() == path.file_name()))
}

#[cfg(test)]
mod tests {
    use storage::fs::FaultInjectionFileSystem;

    use super::*;

    #[test]
    fn file_of_the_previous_format_is_rejected_with_a_remedy() {
        let disk = FaultInjectionFileSystem::new(1);
        let path = Path::new("/data/snapshot");
        save(&disk, path, StateFileKind::Metadata, b"{}").unwrap();
        let mut bytes = disk.read(path).unwrap().to_vec();
        let end = bytes.len() - CHECKSUM_BYTES;
        bytes[12..16].copy_from_slice(&(FORMAT_VERSION - 1).to_le_bytes());
        let checksum = xxh3_64(&bytes[..end]);
        bytes[end..].copy_from_slice(&checksum.to_le_bytes());
        disk.remove(path).unwrap();
        disk.create(path).unwrap().write_all(&bytes).unwrap();
        let error = load(&disk, path, StateFileKind::Metadata).unwrap_err();
        assert!(
            matches!(
                error,
                crate::Error::Storage(StorageError::OlderFormat { .. })
            ),
            "{error}"
        );
        assert!(error.to_string().contains("empty --data-dir"), "{error}");
    }

    /// This includes the format version, where a flipped bit would otherwise suggest that a newer
    /// binary is needed.
    #[test]
    fn every_bit_flip_is_reported_as_corruption() {
        let disk = FaultInjectionFileSystem::new(1);
        let path = Path::new("/data/identity");
        save(&disk, path, StateFileKind::Identity, b"who I am").unwrap();
        let intact = disk.read(path).unwrap();
        for bit in 0..intact.len() * 8 {
            let mut corrupted = intact.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            disk.remove(path).unwrap();
            disk.create(path).unwrap().write_all(&corrupted).unwrap();
            let result = load(&disk, path, StateFileKind::Identity);
            assert!(
                matches!(
                    result,
                    Err(crate::Error::Storage(StorageError::Corrupt { .. }))
                ),
                "bit {bit}: {result:?}"
            );
        }
    }
}
