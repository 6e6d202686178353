//! Ordered `array_agg` and `string_agg`, such as `array_agg([lat, lon] ORDER BY time)`.
//!
//! DataFusion 55.2 stores each value as a scalar (datafusion-functions-aggregate,
//! `OrderSensitiveArrayAggAccumulator`). When it merges partial results, it counts the memory of
//! all values once per value, so a few thousand exceed the memory limit:
//!
//! ```sql
//! SET datafusion.runtime.memory_limit = '10M';
//! SELECT cardinality(array_agg([value] ORDER BY -value)) FROM range(2000) GROUP BY value < 0
//! -- correct: 2000
//! -- stock: error: Resources exhausted
//! ```
//!
//! If the values contain string views, it really uses quadratic time and memory: 4,000 of them take
//! over a gigabyte. Each group also has an accumulator of its own, and the input is sorted
//! first. Here the values of all groups stay in arrays, and each group is sorted once.

use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, LargeStringArray, ListArray, StructArray, UInt64Array,
    new_empty_array,
};
use datafusion::arrow::buffer::{NullBuffer, OffsetBuffer};
use datafusion::arrow::compute::{
    LexicographicalComparator, SortColumn, SortOptions, cast, concat, take,
};
use datafusion::arrow::datatypes::{DataType, Field, Fields};
use datafusion::common::utils::{SingleRowListArrayBuilder, take_function_args};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::function::AccumulatorArgs;
use datafusion::logical_expr::{Accumulator, EmitTo, GroupsAccumulator};
use datafusion::physical_expr::PhysicalSortExpr;
use datafusion::physical_expr::expressions::Literal;

use crate::runtime::cancel::PeriodicCheck;

/// The values of all groups with their sort keys. Its states are those of DataFusion's accumulator.
#[derive(Clone, Debug)]
pub(super) struct OrderedLists {
    values: ChunkedColumn,
    /// The sort keys of each value, as structs of `key_fields`.
    keys: ChunkedColumn,
    /// The group of each value, which is less than `total_groups`.
    groups: Vec<usize>,
    total_groups: usize,
    key_fields: Fields,
    order: Vec<SortOptions>,
    /// Whether `order` is the reverse of the requested order.
    is_reversed: bool,
    ignores_nulls: bool,
    /// The separator of `string_agg`.
    separator: Option<String>,
}

impl OrderedLists {
    /// Returns the accumulator of a call of `array_agg` or `string_agg`, if it has `ORDER BY` and no
    /// `DISTINCT`.
    pub(super) fn new(args: &AccumulatorArgs<'_>) -> Result<Option<OrderedLists>> {
        if args.is_distinct || args.order_bys.is_empty() {
            return Ok(None);
        }
        let separator = match args.exprs.get(1).map(|text| text.downcast_ref::<Literal>()) {
            None => None,
            Some(None) => return Ok(None),
            Some(Some(text)) => Some(text.value().try_as_str().flatten().unwrap_or_default()),
        };

        // The names must match the state schema that DataFusion plans with.
        let key_field = |key: &PhysicalSortExpr| {
            let data_type = key.expr.data_type(args.schema)?;
            Ok(Field::new(key.expr.to_string(), data_type, true))
        };
        let key_fields = args.order_bys.iter().map(key_field);
        let key_fields = key_fields.collect::<Result<Fields>>()?;
        Ok(Some(OrderedLists {
            values: ChunkedColumn::new(args.expr_fields[0].data_type().clone()),
            keys: ChunkedColumn::new(DataType::Struct(key_fields.clone())),
            groups: Vec::new(),
            total_groups: 0,
            key_fields,
            order: args.order_bys.iter().map(|key| key.options).collect(),
            is_reversed: args.is_reversed,
            ignores_nulls: args.ignore_nulls || separator.is_some(),
            separator: separator.map(str::to_owned),
        }))
    }

    /// Returns an accumulator for the same call, without any group.
    fn without_groups(&self) -> OrderedLists {
        OrderedLists {
            values: ChunkedColumn::new(self.values.data_type.clone()),
            keys: ChunkedColumn::new(self.keys.data_type.clone()),
            groups: Vec::new(),
            total_groups: 0,
            key_fields: self.key_fields.clone(),
            order: self.order.clone(),
            separator: self.separator.clone(),
            ..*self
        }
    }

