//! Estimates of the memory that rows take when they are copied.

use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::datatypes::{DataType, Schema};

/// Size of one string view. The string data itself is shared between repeated values.
const VIEW_BYTES: usize = 16;

/// Returns whether any column has potentially large values that are copied when a row is repeated.
pub fn has_copied_columns(schema: &Schema) -> bool {
    schema
        .fields()
        .iter()
        .any(|field| is_copied_type(field.data_type()))
}

/// Returns whether values of this type are potentially large and are copied when repeated.
pub fn is_copied_type(data_type: &DataType) -> bool {
    match data_type {
        DataType::Utf8
        | DataType::LargeUtf8
        | DataType::Binary
        | DataType::LargeBinary
        | DataType::FixedSizeBinary(_) => true,
        DataType::List(_)
        | DataType::LargeList(_)
        | DataType::FixedSizeList(..)
        | DataType::Map(..) => true,
        DataType::Struct(fields) => fields.iter().any(|field| is_copied_type(field.data_type())),
        _ => false,
    }
}

/// Returns whether repeated values of this type share their data, however large it is.
pub fn is_view_type(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Utf8View | DataType::BinaryView)
}

/// Returns whether values of this type are or contain views or the entries of a dictionary.
pub fn is_shared_type(data_type: &DataType) -> bool {
    match data_type {
        DataType::Dictionary(..) => true,
        DataType::List(field)
        | DataType::LargeList(field)
        | DataType::FixedSizeList(field, _)
        | DataType::Map(field, _) => is_shared_type(field.data_type()),
        DataType::Struct(fields) => fields.iter().any(|field| is_shared_type(field.data_type())),
        other => is_view_type(other),
    }
}

/// Size in bytes of a copy of some values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopySize {
    /// Bytes of all rows together.
    pub total: usize,
    /// Upper bound on the size of the largest value or row.
    pub max_row: usize,
}

impl CopySize {
    /// Returns the size of the rows of `batch`.
    pub fn of_batch(batch: &RecordBatch) -> CopySize {
        CopySize::of_columns(batch.columns().iter())
    }

    /// Returns the size of the rows that consist of `columns`.
    pub fn of_columns<'a>(columns: impl Iterator<Item = &'a ArrayRef>) -> CopySize {
        columns
            .map(|column| CopySize::of_array(column))
            .fold(CopySize::default(), CopySize::combine)
    }

    /// Returns the size including the data behind views, for operations that concatenate strings.
    pub fn materialized<'a>(columns: impl Iterator<Item = &'a ArrayRef>) -> CopySize {
        columns
            .map(|column| CopySize::of_array(column).combine(CopySize::of_view_data(column)))
            .fold(CopySize::default(), CopySize::combine)
    }

    fn combine(self, other: CopySize) -> CopySize {
        CopySize {
            total: self.total + other.total,
            max_row: self.max_row + other.max_row,
        }
    }

    fn of_view_data(values: &dyn Array) -> CopySize {
        let longest = match values.data_type() {
            DataType::Utf8View => values
                .as_string_view()
                .views()
                .iter()
                .map(|&view| view_len(view))
                .max()
                .unwrap_or(0),
            DataType::BinaryView => values
                .as_binary_view()
                .views()
                .iter()
                .map(|&view| view_len(view))
                .max()
                .unwrap_or(0),
            _ => 0,
        };
        CopySize {
            total: view_data_bytes(values),
            max_row: longest,
        }
    }

    /// Returns the size of the values of one array.
    pub fn of_array(values: &dyn Array) -> CopySize {
        match values.data_type() {
            DataType::Utf8 => CopySize::from_offsets(values.as_string::<i32>().value_offsets()),
            DataType::LargeUtf8 => {
                CopySize::from_offsets(values.as_string::<i64>().value_offsets())
            }
            DataType::Binary => CopySize::from_offsets(values.as_binary::<i32>().value_offsets()),
            DataType::LargeBinary => {
                CopySize::from_offsets(values.as_binary::<i64>().value_offsets())
            }
            DataType::List(_) => CopySize::of_lists(
                values.as_list::<i32>().value_offsets(),
                values.as_list::<i32>().values(),
            ),
            DataType::LargeList(_) => CopySize::of_lists(
                values.as_list::<i64>().value_offsets(),
                values.as_list::<i64>().values(),
            ),
            DataType::Map(..) => {
                CopySize::of_lists(values.as_map().value_offsets(), values.as_map().entries())
            }
            DataType::FixedSizeList(_, length) => {
                let elements = CopySize::of_array(values.as_fixed_size_list().values());
                CopySize {
                    total: elements.total,
                    max_row: elements.max_row.saturating_mul(*length as usize),
                }
            }
            DataType::FixedSizeBinary(width) => CopySize {
                total: *width as usize * values.len(),
                max_row: *width as usize,
            },
            DataType::Struct(_) => CopySize::of_columns(values.as_struct().columns().iter()),
            data_type => {
                let width = data_type.primitive_width().unwrap_or(VIEW_BYTES);
                CopySize {
                    total: width * values.len(),
                    max_row: width,
                }
            }
        }
    }

    fn from_offsets<O: Copy + Into<i64>>(offsets: &[O]) -> CopySize {
        CopySize {
            total: offset_range(offsets).len(),
            max_row: max_len(offsets),
        }
    }

    fn of_lists<O: Copy + Into<i64>>(offsets: &[O], values: &dyn Array) -> CopySize {
        let range = offset_range(offsets);
        let elements = CopySize::of_array(&values.slice(range.start, range.len()));
        CopySize {
            total: elements.total,
            max_row: elements
                .total
                .min(elements.max_row.saturating_mul(max_len(offsets))),
        }
    }
}

