//! File transfer between replicas: receiving files and reading them for sending.
//!
//! A received file becomes visible only when it is complete. It is written under `incoming/`,
//! checked against its manifest entry, synced, verified by reading it back, and then renamed. A
//! crash leaves either the complete file or a partial one under `incoming/`, which the next open
//! removes. A file being sent stays on disk until its reader is dropped. Sending a corrupt file
//! always fails before the last bytes.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use model::Timestamp;
use parking_lot::Mutex;
use xxhash_rust::xxh3::Xxh3;

use super::Shard;
use super::state::ShardState;
use crate::file_meta::FileMeta;
use crate::fs::{FileSystem, ReadAt, WriteFile};
use crate::sst::{ParquetFiles, read_error};
use crate::{Error, Result};

/// The subdirectory of the shard directory for files that are being received.
pub(super) const INCOMING_DIR: &str = "incoming";

/// Removes partially received files left by an earlier process.
pub(super) fn remove_partial_files(fs: &dyn FileSystem, dir: &Path) -> Result<()> {
    let incoming = dir.join(INCOMING_DIR);
    let leftovers = fs
        .list(&incoming)
        .map_err(|e| Error::io("list", &incoming, e))?;
    leftovers.iter().try_for_each(|path| match fs.remove(path) {
        // A replica that was just closed may still be finishing a transfer.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(|e| Error::io("remove", path, e)),
    })
}

impl Shard {
    /// Returns those of `files` that must be fetched: files that are missing, or are corrupt and
    /// not yet live. Orphan files with a matching path are verified in full and reused if intact.
    pub fn missing_files(&self, files: &[FileMeta]) -> Vec<FileMeta> {
        let orphans: Vec<FileMeta> = self
            .state
            .lock()
            .matching_orphans(files)
            .into_iter()
            .cloned()
            .collect();
        for file in orphans {
            match self
                .parquet
                .verify(&file)
                .and_then(|()| self.parquet.sync_dirs([&file]))
            {
                Ok(()) => self.state.lock().stage_orphan(&file),
                Err(Error::Corrupt { .. }) => {
                    let _guard = self.rename_lock.lock();
                    if self.state.lock().remove_orphan(&file.path) {
                        self.parquet.remove([file.path.as_str()]);
                    }
                }
                // The error may be transient. Treat the file as missing for now.
                Err(error) => {
                    tracing::warn!(
                        shard = %self.options.shard,
                        path = file.path,
                        %error,
                        "failed to verify file"
                    )
                }
            }
        }

        let corrupt = self.parquet.corruption().paths();
        let state = self.state.lock();
        let mut missing = state.missing(files);
        missing.extend(
            files
                .iter()
                .filter(|file| corrupt.contains(&file.path) && state.is_staged(file))
                .cloned(),
        );
        missing
    }

    /// Starts receiving a file. An existing copy is replaced once the new one is complete, which
    /// repairs corruption. Fails with [`Error::ValidationFailed`] after [`Shard::stop_receiving`].
    pub fn receive_file(&self, file: &FileMeta) -> Result<FileReceiver> {
        if !file.has_valid_path() || file.is_tiered() {
            return Err(Error::ValidationFailed {
                resource: file.path.clone(),
                reason: "the path is outside the shard directory".to_owned(),
            });
        }

        // This reference makes the shard count as in use, so take it before creating anything.
        let parquet = self.is_receiving.lock().then(|| self.parquet.clone());
        let parquet = parquet.ok_or_else(|| Error::ValidationFailed {
            resource: file.path.clone(),
            reason: "the replica was removed from this node".to_owned(),
        })?;

        let fs = &self.options.fs;
        let incoming_dir = self.options.dir.join(INCOMING_DIR);
        fs.create_dir_all(&incoming_dir)
            .map_err(|e| Error::io("create", &incoming_dir, e))?;

        let nonce = fs
            .nonce()
            .map_err(|e| Error::io("generate a file name in", &incoming_dir, e))?;
        let path = incoming_dir.join(format!("{nonce:016x}"));
        let temp_file = fs
            .create(&path)
            .map_err(|e| Error::io("create", &path, e))?;

        Ok(FileReceiver {
            meta: file.clone(),
            path,
            temp_file: Some(temp_file),
            written: 0,
            hash: Box::default(),
            parquet,
            rename_lock: self.rename_lock.clone(),
            state: self.state.clone(),
        })
    }

    /// Refuses all later transfers, which would recreate the shard directory after its deletion.
    /// Those that have started keep the shard [in use](Shard::is_in_use) until they end.
    pub fn stop_receiving(&self) {
        *self.is_receiving.lock() = false;
    }

