//! The manifest: the live files of a shard, their write order, and the log index they cover.
//!
//! Edits are deterministic, are applied by every replica, and return the files they remove. The
//! manifest file starts with a checkpoint, to which `manifest_log` appends later changes. A
//! checkpoint is written to `MANIFEST.new`, synced and renamed. The previous file is not kept,
//! because the log before the flushed index has been purged and an older manifest would silently
//! lose rows. A corrupt manifest is an error; the shard must be restored from a replica or a backup.
//!
//! ```text
//! checkpoint = | "ALLUMANI" | format u32 = 4 | 0 u32 | body length u64 |
//!              | xxh3-64 of everything else u64 | body |              see codec::frame
//! body       = the Manifest as JSON
//! ```
//!
//! Most fields are omitted from the JSON while they are empty. A binary ignores unknown fields, so a
//! new field needs a new format number.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use model::{DatabaseId, Expiries, LogIndex, ReplicaId, ShardId, TableId, Term};
use serde::{Deserialize, Serialize};

use crate::codec::frame::{self, HEADER_BYTES};
use crate::codec::hex;
use crate::file_meta::FileMeta;
use crate::fs::FileSystem;
use crate::hash_range::HashRange;
use crate::materialized::{ViewRefresh, ViewSpec, Views};
use crate::replication::{CursorEdit, Cursors};
use crate::schema_fence::SchemaFences;
use crate::tombstone::Tombstone;
use crate::{Error, Result, manifest_log};

/// Name of the manifest file in the shard directory.
pub const FILE_NAME: &str = "MANIFEST";
/// Temporary name used until the file is complete and durable. A leftover from a crash is ignored.
const TEMP_FILE_NAME: &str = "MANIFEST.new";
/// Number of drops that a shard remembers, besides those after its flushed index. Each `DELETE` leaves
/// one, and a leader repeats a forgotten drop if it meets rows of that table.
const REMEMBERED_DROPS: usize = 10_000;
const FRAME_KIND: frame::FrameKind = frame::FrameKind {
    magic: b"ALLUMANI",
    format: 4,
    name: "a manifest",
};

/// A change to the set of live files. It is proposed through the log and applied by every replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ManifestEdit {
    /// Adds the files flushed from sealed memtables. Applies only if `start` is the flushed index.
    Flush {
        /// The previous flushed index, or `None` for the first flush.
        start: Option<LogIndex>,
        /// The index of the seal, which becomes the flushed index.
        end: LogIndex,
        /// The term of the seal.
        term: Term,
        /// The new files; may be empty.
        files: Vec<FileMeta>,
        /// The replica that wrote the files.
        replica: ReplicaId,
    },
    /// Replaces files with their compacted outputs. Applies only if all `inputs` are live.
    Compact {
        /// Paths of the files to remove.
        inputs: Vec<String>,
        /// The files that replace them; empty if all rows had expired.
        outputs: Vec<FileMeta>,
        /// The replica that wrote the outputs.
        replica: ReplicaId,
    },
    /// Replaces files lost on all replicas during a split, in both this shard and the child's
    /// initial manifest, or lost state files of a view. Applies only if all `inputs` are live.
    Rebuild {
        /// Paths of the lost files, and of other files whose rows the outputs also contain.
        inputs: Vec<String>,
        /// The files that replace them. Those covering entries before the split contain the rows of
        /// both halves.
        outputs: Vec<FileMeta>,
        /// The replica that wrote the outputs.
        replica: ReplicaId,
    },
    /// Starts tracking a materialized view, or a revision of it with more states. From then on, retention waits for it.
    AddView(ViewSpec),
    /// Replaces state files of a materialized view. Applies only if all inputs are live and no
    /// other refresh or delete has intervened.
    Refresh(ViewRefresh),
    /// Replaces the [last-value files](FileMeta::is_last_values) of a table. Applies only if all
    /// `inputs` are live and the output [is current](Manifest::min_last_values_index).
    LastValues {
        /// Paths of the files to remove; empty for the table's first one.
        inputs: Vec<String>,
        /// The new file, if there is one.
        outputs: Vec<FileMeta>,
    },
    /// Changes the cursor of a replication, which decides how long retention keeps its rows.
    Cursor(CursorEdit),
}

