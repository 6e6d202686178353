//! The shard: open, apply, seal, flush, compact and read.
//!
//! A shard is a state machine over its log, so the same entries produce the same state on every
//! replica. Applying never waits for scans, flushes or compactions, which work on captured state.
//! It touches the disk only when an edit references a file left by an earlier process.
//! [`Shard::checkpoint`] saves the manifest, and the log is retained until then. The state on disk
//! is that of the flushed index (docs/design/guarantees.md#5). The owner replays the log from
//! there, and replaying an entry whose effect is already on disk changes nothing.
//!
//! A replica may be missing a file that an edit references. The edit has the same outcome as on
//! other replicas, but the rows stay in their old memtables or files. The replica is then *behind*
//! until it has [received](Shard::receive_file) the files and [caught
//! up](Shard::catch_up_from_snapshot). It still serves reads and applies entries, but does not
//! flush or compact.
//!
//! Authorization, consensus, fetching files and delivering outcomes are the caller's
//! responsibility.
//!
//! Lock order: `flush_lock` or `compaction_lock` (one job of each kind at a time), `save_lock` (one
//! manifest save at a time), `rename_lock` (renaming or deleting a file), `state` (never held
//! during disk I/O). `row_counts` is combined only with `state`, and is acquired first.

mod backup;
mod detached;
mod erased_rows;
mod file_transfer;
mod last_cache_loader;
mod last_values;
mod rebuild;
mod rewrite;
mod row_count;
mod scrub;
mod size;
mod split;
mod state;
mod sweep;
mod tier;
mod views;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use model::{
    Catalog, Expiries, LogIndex, PointBatch, ReplicaId, ShardId, TableId, TableSchema, Term,
};
use parking_lot::Mutex;

pub use self::file_transfer::{FileReceiver, FileSender};
use self::last_values::RefreshHistory;
use self::row_count::RowCountCache;
pub use self::scrub::Scrubber;
pub use self::size::LocalSize;
use self::state::ShardState;
pub use self::sweep::FileSweep;
pub use self::tier::{LostFile, TierUpload};
use crate::compaction::{self, CompactionBudget, CompactionConstraints, CompactionMode};
use crate::file_meta::FileMeta;
use crate::flush::{self, FlushTable};
use crate::fs::FileSystem;
use crate::log_entry::{ApplyOutcome, Entry};
use crate::manifest::ManifestEdit;
use crate::manifest_log::{ManifestLog, ManifestUpdate};
use crate::memory::{BudgetShare, ShardMemory};
use crate::scan::live_files::TableFiles;
use crate::scan::{ReadView, ScanRequest};
use crate::schema_fence::SchemaFences;
use crate::snapshot::Snapshot;
use crate::sst::{ParquetFiles, TilingPolicy};
use crate::tier::Tier;
use crate::tombstone::{Tombstone, updates_of};
use crate::{Error, Result};

/// Rows per batch for flushes and compactions.
const MAINTENANCE_BATCH_ROWS: usize = 16 * 1024;
/// Number of tables in a memtable at which the shard requests a seal. Each table produces at least
/// one file, and one log entry must list them all. Equal to the table limit of a database, so that
/// many small tables alone do not cause many small flushes.
const MAX_MEMTABLE_TABLES: usize = model::schema::MAX_TABLES_PER_DATABASE;

/// Configuration of a shard replica.
#[derive(Clone, Debug)]
pub struct ShardOptions {
    /// The file system.
    pub fs: Arc<dyn FileSystem>,
    /// The shard directory.
    pub dir: PathBuf,
    /// The shard id.
    pub shard: ShardId,
    /// The replica id, which is part of the name of every file it writes.
    pub replica: ReplicaId,
    /// The memory limits, shared by all shards of the node.
    pub memory: ShardMemory,
    /// The compaction space budget, shared by all shards on the disk.
    pub compaction_budget: CompactionBudget,
    /// The node's tier. Without one, no file is moved to the object store or read from it.
    pub tier: Option<Arc<Tier>>,
}

