//! Reads the rows of a table snapshot in arrival order, for scans that need no order.
//!
//! The caller names the rows to skip, so that none of the others has two versions. Nothing is sorted
//! or gathered: times and fields are copied from the chunks, and tags are looked up by series id.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use arrow::array::{
    ArrayRef, BooleanArray, BooleanBufferBuilder, PrimitiveArray, RecordBatch, RecordBatchOptions,
    StringViewArray, StringViewBuilder, TimestampNanosecondArray, UInt32Array, new_null_array,
};
use arrow::buffer::{BooleanBuffer, Buffer, NullBuffer};
use arrow::compute::{FilterBuilder, take};
use arrow::datatypes::{
    ArrowPrimitiveType, DataType, Float64Type, Int64Type, SchemaRef, UInt64Type,
};
use arrow_util::batch_size::{compact_strings, rows_per_batch};
use model::point::KeyTags;
use model::{Bitmap, ColumnId, ColumnKind, Values};

use super::chunk::Chunk;
use super::{TableRows, series_index};
use crate::Result;
use crate::row_set::RowSet;
use crate::scan_request::{BatchIter, ScanColumn, ScanRequest, projected_schema, widen_to};

/// A scan of a table snapshot whose parts can be read concurrently.
pub(crate) struct UnsortedScan {
    table: Arc<TableRows>,
    skipped: RowSet,
    request: ScanRequest,
    schema: SchemaRef,
    /// Computed by the first part that needs it.
    series: OnceLock<SeriesColumns>,
}

/// The data that a scan needs of each series, indexed by series id.
struct SeriesColumns {
    /// Whether the series matches the tag filters; `None` if there are none.
    is_selected: Option<Vec<bool>>,
    /// The first visible time; `None` if the request hides no earlier rows.
    starts: Option<Vec<i64>>,
    /// The values of each output column that is a tag. Equal strings have identical views.
    tags: Vec<Option<StringViewArray>>,
}

impl UnsortedScan {
    /// Prepares a scan of `table`, which must have no duplicate rows outside `skipped`.
    ///
    /// # Errors
    ///
    /// [`Error::StaleSchema`](crate::Error::StaleSchema) if a projected column has been widened.
    pub(crate) fn new(
        table: Arc<TableRows>,
        skipped: RowSet,
        request: &ScanRequest,
    ) -> Result<Arc<UnsortedScan>> {
        request.ensure_not_widened(|id| table.has_floats(id))?;
        Ok(Arc::new(UnsortedScan {
            table,
            skipped,
            request: request.clone(),
            schema: projected_schema(&request.table, &request.projection),
            series: OnceLock::new(),
        }))
    }

    /// Reads part `index` of `count`. Together the parts return each matching row once.
    pub(crate) fn read_part(self: Arc<Self>, index: usize, count: usize) -> BatchIter {
        let mut batches = Vec::new();
        for (number, chunk) in self.table.chunks.iter().enumerate() {
            let request = &self.request;
            if number % count == index && request.overlaps_time(chunk.min_time(), chunk.max_time())
            {
                let rows = chunk.rows();
                let row_bytes = chunk.bytes() / rows.max(1) + self.schema.fields().len() * 16;
                let step = rows_per_batch(row_bytes as u64, request.batch_rows);
                let starts = (0..rows).step_by(step);
                batches.extend(starts.map(|start| (number, start..rows.min(start + step))));
            }
        }
        let batches = batches.into_iter();
        Box::new(batches.filter_map(move |(chunk, rows)| self.read_rows(chunk, rows).map(Ok)))
    }

    fn series_columns(&self) -> SeriesColumns {
        let is_selected = self.table.selected_series(&self.request);
        let values_of = |position: u16| {
            let series = self.table.series;
            let mut values = StringViewBuilder::with_capacity(series);
            // The routing tag differs between most series.
            if position > 0 {
                values = values.with_deduplicate_strings();
            }
            for id in 0..series {
                let mut tags = KeyTags::new(series_index::key(&self.table.keys, id as u32));
                let tag = tags.nth(usize::from(position));
                values.append_option(tag.and_then(|tag| tag.expect("series keys are well formed")));
            }
            values.finish()
        };

        let tag_of = |column: &ScanColumn| match *column {
            ScanColumn::Column(id) => match self.request.table.column_by_id(id)?.kind {
                ColumnKind::Tag { position } => Some(values_of(position)),
                ColumnKind::Field(_) => None,
            },
            ScanColumn::Time => None,
        };

        SeriesColumns {
            is_selected,
            starts: self.table.series_starts(&self.request),
            tags: self.request.projection.iter().map(tag_of).collect(),
        }
    }

