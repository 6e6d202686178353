//! K-way merge of sorted sources of one table. The output is in (series key, time) order and has no
//! duplicate rows.
//!
//! If several sources contain the same row, its fields are merged: for each field, the latest
//! source in write order that has a value wins (guarantees 1 and 2 of docs/design/guarantees.md).
//! In an attribute table, the latest source supplies the whole row.
//! Where possible the merge works on runs instead of rows: a range of rows that is in only one
//! source is located by its boundaries and copied in bulk. This module knows nothing of filters or
//! files. Scans and compaction both use it, so they resolve duplicates identically.
//!
//! Every source has the columns of a `layout`: `time`, all tags of the table in key order, then
//! fields. The output has the projected subset. The tags are runs in all sources or in none.

mod batch_builder;
mod series_runs;
mod tag_runs;

use std::sync::Arc;

use arrow::array::{AsArray, RecordBatch};
use arrow::buffer::ScalarBuffer;
use arrow::datatypes::TimestampNanosecondType;
use model::TableSchema;

pub(crate) use self::batch_builder::MergeBatchBuilder;
pub(crate) use self::series_runs::SeriesRuns;
pub use self::series_runs::string_changes;
pub(crate) use self::tag_runs::{
    TagRuns, TagRunsBuilder, encode_tags, output_schema, run_array, run_field,
};
use crate::Result;
use crate::scan_request::{BatchIter, RunColumns, ScanColumn};
use crate::series_keys::KeyColumns;
use arrow_util::batch_size::{BATCH_BYTES, VALUE_BYTES, rows_per_batch};

/// Returns the index in `layout` of each projected column.
pub(crate) fn projection_indices(layout: &[ScanColumn], projection: &[ScanColumn]) -> Vec<usize> {
    // Both usually have the same order, so each search starts at the previous match.
    let mut previous = 0;
    let find = |column: &ScanColumn| {
        let index = (previous..layout.len())
            .chain(0..previous)
            .find(|&index| layout[index] == *column);
        previous = index.expect("the layout contains every projected column");
        previous
    };
    projection.iter().map(find).collect()
}

/// Merges `sources`, which are given in write order, oldest first.
///
/// Each source must be sorted, have no duplicate rows and have the columns of `layout`. The output
/// has the columns of `projection`; other columns are compared but not copied. Output batches have
/// about `batch_rows` rows, or fewer if rows are large.
pub fn merge(
    table: &TableSchema,
    layout: &[ScanColumn],
    projection: &[ScanColumn],
    mut sources: Vec<BatchIter>,
    batch_rows: usize,
) -> BatchIter {
    let column_indices = projection_indices(layout, projection);
    match sources.len() {
        0 => Box::new(std::iter::empty()),
        1 => Box::new(sources.swap_remove(0).map(move |batch| {
            Ok(batch?
                .project(&column_indices)
                .expect("a source has the layout's columns"))
        })),
        _ => Box::new(MergeIterator::new(
            table,
            layout,
            projection,
            sources,
            batch_rows,
            RunColumns::None,
        )),
    }
}

/// Like [`merge`] for several sources, any of which may have its tags as runs. The work on tags then
/// depends on the number of series, not of rows, unless `runs` requires them expanded.
pub(crate) fn merge_runs(
    table: &TableSchema,
    layout: &[ScanColumn],
    projection: &[ScanColumn],
    sources: Vec<BatchIter>,
    batch_rows: usize,
    runs: RunColumns,
) -> BatchIter {
    let schema = output_schema(table, layout, RunColumns::Tags);
    let encode = |rows| encode_tags(rows, schema.clone());
    let sources = sources.into_iter().map(encode).collect();
    Box::new(MergeIterator::new(
        table, layout, projection, sources, batch_rows, runs,
    ))
}

/// A source and the read position in it.
struct SourceCursor {
    rows: BatchIter,
    /// `None` once the source is exhausted.
    current: Option<CurrentBatch>,
}

/// The current batch of a source.
struct CurrentBatch {
    batch: Arc<RecordBatch>,
    times: ScalarBuffer<i64>,
    runs: SeriesRuns,
    /// Index of the series run that contains `position`.
    run: usize,
    /// Index of the next row.
    position: usize,
}