    /// Adds these `rows` of `values` and `keys`. The caller adds their groups.
    fn push(&mut self, values: &ArrayRef, keys: &ArrayRef, rows: Vec<u64>) -> Result<()> {
        let rows = UInt64Array::from(rows);
        self.values.push(take(values, &rows, None)?)?;
        self.keys.push(take(keys, &rows, None)?)
    }

    /// Removes groups, and returns the lists of their values and of their keys in the requested order.
    fn take_lists(&mut self, emit_to: EmitTo) -> Result<[ListArray; 2]> {
        let count = match emit_to {
            EmitTo::All => self.total_groups,
            EmitTo::First(count) => count,
        };
        let old = std::mem::replace(self, self.without_groups());
        let values = old.values.into_array()?;
        let keys = old.keys.into_array()?;
        let group_of = |row: &u64| old.groups[*row as usize];
        let (mut rows, kept): (Vec<u64>, Vec<u64>) =
            (0..old.groups.len() as u64).partition(|row| group_of(row) < count);
        self.total_groups = old.total_groups - count;
        self.groups = kept.iter().map(|row| group_of(row) - count).collect();
        self.push(&values, &keys, kept)?;

        let comparator = self.comparator(&keys)?;
        let mut cancellation = PeriodicCheck::default();
        let mut lengths = vec![0; count];
        rows.sort_by_key(group_of);
        for list in rows.chunk_by_mut(|a, b| group_of(a) == group_of(b)) {
            cancellation.before(list.len())?;
            lengths[group_of(&list[0])] = list.len();
            list.sort_by(|a, b| comparator.compare(*a as usize, *b as usize));
            if self.is_reversed {
                list.reverse();
            }
        }

        let rows = UInt64Array::from(rows);
        let has_values = NullBuffer::from_iter(lengths.iter().map(|length| *length > 0));
        let offsets = OffsetBuffer::from_lengths(lengths);
        let lists = |items: &ArrayRef, nulls: Option<NullBuffer>| {
            let item = Arc::new(Field::new_list_field(items.data_type().clone(), true));
            ListArray::try_new(item, offsets.clone(), take(items, &rows, None)?, nulls)
        };
        Ok([lists(&values, Some(has_values))?, lists(&keys, None)?])
    }

    fn comparator(&self, keys: &ArrayRef) -> Result<LexicographicalComparator> {
        let columns = keys.as_struct().columns().iter().zip(&self.order);
        let columns = columns.map(|(values, options)| SortColumn {
            values: values.clone(),
            options: Some(*options),
        });
        Ok(LexicographicalComparator::try_new(&Vec::from_iter(
            columns,
        ))?)
    }
}

impl GroupsAccumulator for OrderedLists {
    fn update_batch(
        &mut self,
        columns: &[ArrayRef],
        groups: &[usize],
        filter: Option<&BooleanArray>,
        total_groups: usize,
    ) -> Result<()> {
        let keys = columns[columns.len() - self.key_fields.len()..].to_vec();
        let keys: ArrayRef = Arc::new(StructArray::try_new(self.key_fields.clone(), keys, None)?);
        let nulls = columns[0].logical_nulls().filter(|_| self.ignores_nulls);
        let is_selected = |row: &usize| {
            nulls.as_ref().is_none_or(|nulls| nulls.is_valid(*row))
                && filter.is_none_or(|filter| filter.is_valid(*row) && filter.value(*row))
        };
        let rows = (0..groups.len()).filter(is_selected);

        self.total_groups = total_groups;
        self.groups.extend(rows.clone().map(|row| groups[row]));
        self.push(&columns[0], &keys, rows.map(|row| row as u64).collect())
    }

