//! `percentile_cont` with all digits.
//!
//! DataFusion cuts the weight of the two values that a percentile lies between to six digits (datafusion-functions-aggregate 55.2,
//! `calculate_percentile`): the 90th of 1 to 10 is 9.099999. What one node sends to another is a list of each group's values.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, BooleanArray, Float64Array, ListArray, RecordBatch};
use datafusion::arrow::buffer::OffsetBuffer;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Float64Type, Schema};
use datafusion::common::{Result, ScalarValue, exec_datafusion_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{AccumulatorArgs, AggregateFunctionSimplification, StateFieldsArgs};
use datafusion::logical_expr::utils::format_state_name;
use datafusion::logical_expr::{Accumulator, AggregateUDF, AggregateUDFImpl, Documentation, EmitTo, GroupsAccumulator, Signature};

use crate::corrections::counts;

/// Puts it in the place of DataFusion's.
pub(crate) fn register(session: &mut SessionState) {
    let inner = session.udaf("percentile_cont").expect("DataFusion has this function");
    session.register_udaf(Arc::new(AggregateUDF::new_from_impl(Percentile(inner)))).expect("a session takes functions");
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Percentile(Arc<AggregateUDF>);

impl Percentile {
    fn of(&self, args: AccumulatorArgs<'_>, groups: usize) -> Result<Groups> {
        let asked = args.exprs[1].clone();
        let (kind, is_distinct) = (args.return_field.data_type().clone(), args.is_distinct);
        let is_descending = args.order_bys.first().is_some_and(|by| by.options.descending);
        // It refuses what is no constant between 0 and 1.
        self.0.accumulator(args)?;
        let asked = asked.evaluate(&RecordBatch::new_empty(Arc::new(Schema::empty())))?.into_array(1)?;
        let asked = cast(&asked, &DataType::Float64)?.as_primitive::<Float64Type>().value(0);
        let share = if is_descending { 1.0 - asked } else { asked };
        Ok(Groups { share, is_distinct, kind, values: vec![Vec::new(); groups], bytes: 0, moves: false })
    }
}

impl AggregateUDFImpl for Percentile {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn aliases(&self) -> &[String] {
        self.0.aliases()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        self.0.inner().return_type(given)
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        Ok(vec![Arc::new(Field::new_list(format_state_name(args.name, "values"), item(), true))])
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        Ok(Box::new(self.of(args, 1)?))
    }

    fn create_sliding_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        Ok(Box::new(Groups { moves: true, ..self.of(args, 1)? }))
    }

    fn groups_accumulator_supported(&self, _args: AccumulatorArgs<'_>) -> bool {
        true
    }

    fn create_groups_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn GroupsAccumulator>> {
        Ok(Box::new(self.of(args, 0)?))
    }

    fn simplify(&self) -> Option<AggregateFunctionSimplification> {
        self.0.inner().simplify()
    }

    fn supports_within_group_clause(&self) -> bool {
        true
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.0.inner().documentation()
    }
}

fn item() -> FieldRef {
    Arc::new(Field::new_list_field(DataType::Float64, true))
}

/// The values of each group.
#[derive(Debug)]
struct Groups {
    /// Of the values, from 0 to 1, that lie below the one that is asked for.
    share: f64,
    is_distinct: bool,
    /// Of the result.
    kind: DataType,
    values: Vec<Vec<f64>>,
    /// That all of them have room for.
    bytes: usize,
    /// Whether the one group is a frame that moves: its values stay in the order in which they came, and leave.
    moves: bool,
}

impl Groups {
    fn add(&mut self, group: usize, values: impl IntoIterator<Item = f64>) {
        let all = &mut self.values[group];
        let before = all.capacity();
        all.extend(values);
        // Whenever it has grown: so it has room for twice the distinct values, no more and no less.
        if self.is_distinct && !self.moves && all.capacity() > before {
            keep_each_once(all);
            all.shrink_to(2 * all.len());
            all.reserve_exact(all.len());
        }
        self.bytes = self.bytes + all.capacity() * size_of::<f64>() - before * size_of::<f64>();
    }

    fn take(&mut self, groups: EmitTo) -> Vec<Vec<f64>> {
        let taken = groups.take_needed(&mut self.values);
        self.bytes -= taken.iter().map(Vec::capacity).sum::<usize>() * size_of::<f64>();
        taken
    }
}

fn keep_each_once(values: &mut Vec<f64>) {
    values.sort_unstable_by(f64::total_cmp);
    values.dedup_by(|a, b| a == b || a.total_cmp(b).is_eq());
}

/// What lies on the straight line between the two nearest values. Leaves them in another order.
fn percentile(values: &mut Vec<f64>, share: f64, is_distinct: bool) -> Option<f64> {
    if is_distinct {
        keep_each_once(values);
    }
    let place = share * values.len().checked_sub(1)? as f64;
    let (_, &mut lower, above) = values.select_nth_unstable_by(place as usize, f64::total_cmp);
    let weight = place.fract();
    Some(match above.iter().copied().min_by(f64::total_cmp).filter(|upper| weight > 0.0 && *upper != lower) {
        None => lower,
        Some(upper) if (upper - lower).is_finite() => lower + (upper - lower) * weight,
        Some(upper) => lower * (1.0 - weight) + upper * weight,
    })
}

fn lists(values: impl Iterator<Item = f64>, lengths: impl Iterator<Item = usize>) -> Result<Vec<ArrayRef>> {
    let values = Float64Array::from_iter_values(values);
    i32::try_from(values.len())
        .map_err(|_| exec_datafusion_err!("percentile_cont has too many values: approx_percentile_cont keeps few"))?;
    Ok(vec![Arc::new(ListArray::try_new(item(), OffsetBuffer::from_lengths(lengths), Arc::new(values), None)?)])
}

/// The value of each row; `None` where it is NULL, or the row does not count.
fn counted<'a>(floats: &'a ArrayRef, filter: Option<&'a BooleanArray>) -> impl Iterator<Item = Option<f64>> {
    floats.as_primitive::<Float64Type>().iter().enumerate().map(move |(row, value)| value.filter(|_| counts(filter, row)))
}

