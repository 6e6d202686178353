//! `array_agg([lat, lon] ORDER BY time)`: a list of lists or structs, in an order.
//!
//! DataFusion keeps such values one by one, and where it puts partial lists together it counts for each the memory of all
//! (datafusion-functions-aggregate 55.2, `OrderSensitiveArrayAggAccumulator::merge_batch`): ten thousand are over the bound. Here they are kept
//! as the columns that they came in, and sorted once.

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

/// What makes the list of this call of `array_agg`, if it is such a one.
pub(super) fn accumulator(args: &AccumulatorArgs<'_>) -> Result<Option<Box<dyn Accumulator>>> {
    if args.is_distinct || args.order_bys.is_empty() {
        return Ok(None);
    }
    let kind = args.expr_fields[0].data_type().clone();
    // Named as in the state that DataFusion plans for.
    let key_field = |by: &PhysicalSortExpr| {
        Ok(Field::new(
            by.expr.to_string(),
            by.expr.data_type(args.schema)?,
            true,
        ))
    };
    let key_fields = args
        .order_bys
        .iter()
        .map(key_field)
        .collect::<Result<Fields>>()?;
    if !kind.is_nested() && !key_fields.iter().any(|field| field.data_type().is_nested()) {
        return Ok(None);
    }
    Ok(Some(Box::new(OrderedList {
        values: Pieces::of(kind),
        keys: Pieces::of(DataType::Struct(key_fields.clone())),
        key_fields,
        order: args.order_bys.iter().map(|by| by.options).collect(),
        is_reversed: args.is_reversed,
        ignores_nulls: args.ignore_nulls,
    })))
}

#[derive(Debug)]
struct OrderedList {
    values: Pieces,
    /// What each value is ordered by: structs of `key_fields`.
    keys: Pieces,
    key_fields: Fields,
    order: Vec<SortOptions>,
    /// Whether `order` is the opposite of what was asked for.
    is_reversed: bool,
    ignores_nulls: bool,
}

impl OrderedList {
    /// The places of these keys, in the order that was asked for.
    fn places(&self, keys: &ArrayRef) -> Result<UInt64Array> {
        let columns = keys.as_struct().columns().iter().zip(&self.order);
        let columns: Vec<_> = columns
            .map(|(values, options)| SortColumn {
                values: values.clone(),
                options: Some(*options),
            })
            .collect();
        let comparator = LexicographicalComparator::try_new(&columns)?;
        let mut places: Vec<u64> = (0..keys.len() as u64).collect();
        places.sort_by(|a, b| comparator.compare(*a as usize, *b as usize));
        if self.is_reversed {
            places.reverse();
        }
        Ok(places.into())
    }
}

impl Accumulator for OrderedList {
    fn update_batch(&mut self, columns: &[ArrayRef]) -> Result<()> {
        let Some((values, keys)) = columns.split_first() else {
            return Ok(());
        };
        let keys: ArrayRef = Arc::new(StructArray::try_new(
            self.key_fields.clone(),
            keys.to_vec(),
            None,
        )?);
        let wanted = self
            .ignores_nulls
            .then(|| is_not_null(values))
            .transpose()?;
        for (pieces, piece) in [(&mut self.values, values), (&mut self.keys, &keys)] {
            pieces.push(
                wanted
                    .as_ref()
                    .map_or_else(|| Ok(piece.clone()), |wanted| filter(piece, wanted))?,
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

    /// In order, as a node of an older version expects it.
    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let keys = self.keys.whole()?;
        let places = self.places(&keys)?;
        [self.values.whole()?, keys]
            .iter()
            .map(|column| Ok(list_of(take(column, &places, None)?)))
            .collect()
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let values = self.values.whole()?;
        if values.is_empty() {
            return Ok(ScalarValue::new_null_list(
                self.values.kind.clone(),
                true,
                1,
            ));
        }
        Ok(list_of(take(
            &values,
            &self.places(&self.keys.whole()?)?,
            None,
        )?))
    }

    fn size(&self) -> usize {
        size_of_val(self) + self.key_fields.size() + self.values.bytes + self.keys.bytes
    }
}

/// A column, as it came.
#[derive(Debug)]
struct Pieces {
    kind: DataType,
    all: Vec<ArrayRef>,
    bytes: usize,
}

impl Pieces {
    fn of(kind: DataType) -> Pieces {
        Pieces {
            kind,
            all: Vec::new(),
            bytes: 0,
        }
    }

    fn push(&mut self, piece: ArrayRef) -> Result<()> {
        if !piece.is_empty() {
            // A copy: the piece is part of a batch with the rows of other groups, and would keep all of it.
            let piece = list_of(piece)
                .compacted()
                .to_array()?
                .as_list::<i32>()
                .value(0);
            self.bytes += size_of::<ArrayRef>() + piece.get_array_memory_size();
            self.all.push(piece);
        }
        Ok(())
    }

    fn whole(&self) -> Result<ArrayRef> {
        if self.all.is_empty() {
            return Ok(new_empty_array(&self.kind));
        }
        Ok(concat(
            &self.all.iter().map(AsRef::as_ref).collect::<Vec<_>>(),
        )?)
    }
}

fn list_of(values: ArrayRef) -> ScalarValue {
    SingleRowListArrayBuilder::new(values).build_list_scalar()
}