/// Statistics for `system.shards`, metrics and the maintenance loop.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardStats {
    /// Index of the last applied entry.
    pub applied: Option<LogIndex>,
    /// The last log index whose rows are all in files.
    pub flushed: Option<LogIndex>,
    /// Number of rows in memtables.
    pub memtable_rows: u64,
    /// Size of the memtables in bytes.
    pub memtable_bytes: u64,
    /// Number of live files.
    pub files: u64,
    /// Total size of the live files in bytes.
    pub file_bytes: u64,
    /// Total rows in the live files.
    pub file_rows: u64,
    /// Number of edits that have not taken effect because files are missing. Zero unless the
    /// replica is behind.
    pub edits_behind: u64,
    /// Number of corrupt files that have not been replaced yet.
    pub corrupt_files: u64,
    /// Number of deletes whose rows may still be in a memtable or file.
    pub tombstones: u64,
}

/// The result of [`Shard::catch_up_from_snapshot`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatchUpResult {
    /// All files in the manifest are present and live.
    Complete,
    /// The replica is still behind. These files, added by entries after the snapshot, are missing.
    MissingFiles(Vec<FileMeta>),
}

/// One replica of a shard.
///
/// Only one thread may apply entries at a time. Flushes, compactions and reads may run concurrently
/// on other threads.
pub struct Shard {
    options: ShardOptions,
    /// The size limit of the last-value cache.
    last_cache_share: BudgetShare,
    parquet: Arc<ParquetFiles>,
    flush_lock: Mutex<()>,
    /// Number of overwritten rows that the last flush found.
    overwritten_rows: AtomicU64,
    /// Holds the table that was compacted last, for round-robin selection.
    compaction_lock: Mutex<Option<TableId>>,
    /// See [`Shard::advance_rewrite`].
    rewrite_through: Mutex<Option<LogIndex>>,
    /// Holds the writer of the manifest file.
    save_lock: Mutex<ManifestLog>,
    rename_lock: Arc<Mutex<()>>,
    /// Whether new file transfers are accepted. No other lock is acquired while this one is held.
    is_receiving: Mutex<bool>,
    row_counts: Mutex<RowCountCache>,
    /// Whether compaction writes last-value files.
    writes_last_values: AtomicBool,
    /// Whether those files get field masks.
    writes_field_masks: AtomicBool,
    /// Locked only while `compaction_lock` is held.
    last_value_history: Mutex<RefreshHistory>,
    state: Arc<Mutex<ShardState>>,
}

impl fmt::Debug for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shard")
            .field("shard", &self.options.shard)
            .field("dir", &self.options.dir)
            .finish_non_exhaustive()
    }
}

impl Shard {
    /// Opens the shard directory, creating it if needed. The state is that of the flushed index,
    /// and the caller must replay the log from there.
    pub fn open(options: ShardOptions) -> Result<Shard> {
        let fs = &options.fs;
        let dir = &options.dir;
        fs.create_dir_all(dir)
            .map_err(|e| Error::io("create", dir, e))?;

        let (manifest, manifest_log) = ManifestLog::open(&**fs, dir)?;
        let manifest = manifest.unwrap_or_default();
        // A killed process may have renamed the manifest without syncing the directory. It must be
        // durable before the log is purged based on it.
        fs.sync_dir(dir).map_err(|e| Error::io("sync", dir, e))?;
        file_transfer::remove_partial_files(&**fs, dir)?;

        let tier = options.tier.clone();
        if let Some(tier) = &tier
            && manifest.files.values().any(FileMeta::is_tiered)
        {
            tier.mark_in_use();
        }

        let parquet = ParquetFiles::with_tier(
            fs.clone(),
            dir.clone(),
            options.replica,
            tier,
            &options.memory,
        );
        parquet.remove_empty_dirs()?;
        let paths = parquet.list()?;
        let orphans = manifest
            .orphans(paths.iter().map(String::as_str))
            .into_iter()
            .map(str::to_owned)
            .collect();

        let state = ShardState::restore(manifest, orphans).map_err(|e| Error::Corrupt {
            path: dir.join(crate::manifest::FILE_NAME),
            offset: e.offset as u64,
            reason: format!("invalid idempotency table: {e}"),
        })?;
        tracing::info!(
            shard = %options.shard,
            files = state.stats().files,
            flushed = ?state.stats().flushed,
            "shard opened"
        );

        Ok(Shard {
            last_cache_share: options.memory.last_cache.allocate_share(),
            parquet,
            flush_lock: Mutex::default(),
            overwritten_rows: AtomicU64::new(0),
            compaction_lock: Mutex::default(),
            save_lock: Mutex::new(manifest_log),
            rename_lock: Arc::default(),
            is_receiving: Mutex::new(true),
            row_counts: Mutex::default(),
            rewrite_through: Mutex::default(),
            writes_last_values: AtomicBool::new(false),
            writes_field_masks: AtomicBool::new(false),
            last_value_history: Mutex::default(),
            state: Arc::new(Mutex::new(state)),
            options,
        })
    }