impl ManifestEdit {
    /// Returns the files that the edit adds.
    pub fn files(&self) -> &[FileMeta] {
        match self {
            ManifestEdit::Flush { files, .. } => files,
            ManifestEdit::AddView(_) | ManifestEdit::Cursor(_) => &[],
            ManifestEdit::Refresh(refresh) => &refresh.outputs,
            ManifestEdit::Compact { outputs, .. }
            | ManifestEdit::Rebuild { outputs, .. }
            | ManifestEdit::LastValues { outputs, .. } => outputs,
        }
    }
}

/// The live files of a shard as of its flushed index, and the other state needed to restore it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Term and index of the last log entry whose rows are all in files. `None` before the first
    /// flush.
    pub flushed: Option<(Term, LogIndex)>,
    /// Live files by path.
    pub files: BTreeMap<String, FileMeta>,
    /// Files removed by retention or `DROP TABLE`. They are no longer read, but may still be on
    /// disk (see `sst::purger`).
    pub dropped_files: BTreeSet<String>,
    /// The last log entry whose effect on files, retention cutoffs and dropped tables is included.
    /// It may be after the flushed index; replay skips those effects up to this index. `None` before
    /// the first entry is applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_of: Option<LogIndex>,
    /// Retention cutoffs.
    pub cutoffs: Expiries,
    /// The oldest valid schema version of each table that was altered.
    #[serde(default, skip_serializing_if = "SchemaFences::is_empty")]
    pub schema_fences: SchemaFences,
    /// The log index at which each of the latest dropped tables was first dropped.
    #[serde(rename = "dropped")]
    pub dropped_tables: BTreeMap<u32, u64>,
    /// The Raft membership as of the flushed index, opaque to this crate.
    #[serde(with = "hex")]
    pub membership: Vec<u8>,
    /// The encoded idempotency table as of the flushed index ([`crate::idempotency`]).
    #[serde(with = "hex")]
    #[serde(rename = "retries")]
    pub idempotency_table: Bytes,
    /// The shard's hash range as of the flushed index.
    #[serde(default, skip_serializing_if = "HashRange::was_never_split")]
    pub range: HashRange,
    /// The initial state of the child shard while a split is in progress. Compaction is suspended
    /// meanwhile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split: Option<Box<SplitChild>>,
    /// Index of the entry that completed the last split. Replay ignores splits up to this index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split_done: Option<LogIndex>,
    /// The deletes up to the flushed index whose rows may still be in a file, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tombstones: Vec<Arc<Tombstone>>,
    /// The status of each materialized view.
    #[serde(default, skip_serializing_if = "Views::is_empty")]
    pub views: Views,
    /// The progress of each replication to another cluster.
    #[serde(default, skip_serializing_if = "Cursors::is_empty")]
    pub cursors: Cursors,
    /// The lowest [`deletes_applied`](FileMeta::deletes_applied) of a last-value file that may still
    /// be added. An older one could restore the rows of a discarded tombstone, or is superseded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_last_values_index: Option<LogIndex>,
    /// Incremented on every save.
    pub version: u64,
}

