//! Creation of a backup: snapshot the cluster, copy the missing files, then write the index.
//!
//! A shard that fails or is split gets a new snapshot in the next round. The other shards keep
//! theirs, and all files that were copied count. The rounds end only after a time without progress.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use client::{Body, Client, Retrier};
use cluster::backup::{
    BACKUP_LEASE, BackupDraft, BackupFile, BackupIndex, BackupProgress, BackupState,
};
use futures::{StreamExt, stream};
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

/// Time for which failures are retried while the backup makes no progress.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay after a failed round.
const RETRY_DELAY: Duration = Duration::from_secs(1);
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
    /// Repeats the first and the last report.
    retrier: Retrier,
    /// The time of the first failed round since the backup last made progress.
    stalled_since: Cell<Option<Instant>>,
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
            // Only writes use the id of the run.
            retrier: Retrier::new(0, REPORT_TIMEOUT, Some(RETRY_TIMEOUT)),
            stalled_since: Cell::new(None),
            id,
        };
        backup.report_with_retries().await?;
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

        if self.progress.borrow().state == BackupState::Complete {
            return self.report_with_retries().await;
        }
        self.progress.borrow_mut().state = BackupState::Failed;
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
        let files = index.files();
        self.repository.ensure_not_archived(&files).await?;

        // The lock expires if this process is suspended for long.
        let missing = self.repository.missing_files(&files).await?;
        if !missing.is_empty() {
            let url = self.repository.url.to_string();
            return Err(Error::FilesDeleted { url });
        }
        self.repository.write_index(&self.id, &index).await
    }

    async fn copy_with_retries(&self, on_event: &dyn Fn(Event)) -> Result<BackupIndex> {
        let mut draft = BackupDraft::default();
        loop {
            let error = match self.run_round(&mut draft, on_event).await {
                Ok(index) => return Ok(index),
                Err(error) if error.is_retryable() => error,
                Err(error) => return Err(error),
            };

            let stalled_since = self.stalled_since.get().unwrap_or_else(Instant::now);
            if stalled_since.elapsed() >= RETRY_TIMEOUT {
                return Err(Error::NoProgress {
                    seconds: RETRY_TIMEOUT.as_secs(),
                    source: Box::new(error),
                });
            }
            self.stalled_since.set(Some(stalled_since));

            on_event(Event::Retrying(error));
            sleep(RETRY_DELAY).await;
        }
    }

    /// Takes the snapshots that `draft` lacks, and copies the files that the repository lacks.
    async fn run_round(
        &self,
        draft: &mut BackupDraft,
        on_event: &dyn Fn(Event),
    ) -> Result<BackupIndex> {
        on_event(Event::SnapshotStarted);
        let part = self.take_snapshots(draft).await?;
        if draft.merge(&part)? {
            self.stalled_since.set(None);
        }
        on_event(Event::StageFinished);

        self.copy_files(draft, on_event).await?;
        Ok(draft.finish()?)
    }

    /// Returns an encoded index of the shards that have no snapshot in `draft`.
    async fn take_snapshots(&self, draft: &BackupDraft) -> Result<Vec<u8>> {
        let request = json!({ "id": self.id, "kept": draft.kept_shards() });
        let mut body = self.post("snapshot", request, SNAPSHOT_TIMEOUT).await?;

        let mut json = Vec::new();
        while let Some(chunk) = next_chunk(&mut body).await? {
            json.extend_from_slice(&chunk);
        }
        Ok(json)
    }

    /// Copies the missing files of `draft`. A shard that fails loses its snapshot, and the first
    /// such error is returned once the other shards are copied.
    async fn copy_files(&self, draft: &mut BackupDraft, on_event: &dyn Fn(Event)) -> Result<()> {
        let files = draft.files();
        self.progress.borrow_mut().files = files.len() as u64;
        self.progress.borrow_mut().bytes = files.values().map(|file| file.bytes).sum();
        let missing = self.repository.missing_files(&files).await?;
        let missing_bytes = missing.iter().map(|file| file.bytes).sum();
        on_event(Event::TransferStarted(missing_bytes));

        let initial_files = draft.files_with_initial_rows();
        let failed_shards = RefCell::new(BTreeSet::new());
        let has_snapshot = |file: &BackupFile| !failed_shards.borrow().contains(&file.shard);
        let mut copies = stream::iter(missing.into_iter().filter(has_snapshot))
            .map(|file| async move { (file, self.copy_file(file, on_event).await) })
            .buffer_unordered(CONCURRENT_FILES);
        let mut first_error = None;
        while let Some((file, result)) = copies.next().await {
            match result {
                Ok(()) if initial_files.contains(&file.name()) => self.stalled_since.set(None),
                Ok(()) => {}
                Err(error) if error.is_retryable() => {
                    failed_shards.borrow_mut().insert(file.shard);
                    first_error.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }
        on_event(Event::StageFinished);

        draft.discard(&failed_shards.borrow());
        first_error.map_or(Ok(()), Err)
    }

    /// Copies one file. Its object appears only if the checksum matches.
    async fn copy_file(&self, file: BackupFile, on_event: &dyn Fn(Event)) -> Result<()> {
        let key = file_key(&file.name());
        let mut writer = self.repository.writer(&key, file.bytes);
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

    /// Like [`report`](Self::report), and waits for a restart or an election.
    async fn report_with_retries(&self) -> Result<()> {
        let progress = json!(*self.progress.borrow());
        let attempt = || self.send("progress", &progress);
        self.retrier.run(self.client, attempt, |_| {}).await?;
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

    /// Like [`send`](Self::send), within the time `limit`.
    async fn post(&self, endpoint: &str, request: Value, limit: Duration) -> Result<Body> {
        let response = timeout(limit, self.send(endpoint, &request)).await;
        Ok(response.map_err(|_| Error::Timeout)??)
    }

    /// Calls a backup endpoint and returns the response body once its headers have arrived.
    async fn send(&self, endpoint: &str, request: &Value) -> Result<Body, client::Error> {
        let path = format!("/cluster/v1/backup/{endpoint}");
        let headers = [("content-type", "application/json")];
        let response = self
            .client
            .send(Method::POST, &path, &[], &headers, request.to_string())
            .await?;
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