    fn merge_batch(
        &mut self,
        states: &[ArrayRef],
        groups: &[usize],
        total_groups: usize,
    ) -> Result<()> {
        let [values, keys] =
            take_function_args("array_agg", states)?.map(|lists| lists.as_list::<i32>());
        let rows = || (0..groups.len()).filter(|row| values.is_valid(*row));
        for (column, lists) in [(&mut self.values, values), (&mut self.keys, keys)] {
            let offsets = lists.offsets();
            let items = rows().flat_map(|row| offsets[row] as u64..offsets[row + 1] as u64);
            let items = UInt64Array::from(Vec::from_iter(items));
            column.push(take(lists.values(), &items, None)?)?;
        }

        self.total_groups = total_groups;
        for row in rows() {
            let count = values.value_length(row) as usize;
            self.groups.extend(std::iter::repeat_n(groups[row], count));
        }
        Ok(())
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        let [lists, _] = self.take_lists(emit_to)?;
        let Some(separator) = &self.separator else {
            return Ok(Arc::new(lists));
        };
        let texts = cast(lists.values(), &DataType::LargeUtf8)?;
        let texts = texts.as_string::<i64>();
        let joined = lists.offsets().windows(2).map(|bounds| {
            let items = (bounds[0]..bounds[1]).map(|item| texts.value(item as usize));
            (bounds[0] < bounds[1]).then(|| Vec::from_iter(items).join(separator))
        });
        Ok(Arc::new(joined.collect::<LargeStringArray>()))
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        let lists = self.take_lists(emit_to)?;
        Ok(lists.map(|lists| Arc::new(lists) as ArrayRef).into())
    }

    fn convert_to_state(
        &self,
        columns: &[ArrayRef],
        filter: Option<&BooleanArray>,
    ) -> Result<Vec<ArrayRef>> {
        let groups = Vec::from_iter(0..columns[0].len());
        let mut lists = self.without_groups();
        lists.update_batch(columns, &groups, filter, groups.len())?;
        lists.state(EmitTo::All)
    }

    /// Includes the separators and the row numbers that the result will need.
    fn size(&self) -> usize {
        let row_bytes = 2 * size_of::<u64>() + self.separator.as_ref().map_or(0, String::len);
        self.values.bytes + self.keys.bytes + self.groups.len() * row_bytes
    }
}

/// The accumulator for a single group.
#[derive(Debug)]
pub(super) struct OrderedList(OrderedLists);

impl OrderedList {
    pub(super) fn new(lists: OrderedLists) -> OrderedList {
        OrderedList(OrderedLists {
            total_groups: 1,
            ..lists
        })
    }
}

impl Accumulator for OrderedList {
    fn update_batch(&mut self, columns: &[ArrayRef]) -> Result<()> {
        self.0
            .update_batch(columns, &vec![0; columns[0].len()], None, 1)
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.0.merge_batch(states, &vec![0; states[0].len()], 1)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let columns = self.0.clone().state(EmitTo::All)?;
        columns
            .iter()
            .map(|column| ScalarValue::try_from_array(column, 0))
            .collect()
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        ScalarValue::try_from_array(&self.0.clone().evaluate(EmitTo::All)?, 0)
    }

    fn size(&self) -> usize {
        size_of_val(self) + self.0.size()
    }
}

/// A column that is stored as the chunks in which it arrived.
#[derive(Clone, Debug)]
struct ChunkedColumn {
    data_type: DataType,
    chunks: Vec<ArrayRef>,
    bytes: usize,
}

impl ChunkedColumn {
    fn new(data_type: DataType) -> ChunkedColumn {
        ChunkedColumn {
            data_type,
            chunks: Vec::new(),
            bytes: 0,
        }
    }

    fn push(&mut self, chunk: ArrayRef) -> Result<()> {
        if !chunk.is_empty() {
            // The chunk's string views would otherwise retain the strings of other rows.
            let chunk = list_scalar(chunk)
                .compacted()
                .to_array()?
                .as_list::<i32>()
                .value(0);
            self.bytes += size_of::<ArrayRef>() + chunk.get_array_memory_size();
            self.chunks.push(chunk);
        }
        Ok(())
    }

    fn into_array(self) -> Result<ArrayRef> {
        if self.chunks.is_empty() {
            return Ok(new_empty_array(&self.data_type));
        }
        Ok(concat(
            &self.chunks.iter().map(AsRef::as_ref).collect::<Vec<_>>(),
        )?)
    }
}

fn list_scalar(values: ArrayRef) -> ScalarValue {
    SingleRowListArrayBuilder::new(values).build_list_scalar()
}
