//! The last-value cache: the latest flushed row of each series.
//!
//! The latest row of a series is either here or in a memtable, so it is found without reading a
//! file. A table is cached only while the cache has the complete latest row of all its series: from
//! its first flush on, or after it was loaded from its files. Tables that exceed the limits are not
//! cached, and queries read their last-value file (`scan::last_values`). The cache reflects the
//! flushed index, so a read view captures it together with the files.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{Array, AsArray, RecordBatch, UInt32Array, new_null_array};
use arrow::compute::{concat_batches, take_record_batch};
use arrow::datatypes::{DataType, TimestampNanosecondType};
use arrow_util::batch_size::{VALUE_BYTES, compact_batch, copy_strings, rows_per_batch};
use model::{ColumnId, TableId};

use crate::Result;
use crate::field_masks::{MASK_COLUMN, MaskCorrections, masks_of_last_rows, replace_masks};
use crate::merge::{SeriesRuns, merge};
use crate::scan_request::{
    BatchIter, KeyFilter, ScanColumn, ScanRequest, projected_schema, widen_to,
};
use crate::series_keys::KeyColumns;
use crate::tombstone::{Condition, DeletePredicate, FieldUpdate};

/// Number of series that are ruled out together by their key range.
const BLOCK_SERIES: usize = 1024;

/// The last-value cache of one shard, by table. Clones are copy-on-write.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastCache {
    tables: Arc<HashMap<TableId, Arc<TableLastCache>>>,
    bytes: usize,
}

impl LastCache {
    pub(crate) fn get(&self, table: TableId) -> Option<&Arc<TableLastCache>> {
        self.tables.get(&table)
    }

    /// Returns the cached tables that `predicate` refers to.
    pub(crate) fn targets_of(
        &self,
        predicate: &DeletePredicate,
    ) -> Vec<(TableId, Arc<TableLastCache>)> {
        let tables = self.tables.iter();
        let targets = tables.filter(|(id, rows)| predicate.targets(rows.database, **id));
        targets.map(|(id, rows)| (*id, rows.clone())).collect()
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn insert(&mut self, table: TableId, rows: Arc<TableLastCache>) {
        self.remove(table);
        self.bytes += rows.bytes();
        Arc::make_mut(&mut self.tables).insert(table, rows);
    }

    pub(crate) fn remove(&mut self, table: TableId) {
        if self.tables.contains_key(&table)
            && let Some(rows) = Arc::make_mut(&mut self.tables).remove(&table)
        {
            self.bytes -= rows.bytes();
        }
    }
}

/// The latest row of every series of one table.
#[derive(Debug)]
pub(crate) struct TableLastCache {
    database: model::DatabaseId,
    columns: Vec<ScanColumn>,
    rows: RecordBatch,
    /// The series keys, one run per series.
    keys: SeriesRuns,
    tags: KeyColumns,
}

impl TableLastCache {
    /// Builds the cache from `sources`, which were opened with `request`. That must be for all
    /// columns. Returns `None` if the cache would exceed `max_bytes` or `max_series`.
    pub(crate) fn new(
        request: &ScanRequest,
        sources: LatestSources,
        max_bytes: usize,
        max_series: usize,
    ) -> Result<Option<TableLastCache>> {
        let table = &request.table;
        let columns = request.projection.clone();

        let mut batches = Vec::new();
        let mut bytes = 0;
        let mut series = 0;
        for batch in sources.last_rows(request) {
            let batch = copy_strings(&batch?);
            bytes += batch.get_array_memory_size();
            series += batch.num_rows();
            if bytes > max_bytes || series > max_series {
                return Ok(None);
            }
            batches.push(batch);
        }

        let rows = concat_batches(&projected_schema(table, &columns), &batches)
            .expect("batches of one table have one schema");
        let tags = KeyColumns::for_table(table);
        let keys = SeriesRuns::with_keys(&rows, tags);
        Ok(Some(TableLastCache {
            database: table.database,
            columns,
            rows,
            keys,
            tags,
        }))
    }

    /// Returns the number of series.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns whether the rows have [masks](crate::field_masks).
    pub(crate) fn has_masks(&self) -> bool {
        self.columns.last() == Some(&MASK_COLUMN)
    }

    /// Returns the number of series that pass the filter on the routing tag.
    pub(crate) fn count_device_series(&self, filter: &KeyFilter<'_>) -> usize {
        filter.count_device_keys(self.len(), |i| self.keys.key(i))
    }

