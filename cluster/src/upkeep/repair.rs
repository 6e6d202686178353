//! Damaged files of a replica are replaced by whole ones of the shard's others (docs/rules.md#14).
//!
//! Whoever reads a file and meets damage has storage take note of it. Here such a file is fetched anew, beside flushes and
//! compactions, where a replica leads as where it follows. A file that nobody has whole stays as it is: its rows are an error for
//! those who need them, and everything else goes on. A node that cannot store a whole one lets others lead, who have it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use storage::manifest::FileMeta;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::directory::blocking::blocking;
use crate::peer::Peers;
use crate::replica::Replica;
use crate::{Error, files};

/// How long to wait before the others are asked again for a file that none of them gave.
const ASK_AGAIN: Duration = Duration::from_secs(60);
/// The same where the disk here refuses: well before it is trusted again, so that the node does not lead in between.
const STORE_AGAIN: Duration = Duration::from_secs(20);
/// Where one file has rotted others may have, and readers meet the next only once the one before is whole. So after a repair it is looked for
/// so often, for so long.
const LOOK_AGAIN: Duration = Duration::from_millis(100);
const LOOK_FOR: Duration = Duration::from_secs(10);

/// What is done about a replica's damaged files; ends with it.
pub(crate) struct Repairs {
    replica: Arc<Replica>,
    peers: Option<Arc<Peers>>,
    runtime: Handle,
    /// Files that the metric has as damaged.
    counted: u64,
    task: Option<JoinHandle<()>>,
}

impl Repairs {
    pub(crate) fn new(replica: Arc<Replica>, peers: Option<Arc<Peers>>, runtime: Handle) -> Repairs {
        let mut repairs = Repairs { replica, peers, runtime, counted: 0, task: None };
        repairs.look();
        repairs
    }

    /// Has damaged files repaired, if there are any; does not wait for it.
    pub(crate) fn look(&mut self) {
        let damaged = self.replica.store().stats().damaged;
        self.count(damaged);
        if damaged == 0 {
            self.replica.store().expect_repairs(self.peers.is_some());
        } else if self.task.as_ref().is_none_or(JoinHandle::is_finished) {
            self.task = Some(self.runtime.spawn(repair(self.replica.clone(), self.peers.clone())));
        }
    }

    fn count(&mut self, damaged: u64) {
        self.replica.metrics().damaged_files.inc_by(damaged as i64 - self.counted as i64);
        self.counted = damaged;
    }
}

impl Drop for Repairs {
    fn drop(&mut self) {
        self.count(0);
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

async fn repair(replica: Arc<Replica>, peers: Option<Arc<Peers>>) {
    let (mut until, mut repaired) = (Instant::now(), BTreeSet::new());
    loop {
        let store = replica.store().clone();
        let Ok(damaged) = blocking(move || Ok(store.damaged_files())).await else { return };
        // A disk that damages what it was given is not given it ten times a second.
        if !damaged.iter().all(|file| repaired.insert(file.path.clone())) {
            return;
        }
        let mut all = true;
        for file in &damaged {
            let replaced = match &peers {
                Some(peers) => replace(&replica, peers, file).await,
                None => false,
            };
            all &= replaced;
        }
        replica.store().expect_repairs(all && peers.is_some());
        if !all {
            tokio::time::sleep(if replica.room().refuses() { STORE_AGAIN } else { ASK_AGAIN }).await;
            return;
        }
        if !damaged.is_empty() {
            until = Instant::now() + LOOK_FOR;
        }
        if Instant::now() >= until {
            return;
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// Fetches a file from the first of the other members that has it whole. Whether anybody has.
async fn replace(replica: &Replica, peers: &Arc<Peers>, file: &FileMeta) -> bool {
    let (group, path) = (replica.name(), &file.path);
    for node in replica.members().into_iter().filter(|node| *node != peers.me()) {
        match files::fetch_anew(replica, peers, node, file.clone()).await {
            Ok(()) => {
                tracing::info!(group, path, %node, "a damaged file was replaced by a whole one");
                replica.metrics().repaired_files.inc();
                return true;
            }
            // What goes wrong on the other node does not come as an error of storage.
            Err(Error::Storage(
                error @ (storage::Error::DiskFull { .. } | storage::Error::Io { .. } | storage::Error::SyncFailed { .. }),
            )) => {
                tracing::warn!(group, path, %error, "a whole file in the place of a damaged one cannot be stored; others are to lead");
                replica.room().distrust();
                return false;
            }
            Err(error) => tracing::warn!(group, path, %node, %error, "a damaged file could not be replaced from there"),
        }
    }
    false
}