    /// Returns the matching ones of `rows` of chunk `number`, or `None` if there are none.
    fn read_rows(&self, number: usize, rows: Range<usize>) -> Option<RecordBatch> {
        let chunk = &self.table.chunks[number];
        let series = self.series.get_or_init(|| self.series_columns());
        let passes = self.evaluate_filters(chunk, rows.clone(), series);
        let passes = self.without_skipped(passes, chunk.positions(number).start + rows.start);
        let count = passes.count_set_bits();
        if count == 0 {
            return None;
        }

        let filter = (count < rows.len()).then(|| {
            let passes = BooleanArray::new(passes, None);
            FilterBuilder::new(&passes).optimize().build()
        });
        let keep = |values: ArrayRef| match &filter {
            Some(filter) => filter
                .filter(values.as_ref())
                .expect("the filter has one bit per row"),
            None => values,
        };

        let mut series_ids: Option<ArrayRef> = None;
        let mut columns = Vec::with_capacity(series.tags.len());
        for (i, column) in self.request.projection.iter().enumerate() {
            let values = match (*column, &series.tags[i]) {
                (_, Some(tag)) => {
                    let ids = series_ids.get_or_insert_with(|| {
                        keep(Arc::new(UInt32Array::from(
                            chunk.series()[rows.clone()].to_vec(),
                        )))
                    });
                    take(tag, ids.as_ref(), None).expect("every series has a value")
                }
                (ScanColumn::Time, None) => {
                    let times = chunk.times()[rows.clone()].to_vec();
                    keep(Arc::new(TimestampNanosecondArray::from(times)))
                }
                (ScanColumn::Column(id), None) => {
                    let data_type = self.schema.field(i).data_type();
                    keep(field_array(chunk, id, rows.clone(), data_type))
                }
            };
            columns.push(compact_strings(values));
        }

        let options = RecordBatchOptions::new().with_row_count(Some(count));
        let batch = RecordBatch::try_new_with_options(self.schema.clone(), columns, &options);
        Some(batch.expect("the columns match the schema"))
    }

    /// Clears the bits of skipped rows in `passes`, whose first bit is that of position `start`.
    fn without_skipped(&self, passes: BooleanBuffer, start: usize) -> BooleanBuffer {
        let mut skipped = self.skipped.within(start..start + passes.len()).peekable();
        if skipped.peek().is_none() {
            return passes;
        }
        let mut kept = BooleanBufferBuilder::new(passes.len());
        kept.append_buffer(&passes);
        skipped
            .flatten()
            .for_each(|position| kept.set_bit(position - start, false));
        kept.finish()
    }

    /// Returns whether each of `rows` passes the request's filters.
    fn evaluate_filters(
        &self,
        chunk: &Chunk,
        rows: Range<usize>,
        series: &SeriesColumns,
    ) -> BooleanBuffer {
        let first = *self.request.times.start();
        let last = *self.request.times.end();
        let times = &chunk.times()[rows.clone()];
        let mut passes = if first <= chunk.min_time() && chunk.max_time() <= last {
            BooleanBuffer::new_set(times.len())
        } else {
            BooleanBuffer::collect_bool(times.len(), |i| (first <= times[i]) & (times[i] <= last))
        };
        if let Some(is_selected) = &series.is_selected {
            let ids = &chunk.series()[rows.clone()];
            passes =
                &passes & &BooleanBuffer::collect_bool(ids.len(), |i| is_selected[ids[i] as usize]);
        }
        if let Some(starts) = &series.starts {
            let ids = &chunk.series()[rows.clone()];
            let is_visible = |i: usize| times[i] >= starts[ids[i] as usize];
            passes = &passes & &BooleanBuffer::collect_bool(ids.len(), is_visible);
        }
        for filter in &self.request.fields {
            let values = field_array(chunk, filter.column, rows.clone(), &DataType::Float64);
            passes = &passes & &filter.select(values.as_ref());
        }
        passes
    }
}

/// Copies `rows` of a field. The result has the stored type, except that integers become floats if
/// `data_type` is one, and that a field which the chunk lacks has `data_type`.
fn field_array(chunk: &Chunk, id: ColumnId, rows: Range<usize>, data_type: &DataType) -> ArrayRef {
    let Some(column) = chunk.column(id).filter(|c| rows.start < c.values.len()) else {
        return new_null_array(data_type, rows.len());
    };

    // The rows after the end of the column are null.
    let len = rows.len();
    let stored = rows.start..rows.end.min(column.values.len());
    let nulls = match &column.valid {
        Some(valid) => Some(copy_bits(valid, stored.clone(), len)),
        None if stored.len() < len => Some(BooleanBuffer::collect_bool(len, |i| i < stored.len())),
        None => None,
    };
    let nulls = nulls.map(NullBuffer::new).filter(|n| n.null_count() > 0);

    let array: ArrayRef = match &column.values {
        Values::F64(values) => copy_numbers::<Float64Type>(values, stored, len, nulls),
        Values::I64(values) => copy_numbers::<Int64Type>(values, stored, len, nulls),
        Values::U64(values) => copy_numbers::<UInt64Type>(values, stored, len, nulls),
        Values::Bool(bits) => Arc::new(BooleanArray::new(copy_bits(bits, stored, len), nulls)),
        Values::Str(strings) => {
            let value =
                |row: usize| (row < stored.end && column.is_valid(row)).then(|| strings.get(row));
            Arc::new(rows.map(value).collect::<StringViewArray>())
        }
    };
    widen_to(array, data_type)
}

/// Copies the `stored` rows of `values`, and pads them to `len` rows.
fn copy_numbers<T: ArrowPrimitiveType>(
    values: &[T::Native],
    stored: Range<usize>,
    len: usize,
    nulls: Option<NullBuffer>,
) -> ArrayRef {
    let mut copy = Vec::with_capacity(len);
    copy.extend_from_slice(&values[stored]);
    copy.resize(len, T::Native::default());
    Arc::new(PrimitiveArray::<T>::new(copy.into(), nulls))
}

/// Copies the `stored` rows of `bits`, and pads them with `false` to `len` rows.
fn copy_bits(bits: &Bitmap, stored: Range<usize>, len: usize) -> BooleanBuffer {
    let mut copy = Bitmap::default();
    copy.extend_range(bits, stored.start, stored.end);
    copy.extend(len - stored.len(), false);
    let words: Vec<u64> = copy.words().iter().map(|word| word.to_le()).collect();
    BooleanBuffer::new(Buffer::from_vec(words), 0, len)
}
