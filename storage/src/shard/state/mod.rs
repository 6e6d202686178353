//! What entries change: pure transitions of the shard's state, no disk.
//!
//! The manifest is logical: entries alone move it, so it and every outcome are the same on all replicas (docs/rules.md#4).
//! Where a file of a fitting edit is not here, the replica is *behind* from that edit on: what views read stays as it was,
//! the old inputs and the sealed memtables included, until every file that the manifest names is here.

mod edits;
mod newest;
mod pieces;
mod split;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use model::{DatabaseId, DecodeError, Epoch, LogIndex, PointBatch, ShardId, TableId, Term, Timestamp};

use self::newest::ExpectedFlush;
use super::ShardStats;
use crate::entry::{Outcome, Piece, RetryWindow, WritePart};
use crate::last_rows::{LastRows, TableLastRows};
use crate::manifest::{FileMeta, Manifest, ManifestEdit};
use crate::memtable::{Captured, Memtable};
use crate::parquet_file::{Leaving, ParquetFiles};
use crate::range::{HashRange, Split, SplitOff};
use crate::retries::{Remembered, Retries};
use crate::scan::View;
use crate::scan::view::{InMemory, LiveFiles};

/// How long files that nothing names stay after the log was replayed. A leader that was told that this replica has a file names it
/// within minutes or asks again.
const KEEP_ORPHANS: Duration = Duration::from_secs(3600);

/// Bytes of a manifest that is saved after each merge. Of larger ones so many are written in a second, if merges are all that is new,
/// but each within a minute: the log has the edits, and their inputs stay meanwhile.
const SMALL_MANIFEST_BYTES: usize = 256 << 10;
const MANIFEST_BYTES_PER_S: usize = 1 << 20;
const LONGEST_UNSAVED: Duration = Duration::from_secs(60);
/// About how many bytes of a manifest a file takes.
const FILE_BYTES: usize = 512;

/// What the manifest on disk lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Unsaved {
    Nothing,
    Merges,
    More,
}

/// A memtable that was closed at an index, and the rest of the state as of that index.
#[derive(Clone, Debug)]
pub(super) struct Sealed {
    /// The first index whose rows it may hold.
    pub(super) start: LogIndex,
    /// The seal's term and index.
    pub(super) end: (Term, LogIndex),
    pub(super) tables: Captured,
    /// The version of the range under which its rows were written.
    pub(super) range_version: Epoch,
    rows: usize,
    bytes: usize,
    /// The range from its end on.
    range: HashRange,
    /// The split that it was closed by, if any.
    split: Option<Split>,
    membership: Vec<u8>,
    retries: Remembered,
    encoded_retries: OnceLock<Bytes>,
}

impl Sealed {
    /// The retry table's bytes for the manifest. The first call makes them, which takes a while if much is remembered.
    pub(super) fn retries(&self) -> &Bytes {
        self.encoded_retries.get_or_init(|| self.retries.encode().into())
    }
}

/// A file on this disk that views do not read (yet).
struct Unnamed {
    file: Arc<FileMeta>,
    /// Whether this process wrote it, for an edit to be proposed.
    own: bool,
}

/// What a replica that is behind goes by.
struct Behind {
    /// The manifest before the first edit whose files were not all here. Its own files are; it is the one on disk.
    held: Manifest,
    /// Edits that moved the manifest alone since.
    edits: u64,
}