impl CurrentBatch {
    fn new(batch: RecordBatch, tags: KeyColumns) -> CurrentBatch {
        let times = batch
            .column(0)
            .as_primitive::<TimestampNanosecondType>()
            .values()
            .clone();
        let runs = SeriesRuns::with_keys(&batch, tags);
        debug_assert!(
            is_strictly_sorted(&times, &runs),
            "a source must be sorted and have no duplicate rows"
        );
        CurrentBatch {
            batch: Arc::new(batch),
            times,
            runs,
            run: 0,
            position: 0,
        }
    }

    fn key(&self) -> &[u8] {
        self.runs.key(self.run)
    }

    fn run_end(&self) -> usize {
        self.runs.end(self.run)
    }

    fn rows(&self) -> usize {
        self.times.len()
    }
}

fn is_strictly_sorted(times: &[i64], runs: &SeriesRuns) -> bool {
    (0..runs.len()).all(|r| {
        let ordered = times[runs.start(r)..runs.end(r)]
            .windows(2)
            .all(|w| w[0] < w[1]);
        ordered && (r == 0 || runs.key(r - 1) < runs.key(r))
    })
}

struct MergeIterator {
    tags: KeyColumns,
    cursors: Vec<SourceCursor>,
    /// Scratch buffer: the cursors positioned at the current series, oldest source first.
    active: Vec<usize>,
    output: MergeBatchBuilder,
    state: MergeState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MergeState {
    New,
    Running,
    Finished,
}

impl MergeIterator {
    fn new(
        table: &TableSchema,
        layout: &[ScanColumn],
        projection: &[ScanColumn],
        sources: Vec<BatchIter>,
        batch_rows: usize,
        runs: RunColumns,
    ) -> MergeIterator {
        let tags = KeyColumns::for_table(table);
        let first_merged_column = if table.replaces_rows() {
            usize::MAX
        } else {
            1 + tags.count()
        };

        // The output may retain as many bytes again as the current batches of all sources.
        let max_retained_bytes = sources.len() * BATCH_BYTES;
        MergeIterator {
            tags,
            cursors: sources
                .into_iter()
                .map(|rows| SourceCursor {
                    rows,
                    current: None,
                })
                .collect(),
            active: Vec::new(),
            output: MergeBatchBuilder::new(
                output_schema(table, projection, runs),
                projection_indices(layout, projection),
                first_merged_column,
                rows_per_batch((projection.len() * VALUE_BYTES) as u64, batch_rows),
                max_retained_bytes,
            ),
            state: MergeState::New,
        }
    }

    /// Advances a cursor by `n` rows, which must be within its current batch.
    fn advance(&mut self, cursor: usize, n: usize) -> Result<()> {
        let current = self.cursors[cursor]
            .current
            .as_mut()
            .expect("an exhausted cursor is not advanced");
        current.position += n;
        if current.position == current.rows() {
            self.output.note_retained(&current.batch);
            return self.load_next_batch(cursor);
        }
        while current.position >= current.run_end() {
            current.run += 1;
        }
        Ok(())
    }

    /// Loads the next non-empty batch of a cursor.
    fn load_next_batch(&mut self, cursor: usize) -> Result<()> {
        let cursor = &mut self.cursors[cursor];
        cursor.current = None;
        for batch in cursor.rows.by_ref() {
            let batch = batch?;
            if batch.num_rows() > 0 {
                cursor.current = Some(CurrentBatch::new(batch, self.tags));
                break;
            }
        }
        Ok(())
    }