impl Manifest {
    /// Applies an edit and returns the files it removed, or returns `None` without changes if the
    /// edit is not applicable (docs/design/guarantees.md#4).
    ///
    /// A flush must start at the flushed index. A compaction requires that all its inputs are live
    /// and that no split is in progress, because the child shard must start with the same files on
    /// all replicas. Added files must be inside the shard directory and not yet live.
    pub fn apply_edit(&mut self, edit: &ManifestEdit) -> Option<Vec<FileMeta>> {
        if edit
            .files()
            .iter()
            .any(|f| !f.has_valid_path() || self.files.contains_key(&f.path))
        {
            return None;
        }

        match edit {
            ManifestEdit::Flush {
                start,
                end,
                term,
                files,
                ..
            } => {
                let flushed = self.flushed.map(|(_, index)| index);
                if flushed != *start || flushed.is_some_and(|index| *end <= index) {
                    return None;
                }

                self.flushed = Some((*term, *end));
                self.views.record_flush(files);
                self.files
                    .extend(files.iter().map(|f| (f.path.clone(), f.clone())));
                Some(Vec::new())
            }
            ManifestEdit::Compact {
                inputs, outputs, ..
            } => {
                if inputs.is_empty()
                    || self.split.is_some()
                    || !inputs.iter().all(|path| self.files.contains_key(path))
                {
                    return None;
                }
                Some(replace_files(&mut self.files, inputs, outputs))
            }
            ManifestEdit::Rebuild {
                inputs, outputs, ..
            } => {
                if inputs.is_empty() || !inputs.iter().all(|path| self.files.contains_key(path)) {
                    return None;
                }
                let child = self.split.as_mut().map(|split| &mut split.manifest);
                if let Some(child) =
                    child.filter(|child| inputs.iter().all(|path| child.files.contains_key(path)))
                {
                    let lost = replace_files(&mut child.files, inputs, outputs);
                    child.views.record_rebuild(&lost);
                }

                let lost = replace_files(&mut self.files, inputs, outputs);
                self.views.record_rebuild(&lost);
                Some(lost)
            }
            ManifestEdit::LastValues { inputs, outputs } => {
                let is_valid = |file: &FileMeta| {
                    file.is_last_values()
                        && file.deletes_applied >= self.min_last_values_index
                        && !self.dropped_tables.contains_key(&file.table.0)
                };
                if self.split.is_some()
                    || !outputs.iter().all(is_valid)
                    || !inputs.iter().all(|path| self.files.contains_key(path))
                {
                    return None;
                }

                let index = outputs.iter().filter_map(|f| f.deletes_applied).max();
                self.min_last_values_index = self.min_last_values_index.max(index);
                Some(replace_files(&mut self.files, inputs, outputs))
            }
            ManifestEdit::AddView(spec) => {
                let is_dropped = self.dropped_tables.contains_key(&spec.id.0);
                let flushed = self.flushed.map(|(_, index)| index);
                (!is_dropped && self.views.add(*spec, &self.cutoffs, flushed)).then(Vec::new)
            }
            ManifestEdit::Cursor(edit) => self.apply_cursor_edit(edit).then(Vec::new),
            ManifestEdit::Refresh(refresh) => {
                let flushed = self.flushed.map(|(_, index)| index);
                let mut inputs = refresh.inputs.iter();
                let is_applied = self.split.is_none()
                    && inputs.all(|path| self.files.contains_key(path))
                    && self.views.record_refresh(refresh, flushed);
                is_applied
                    .then(|| replace_files(&mut self.files, &refresh.inputs, &refresh.outputs))
            }
        }
    }

    /// Removes and returns the files whose rows are all due for removal by retention. In files
    /// that straddle the cutoff, scans hide the expired rows and the next compaction removes them.
    pub fn expire(&mut self, update: &Expiries) -> Vec<FileMeta> {
        let previous = self.cutoffs.clone();
        self.cutoffs.merge(update);
        let flushed = self.flushed.map(|(_, index)| index);
        self.views.thaw(&previous, &self.cutoffs, flushed);
        self.cursors.follow_cutoffs(&self.cutoffs);

        let databases: BTreeSet<DatabaseId> = update.iter().map(|(id, ..)| id).collect();
        self.drop_expired(|database| databases.contains(&database))
    }

    /// Removes and returns the expired files of the selected databases, except those that a
    /// materialized view or a replication still needs.
    pub(crate) fn drop_expired(
        &mut self,
        is_selected: impl Fn(DatabaseId) -> bool,
    ) -> Vec<FileMeta> {
        let cutoffs = self.views.removal_cutoffs(self.cutoffs.removed_before());
        let cursors = self.cursors.clone();
        self.drop_files(|file| {
            is_selected(file.database)
                && file.max_time < cutoffs.of(file.database, file.table).0
                && cursors.first_unsent_time(file).is_none()
        })
    }

    /// Removes and returns the files of tables dropped at log index `at`.
    pub fn drop_tables(&mut self, tables: &[TableId], at: LogIndex) -> Vec<FileMeta> {
        let tables: BTreeSet<TableId> = tables.iter().copied().collect();
        for table in &tables {
            // Keep the first drop. Table ids are never reused, and writes between two drops were
            // rejected.
            self.dropped_tables.entry(table.0).or_insert(at.0);
        }
        self.cutoffs
            .retain(|_, table| table.is_none_or(|table| !tables.contains(&table)));
        let flushed = self.flushed.map(|(_, index)| index);
        self.schema_fences
            .forget_dropped(&self.dropped_tables, flushed);
        self.forget_old_drops(flushed.unwrap_or_default());
        self.views.remove(|view| tables.contains(&view));
        self.drop_files(|file| file.from <= at && tables.contains(&file.table))
    }