pub(super) struct State {
    applied: Option<LogIndex>,
    /// What the shard keeps; what it holds from before may be wider.
    range: HashRange,
    active: Memtable,
    /// The first index whose rows the active memtable may hold.
    active_start: LogIndex,
    /// The pieces so far of the part that is coming in pieces; empty at each seal.
    pieces: Vec<Arc<WritePart>>,
    /// Oldest first.
    sealed: VecDeque<Arc<Sealed>>,
    /// Live files, cutoffs and drops as of the last entry applied (or of `as_of` while the log is replayed up to there), the
    /// rest as of the flushed index.
    manifest: Manifest,
    behind: Option<Box<Behind>>,
    /// The files that views read: those of the manifest unless this replica is behind.
    live: LiveFiles,
    /// Files that are here, by path: written or received, and not live.
    unnamed: HashMap<String, Unnamed>,
    cutoffs: Arc<BTreeMap<u32, i64>>,
    /// The manifest's, for views.
    dropped: Arc<BTreeMap<u32, u64>>,
    membership: Vec<u8>,
    retries: Retries,
    last_rows: LastRows,
    /// Tables with files whose newest rows are to be read, and how often that came too late.
    unsure: BTreeMap<TableId, u32>,
    /// Tables whose newest rows take too much memory, too many rows to find, or longer than it is from one flush to the next; and their
    /// flushes since.
    too_large: BTreeMap<TableId, u64>,
    expected: Option<ExpectedFlush>,
    leaving: Leaving,
    /// Files that nothing named when the shard was opened; an edit in the log that is being replayed may still do.
    orphans: HashSet<String>,
    /// Whether the log was replayed: an entry that this process proposed was applied, or its owner has said so.
    replayed: bool,
    /// The last entry of the log when it was opened; `None`: not known.
    log_end: Option<LogIndex>,
    /// When that was first seen to be applied.
    replayed_since: Option<Instant>,
    unsaved: Unsaved,
    /// When the last save ended.
    saved_at: Option<Instant>,
    /// Whether the manifest on disk is older than one whose save has begun.
    saving: bool,
    /// Whether it only lacks how long dropped files were kept.
    hours_unsaved: bool,
    /// The flushed index of the manifest on disk.
    saved: Option<LogIndex>,
    /// What the manifest on disk lists as dropped.
    saved_dropped: BTreeSet<String>,
    file_bytes: u64,
    file_rows: u64,
}

impl State {
    /// The state as of the manifest's flushed index.
    pub(super) fn restore(manifest: Manifest, orphans: HashSet<String>) -> Result<State, DecodeError> {
        let flushed = manifest.flushed.map(|(_, index)| index);
        let mut state = State {
            applied: flushed,
            range: manifest.range,
            active: Memtable::default(),
            active_start: flushed.map_or(LogIndex(0), LogIndex::next),
            pieces: Vec::new(),
            sealed: VecDeque::new(),
            behind: None,
            live: LiveFiles::default(),
            unnamed: HashMap::new(),
            cutoffs: Arc::new(manifest.cutoffs.clone()),
            dropped: Arc::new(manifest.dropped.clone()),
            membership: manifest.membership.clone(),
            retries: Retries::decode(&manifest.retries)?,
            last_rows: LastRows::default(),
            unsure: BTreeMap::new(),
            too_large: BTreeMap::new(),
            expected: None,
            leaving: Leaving::default(),
            orphans,
            replayed: false,
            log_end: None,
            replayed_since: None,
            unsaved: Unsaved::Nothing,
            saved_at: None,
            saving: false,
            hours_unsaved: false,
            saved: flushed,
            saved_dropped: manifest.dropped_files.clone(),
            file_bytes: 0,
            file_rows: 0,
            manifest,
        };
        let files: Vec<Arc<FileMeta>> = state.manifest.files.values().cloned().map(Arc::new).collect();
        state.unsure = files.iter().map(|file| (file.table, 0)).collect();
        state.add_live(files);
        for path in &state.manifest.dropped_files {
            let hours = state.manifest.dropped_hours.get(path).copied().unwrap_or_default();
            state.leaving.dropped_before(path.clone(), hours);
        }
        Ok(state)
    }

    /// Takes note that no edit of an earlier process can follow.
    pub(super) fn note_replayed(&mut self) {
        self.replayed = true;
    }

    /// Takes note of the log's last entry as an earlier process left it.
    pub(super) fn log_ends(&mut self, last: LogIndex) {
        self.log_end = Some(last);
    }

    fn begin(&mut self, index: LogIndex) {
        assert!(self.applied.is_none_or(|applied| index > applied), "entry {index} after {:?}", self.applied);
        self.applied = Some(index);
    }

