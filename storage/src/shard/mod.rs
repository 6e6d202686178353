//! A shard's whole life: open, apply, seal, flush, compact, view.
//!
//! The shard is a state machine over its log: applying the same entries gives the same state on every replica. Applying
//! never waits for a scan, a flush or a compaction, which work on what they captured; it touches the disk only where an edit
//! names a file that an earlier process left there. The manifest is saved by [`Shard::tidy`]; until then the log is kept. The
//! state on disk is that of the flushed index (docs/rules.md#5): its owner replays the log from there, and replaying an entry
//! whose effect is on disk already changes nothing.
//!
//! A replica may lack a file that an edit names. The outcome is the same as everywhere, the rows stay where they are, and
//! it is *behind* until the files were [received](Shard::receive_file) and [adopted](Shard::adopt): it serves and applies as
//! before, and neither flushes nor compacts.
//!
//! It does not know who may write, how entries were agreed on, where files come from, or what becomes of an outcome.
//!
//! Locks, in this order: `flushing` or `compacting` (one upkeep of a kind at a time), `saving` (one manifest at a time),
//! `names` (a file gets its name or loses it), `state` (never held over anything that waits for the disk). `own_rows` (one count of
//! rows at a time) is taken with none of them but `state`, before it.

mod anew;
mod files;
mod newest;
mod own_rows;
mod scrub;
mod split;
mod state;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use model::{Catalog, DatabaseId, LogIndex, ReplicaId, ShardId, TableId, TableSchema, Term, Timestamp};
use parking_lot::Mutex;

pub use self::files::{FileReceiver, SentFile};
use self::own_rows::OwnRows;
pub use self::scrub::Scrub;
use self::state::State;
use crate::compaction::{self, Eagerness, MergeRoom, Obstacles};
use crate::disk::Disk;
use crate::entry::{Entry, Outcome};
use crate::flush::{self, FlushTable};
use crate::manifest::{FileMeta, Manifest, ManifestEdit};
use crate::parquet_file::{KEEP_DROPPED, KEEP_DROPPED_IF_SHORT, ParquetFiles};
use crate::scan::{ScanRequest, View};
use crate::snapshot::Snapshot;
use crate::{Error, Result};

/// Rows per batch that flush and compaction work with.
const UPKEEP_BATCH_ROWS: usize = 16 * 1024;
/// Tables of a memtable at which the shard asks to be sealed: each becomes a file at least, and all of them are named by one
/// entry of the log. As many as one database may have, so that many small tables alone do not make many small flushes.
const MEMTABLE_TABLES: usize = model::schema::MAX_TABLES_PER_DATABASE;
/// A disk with less room is short of it: what was dropped leaves sooner. Far above what writes need to go on.
const SHORT_OF_ROOM_BYTES: u64 = 1 << 30;

/// How a shard is kept.
#[derive(Clone, Debug)]
pub struct ShardOptions {
    /// The file system.
    pub disk: Arc<dyn Disk>,
    /// The shard's folder.
    pub dir: PathBuf,
    /// Which shard.
    pub shard: ShardId,
    /// Which replica of it: file names carry it.
    pub replica: ReplicaId,
    /// Bytes of last rows kept at hand.
    pub last_rows_bytes: usize,
    /// What its merges share with those of the other shards on its disk.
    pub merge_room: MergeRoom,
}

/// Figures for `system.shards`, metrics and the maintenance loop.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardStats {
    /// The last entry applied.
    pub applied: Option<LogIndex>,
    /// Everything up to here is in files.
    pub flushed: Option<LogIndex>,
    /// Rows in memtables.
    pub memtable_rows: u64,
    /// Bytes of memtables.
    pub memtable_bytes: u64,
    /// Live files.
    pub files: u64,
    /// Their bytes.
    pub file_bytes: u64,
    /// Their rows.
    pub file_rows: u64,
    /// Edits that are not in effect here because files are missing; 0: this replica is not behind.
    pub behind: u64,
    /// Files in which damage was met and that are not replaced yet.
    pub damaged: u64,
}

/// What became of [`Shard::adopt`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Adopted {
    /// All files that the manifest names are here and in effect.
    Whole,
    /// Still behind: these files are missing, which entries after the snapshot brought.
    Lacks(Vec<FileMeta>),
}

/// One replica of one shard.
///
/// One caller at a time applies entries; flush, compaction and views may run beside it on other threads.
pub struct Shard {
    options: ShardOptions,
    parquet: Arc<ParquetFiles>,
    flushing: Mutex<()>,
    /// The table that was merged last: they take turns.
    compacting: Mutex<Option<TableId>>,
    saving: Mutex<()>,
    names: Arc<Mutex<()>>,
    own_rows: Mutex<OwnRows>,
    state: Arc<Mutex<State>>,
}

