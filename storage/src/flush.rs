//! Flushes sealed memtables to Parquet files.
//!
//! For each table, a flush writes one file per day that has enough rows, and one `late/` file for
//! the remaining days. It does not modify the manifest: it returns verified, durable files for the
//! caller to propose in an edit. A failed flush, including one that hits a full disk, removes its
//! files and can be retried.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::TimestampNanosecondType;
use model::{ColumnId, Epoch, LogIndex, TableSchema, Timestamp};

use crate::Result;
use crate::file_meta::FileMeta;
use crate::parallel;
use crate::row_set::filter_rows;
use crate::scan_request::BatchIter;
use crate::sst::{EncodingProfile, FileSpec, FileWriter, ParquetFiles, Survey, truncate_bounds};

/// Maximum bytes of row groups buffered by all concurrently open writers of one table.
const MAX_BUFFERED_BYTES: usize = 256 << 20;
/// Minimum number of rows for a day other than the newest to get its own file.
const MIN_DAY_FILE_ROWS: u64 = 64 * 1024;
/// Maximum number of all-null fields that a file keeps as columns. External readers work best when
/// all files have the same schema.
const MAX_EMPTY_FIELDS: usize = 64;

/// One table's rows in the sealed memtables.
pub struct FlushTable {
    /// The database name.
    pub database: Arc<str>,
    /// The table schema.
    pub schema: Arc<TableSchema>,
    /// Upper bound on the row count of each day. Rows that `rows` merges may be counted twice.
    pub days: BTreeMap<i32, u64>,
    /// The rows, sorted by (series key, time) and deduplicated. Columns are time, tags in key
    /// order, then fields in creation order.
    pub rows: BatchIter,
}

/// Writes `tables` to Parquet files and returns their metadata. The rows come from log entries
/// `from..=to`, all applied under `range_version`.
///
/// # Errors
///
/// On any error, the files written so far are removed.
pub fn flush(
    files: &Arc<ParquetFiles>,
    (from, to): (LogIndex, LogIndex),
    range_version: Epoch,
    tables: impl IntoIterator<Item = Result<FlushTable>>,
) -> Result<Vec<FileMeta>> {
    let start = Instant::now();
    let mut written = Vec::new();
    match write_tables(files, (from, to), range_version, tables, &mut written) {
        Ok(()) => {
            let (rows, bytes) = written
                .iter()
                .fold((0, 0), |(rows, bytes), f| (rows + f.rows, bytes + f.bytes));
            tracing::info!(
                %from,
                %to,
                files = written.len(),
                rows,
                bytes,
                elapsed = ?start.elapsed(),
                "flushed"
            );

            truncate_bounds(&mut written);
            Ok(written)
        }
        Err(error) => {
            files.remove(written.iter().map(|f| f.path.as_str()));
            Err(error)
        }
    }
}

fn write_tables(
    files: &Arc<ParquetFiles>,
    (from, to): (LogIndex, LogIndex),
    range_version: Epoch,
    tables: impl IntoIterator<Item = Result<FlushTable>>,
    written: &mut Vec<FileMeta>,
) -> Result<()> {
    for table in tables {
        let table = table?;
        let database = table.database;
        let rows = table.rows;
        let days = table.days;
        let table = table.schema;
        let spec = FileSpec {
            database,
            table,
            day: None,
            level: 0,
            from,
            to,
            range_version,
            profile: EncodingProfile::Fast,
        };

        let writer = DayPartitionedWriter::with_days(files, spec, &days_with_own_file(&days));
        writer.write_all(rows, days.values().sum(), written)?;
    }

    files.sync_dirs(written.iter())
}

/// Returns the schema for files whose rows use only `used_fields`. An all-null column costs almost
/// as much to encode as a full one, and a single line can add a thousand fields to a table.
pub(crate) fn file_schema_for(
    table: &Arc<TableSchema>,
    used_fields: &BTreeSet<ColumnId>,
) -> Arc<TableSchema> {
    match table
        .fields()
        .filter(|field| !used_fields.contains(&field.id))
        .count()
    {
        ..=MAX_EMPTY_FIELDS => table.clone(),
        _ => Arc::new(table.with_fields(|field| used_fields.contains(&field))),
    }
}

/// Returns the days that get their own file. The others share a `late/` file.
///
/// The newest day always gets one, so a table written in time order never has late files. So does a
/// single remaining day, because a `late/` file with one day saves nothing.
fn days_with_own_file(days: &BTreeMap<i32, u64>) -> Vec<i32> {
    let newest = days.keys().next_back().copied();
    let mut own_file_days: Vec<i32> = days
        .iter()
        .filter(|&(&day, &rows)| rows >= MIN_DAY_FILE_ROWS || Some(day) == newest)
        .map(|(&day, _)| day)
        .collect();
    if own_file_days.len() + 1 == days.len() {
        own_file_days = days.keys().copied().collect();
    }
    own_file_days
}

/// Partitions sorted rows into one file per selected day, plus one `late/` file for all other days.
pub(crate) struct DayPartitionedWriter {
    files: Arc<ParquetFiles>,
    spec: FileSpec,
    day_writers: BTreeMap<i32, Option<FileWriter>>,
    late_writer: Option<FileWriter>,
    survey: Arc<Survey>,
}