    /// Whether the manifest has this entry's effect already: the log is being replayed.
    fn has_effect_of(&self, index: LogIndex) -> bool {
        self.manifest.as_of.is_some_and(|as_of| index <= as_of)
    }

    /// The manifest with the last entry that it shows.
    fn manifest_as_of(&self, applied: Option<LogIndex>) -> Manifest {
        Manifest { as_of: self.manifest.as_of.max(applied), ..self.manifest.clone() }
    }

    /// What the log had after `last` is lost for ever, and others will have these places: they have their effect, whatever the manifest
    /// shows already of those that were lost.
    pub(super) fn go_on_after(&mut self, last: LogIndex) {
        let held = self.behind.as_mut().map(|behind| &mut behind.held);
        for manifest in [&mut self.manifest].into_iter().chain(held) {
            if manifest.as_of.max(manifest.split_done) > Some(last) {
                manifest.as_of = manifest.as_of.min(Some(last));
                manifest.split_done = manifest.split_done.min(Some(last));
                self.unsaved = Unsaved::More;
            }
        }
    }

    /// The manifest whose files are all here.
    pub(super) fn held(&self) -> &Manifest {
        self.behind.as_ref().map_or(&self.manifest, |behind| &behind.held)
    }

    /// Says that the manifest on disk is older now; while behind, the one on disk stays.
    fn changed(&mut self) {
        if self.behind.is_none() {
            self.unsaved = Unsaved::More;
        }
    }

    pub(super) fn write(&mut self, index: LogIndex, parts: &[WritePart]) -> Vec<Outcome> {
        self.begin(index);
        let mut batches = Vec::with_capacity(parts.iter().map(|part| part.batches.len()).sum());
        let outcome = |part| {
            self.outcome_without_storing(index, part).unwrap_or_else(|| {
                batches.extend(&part.batches);
                self.stored(part, part.batches.iter().map(PointBatch::rows).sum())
            })
        };
        let outcomes = parts.iter().map(outcome).collect();
        self.active.insert(&batches);
        outcomes
    }

    /// The outcome of a part of which nothing is to be stored here.
    fn outcome_without_storing(&mut self, index: LogIndex, part: &WritePart) -> Option<Outcome> {
        let wrong_range = Outcome::WrongRange { current: self.range.version };
        let is_moved = part.range_version != self.range.version;
        // All parts of a request with a key have one number. Routed by the map from before a split, one holds the rows of both halves,
        // of which perhaps only this one has stored its own: each half is asked for what it has.
        if is_moved && part.retry_window == RetryWindow::Day {
            return Some(wrong_range);
        }
        // Any other number is of one part: a repeat of one that was stored before a split is in both halves.
        if let Some(first) = self.retries.known(part) {
            return Some(first);
        }
        if is_moved {
            return Some(wrong_range);
        }
        // A drop of a later index is in a manifest that is ahead of the log that is replayed.
        let dropped = |table: TableId| self.manifest.dropped.get(&table.0).is_some_and(|&at| at < index.0);
        let has_dropped = !self.manifest.dropped.is_empty() && part.batches.iter().any(|batch| dropped(batch.table));
        has_dropped.then_some(Outcome::Dropped)
    }

    /// Remembers that a part is stored.
    fn stored(&mut self, part: &WritePart, rows: usize) -> Outcome {
        self.retries.stored(part, rows as u32);
        Outcome::Stored { rows: rows as u32 }
    }

    pub(super) fn seal(&mut self, term: Term, index: LogIndex) -> Outcome {
        self.begin(index);
        self.close_memtable(term, index, self.range.version, None);
        Outcome::Done
    }

    fn close_memtable(&mut self, term: Term, index: LogIndex, range_version: Epoch, split: Option<Split>) {
        // Whoever begins with the state as of here has none of them.
        self.pieces.clear();
        let memtable = std::mem::take(&mut self.active);
        self.sealed.push_back(Arc::new(Sealed {
            start: self.active_start,
            end: (term, index),
            tables: memtable.capture(),
            range_version,
            rows: memtable.rows(),
            bytes: memtable.bytes(),
            range: self.range,
            split,
            membership: self.membership.clone(),
            retries: self.retries.capture(),
            encoded_retries: OnceLock::new(),
        }));
        self.active_start = index.next();
    }

