//! Unordered scans that several threads read at once.
//!
//! The scan is divided into tasks: some row groups of a file, some chunks of a memtable, or a group
//! of sources that must be merged. Each stream starts with a task of its own, and takes the next free
//! one when it has finished, as in morsel-driven parallelism (Leis et al., 2014).

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use super::comparison::SourceRef;
use super::overlap::SourceGroup;
use super::sources::{ScanSource, SourceData, coalesce_unless_filtered, read_group};
use super::{BatchIter, ReadView, ScanRequest};
use crate::memtable::{TableRows, UnsortedScan};
use crate::row_set::RowSet;
use crate::scan_request::{RunColumns, chain_streams, open_lazily};
use crate::sst::{FilePart, RowOrder};
use crate::{Result, nonblocking};

/// Minimum number of batches that is worth a task or a stream of its own.
const MIN_TASK_BATCHES: usize = 8;
/// Number of batches in a row group, which is the least that a task reads of a file.
const ROW_GROUP_BATCHES: u64 = 16;
/// A source is divided into at most this many tasks per stream, so that the streams end together.
const TASKS_PER_STREAM: usize = 4;

/// Opens a part of a scan.
pub(super) type ScanTask = Box<dyn FnOnce() -> Result<BatchIter> + Send>;

/// The options of [`ReadView::scan_parallel`].
#[derive(Clone, Copy, Debug)]
pub struct ParallelScan {
    /// Maximum number of streams.
    pub max_streams: usize,
    /// Whether a memtable is read in arrival order instead of being sorted.
    pub skips_sorting: bool,
    /// The columns that a batch may have as runs.
    pub runs: RunColumns,
}

impl ReadView {
    /// Returns one or more streams that together have the rows of [`scan`](ReadView::scan), in no
    /// particular order. Each must be read. They share their work, so a slow one delays no other.
    ///
    /// Only rows that have several versions are merged. Blocks while it examines new rows. The
    /// streams can be read [until they would block](crate::until_blocked).
    pub fn scan_parallel(
        &self,
        request: &ScanRequest,
        options: ParallelScan,
    ) -> Result<Vec<BatchIter>> {
        // Merging the rows of a few devices costs less than examining all new rows.
        if request.selects_few_devices() {
            return Ok(vec![without_pauses(self.scan_by_time(request)?)]);
        }

        let view = Arc::new(self.clone());
        let request = self.prepare_request(request)?;
        let streams = tasks_for(self.estimate_rows(&request), &request, options.max_streams);
        let options = ParallelScan {
            max_streams: streams,
            ..options
        };

        let request = Arc::new(request);
        let mut tasks = VecDeque::new();
        for group in self.independent_groups(&request)? {
            tasks.extend(divide_group(&view, group, &request, options)?);
        }

        Ok(share_tasks(tasks, streams, &request))
    }

    /// Reads one of the [independent groups](ReadView::independent_groups) of `request` in no
    /// particular order.
    pub(super) fn read_group_unordered(
        &self,
        group: &SourceGroup,
        request: &ScanRequest,
    ) -> Result<BatchIter> {
        match self.unsorted_rows(group, request) {
            Some((rows, skipped)) => Ok(UnsortedScan::new(rows, skipped, request)?.read_part(0, 1)),
            None => self.read_source_group(group, request),
        }
    }

    /// Returns the rows of `group` and those to skip, if it is one memtable that can be read in
    /// arrival order. A single batch is sorted anyway, which is cheap and keeps small results tidy.
    fn unsorted_rows(
        &self,
        group: &SourceGroup,
        request: &ScanRequest,
    ) -> Option<(Arc<TableRows>, RowSet)> {
        let [(SourceRef::Memtable(index, rows), skipped)] = &group.sources[..] else {
            return None;
        };
        let memtable = &self.memtables[*index];
        let is_eligible = group.is_unique
            && rows.rows() > request.batch_rows
            && !self.range.is_narrower_than(memtable.range_version)
            && self
                .memtable_tombstones(memtable.sealed_at, request)
                .is_empty();
        is_eligible.then(|| (rows.clone(), skipped.clone()))
    }
}

