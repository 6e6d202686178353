//! Tag columns as runs: Arrow `RunEndEncoded` arrays of string views, with `Int32` ends.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, Int32Array, RecordBatch, RunArray, StringViewArray, StringViewBuilder,
};
use arrow::datatypes::{DataType, Field, FieldRef, Int32Type, Schema, SchemaRef};
use model::TableSchema;

use super::SeriesRuns;
use crate::scan_request::{BatchIter, RunColumns, ScanColumn, projected_schema};

/// The runs of a tag column. Adjacent ones have different values.
#[derive(Clone, Copy)]
pub(crate) struct TagRuns<'a> {
    /// The end offset of each run.
    pub(crate) ends: &'a [i32],
    pub(crate) values: &'a StringViewArray,
}

impl<'a> TagRuns<'a> {
    /// Returns the runs of `column`, if it is encoded as runs. It must not be a slice.
    pub(crate) fn of(column: &'a dyn Array) -> Option<TagRuns<'a>> {
        let runs = column.as_run_opt::<Int32Type>()?;
        debug_assert_eq!(runs.run_ends().max_value(), runs.len());
        Some(TagRuns {
            ends: runs.run_ends().values(),
            values: runs.values().as_string_view(),
        })
    }

    pub(crate) fn value(self, run: usize) -> Option<&'a str> {
        self.values.is_valid(run).then(|| self.values.value(run))
    }
}

/// Builds a tag column from runs. Adjacent runs of one value are joined.
#[derive(Default)]
pub(crate) struct TagRunsBuilder<'a> {
    ends: Vec<i32>,
    values: Vec<Option<&'a str>>,
}

impl<'a> TagRunsBuilder<'a> {
    /// Appends `rows` rows, at least one, that have `value`.
    pub(crate) fn push(&mut self, value: Option<&'a str>, rows: usize) {
        match self.ends.last_mut() {
            Some(end)
                if self
                    .values
                    .last()
                    .is_some_and(|last| is_equal(*last, value)) =>
            {
                *end += rows as i32
            }
            _ => self.push_other(value, rows),
        }
    }

    /// Appends runs of which no two adjacent ones have the same value.
    pub(crate) fn push_all(&mut self, mut runs: impl Iterator<Item = (Option<&'a str>, usize)>) {
        if let Some((value, rows)) = runs.next() {
            self.push(value, rows);
        }
        runs.for_each(|(value, rows)| self.push_other(value, rows));
    }

    fn push_other(&mut self, value: Option<&'a str>, rows: usize) {
        let start = self.ends.last().copied().unwrap_or(0);
        self.ends.push(start + rows as i32);
        self.values.push(value);
    }

    /// Appends `rows` of `source`. `run` is the run of `source` that was appended last, and is updated.
    pub(crate) fn extend(&mut self, source: TagRuns<'a>, mut rows: Range<usize>, run: &mut usize) {
        let is_before = |end: &i32| *end as usize <= rows.start;
        let is_first = |run: usize| {
            (run == 0 || is_before(&source.ends[run - 1])) && !is_before(&source.ends[run])
        };
        // A merge mostly continues in the same run or the next.
        *run = (*run..source.ends.len())
            .take(2)
            .find(|run| is_first(*run))
            .unwrap_or_else(|| source.ends.partition_point(is_before));

        self.push_all(std::iter::from_fn(|| {
            if rows.is_empty() {
                return None;
            }
            *run += usize::from(rows.start == source.ends[*run] as usize);
            let start = rows.start;
            rows.start = rows.end.min(source.ends[*run] as usize);
            Some((source.value(*run), rows.start - start))
        }));
    }

    /// Returns the column as runs.
    pub(crate) fn encode(self) -> ArrayRef {
        run_array(self.ends, &StringViewArray::from(self.values))
    }

    /// Returns the column with a view for each row. The rows of a run get identical views, which
    /// lets consumers find the runs cheaply.
    pub(crate) fn expand(self) -> ArrayRef {
        let rows = self.ends.last().map_or(0, |end| *end as usize);
        let mut strings = StringViewBuilder::with_capacity(rows);
        let mut start = 0;
        for (value, end) in self.values.into_iter().zip(self.ends) {
            match value {
                Some(value) => strings
                    .try_append_value_n(value, (end - start) as usize)
                    .expect("a tag is shorter than 4 GiB"),
                None => (start..end).for_each(|_| strings.append_null()),
            }
            start = end;
        }
        Arc::new(strings.finish())
    }
}

/// Compares two tag values. They are often the same string, or differ in their last byte.
fn is_equal(a: Option<&str>, b: Option<&str>) -> bool {
    match a.zip(b) {
        Some((a, b)) => {
            std::ptr::eq(a, b) || (a.as_bytes().last() == b.as_bytes().last() && a == b)
        }
        None => a == b,
    }
}

/// Returns the array in which each of `values` repeats up to the row at the same index of `ends`.
pub(crate) fn run_array(ends: Vec<i32>, values: &dyn Array) -> ArrayRef {
    let runs = RunArray::try_new(&Int32Array::from(ends), values);
    Arc::new(runs.expect("the runs have rows, and one value each"))
}

/// Returns the field of a [`run_array`] with the values of `field`.
pub(crate) fn run_field(field: &Field) -> FieldRef {
    let ends = Field::new("run_ends", DataType::Int32, false);
    let values = Field::new("values", field.data_type().clone(), true);
    let encoded = DataType::RunEndEncoded(ends.into(), values.into());
    Arc::new(Field::new(field.name(), encoded, true))
}

/// Returns the schema of `columns`, with the tags as runs if `runs` permits that.
pub(crate) fn output_schema(
    table: &TableSchema,
    columns: &[ScanColumn],
    runs: RunColumns,
) -> SchemaRef {
    let schema = projected_schema(table, columns);
    if runs == RunColumns::None {
        return schema;
    }

    let tags = table.tags();
    let encode = |(column, field): (&ScanColumn, &FieldRef)| {
        if tags.iter().any(|tag| ScanColumn::Column(tag.id) == *column) {
            run_field(field)
        } else {
            field.clone()
        }
    };
    let fields = columns.iter().zip(schema.fields()).map(encode);
    Arc::new(Schema::new(fields.collect::<Vec<_>>()))
}

/// Converts the batches of `rows` to `schema`, whose tags [are runs](output_schema). Only
/// files return runs by themselves.
pub(crate) fn encode_tags(rows: BatchIter, schema: SchemaRef) -> BatchIter {
    let encode = move |batch: RecordBatch| {
        let is_encoded =
            |(column, field): (&ArrayRef, &FieldRef)| column.data_type() == field.data_type();
        let columns = || batch.columns().iter().zip(schema.fields());
        if batch.num_rows() == 0 || columns().all(is_encoded) {
            return batch;
        }

        let columns = columns().map(|(column, field)| {
            if is_encoded((column, field)) {
                column.clone()
            } else {
                find_runs(column.as_string_view())
            }
        });
        RecordBatch::try_new(schema.clone(), columns.collect()).expect("only the tags differ")
    };
    Box::new(rows.map(move |batch| batch.map(&encode)))
}

fn find_runs(tag: &StringViewArray) -> ArrayRef {
    let runs = SeriesRuns::from_columns(&[tag], tag.len());
    let mut builder = TagRunsBuilder::default();
    for run in 0..runs.len() {
        let row = runs.start(run);
        builder.push(
            tag.is_valid(row).then(|| tag.value(row)),
            runs.end(run) - row,
        );
    }
    builder.encode()
}