    /// Returns the period for which retries with an `Idempotency-Key` are currently deduplicated.
    pub fn idempotency_window(&self) -> Duration {
        self.state.lock().idempotency_window()
    }

    /// Returns the replica id.
    pub fn replica(&self) -> ReplicaId {
        self.options.replica
    }

    /// Returns the flushed position and the Raft membership at that position. Replay starts after
    /// it.
    pub fn flushed(&self) -> (Option<(Term, LogIndex)>, Vec<u8>) {
        let state = self.state.lock();
        (
            state.local_manifest().flushed,
            state.local_manifest().membership.clone(),
        )
    }

    /// Sets the last index of the log as an earlier process left it. Orphan files are deleted some
    /// time after that entry is applied. Without this they are deleted only after an edit from this
    /// process is applied, which never happens on a follower.
    pub fn set_recovered_log_end(&self, last: LogIndex) {
        self.state.lock().set_recovered_log_end(last);
    }

    /// Declares that the recovered log is fully applied and that no other replica can have more of
    /// it. Orphan files are then deleted without delay.
    pub fn mark_replayed(&self) {
        self.state.lock().mark_replayed();
    }

    /// Durably records that all entries after `last` are permanently lost and that their indexes
    /// will be reused.
    pub fn reset_after_log_loss(&self, last: LogIndex) -> Result<()> {
        self.state.lock().reset_after_log_loss(last);
        self.save_manifest()
    }

    /// Applies a committed entry. Returns one outcome per write for [`Entry::Write`], and a single
    /// outcome otherwise.
    pub fn apply(&self, term: Term, index: LogIndex, entry: &Entry) -> Vec<ApplyOutcome> {
        self.apply_and_observe(term, index, entry, &|_| {})
    }

    /// Like [`apply`](Shard::apply), and passes the batches that the entry has stored to `observe`.
    /// They are visible by then, and no lock is held. Duplicates and rejected writes are not passed.
    pub fn apply_and_observe(
        &self,
        term: Term,
        index: LogIndex,
        entry: &Entry,
        observe: &dyn Fn(&[&PointBatch]),
    ) -> Vec<ApplyOutcome> {
        let outcome = match entry {
            Entry::Write(parts) => {
                let (outcomes, stored) = self.state.lock().apply_write(index, parts);
                observe(&stored);
                return outcomes;
            }
            Entry::Chunk(chunk) => {
                let (outcome, stored) = self.state.lock().apply_chunk(index, chunk);
                observe(&Vec::from_iter(
                    stored.iter().flat_map(|chunk| &chunk.batches),
                ));
                outcome
            }
            Entry::Seal => self.state.lock().apply_seal(term, index),
            Entry::Manifest(edit) => {
                self.reuse_orphans(edit.files());
                if let ManifestEdit::Flush { end, .. } = edit {
                    self.encode_idempotency_table(*end);
                }
                let (outcome, before, behind) = {
                    let mut state = self.state.lock();
                    let before = state.edits_behind();
                    (state.apply_edit(index, edit), before, state.edits_behind())
                };
                if before == 0 && behind > 0 {
                    tracing::warn!(shard = %self.options.shard, %index, "manifest edit references missing files; replica is behind until they \
                         are fetched");
                }
                outcome
            }
            Entry::Retention(update) => self.state.lock().apply_retention(index, update),
            Entry::SchemaFences(fences) => self.state.lock().apply_schema_fences(index, fences),
            Entry::Delete(delete) => {
                let tombstone =
                    Arc::new(Tombstone::new(index, delete.id, delete.predicates.clone()));
                self.state.lock().apply_delete(term, delete, tombstone)
            }
            Entry::DropTables(tables) => {
                let mut state = self.state.lock();
                state.record_purge(index, tables, &self.parquet);
                state.apply_drop_tables(index, tables)
            }
            Entry::Split(split) => self.state.lock().apply_split(term, index, split),
            Entry::Range(range) => self.state.lock().apply_range(term, index, *range),
            Entry::SplitDone { child } => self.state.lock().apply_split_done(index, *child),
        };

        vec![outcome]
    }