    /// Returns whether `predicate` matches a cached row, or may give its series an earlier value of
    /// a field that the mask does not have.
    pub(crate) fn is_changed_by(&self, predicate: &DeletePredicate) -> bool {
        let times = self
            .rows
            .column(0)
            .as_primitive::<TimestampNanosecondType>()
            .values();
        let condition = &predicate.condition;
        let bounds = condition.time_bounds();
        let keys = &self.keys;

        // A row that has the field needs no bit for it.
        let updated = predicate.update.iter().flat_map(FieldUpdate::fields);
        let updated: Vec<Option<usize>> = updated
            .filter(|_| self.has_masks())
            .map(|id| {
                self.columns
                    .iter()
                    .position(|c| *c == ScanColumn::Column(id))
            })
            .collect();
        let lacks_updated_field = |i: usize| {
            let mut columns = updated.iter();
            columns.any(|index| index.is_none_or(|index| self.rows.column(index).is_null(i)))
        };
        let is_match = |i: usize| {
            if lacks_updated_field(i) {
                !condition.times(keys.key(i)).is_empty()
            } else {
                bounds.contains(&times[i]) && condition.times(keys.key(i)).contains(times[i])
            }
        };
        (0..keys.len()).step_by(BLOCK_SERIES).any(|start| {
            let end = keys.len().min(start + BLOCK_SERIES);
            condition.may_match_keys(keys.key(start), keys.key(end - 1))
                && (start..end).any(is_match)
        })
    }

    /// Returns the cache without the series whose flushed rows all meet `condition`. Returns `None`
    /// if an earlier row, which only the files have, may replace a cached one.
    pub(crate) fn without_deleted(&self, condition: &Condition) -> Option<TableLastCache> {
        let times = self
            .rows
            .column(0)
            .as_primitive::<TimestampNanosecondType>();

        let mut remaining = Vec::new();
        for (i, &time) in times.values().iter().enumerate() {
            let deleted = condition.times(self.keys.key(i));
            if !deleted.contains(time) {
                remaining.push(i as u32);
            } else if !deleted.covers(&(i64::MIN..=time)) {
                return None;
            }
        }

        let rows = take_record_batch(&self.rows, &UInt32Array::from(remaining))
            .expect("indices are in range");
        // Release the strings of the deleted rows.
        let rows = copy_strings(&rows);

        Some(TableLastCache {
            database: self.database,
            columns: self.columns.clone(),
            keys: SeriesRuns::with_keys(&rows, self.tags),
            rows,
            tags: self.tags,
        })
    }

    /// Returns the time of the latest row of the series with this key, if it is cached.
    pub(crate) fn newest_time(&self, key: &[u8]) -> Option<i64> {
        let times = self
            .rows
            .column(0)
            .as_primitive::<TimestampNanosecondType>();
        let mut low = 0;
        let mut high = self.keys.len();
        while low < high {
            let middle = low + (high - low) / 2;
            match self.keys.key(middle).cmp(key) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Some(times.value(middle)),
                Ordering::Greater => high = middle,
            }
        }
        None
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.rows.get_array_memory_size() + self.keys.bytes()
    }

    /// Returns the projected rows that match the request's tag filters and are not before its start
    /// time. The end time is ignored.
    pub(crate) fn read(&self, request: &ScanRequest) -> BatchIter {
        let has_floats = |id: ColumnId| {
            let index = self
                .columns
                .iter()
                .position(|c| *c == ScanColumn::Column(id));
            index.is_some_and(|i| *self.rows.schema_ref().field(i).data_type() == DataType::Float64)
        };
        if let Err(error) = request.ensure_not_widened(has_floats) {
            return Box::new(std::iter::once(Err(error)));
        }

        let filter = KeyFilter::new(request);
        let start = *request.times.start();
        let times = self
            .rows
            .column(0)
            .as_primitive::<TimestampNanosecondType>()
            .values();
        let is_selected = |i: &usize| times[*i] >= start && filter.matches(self.keys.key(*i));
        let keys = &self.keys;
        let selected: Vec<u32> = (0..keys.len())
            .step_by(BLOCK_SERIES)
            .map(|first| first..keys.len().min(first + BLOCK_SERIES))
            .filter(|block| filter.may_match_range(keys.key(block.start), keys.key(block.end - 1)))
            .flatten()
            .filter(is_selected)
            .map(|i| i as u32)
            .collect();

        let rows = if selected.len() == self.keys.len() {
            self.rows.clone()
        } else {
            take_record_batch(&self.rows, &UInt32Array::from(selected))
                .expect("indices are in range")
        };

        let schema = projected_schema(&request.table, &request.projection);
        // `None` marks a column added after the rows were cached. Its null arrays are allocated in
        // small batches.
        let column_indices: Vec<Option<usize>> = request
            .projection
            .iter()
            .map(|column| self.columns.iter().position(|c| c == column))
            .collect();
        let batch_size = rows_per_batch(
            (column_indices
                .iter()
                .filter(|index| index.is_none())
                .count()
                * VALUE_BYTES) as u64,
            usize::MAX,
        );

        Box::new((0..rows.num_rows()).step_by(batch_size).map(move |start| {
            let len = batch_size.min(rows.num_rows() - start);
            let columns = column_indices
                .iter()
                .zip(schema.fields())
                .map(|(index, field)| match index {
                    Some(i) => widen_to(rows.column(*i).slice(start, len), field.data_type()),
                    None => new_null_array(field.data_type(), len),
                });
            Ok(RecordBatch::try_new(schema.clone(), columns.collect())
                .expect("the columns have the requested types"))
        }))
    }
}

