//! Ordered `array_agg` of lists and structs, such as `array_agg([lat, lon] ORDER BY time)`.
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
//! over a gigabyte. Here the values stay in arrays and are sorted once.

use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, StructArray, UInt64Array, new_empty_array,
};
use datafusion::arrow::compute::{
    LexicographicalComparator, SortColumn, SortOptions, concat, filter, is_not_null, take,
};
use datafusion::arrow::datatypes::{DataType, Field, Fields};
use datafusion::common::utils::{SingleRowListArrayBuilder, take_function_args};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::Accumulator;
use datafusion::logical_expr::function::AccumulatorArgs;
use datafusion::physical_expr::PhysicalSortExpr;

/// Returns the accumulator for an ordered `array_agg` with nested values or sort keys, or `None`
/// for any other call.
pub(super) fn accumulator(args: &AccumulatorArgs<'_>) -> Result<Option<Box<dyn Accumulator>>> {
    if args.is_distinct || args.order_bys.is_empty() {
        return Ok(None);
    }

    let data_type = args.expr_fields[0].data_type().clone();
    // The names must match the state schema that DataFusion plans with.
    let key_field = |key: &PhysicalSortExpr| {
        Ok(Field::new(
            key.expr.to_string(),
            key.expr.data_type(args.schema)?,
            true,
        ))
    };
    let key_fields = args
        .order_bys
        .iter()
        .map(key_field)
        .collect::<Result<Fields>>()?;
    if !data_type.is_nested() && !key_fields.iter().any(|field| field.data_type().is_nested()) {
        return Ok(None);
    }

    Ok(Some(Box::new(OrderedArrayAgg {
        values: ChunkedColumn::new(data_type),
        keys: ChunkedColumn::new(DataType::Struct(key_fields.clone())),
        key_fields,
        order: args.order_bys.iter().map(|key| key.options).collect(),
        is_reversed: args.is_reversed,
        ignores_nulls: args.ignore_nulls,
    })))
}

#[derive(Debug)]
struct OrderedArrayAgg {
    values: ChunkedColumn,
    /// The sort keys of each value, as structs of `key_fields`.
    keys: ChunkedColumn,
    key_fields: Fields,
    order: Vec<SortOptions>,
    /// Whether `order` is the reverse of the requested order.
    is_reversed: bool,
    ignores_nulls: bool,
}

impl OrderedArrayAgg {
    /// Returns the indices that sort `keys` in the requested order.
    fn sort_indices(&self, keys: &ArrayRef) -> Result<UInt64Array> {
        let columns: Vec<_> = keys
            .as_struct()
            .columns()
            .iter()
            .zip(&self.order)
            .map(|(values, options)| SortColumn {
                values: values.clone(),
                options: Some(*options),
            })
            .collect();
        let comparator = LexicographicalComparator::try_new(&columns)?;
        let mut indices: Vec<u64> = (0..keys.len() as u64).collect();
        indices.sort_by(|a, b| comparator.compare(*a as usize, *b as usize));
        if self.is_reversed {
            indices.reverse();
        }
        Ok(indices.into())
    }
}

impl Accumulator for OrderedArrayAgg {
    fn update_batch(&mut self, columns: &[ArrayRef]) -> Result<()> {
        let Some((values, keys)) = columns.split_first() else {
            return Ok(());
        };
        let keys: ArrayRef = Arc::new(StructArray::try_new(
            self.key_fields.clone(),
            keys.to_vec(),
            None,
        )?);
        let non_null = self
            .ignores_nulls
            .then(|| is_not_null(values))
            .transpose()?;
        for (column, chunk) in [(&mut self.values, values), (&mut self.keys, &keys)] {
            column.push(
                non_null
                    .as_ref()
                    .map_or_else(|| Ok(chunk.clone()), |non_null| filter(chunk, non_null))?,
            )?;
        }
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        let [values, keys] = take_function_args("array_agg", states)?;
        for (values, keys) in values
            .as_list::<i32>()
            .iter()
            .zip(keys.as_list::<i32>().iter())
            .filter_map(|(v, k)| v.zip(k))
        {
            self.update_batch(&[&[values], keys.as_struct().columns()].concat())?;
        }
        Ok(())
    }

    /// Returns the values and keys sorted, like DataFusion's accumulator.
    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let keys = self.keys.concatenated()?;
        let indices = self.sort_indices(&keys)?;
        [self.values.concatenated()?, keys]
            .iter()
            .map(|column| Ok(list_scalar(take(column, &indices, None)?)))
            .collect()
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let values = self.values.concatenated()?;
        if values.is_empty() {
            return Ok(ScalarValue::new_null_list(
                self.values.data_type.clone(),
                true,
                1,
            ));
        }
        Ok(list_scalar(take(
            &values,
            &self.sort_indices(&self.keys.concatenated()?)?,
            None,
        )?))
    }

    fn size(&self) -> usize {
        size_of_val(self) + self.key_fields.size() + self.values.bytes + self.keys.bytes
    }
}

/// A column that is stored as the chunks in which it arrived.
#[derive(Debug)]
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
            // Copy the chunk, which would otherwise retain its whole batch, with the rows of other
            // groups.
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

    fn concatenated(&self) -> Result<ArrayRef> {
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