    pub(super) fn other(&mut self, index: LogIndex, membership: Option<Vec<u8>>) {
        self.begin(index);
        if let Some(membership) = membership {
            self.membership = membership;
        }
    }

    pub(super) fn retain(&mut self, index: LogIndex, database: DatabaseId, cutoff: Timestamp) -> Outcome {
        self.begin(index);
        if self.has_effect_of(index) {
            return Outcome::Done;
        }
        let left = self.manifest.expire(database, cutoff);
        self.cutoffs = Arc::new(self.manifest.cutoffs.clone());
        // Cutoffs move all the time, and the log brings this one back: for it alone the whole manifest is not written anew.
        if !left.is_empty() {
            self.release(&left, Leaving::dropped);
            self.changed();
        }
        Outcome::Done
    }

    pub(super) fn drop_tables(&mut self, index: LogIndex, tables: &[TableId]) -> Outcome {
        self.begin(index);
        self.pieces.clear();
        self.make_room_of(tables);
        tables.iter().for_each(|&table| self.forget_rows(table));
        if self.has_effect_of(index) {
            return Outcome::Done;
        }
        let left = self.manifest.drop_tables(tables, index);
        self.dropped = Arc::new(self.manifest.dropped.clone());
        self.release(&left, Leaving::dropped);
        if self.behind.is_some() {
            // All that views read of these tables was written before.
            let read: Vec<Arc<FileMeta>> = tables.iter().filter_map(|table| self.live.get(table)).flatten().cloned().collect();
            for file in read {
                if let Some(file) = self.take_live(&file) {
                    self.leaving.dropped(file);
                }
            }
        }
        self.changed();
        Outcome::Done
    }

    /// Lets go of a table's rows in memory.
    fn forget_rows(&mut self, table: TableId) {
        self.active.drop_table(table);
        for sealed in &mut self.sealed {
            if sealed.tables.contains_key(&table) {
                let sealed = Arc::make_mut(sealed);
                if let Some(rows) = Arc::make_mut(&mut sealed.tables).remove(&table) {
                    sealed.rows -= rows.rows();
                    sealed.bytes -= rows.bytes();
                }
            }
        }
        self.last_rows.remove(table);
        self.unsure.remove(&table);
    }

    pub(super) fn oldest_sealed(&self) -> Option<Arc<Sealed>> {
        self.sealed.front().cloned()
    }

    /// The memtable that was closed by this entry.
    pub(super) fn sealed_at(&self, end: LogIndex) -> Option<Arc<Sealed>> {
        self.sealed.iter().find(|sealed| sealed.end.1 == end).cloned()
    }

    pub(super) fn capture(&self, parquet: Arc<ParquetFiles>) -> View {
        View { memtables: self.memtables().collect(), ..self.capture_files(parquet) }
    }

    /// What is in files alone: for who reads them for long, and would keep memtables from coming free.
    pub(super) fn capture_files(&self, parquet: Arc<ParquetFiles>) -> View {
        View {
            applied: self.applied,
            flushed: self.held().flushed.map(|(_, index)| index),
            files: self.live.clone(),
            memtables: Vec::new(),
            range: self.range,
            cutoffs: self.cutoffs.clone(),
            dropped: self.dropped.clone(),
            last_rows: self.last_rows.clone(),
            parquet,
        }
    }

    fn memtables(&self) -> impl Iterator<Item = InMemory> {
        let sealed = self.sealed.iter().map(|s| InMemory { tables: s.tables.clone(), range_version: s.range_version });
        sealed.chain([InMemory { tables: self.active.capture(), range_version: self.range.version }])
    }

    /// Bytes of all memtables.
    pub(super) fn memtable_bytes(&self) -> u64 {
        (self.active.bytes() + self.sealed.iter().map(|sealed| sealed.bytes).sum::<usize>()) as u64
    }

    pub(super) fn active_bytes(&self) -> usize {
        self.active.bytes()
    }

