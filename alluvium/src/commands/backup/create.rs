//! Creation of a backup: snapshot the cluster, copy the missing files, then write the index.
//!
//! If a node fails or a shard is split, the backup continues from a new snapshot. The files that
//! were already copied count towards it.

use std::cell::RefCell;
use std::convert::Infallible;
use std::fmt;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use client::{Body, Client};
use cluster::backup::{BACKUP_LEASE, BackupFile, BackupIndex, BackupProgress, BackupState};
use futures::{StreamExt, TryStreamExt, stream};
use http::Method;
use indicatif::{HumanBytes, ProgressBar, ProgressFinish};
use model::Timestamp;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::Xxh3;

use super::lock::{Lock, LockKind};
use super::repository::{Repository, file_key, new_id};
use super::{
    CONCURRENT_FILES, create_private_dir, format_files, notify, progress_bar, random_number,
};
use crate::commands::{format_error_chain, interruptible, now_ns, print_line};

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

/// A failure of the cluster that the client library does not detect.
#[derive(Debug)]
struct SourceError(String);

impl fmt::Display for SourceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for SourceError {}

/// Returns whether an attempt with a new snapshot may succeed. The object store's client has
/// already retried its own errors.
fn is_retryable(error: &anyhow::Error) -> bool {
    match error.downcast_ref::<client::Error>() {
        Some(client::Error::Rejected(response)) => response.status.is_server_error(),
        Some(_) => true,
        None => error.is::<SourceError>(),
    }
}

/// A running backup.
struct Backup<'a> {
    id: String,
    repository: &'a Repository,
    client: &'a Client,
    progress: RefCell<BackupProgress>,
}

/// Makes a backup, prints its id and returns it.
pub(super) async fn run(repository: &Repository, client: &Client) -> anyhow::Result<String> {
    let id = new_id(Timestamp(now_ns()), random_number()? as u16);
    let backup = Backup {
        id: id.clone(),
        repository,
        client,
        progress: RefCell::new(BackupProgress {
            id: id.clone(),
            state: BackupState::Running,
            files: 0,
            bytes: 0,
            copied_bytes: 0,
        }),
    };
    let started = Instant::now();
    backup.report().await?;
    let lock = Lock::new(repository, LockKind::Backup, &id);
    let result = interruptible(async {
        tokio::select! {
            result = backup.write(&lock) => result,
            never = backup.keep_reporting() => match never {},
            never = lock.keep_alive() => match never {},
        }
    })
    .await;
    lock.release().await;
    backup.progress.borrow_mut().state = match result {
        Ok(()) => BackupState::Complete,
        Err(_) => BackupState::Failed,
    };
    let reported = backup.report().await;
    result?;
    if let Err(error) = reported {
        notify(&format!(
            "warning: the backup is complete, but system.backups will show it as failed: {error}"
        ));
    }
    let progress = backup.progress.borrow().clone();
    notify(&format!(
        "backup complete: {}; copied {} in {:.1} s",
        format_files(progress.files as usize, progress.bytes),
        HumanBytes(progress.copied_bytes),
        started.elapsed().as_secs_f64()
    ));
    print_line(std::io::stdout(), &id)?;
    Ok(id)
}