/// Returns the range of child values that the offsets cover.
fn offset_range<O: Copy + Into<i64>>(offsets: &[O]) -> std::ops::Range<usize> {
    offsets[0].into() as usize..offsets[offsets.len() - 1].into() as usize
}

fn max_len<O: Copy + Into<i64>>(offsets: &[O]) -> usize {
    offsets
        .windows(2)
        .map(|pair| pair[1].into() - pair[0].into())
        .max()
        .unwrap_or(0) as usize
}

/// Returns the length of the string that a view refers to.
fn view_len(view: u128) -> usize {
    view as u32 as usize
}

/// Returns the size of the data behind views and dictionary keys, counting shared strings once per
/// occurrence.
pub fn view_data_bytes(values: &dyn Array) -> usize {
    let views = |views: &[u128]| views.iter().map(|&view| view_len(view)).sum();
    let elements = |child: &dyn Array, range: std::ops::Range<usize>| {
        view_data_bytes(&child.slice(range.start, range.len()))
    };

    match values.data_type() {
        DataType::Utf8View => views(values.as_string_view().views()),
        DataType::BinaryView => views(values.as_binary_view().views()),
        DataType::Dictionary(..) => dictionary_sizes(values).into_iter().sum(),
        DataType::List(_) => {
            let lists = values.as_list::<i32>();
            elements(lists.values(), offset_range(lists.value_offsets()))
        }
        DataType::LargeList(_) => {
            let lists = values.as_list::<i64>();
            elements(lists.values(), offset_range(lists.value_offsets()))
        }
        DataType::Map(..) => {
            let maps = values.as_map();
            elements(maps.entries(), offset_range(maps.value_offsets()))
        }
        DataType::FixedSizeList(..) => view_data_bytes(values.as_fixed_size_list().values()),
        DataType::Struct(_) => values
            .as_struct()
            .columns()
            .iter()
            .map(|column| view_data_bytes(column))
            .sum(),
        _ => 0,
    }
}

/// Returns the size of the entry that each row of a dictionary refers to.
pub(crate) fn dictionary_sizes(values: &dyn Array) -> Vec<usize> {
    let dictionary = values.as_any_dictionary();
    let entries = dictionary.values();
    if entries.is_empty() {
        return vec![0; values.len()];
    }

    let size_of_entry = |(row, key): (usize, usize)| match entries.data_type() {
        _ if values.is_null(row) => 0,
        DataType::Utf8 => entries.as_string::<i32>().value(key).len(),
        _ => CopySize::materialized([&entries.slice(key, 1)].into_iter()).total,
    };
    let keys = dictionary.normalized_keys().into_iter();
    keys.enumerate().map(size_of_entry).collect()
}

/// Returns the memory that a batch retains: the size of its buffers, even if shared with other
/// batches, or the size of its values if that is smaller.
pub fn retained_bytes(batch: &RecordBatch) -> usize {
    let view_bytes: usize = batch
        .columns()
        .iter()
        .map(|column| view_data_bytes(column))
        .sum();
    batch
        .get_array_memory_size()
        .min(view_bytes + CopySize::of_batch(batch).total)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::array::{
        Float64Array, ListArray, StringArray, StringViewArray, StructArray,
    };
    use datafusion::arrow::datatypes::{Field, Int64Type};

    use super::*;

    #[test]
    fn finds_largest_value_in_any_array_type() {
        let lists = ListArray::from_iter_primitive::<Int64Type, _, _>([
            Some(vec![Some(1); 5]),
            None,
            Some(vec![Some(2)]),
        ]);
        let strings = StringArray::from(vec!["long text", "", "a"]);
        let views = StringViewArray::from(vec!["a text that many share", "b", "c"]);
        let structs = StructArray::from(vec![
            (
                Arc::new(Field::new("l", lists.data_type().clone(), true)),
                Arc::new(lists.clone()) as Arc<dyn Array>,
            ),
            (
                Arc::new(Field::new("f", DataType::Float64, false)),
                Arc::new(Float64Array::from(vec![0.0; 3])) as _,
            ),
        ]);

        for (values, total, max_row) in [
            (&lists as &dyn Array, 48, 40),
            (&lists.slice(1, 2), 8, 8),
            (&strings, 10, 9),
            (&strings.slice(1, 2), 1, 1),
            (&views, 48, 16),
            (&structs, 72, 48),
        ] {
            assert_eq!(
                CopySize::of_array(values),
                CopySize { total, max_row },
                "{values:?}"
            );
        }

        assert_eq!(view_data_bytes(&views), 24);
        assert_eq!(view_data_bytes(&strings), 0);
        let columns = [Arc::new(views) as ArrayRef, Arc::new(strings)];
        assert_eq!(
            CopySize::materialized(columns.iter()),
            CopySize {
                total: 48 + 24 + 10,
                max_row: 16 + 22 + 9
            }
        );
    }
}
