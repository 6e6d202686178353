//! Sources that have rows for a request: which of them overlap, and their rows as one.

use std::sync::Arc;

use arrow::compute::concat_batches;
use arrow::record_batch::RecordBatch;

use super::{Rows, ScanColumn, ScanRequest, within};
use crate::Result;
use crate::batch_bytes::{BATCH_BYTES, bytes_of, trimmed};
use crate::manifest::FileMeta;
use crate::memtable::Sorted;
use crate::merge::{layout, merge};
use crate::parquet_file::ParquetFiles;
use crate::range::HashRange;

/// What the batches of all sources of one merge hold together, in whole ones.
pub(super) const WHOLE_BATCHES: usize = 8;
/// And the least that one of them has.
const LEAST_ROWS: usize = 64;

/// Something that has rows for a request.
pub(super) struct Part {
    pub(super) source: Source,
    /// `Some`: it is from before a split, and only rows in this range are the shard's.
    pub(super) within: Option<HashRange>,
}

pub(super) enum Source {
    File(Arc<FileMeta>),
    Memory(Sorted),
}

impl Part {
    pub(super) fn keys(&self) -> (Vec<u8>, Vec<u8>) {
        let (min, max) = match &self.source {
            Source::File(file) => (file.min_key.as_slice(), file.max_key.as_slice()),
            Source::Memory(rows) => rows.keys().expect("only sources with rows are asked"),
        };
        (min.to_vec(), max.to_vec())
    }

    pub(super) fn times(&self) -> (i64, i64) {
        match &self.source {
            Source::File(file) => (file.min_time, file.max_time),
            Source::Memory(rows) => rows.times(),
        }
    }

    /// Its rows; laid out for a merge if it is from before a split.
    pub(super) fn read(self, parquet: &Arc<ParquetFiles>, request: &ScanRequest) -> Result<Rows> {
        let rows: Rows = match self.source {
            Source::File(file) => {
                let rows = parquet.scan(&file, request)?;
                Box::new(Pinned { rows, _file: file })
            }
            Source::Memory(rows) => rows.read(request),
        };
        Ok(match self.within {
            Some(range) => within(range, &request.table, rows),
            None => rows,
        })
    }
}

/// A file's rows; the file stays on disk until they are dropped.
struct Pinned {
    rows: Rows,
    _file: Arc<FileMeta>,
}

impl Iterator for Pinned {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        self.rows.next()
    }
}

/// Groups of parts whose ranges of series keys, or of times, overlap, in order of these; the parts of a group in order of writes.
pub(super) fn overlapping<T: Ord>(parts: Vec<Part>, range: impl Fn(&Part) -> (T, T)) -> Vec<Vec<Part>> {
    let mut by_range: Vec<_> = parts.into_iter().enumerate().map(|(order, part)| (range(&part), (order, part))).collect();
    by_range.sort_by(|(a, _), (b, _)| a.cmp(b));
    let mut groups: Vec<Vec<(usize, Part)>> = Vec::new();
    let mut reach: Option<T> = None;
    for ((min, max), part) in by_range {
        if reach.as_ref().is_none_or(|reach| min > *reach) {
            groups.push(Vec::new());
        }
        reach = reach.max(Some(max));
        groups.last_mut().expect("pushed above").push(part);
    }
    groups
        .into_iter()
        .map(|mut group| {
            group.sort_by_key(|(order, _)| *order);
            group.into_iter().map(|(_, part)| part).collect()
        })
        .collect()
}

/// The rows of one group after the other. A group is opened when the one before it has ended: open files and memory are those
/// of one group.
pub(super) fn read_groups(groups: Vec<Vec<Part>>, parquet: Arc<ParquetFiles>, request: ScanRequest) -> Rows {
    one_after_the_other(groups.into_iter().map(move |group| read_group(group, &parquet, &request)))
}

/// The rows of all these, each opened when the one before has ended. After an error there is nothing more.
pub(crate) fn one_after_the_other(mut all: impl Iterator<Item = Result<Rows>> + Send + 'static) -> Rows {
    let mut current: Option<Rows> = None;
    let mut failed = false;
    Box::new(std::iter::from_fn(move || {
        while !failed {
            if let Some(batch) = current.as_mut().and_then(Iterator::next) {
                failed = batch.is_err();
                return Some(batch);
            }
            current = None;
            match all.next()? {
                Ok(rows) => current = Some(rows),
                Err(error) => {
                    failed = true;
                    return Some(Err(error));
                }
            }
        }
        None
    }))
}

/// The same rows, where batches of few rows become one: of a device that reports now and then each day has some.
pub(super) fn few_together(rows: Rows, batch_rows: usize) -> Rows {
    let mut rows = rows.peekable();
    Box::new(std::iter::from_fn(move || {
        let first = match rows.next()? {
            Ok(first) if first.num_rows() < batch_rows / 2 => first,
            whole => return Some(whole),
        };
        let (mut count, mut bytes) = (first.num_rows(), bytes_of(&first));
        let mut few = vec![first];
        while count < batch_rows / 2
            && let Some(Ok(next)) = rows.next_if(|next| {
                next.as_ref().is_ok_and(|next| count + next.num_rows() <= batch_rows && bytes + bytes_of(next) <= BATCH_BYTES)
            })
        {
            count += next.num_rows();
            bytes += bytes_of(&next);
            few.push(next);
        }
        // Each names the page that its texts are in, and whoever counts memory would count that as often.
        Some(Ok(trimmed(concat_batches(&few[0].schema(), &few).expect("batches of one scan have one schema"))))
    }))
}

fn read_group(mut group: Vec<Part>, parquet: &Arc<ParquetFiles>, request: &ScanRequest) -> Result<Rows> {
    if group.len() == 1 && group[0].within.is_none() {
        return group.swap_remove(0).read(parquet, request);
    }
    let whole = ScanRequest { batch_rows: rows_of_each(request.batch_rows, group.len()), ..for_merge(request) };
    let sources = group.into_iter().map(|part| part.read(parquet, &whole)).collect::<Result<Vec<Rows>>>()?;
    Ok(merge(&whole.table, &whole.projection, &request.projection, sources, request.batch_rows))
}

/// Of how many rows the batches of each source are where so many are merged: together they hold no more than a few whole ones.
pub(super) fn rows_of_each(batch_rows: usize, sources: usize) -> usize {
    (batch_rows * WHOLE_BATCHES / sources.max(WHOLE_BATCHES)).max(LEAST_ROWS.min(batch_rows))
}

/// The request with the columns that merging needs: time, all tags, and of the fields those that were asked for.
pub(super) fn for_merge(request: &ScanRequest) -> ScanRequest {
    let mut fields = Vec::new();
    for column in &request.projection {
        if let ScanColumn::Column(id) = *column
            && request.table.fields().any(|c| c.id == id)
            && !fields.contains(&id)
        {
            fields.push(id);
        }
    }
    ScanRequest { projection: layout(&request.table, fields), ..request.clone() }
}
