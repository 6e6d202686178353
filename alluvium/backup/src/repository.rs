//! The objects at a backup URL.
//!
//! ```text
//! backups/<id>.json.gz               the index of a complete backup (cluster::backup), in gzip
//! files/<checksum>-<bytes>.parquet   a data file, shared by all backups that contain it
//! locks/<kind>-<id>                  an empty object of a running command (lock)
//! ```
//!
//! An object appears only when it is complete, and an index is written after all its files.
//! Objects with other names are ignored and never deleted.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{Read, Write};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster::ObjectStoreUrl;
use cluster::backup::{BackupFile, BackupIndex};
use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;
use futures::{StreamExt, TryStreamExt, stream};
use model::Timestamp;
use object_store::buffered::BufWriter;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use xxhash_rust::xxh3::Xxh3;

use crate::error::{Error, Result};
use crate::progress::Event;

const INDEX_DIR: &str = "backups";
const INDEX_SUFFIX: &str = ".json.gz";
pub(crate) const FILE_DIR: &str = "files";
/// Time for which a failed request to S3 is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Bytes per request.
const PART_BYTES: u64 = 8 << 20;
/// Maximum number of parts of an upload. S3 allows 10,000.
const MAX_PARTS: u64 = 9_000;

/// The backups, or the export, at one URL.
pub struct Repository {
    pub(crate) url: ObjectStoreUrl,
    pub(crate) store: Arc<dyn ObjectStore>,
}

