//! Scan sources: grouping by overlap, and reading the groups as one stream.

use std::borrow::Cow;
use std::sync::Arc;

use arrow::compute::concat_batches;
use arrow::datatypes::DataType;
use arrow::record_batch::RecordBatch;
use arrow_util::batch_size::{BATCH_BYTES, compact_batch, estimate_batch_bytes};

use super::{BatchIter, ScanColumn, ScanRequest, filter_by_hash_range};
use crate::Result;
use crate::file_meta::FileMeta;
use crate::hash_range::HashRange;
use crate::memtable::SortedRows;
use crate::merge::{merge, merge_runs};
use crate::row_set::RowSet;
use crate::scan_request::{RunColumns, chain_streams, layout};
use crate::sst::{FilePart, ParquetFiles, RowOrder};
use crate::tombstone::TombstoneFilter;

/// Total size of the input batches of one merge, in multiples of the requested batch size.
pub(super) const MERGE_INPUT_BATCHES: usize = 8;
/// Minimum number of rows in an input batch of a merge.
const MIN_MERGE_INPUT_ROWS: usize = 64;

/// A file or memtable that may have rows for a request.
pub(super) struct ScanSource {
    pub(super) data: SourceData,
    /// Set if the source predates a split. Only rows in this range belong to the shard.
    pub(super) hash_filter: Option<HashRange>,
    /// The deletes and updates that may change rows of the request.
    pub(super) tombstones: TombstoneFilter,
}

pub(super) enum SourceData {
    /// A file, and the rows of it that are not read.
    File(Arc<FileMeta>, RowSet),
    Memory(SortedRows),
}

impl ScanSource {
    pub(super) fn key_range(&self) -> (Vec<u8>, Vec<u8>) {
        let (min, max) = match &self.data {
            SourceData::File(file, _) => (file.min_key.as_slice(), file.max_key.as_slice()),
            SourceData::Memory(rows) => rows.key_range().expect("memtable sources are never empty"),
        };
        (min.to_vec(), max.to_vec())
    }

    pub(super) fn time_range(&self) -> (i64, i64) {
        match &self.data {
            SourceData::File(file, _) => (file.min_time, file.max_time),
            SourceData::Memory(rows) => rows.time_range(),
        }
    }

    /// Returns whether deleted rows are skipped with a deletion vector. Computing one reads the
    /// whole file, so a request for specific devices evaluates the tombstones on its rows instead.
    fn uses_deletion_vector(&self, request: &ScanRequest) -> bool {
        matches!(self.data, SourceData::File(..)) && !request.selects_devices()
    }

    /// Returns whether the source is filtered by series key after it is decoded.
    fn needs_merge_layout(&self, request: &ScanRequest) -> bool {
        self.hash_filter.is_some()
            || self.tombstones.has_updates()
            || !(self.tombstones.is_empty() || self.uses_deletion_vector(request))
    }

    /// Returns whether the source is a file whose decoded rows need no further work.
    pub(super) fn is_plain_file(&self, request: &ScanRequest) -> bool {
        matches!(self.data, SourceData::File(..)) && !self.needs_merge_layout(request)
    }

    /// Reads the source in sorted order. The request must use the merge layout if the source
    /// [needs it](ScanSource::needs_merge_layout).
    pub(super) fn read(
        self,
        parquet: &Arc<ParquetFiles>,
        request: &ScanRequest,
    ) -> Result<BatchIter> {
        self.read_part(parquet, request, FilePart::SORTED)
    }