impl fmt::Debug for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shard").field("shard", &self.options.shard).field("dir", &self.options.dir).finish_non_exhaustive()
    }
}

impl Shard {
    /// Opens the shard's folder, or founds it. The state is that of the flushed index: the log is replayed from there
    /// by whoever owns it.
    pub fn open(options: ShardOptions) -> Result<Shard> {
        let (disk, dir) = (&options.disk, &options.dir);
        disk.create_dir_all(dir).map_err(|e| Error::io("create", dir, e))?;
        let manifest = Manifest::load(&**disk, dir)?.unwrap_or_default();
        // A process that was killed may have renamed it and not synced its name; the log is cut by what it says.
        disk.sync_dir(dir).map_err(|e| Error::io("sync", dir, e))?;
        files::remove_half_received(&**disk, dir)?;
        let parquet = ParquetFiles::new(disk.clone(), dir.clone(), options.replica);
        parquet.remove_empty_folders()?;
        let found = parquet.list()?;
        let orphans = manifest.orphans(found.iter().map(String::as_str)).into_iter().map(str::to_owned).collect();
        let state = State::restore(manifest, orphans).map_err(|e| Error::Corrupt {
            path: dir.join(crate::manifest::FILE),
            at: e.at as u64,
            what: format!("its retry table has a {e}"),
        })?;
        tracing::info!(shard = %options.shard, files = state.figures().files, flushed = ?state.figures().flushed, "shard opened");
        Ok(Shard {
            parquet,
            flushing: Mutex::default(),
            compacting: Mutex::default(),
            saving: Mutex::default(),
            names: Arc::default(),
            own_rows: Mutex::default(),
            state: Arc::new(Mutex::new(state)),
            options,
        })
    }

    /// Which replica of the shard this is.
    pub fn replica(&self) -> ReplicaId {
        self.options.replica
    }

    /// The position that the state covers which is not only in memory, and the membership that was in force there:
    /// replay starts after it.
    pub fn flushed(&self) -> (Option<(Term, LogIndex)>, Vec<u8>) {
        let state = self.state.lock();
        (state.held().flushed, state.held().membership.clone())
    }

    /// Says which is the last entry of the log as an earlier process left it. Some time after it was applied, files go that nothing has
    /// named; without this only once an edit of this process was applied, which a replica that follows never sees.
    pub fn log_ends(&self, last: LogIndex) {
        self.state.lock().log_ends(last);
    }

    /// Says that all of that log was applied, and that no other replica can have more of it: files that nothing has named go without waiting.
    pub fn note_replayed(&self) {
        self.state.lock().note_replayed();
    }

    /// Takes note, durably, that all entries after `last` are lost for ever and that others will follow it.
    pub fn go_on_after(&self, last: LogIndex) -> Result<()> {
        self.state.lock().go_on_after(last);
        self.save()
    }

    /// Applies a committed entry; one outcome per write part, or one for any other entry.
    pub fn apply(&self, term: Term, index: LogIndex, entry: &Entry) -> Vec<Outcome> {
        let outcome = match entry {
            Entry::Write(parts) => return self.state.lock().write(index, parts),
            Entry::Piece(piece) => self.state.lock().piece(index, piece),
            Entry::Seal => self.state.lock().seal(term, index),
            Entry::Manifest(edit) => {
                self.recognize(edit.files());
                if let ManifestEdit::Flush { end, .. } = edit {
                    self.encode_retries(*end);
                }
                let (outcome, before, behind) = {
                    let mut state = self.state.lock();
                    let before = state.edits_behind();
                    (state.edit(index, edit), before, state.edits_behind())
                };
                if before == 0 && behind > 0 {
                    tracing::warn!(shard = %self.options.shard, %index, "an edit names files that are not here: the rows stay where they are until it has them");
                }
                outcome
            }
            Entry::Retention { database, cutoff } => self.state.lock().retain(index, *database, *cutoff),
            Entry::DropTables(tables) => self.state.lock().drop_tables(index, tables),
            Entry::Split(split) => self.state.lock().split(term, index, split),
            Entry::Range(range) => self.state.lock().take_range(term, index, *range),
            Entry::SplitDone { child } => self.state.lock().split_done(index, *child),
        };
        vec![outcome]
    }

    /// Makes the bytes of the retry table that a flush up to `end` puts into the manifest, where this replica has not flushed it itself:
    /// whoever looks at the shard would wait for it while the edit is applied.
    fn encode_retries(&self, end: LogIndex) {
        let sealed = self.state.lock().sealed_at(end);
        if let Some(sealed) = sealed {
            sealed.retries();
        }
    }