/// Sorted rows in the merge layout, which include the latest row of each series.
#[derive(Default)]
pub(crate) struct LatestSources {
    /// The sources in write order.
    pub(crate) rows: Vec<BatchIter>,
    pub(crate) corrections: Arc<MaskCorrections>,
}

impl From<Vec<BatchIter>> for LatestSources {
    fn from(rows: Vec<BatchIter>) -> LatestSources {
        let corrections = Arc::default();
        LatestSources { rows, corrections }
    }
}

impl LatestSources {
    /// Merges the sources, which were opened with `request`, and returns the last row of each series.
    pub(crate) fn last_rows(self, request: &ScanRequest) -> BatchIter {
        let columns = &request.projection;
        let tags = KeyColumns::for_table(&request.table);
        let rows = LastRowIter {
            rows: merge(
                &request.table,
                columns,
                columns,
                self.rows,
                request.batch_rows,
            ),
            tags,
            masked_fields: request.masked_fields(),
            pending: None,
            finished: false,
        };
        if rows.masked_fields.is_none() {
            return Box::new(rows);
        }
        let corrections = self.corrections;
        Box::new(rows.map(move |batch| Ok(corrections.apply(batch?, tags))))
    }
}

struct LastRowIter {
    rows: BatchIter,
    tags: KeyColumns,
    /// See [`ScanRequest::masked_fields`].
    masked_fields: Option<Vec<(usize, ColumnId)>>,
    /// The last row seen so far. The next batch may continue its series.
    pending: Option<RecordBatch>,
    finished: bool,
}

impl LastRowIter {
    fn process_batch(&mut self, batch: RecordBatch) -> RecordBatch {
        let batch = match self.pending.take() {
            Some(pending) => concat_batches(&batch.schema(), [&pending, &batch])
                .expect("batches of one read have one schema"),
            None => batch,
        };
        let runs = SeriesRuns::new(&batch, self.tags);
        let mut last_rows = batch.clone();
        if runs.len() < batch.num_rows() {
            let ends = (0..runs.len()).map(|run| runs.end(run) as u32 - 1);
            last_rows = take_record_batch(&batch, &UInt32Array::from_iter_values(ends))
                .expect("indices are in range");
            if let Some(fields) = &self.masked_fields {
                last_rows = replace_masks(&last_rows, masks_of_last_rows(&batch, &runs, fields));
            }
        }

        // Copy the row, or it would retain the buffers of this and all earlier batches.
        let last = runs.len() - 1;
        let pending = take_record_batch(&last_rows, &UInt32Array::from(vec![last as u32]));
        self.pending = Some(compact_batch(pending.expect("indices are in range")));
        last_rows.slice(0, last)
    }
}

impl Iterator for LastRowIter {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.finished {
            match self.rows.next() {
                Some(Ok(batch)) if batch.num_rows() == 0 => {}
                Some(Ok(batch)) => {
                    let completed = self.process_batch(batch);
                    if completed.num_rows() > 0 {
                        return Some(Ok(completed));
                    }
                }
                Some(Err(error)) => {
                    self.finished = true;
                    self.pending = None;
                    return Some(Err(error));
                }
                None => self.finished = true,
            }
        }
        self.pending.take().map(Ok)
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::{StringViewArray, TimestampNanosecondArray};
    use model::schema::NewColumn;
    use model::{DatabaseId, TableSchema};

    use super::*;

    #[test]
    fn pending_row_does_not_retain_earlier_string_buffers() {
        let mut table = TableSchema::new(TableId(1), DatabaseId(1), "phone".into());
        table
            .add(
                &NewColumn {
                    name: "device_id".into(),
                    field: None,
                },
                "device_id",
                10,
            )
            .unwrap();
        let request = ScanRequest::full_table(&Arc::new(table), 1024);
        let schema = projected_schema(&request.table, &request.projection);
        let batch = move |i: i64| -> Result<RecordBatch> {
            let devices = [i, i + 1].map(|device| format!("longer than a view, {device}"));
            let columns: Vec<arrow::array::ArrayRef> = vec![
                Arc::new(TimestampNanosecondArray::from(vec![i, i])),
                Arc::new(StringViewArray::from_iter_values(devices)),
            ];
            Ok(RecordBatch::try_new(schema.clone(), columns).unwrap())
        };
        let rows: BatchIter = Box::new((0..9).map(batch));
        let newest: Vec<RecordBatch> = LatestSources::from(vec![rows])
            .last_rows(&request)
            .map(|batch| batch.unwrap())
            .collect();
        assert_eq!(newest.iter().map(RecordBatch::num_rows).sum::<usize>(), 10);
        // One buffer for the pending row and one for the batch.
        assert!(
            newest
                .iter()
                .all(|batch| batch.column(1).as_string_view().data_buffers().len() <= 2)
        );
    }
}