    /// Emits the next run of rows. Returns `false` once all sources are exhausted.
    fn step(&mut self) -> Result<bool> {
        self.active.clear();
        let mut min_key: Option<&[u8]> = None;
        let mut next: Option<&[u8]> = None;
        for (i, cursor) in self.cursors.iter().enumerate() {
            let Some(current) = &cursor.current else {
                continue;
            };
            let key = current.key();
            match min_key.map(|min_key| key.cmp(min_key)) {
                None => min_key = Some(key),
                Some(std::cmp::Ordering::Equal) => {}
                Some(std::cmp::Ordering::Less) => {
                    next = min_key.replace(key);
                    self.active.clear();
                }
                Some(std::cmp::Ordering::Greater) => {
                    if next.is_none_or(|next| key < next) {
                        next = Some(key);
                    }
                    continue;
                }
            }
            self.active.push(i);
        }

        match self.active[..] {
            [] => Ok(false),
            [only] => {
                let current = self.cursors[only]
                    .current
                    .as_ref()
                    .expect("the cursor has a current batch");
                let until = match next {
                    // The series before `next` are only in this source.
                    Some(next) => current
                        .runs
                        .end(current.runs.last_before(next, current.run)),
                    None => current.rows(),
                };

                let n = (until - current.position).min(self.output.remaining_rows());
                self.output.push(&current.batch, current.position, n);
                self.advance(only, n)?;
                Ok(true)
            }
            _ => self.merge_series().map(|()| true),
        }
    }

    /// Interleaves the cursors in `active`, which are at the same series, until one reaches the end
    /// of its run or the output is full.
    fn merge_series(&mut self) -> Result<()> {
        loop {
            // Find the earliest timestamp, the first cursor that has it, and the next later
            // timestamp.
            let mut earliest = i64::MAX;
            let mut first = usize::MAX;
            let mut ties = 0;
            let mut bound = None::<i64>;
            for &i in &self.active {
                let current = self.cursors[i]
                    .current
                    .as_ref()
                    .expect("an active cursor has a current batch");
                let time = current.times[current.position];
                if first == usize::MAX || time < earliest {
                    if first != usize::MAX {
                        bound = Some(earliest);
                    }
                    (earliest, first, ties) = (time, i, 1);
                } else if time == earliest {
                    ties += 1;
                } else {
                    bound = Some(bound.map_or(time, |b| b.min(time)));
                }
            }

            let run_ended = if ties == 1 {
                let current = self.cursors[first]
                    .current
                    .as_ref()
                    .expect("an active cursor has a current batch");
                let end = current.run_end();
                let bound = bound.expect("at least two cursors are active");
                let n = count_before(&current.times[current.position..end], bound)
                    .min(self.output.remaining_rows());
                self.output.push(&current.batch, current.position, n);
                let run_ended = current.position + n == end;
                self.advance(first, n)?;
                run_ended
            } else {
                let mut run_ended = false;
                self.output.begin_merged();
                for &i in self.active.iter().rev() {
                    let current = self.cursors[i]
                        .current
                        .as_ref()
                        .expect("an active cursor has a current batch");
                    if current.times[current.position] == earliest {
                        self.output.push_version(&current.batch, current.position);
                        run_ended |= current.position + 1 == current.run_end();
                    }
                }

                for k in 0..self.active.len() {
                    let i = self.active[k];
                    let current = self.cursors[i]
                        .current
                        .as_ref()
                        .expect("an active cursor has a current batch");
                    if current.times[current.position] == earliest {
                        self.advance(i, 1)?;
                    }
                }
                run_ended
            };

            if run_ended || self.output.remaining_rows() == 0 {
                return Ok(());
            }
        }
    }

    fn next_batch(&mut self) -> Result<Option<RecordBatch>> {
        if self.state == MergeState::New {
            for i in 0..self.cursors.len() {
                self.load_next_batch(i)?;
            }
            self.state = MergeState::Running;
        }
        while self.output.remaining_rows() > 0 && self.step()? {}
        Ok(self.output.finish_batch())
    }
}

/// Returns the number of leading `times` that are less than `bound`, using galloping search.
/// `times` must be ascending and its first element less than `bound`.
pub(crate) fn count_before(times: &[i64], bound: i64) -> usize {
    let mut step = 1;
    while step < times.len() && times[step] < bound {
        step *= 2;
    }
    let from = step / 2;
    from + times[from..step.min(times.len())].partition_point(|&t| t < bound)
}

impl Iterator for MergeIterator {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.state == MergeState::Finished {
            return None;
        }
        match self.next_batch() {
            Ok(Some(batch)) => Some(Ok(batch)),
            Ok(None) => {
                self.state = MergeState::Finished;
                None
            }
            Err(error) => {
                // End the stream after an error, so that a reader cannot mistake the remaining rows
                // for a valid result.
                self.state = MergeState::Finished;
                Some(Err(error))
            }
        }
    }
}

#[cfg(test)]
mod tests;