    /// Encodes the idempotency table for a flush up to `end` outside the state lock. A replica that
    /// did not run the flush itself would otherwise do so while applying the edit, blocking all
    /// access to the shard.
    fn encode_idempotency_table(&self, end: LogIndex) {
        let sealed = self.state.lock().sealed_at(end);
        if let Some(sealed) = sealed {
            sealed.idempotency_bytes();
        }
    }

    /// Applies a Raft blank or membership entry, which has no effect on rows. `membership` is
    /// opaque to this crate; [`flushed`](Shard::flushed) returns it once this index is flushed.
    pub fn apply_control_entry(&self, index: LogIndex, membership: Option<Vec<u8>>) {
        self.state.lock().apply_control_entry(index, membership);
    }

    /// Returns whether a seal should be proposed, because the active memtable has reached `bytes`
    /// or has too many tables.
    pub fn should_seal(&self, bytes: u64) -> bool {
        let state = self.state.lock();
        state.active_bytes() as u64 >= bytes || state.active_tables() >= MAX_MEMTABLE_TABLES
    }

    /// Returns the number of tables in the active memtable. Its flush writes a file for each.
    pub fn active_tables(&self) -> usize {
        self.state.lock().active_tables()
    }

    /// Returns whether there are unflushed rows in `table`, or in any table if it is `None`.
    pub fn has_unflushed(&self, table: Option<TableId>) -> bool {
        self.state.lock().has_unflushed(table)
    }