/// Returns from one to `max_streams` streams, each of which runs its tasks in the given order.
///
/// Their first tasks are fixed, so the stream whose thread wakes first cannot take all of a short
/// scan.
pub(super) fn share_tasks(
    mut tasks: VecDeque<ScanTask>,
    max_streams: usize,
    request: &ScanRequest,
) -> Vec<BatchIter> {
    let streams = max_streams.min(tasks.len()).max(1);
    let first_tasks = Vec::from_iter((0..streams).map(|_| tasks.pop_front()));
    let tasks = Arc::new(Mutex::new(tasks));
    let stream = |mut first: Option<ScanTask>| {
        let tasks = tasks.clone();
        let next_task =
            std::iter::from_fn(move || first.take().or_else(|| tasks.lock().pop_front()));
        let rows = chain_streams(next_task.map(|task: ScanTask| task()));
        coalesce_unless_filtered(rows, request)
    };
    first_tasks.into_iter().map(stream).collect()
}

/// Returns `rows` as a stream that [pauses](crate::until_blocked) before it reads anything, because
/// it could not resume in the middle of a batch.
fn without_pauses(mut rows: BatchIter) -> BatchIter {
    Box::new(std::iter::from_fn(move || {
        nonblocking::ensure_no_pause().map_or_else(|error| Some(Err(error)), |()| rows.next())
    }))
}

/// Returns the number of tasks that `rows` rows are worth, from one to `max_tasks`.
pub(super) fn tasks_for(rows: u64, request: &ScanRequest, max_tasks: usize) -> usize {
    let batches = rows / request.batch_rows.max(1) as u64;
    (batches / MIN_TASK_BATCHES as u64).clamp(1, max_tasks.max(1) as u64) as usize
}

/// Returns the tasks that read `group`.
fn divide_group(
    view: &Arc<ReadView>,
    group: SourceGroup,
    request: &Arc<ScanRequest>,
    options: ParallelScan,
) -> Result<Vec<ScanTask>> {
    let max_tasks = match options.max_streams {
        1 => 1,
        streams => streams * TASKS_PER_STREAM,
    };

    let mut tasks: Vec<ScanTask> = Vec::new();
    if let [(SourceRef::File(file), skipped)] = &group.sources[..] {
        let group_rows = ROW_GROUP_BATCHES * request.batch_rows.max(1) as u64;
        let count = file.rows.div_ceil(group_rows).clamp(1, max_tasks as u64) as usize;
        for index in 0..count {
            let view = view.clone();
            let request = request.clone();
            let file = file.clone();
            let skipped = skipped.clone();
            let part = FilePart {
                index,
                count,
                order: RowOrder::Stored,
                runs: options.runs,
            };
            let open = move || {
                let source = ScanSource {
                    data: SourceData::File(file.clone(), skipped.clone()),
                    ..view.file_source(&file, &request)
                };
                let can_pause = source.is_plain_file(&request);
                let rows = read_group(vec![source], &view.parquet, &request, part)?;
                Ok(if can_pause {
                    rows
                } else {
                    without_pauses(rows)
                })
            };
            tasks.push(Box::new(move || Ok(open_lazily(open))));
        }
    } else if options.skips_sorting
        && let Some((rows, skipped)) = view.unsorted_rows(&group, request)
    {
        let count = tasks_for(rows.rows() as u64, request, max_tasks);
        let scan = UnsortedScan::new(rows, skipped, &request.unfiltered())?;
        for index in 0..count {
            let scan = scan.clone();
            let request = request.clone();
            tasks.push(Box::new(move || {
                Ok(without_pauses(request.filter(scan.read_part(index, count))))
            }));
        }
    } else {
        let view = view.clone();
        let request = request.clone();
        let open = move || view.read_source_group(&group, &request);
        tasks.push(Box::new(move || Ok(without_pauses(open_lazily(open)))));
    }

    Ok(tasks)
}
