//! What rows take in memory where they are copied.

use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::datatypes::{DataType, Schema};

/// Bytes of a text's place in a column of views; the text itself is shared by those that repeat it.
const PLACE_BYTES: usize = 16;

/// Whether some column's values are copied wherever they are repeated, and may be large.
pub(super) fn copies(schema: &Schema) -> bool {
    schema.fields().iter().any(|field| is_copied(field.data_type()))
}

/// The same of one type.
pub(super) fn is_copied(kind: &DataType) -> bool {
    match kind {
        DataType::Utf8 | DataType::LargeUtf8 | DataType::Binary | DataType::LargeBinary | DataType::FixedSizeBinary(_) => true,
        DataType::List(_) | DataType::LargeList(_) | DataType::FixedSizeList(..) | DataType::Map(..) => true,
        DataType::Struct(fields) => fields.iter().any(|field| is_copied(field.data_type())),
        _ => false,
    }
}

/// Whether those who repeat a value of this type share it, however large it is.
pub(super) fn is_shared(kind: &DataType) -> bool {
    matches!(kind, DataType::Utf8View | DataType::BinaryView)
}

/// What a copy of some values takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Bytes {
    pub all: usize,
    /// Of the largest value, or more.
    pub widest: usize,
}

impl Bytes {
    pub(super) fn of_rows(batch: &RecordBatch) -> Bytes {
        Bytes::of_each(batch.columns().iter())
    }

    pub(super) fn of_each<'a>(columns: impl Iterator<Item = &'a ArrayRef>) -> Bytes {
        columns.map(|column| Bytes::of(column)).fold(Bytes::default(), Bytes::beside)
    }

    /// The same where texts are put together: those that were shared are copied, too.
    pub(super) fn written<'a>(columns: impl Iterator<Item = &'a ArrayRef>) -> Bytes {
        columns.map(|column| Bytes::of(column).beside(Bytes::of_shared(column))).fold(Bytes::default(), Bytes::beside)
    }

    fn beside(self, other: Bytes) -> Bytes {
        Bytes { all: self.all + other.all, widest: self.widest + other.widest }
    }

    fn of_shared(values: &dyn Array) -> Bytes {
        let longest = match values.data_type() {
            DataType::Utf8View => values.as_string_view().views().iter().map(|&view| length(view)).max().unwrap_or(0),
            DataType::BinaryView => values.as_binary_view().views().iter().map(|&view| length(view)).max().unwrap_or(0),
            _ => 0,
        };
        Bytes { all: shared_texts(values), widest: longest }
    }

    pub(super) fn of(values: &dyn Array) -> Bytes {
        match values.data_type() {
            DataType::Utf8 => Bytes::between(values.as_string::<i32>().value_offsets()),
            DataType::LargeUtf8 => Bytes::between(values.as_string::<i64>().value_offsets()),
            DataType::Binary => Bytes::between(values.as_binary::<i32>().value_offsets()),
            DataType::LargeBinary => Bytes::between(values.as_binary::<i64>().value_offsets()),
            DataType::List(_) => Bytes::of_lists(values.as_list::<i32>().value_offsets(), values.as_list::<i32>().values()),
            DataType::LargeList(_) => Bytes::of_lists(values.as_list::<i64>().value_offsets(), values.as_list::<i64>().values()),
            DataType::Map(..) => Bytes::of_lists(values.as_map().value_offsets(), values.as_map().entries()),
            DataType::FixedSizeList(_, length) => {
                let within = Bytes::of(values.as_fixed_size_list().values());
                Bytes { all: within.all, widest: within.widest.saturating_mul(*length as usize) }
            }
            DataType::FixedSizeBinary(each) => Bytes { all: *each as usize * values.len(), widest: *each as usize },
            DataType::Struct(_) => Bytes::of_each(values.as_struct().columns().iter()),
            kind => {
                let each = kind.primitive_width().unwrap_or(PLACE_BYTES);
                Bytes { all: each * values.len(), widest: each }
            }
        }
    }

    fn between<O: Copy + Into<i64>>(offsets: &[O]) -> Bytes {
        Bytes { all: span(offsets).len(), widest: longest(offsets) }
    }

    fn of_lists<O: Copy + Into<i64>>(offsets: &[O], values: &dyn Array) -> Bytes {
        let span = span(offsets);
        let within = Bytes::of(&values.slice(span.start, span.len()));
        Bytes { all: within.all, widest: within.all.min(within.widest.saturating_mul(longest(offsets))) }
    }
}

/// From where to where values lie.
fn span<O: Copy + Into<i64>>(offsets: &[O]) -> std::ops::Range<usize> {
    offsets[0].into() as usize..offsets[offsets.len() - 1].into() as usize
}

fn longest<O: Copy + Into<i64>>(offsets: &[O]) -> usize {
    offsets.windows(2).map(|ends| ends[1].into() - ends[0].into()).max().unwrap_or(0) as usize
}

/// Bytes of the text that a view is of.
fn length(view: u128) -> usize {
    view as u32 as usize
}

/// Bytes of texts that those who repeat them share; counted each.
pub(super) fn shared_texts(values: &dyn Array) -> usize {
    let views = |views: &[u128]| views.iter().map(|&view| length(view)).sum();
    match values.data_type() {
        DataType::Utf8View => views(values.as_string_view().views()),
        DataType::BinaryView => views(values.as_binary_view().views()),
        DataType::List(_) => {
            let lists = values.as_list::<i32>();
            let span = span(lists.value_offsets());
            shared_texts(&lists.values().slice(span.start, span.len()))
        }
        DataType::Struct(_) => values.as_struct().columns().iter().map(|column| shared_texts(column)).sum(),
        _ => 0,
    }
}

/// Bytes that a batch holds: buffers that batches share are counted for each, unless its values take less.
pub(super) fn bytes_held(batch: &RecordBatch) -> usize {
    let texts: usize = batch.columns().iter().map(|column| shared_texts(column)).sum();
    batch.get_array_memory_size().min(texts + Bytes::of_rows(batch).all)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::array::{Float64Array, ListArray, StringArray, StringViewArray, StructArray};
    use datafusion::arrow::datatypes::{Field, Int64Type};

    use super::*;

    #[test]
    fn the_widest_value_is_found_wherever_it_stands() {
        let lists = ListArray::from_iter_primitive::<Int64Type, _, _>([Some(vec![Some(1); 5]), None, Some(vec![Some(2)])]);
        let texts = StringArray::from(vec!["long text", "", "a"]);
        let shared = StringViewArray::from(vec!["a text that many share", "b", "c"]);
        let both = StructArray::from(vec![
            (Arc::new(Field::new("l", lists.data_type().clone(), true)), Arc::new(lists.clone()) as Arc<dyn Array>),
            (Arc::new(Field::new("f", DataType::Float64, false)), Arc::new(Float64Array::from(vec![0.0; 3])) as _),
        ]);
        for (values, all, widest) in [
            (&lists as &dyn Array, 48, 40),
            (&lists.slice(1, 2), 8, 8),
            (&texts, 10, 9),
            (&texts.slice(1, 2), 1, 1),
            (&shared, 48, 16),
            (&both, 72, 48),
        ] {
            assert_eq!(Bytes::of(values), Bytes { all, widest }, "{values:?}");
        }
        assert_eq!(shared_texts(&shared), 24);
        assert_eq!(shared_texts(&texts), 0);
        let columns = [Arc::new(shared) as ArrayRef, Arc::new(texts)];
        assert_eq!(Bytes::written(columns.iter()), Bytes { all: 48 + 24 + 10, widest: 16 + 22 + 9 });
    }
}