/// Returns a backup id such as `20260131-235959-123-9f2c`. Ids sort by time.
pub(crate) fn new_id(now: Timestamp, random: u16) -> String {
    let text = now.to_rfc3339();
    let mut digits = text.chars().filter(char::is_ascii_digit);
    let date: String = digits.by_ref().take(8).collect();
    let time: String = digits.take(6).collect();
    let millis = now.0 / 1_000_000 % 1_000;
    format!("{date}-{time}-{millis:03}-{random:04x}")
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn is_id(text: &str) -> bool {
    text.split('-').map(str::len).eq([8, 6, 3, 4]) && text.split('-').all(is_hex)
}

/// Returns whether `name` has the form of [`BackupFile::name`].
pub(crate) fn is_file_name(name: &str) -> bool {
    let parts = name
        .strip_suffix(".parquet")
        .and_then(|s| s.split_once('-'));
    parts.is_some_and(|(checksum, bytes)| {
        checksum.len() == 16 && is_hex(checksum) && bytes.parse::<u64>().is_ok()
    })
}

pub(crate) fn index_key(id: &str) -> Path {
    Path::from(format!("{INDEX_DIR}/{id}{INDEX_SUFFIX}"))
}

pub(crate) fn file_key(name: &str) -> Path {
    Path::from(format!("{FILE_DIR}/{name}"))
}

impl Repository {
    /// Creates a client for `url`. Nothing is read or created.
    pub fn open(url: ObjectStoreUrl) -> Result<Repository> {
        match url.open(RETRY_TIMEOUT) {
            Ok(store) => Ok(Repository { url, store }),
            Err(error) => Err(Error::Store {
                operation: "open",
                url: url.to_string(),
                reason: error.to_string(),
            }),
        }
    }

    /// Returns the error for a failed operation on `key`.
    pub(crate) fn error(&self, operation: &'static str, key: &Path, cause: impl Display) -> Error {
        Error::Store {
            operation,
            url: self.object_url(key),
            reason: cause.to_string(),
        }
    }

    /// Returns the error for an object with the wrong content.
    pub(crate) fn corruption_error(&self, key: &Path, reason: impl Display) -> Error {
        Error::CorruptObject {
            url: self.object_url(key),
            reason: reason.to_string(),
        }
    }

    fn read_error(&self, key: &Path, error: object_store::Error) -> Error {
        match error {
            object_store::Error::NotFound { .. } => Error::MissingObject {
                url: self.object_url(key),
            },
            other if cluster::is_archived(&other) => Error::ArchivedObject {
                url: self.object_url(key),
            },
            other => self.error("read", key, other),
        }
    }

    fn object_url(&self, key: &Path) -> String {
        format!("{}/{key}", self.url)
    }

    /// Returns the objects directly in `dir`, by name.
    pub(crate) async fn list(&self, dir: &str) -> Result<BTreeMap<String, ObjectMeta>> {
        let prefix = Path::from(dir);
        let listing = self.store.list(Some(&prefix)).try_collect::<Vec<_>>().await;
        let mut objects = BTreeMap::new();
        for object in listing.map_err(|error| self.error("list", &prefix, error))? {
            if object.location.parts_count() == 2 {
                let name = object.location.filename().unwrap_or_default().to_owned();
                objects.insert(name, object);
            }
        }
        Ok(objects)
    }

    /// Returns the sizes in bytes of all objects, by key.
    pub(crate) async fn object_sizes(&self) -> Result<BTreeMap<String, u64>> {
        self.store
            .list(None)
            .map_ok(|object| (object.location.to_string(), object.size))
            .try_collect()
            .await
            .map_err(|error| self.error("list", &Path::default(), error))
    }

    /// Reads an object into memory.
    pub(crate) async fn get(&self, key: &Path) -> Result<Bytes> {
        let read = async { self.store.get(key).await?.bytes().await };
        read.await.map_err(|error| self.read_error(key, error))
    }

    /// Reads a range of an object. The result is shorter if the object ends within it.
    pub(crate) async fn get_range(&self, key: &Path, range: Range<u64>) -> Result<Bytes> {
        let read = self.store.get_range(key, range).await;
        read.map_err(|error| self.read_error(key, error))
    }

    /// Atomically creates or replaces an object.
    pub(crate) async fn put(&self, key: &Path, bytes: Vec<u8>) -> Result<()> {
        match self.store.put(key, bytes.into()).await {
            Ok(_) => Ok(()),
            Err(error) => Err(self.error("write", key, error)),
        }
    }

    /// Deletes objects. A missing one is not an error.
    pub(crate) async fn delete(&self, keys: Vec<Path>) -> Result<()> {
        let mut results = self.store.delete_stream(stream::iter(keys).map(Ok).boxed());
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => {
                    return Err(Error::Store {
                        operation: "delete an object in",
                        url: self.url.to_string(),
                        reason: error.to_string(),
                    });
                }
            }
        }
        Ok(())
    }

    /// Returns the ids of the complete backups, oldest first.
    pub(crate) async fn ids(&self) -> Result<Vec<String>> {
        let objects = self.list(INDEX_DIR).await?;
        let ids = objects
            .keys()
            .filter_map(|name| name.strip_suffix(INDEX_SUFFIX));
        Ok(ids.filter(|id| is_id(id)).map(str::to_owned).collect())
    }

    /// Returns `requested`, or else all ids, oldest first. Fails if there is no such backup.
    pub(crate) async fn select(&self, requested: Option<String>) -> Result<Vec<String>> {
        let ids = self.ids().await?;
        let url = self.url.to_string();
        match requested {
            _ if ids.is_empty() => Err(Error::NoBackups { url }),
            None => Ok(ids),
            Some(id) if ids.contains(&id) => Ok(vec![id]),
            Some(id) => Err(Error::BackupNotFound { id, url }),
        }
    }

    /// Reads and verifies the index of a backup.
    pub(crate) async fn read_index(&self, id: &str) -> Result<BackupIndex> {
        let key = index_key(id);
        let compressed = self.get(&key).await?;
        let mut json = Vec::new();
        if let Err(error) = MultiGzDecoder::new(&compressed[..]).read_to_end(&mut json) {
            return Err(self.corruption_error(&key, error));
        }
        BackupIndex::decode(&json).map_err(|error| self.error("decode", &key, error))
    }

    /// Writes the index of a backup, which makes the backup complete.
    pub(crate) async fn write_index(&self, id: &str, index: &BackupIndex) -> Result<()> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(&index.encode())?;
        self.put(&index_key(id), encoder.finish()?).await
    }

    /// Returns those of `files` that the repository lacks, or has with another size.
    pub(crate) async fn missing_files(
        &self,
        files: &BTreeMap<String, BackupFile>,
    ) -> Result<Vec<BackupFile>> {
        let stored = self.list(FILE_DIR).await?;
        let missing = files.iter().filter(|(name, file)| {
            let size = stored.get(name.as_str()).map(|object| object.size);
            size != Some(file.bytes)
        });
        Ok(missing.map(|(_, file)| *file).collect())
    }

    /// Fails if any of `files` is archived, which a listing does not show.
    pub(crate) async fn ensure_not_archived(
        &self,
        files: &BTreeMap<String, BackupFile>,
    ) -> Result<()> {
        let keys = files.keys().map(|name| file_key(name)).collect();
        let archived = cluster::find_archived(&*self.store, keys).await;
        let archived = archived.map_err(|error| self.error("read", &FILE_DIR.into(), error))?;
        match archived.first() {
            None => Ok(()),
            Some(key) => Err(Error::ArchivedFiles {
                url: self.object_url(key),
                archived: archived.len(),
                files: files.len(),
            }),
        }
    }

    /// Returns a writer for an object of `bytes`. It appears when the writer is shut down.
    pub(crate) fn writer(&self, key: &Path, bytes: u64) -> BufWriter {
        let part_bytes = PART_BYTES.max(bytes / MAX_PARTS) as usize;
        BufWriter::with_capacity(self.store.clone(), key.clone(), part_bytes)
            .with_max_concurrency(2)
    }

    /// Copies `file` to `out` and verifies it. The error names a missing or corrupt object.
    pub(crate) async fn read_file(
        &self,
        file: &BackupFile,
        out: &mut (impl AsyncWrite + Unpin),
        on_event: &dyn Fn(Event),
    ) -> Result<()> {
        self.read_object(file_key(&file.name()), file, out, on_event)
            .await
    }

    /// Like [`read_file`](Self::read_file), for the copy of `file` at `key`.
    pub(crate) async fn read_object(
        &self,
        key: Path,
        file: &BackupFile,
        out: &mut (impl AsyncWrite + Unpin),
        on_event: &dyn Fn(Event),
    ) -> Result<()> {
        let head = self.store.head(&key).await;
        let size = head.map_err(|error| self.read_error(&key, error))?.size;
        if size != file.bytes {
            let reason = format!("it has {size} bytes instead of {}", file.bytes);
            return Err(self.corruption_error(&key, reason));
        }

        let mut hash = Box::new(Xxh3::new());
        for start in (0..size).step_by(PART_BYTES as usize) {
            let range = start..size.min(start + PART_BYTES);
            let part = self.get_range(&key, range).await?;
            hash.update(&part);
            out.write_all(&part).await?;
            on_event(Event::Transferred(part.len() as u64));
        }

        if hash.digest() != file.checksum {
            return Err(self.corruption_error(&key, "checksum mismatch"));
        }
        Ok(out.flush().await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generated_names_are_recognized() {
        let id = new_id(Timestamp(1_769_903_999_007_000_000), 0x2c);
        assert_eq!(id, "20260131-235959-007-002c");
        assert!(is_id(&id) && !is_id("2026-01-31"));
        assert!(is_file_name("00000000000000ff-12.parquet"));
        assert!(!is_file_name("2026-01.parquet"));
    }
}
