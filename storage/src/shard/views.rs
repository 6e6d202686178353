//! The refresh of materialized views: rewrites the state files of days that have dirty buckets, and
//! freezes the buckets that the source's retention has passed.
//!
//! A refresh reads only the rows and deletes up to the flushed index, so a snapshot never contains
//! state that its source files cannot explain. It recomputes whole buckets and never adds
//! increments, because rows can be overwritten.

use std::ops::RangeInclusive;

use arrow::array::{AsArray, RecordBatch};
use arrow_util::stored;
use model::view::{StateKind, bucket_start};
use model::{Catalog, Expiry, LogIndex, TableId, TableSchema, Timestamp};

use super::{Shard, full_scan_request};
use crate::file_meta::FileMeta;
use crate::flush::DayPartitionedWriter;
use crate::manifest::ManifestEdit;
use crate::materialized::{
    Evaluator, ViewProgress, ViewRefresh, Views, plan_refresh, view_bucket_start,
};
use crate::scan::{ReadView, ScanRequest};
use crate::sst::{EncodingProfile, FileSpec, ParquetFiles};
use crate::tombstone::TimeSet;
use crate::{Error, Result};

impl Shard {
    /// Returns the materialized views that the shard tracks, as of the last applied entry.
    pub fn views(&self) -> Views {
        self.view().views.clone()
    }

    /// Refreshes the oldest dirty days of the view `id` from the time `from` on, which must be a
    /// midnight or the minimum. Returns the edit to propose, or `None` if it would change nothing,
    /// the view or its revision is unknown, or the shard is being split. The next call may start after the edit's
    /// [`times`](ViewRefresh::times).
    ///
    /// No bucket after `known_cutoff` is frozen. That is the source's retention cutoff from before
    /// `catalog` was read, so a replacement that `catalog` lacks has recorded no earlier one.
    /// Frozen buckets are removed once the whole bucket of the view has passed its retention.
    /// `allows_incomplete` says whether every node can read an [incomplete](stored) state.
    ///
    /// # Errors
    ///
    /// [`Error::Behind`] if this replica is behind, and
    /// [`Error::StaleSchema`] if the catalog is older than the rows.
    pub fn refresh_view(
        &self,
        catalog: &Catalog,
        id: TableId,
        from: i64,
        known_cutoff: Timestamp,
        allows_incomplete: bool,
        evaluator: Evaluator,
    ) -> Result<Option<ManifestEdit>> {
        let _guard = self.compaction_lock.lock();
        self.checkpoint()?;
        let (current, mut flushed, expiries) = {
            let state = self.state.lock();
            if state.is_splitting() {
                return Ok(None);
            }
            let current = state.capture(self.parquet.clone());
            (
                current,
                self.capture_files(&state),
                state.expiries().clone(),
            )
        };
        if current.edits_behind > 0 {
            let shard = self.options.shard;
            let edits = current.edits_behind;
            return Err(Error::Behind { shard, edits });
        }

        let (Some((database, table)), Some(progress)) = (catalog.table(id), flushed.views.get(id))
        else {
            return Ok(None);
        };

        // Otherwise a bucket could be marked clean, or be frozen, without some of its states.
        let spec = progress.spec;
        match table
            .as_view()
            .map(|(_, view)| view.revision.cmp(&spec.revision))
        {
            Some(std::cmp::Ordering::Equal) => {}
            Some(std::cmp::Ordering::Less) => {
                return Err(Error::StaleSchema {
                    table: table.name.clone(),
                    planned: table.version,
                    newest: Some(table.version + 1),
                });
            }
            Some(std::cmp::Ordering::Greater) | None => return Ok(None),
        }

        let progress = progress.clone();
        let unflushed = current.unflushed_buckets(&progress);
        // Release the memtables before the long read.
        drop(current);
        flushed.tombstones = flushed.tombstone_list_up_to(flushed.flushed);

        let files_of = |table: TableId| -> Vec<&FileMeta> {
            let files = flushed.files.get(&table).into_iter().flatten();
            files.map(|file| &**file).collect()
        };
        let plan = plan_refresh(
            &files_of(spec.source),
            &files_of(id),
            &progress.dirty().within(from..=i64::MAX),
        );

        let last = plan.last;
        let refreshed = TimeSet::from_iter([from..=last]);
        let still_dirty = [progress.dirty().without(&refreshed), unflushed];
        let first_dirty = *TimeSet::union(still_dirty.into_iter()).hull().start();
        let source = expiries.of(spec.database, spec.source);
        let cutoff = source.hidden_before.min(known_cutoff).0;
        let frozen_before =
            bucket_start(cutoff.min(first_dirty), spec.width).max(progress.frozen_before);

        // A bucket that may still thaw must not expire.
        let own = expiries
            .get(spec.database, Some(id))
            .unwrap_or(Expiry::NONE);
        let removed_before = own.removed_before.min(source.removed_before).0;
        let expired_before = view_bucket_start(table, removed_before.min(frozen_before));
        let expired_before = bucket_start(expired_before, spec.width);
        if !progress.dirty().overlaps(&(from..=last))
            && frozen_before == progress.frozen_before
            && expired_before <= progress.expired_before
        {
            return Ok(None);
        }

        let dirty = progress.dirty().within(from..=last);
        let file = FileSpec {
            database: database.storage_name(),
            table: table.clone(),
            day: None,
            // Compaction rewrites files of level 0.
            level: 1,
            from: LogIndex(0),
            to: flushed.flushed.unwrap_or_default(),
            range_version: flushed.range.version,
            profile: EncodingProfile::Compact,
        };
        let options = StateOptions {
            allows_incomplete,
            evaluator,
        };
        let outputs =
            self.write_state(&flushed, &file, &progress, &dirty, &plan.outputs, options)?;
        self.state.lock().stage_written(&outputs);

        Ok(Some(ManifestEdit::Refresh(ViewRefresh {
            view: id,
            version: progress.version,
            times: from..=last,
            frozen_before,
            expired_before,
            inputs: plan.inputs,
            outputs,
            replica: self.options.replica,
        })))
    }