    /// Like [`read`](ScanSource::read), but reads only `part` of a file.
    fn read_part(
        self,
        parquet: &Arc<ParquetFiles>,
        request: &ScanRequest,
        part: FilePart,
    ) -> Result<BatchIter> {
        // This also keeps a lost file from failing queries once its time range is deleted.
        if let SourceData::File(file, _) = &self.data
            && self.tombstones.hides_all(file, &request.times)
        {
            return Ok(Box::new(std::iter::empty()));
        }

        let uses_deletion_vector = self.uses_deletion_vector(request);
        let mut by_key = self.tombstones;
        let by_position = if uses_deletion_vector {
            by_key.take_deletes()
        } else {
            TombstoneFilter::default()
        };

        let mut request = Cow::Borrowed(request);
        if by_key.has_updates() {
            request.to_mut().fields.clear();
        }
        let request = &*request;

        let rows: BatchIter = match self.data {
            SourceData::File(file, skipped) => {
                let rows = parquet.scan_except(&file, request, part, &by_position, skipped)?;
                Box::new(PinnedFileScan { rows, _file: file })
            }
            SourceData::Memory(rows) => rows.read(request),
        };
        let rows = by_key.apply(&request.table, rows);
        Ok(match self.hash_filter {
            Some(range) => filter_by_hash_range(range, &request.table, rows),
            None => rows,
        })
    }
}

/// A file scan that keeps the file on disk until it is dropped.
struct PinnedFileScan {
    rows: BatchIter,
    _file: Arc<FileMeta>,
}

impl Iterator for PinnedFileScan {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        self.rows.next()
    }
}

/// Groups sources whose key or time ranges overlap. Groups are sorted by range, and the sources in
/// a group are in write order.
pub(super) fn group_overlapping<T: Ord>(
    sources: Vec<ScanSource>,
    range: impl Fn(&ScanSource) -> (T, T),
) -> Vec<Vec<ScanSource>> {
    let mut by_range: Vec<_> = sources
        .into_iter()
        .enumerate()
        .map(|(order, source)| (range(&source), (order, source)))
        .collect();
    by_range.sort_by(|(a, _), (b, _)| a.cmp(b));

    let mut groups: Vec<Vec<(usize, ScanSource)>> = Vec::new();
    let mut group_end: Option<T> = None;
    for ((min, max), source) in by_range {
        if group_end.as_ref().is_none_or(|group_end| min > *group_end) {
            groups.push(Vec::new());
        }
        group_end = group_end.max(Some(max));
        groups.last_mut().expect("pushed above").push(source);
    }

    groups
        .into_iter()
        .map(|mut group| {
            group.sort_by_key(|(order, _)| *order);
            group.into_iter().map(|(_, source)| source).collect()
        })
        .collect()
}

/// Reads the groups sequentially. Only one group is open at a time, which limits open files and
/// memory.
pub(super) fn read_groups(
    groups: Vec<Vec<ScanSource>>,
    parquet: Arc<ParquetFiles>,
    request: ScanRequest,
    part: FilePart,
) -> BatchIter {
    chain_streams(
        groups
            .into_iter()
            .map(move |group| read_group(group, &parquet, &request, part)),
    )
}

/// Coalesces the small batches of `request`. The rows that pass a predicate are not held back,
/// because the next ones may be far away.
pub(super) fn coalesce_unless_filtered(rows: BatchIter, request: &ScanRequest) -> BatchIter {
    if request.predicates.is_empty() {
        coalesce_batches(rows, request.batch_rows)
    } else {
        rows
    }
}

/// Coalesces small batches. A device that reports rarely yields one small batch per day.
pub(super) fn coalesce_batches(rows: BatchIter, batch_rows: usize) -> BatchIter {
    let mut rows = rows.peekable();
    Box::new(std::iter::from_fn(move || {
        let first = match rows.next()? {
            Ok(first) if first.num_rows() < batch_rows / 2 && !has_runs(&first) => first,
            other => return Some(other),
        };

        let mut count = first.num_rows();
        let mut bytes = estimate_batch_bytes(&first);
        let mut batches = vec![first];
        while count < batch_rows / 2
            && let Some(Ok(next)) = rows.next_if(|next| {
                next.as_ref().is_ok_and(|next| {
                    count + next.num_rows() <= batch_rows
                        && !has_runs(next)
                        && bytes + estimate_batch_bytes(next) <= BATCH_BYTES
                })
            })
        {
            count += next.num_rows();
            bytes += estimate_batch_bytes(&next);
            batches.push(next);
        }

        // Each input references the page that holds its strings, so memory accounting would count
        // the page repeatedly.
        Some(Ok(compact_batch(
            concat_batches(&batches[0].schema(), &batches)
                .expect("batches of one scan have one schema"),
        )))
    }))
}