    /// Writes the oldest sealed memtable to synced, verified files and returns the edit to propose,
    /// or `None` if no memtable is sealed. Rows of tables dropped from the catalog are discarded.
    ///
    /// # Errors
    ///
    /// [`Error::Behind`] if this replica is behind. [`Error::StaleSchema`] if the catalog is older
    /// than the rows.
    pub fn flush(&self, catalog: &Catalog) -> Result<Option<ManifestEdit>> {
        let _guard = self.flush_lock.lock();
        self.checkpoint()?;
        self.ensure_not_behind()?;

        let (start, sealed, view) = {
            let state = self.state.lock();
            let Some(sealed) = state.oldest_sealed() else {
                return Ok(None);
            };
            (
                state.local_manifest().flushed.map(|(_, index)| index),
                sealed,
                self.capture_files(&state),
            )
        };

        // Compaction removes the expired rows once they are sent.
        let cutoffs = view.cursors.without_replicated(&view.cutoffs);
        let view = ReadView { cutoffs, ..view };

        let mut overwritten_rows = 0;
        let tables = sealed.tables.iter().filter_map(|(&id, rows)| {
            let Some((database, schema)) = catalog.table(id) else {
                if !catalog.is_dropped(id) {
                    let newest = Some(rows.schema_version());
                    return Some(Err(Error::StaleSchema {
                        table: format!("id {id}").into(),
                        planned: 0,
                        newest,
                    }));
                }
                tracing::warn!(
                    shard = %self.options.shard,
                    table = %id,
                    rows = rows.rows(),
                    "discarding rows of dropped table"
                );
                return None;
            };

            if schema.version < rows.schema_version() {
                let newest = Some(rows.schema_version());
                return Some(Err(Error::StaleSchema {
                    table: schema.name.clone(),
                    planned: schema.version,
                    newest,
                }));
            }

            let deleted = sealed.flush_filter(schema);
            let mut fields = rows.fields();
            fields.extend(deleted.updates().flat_map(|(update, _)| update.fields()));
            let schema = flush::file_schema_for(schema, &fields);
            let request = unexpired_scan_request(&view, &schema);
            let sorted = rows.sorted(&request);
            if !request.table.replaces_rows() {
                overwritten_rows += sorted.overwritten_rows() as u64;
            }
            (sorted.len() > 0).then(|| {
                Ok(FlushTable {
                    database: database.storage_name(),
                    schema,
                    days: rows.rows_per_day(),
                    rows: deleted.apply(&request.table, sorted.read_for_flush(&request)),
                })
            })
        });

        let (term, end) = sealed.end;
        let mut files = flush::flush(
            &self.parquet,
            (sealed.start, end),
            sealed.range_version,
            tables,
        )?;
        self.overwritten_rows
            .store(overwritten_rows, Ordering::Relaxed);
        self.view().record_overlap(end, catalog, &mut files);
        let last_cache = self.last_cache_after_flush(&view, &sealed, catalog)?;

        // Encode now, so that writes do not wait for it when the edit is applied.
        sealed.idempotency_bytes();
        let mut state = self.state.lock();
        state.stage_written(&files);
        state.set_pending_flush(end, &view, last_cache, self.last_cache_share.bytes());

        Ok(Some(ManifestEdit::Flush {
            start,
            end,
            term,
            files,
            replica: self.options.replica,
        }))
    }

    /// Returns the number of rows in the memtable of the last [`flush`](Shard::flush) that a later
    /// row of that memtable overwrote. Attribute tables and views are not counted, because their
    /// rows are meant to be replaced.
    pub fn last_flush_overwritten_rows(&self) -> u64 {
        self.overwritten_rows.load(Ordering::Relaxed)
    }

    /// Sets the policy for tiling the files of later compactions. Every replica must be able to
    /// read the result.
    pub fn set_tiling(&self, tiling: TilingPolicy) {
        self.parquet.set_tiling(tiling);
    }

    /// Lets later flushes and compactions store floats as decimals or in 32 bits, and times in a
    /// coarser unit. Every replica must be able to read the result.
    pub fn enable_packed_columns(&self) {
        self.parquet.enable_packed_columns();
    }