impl GroupsAccumulator for Groups {
    fn update_batch(&mut self, values: &[ArrayRef], group_of: &[usize], filter: Option<&BooleanArray>, groups: usize) -> Result<()> {
        self.values.resize_with(groups, Vec::new);
        counted(&cast(&values[0], &DataType::Float64)?, filter).zip(group_of).for_each(|(value, group)| self.add(*group, value));
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef], group_of: &[usize], groups: usize) -> Result<()> {
        self.values.resize_with(groups, Vec::new);
        let lists = states[0].as_list::<i32>();
        let values = lists.values().as_primitive::<Float64Type>().values();
        for (ends, group) in lists.offsets().windows(2).zip(group_of) {
            self.add(*group, values[ends[0] as usize..ends[1] as usize].iter().copied());
        }
        Ok(())
    }

    fn evaluate(&mut self, groups: EmitTo) -> Result<ArrayRef> {
        let each = self.take(groups).into_iter().map(|mut values| percentile(&mut values, self.share, self.is_distinct));
        Ok(cast(&each.collect::<Float64Array>(), &self.kind)?)
    }

    fn state(&mut self, groups: EmitTo) -> Result<Vec<ArrayRef>> {
        let taken = self.take(groups);
        let lengths: Vec<usize> = taken.iter().map(Vec::len).collect();
        lists(taken.into_iter().flatten(), lengths.into_iter())
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let floats = cast(&values[0], &DataType::Float64)?;
        lists(counted(&floats, filter).flatten(), counted(&floats, filter).map(|value| usize::from(value.is_some())))
    }

    fn size(&self) -> usize {
        self.values.capacity() * size_of::<Vec<f64>>() + self.bytes
    }
}

/// Of a single group.
impl Accumulator for Groups {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.add(0, counted(&cast(&values[0], &DataType::Float64)?, None).flatten());
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        GroupsAccumulator::merge_batch(self, states, &vec![0; states[0].len()], 1)
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.values[0].drain(..values[0].len() - values[0].logical_null_count());
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        self.moves
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let values = if self.moves { &mut self.values[0].clone() } else { &mut self.values[0] };
        ScalarValue::Float64(percentile(values, self.share, self.is_distinct)).cast_to(&self.kind)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let list = GroupsAccumulator::state(self, EmitTo::All)?;
        self.values.push(Vec::new());
        Ok(vec![ScalarValue::List(Arc::new(list[0].as_list().clone()))])
    }

    fn size(&self) -> usize {
        size_of::<Groups>() + GroupsAccumulator::size(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_come_again_take_no_room() {
        let mut groups =
            Groups { share: 0.5, is_distinct: true, kind: DataType::Float64, values: vec![Vec::new()], bytes: 0, moves: false };
        (0..100_000).for_each(|n| groups.add(0, [f64::from(n % 10)]));
        assert!(groups.bytes <= 20 * size_of::<f64>(), "{}", groups.bytes);
        assert_eq!(Accumulator::evaluate(&mut groups).unwrap(), ScalarValue::from(4.5));
    }
}
