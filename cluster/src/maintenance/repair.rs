//! Repair of corrupt files with intact copies from the shard's other replicas
//! (docs/design/guarantees.md#14).
//!
//! A reader that encounters corruption records it in storage. This module then fetches the file
//! again, on leaders and followers alike and concurrently with flushes and compactions. If no
//! replica has an intact copy, the file stays as it is: queries that need its rows fail, and
//! everything else keeps working. A node that cannot store the intact copy yields leadership to
//! replicas that have it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use storage::file_meta::FileMeta;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::Error;
use crate::data_dir::blocking::run_blocking;
use crate::replica::{Replica, file_transfer};
use crate::rpc::PeerClient;

/// Delay before retrying a file that no peer could provide.
const FETCH_RETRY_DELAY: Duration = Duration::from_secs(60);
/// The retry delay when the local disk fails. It is well below the time after which the disk is
/// trusted again, so that the node does not become leader in between.
const STORE_RETRY_DELAY: Duration = Duration::from_secs(20);
/// Interval and duration of polling for more corrupt files after a repair. Corruption often affects
/// several files, and readers reach the next one only after the previous one is repaired.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLL_DURATION: Duration = Duration::from_secs(10);

/// Repairs the corrupt files of one replica. Dropping it cancels the repair.
pub(crate) struct FileRepairer {
    replica: Arc<Replica>,
    peers: Option<Arc<PeerClient>>,

    /// This replica's contribution to the corrupt-files gauge.
    reported_count: u64,
    task: Option<JoinHandle<()>>,
}

impl FileRepairer {
    pub(crate) fn new(replica: Arc<Replica>, peers: Option<Arc<PeerClient>>) -> FileRepairer {
        let mut repairer = FileRepairer {
            replica,
            peers,
            reported_count: 0,
            task: None,
        };
        repairer.poll();
        repairer
    }

    /// Starts repairing corrupt files in the background, if there are any.
    pub(crate) fn poll(&mut self) {
        let corrupt = self.replica.store().stats().corrupt_files;
        self.update_gauge(corrupt);
        if corrupt == 0 {
            self.replica
                .store()
                .set_repairs_expected(self.peers.is_some());
        } else if self.task.as_ref().is_none_or(JoinHandle::is_finished) {
            self.task = Some(tokio::spawn(repair(
                self.replica.clone(),
                self.peers.clone(),
            )));
        }
    }

    fn update_gauge(&mut self, corrupt: u64) {
        self.replica
            .metrics()
            .corrupt_files
            .inc_by(corrupt as i64 - self.reported_count as i64);
        self.reported_count = corrupt;
    }
}

impl Drop for FileRepairer {
    fn drop(&mut self) {
        self.update_gauge(0);
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

async fn repair(replica: Arc<Replica>, peers: Option<Arc<PeerClient>>) {
    let mut deadline = Instant::now();
    let mut repaired = BTreeSet::new();
    loop {
        let store = replica.store().clone();
        let Ok(corrupt) = run_blocking(move || Ok(store.corrupt_files())).await else {
            return;
        };
        // If the disk corrupts a repaired file again, do not rewrite it ten times per second.
        if !corrupt
            .iter()
            .all(|file| repaired.insert(file.path.clone()))
        {
            return;
        }

        let mut all_replaced = true;
        for file in &corrupt {
            let replaced = match &peers {
                Some(peers) => replace_file(&replica, peers, file).await,
                None => false,
            };
            all_replaced &= replaced;
        }
        replica
            .store()
            .set_repairs_expected(all_replaced && peers.is_some());

        if !all_replaced {
            tokio::time::sleep(if replica.disk_space().is_unreliable() {
                STORE_RETRY_DELAY
            } else {
                FETCH_RETRY_DELAY
            })
            .await;
            return;
        }

        if !corrupt.is_empty() {
            deadline = Instant::now() + POLL_DURATION;
        }
        if Instant::now() >= deadline {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fetches a file from the first other member that has an intact copy. Returns whether it was
/// replaced.
async fn replace_file(replica: &Replica, peers: &Arc<PeerClient>, file: &FileMeta) -> bool {
    let group = replica.name();
    let path = &file.path;
    for node in replica
        .members()
        .into_iter()
        .filter(|node| *node != peers.me())
    {
        match file_transfer::refetch_file(replica, peers, node, file.clone()).await {
            Ok(()) => {
                tracing::info!(group, path, %node, "replaced corrupt file with an intact copy");
                replica.metrics().repaired_files.inc();
                return true;
            }
            // Failures on the peer are never storage errors, so this one is local.
            Err(Error::Storage(
                error @ (storage::Error::DiskFull { .. }
                | storage::Error::Io { .. }
                | storage::Error::SyncFailed { .. }),
            )) => {
                tracing::warn!(
                    group,
                    path,
                    %error,
                    "failed to store intact copy of corrupt file; yielding leadership"
                );
                replica.disk_space().mark_unreliable();
                return false;
            }
            Err(error) => {
                tracing::warn!(
                    group,
                    path,
                    %node,
                    %error,
                    "failed to fetch intact copy of corrupt file from peer"
                )
            }
        }
    }
    false
}