    /// Takes note of an entry that has no effect on rows (raft's blank and membership entries). `membership` is what
    /// [`flushed`](Shard::flushed) gives once this index is flushed (openraft's, opaque here).
    pub fn apply_other(&self, index: LogIndex, membership: Option<Vec<u8>>) {
        self.state.lock().other(index, membership);
    }

    /// Whether the memtable has so many bytes, or is of so many tables that a seal should be proposed all the same.
    pub fn wants_seal(&self, bytes: u64) -> bool {
        let state = self.state.lock();
        state.active_bytes() as u64 >= bytes || state.active_tables() >= MEMTABLE_TABLES
    }

    /// Whether there is any row that no file has (of `table`, or of all).
    pub fn has_unflushed(&self, table: Option<TableId>) -> bool {
        self.state.lock().has_unflushed(table)
    }

    /// Writes the oldest sealed memtable to files, verifies and syncs them, and gives the edit to propose. `None`: nothing is sealed.
    /// Refused while this replica is behind. Rows of tables that the catalog has forgotten leave; a catalog that is older than the rows
    /// is refused.
    pub fn flush(&self, catalog: &Catalog) -> Result<Option<ManifestEdit>> {
        let _one_at_a_time = self.flushing.lock();
        self.tidy()?;
        self.refuse_if_behind()?;
        let (start, sealed, view) = {
            let state = self.state.lock();
            let Some(sealed) = state.oldest_sealed() else { return Ok(None) };
            (state.held().flushed.map(|(_, index)| index), sealed, self.capture_files(&state))
        };
        let tables = sealed.tables.iter().filter_map(|(&id, rows)| {
            let Some((database, schema)) = catalog.table(id) else {
                if !catalog.has_forgotten(id) {
                    let newest = Some(rows.schema_version());
                    return Some(Err(Error::StaleSchema { table: format!("number {id}").into(), asked: 0, newest }));
                }
                tracing::warn!(shard = %self.options.shard, table = %id, rows = rows.rows(), "rows of a table that the catalog has forgotten leave");
                return None;
            };
            if schema.version < rows.schema_version() {
                let newest = Some(rows.schema_version());
                return Some(Err(Error::StaleSchema { table: schema.name.clone(), asked: schema.version, newest }));
            }
            let schema = flush::columns_for(schema, &rows.fields());
            let request = kept(&view, &schema);
            let sorted = rows.sorted(&request);
            (sorted.len() > 0).then(|| {
                Ok(FlushTable { database: database.name.clone(), schema, days: rows.days(), rows: sorted.read(&request) })
            })
        });
        let (term, end) = sealed.end;
        let files = flush::flush(&self.parquet, (sealed.start, end), sealed.range_version, tables)?;
        let last_rows = self.last_rows_after(&view, &sealed, catalog)?;
        // Here already: writes would wait for it when the edit is applied.
        sealed.retries();
        let mut state = self.state.lock();
        state.made(&files);
        state.expect_flush(end, &view, last_rows, self.options.last_rows_bytes);
        Ok(Some(ManifestEdit::Flush { start, end, term, files, replica: self.options.replica }))
    }

