//! The audit, which compares a listing of the store with the files of the local replicas.
//!
//! An object that is not listed with its size is read, which confirms the loss and records it in
//! `storage::tier`. Other corruption is found only by a reader. A lost object is verified in full
//! whenever the store lists a new version of it.
//!
//! A listing does not show that an object is archived, or has been restored. Each audit therefore
//! probes another sample of the objects, and all of them if the sample has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use model::{Catalog, Timestamp};
use object_store::ObjectMeta;
use object_store::path::Path;
use serde::{Deserialize, Serialize};
use storage::file_meta::{FileMeta, object_key};
use storage::tier::{ARCHIVE_REMEDY, ARCHIVED};
use storage::{LostFile, Shard};
use tokio::time::Instant;

use super::archive::find_archived;
use super::listing::ObjectLister;
use crate::data_dir::blocking::run_blocking;
use crate::maintenance::claimed_store::ClaimedStore;
use crate::replica_manager::ReplicaManager;
use crate::{Error, ObjectStoreUrl, Result};

/// The interval between audits grows with the size of the store, so that their cost is constant.
const INTERVAL_PER_OBJECT: Duration = Duration::from_millis(30);
const MIN_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// The maximum interval while an object is lost, or after a failure.
const RECHECK_INTERVAL: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of objects in a sample. On S3, their probes cost about as much as one page of a listing.
const SAMPLE_OBJECTS: usize = 16;

/// An object that is missing, corrupt or archived, and whose rows have not been deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostObject {
    /// The object's URL.
    pub object: String,
    /// The check that failed.
    pub reason: String,
    /// The table or view, as `database.name`.
    pub table: String,
    /// Number of rows in the object.
    pub rows: u64,
    /// The time of its first row, in RFC 3339 format.
    pub min_time: String,
    /// The time of its last row, in RFC 3339 format.
    pub max_time: String,
    /// The ways to restore the object and to accept its loss.
    pub remedy: String,
}

impl LostObject {
    /// Describes a lost file of the cluster whose objects are at `url`.
    pub(crate) fn new(url: &ObjectStoreUrl, lost: LostFile, catalog: &Catalog) -> LostObject {
        let LostFile { file, reason } = lost;
        let key = object_key(&file.path).expect("the entry is tiered");
        let names = catalog.table(file.table).map(|(database, table)| {
            let name = table
                .as_view()
                .map_or(&table.name, |(_, view)| &view.definition.name);
            (database.name.clone(), name.clone())
        });

        let condition = file.time_condition();
        let acceptance = match &names {
            Some((database, table)) if catalog.is_visible(file.table) => {
                let database = database.replace('"', "\"\"");
                let table = table.replace('"', "\"\"");
                format!("DELETE FROM \"{database}\".\"{table}\" WHERE {condition}")
            }
            Some(_) => "PURGE DROPPED and the id of its table in system.dropped".to_owned(),
            None => format!("DELETE FROM its table WHERE {condition}"),
        };

        let remedy = if reason == ARCHIVED {
            ARCHIVE_REMEDY.to_owned()
        } else {
            format!(
                "restore the object (a backup has it as files/{:016x}-{}.parquet), or accept the loss \
                 with: {acceptance}",
                file.checksum, file.bytes
            )
        };

        LostObject {
            object: format!("{url}/{key}"),
            reason,
            // The key has the names that were current when the file was written.
            table: match names {
                Some((database, table)) => format!("{database}.{table}"),
                None => Vec::from_iter(key.split('/').take(2)).join("."),
            },
            rows: file.rows,
            min_time: Timestamp(file.min_time).to_rfc3339(),
            max_time: Timestamp(file.max_time).to_rfc3339(),
            remedy,
        }
    }
}

impl fmt::Display for LostObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "lost object {}: {}. It has {} rows of {} from {} to {}; {}",
            self.object,
            self.reason,
            self.rows,
            self.table,
            self.min_time,
            self.max_time,
            self.remedy
        )
    }
}

/// A tiered file, and a local replica that has it.
struct ExpectedObject {
    shard: Arc<Shard>,
    file: FileMeta,
}

/// An expected object that is listed with its size.
struct ListedObject {
    entry: ExpectedObject,
    version: ObjectMeta,
}

/// Audits the objects of this node's replicas.
pub(super) struct Auditor {
    store: Arc<ClaimedStore>,
    replicas: Arc<ReplicaManager>,
    /// The listed version of each lost object that has failed a check, by key.
    failed_versions: BTreeMap<String, Option<ObjectMeta>>,
    /// The number of audits so far, which selects the samples.
    round: usize,
}

impl Auditor {
    pub(super) fn new(store: Arc<ClaimedStore>, replicas: Arc<ReplicaManager>) -> Auditor {
        Auditor {
            store,
            replicas,
            failed_versions: BTreeMap::new(),
            round: 0,
        }
    }

