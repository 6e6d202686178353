//! What a stopped node's directory lacks: files and folders whose absence is damage, because others say that they were there.
//!
//! A start refuses a shard, or the node, at the first of these that it meets (`start/`), and knows the replicas that it had by
//! `DIR/replicas`. Here each absence is named before; where there is no such list, also those that only a comparison with the
//! metadata shows. Nothing is called damage that a crash may leave behind: folders are made, and the first manifest is saved,
//! some time after what asks for them was agreed on.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use model::{Catalog, ShardId};
use storage::disk::Disk;
use storage::manifest::{self, Manifest};
use storage::wal;

use super::identity::{Identity, KnownReplicas};
use super::state_file::{check_state_files, listed, shard_of};
use crate::log_store::log_record::HardState;
use crate::metadata::{MetadataMachine, State};
use crate::moves::MoveKind;
use crate::residents::departed;
use crate::{Error, Result};

/// Where something is wrong with a data directory, and what.
type Wrong = (PathBuf, String);

/// Looks for what is missing, and reads every state file, for people who check a stopped directory.
pub fn check_data_dir(disk: &Arc<dyn Disk>, data_dir: &Path) -> Vec<(PathBuf, String)> {
    let mut wrong: Vec<Wrong> = check_state_files(&**disk, data_dir).into_iter().map(|(path, e)| (path, e.to_string())).collect();
    if let Err(error) = look_for_missing(disk, data_dir, &mut wrong) {
        wrong.push((data_dir.to_owned(), error.to_string()));
    }
    wrong
}

fn look_for_missing(disk: &Arc<dyn Disk>, data_dir: &Path, wrong: &mut Vec<Wrong>) -> Result<()> {
    let shards = Held::all(&**disk, data_dir)?;
    let (identity_path, meta) = (data_dir.join("identity"), data_dir.join("meta"));
    let has_metadata = has_log(&**disk, &meta.join("wal"))?;
    if (has_metadata || !shards.is_empty()) && !listed(&**disk, &identity_path)? {
        let what = "it is missing: a start would take this directory for that of a new node, of another cluster";
        wrong.push((identity_path.clone(), what.to_owned()));
    }
    // Damage of it is told where it is read.
    let known = KnownReplicas::open(disk.clone(), data_dir).map(|known| known.shards()).unwrap_or_default();
    let had_metadata = Identity::read(&**disk, data_dir).is_ok_and(|identity| identity.is_some_and(|identity| identity.has_metadata));
    if !has_metadata && (had_metadata || !known.is_empty() || shards.iter().any(|shard| shard.has_log || shard.manifest.is_some())) {
        let what = "its log is missing although it was here: without it no row has a name, and what this node has agreed to is forgotten";
        wrong.push((meta.clone(), what.to_owned()));
    }
    if has_metadata
        && let Ok((machine, _)) = MetadataMachine::open(disk.clone(), meta.join("snapshot"))
        && let Err(Error::Storage(storage::Error::Corrupt { path, what, .. })) = machine.refuse_gap(purged(&**disk, &meta.join("wal")))
    {
        wrong.push((path, what));
    }
    let splitting: BTreeSet<u32> = shards.iter().filter_map(|shard| shard.manifest.as_ref()?.split.as_ref().map(|s| s.child.0)).collect();
    for shard in &shards {
        shard.check(&**disk, splitting.contains(&shard.number), wrong)?;
    }
    let mut expected: BTreeSet<ShardId> = known.into_iter().collect();
    // The list is exact. The metadata is as old as this node's part in its group: it is asked where an older program has left no list.
    if has_metadata
        && !listed(&**disk, &data_dir.join("replicas"))?
        && let (Ok(Some(identity)), Ok(left)) = (Identity::read(&**disk, data_dir), MetadataMachine::left_behind(disk, &meta))
    {
        expected.extend(missing_shards(&left.state, &identity).filter(|shard| !splitting.contains(&shard.0)));
    }
    let has = |shard: ShardId| shards.iter().any(|held| held.number == shard.0);
    for shard in expected.into_iter().filter(|shard| !has(*shard)) {
        wrong.push(shard_is_missing(data_dir, shard));
    }
    Ok(())
}