    /// Opens a file for sending. It must be referenced by the manifest or by an edit that has not
    /// been applied yet. A tiered file is read from the object store.
    pub fn open_for_sending(&self, path: &str) -> Result<FileSender> {
        let meta = self.state.lock().pin(path);
        let meta = meta.ok_or_else(|| Error::NoSuchFile {
            shard: self.options.shard,
            path: path.to_owned(),
        })?;

        let full_path = self.options.dir.join(&meta.path);
        if self.parquet.corruption().contains(path) {
            return Err(Error::Corrupt {
                path: full_path,
                offset: 0,
                reason: "the file was previously found corrupt".to_owned(),
            });
        }

        let (full_path, file): (PathBuf, Arc<dyn ReadAt>) = match self.parquet.object(&meta)? {
            Some(object) => (object.url(), object as Arc<dyn ReadAt>),
            None => {
                let file = self.options.fs.open(&full_path).map_err(|e| {
                    self.parquet
                        .corruption()
                        .record_error(path, read_error("open", &full_path, 0, e))
                })?;
                (full_path, file)
            }
        };

        Ok(FileSender {
            meta,
            path: full_path,
            file,
            parquet: self.parquet.clone(),
            sequential: Mutex::default(),
        })
    }

    /// Returns the live files in which reads found corruption. Each must be
    /// [fetched](Shard::receive_file) again.
    ///
    /// A newly reported file is first verified in full. It is logged once if it is corrupt, and
    /// omitted if it is intact.
    pub fn corrupt_files(&self) -> Vec<FileMeta> {
        let mut corrupt = Vec::new();
        for (path, confirmed) in self.parquet.corruption().files() {
            let file = {
                let state = self.state.lock();
                state
                    .pin(&path)
                    .map(|file| (state.live_file(&file).is_some(), file))
            };
            let Some((is_live, file)) = file else {
                self.parquet.corruption().remove(&path);
                continue;
            };
            if !is_live {
                // The file is obsolete or awaiting deletion.
                self.parquet.corruption().remove(&path);
                continue;
            }

            if !confirmed {
                match self.parquet.confirm_corruption(&file) {
                    Err(error @ Error::Corrupt { .. }) => {
                        let from = Timestamp(file.min_time).to_rfc3339();
                        let to = Timestamp(file.max_time).to_rfc3339();
                        tracing::error!(
                            shard = %self.options.shard,
                            %error,
                            rows = file.rows,
                            from,
                            to,
                            "file is corrupt; its rows are unavailable"
                        );
                    }
                    // The file is intact, or cannot be verified right now.
                    _ => continue,
                }
            }
            corrupt.push((*file).clone());
        }

        corrupt
    }

    /// Sets whether corrupt files will be repaired. If so, reads of them fail with the retryable
    /// [`Error::Repairing`].
    pub fn set_repairs_expected(&self, expected: bool) {
        self.parquet.corruption().set_repairs_expected(expected);
    }

    /// Reuses orphan files that match `files`. Only the tail is checked; other corruption is
    /// detected on read.
    pub(super) fn reuse_orphans(&self, files: &[FileMeta]) {
        let orphans: Vec<FileMeta> = self
            .state
            .lock()
            .matching_orphans(files)
            .into_iter()
            .cloned()
            .collect();

        let is_intact = |file: &FileMeta| {
            let checked = self.parquet.check_tail(file).inspect_err(|error| {
                tracing::warn!(
                    shard = %self.options.shard,
                    path = file.path,
                    %error,
                    "existing file does not match its manifest entry"
                )
            });
            checked.is_ok()
        };

        let intact: Vec<FileMeta> = orphans.into_iter().filter(is_intact).collect();
        match self.parquet.sync_dirs(&intact) {
            Ok(()) => intact
                .iter()
                .for_each(|file| self.state.lock().stage_orphan(file)),
            Err(error) => {
                tracing::warn!(shard = %self.options.shard, %error, "failed to reuse existing files")
            }
        }
    }
}

/// Receives one file. Dropping it before [`finish`](FileReceiver::finish) succeeds removes the
/// partial file.
pub struct FileReceiver {
    meta: FileMeta,
    path: PathBuf,
    temp_file: Option<Box<dyn WriteFile>>,
    written: u64,
    hash: Box<Xxh3>,
    parquet: Arc<ParquetFiles>,
    rename_lock: Arc<Mutex<()>>,
    state: Arc<Mutex<ShardState>>,
}

impl std::fmt::Debug for FileReceiver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileReceiver")
            .field("path", &self.meta.path)
            .field("written", &self.written)
            .finish_non_exhaustive()
    }
}

