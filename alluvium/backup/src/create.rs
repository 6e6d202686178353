//! Creation of a backup: snapshot the cluster, copy the missing files, then write the index.
//!
//! If a node fails or a shard is split, the backup continues from a new snapshot. The files that
//! were already copied count towards it.

use std::cell::RefCell;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use client::{Body, Client};
use cluster::backup::{BACKUP_LEASE, BackupFile, BackupIndex, BackupProgress, BackupState};
use futures::{StreamExt, TryStreamExt, stream};
use http::Method;
use model::Timestamp;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::Xxh3;

use crate::error::{Error, Result};
use crate::lock::{Lock, LockKind};
use crate::progress::Event;
use crate::repository::{Repository, file_key, new_id};
use crate::{CONCURRENT_FILES, create_private_dir};

/// Maximum number of snapshots per backup.
const MAX_ATTEMPTS: u32 = 10;
/// Time for which attempts are repeated while none of them copies a file.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay after the first failed attempt. It grows linearly.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Number of progress reports per lease, so that a few may fail.
const REPORTS_PER_LEASE: u32 = 6;
/// Maximum time for a progress report, which may have to wait for an election.
const REPORT_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time for flushing all shards.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(900);
/// Maximum time without data from the server during a transfer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// One backup of a cluster. Call [`start`](Self::start), [`run`](Self::run) and then
/// [`finish`](Self::finish), even if `run` failed or was cancelled.
pub struct Backup<'a> {
    id: String,
    repository: &'a Repository,
    client: &'a Client,
    lock: Lock<'a>,
    progress: RefCell<BackupProgress>,
}