    /// Runs the next compaction of `table`, or of any table if it is `None`. Returns the edit to
    /// propose, or `None` if there is nothing to compact. Automatic compaction is skipped during a
    /// split. The refresh of a [last-value file](Shard::enable_last_values) counts as a compaction.
    ///
    /// # Errors
    ///
    /// [`Error::Behind`] if this replica is behind. [`Error::Splitting`] if a full compaction is
    /// requested during a split.
    pub fn compact(
        &self,
        catalog: &Catalog,
        table: Option<TableId>,
        mode: CompactionMode,
    ) -> Result<Option<ManifestEdit>> {
        let mut last_compacted = self.compaction_lock.lock();
        self.checkpoint()?;
        self.ensure_not_behind()?;

        // The view pins the inputs until the outputs are written. Capture it under the same lock as
        // the split check, because a view from before a split contains both halves.
        let view = {
            let state = self.state.lock();
            if state.is_splitting() {
                return match mode {
                    CompactionMode::Full { .. } => Err(Error::Splitting {
                        shard: self.options.shard,
                    }),
                    _ => Ok(None),
                };
            }
            self.capture_files(&state)
        };
        let view = view.keeping_unsent_rows();

        // Skip tables whose files or updates have a newer schema than the catalog.
        let is_schema_current = |files: &&TableFiles| {
            let table_entry = files.first().and_then(|file| catalog.table(file.table));
            table_entry.is_some_and(|(_, schema)| {
                let updates = updates_of(&view.tombstones, schema.id);
                files
                    .iter()
                    .map(|file| file.schema_version)
                    .chain(updates.map(|update| update.schema_version))
                    .all(|version| version <= schema.version)
            })
        };

        let mut round_robin: Vec<TableId> = view
            .files
            .keys()
            .copied()
            .filter(|id| table.is_none_or(|table| table == *id))
            .collect();
        round_robin.sort_unstable_by_key(|&id| (Some(id) <= *last_compacted, id));

        let wide_limit = |&id: &TableId| {
            let columns = catalog.table(id)?.1.columns().len();
            Some((id, self.options.memory.max_wide_input_files(columns)?))
        };
        let required = CompactionConstraints {
            first_local_days: self.first_local_days(catalog),
            rewrite: self.files_to_rewrite(&view, mode),
            deleted: view.deleted_files(),
            view_tables: view.view_tables(),
            barriers: view.cursors.barriers(),
            max_input_files: self.options.memory.max_input_files(),
            max_wide_input_files: round_robin.iter().filter_map(wide_limit).collect(),
            ..CompactionConstraints::default()
        };

        let choose = |available_bytes| {
            let obstacles = match mode {
                CompactionMode::Incremental
                | CompactionMode::IncludeIdleDays { .. }
                | CompactionMode::IncludeFinishedDays { .. } => {
                    let mut corrupt_files = self.parquet.corruption().paths();
                    corrupt_files.extend(self.unavailable_files(&view));
                    CompactionConstraints {
                        corrupt_files,
                        max_input_bytes: available_bytes,
                        ..required
                    }
                }
                // A full compaction reports corrupt files and insufficient space as errors instead
                // of skipping them.
                CompactionMode::Full { .. } => required,
            };

            let next = |mode| {
                round_robin
                    .iter()
                    .map(|id| &view.files[id])
                    .filter(is_schema_current)
                    .map(|files| files.iter().map(|file| &**file))
                    .find_map(|files| {
                        compaction::pick_compaction(
                            files,
                            &view.cutoffs,
                            &view.range,
                            table,
                            mode,
                            &obstacles,
                        )
                    })
            };

            match mode {
                // Regular compactions go first, so that the files of a busy table do not pile up
                // behind the idle days of others.
                CompactionMode::IncludeIdleDays { .. }
                | CompactionMode::IncludeFinishedDays { .. } => {
                    next(CompactionMode::Incremental).or_else(|| next(mode))
                }
                _ => next(mode),
            }
        };

        let budget = &self.options.compaction_budget;
        let reserved = budget.reserve(self.free_bytes(), choose);
        let next = reserved.as_ref().map(|(plan, _)| plan);
        if let Some(edit) = self.refresh_last_values(&view, catalog, table, mode, next) {
            return Ok(Some(edit));
        }

        let Some((plan, _reservation)) = reserved else {
            // Delete obsolete files now, so that external readers of the directory see each row
            // once after the last compaction.
            return self.checkpoint().map(|()| None);
        };
        *last_compacted = Some(plan.table);

        let (database, schema) = catalog
            .table(plan.table)
            .expect("only tables in the catalog were candidates");
        let cutoff = view.cutoffs.of(database.id, schema.id);
        let edit = compaction::compact(
            &self.parquet,
            &plan,
            database.storage_name(),
            schema,
            cutoff,
            view.range,
            view.tombstones_up_to(view.flushed),
        )?;

        self.state.lock().stage_written(edit.files());
        Ok(Some(edit))
    }

    /// Returns the flag to set before closing the shard. A running compaction then fails with
    /// [`Error::Closed`] and removes its outputs.
    pub fn closing(&self) -> &Arc<AtomicBool> {
        self.parquet.closing()
    }