impl FileReceiver {
    /// Appends the next bytes of the file.
    pub fn write(&mut self, bytes: &[u8]) -> Result<()> {
        let written = self.written + bytes.len() as u64;
        if written > self.meta.bytes {
            return Err(self.validation_error(format!(
                "file is larger than the expected {} bytes",
                self.meta.bytes
            )));
        }
        let temp_file = self
            .temp_file
            .as_mut()
            .expect("the file is open until it is finished");
        temp_file
            .write_all(bytes)
            .map_err(|e| Error::io("write", &self.path, e))?;
        self.hash.update(bytes);
        self.written = written;
        Ok(())
    }

    /// Syncs and verifies the file, then adds it to the shard.
    ///
    /// # Errors
    ///
    /// [`Error::ValidationFailed`] if the length or checksum does not match the manifest entry.
    pub fn finish(mut self) -> Result<()> {
        if self.written != self.meta.bytes {
            return Err(self.validation_error(format!(
                "file has {} bytes, expected {}",
                self.written, self.meta.bytes
            )));
        }
        if self.hash.digest() != self.meta.checksum {
            return Err(self.validation_error("checksum mismatch".to_owned()));
        }

        let mut temp_file = self
            .temp_file
            .take()
            .expect("the file is open until it is finished");
        #[cfg(feature = "planted-bugs")]
        crate::planted_bugs::skip_sync(&mut temp_file);
        // A failed sync is not fatal here: nothing references the file yet, so it is removed and
        // fetched again.
        let synced = temp_file
            .sync()
            .map_err(|e| Error::io("sync", &self.path, e));
        drop(temp_file);
        synced?;
        self.parquet.verify_at(&self.path, &self.meta)?;

        // Prevent deletion of this path between the rename and the state update.
        let rename_lock = self.rename_lock.clone();
        let _guard = rename_lock.lock();
        let result = self.parquet.rename_into_place(&self.path, &self.meta);
        match &result {
            Ok(()) => self.state.lock().stage_received(self.meta.clone()),
            Err(_) => self.state.lock().mark_orphan(&self.meta),
        }
        result
    }

    fn validation_error(&self, reason: String) -> Error {
        Error::ValidationFailed {
            resource: format!("received file {}", self.meta.path),
            reason,
        }
    }
}

impl Drop for FileReceiver {
    fn drop(&mut self) {
        drop(self.temp_file.take());
        match self.parquet.fs().remove(&self.path) {
            Ok(()) => {}
            // The file was renamed into place.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(
                    path = %self.path.display(),
                    %error,
                    "failed to remove partially received file; will retry at next start"
                )
            }
        }
    }
}

/// Reads a file for sending. The file stays on disk until this is dropped.
pub struct FileSender {
    meta: Arc<FileMeta>,
    path: PathBuf,
    file: Arc<dyn ReadAt>,
    parquet: Arc<ParquetFiles>,
    /// Number of bytes read sequentially from the start, and their running hash.
    sequential: Mutex<(u64, Box<Xxh3>)>,
}

impl std::fmt::Debug for FileSender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileSender")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl FileSender {
    /// Stops pinning the file on disk. For slow readers that must not delay its deletion.
    pub(super) fn unpinned(self) -> FileSender {
        FileSender {
            meta: Arc::new(FileMeta::clone(&self.meta)),
            ..self
        }
    }

    /// Returns the file's manifest entry.
    pub fn meta(&self) -> &FileMeta {
        &self.meta
    }

    /// Reads up to `max` bytes at `offset`. Returns no bytes at the end of the file.
    ///
    /// The receiver verifies the data. In addition, reading a corrupt file sequentially returns an
    /// error instead of the last bytes.
    pub fn read(&self, offset: u64, max: usize) -> Result<Bytes> {
        let mut bytes = vec![0; self.meta.bytes.saturating_sub(offset).min(max as u64) as usize];
        if bytes.is_empty() {
            return Ok(Bytes::new());
        }

        let record_error = |error| self.parquet.record_error(&self.meta, error);
        self.file
            .read_exact_at(&mut bytes, offset)
            .map_err(|e| record_error(read_error("read", &self.path, offset, e)))?;

        let mut sequential = self.sequential.lock();
        let (read, hash) = &mut *sequential;
        if *read == offset {
            hash.update(&bytes);
            *read += bytes.len() as u64;
            if *read == self.meta.bytes && hash.digest() != self.meta.checksum {
                let reason = "file checksum mismatch".to_owned();
                return Err(record_error(Error::Corrupt {
                    path: self.path.clone(),
                    offset: 0,
                    reason,
                }));
            }
        }

        Ok(bytes.into())
    }
}