    /// Runs until the task is aborted.
    pub(super) async fn run(mut self) {
        let mut interval = MIN_INTERVAL;
        loop {
            let audited_replicas = self.ready_shards().len();
            let has_failed = match self.audit().await {
                Ok(objects) => {
                    interval = (INTERVAL_PER_OBJECT * objects).clamp(MIN_INTERVAL, MAX_INTERVAL);
                    false
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to audit the object store; will retry");
                    true
                }
            };

            let finished = Instant::now();
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let is_urgent = has_failed || self.store.tier.has_lost_objects();
                if finished.elapsed() >= interval
                    || (is_urgent && finished.elapsed() >= RECHECK_INTERVAL)
                    || self.ready_shards().len() > audited_replicas
                {
                    break;
                }
            }
        }
    }

    /// Returns the replicas to audit. One that has yet to apply its log or to fetch files may list
    /// deleted objects.
    fn ready_shards(&self) -> Vec<Arc<Shard>> {
        self.replicas
            .running()
            .into_iter()
            .filter(|replica| self.replicas.has_caught_up(replica))
            .map(|replica| replica.store().clone())
            .filter(|shard| shard.stats().edits_behind == 0)
            .collect()
    }

    /// Runs one audit, and returns the number of objects that it has listed.
    async fn audit(&mut self) -> Result<u32> {
        let store = self.store.clone();
        let shards = self.ready_shards();
        let mut expected = run_blocking(move || Ok(expected_objects(&shards))).await?;
        store.tier.retain_losses(|key| expected.contains_key(key));
        self.failed_versions
            .retain(|key, _| expected.contains_key(key));
        if expected.is_empty() {
            return Ok(0);
        }

        store.ensure_exists().await?;
        let mut lister = ObjectLister::start(&*store.client);
        let mut suspects = Vec::new();
        let mut readable = Vec::new();
        let mut archived = Vec::new();
        let mut listed = 0_u32;
        let list_error = |error| store.error("list", error);
        while let Some(objects) = lister.next_batch().await.map_err(list_error)? {
            listed = listed.saturating_add(objects.len() as u32);
            for version in objects {
                let Some((key, entry)) = expected.remove_entry(version.location.as_ref()) else {
                    continue;
                };
                let has_size = version.size == entry.file.bytes;
                match store.tier.loss_of(&entry.file).as_deref() {
                    None if has_size => readable.push(ListedObject { entry, version }),
                    Some(ARCHIVED) if has_size => archived.push(ListedObject { entry, version }),
                    _ => suspects.push((key, entry, Some(version))),
                }
            }
        }
        suspects.extend(expected.into_iter().map(|(key, entry)| (key, entry, None)));

        for (key, entry, version) in suspects {
            self.check(key, entry, version).await?;
        }

        if store.url.directory().is_none() {
            self.round = self.round.wrapping_add(1);
            self.check_archival(readable, false).await?;
            self.check_archival(archived, true).await?;
        }
        Ok(listed)
    }

    /// Records those of `objects` that have been archived or, if they `were_archived`, restored.
    async fn check_archival(
        &mut self,
        mut objects: Vec<ListedObject>,
        were_archived: bool,
    ) -> Result<()> {
        // Lifecycle rules reach the oldest object first, so it is in every sample.
        objects.sort_by_key(|object| object.version.last_modified);
        let step = objects.len().div_ceil(SAMPLE_OBJECTS).max(1);
        let in_turn = (1..objects.len()).skip(self.round % step).step_by(step);
        let key_of = |object: &ListedObject| object.version.location.clone();
        let sample: Vec<Path> = std::iter::once(0)
            .chain(in_turn)
            .filter_map(|index| objects.get(index).map(key_of))
            .collect();
        let unchanged = if were_archived { sample.len() } else { 0 };
        if self.probe(sample).await?.len() == unchanged {
            return Ok(());
        }

        let keys: Vec<Path> = objects.iter().map(key_of).collect();
        let archived = self.probe(keys).await?;
        for ListedObject { entry, version } in objects {
            if archived.contains(&version.location) != were_archived {
                // Archiving and restoring do not change the version.
                let key = version.location.to_string();
                self.failed_versions.remove(&key);
                self.check(key, entry, Some(version)).await?;
            }
        }
        Ok(())
    }

    /// Returns the archived ones among `keys`.
    async fn probe(&self, keys: Vec<Path>) -> Result<BTreeSet<Path>> {
        let archived = find_archived(&*self.store.client, keys).await;
        let archived = archived.map_err(|error| self.store.error("read", error))?;
        Ok(BTreeSet::from_iter(archived))
    }

    fn is_lost(&self, entry: &ExpectedObject) -> bool {
        self.store.tier.loss_of(&entry.file).is_some()
    }

    /// Checks an object, unless the same `version` of it has failed before.
    async fn check(
        &mut self,
        key: String,
        entry: ExpectedObject,
        version: Option<ObjectMeta>,
    ) -> Result<()> {
        if self.is_lost(&entry) && self.failed_versions.get(&key) == Some(&version) {
            return Ok(());
        }

        self.failed_versions.remove(&key);
        match run_blocking(move || Ok(entry.shard.check_object(&entry.file.path)?)).await {
            Err(Error::Storage(storage::Error::ObjectLost { .. })) => {
                self.failed_versions.insert(key, version);
                Ok(())
            }
            checked => checked,
        }
    }
}

/// Returns the tiered files of `shards` by key.
fn expected_objects(shards: &[Arc<Shard>]) -> BTreeMap<String, ExpectedObject> {
    let mut expected = BTreeMap::new();
    for shard in shards {
        for file in shard.tiered_files() {
            let key = object_key(&file.path)
                .expect("the entry is tiered")
                .to_owned();
            let shard = shard.clone();
            expected.insert(key, ExpectedObject { shard, file });
        }
    }
    expected
}