    fn forget_old_drops(&mut self, flushed: LogIndex) {
        let excess = self.dropped_tables.len().saturating_sub(REMEMBERED_DROPS);
        if excess > 0 {
            let mut indexes = Vec::from_iter(self.dropped_tables.values().copied());
            let first_kept = flushed.0.min(*indexes.select_nth_unstable(excess).1);
            self.dropped_tables.retain(|_, at| *at >= first_kept);
        }
    }

    fn drop_files(&mut self, should_drop: impl Fn(&FileMeta) -> bool) -> Vec<FileMeta> {
        let paths: Vec<String> = self
            .files
            .values()
            .filter(|f| should_drop(f))
            .map(|f| f.path.clone())
            .collect();
        self.dropped_files.extend(paths.iter().cloned());
        paths
            .iter()
            .filter_map(|path| self.files.remove(path))
            .collect()
    }

    /// Returns those of `paths` (relative to the shard directory) that the manifest does not
    /// reference. They are left by a crash or by an edit that was not applied.
    pub fn orphans<'a>(&self, paths: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
        paths
            .into_iter()
            .filter(|path| !self.files.contains_key(*path) && !self.dropped_files.contains(*path))
            .collect()
    }

    /// Reads the manifest in `dir`. Returns `None` if there is none.
    pub fn load(fs: &dyn FileSystem, dir: &Path) -> Result<Option<Manifest>> {
        let path = dir.join(FILE_NAME);
        let bytes = match fs.read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Error::io("read", path, error)),
        };
        Manifest::decode(&path, &bytes).map(Some)
    }

    /// Increments the version and durably replaces the manifest in `dir`.
    ///
    /// # Errors
    ///
    /// After an error, either the old or the new manifest may be on disk, so the caller must save
    /// again.
    pub fn save(&mut self, fs: &dyn FileSystem, dir: &Path) -> Result<()> {
        self.save_checkpoint(fs, dir).map(drop)
    }

    /// Like [`save`](Manifest::save), and returns the size of the file in bytes.
    pub(crate) fn save_checkpoint(&mut self, fs: &dyn FileSystem, dir: &Path) -> Result<u64> {
        self.version += 1;
        let temp_path = dir.join(TEMP_FILE_NAME);
        let path = dir.join(FILE_NAME);
        let bytes = self.encode();
        let written = write_temp_file(fs, &temp_path, &bytes);
        if let Err(error) = written {
            // The temporary file's contents are unknown and nothing references it. The next save
            // starts over.
            let _ = fs.remove(&temp_path);
            return Err(error);
        }
        fs.rename(&temp_path, &path)
            .map_err(|e| Error::io("rename", &temp_path, e))?;
        fs.sync_dir(dir).map_err(|e| Error::io("sync", dir, e))?;
        Ok(bytes.len() as u64)
    }

    /// Returns the contents of a manifest file that consists of a checkpoint.
    pub fn encode(&self) -> Vec<u8> {
        frame::encode_json(FRAME_KIND, self)
    }

    /// Removes the tombstones that no file needs. An erasure stays while an earlier tombstone does,
    /// because that one may contain the erased ids.
    ///
    /// `witnesses` has, by tombstone index, the path of the file that needed it in the previous
    /// call. The search resumes there, so that an edit does not cost a pass over all files.
    pub(crate) fn prune_tombstones(&mut self, witnesses: &mut BTreeMap<LogIndex, String>) {
        let files = &self.files;
        let mut previous = std::mem::take(witnesses);
        let mut has_file = |tombstone: &Tombstone| {
            let start = previous.remove(&tombstone.index).unwrap_or_default();
            let mut candidates = files.range(start.clone()..).chain(files.range(..start));
            let witness = candidates.find(|(_, file)| tombstone.applies_to(file));
            witnesses.extend(witness.map(|(path, _)| (tombstone.index, path.clone())));
            witness.is_some()
        };

        let mut has_earlier = false;
        let min_index = &mut self.min_last_values_index;
        self.tombstones.retain(|tombstone| {
            let is_needed = (has_earlier && tombstone.is_erasure()) || has_file(tombstone.as_ref());
            has_earlier |= is_needed;
            if !is_needed {
                *min_index = (*min_index).max(Some(tombstone.index));
            }
            is_needed
        });

        if let Some(split) = &mut self.split {
            split.manifest.prune_tombstones(&mut BTreeMap::new());
        }
    }

    /// Decodes the contents of a manifest file. `path` is used only in errors.
    pub fn decode(path: &Path, bytes: &[u8]) -> Result<Manifest> {
        manifest_log::replay(path, bytes).map(|(manifest, _)| manifest)
    }

    /// Decodes the first frame of a manifest file. `path` is used only in errors.
    pub(crate) fn decode_checkpoint(path: &Path, bytes: &[u8]) -> Result<Manifest> {
        Manifest::parse(path, frame::decode(FRAME_KIND, path, bytes)?)
    }

    /// Parses and validates the JSON body of a frame. `path` is used only in errors.
    pub(crate) fn parse(path: &Path, body: &[u8]) -> Result<Manifest> {
        let manifest: Manifest = serde_json::from_slice(body)
            .map_err(|e| corrupt_body(path, format!("invalid JSON body: {e}")))?;
        manifest.validate_paths(path)?;
        Ok(manifest)
    }

    /// Checks that every file is listed under its own, valid path. `source` is used only in errors.
    pub(crate) fn validate_paths(&self, source: &Path) -> Result<()> {
        let child_files = self.split.iter().flat_map(|split| &split.manifest.files);
        let mut files = self.files.iter().chain(child_files);
        match files.find(|(path, file)| **path != file.path || !file.has_valid_path()) {
            Some((path, file)) => {
                let reason = format!("invalid entry for file {path}: its path is {}", file.path);
                Err(corrupt_body(source, reason))
            }
            None => Ok(()),
        }
    }
}