impl Backup<'_> {
    async fn write(&self, lock: &Lock<'_>) -> anyhow::Result<()> {
        if let Some(dir) = self.repository.url.directory() {
            create_private_dir(&dir)?;
        }
        while !lock.try_acquire().await? {
            notify("waiting for another backup command to finish deleting old files");
            sleep(Duration::from_secs(5)).await;
        }
        let index = self.copy_with_retries().await?;
        // The lock expires if this process is suspended for long.
        let missing = self.repository.missing_files(&index.files()).await?;
        ensure!(
            missing.is_empty(),
            "files were deleted from {} during the backup: run it again",
            self.repository.url
        );
        self.repository.write_index(&self.id, &index).await
    }

    async fn copy_with_retries(&self) -> anyhow::Result<BackupIndex> {
        let copied_bytes = || self.progress.borrow().copied_bytes;
        let mut attempt = 0;
        let mut deadline = None;
        loop {
            attempt += 1;
            let copied_before = copied_bytes();
            let error = match self.copy_snapshot().await {
                Ok(index) => return Ok(index),
                Err(error) => error,
            };
            if deadline.is_none() || copied_bytes() > copied_before {
                deadline = Some(Instant::now() + RETRY_TIMEOUT);
            }
            if !is_retryable(&error) || attempt == MAX_ATTEMPTS || deadline < Some(Instant::now()) {
                return Err(error);
            }
            let reason = format_error_chain(&error);
            let reason = reason.lines().next().unwrap_or_default();
            notify(&format!("retrying with a new snapshot: {reason}"));
            sleep(RETRY_DELAY * attempt).await;
        }
    }

    /// Takes a snapshot and copies those of its files that the repository lacks.
    async fn copy_snapshot(&self) -> anyhow::Result<BackupIndex> {
        let index = self.take_snapshot().await?;
        let files = index.files();
        self.progress.borrow_mut().files = files.len() as u64;
        self.progress.borrow_mut().bytes = files.values().map(|file| file.bytes).sum();
        let missing = self.repository.missing_files(&files).await?;
        let bar = progress_bar("copying", missing.iter().map(|file| file.bytes).sum());
        stream::iter(missing)
            .map(|file| self.copy_file(file, &bar))
            .buffer_unordered(CONCURRENT_FILES)
            .try_collect::<()>()
            .await?;
        Ok(index)
    }

    async fn take_snapshot(&self) -> anyhow::Result<BackupIndex> {
        let spinner = ProgressBar::new_spinner()
            .with_message("flushing all shards")
            .with_finish(ProgressFinish::AndClear);
        spinner.enable_steady_tick(Duration::from_millis(100));
        let request = json!({ "id": self.id });
        let mut body = self.post("snapshot", request, SNAPSHOT_TIMEOUT).await?;
        let mut json = Vec::new();
        while let Some(chunk) = next_chunk(&mut body).await? {
            json.extend_from_slice(&chunk);
        }
        Ok(BackupIndex::decode(&json)?)
    }

    /// Copies one file. Its object appears only if the checksum matches.
    async fn copy_file(&self, file: BackupFile, bar: &ProgressBar) -> anyhow::Result<()> {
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
                bar.inc(chunk.len() as u64);
                let written = writer.put(chunk).await;
                written.map_err(|error| self.repository.error("write", &key, error))?;
            }
            if (bytes, hash.digest()) != (file.bytes, file.checksum) {
                return Err(SourceError("checksum mismatch".to_owned()).into());
            }
            Ok::<(), anyhow::Error>(())
        };
        let transferred = transfer.await;
        if let Err(error) = transferred {
            // The parts of an upload that is not aborted only take up space.
            let _ = writer.abort().await;
            return Err(error.context(format!(
                "could not copy the file with checksum {:016x} of shard {} (see system.files)",
                file.checksum, file.shard
            )));
        }
        let closed = writer.shutdown().await;
        closed.map_err(|error| self.repository.error("write", &key, error))?;
        self.progress.borrow_mut().copied_bytes += file.bytes;
        Ok(())
    }

    /// Sends the current progress to the cluster.
    async fn report(&self) -> anyhow::Result<()> {
        let progress = serde_json::to_value(self.progress.borrow().clone())?;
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
    async fn post(&self, endpoint: &str, request: Value, limit: Duration) -> anyhow::Result<Body> {
        let path = format!("/cluster/v1/backup/{endpoint}");
        let headers = [("content-type", "application/json")];
        let response = self
            .client
            .send(Method::POST, &path, &[], &headers, request.to_string());
        let response = timeout(limit, response).await.map_err(|_| timed_out())??;
        Ok(response.into_body())
    }
}

fn timed_out() -> SourceError {
    SourceError("timed out waiting for the server".to_owned())
}

/// Returns the next bytes of a response, or `None` at its end.
async fn next_chunk(body: &mut Body) -> anyhow::Result<Option<Bytes>> {
    let frame = timeout(IDLE_TIMEOUT, client::next_frame(body)).await;
    let frame = frame.map_err(|_| timed_out())??;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}
