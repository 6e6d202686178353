//! The values of sorted rows, batch by batch.

use std::cell::OnceCell;
use std::sync::Arc;

use arrow::array::{
    ArrayRef, BooleanArray, PrimitiveArray, RecordBatch, RecordBatchOptions, StringViewArray, StringViewBuilder, TimestampNanosecondArray,
    UInt32Array, new_null_array,
};
use arrow::buffer::{BooleanBuffer, NullBuffer, ScalarBuffer};
use arrow::compute::take;
use arrow::datatypes::{ArrowPrimitiveType, Float64Type, Int64Type, SchemaRef, UInt64Type};
use model::point::KeyTags;
use model::{ColumnKind, ColumnType, FieldColumn, Values};

use super::Sorted;
use super::picked::Picked;
use crate::Result;
use crate::batch_bytes::batch_rows;
use crate::memtable::chunk::RowAddress;
use crate::memtable::series;
use crate::scan::{Rows, ScanColumn, ScanRequest, schema_of};

impl Sorted {
    /// The request's columns of the rows.
    pub(crate) fn read(self, request: &ScanRequest) -> Rows {
        let schema = schema_of(&request.table, &request.projection);
        let columns: Vec<Source> = request.projection.iter().map(|c| self.column(request, *c)).collect();
        let mut tags: Vec<u16> =
            columns.iter().filter_map(|c| if let Source::Tag(position) = c { Some(*position) } else { None }).collect();
        tags.sort_unstable();
        tags.dedup();
        // A tag that a row lacks takes nothing here, and a view of its own in a batch.
        let row_bytes = self.table.bytes / self.table.rows.max(1) + tags.len() * size_of::<u128>();
        let batch_rows = batch_rows(row_bytes as u64, request.batch_rows);
        Box::new(SortedRows { sorted: self, schema, columns, tags, batch_rows, at: 0, run: 0 })
    }

    fn column(&self, request: &ScanRequest, column: ScanColumn) -> Source {
        let ScanColumn::Column(id) = column else { return Source::Time };
        match request.table.column_by_id(id).expect("a request names columns of its own table").kind {
            ColumnKind::Field(kind) => Source::Field(self.table.chunks.iter().map(|chunk| chunk.place_of(id)).collect(), kind),
            ColumnKind::Tag { position } => Source::Tag(position),
        }
    }
}

/// What an output column is made from.
#[derive(Debug)]
enum Source {
    Time,
    /// Its position in a series key.
    Tag(u16),
    /// Its place among the columns of each chunk.
    Field(Vec<Option<u16>>, ColumnType),
}

/// The batches of one read.
struct SortedRows {
    sorted: Sorted,
    schema: SchemaRef,
    columns: Vec<Source>,
    /// The positions of the tags among them, in order.
    tags: Vec<u16>,
    batch_rows: usize,
    /// The next identity.
    at: usize,
    /// The run that it lies in.
    run: usize,
}

impl SortedRows {
    /// Where in `rows` the versions of identity `i` lie.
    fn versions(&self, i: usize) -> std::ops::Range<usize> {
        match &self.sorted.identities {
            None => i..i + 1,
            Some(ends) => (if i == 0 { 0 } else { ends[i - 1] as usize })..ends[i] as usize,
        }
    }

    fn batch(&mut self, end: usize) -> RecordBatch {
        let (start, rows) = (self.at, end - self.at);
        let first_run = self.run;
        let runs = self.run_of_each(start, end);
        let tags = self.tags_of(first_run..first_run + runs.values().last().map_or(0, |last| *last as usize + 1));
        let newest = OnceCell::new();
        let columns: Vec<ArrayRef> = self
            .columns
            .iter()
            .map(|column| match column {
                Source::Time => {
                    let times: Vec<i64> = match &self.sorted.identities {
                        None => self.sorted.times[start..end].to_vec(),
                        Some(_) => (start..end).map(|i| self.sorted.times[self.versions(i).start]).collect(),
                    };
                    Arc::new(TimestampNanosecondArray::new(times.into(), None)) as ArrayRef
                }
                Source::Tag(position) => {
                    let values = &tags[self.tags.binary_search(position).expect("it is among them")];
                    take(values, &runs, None).expect("every run has a value")
                }
                Source::Field(places, kind) => self.field(places, *kind, start..end, &newest),
            })
            .collect();
        self.at = end;
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        RecordBatch::try_new_with_options(self.schema.clone(), columns, &options).expect("columns are as the schema says")
    }

    /// Each tag's value in each of these runs; a key is read once for all its tags.
    fn tags_of(&self, runs: std::ops::Range<usize>) -> Vec<StringViewArray> {
        let mut columns: Vec<StringViewBuilder> = self.tags.iter().map(|_| StringViewBuilder::with_capacity(runs.len())).collect();
        for &(series, _) in &self.sorted.runs[runs] {
            let (mut tags, mut next) = (KeyTags::new(series::key(&self.sorted.table.keys, series)), 0);
            for (column, &position) in columns.iter_mut().zip(&self.tags) {
                column.append_option(tags.nth(usize::from(position - next)).and_then(|tag| tag.expect("keys are whole")));
                next = position + 1;
            }
        }
        columns.iter_mut().map(StringViewBuilder::finish).collect()
    }