impl<'a> Backup<'a> {
    /// Registers a backup with the cluster of `client`. Its id is derived from `now` and `random`.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable, or if the token is not an admin token for all databases.
    pub async fn start(
        repository: &'a Repository,
        client: &'a Client,
        now: Timestamp,
        random: u16,
    ) -> Result<Backup<'a>> {
        let id = new_id(now, random);
        let backup = Backup {
            repository,
            client,
            lock: Lock::new(repository, LockKind::Backup, &id),
            progress: RefCell::new(BackupProgress {
                id: id.clone(),
                state: BackupState::Running,
                files: 0,
                bytes: 0,
                copied_bytes: 0,
            }),
            id,
        };
        backup.report().await?;
        Ok(backup)
    }

    /// Makes the backup, and returns its id and its sizes. The future may be dropped at any time.
    ///
    /// # Errors
    ///
    /// After an error the backup has no index. The next backup reuses the files that were copied.
    pub async fn run(&self, on_event: &dyn Fn(Event)) -> Result<BackupProgress> {
        tokio::select! {
            result = self.write(on_event) => result?,
            never = self.keep_reporting() => match never {},
            never = self.lock.keep_alive() => match never {},
        }

        let mut progress = self.progress.borrow_mut();
        progress.state = BackupState::Complete;
        Ok(progress.clone())
    }

    /// Releases the repository's lock and reports the outcome to the cluster.
    ///
    /// # Errors
    ///
    /// Fails if the report is lost. A complete backup remains valid, but `system.backups` shows it
    /// as failed.
    pub async fn finish(self) -> Result<()> {
        self.lock.release().await;

        if self.progress.borrow().state == BackupState::Running {
            self.progress.borrow_mut().state = BackupState::Failed;
        }
        self.report().await
    }

    async fn write(&self, on_event: &dyn Fn(Event)) -> Result<()> {
        if let Some(dir) = self.repository.url.directory() {
            create_private_dir(&dir)?;
        }
        while !self.lock.try_acquire().await? {
            on_event(Event::WaitingForPrune);
            sleep(Duration::from_secs(5)).await;
        }

        let index = self.copy_with_retries(on_event).await?;

        // The lock expires if this process is suspended for long.
        let missing = self.repository.missing_files(&index.files()).await?;
        if !missing.is_empty() {
            let url = self.repository.url.to_string();
            return Err(Error::FilesDeleted { url });
        }
        self.repository.write_index(&self.id, &index).await
    }

    async fn copy_with_retries(&self, on_event: &dyn Fn(Event)) -> Result<BackupIndex> {
        let copied_bytes = || self.progress.borrow().copied_bytes;
        let mut attempt = 0;
        let mut deadline = None;
        loop {
            attempt += 1;
            let copied_before = copied_bytes();
            let error = match self.copy_snapshot(on_event).await {
                Ok(index) => return Ok(index),
                Err(error) => error,
            };

            if deadline.is_none() || copied_bytes() > copied_before {
                deadline = Some(Instant::now() + RETRY_TIMEOUT);
            }
            if !error.is_retryable() || attempt == MAX_ATTEMPTS || deadline < Some(Instant::now()) {
                return Err(error);
            }
            on_event(Event::Retrying(error));
            sleep(RETRY_DELAY * attempt).await;
        }
    }

    /// Takes a snapshot and copies those of its files that the repository lacks.
    async fn copy_snapshot(&self, on_event: &dyn Fn(Event)) -> Result<BackupIndex> {
        let index = self.take_snapshot(on_event).await?;
        let files = index.files();
        self.progress.borrow_mut().files = files.len() as u64;
        self.progress.borrow_mut().bytes = files.values().map(|file| file.bytes).sum();

        let missing = self.repository.missing_files(&files).await?;
        let missing_bytes = missing.iter().map(|file| file.bytes).sum();
        on_event(Event::TransferStarted(missing_bytes));
        stream::iter(missing)
            .map(|file| self.copy_file(file, on_event))
            .buffer_unordered(CONCURRENT_FILES)
            .try_collect::<()>()
            .await?;
        on_event(Event::StageFinished);
        Ok(index)
    }

    async fn take_snapshot(&self, on_event: &dyn Fn(Event)) -> Result<BackupIndex> {
        on_event(Event::SnapshotStarted);
        let request = json!({ "id": self.id });
        let mut body = self.post("snapshot", request, SNAPSHOT_TIMEOUT).await?;
        let mut json = Vec::new();
        while let Some(chunk) = next_chunk(&mut body).await? {
            json.extend_from_slice(&chunk);
        }
        on_event(Event::StageFinished);

        Ok(BackupIndex::decode(&json)?)
    }

    /// Copies one file. Its object appears only if the checksum matches.
    async fn copy_file(&self, file: BackupFile, on_event: &dyn Fn(Event)) -> Result<()> {
        let key = file_key(&file.name());
        let mut writer = self.repository.file_writer(&file);
        let transfer = async {
            let request = json!({ "id": self.id, "file": file });
            let mut body = self.post("file", request, IDLE_TIMEOUT).await?;
            let mut hash = Box::new(Xxh3::new());
            let mut bytes = 0;
            while let Some(chunk) = next_chunk(&mut body).await? {
                hash.update(&chunk);
                bytes += chunk.len() as u64;
                on_event(Event::Transferred(chunk.len() as u64));
                let written = writer.put(chunk).await;
                written.map_err(|error| self.repository.error("write", &key, error))?;
            }
            if (bytes, hash.digest()) != (file.bytes, file.checksum) {
                return Err(Error::ChecksumMismatch);
            }
            Ok(())
        };

        let transferred = transfer.await;
        if let Err(error) = transferred {
            // The parts of an upload that is not aborted only take up space.
            let _ = writer.abort().await;
            return Err(Error::CopyFile {
                checksum: file.checksum,
                shard: file.shard,
                source: Box::new(error),
            });
        }

        let closed = writer.shutdown().await;
        closed.map_err(|error| self.repository.error("write", &key, error))?;
        self.progress.borrow_mut().copied_bytes += file.bytes;
        Ok(())
    }

    /// Sends the current progress to the cluster.
    async fn report(&self) -> Result<()> {
        let progress = json!(*self.progress.borrow());
        self.post("progress", progress, REPORT_TIMEOUT).await?;
        Ok(())
    }

    /// Renews the lease on the snapshot until the future is dropped.
    async fn keep_reporting(&self) -> Infallible {
        loop {
            sleep(BACKUP_LEASE / REPORTS_PER_LEASE).await;
            // If the lease expires, the next transfer fails and a new snapshot is taken.
            let _ = self.report().await;
        }
    }

    /// Calls a backup endpoint and returns the response body once its headers have arrived.
    async fn post(&self, endpoint: &str, request: Value, limit: Duration) -> Result<Body> {
        let path = format!("/cluster/v1/backup/{endpoint}");
        let headers = [("content-type", "application/json")];
        let response = self
            .client
            .send(Method::POST, &path, &[], &headers, request.to_string());
        let response = timeout(limit, response)
            .await
            .map_err(|_| Error::Timeout)??;
        Ok(response.into_body())
    }
}

/// Returns the next bytes of a response, or `None` at its end.
async fn next_chunk(body: &mut Body) -> Result<Option<Bytes>> {
    let frame = timeout(IDLE_TIMEOUT, client::next_frame(body))
        .await
        .map_err(|_| Error::Timeout)??;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}