fn corrupt_body(path: &Path, reason: String) -> Error {
    Error::Corrupt {
        path: path.to_owned(),
        offset: HEADER_BYTES as u64,
        reason,
    }
}

/// The initial state of a child shard: the parent's fully flushed state at the split.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitChild {
    /// The child shard.
    pub child: ShardId,
    /// The child's first manifest, with the parent's membership. The child's log continues after
    /// the split index.
    pub(crate) manifest: Manifest,
}

impl SplitChild {
    /// Returns the log index of the split.
    pub fn index(&self) -> LogIndex {
        self.manifest
            .flushed
            .map(|(_, index)| index)
            .unwrap_or_default()
    }

    /// Returns the Raft membership at the split, opaque to this crate.
    pub fn membership(&self) -> &[u8] {
        &self.manifest.membership
    }

    /// Returns the child's range.
    pub fn range(&self) -> HashRange {
        self.manifest.range
    }
}

/// Replaces `inputs` with `outputs` and returns the removed files.
fn replace_files(
    files: &mut BTreeMap<String, FileMeta>,
    inputs: &[String],
    outputs: &[FileMeta],
) -> Vec<FileMeta> {
    let removed = inputs
        .iter()
        .filter_map(|path| files.remove(path))
        .collect();
    files.extend(outputs.iter().map(|f| (f.path.clone(), f.clone())));
    removed
}

fn write_temp_file(fs: &dyn FileSystem, path: &Path, bytes: &[u8]) -> Result<()> {
    match fs.remove(path) {
        Ok(()) => {}
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(Error::io("remove", path, error)),
    }
    let mut file = fs.create(path).map_err(|e| Error::io("create", path, e))?;
    file.write_all(bytes)
        .map_err(|e| Error::io("write", path, e))?;
    // A failed sync is not fatal here: nothing references the file yet, so it is removed and
    // rewritten.
    file.sync().map_err(|e| Error::io("sync", path, e))
}

/// A manifest discovered by [`find_manifests`].
#[derive(Debug)]
pub struct ManifestLocation {
    /// The shard directory.
    pub dir: PathBuf,
    /// The manifest, or the error from reading it.
    pub manifest: Result<Manifest>,
}