    /// The run that each identity lies in, counted from that of the first.
    fn run_of_each(&mut self, start: usize, end: usize) -> UInt32Array {
        if self.tags.is_empty() {
            return UInt32Array::from(Vec::<u32>::new());
        }
        let mut runs = Vec::with_capacity(end - start);
        let (first, mut i) = (self.run, start);
        while i < end {
            let run_end = self.sorted.runs[self.run].1;
            // The identity after the run's last.
            let until = match &self.sorted.identities {
                None => run_end as usize,
                Some(ends) => i + ends[i..].partition_point(|&e| e <= run_end),
            };
            let stop = until.min(end);
            runs.resize(runs.len() + stop - i, (self.run - first) as u32);
            i = stop;
            if stop == until {
                self.run += 1;
            }
        }
        UInt32Array::new(runs.into(), None)
    }

    /// A field of these identities. `newest` keeps their newest versions for all fields that are taken from these.
    fn field(&self, places: &[Option<u16>], kind: ColumnType, identities: std::ops::Range<usize>, newest: &OnceCell<Picked>) -> ArrayRef {
        let chunks = &self.sorted.table.chunks;
        let parts: Vec<Option<&FieldColumn>> =
            chunks.iter().zip(places).map(|(chunk, place)| place.map(|at| chunk.column_at(at))).collect();
        // Devices mostly send all their fields: then nothing is asked row by row.
        let whole = (chunks.iter().zip(&parts)).all(|(c, part)| part.is_some_and(|p| p.valid.is_none() && p.values.len() == c.rows()));
        let newest_of = |i| self.sorted.rows[self.versions(i).end - 1];
        let best_of = |i| self.sorted.rows[self.versions(i)].iter().rev().copied().find(|&row| has_value(&parts, row));
        let of_this_field;
        let picked = if whole || self.sorted.identities.is_none() {
            newest.get_or_init(|| Picked::new(identities.map(newest_of).collect(), chunks.len()))
        } else {
            of_this_field = Picked::new(identities.map(|i| best_of(i).unwrap_or_else(|| newest_of(i))).collect(), chunks.len());
            &of_this_field
        };
        let rows = picked.rows();
        let nulls = if whole { None } else { validity(&parts, rows) };
        match kind {
            ColumnType::F64 => primitive::<Float64Type>(&parts, picked, nulls, |v| match v {
                Values::F64(v) => v,
                _ => unreachable!("a column keeps its type"),
            }),
            ColumnType::I64 => primitive::<Int64Type>(&parts, picked, nulls, |v| match v {
                Values::I64(v) => v,
                _ => unreachable!("a column keeps its type"),
            }),
            ColumnType::U64 => primitive::<UInt64Type>(&parts, picked, nulls, |v| match v {
                Values::U64(v) => v,
                _ => unreachable!("a column keeps its type"),
            }),
            ColumnType::Bool => {
                let bits = BooleanBuffer::collect_bool(rows.len(), |i| match parts[rows[i].chunk()].map(|c| &c.values) {
                    Some(Values::Bool(bits)) => rows[i].row() < bits.len() && bits.get(rows[i].row()),
                    _ => false,
                });
                Arc::new(BooleanArray::new(bits, nulls))
            }
            ColumnType::Str => {
                let mut out = StringViewBuilder::with_capacity(rows.len());
                for &row in rows {
                    match parts[row.chunk()] {
                        Some(FieldColumn { values: Values::Str(texts), .. }) if whole || has_value(&parts, row) => {
                            out.append_value(texts.get(row.row()))
                        }
                        _ => out.append_null(),
                    }
                }
                Arc::new(out.finish())
            }
        }
    }
}

#[inline]
fn has_value(parts: &[Option<&FieldColumn>], row: RowAddress) -> bool {
    parts[row.chunk()].is_some_and(|c| row.row() < c.values.len() && c.is_valid(row.row()))
}

/// Which of the rows have a value; `None` where all have.
fn validity(parts: &[Option<&FieldColumn>], rows: &[RowAddress]) -> Option<NullBuffer> {
    let nulls = NullBuffer::new(BooleanBuffer::collect_bool(rows.len(), |i| has_value(parts, rows[i])));
    (nulls.null_count() > 0).then_some(nulls)
}

fn primitive<T: ArrowPrimitiveType>(
    parts: &[Option<&FieldColumn>],
    picked: &Picked,
    nulls: Option<NullBuffer>,
    slice: impl Fn(&Values) -> &[T::Native],
) -> ArrayRef {
    if parts.iter().all(Option::is_none) {
        return new_null_array(&T::DATA_TYPE, picked.rows().len());
    }
    let values = picked.values(parts.iter().map(|c| c.map_or(&[] as &[T::Native], |c| slice(&c.values))));
    Arc::new(PrimitiveArray::<T>::new(ScalarBuffer::from(values), nulls))
}

impl Iterator for SortedRows {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        let left = self.sorted.len() - self.at;
        (left > 0).then(|| Ok(self.batch(self.at + left.min(self.batch_rows))))
    }
}
