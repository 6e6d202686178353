//! Compaction execution: rewrites files as fewer, more highly compressed files. The [`picker`]
//! decides what to compact and when.
//!
//! Inputs are read in write order and merged by the same function that scans use, so the last write
//! wins field by field. Memory is bounded in bytes regardless of row size: two 4 MiB batches and
//! one page per column, or one band, for each input, and up to 256 MiB for the row groups of outputs.
//! Expired and deleted rows are dropped. Outputs are verified and durable before they are returned,
//! and a failed compaction leaves no files behind.

mod disk_budget;
pub mod picker;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use arrow::array::AsArray;
use arrow::datatypes::TimestampNanosecondType;
use model::time::DAY;
use model::{TableSchema, Timestamp};

pub use self::disk_budget::CompactionBudget;
pub use self::picker::{
    CompactionAction, CompactionConstraints, CompactionMode, CompactionPlan, pick_compaction,
};
use crate::file_meta::FileMeta;
use crate::flush::{DayPartitionedWriter, file_schema_for};
use crate::hash_range::HashRange;
use crate::manifest::ManifestEdit;
use crate::overlap::Overlap;
use crate::row_set::filter_rows;
use crate::scan::{BatchIter, ScanColumn, ScanRequest, filter_by_hash_range};
use crate::sst::{EncodingProfile, FileSpec, ParquetFiles};
use crate::tombstone::{FieldUpdate, Tombstone, TombstoneFilter, TombstoneList, updates_of};
use crate::{Result, merge};

/// Rows per merged batch: large enough to amortize per-column overhead, small enough to fit in the
/// CPU cache.
const BATCH_ROWS: usize = 8 * 1024;
/// Maximum number of per-day outputs open at once when splitting `late/` files. With more days, the
/// inputs are read several times.
const MAX_OPEN_DAYS: usize = 32;
/// Maximum total number of columns in the open outputs. Each column has a compressor, whose memory
/// is not counted in the row group budget.
const MAX_OPEN_COLUMNS: usize = 2_048;

/// The criteria by which a compaction drops rows.
#[derive(Clone, Copy)]
struct DropCriteria<'a> {
    cutoff: Timestamp,
    range: HashRange,
    tombstones: &'a TombstoneList,
}

/// Executes a compaction plan and returns the manifest edit to propose.
///
/// `database` and `table` identify the plan's table. Rows older than `cutoff` (the database's
/// retention cutoff) or outside `range` (the shard's hash range) are dropped, as are those that
/// `tombstones`, the tombstones of the manifest, hide.
///
/// # Errors
///
/// Fails if an input cannot be read or an output cannot be written. Outputs that were already
/// written are removed.
pub fn compact(
    files: &Arc<ParquetFiles>,
    plan: &CompactionPlan,
    database: Arc<str>,
    table: &Arc<TableSchema>,
    cutoff: Timestamp,
    range: HashRange,
    tombstones: &[Arc<Tombstone>],
) -> Result<ManifestEdit> {
    let start = Instant::now();
    let mut outputs = Vec::new();
    let criteria = DropCriteria {
        cutoff,
        range,
        tombstones: &TombstoneList::new(tombstones),
    };
    let result = write_outputs(files, plan, database, table, criteria, &mut outputs)
        .and_then(|()| files.sync_dirs(&outputs));
    if let Err(error) = result {
        files.remove(outputs.iter().map(|f| f.path.as_str()));
        return Err(error);
    }

    record_deletes_applied(&mut outputs, &plan.inputs, tombstones);
    // A file that precedes an output also precedes the inputs from which it has rows.
    let overlaps = plan.inputs.iter().map(|file| file.overlap);
    let overlap = overlaps.fold(Overlap::Disjoint, Overlap::union);
    outputs.iter_mut().for_each(|file| file.overlap = overlap);

    let (rows, bytes) = outputs
        .iter()
        .fold((0, 0), |(rows, bytes), f| (rows + f.rows, bytes + f.bytes));
    let inputs = plan.inputs.len();
    let elapsed = start.elapsed();
    tracing::info!(
        table = %plan.table,
        inputs,
        outputs = outputs.len(),
        rows,
        bytes,
        ?elapsed,
        "compacted"
    );

    let inputs = plan.inputs.iter().map(|f| f.path.clone()).collect();
    Ok(ManifestEdit::Compact {
        inputs,
        outputs,
        replica: files.replica(),
    })
}

/// Records that `outputs` were written without the rows that `tombstones` hide. An output is never
/// behind one of the `inputs` that it replaces, even if their tombstones are gone.
pub(crate) fn record_deletes_applied(
    outputs: &mut [FileMeta],
    inputs: &[FileMeta],
    tombstones: &[Arc<Tombstone>],
) {
    let earlier = inputs.iter().filter_map(|file| file.deletes_applied);
    let last = earlier.chain(tombstones.last().map(|t| t.index)).max();
    for file in outputs {
        file.deletes_applied = last.filter(|&index| index > file.to);
    }
}