    /// Returns whether `table` has been dropped as of the last applied entry.
    pub fn is_table_dropped(&self, table: TableId) -> bool {
        self.view().dropped_tables.contains_key(&table.0)
    }

    /// Returns the retention cutoffs as of the last applied entry.
    pub fn expiries(&self) -> Expiries {
        self.state.lock().expiries().clone()
    }

    /// Returns the schema fences as of the last applied entry.
    pub fn schema_fences(&self) -> SchemaFences {
        self.view().schema_fences.clone()
    }

    /// Returns a snapshot of the state at the flushed index. If this replica is behind, returns the
    /// latest state for which it has all files.
    pub fn snapshot(&self) -> Result<Snapshot> {
        let (manifest, pins) = self.state.lock().snapshot();
        Snapshot::new(manifest, pins)
    }

    /// Brings a replica that is behind up to date, after the files of another replica's snapshot
    /// have been received.
    ///
    /// The snapshot only determines which files to fetch. This replica has applied all later edits
    /// from its own log, so its own manifest takes effect: sealed memtables up to its flushed
    /// index, which is at or after the snapshot's, are dropped, and nothing else changes. Does
    /// nothing unless the replica is behind.
    ///
    /// # Errors
    ///
    /// [`Error::ValidationFailed`] if the snapshot is after the applied index or before the flushed
    /// index.
    pub fn catch_up_from_snapshot(&self, snapshot: Snapshot) -> Result<CatchUpResult> {
        self.reuse_orphans(snapshot.files());

        let missing = {
            let state = self.state.lock();
            let applied = state.stats().applied;
            let flushed = state.local_manifest().flushed;
            let snapshot_index = snapshot.flushed().map(|(_, index)| index);
            if snapshot_index > applied {
                return Err(snapshot_rejected(format!(
                    "its index {snapshot_index:?} is after the applied index {applied:?}; \
                     install it instead"
                )));
            }
            if snapshot.flushed() < flushed {
                return Err(snapshot_rejected(format!(
                    "its index {snapshot_index:?} is before the flushed index {flushed:?}; \
                     request a newer one"
                )));
            }
            state.missing_manifest_files()
        };

        // Files added by later entries may already be on disk from an earlier process.
        self.reuse_orphans(&missing);
        {
            let mut state = self.state.lock();
            let missing = state.missing_manifest_files();
            if !missing.is_empty() {
                return Ok(CatchUpResult::MissingFiles(missing));
            }
            state.catch_up();
        }

        if let Err(error) = self.save_manifest() {
            tracing::warn!(
                shard = %self.options.shard,
                %error,
                "failed to save manifest; retaining log until it is saved"
            );
        }
        Ok(CatchUpResult::Complete)
    }

    /// Atomically and durably replaces all state with the snapshot. Memtables are dropped, and the
    /// snapshot's flushed index becomes the applied index. No entry may be applied concurrently.
    ///
    /// # Errors
    ///
    /// [`Error::MissingFiles`] if the snapshot's files have not all been received.
    /// [`Error::ValidationFailed`] if the snapshot is before the applied index.
    pub fn install_snapshot(&self, snapshot: Snapshot) -> Result<()> {
        self.reuse_orphans(snapshot.files());

        let mut manifest_log = self.save_lock.lock();
        let (manifest, idempotency, _pins) = {
            let state = self.state.lock();
            let applied = state.stats().applied;
            let snapshot_index = snapshot.flushed().map(|(_, index)| index);
            if snapshot_index < applied {
                return Err(snapshot_rejected(format!(
                    "its index {snapshot_index:?} is before the applied index {applied:?}; use \
                     it to catch up instead"
                )));
            }

            let missing = state.missing(snapshot.files());
            if let Some(first) = missing.first() {
                return Err(Error::MissingFiles {
                    shard: self.options.shard,
                    files: missing.len(),
                    first: first.path.clone(),
                });
            }

            let pins: Vec<_> = snapshot
                .files()
                .iter()
                .filter_map(|file| state.pin(&file.path))
                .collect();
            let (manifest, idempotency) = snapshot.into_parts();
            (state.manifest_for_install(manifest), idempotency, pins)
        };

        let mut update = ManifestUpdate::checkpoint(manifest);
        if let Err(error) = manifest_log.save(&*self.options.fs, &self.options.dir, &mut update) {
            self.state.lock().force_checkpoint();
            return Err(error);
        }

        self.state.lock().install(update.manifest, idempotency);
        Ok(())
    }