/// The shards whose rows the manifests of a directory do not name, because a manifest or a whole folder is gone. The node may be running.
pub fn unlisted_shards(disk: &Arc<dyn Disk>, data_dir: &Path) -> Result<Vec<(PathBuf, String)>> {
    // Damage of it is told by `check_data_dir`.
    let known = || KnownReplicas::open(disk.clone(), data_dir).map(|known| known.shards()).unwrap_or_default();
    let (before, shards, after) = (known(), Held::all(&**disk, data_dir)?, known());
    let is_missing = |shard: &ShardId| after.contains(shard) && !shards.iter().any(|held| held.number == shard.0);
    let mut wrong: Vec<Wrong> = before.into_iter().filter(is_missing).map(|shard| shard_is_missing(data_dir, shard)).collect();
    for shard in shards.iter().filter(|shard| !shard.manifest_is_there) {
        let path = shard.dir.join("data").join(manifest::FILE);
        // In this order: a log lets go only of what a manifest covers already.
        if let Some(purged) = purged(&**disk, &shard.dir.join("wal"))
            && !listed(&**disk, &path)?
        {
            wrong.push(manifest_is_missing(path, purged));
        }
    }
    Ok(wrong)
}

fn shard_is_missing(data_dir: &Path, shard: ShardId) -> Wrong {
    let what = "the shard is missing: by the metadata, or by DIR/replicas, this node holds it";
    (data_dir.join("shards").join(shard.to_string()), what.to_owned())
}

fn manifest_is_missing(path: PathBuf, purged: u64) -> Wrong {
    (path, format!("it is missing: the rows of the log's entries up to {purged} are in the files that it named, and no more in the log"))
}

/// The databases and tables as a node left them in its directory: for people who look at its files. Changes nothing.
pub fn catalog_of(disk: &Arc<dyn Disk>, data_dir: &Path) -> Result<Arc<Catalog>> {
    Ok(MetadataMachine::left_behind(disk, &data_dir.join("meta"))?.state.catalog)
}

/// The shards that this node must have a folder of. While one is on its way its folder may be still to come, and while
/// there is no database nothing was ever kept.
fn missing_shards<'a>(state: &'a State, identity: &'a Identity) -> impl Iterator<Item = ShardId> + 'a {
    let placed = state.placements.iter().filter(|(_, placement)| placement.replicas.contains(&identity.node));
    let settled = placed.filter(|(shard, _)| state.moves.running(MoveKind::Move, **shard).is_none());
    settled.map(|(shard, _)| *shard).filter(|_| !state.catalog.databases.is_empty())
}

/// One shard's folder.
struct Held {
    number: u32,
    dir: PathBuf,
    /// `None`: there is none; one that cannot be read is damage that is told elsewhere.
    manifest: Option<Manifest>,
    manifest_is_there: bool,
    has_log: bool,
}

impl Held {
    fn all(disk: &dyn Disk, data_dir: &Path) -> Result<Vec<Held>> {
        let folder = data_dir.join("shards");
        let mut all = Vec::new();
        for dir in disk.list(&folder).map_err(|e| storage::Error::io("list", &folder, e))? {
            let Some(ShardId(number)) = shard_of(&dir) else { continue };
            // Left over from a replica that has moved away: the next start removes it.
            if departed::is_marked(disk, &dir).map_err(|e| storage::Error::io("list", &dir, e))? {
                continue;
            }
            let manifest_is_there = listed(disk, &dir.join("data").join(manifest::FILE))?;
            let manifest = Manifest::load(disk, &dir.join("data")).ok().flatten();
            let has_log = has_log(disk, &dir.join("wal"))?;
            all.push(Held { number, dir, manifest, manifest_is_there, has_log });
        }
        Ok(all)
    }