fn write_outputs(
    files: &Arc<ParquetFiles>,
    plan: &CompactionPlan,
    database: Arc<str>,
    table: &Arc<TableSchema>,
    criteria: DropCriteria<'_>,
    outputs: &mut Vec<FileMeta>,
) -> Result<()> {
    let inputs_to_read = if plan.action == CompactionAction::Expire {
        &[]
    } else {
        &plan.inputs[..]
    };
    let mut columns = files.columns(inputs_to_read)?;
    columns.extend(updates_of(criteria.tombstones, table.id).flat_map(FieldUpdate::fields));
    let table = &file_schema_for(table, &columns);

    let (from, to) = plan.log_range();
    let range_version = criteria.range.version;
    let new_file = FileSpec {
        database,
        table: table.clone(),
        day: None,
        level: plan.level(),
        from,
        to,
        range_version,
        profile: EncodingProfile::Compact,
    };

    match &plan.action {
        CompactionAction::Expire => Ok(()),
        CompactionAction::Merge(day) => {
            merge_into(files, plan, new_file, &[*day], &[*day], criteria, outputs)
        }
        CompactionAction::RewriteLate(separate_days) => {
            let (own_file_days, shared_file_days) = picker::partition_late_days(
                &count_rows_per_day(files, plan, table, criteria.cutoff)?,
                separate_days,
            );
            for days in own_file_days
                .chunks((MAX_OPEN_COLUMNS / (1 + table.columns().len())).clamp(1, MAX_OPEN_DAYS))
            {
                merge_into(files, plan, new_file.clone(), days, days, criteria, outputs)?;
            }

            if shared_file_days.is_empty() {
                Ok(())
            } else {
                merge_into(
                    files,
                    plan,
                    new_file,
                    &shared_file_days,
                    &[],
                    criteria,
                    outputs,
                )
            }
        }
    }
}

/// Returns a request for all rows of a table. The scan is cancelled when the shard closes.
fn full_scan_request(files: &ParquetFiles, table: &Arc<TableSchema>) -> ScanRequest {
    ScanRequest {
        cancelled: files.closing().clone(),
        ..ScanRequest::full_table(table, BATCH_ROWS)
    }
}

/// Counts the input rows per day. A row that is in several inputs is counted once per input.
fn count_rows_per_day(
    files: &Arc<ParquetFiles>,
    plan: &CompactionPlan,
    table: &Arc<TableSchema>,
    cutoff: Timestamp,
) -> Result<BTreeMap<i32, u64>> {
    let request = ScanRequest {
        projection: vec![ScanColumn::Time],
        times: cutoff.0..=i64::MAX,
        ..full_scan_request(files, table)
    };
    let mut days: BTreeMap<i32, u64> = BTreeMap::new();
    for meta in &plan.inputs {
        for batch in files.scan(meta, &request)? {
            let batch = batch?;
            batch
                .column(0)
                .as_primitive::<TimestampNanosecondType>()
                .values()
                .iter()
                .for_each(|&time| *days.entry(Timestamp(time).day()).or_default() += 1);
        }
    }
    Ok(days)
}

/// Merges the input rows of `days` into one file for each day in `separate_days`, and one `late/`
/// file for the remaining days.
fn merge_into(
    files: &Arc<ParquetFiles>,
    plan: &CompactionPlan,
    new_file: FileSpec,
    days: &[i32],
    separate_days: &[i32],
    criteria: DropCriteria<'_>,
    outputs: &mut Vec<FileMeta>,
) -> Result<()> {
    let cutoff = criteria.cutoff;
    let range = criteria.range;
    let first = i64::from(days[0]);
    let last = i64::from(days[days.len() - 1]);
    let start = first.saturating_mul(DAY);
    let end = last.saturating_mul(DAY).saturating_add(DAY - 1);
    let has_gaps = last - first >= days.len() as i64;

    let table = new_file.table.clone();
    let request = ScanRequest {
        times: cutoff.0.max(start)..=end,
        ..full_scan_request(files, &table)
    };

    let survey = files.survey(&plan.inputs, &request)?;
    let sources = plan
        .inputs
        .iter()
        .map(|meta| {
            let deleted = TombstoneFilter::for_file(criteria.tombstones, meta);
            let rows = deleted.apply(&table, files.scan(meta, &request)?);
            Ok(if range.is_narrower_than(meta.range_version) {
                filter_by_hash_range(range, &table, rows)
            } else {
                rows
            })
        })
        .collect::<Result<Vec<BatchIter>>>()?;

    let columns = &request.projection;
    let batches = merge::merge(&table, columns, columns, sources, BATCH_ROWS).map(|batch| {
        let batch = batch?;
        if !has_gaps {
            return Ok(batch);
        }
        let times = batch.column(0).as_primitive::<TimestampNanosecondType>();
        Ok(filter_rows(&batch, |row| {
            days.binary_search(&Timestamp(times.value(row)).day())
                .is_ok()
        }))
    });

    let rows = plan.inputs.iter().map(|file| file.rows).sum();
    DayPartitionedWriter::with_days(files, new_file, separate_days)
        .with_survey(survey)
        .write_all(batches, rows, outputs)
}