    /// Returns a read view of the memtables and files as of the last applied entry.
    pub fn view(&self) -> ReadView {
        self.state.lock().capture(self.parquet.clone())
    }

    /// Returns whether a read view, reader or writer still needs the shard directory.
    pub fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.parquet) > 1
    }

    /// Returns all live data files.
    pub fn files(&self) -> Vec<FileMeta> {
        self.state.lock().files()
    }

    /// Returns the first log index that must be retained. All earlier entries are in files
    /// referenced by the saved manifest.
    pub fn first_retained_index(&self) -> Option<LogIndex> {
        self.state.lock().saved_index().map(LogIndex::next)
    }

    /// Returns the shard's statistics.
    pub fn stats(&self) -> ShardStats {
        ShardStats {
            corrupt_files: self.parquet.corruption().len() as u64,
            ..self.state.lock().stats()
        }
    }

    /// Returns the size of the memtables in bytes. Cheaper than [`stats`](Shard::stats), which
    /// visits every table.
    pub fn memtable_bytes(&self) -> u64 {
        self.state.lock().memtable_bytes()
    }

    fn capture_files(&self, state: &ShardState) -> ReadView {
        state.capture_files(self.parquet.clone())
    }

    /// Saves the manifest if it has changed, and deletes obsolete files.
    ///
    /// `flush` and `compact` call this first. A replica that runs neither must call it periodically
    /// and after each edit.
    pub fn checkpoint(&self) -> Result<()> {
        let saved = self.save_manifest();
        // Do this even if the save failed on a full disk: deleting files that the saved manifest
        // does not reference frees space.
        self.purge_obsolete_files();
        saved
    }

    /// Returns the free disk space, or `u64::MAX` if it cannot be determined.
    fn free_bytes(&self) -> u64 {
        self.options
            .fs
            .free_bytes(&self.options.dir)
            .unwrap_or(u64::MAX)
    }

    fn purge_obsolete_files(&self) {
        let _guard = self.rename_lock.lock();
        let obsolete = self.state.lock().collect_obsolete(Instant::now());
        if !obsolete.is_empty() {
            tracing::debug!(
                shard = %self.options.shard,
                files = obsolete.len(),
                "removing obsolete files"
            );
            self.parquet.remove(obsolete.iter().map(String::as_str));
        }
    }

    fn ensure_not_behind(&self) -> Result<()> {
        match self.state.lock().edits_behind() {
            0 => Ok(()),
            edits => Err(Error::Behind {
                shard: self.options.shard,
                edits,
            }),
        }
    }

    fn save_manifest(&self) -> Result<()> {
        let mut manifest_log = self.save_lock.lock();
        let can_append = manifest_log.can_append();
        let Some(mut update) = self.state.lock().begin_save(can_append) else {
            return Ok(());
        };
        let saved = manifest_log.save(&*self.options.fs, &self.options.dir, &mut update);
        self.state.lock().end_save(&update, saved.is_ok());
        saved
    }
}

fn snapshot_rejected(reason: String) -> Error {
    Error::ValidationFailed {
        resource: "snapshot".to_owned(),
        reason,
    }
}

fn full_scan_request(table: &Arc<TableSchema>) -> ScanRequest {
    ScanRequest::full_table(table, MAINTENANCE_BATCH_ROWS)
}

/// Returns a request for all rows of a table that have not expired.
fn unexpired_scan_request(view: &ReadView, table: &Arc<TableSchema>) -> ScanRequest {
    let cutoff = view.cutoffs.of(table.database, table.id).0;
    ScanRequest {
        times: cutoff..=i64::MAX,
        ..full_scan_request(table)
    }
}