    /// Runs the next compaction (of `table`, or of all), and gives the edit to propose; `None`: there is none. Refused while this
    /// replica is behind; while a part is being split off nothing pays, and to merge until each row stands once is refused.
    pub fn compact(&self, catalog: &Catalog, table: Option<TableId>, eagerness: Eagerness) -> Result<Option<ManifestEdit>> {
        let mut merged_last = self.compacting.lock();
        self.tidy()?;
        self.refuse_if_behind()?;
        // The view keeps the inputs on disk until their rows are in the output. Under one lock: a view from before a split has
        // both halves.
        let view = {
            let state = self.state.lock();
            if state.is_splitting() {
                return match eagerness {
                    Eagerness::WhenItPays | Eagerness::AlsoDaysAtRest { .. } => Ok(None),
                    Eagerness::UntilEachRowStandsOnce { .. } => Err(Error::Splitting { shard: self.options.shard }),
                };
            }
            self.capture_files(&state)
        };
        // A table that the catalog does not know as its files do waits for a newer one.
        let known = |files: &&Vec<Arc<FileMeta>>| {
            let of = files.first().and_then(|file| catalog.table(file.table));
            of.is_some_and(|(_, schema)| files.iter().all(|file| file.schema_version <= schema.version))
        };
        let mut in_turn: Vec<TableId> = view.files.keys().copied().filter(|id| table.is_none_or(|table| table == *id)).collect();
        in_turn.sort_unstable_by_key(|&id| (Some(id) <= *merged_last, id));
        let choose = |room| {
            let obstacles = match eagerness {
                Eagerness::WhenItPays | Eagerness::AlsoDaysAtRest { .. } => Obstacles { damaged: self.parquet.damage().paths(), room },
                // Whoever asks for all is told what cannot be read, or does not fit.
                Eagerness::UntilEachRowStandsOnce { .. } => Obstacles::default(),
            };
            let next = |eagerness| {
                let tables = in_turn.iter().map(|id| &view.files[id]).filter(known);
                let mut tables = tables.map(|files| files.iter().map(|file| &**file));
                tables.find_map(|files| compaction::plan(files, &view.cutoffs, &view.range, table, eagerness, &obstacles))
            };
            match eagerness {
                // The files of a busy table do not pile up behind the old days of others.
                Eagerness::AlsoDaysAtRest { .. } => next(Eagerness::WhenItPays).or_else(|| next(eagerness)),
                _ => next(eagerness),
            }
        };
        let Some((plan, _room)) = self.options.merge_room.take(self.free_bytes(), choose) else {
            // Whoever reads the folder after the last merge finds each row once.
            return self.tidy_now().map(|()| None);
        };
        *merged_last = Some(plan.table);
        let (database, schema) = catalog.table(plan.table).expect("only files of known tables were offered");
        let cutoff = Timestamp(view.cutoffs.get(&database.id.0).copied().unwrap_or(i64::MIN));
        let edit = compaction::compact(&self.parquet, &plan, database.name.clone(), schema, cutoff, view.range)?;
        self.state.lock().made(edit.files());
        Ok(Some(edit))
    }

    /// Set by whoever is about to close the shard: a compaction then ends with [`Error::Closed`] and leaves nothing behind.
    pub fn closing(&self) -> &Arc<AtomicBool> {
        self.parquet.closing()
    }

    /// Whether a table was dropped, as of the last entry applied.
    pub fn has_dropped(&self, table: TableId) -> bool {
        self.view().dropped.contains_key(&table.0)
    }

    /// The instants before which each database's rows are dropped, as of the last entry applied.
    pub fn cutoffs(&self) -> BTreeMap<DatabaseId, Timestamp> {
        let view = self.view();
        view.cutoffs.iter().map(|(&database, &cutoff)| (DatabaseId(database), Timestamp(cutoff))).collect()
    }

    /// The state at the flushed index, for a replica that lacks it. While this replica is behind, it is the newest one whose
    /// files are all here.
    pub fn snapshot(&self) -> Result<Snapshot> {
        let (manifest, pins) = self.state.lock().snapshot();
        Snapshot::new(manifest, pins)
    }

    /// Heals a replica that is behind, from a snapshot of another one and its files, which were received before.
    ///
    /// The snapshot says which files to receive; what became of them since, this replica's log has told it, so it is the
    /// manifest as of its own last entry that takes effect: the sealed memtables up to its flushed index, which is the
    /// snapshot's or a later one, are dropped, and nothing else changes. Does nothing unless it is behind.
    pub fn adopt(&self, snapshot: Snapshot) -> Result<Adopted> {
        self.recognize(snapshot.files());
        let lacks = {
            let state = self.state.lock();
            let (applied, flushed) = (state.figures().applied, state.held().flushed);
            let reaches = snapshot.flushed().map(|(_, index)| index);
            if reaches > applied {
                return Err(misfit(format!("it reaches entry {reaches:?}, and {applied:?} is applied: install it")));
            }
            if snapshot.flushed() < flushed {
                return Err(misfit(format!("it reaches entry {reaches:?}, and {flushed:?} is flushed: ask for a newer one")));
            }
            state.lacks()
        };
        // Files that later entries brought may be on the disk since before this process began.
        self.recognize(&lacks);
        {
            let mut state = self.state.lock();
            let lacks = state.lacks();
            if !lacks.is_empty() {
                return Ok(Adopted::Lacks(lacks));
            }
            state.catch_up();
        }
        if let Err(error) = self.save() {
            tracing::warn!(shard = %self.options.shard, %error, "the manifest could not be saved; the log is kept until it is");
        }
        Ok(Adopted::Whole)
    }