    /// Writes a durable state file for each range of `days` that has rows, with the `dirty` buckets
    /// computed again. Leaves no file on a failure or a panic.
    fn write_state(
        &self,
        view: &ReadView,
        spec: &FileSpec,
        progress: &ViewProgress,
        dirty: &TimeSet,
        days: &[RangeInclusive<i32>],
        options: StateOptions,
    ) -> Result<Vec<FileMeta>> {
        let mut written = UnfinishedRefresh {
            parquet: &self.parquet,
            files: Vec::new(),
        };
        for days in days {
            let (first, last) = days.clone().into_inner();
            let times =
                *Timestamp::times_of_day(first).start()..=*Timestamp::times_of_day(last).end();
            let outdated = dirty.within(times.clone()).hull();
            let request = ScanRequest {
                times,
                cancelled: self.closing().clone(),
                ..full_scan_request(&spec.table)
            };
            let own_day = (first == last).then_some(first);
            let mut writer =
                DayPartitionedWriter::with_days(&self.parquet, spec.clone(), own_day.as_slice());
            for batch in view.scan_refreshed(&request, progress, outdated, options.evaluator)? {
                let batch = batch?;
                if !options.allows_incomplete {
                    ensure_complete(&spec.table, &batch)?;
                }
                writer.write(&batch)?;
            }
            writer.finish(&mut written.files)?;
        }

        self.parquet.sync_dirs(&written.files)?;
        Ok(std::mem::take(&mut written.files))
    }
}

/// The parameters of [`Shard::refresh_view`] that apply to each state.
#[derive(Clone, Copy)]
struct StateOptions {
    allows_incomplete: bool,
    evaluator: Evaluator,
}

/// The files of a refresh in progress. Dropping it removes them.
struct UnfinishedRefresh<'a> {
    parquet: &'a ParquetFiles,
    files: Vec<FileMeta>,
}

impl Drop for UnfinishedRefresh<'_> {
    fn drop(&mut self) {
        let paths = self.files.iter().map(|file| file.path.as_str());
        self.parquet.remove(paths);
    }
}

/// Fails if `batch`, which has all columns of the state `table`, has an incomplete state.
fn ensure_complete(table: &TableSchema, batch: &RecordBatch) -> Result<()> {
    let states = table.as_view().map_or(&[][..], |(_, view)| &view.states);
    let columns = &batch.columns()[batch.num_columns() - states.len()..];
    let has_incomplete = states.iter().zip(columns).any(|(state, column)| {
        let texts = || column.as_string_view().iter().flatten();
        matches!(
            state.key.kind,
            StateKind::Percentiles(_) | StateKind::Summary(_)
        ) && texts().any(stored::is_incomplete)
    });
    if has_incomplete {
        return Err(Error::ValidationFailed {
            resource: format!("the refresh of {}", table.name),
            reason: "a state exceeds its limit, and storing that needs cluster version 15; finish \
                     the upgrade of the cluster"
                .to_owned(),
        });
    }
    Ok(())
}
