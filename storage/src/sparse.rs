//! Columns of wide tables in a form in which nulls take no memory.
//!
//! Arrow gives every row of a column a slot, whether or not it has a value. A page of each of 4,000
//! fields would take 500 MiB, even if every row has one field. The readers and writers of
//! [wide](crate::memory::is_wide) tables therefore keep only the values, and expand them per batch.

use std::ops::Range;

use arrow::array::{
    Array, ArrayData, ArrayRef, AsArray, BooleanArray, MutableArrayData, make_array,
    new_empty_array, new_null_array,
};
use arrow::compute::{concat, filter};
use arrow::datatypes::DataType;
use arrow_util::batch_size::{VALUE_BYTES, compact_strings};

/// Number of values from which the overhead of an array no longer matters.
const MIN_PART_VALUES: usize = 512;

/// Consecutive rows that have values.
#[derive(Clone, Copy, Debug)]
struct ValueRun {
    start: u32,
    end: u32,
    /// The index of its first value among those of the column.
    first_value: u32,
}

/// A column without its nulls.
#[derive(Debug)]
pub(crate) struct SparseColumn {
    runs: Vec<ValueRun>,
    values: ArrayData,
}

impl SparseColumn {
    /// Copies the values of `array`.
    pub(crate) fn new(array: &ArrayRef) -> SparseColumn {
        let mut builder = SparseColumnBuilder::default();
        builder.push(array);
        builder.finish(array.data_type())
    }

    /// Returns the values that are not null.
    pub(crate) fn values(&self) -> &ArrayData {
        &self.values
    }

    /// Returns the runs that overlap `rows`.
    fn runs_in(&self, rows: &Range<usize>) -> &[ValueRun] {
        let first = self
            .runs
            .partition_point(|run| run.end as usize <= rows.start);
        let later = &self.runs[first..];
        &later[..later.partition_point(|run| (run.start as usize) < rows.end)]
    }

    /// Returns whether any of `rows` has a value.
    pub(crate) fn has_values(&self, rows: &Range<usize>) -> bool {
        !self.runs_in(rows).is_empty()
    }

    /// Appends `rows` to `output`, which must allow nulls and have [`values`](Self::values) as its
    /// array number `source`.
    pub(crate) fn copy_rows(
        &self,
        rows: Range<usize>,
        source: usize,
        output: &mut MutableArrayData<'_>,
    ) {
        const FIXED_WIDTH: &str = "the values have a fixed width";
        let mut next = rows.start;
        for run in self.runs_in(&rows) {
            let start = next.max(run.start as usize);
            let end = rows.end.min(run.end as usize);
            let first = run.first_value as usize + (start - run.start as usize);
            output.try_extend_nulls(start - next).expect(FIXED_WIDTH);
            output
                .try_extend(source, first, first + (end - start))
                .expect(FIXED_WIDTH);
            next = end;
        }
        output.try_extend_nulls(rows.end - next).expect(FIXED_WIDTH);
    }

    /// Returns `rows` with their nulls.
    pub(crate) fn expand(&self, rows: Range<usize>) -> ArrayRef {
        let mut output = MutableArrayData::new(vec![&self.values], true, rows.len());
        self.copy_rows(rows, 0, &mut output);
        make_array(output.freeze())
    }
}

/// Collects the arrays of one column into a [`SparseColumn`].
#[derive(Debug, Default)]
pub(crate) struct SparseColumnBuilder {
    rows: usize,
    runs: Vec<ValueRun>,
    /// The values in order.
    parts: Vec<ArrayRef>,
    value_bytes: usize,
}

impl SparseColumnBuilder {
    /// Appends the rows of `array`.
    pub(crate) fn push(&mut self, array: &ArrayRef) {
        match array.nulls() {
            _ if array.null_count() == array.len() => {}
            Some(nulls) => {
                for (start, end) in nulls.valid_slices() {
                    self.push_run(start..end);
                }
                let is_valid = BooleanArray::new(nulls.inner().clone(), None);
                self.push_values(filter(array, &is_valid).expect("each row has a bit"));
            }
            None => {
                self.push_run(0..array.len());
                self.push_values(array.clone());
            }
        }
        self.rows += array.len();
    }

