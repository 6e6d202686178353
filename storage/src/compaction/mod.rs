//! Files become fewer, richer files: what is merged and when is [`plan`]'s choice, here it is done.
//!
//! Inputs are read in the order of writes and merged by the same function as a scan, so the last write wins, field by field.
//! Memory is bounded in bytes, however large a row is: two batches of 4 MiB and a page of each column for each input, and 256
//! MiB for the row groups of all outputs. Rows older than the retention cutoff are left out. Outputs are verified and durable
//! before they are given; a failed run leaves nothing behind.

pub mod plan;
mod room;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use arrow::array::AsArray;
use arrow::datatypes::TimestampNanosecondType;
use model::{TableSchema, Timestamp};

pub use self::plan::{Eagerness, Obstacles, Plan, Step, plan};
pub use self::room::MergeRoom;
use crate::Result;
use crate::flush::{ByDay, columns_for, select};
use crate::manifest::{FileMeta, ManifestEdit};
use crate::merge;
use crate::parquet_file::{Effort, NewFile, ParquetFiles};
use crate::range::HashRange;
use crate::scan::{Rows, ScanColumn, ScanRequest, within};

/// Rows of the batches that are merged: large enough for columns to pay, small enough for the cache.
const BATCH_ROWS: usize = 8 * 1024;
/// Days whose files are written at the same time when `late/` files are cut; with more these are read several times.
const DAYS_AT_ONCE: usize = 32;
/// And their columns together: each has a compressor, which no row group counts.
const COLUMNS_AT_ONCE: usize = 2_048;

/// Runs a plan and gives the edit to propose. `database` and `table` are its table's, `cutoff` the first instant that its
/// database keeps, `range` the shard's: rows outside of it are left out too.
pub fn compact(
    files: &Arc<ParquetFiles>,
    plan: &Plan,
    database: Arc<str>,
    table: &Arc<TableSchema>,
    cutoff: Timestamp,
    range: HashRange,
) -> Result<ManifestEdit> {
    let start = Instant::now();
    let mut outputs = Vec::new();
    let written = write(files, plan, database, table, (cutoff, range), &mut outputs).and_then(|()| files.sync_folders(&outputs));
    if let Err(error) = written {
        files.remove(outputs.iter().map(|f| f.path.as_str()));
        return Err(error);
    }
    let (rows, bytes) = outputs.iter().fold((0, 0), |(rows, bytes), f| (rows + f.rows, bytes + f.bytes));
    let (inputs, elapsed) = (plan.inputs.len(), start.elapsed());
    tracing::info!(table = %plan.table, inputs, outputs = outputs.len(), rows, bytes, ?elapsed, "compacted");
    let inputs = plan.inputs.iter().map(|f| f.path.clone()).collect();
    Ok(ManifestEdit::Compact { inputs, outputs, replica: files.replica() })
}

fn write(
    files: &Arc<ParquetFiles>,
    plan: &Plan,
    database: Arc<str>,
    table: &Arc<TableSchema>,
    kept: (Timestamp, HashRange),
    outputs: &mut Vec<FileMeta>,
) -> Result<()> {
    let read = if plan.step == Step::Expire { &[] } else { &plan.inputs[..] };
    let table = &columns_for(table, &files.columns(read)?);
    let ((from, to), range_version) = (plan.span(), kept.1.version);
    let new = NewFile { database, table: table.clone(), day: None, level: plan.level(), from, to, range_version, effort: Effort::Rich };
    match &plan.step {
        Step::Expire => Ok(()),
        Step::Merge(day) => merge_into(files, plan, new, &[*day], &[*day], kept, outputs),
        Step::Late(apart) => {
            let (own, shared) = plan::sift(&rows_of_days(files, plan, table, kept.0)?, apart);
            for days in own.chunks((COLUMNS_AT_ONCE / (1 + table.columns().len())).clamp(1, DAYS_AT_ONCE)) {
                merge_into(files, plan, new.clone(), days, days, kept, outputs)?;
            }
            if shared.is_empty() { Ok(()) } else { merge_into(files, plan, new, &shared, &[], kept, outputs) }
        }
    }
}

/// All rows of a table, unless their shard is closing.
fn whole(files: &ParquetFiles, table: &Arc<TableSchema>) -> ScanRequest {
    ScanRequest { stopped: files.closing().clone(), ..ScanRequest::whole(table, BATCH_ROWS) }
}

/// How many rows the inputs have of each day; one that several of them have counts for each.
fn rows_of_days(files: &Arc<ParquetFiles>, plan: &Plan, table: &Arc<TableSchema>, cutoff: Timestamp) -> Result<BTreeMap<i32, u64>> {
    let request = ScanRequest { projection: vec![ScanColumn::Time], times: cutoff.0..=i64::MAX, ..whole(files, table) };
    let mut days: BTreeMap<i32, u64> = BTreeMap::new();
    for meta in &plan.inputs {
        for batch in files.scan(meta, &request)? {
            let batch = batch?;
            let times = batch.column(0).as_primitive::<TimestampNanosecondType>().values();
            times.iter().for_each(|&time| *days.entry(Timestamp(time).day()).or_default() += 1);
        }
    }
    Ok(days)
}

/// Merges the inputs' rows of `days` into a file for each of those that are `apart`, and one `late/` file for the others.
fn merge_into(
    files: &Arc<ParquetFiles>,
    plan: &Plan,
    new: NewFile,
    days: &[i32],
    apart: &[i32],
    (cutoff, range): (Timestamp, HashRange),
    outputs: &mut Vec<FileMeta>,
) -> Result<()> {
    let (first, last) = (i64::from(days[0]), i64::from(days[days.len() - 1]));
    let start = first.saturating_mul(Timestamp::DAY);
    let end = last.saturating_mul(Timestamp::DAY).saturating_add(Timestamp::DAY - 1);
    let has_gaps = last - first >= days.len() as i64;
    let table = new.table.clone();
    let request = ScanRequest { times: cutoff.0.max(start)..=end, ..whole(files, &table) };
    let sources = plan.inputs.iter().map(|meta| {
        let rows = files.scan(meta, &request)?;
        Ok(if range.is_narrower_than(meta.range_version) { within(range, &table, rows) } else { rows })
    });
    let sources = sources.collect::<Result<Vec<Rows>>>()?;
    let mut out = ByDay::with_days(files, new, apart);
    for batch in merge::merge(&table, &request.projection, &request.projection, sources, BATCH_ROWS) {
        let batch = batch?;
        if has_gaps {
            let times = batch.column(0).as_primitive::<TimestampNanosecondType>().values();
            out.write(&select(&batch, |row| days.binary_search(&Timestamp(times[row]).day()).is_ok()))?;
        } else {
            out.write(&batch)?;
        }
    }
    out.finish(outputs)
}