impl DayPartitionedWriter {
    /// Creates a writer with a separate file for each of `days`.
    pub(crate) fn with_days(
        files: &Arc<ParquetFiles>,
        spec: FileSpec,
        days: &[i32],
    ) -> DayPartitionedWriter {
        DayPartitionedWriter {
            files: files.clone(),
            spec,
            day_writers: days.iter().map(|&day| (day, None)).collect(),
            late_writer: None,
            survey: Arc::default(),
        }
    }

    /// See [`FileWriter::with_survey`].
    pub(crate) fn with_survey(mut self, survey: Survey) -> DayPartitionedWriter {
        self.survey = Arc::new(survey);
        self
    }

    /// Writes `batches`, which have about `rows` rows, and [finishes](Self::finish) the files. With
    /// several threads, the next batch is read while one is encoded.
    pub(crate) fn write_all(
        mut self,
        mut batches: impl Iterator<Item = Result<RecordBatch>> + Send,
        rows: u64,
        written: &mut Vec<FileMeta>,
    ) -> Result<()> {
        parallel::with_threads(self.files.job_threads(), rows, move || {
            let mut next = batches.next();
            while let Some(batch) = next.transpose()? {
                let writer = &mut self;
                let outcome;
                (next, outcome) = parallel::join(|| batches.next(), move || writer.write(&batch));
                outcome?;
            }
            self.finish(written)
        })
    }

    pub(crate) fn write(&mut self, batch: &RecordBatch) -> Result<()> {
        let times = batch
            .column(0)
            .as_primitive::<TimestampNanosecondType>()
            .values();
        let Some(&first) = times.first() else {
            return Ok(());
        };

        self.enforce_buffer_limit()?;
        let (min, max) = times
            .iter()
            .fold((first, first), |(lo, hi), &t| (lo.min(t), hi.max(t)));
        let first_day = Timestamp(min).day();
        let last_day = Timestamp(max).day();
        if first_day == last_day {
            return self.writer_for_day(first_day)?.write(batch);
        }

        let days: Vec<i32> = times.iter().map(|&t| Timestamp(t).day()).collect();
        let own_file_days: Vec<i32> = self
            .day_writers
            .range(first_day..=last_day)
            .map(|(&day, _)| day)
            .collect();
        let mut remaining = batch.num_rows();
        for day in own_file_days {
            let rows = filter_rows(batch, |i| days[i] == day);
            remaining -= rows.num_rows();
            if rows.num_rows() > 0 {
                self.writer_for_day(day)?.write(&rows)?;
            }
        }

        if remaining > 0 {
            let rows = filter_rows(batch, |i| !self.day_writers.contains_key(&days[i]));
            let day = days
                .iter()
                .copied()
                .find(|day| !self.day_writers.contains_key(day))
                .expect("the remaining rows belong to a late day");
            return self.writer_for_day(day)?.write(&rows);
        }
        Ok(())
    }

    /// If the writers together buffer too much, flushes the row group of the largest one. That
    /// frees far more than one batch adds.
    fn enforce_buffer_limit(&mut self) -> Result<()> {
        if self
            .day_writers
            .values()
            .chain([&self.late_writer])
            .flatten()
            .map(FileWriter::buffered_bytes)
            .sum::<usize>()
            < MAX_BUFFERED_BYTES.min(self.files.maintenance_bytes())
        {
            return Ok(());
        }
        let files = self
            .day_writers
            .values_mut()
            .chain([&mut self.late_writer])
            .flatten();
        files
            .max_by_key(|file| file.buffered_bytes())
            .map_or(Ok(()), FileWriter::flush_row_group)
    }

    fn writer_for_day(&mut self, day: i32) -> Result<&mut FileWriter> {
        let (slot, day) = match self.day_writers.get_mut(&day) {
            Some(slot) => (slot, Some(day)),
            None => (&mut self.late_writer, None),
        };
        match slot {
            Some(file) => Ok(file),
            None => {
                let file = self.files.create(FileSpec {
                    day,
                    ..self.spec.clone()
                })?;
                Ok(slot.insert(file.with_survey(&self.survey)))
            }
        }
    }

    /// Finishes the files and appends them to `written`. On error, the caller must remove the files
    /// in `written`.
    pub(crate) fn finish(self, written: &mut Vec<FileMeta>) -> Result<()> {
        for file in self
            .day_writers
            .into_values()
            .chain([self.late_writer])
            .flatten()
        {
            written.push(file.finish()?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_days_share_a_late_file_and_the_newest_never_does() {
        /// Row counts by day, and the days expected to get their own file.
        type Case = (&'static [(i32, u64)], &'static [i32]);
        let cases: [Case; 5] = [
            (&[(5, 3)], &[5]),
            (&[(4, 1), (5, 3)], &[4, 5]),
            (&[(1, 9), (4, 1), (5, 3)], &[5]),
            (&[(1, 9), (3, MIN_DAY_FILE_ROWS), (4, 1), (5, 3)], &[3, 5]),
            (&[(1, 9), (3, MIN_DAY_FILE_ROWS), (5, 3)], &[1, 3, 5]),
        ];
        for (days, expected) in cases {
            assert_eq!(
                days_with_own_file(&days.iter().copied().collect()),
                expected,
                "{days:?}"
            );
        }
    }
}