/// Returns the `columns` of each batch, without the strings of rows that were left out.
pub(super) fn project_batches(rows: BatchIter, columns: Vec<usize>) -> BatchIter {
    Box::new(rows.map(move |batch| {
        let batch = batch?.project(&columns);
        Ok(compact_batch(batch.expect("column indices are in range")))
    }))
}

fn has_runs(batch: &RecordBatch) -> bool {
    let mut columns = batch.columns().iter();
    columns.any(|column| matches!(column.data_type(), DataType::RunEndEncoded(..)))
}

/// Reads `part` of each file of a group, and the whole of each memtable. A merge is always sorted.
pub(super) fn read_group(
    mut group: Vec<ScanSource>,
    parquet: &Arc<ParquetFiles>,
    request: &ScanRequest,
    part: FilePart,
) -> Result<BatchIter> {
    if !request.predicates.is_empty() && !(group.len() == 1 && group[0].is_plain_file(request)) {
        let part = FilePart {
            runs: RunColumns::None,
            ..part
        };
        let rows = read_group(group, parquet, &request.unfiltered(), part)?;
        return Ok(request.filter(rows));
    }
    if group.len() == 1 && !group[0].needs_merge_layout(request) {
        return group.swap_remove(0).read_part(parquet, request, part);
    }

    let input_request = ScanRequest {
        batch_rows: merge_input_rows(request.batch_rows, group.len()),
        ..merge_request(request)
    };
    let is_merged = group.len() > 1;
    let read = |source: ScanSource| {
        let part = FilePart {
            order: if is_merged {
                RowOrder::Series
            } else {
                part.order
            },
            runs: if source.needs_merge_layout(request) {
                RunColumns::None
            } else {
                RunColumns::Tags
            },
            ..part
        };
        source.read_part(parquet, &input_request, part)
    };
    let sources = group.into_iter().map(read).collect::<Result<_>>()?;

    let table = &request.table;
    let layout = &input_request.projection;
    let columns = &request.projection;
    Ok(if is_merged {
        merge_runs(
            table,
            layout,
            columns,
            sources,
            request.batch_rows,
            part.runs,
        )
    } else {
        merge(table, layout, columns, sources, request.batch_rows)
    })
}

/// Returns the input batch size for a merge of `sources` sources, such that all inputs together
/// hold only a few full batches.
pub(super) fn merge_input_rows(batch_rows: usize, sources: usize) -> usize {
    (batch_rows * MERGE_INPUT_BATCHES / sources.max(MERGE_INPUT_BATCHES))
        .max(MIN_MERGE_INPUT_ROWS.min(batch_rows))
}

/// Returns the request with the projection that merging needs: time, all tags and the requested
/// fields.
pub(super) fn merge_request(request: &ScanRequest) -> ScanRequest {
    let mut fields = Vec::new();
    let mut is_added = Vec::new();
    for column in request.columns().iter() {
        if let ScanColumn::Column(id) = *column
            && request.table.column_by_id(id).is_some_and(|c| !c.is_tag())
        {
            let index = usize::from(id.0);
            is_added.resize(is_added.len().max(index + 1), false);
            if !std::mem::replace(&mut is_added[index], true) {
                fields.push(id);
            }
        }
    }
    ScanRequest {
        projection: layout(&request.table, fields),
        // A version that fails a field filter may still contribute to a row that passes.
        fields: Vec::new(),
        predicates: Vec::new(),
        ..request.clone()
    }
}