    pub(super) fn active_tables(&self) -> usize {
        self.active.tables()
    }

    pub(super) fn has_unflushed(&self, table: Option<TableId>) -> bool {
        match table {
            None => self.active.rows() > 0 || self.sealed.iter().any(|s| s.rows > 0),
            Some(table) => self.active.capture().contains_key(&table) || self.sealed.iter().any(|s| s.tables.contains_key(&table)),
        }
    }

    /// The files that views read, in order of their paths.
    pub(super) fn files(&self) -> Vec<FileMeta> {
        let mut files: Vec<FileMeta> = self.live.values().flatten().map(|file| (**file).clone()).collect();
        files.sort_by(|a, b| a.path.cmp(&b.path));
        files
    }

    /// Edits that moved the manifest alone; 0: this replica is not behind.
    pub(super) fn edits_behind(&self) -> u64 {
        self.behind.as_ref().map_or(0, |behind| behind.edits)
    }

    /// The state at the flushed index, and its files as they are pinned.
    pub(super) fn snapshot(&self) -> (Manifest, Vec<Arc<FileMeta>>) {
        let manifest = match &self.behind {
            Some(behind) => behind.held.clone(),
            None => self.manifest_as_of(self.applied),
        };
        let live: HashMap<&str, &Arc<FileMeta>> = self.live.values().flatten().map(|file| (file.path.as_str(), file)).collect();
        let pin = |path: &String| live.get(path.as_str()).map(|&file| file.clone()).or_else(|| self.pin_other(path));
        let pins = manifest.files.keys().filter_map(pin).collect();
        (manifest, pins)
    }

    pub(super) fn saved(&self) -> Option<LogIndex> {
        self.saved
    }

    /// The manifest to save, if the one on disk is older. [`end_save`](State::end_save) follows before the next one.
    pub(super) fn begin_save(&mut self) -> Option<Manifest> {
        self.saving = std::mem::replace(&mut self.unsaved, Unsaved::Nothing) != Unsaved::Nothing;
        (std::mem::take(&mut self.hours_unsaved) || self.saving).then(|| match &self.behind {
            Some(behind) => behind.held.clone(),
            None => self.manifest_as_of(self.applied),
        })
    }

    pub(super) fn end_save(&mut self, manifest: &Manifest, saved: bool) {
        let was_older = std::mem::take(&mut self.saving);
        if saved {
            self.manifest.version = manifest.version;
            if let Some(behind) = &mut self.behind {
                behind.held.version = manifest.version;
            }
            self.saved = manifest.flushed.map(|(_, index)| index);
            self.saved_dropped.clone_from(&manifest.dropped_files);
            self.saved_at = Some(Instant::now());
        } else if was_older {
            self.unsaved = Unsaved::More;
        }
    }

    /// Whether the next save may wait for more merges: thousands of small ones must not each write a manifest of thousands of files.
    pub(super) fn save_may_wait(&self, now: Instant) -> bool {
        let bytes = self.manifest.files.len() * FILE_BYTES + 2 * self.manifest.retries.len();
        let pause = Duration::from_secs_f64(bytes as f64 / MANIFEST_BYTES_PER_S as f64).min(LONGEST_UNSAVED);
        self.unsaved == Unsaved::Merges && bytes > SMALL_MANIFEST_BYTES && self.saved_at.is_some_and(|at| now < at + pause)
    }

    /// A save failed in a way that leaves open which manifest is on disk.
    pub(super) fn save_again(&mut self) {
        self.unsaved = Unsaved::More;
    }

    pub(super) fn figures(&self) -> ShardStats {
        ShardStats {
            applied: self.applied,
            flushed: self.held().flushed.map(|(_, index)| index),
            memtable_rows: (self.active.rows() + self.sealed.iter().map(|sealed| sealed.rows).sum::<usize>()) as u64,
            memtable_bytes: self.memtable_bytes(),
            files: self.live.values().map(Vec::len).sum::<usize>() as u64,
            file_bytes: self.file_bytes,
            file_rows: self.file_rows,
            behind: self.edits_behind(),
            damaged: 0,
        }
    }
}