    /// Records that `rows` of the array that is being appended have values.
    fn push_run(&mut self, rows: Range<usize>) {
        let start = (self.rows + rows.start) as u32;
        let end = (self.rows + rows.end) as u32;
        let first_value = match self.runs.last_mut() {
            Some(last) if last.end == start => {
                last.end = end;
                return;
            }
            Some(last) => last.first_value + (last.end - last.start),
            None => 0,
        };
        self.runs.push(ValueRun {
            start,
            end,
            first_value,
        });
    }

    fn push_values(&mut self, values: ArrayRef) {
        let mut values = compact_strings(values);
        self.value_bytes += match values.as_string_view_opt() {
            Some(strings) => strings.len() * size_of::<u128>() + strings.total_buffer_bytes_used(),
            None => values.len() * VALUE_BYTES,
        };

        // Joining only parts of similar size copies each value a logarithmic number of times.
        while let Some(last) = self
            .parts
            .pop_if(|last| last.len() < MIN_PART_VALUES && last.len() <= 2 * values.len())
        {
            values = concat(&[last.as_ref(), values.as_ref()]).expect("a column has one type");
        }
        self.parts.push(values);
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.value_bytes + self.runs.capacity() * size_of::<ValueRun>()
    }

    /// Returns the column, whose arrays had `data_type`.
    pub(crate) fn finish(mut self, data_type: &DataType) -> SparseColumn {
        let parts: Vec<&dyn Array> = self.parts.iter().map(|part| part.as_ref()).collect();
        let values = if parts.is_empty() {
            new_empty_array(data_type)
        } else {
            concat(&parts).expect("a column has one type")
        };
        self.runs.shrink_to_fit();
        SparseColumn {
            runs: self.runs,
            values: values.to_data(),
        }
    }
}

/// The columns of one batch that have no value. Those of one type share an array.
pub(crate) struct NullColumns {
    rows: usize,
    arrays: Vec<ArrayRef>,
}

impl NullColumns {
    /// Creates them for a batch of `rows` rows.
    pub(crate) fn new(rows: usize) -> NullColumns {
        NullColumns {
            rows,
            arrays: Vec::new(),
        }
    }

    /// Returns the column of `data_type`.
    pub(crate) fn get(&mut self, data_type: &DataType) -> ArrayRef {
        if let Some(array) = self.arrays.iter().find(|a| a.data_type() == data_type) {
            return array.clone();
        }
        let array = new_null_array(data_type, self.rows);
        self.arrays.push(array.clone());
        array
    }

    /// Returns `column`, or the shared array in its place if it has no value.
    pub(crate) fn share(&mut self, column: ArrayRef) -> ArrayRef {
        if column.null_count() == self.rows {
            self.get(column.data_type())
        } else {
            column
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{Int64Array, StringViewArray};

    use super::*;

    #[test]
    fn any_rows_expand_to_what_was_pushed() {
        let numbers = (0..90_i64).map(|n| (n % 7 < 3 || n > 70).then_some(n));
        let strings = numbers.clone().map(|n| Some(format!("{:020}", n?)));
        let flags = numbers.clone().map(|n| Some(n? % 2 == 0));
        let arrays: [ArrayRef; 4] = [
            Arc::new(numbers.collect::<Int64Array>()),
            Arc::new(strings.collect::<StringViewArray>()),
            Arc::new(flags.collect::<BooleanArray>()),
            new_null_array(&DataType::Float64, 90),
        ];
        for array in arrays {
            for step in [1, 2, 9, 90] {
                let mut builder = SparseColumnBuilder::default();
                for start in (0..90).step_by(step) {
                    builder.push(&array.slice(start, step));
                }
                let column = builder.finish(array.data_type());
                for rows in [0..90, 1..2, 3..7, 2..8, 69..80] {
                    let expected = array.slice(rows.start, rows.len());
                    assert_eq!(column.has_values(&rows), expected.null_count() < rows.len());
                    assert_eq!(column.expand(rows).to_data(), expected.to_data());
                }
            }
        }
    }
}