/// Finds and reads every manifest at or below `dir`, for offline inspection. Reads no other files.
pub fn find_manifests(fs: &dyn FileSystem, dir: &Path) -> Result<Vec<ManifestLocation>> {
    /// Maximum search depth. Exceeds the depth of a shard directory in a data directory.
    const MAX_DEPTH: usize = 4;

    let mut manifests = Vec::new();
    let mut level = vec![dir.to_owned()];
    for depth in 0..=MAX_DEPTH {
        let mut next_level = Vec::new();
        for current_dir in level {
            let entries = match fs.list(&current_dir) {
                Ok(entries) => entries,
                Err(error) if depth == 0 => return Err(Error::io("list", current_dir, error)),
                // Not a directory.
                Err(_) => continue,
            };
            let entries: Vec<PathBuf> = entries
                .iter()
                .filter_map(|name| Some(current_dir.join(name.file_name()?)))
                .collect();

            if entries
                .iter()
                .any(|path| path.file_name().is_some_and(|n| n == FILE_NAME))
            {
                let manifest = Manifest::load(fs, &current_dir).map(Option::unwrap_or_default);
                manifests.push(ManifestLocation {
                    dir: current_dir,
                    manifest,
                });
            } else {
                next_level.extend(entries);
            }
        }
        level = next_level;
    }

    Ok(manifests)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::ops::RangeInclusive;

    use super::*;
    use crate::fs::FaultInjectionFileSystem;
    use crate::hash_range::FIRST_VERSION;
    use crate::overlap::Overlap;
    use model::Timestamp;
    use model::time::DAY;

    /// Returns metadata for a single-day file of table 1 with 100 rows.
    pub(crate) fn file(name: &str, day: i32, indexes: RangeInclusive<u64>) -> FileMeta {
        let start = i64::from(day) * DAY;
        FileMeta {
            path: format!("parquet/default/phone/day={day}/{name}.parquet"),
            database: DatabaseId(1),
            table: TableId(1),
            day: Some(day),
            days: Some(Vec::new()),
            level: 0,
            from: LogIndex(*indexes.start()),
            to: LogIndex(*indexes.end()),
            rows: 100,
            bytes: 1_000,
            checksum: u64::MAX,
            tail_bytes: 100,
            tail_checksum: 3,
            min_time: start,
            max_time: start + DAY - 1,
            min_key: b"\x01a\x00\x00".to_vec(),
            max_key: b"\x01b\xff\x00\x00".to_vec(),
            schema_version: 2,
            range_version: FIRST_VERSION,
            deletes_applied: None,
            has_field_masks: false,
            overlap: Overlap::Unknown,
        }
    }

    fn flush(start: Option<u64>, end: u64, files: Vec<FileMeta>) -> ManifestEdit {
        ManifestEdit::Flush {
            start: start.map(LogIndex),
            end: LogIndex(end),
            term: Term(3),
            files,
            replica: ReplicaId(u128::MAX),
        }
    }

    fn compact(inputs: &[&FileMeta], outputs: Vec<FileMeta>) -> ManifestEdit {
        ManifestEdit::Compact {
            inputs: inputs.iter().map(|f| f.path.clone()).collect(),
            outputs,
            replica: ReplicaId(1),
        }
    }

    fn with_two_files() -> (Manifest, FileMeta, FileMeta) {
        let a = file("a", 1, 0..=4);
        let b = file("b", 1, 5..=9);
        let mut manifest = Manifest::default();
        assert_eq!(
            manifest.apply_edit(&flush(None, 4, vec![a.clone()])),
            Some(vec![])
        );
        assert_eq!(
            manifest.apply_edit(&flush(Some(4), 9, vec![b.clone()])),
            Some(vec![])
        );
        (manifest, a, b)
    }

    #[test]
    fn flush_applies_only_at_the_flushed_index() {
        let (manifest, ..) = with_two_files();
        let new = || vec![file("new", 1, 10..=12)];
        for stale in [
            flush(None, 12, new()),
            flush(Some(4), 12, new()),
            flush(Some(10), 12, new()),
            flush(Some(9), 9, new()),
        ] {
            let mut copy = manifest.clone();
            assert_eq!(copy.apply_edit(&stale), None, "{stale:?}");
            assert_eq!(copy, manifest);
        }
        let mut copy = manifest.clone();
        assert!(copy.apply_edit(&flush(Some(9), 12, new())).is_some());
        assert_eq!(copy.flushed, Some((Term(3), LogIndex(12))));
        assert_eq!(copy.files.len(), 3);
    }

    #[test]
    fn compaction_applies_once_and_only_if_all_inputs_are_live() {
        let (mut manifest, a, b) = with_two_files();
        let merged = file("merged", 1, 0..=9);
        let unknown = file("unknown", 1, 0..=9);
        assert_eq!(
            manifest.apply_edit(&compact(&[&a, &unknown], vec![merged.clone()])),
            None
        );
        assert_eq!(
            manifest.apply_edit(&compact(&[], vec![merged.clone()])),
            None
        );
        let edit = compact(&[&a, &b], vec![merged.clone()]);
        assert_eq!(manifest.apply_edit(&edit), Some(vec![a, b]));
        assert_eq!(manifest.apply_edit(&edit), None);
        assert_eq!(manifest.files.into_values().collect::<Vec<_>>(), [merged]);
    }

    #[test]
    fn edit_with_path_outside_the_shard_is_ignored() {
        for path in [
            "../x.parquet",
            "parquet/../../x.parquet",
            "/etc/x.parquet",
            "parquet//x.parquet",
            "parquet/x",
            "parquet/a\\b.parquet",
        ] {
            let mut manifest = Manifest::default();
            let bad = FileMeta {
                path: path.to_owned(),
                ..file("a", 1, 0..=1)
            };
            assert_eq!(
                manifest.apply_edit(&flush(None, 1, vec![bad])),
                None,
                "{path}"
            );
        }
    }

    #[test]
    fn retention_drops_expired_files_and_cutoff_is_monotonic() {
        let (mut manifest, a, b) = with_two_files();
        let recent = file("young", 2, 10..=12);
        assert!(
            manifest
                .apply_edit(&flush(Some(9), 12, vec![recent.clone()]))
                .is_some()
        );

        assert!(
            manifest
                .expire(&Expiries::for_database(
                    DatabaseId(1),
                    model::Expiry::at(Timestamp(a.max_time))
                ))
                .is_empty()
        );
        assert!(
            manifest
                .expire(&Expiries::for_database(
                    DatabaseId(2),
                    model::Expiry::at(Timestamp(i64::MAX))
                ))
                .is_empty()
        );

        assert_eq!(
            manifest.expire(&Expiries::for_database(
                DatabaseId(1),
                model::Expiry::at(Timestamp(a.max_time + 1))
            )),
            [a.clone(), b]
        );

        assert!(
            manifest
                .expire(&Expiries::for_database(
                    DatabaseId(1),
                    model::Expiry::at(Timestamp(5))
                ))
                .is_empty()
        );
        assert_eq!(
            manifest.cutoffs.of(a.database, a.table).removed_before.0,
            a.max_time + 1
        );

        // Dropped files are retained on disk, so they are not orphans.
        let paths = [
            a.path.as_str(),
            recent.path.as_str(),
            "parquet/default/phone/day=1/left-over.parquet",
        ];
        assert_eq!(
            manifest.orphans(paths),
            ["parquet/default/phone/day=1/left-over.parquet"]
        );
    }

    #[test]
    fn old_drops_are_forgotten_once_they_are_flushed() {
        let (mut manifest, ..) = with_two_files();
        let count = REMEMBERED_DROPS as u32 + 5;
        manifest.dropped_tables = (0..count).map(|n| (100 + n, u64::from(n))).collect();

        manifest.forget_old_drops(LogIndex(2));
        assert_eq!(manifest.dropped_tables.first_key_value(), Some((&102, &2)));
        manifest.forget_old_drops(LogIndex(1_000));
        assert_eq!(manifest.dropped_tables.len(), REMEMBERED_DROPS);
    }

    #[test]
    fn dropped_tables_lose_the_files_written_before_the_drop() {
        let (mut manifest, a, b) = with_two_files();
        let other = |table| FileMeta {
            table: TableId(table),
            ..file(&format!("of table {table}"), 1, 0..=4)
        };
        manifest
            .files
            .extend([2, 3].map(|table| (other(table).path, other(table))));
        assert_eq!(
            manifest.drop_tables(&[TableId(1), TableId(3)], LogIndex(4)),
            [a, other(3)]
        );
        assert!(
            manifest
                .drop_tables(&[TableId(3), TableId(4)], LogIndex(20))
                .is_empty()
        );
        assert_eq!(manifest.dropped_tables, [(1, 4), (3, 4), (4, 20)].into());
        assert_eq!(
            manifest.files.into_values().collect::<Vec<_>>(),
            [b, other(2)]
        );
    }

    #[test]
    fn manifest_round_trips_and_detects_bit_flips_and_truncation() {
        let (mut manifest, ..) = with_two_files();
        manifest.membership = vec![0, 1, 254, 255];
        let bytes = manifest.encode();
        let path = Path::new("shard/MANIFEST");
        assert_eq!(Manifest::decode(path, &bytes).unwrap(), manifest);
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            let error = Manifest::decode(path, &corrupt).unwrap_err();
            assert!(matches!(error, Error::Corrupt { .. }), "bit {bit}: {error}");
            assert!(error.to_string().contains("shard/MANIFEST"), "{error}");
        }
        for len in 0..bytes.len() {
            assert!(
                matches!(
                    Manifest::decode(path, &bytes[..len]),
                    Err(Error::Corrupt { .. })
                ),
                "{len} bytes"
            );
        }
    }

    #[test]
    fn newer_format_is_rejected_with_both_versions() {
        let mut bytes = Manifest::default().encode();
        frame::set_format(&mut bytes, 5);
        let error = Manifest::decode(Path::new("MANIFEST"), &bytes).unwrap_err();
        assert!(
            matches!(
                error,
                Error::NewerFormat {
                    found: 5,
                    supported: 4,
                    ..
                }
            ),
            "{error}"
        );
    }

    #[test]
    fn older_format_is_rejected_with_a_remedy() {
        let mut bytes = Manifest::default().encode();
        frame::set_format(&mut bytes, 3);
        let error = Manifest::decode(Path::new(FILE_NAME), &bytes).unwrap_err();
        assert!(
            matches!(error, Error::OlderFormat { found: 3, .. }),
            "{error}"
        );
        assert!(error.to_string().contains("export the data"), "{error}");
    }

    #[test]
    fn save_is_atomic_under_failure_and_power_loss() {
        let dir = Path::new("shard");
        let (mut old, ..) = with_two_files();
        for kind in [std::io::ErrorKind::StorageFull, std::io::ErrorKind::Other] {
            let mut finished = false;
            for n in 1.. {
                let fs = FaultInjectionFileSystem::new(n);
                old.save(&fs, dir).unwrap();
                let mut new = old.clone();
                assert!(
                    new.apply_edit(&flush(Some(9), 12, vec![file("c", 1, 10..=12)]))
                        .is_some()
                );

                fs.fail_once(n, kind);
                let saved = new.save(&fs, dir);
                fs.clear_faults();
                for after in [fs.power_loss(n), fs.kill()] {
                    let loaded = Manifest::load(&after, dir).unwrap().unwrap();
                    assert!(loaded == old || loaded == new, "I/O {n}");
                    assert!(saved.is_err() || loaded == new, "I/O {n}");
                }

                // The next save succeeds.
                new.save(&fs, dir).unwrap();
                assert_eq!(Manifest::load(&fs, dir).unwrap().unwrap(), new);

                if saved.is_ok() {
                    finished = true;
                    break;
                }
                if kind == std::io::ErrorKind::StorageFull {
                    assert!(matches!(saved, Err(Error::DiskFull { .. })), "I/O {n}");
                }
            }
            assert!(finished);
        }
    }

    #[test]
    fn manifests_are_found_below_a_data_directory() {
        let fs = FaultInjectionFileSystem::new(1);
        let (mut manifest, ..) = with_two_files();
        for shard in ["data/shards/0", "data/shards/1"] {
            manifest.save(&fs, Path::new(shard)).unwrap();
        }
        fs.flip_bit(Path::new("data/shards/1/MANIFEST"), 40, 0);
        let manifests = find_manifests(&fs, Path::new("data")).unwrap();
        assert_eq!(
            manifests
                .iter()
                .map(|f| f.dir.to_str().unwrap())
                .collect::<Vec<_>>(),
            ["data/shards/0", "data/shards/1"]
        );
        assert_eq!(manifests[0].manifest.as_ref().unwrap().files.len(), 2);
        assert!(matches!(manifests[1].manifest, Err(Error::Corrupt { .. })));
    }
}