    /// `is_splitting`: another shard's manifest still has it, from which a start founds it.
    fn check(&self, disk: &dyn Disk, is_splitting: bool, wrong: &mut Vec<Wrong>) -> Result<()> {
        let (log, data, replica) = (self.dir.join("wal"), self.dir.join("data"), self.dir.join("replica"));
        if !self.has_log {
            let has_files = self.manifest_is_there || listed(disk, &data.join("parquet"))?;
            if has_files && !is_splitting {
                let what = "the shard's log is missing although its files are here: with it went the newest rows and a vote that must not \
                            be forgotten";
                wrong.push((log, what.to_owned()));
            }
            return Ok(());
        }
        if !listed(disk, &replica)? {
            wrong.push((replica, "it is missing: without it the shard's group does not know this replica".to_owned()));
        }
        let Some(purged) = purged(disk, &log) else { return Ok(()) };
        let path = data.join(manifest::FILE);
        match &self.manifest {
            None if !self.manifest_is_there => wrong.push(manifest_is_missing(path, purged)),
            Some(manifest) if manifest.flushed.is_none_or(|(_, flushed)| flushed.0 < purged) => {
                let upto = manifest.flushed.map_or("nothing".to_owned(), |(_, flushed)| format!("entries up to {flushed}"));
                wrong.push((path, format!("it is too old: it names the files of {upto}, but the log begins after entry {purged}")));
            }
            _ => {}
        }
        Ok(())
    }
}

/// The last entry that the log in a folder has let go of. One that cannot be read is damage that is told elsewhere.
fn purged(disk: &dyn Disk, dir: &Path) -> Option<u64> {
    let blob = wal::survey(disk, dir).ok()?.hard_state.filter(|blob| !blob.is_empty())?;
    HardState::decode(&blob).ok()?.purged.map(|id| id.index)
}

/// Whether a log was founded in the folder, or holds anything.
fn has_log(disk: &dyn Disk, dir: &Path) -> Result<bool> {
    let names = disk.list(dir).map_err(|e| storage::Error::io("list", dir, e))?;
    Ok(names.iter().any(|path| path.ends_with("hard_state") || path.extension().is_some_and(|extension| extension == "wal")))
}

#[cfg(test)]
mod tests {
    use model::Timestamp;
    use storage::disk::FaultyDisk;

    use super::*;
    use crate::{Cluster, ClusterOptions};

    /// As after a drain: the group of the metadata has let this node go before the shard left it.
    #[tokio::test]
    async fn a_replica_that_has_left_is_not_missed_by_older_metadata() {
        let disk: Arc<dyn Disk> = Arc::new(FaultyDisk::new(1));
        let data_dir = PathBuf::from("/data");
        let options = ClusterOptions {
            node: "n1".to_owned(),
            data_dir: data_dir.clone(),
            disk: disk.clone(),
            shards: 1,
            clock: Arc::new(|| Timestamp(1_780_000_000_000_000_000)),
            seed: 7,
            flush_bytes: 16 << 20,
            memtable_bytes: u64::MAX,
            last_rows_bytes: 1 << 20,
            max_waiting_bytes: 16 << 20,
            peers: None,
        };
        let node = Cluster::start(options).await.unwrap();
        node.create_database("fleet", None, None).await.unwrap();
        node.shutdown().await;
        drop(node);
        KnownReplicas::open(disk.clone(), &data_dir).unwrap().forget(ShardId(0)).unwrap();
        disk.remove_dir_all(&data_dir.join("shards").join("0")).unwrap();
        let wrong = check_data_dir(&disk, &data_dir);
        assert!(wrong.is_empty(), "{wrong:?}");
        disk.remove(&data_dir.join("replicas")).unwrap();
        let wrong = check_data_dir(&disk, &data_dir);
        assert!(wrong.len() == 1 && wrong[0].1.contains("the shard is missing"), "nothing else tells of it: {wrong:?}");
    }
}