    /// Makes all state the snapshot's, durably: memtables are dropped, and its flushed index is the last entry applied. Its
    /// files were received before. A crash leaves the old state or the new one. No entry may be applied meanwhile.
    pub fn install(&self, snapshot: Snapshot) -> Result<()> {
        self.recognize(snapshot.files());
        let _one_at_a_time = self.saving.lock();
        let (mut manifest, retries, _pins) = {
            let state = self.state.lock();
            let (applied, reaches) = (state.figures().applied, snapshot.flushed().map(|(_, index)| index));
            if reaches < applied {
                return Err(misfit(format!("it reaches entry {reaches:?}, and {applied:?} is applied: adopt it")));
            }
            let missing = state.missing(snapshot.files());
            if let Some(first) = missing.first() {
                return Err(Error::MissingFiles { shard: self.options.shard, files: missing.len(), first: first.path.clone() });
            }
            let pins: Vec<_> = snapshot.files().iter().filter_map(|file| state.pin(&file.path)).collect();
            let (manifest, retries) = snapshot.into_parts();
            (state.before_install(manifest), retries, pins)
        };
        if let Err(error) = manifest.save(&*self.options.disk, &self.options.dir) {
            self.state.lock().save_again();
            return Err(error);
        }
        self.state.lock().install(manifest, retries);
        Ok(())
    }

    /// Memtable and files as of the last applied entry.
    pub fn view(&self) -> View {
        self.state.lock().capture(self.parquet.clone())
    }

    /// Whether somebody has a view, or reads or writes a file: the shard's folder is still needed.
    pub fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.parquet) > 1
    }

    /// All live files.
    pub fn files(&self) -> Vec<FileMeta> {
        self.state.lock().files()
    }

    /// The first log index that must be kept: everything before it is in files that the manifest on disk names.
    pub fn purgeable(&self) -> Option<LogIndex> {
        self.state.lock().saved().map(LogIndex::next)
    }

    /// Figures.
    pub fn stats(&self) -> ShardStats {
        ShardStats { damaged: self.parquet.damage().len() as u64, ..self.state.lock().figures() }
    }

    /// Bytes of memtables: [`stats`](Shard::stats) looks at every table for it.
    pub fn memtable_bytes(&self) -> u64 {
        self.state.lock().memtable_bytes()
    }

    fn capture_files(&self, state: &State) -> View {
        state.capture_files(self.parquet.clone())
    }

    /// Saves what is not saved yet and removes files that nothing needs any more. `flush` and `compact` begin with it; a
    /// replica that does neither calls it now and then, and after each edit. A large manifest that lacks only merges is left to a later call.
    pub fn tidy(&self) -> Result<()> {
        let may_wait = self.state.lock().save_may_wait(Instant::now());
        if may_wait && self.free_bytes() >= SHORT_OF_ROOM_BYTES { Ok(()) } else { self.tidy_now() }
    }

    fn tidy_now(&self) -> Result<()> {
        let saved = self.save();
        // Also where there is no room for another manifest: what the one on disk does not name makes room.
        self.remove_unneeded();
        saved
    }

    /// A file system that cannot say is taken to have room.
    fn free_bytes(&self) -> u64 {
        self.options.disk.free_bytes(&self.options.dir).unwrap_or(u64::MAX)
    }

    fn remove_unneeded(&self) {
        let keep_dropped = if self.free_bytes() < SHORT_OF_ROOM_BYTES { KEEP_DROPPED_IF_SHORT } else { KEEP_DROPPED };
        let _names = self.names.lock();
        let free = self.state.lock().sweep(Instant::now(), keep_dropped);
        if !free.is_empty() {
            tracing::debug!(shard = %self.options.shard, files = free.len(), "files removed that nothing names any more");
            self.parquet.remove(free.iter().map(String::as_str));
        }
    }

    fn refuse_if_behind(&self) -> Result<()> {
        match self.state.lock().edits_behind() {
            0 => Ok(()),
            edits => Err(Error::Behind { shard: self.options.shard, edits }),
        }
    }

    fn save(&self) -> Result<()> {
        let _one_at_a_time = self.saving.lock();
        let Some(mut manifest) = self.state.lock().begin_save() else { return Ok(()) };
        let saved = manifest.save(&*self.options.disk, &self.options.dir);
        self.state.lock().end_save(&manifest, saved.is_ok());
        saved
    }
}

fn misfit(why: String) -> Error {
    Error::Unfit { what: "a snapshot".to_owned(), why }
}

fn whole(table: &Arc<TableSchema>) -> ScanRequest {
    ScanRequest::whole(table, UPKEEP_BATCH_ROWS)
}

/// The rows of a table that retention has left.
fn kept(view: &View, table: &Arc<TableSchema>) -> ScanRequest {
    let cutoff = view.cutoffs.get(&table.database.0).copied().unwrap_or(i64::MIN);
    ScanRequest { times: cutoff..=i64::MAX, ..whole(table) }
}
