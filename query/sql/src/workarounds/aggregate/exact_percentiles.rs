//! `percentile_cont` at full precision.
//!
//! DataFusion 55.2 truncates the interpolation weight to six digits
//! (datafusion-functions-aggregate, `calculate_percentile`):
//!
//! ```sql
//! -- https://github.com/apache/datafusion/issues/25266
//! SELECT percentile_cont(0.9) WITHIN GROUP (ORDER BY value) FROM generate_series(1, 10)
//! -- correct: 9.1
//! -- stock: 9.099999
//! ```
//!
//! The intermediate state is one list per group (see `percentile_values`).

use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, Float64Array, Float64Builder, ListArray, RecordBatch,
};
use datafusion::arrow::buffer::OffsetBuffer;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Float64Type, Schema};
use datafusion::common::{Result, ScalarValue, exec_datafusion_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{
    AccumulatorArgs, AggregateFunctionSimplification, StateFieldsArgs,
};
use datafusion::logical_expr::utils::format_state_name;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Documentation, EmitTo, GroupsAccumulator,
    Signature,
};

use super::percentile_values::PercentileValues;
use crate::runs::{RunAccumulator, Runs, by_runs};
use crate::workarounds::passes_filter;

/// Replaces DataFusion's `percentile_cont`.
pub(crate) fn register(session: &mut SessionState) {
    let inner = session
        .udaf("percentile_cont")
        .expect("built-in function should be registered");
    session
        .register_udaf(Arc::new(AggregateUDF::new_from_impl(PercentileUdaf(inner))))
        .expect("registering a function cannot fail");
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct PercentileUdaf(Arc<AggregateUDF>);

impl PercentileUdaf {
    fn new_accumulator(
        &self,
        args: AccumulatorArgs<'_>,
        num_groups: usize,
    ) -> Result<PercentileAccumulator> {
        let requested = args.exprs[1].clone();
        let data_type = args.return_field.data_type().clone();
        let is_distinct = args.is_distinct;
        let is_descending = args
            .order_bys
            .first()
            .is_some_and(|key| key.options.descending);

        // Let DataFusion validate that the percentile is a constant between 0 and 1.
        self.0.accumulator(args)?;
        let requested = requested
            .evaluate(&RecordBatch::new_empty(Arc::new(Schema::empty())))?
            .into_array(1)?;
        let requested = cast(&requested, &DataType::Float64)?
            .as_primitive::<Float64Type>()
            .value(0);
        let quantile = if is_descending {
            1.0 - requested
        } else {
            requested
        };

        Ok(PercentileAccumulator {
            quantile,
            is_distinct,
            data_type,
            groups: vec![PercentileValues::default(); num_groups],
            bytes: 0,
            counts_values: false,
        })
    }
}

impl AggregateUDFImpl for PercentileUdaf {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn aliases(&self) -> &[String] {
        self.0.aliases()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        self.0.inner().return_type(arg_types)
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        Ok(vec![Arc::new(Field::new_list(
            format_state_name(args.name, "values"),
            item_field(),
            true,
        ))])
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        Ok(Box::new(self.new_accumulator(args, 1)?))
    }

    fn groups_accumulator_supported(&self, _args: AccumulatorArgs<'_>) -> bool {
        true
    }

    fn create_groups_accumulator(
        &self,
        args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn GroupsAccumulator>> {
        Ok(by_runs(self.new_accumulator(args, 0)?))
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

fn item_field() -> FieldRef {
    Arc::new(Field::new_list_field(DataType::Float64, true))
}

/// Accumulates all values of each group.
#[derive(Debug)]
struct PercentileAccumulator {
    /// Requested percentile in ascending order, from 0 to 1.
    quantile: f64,
    is_distinct: bool,
    /// Result type.
    data_type: DataType,
    groups: Vec<PercentileValues>,
    /// Total allocated memory of `groups`, in bytes.
    bytes: usize,
    /// Whether repeated values are replaced with counts.
    counts_values: bool,
}

impl PercentileAccumulator {
    fn add(&mut self, group: usize, values: impl IntoIterator<Item = f64>) {
        let group = &mut self.groups[group];
        let old_bytes = group.bytes();
        let old_capacity = group.values.capacity();
        group.values.extend(values);
        // Deduplicate whenever the vector grows, leaving capacity for exactly twice the distinct
        // values.
        if self.is_distinct && group.values.capacity() > old_capacity {
            let values = &mut group.values;
            sort_and_dedup(values);
            values.shrink_to(2 * values.len());
            values.reserve_exact(values.len());
        }
        if self.counts_values {
            group.count_repeated();
        }
        self.bytes = self.bytes + group.bytes() - old_bytes;
    }

    fn take_groups(&mut self, emit_to: EmitTo) -> Vec<PercentileValues> {
        let emitted = emit_to.take_needed(&mut self.groups);
        self.bytes -= emitted.iter().map(PercentileValues::bytes).sum::<usize>();
        emitted
    }
}

fn sort_and_dedup(values: &mut Vec<f64>) {
    values.sort_unstable_by(f64::total_cmp);
    values.dedup_by(|a, b| a == b || a.total_cmp(b).is_eq());
}

/// Interpolates linearly between the two nearest values. Reorders the values of `group`.
fn percentile(group: &mut PercentileValues, quantile: f64, is_distinct: bool) -> Option<f64> {
    if is_distinct {
        sort_and_dedup(&mut group.values);
    }
    let (lower, upper, weight) = group.nearest(quantile)?;
    Some(interpolate(lower, upper, weight))
}

/// Returns the value at the fraction `weight` of the way from `lower` to `upper`.
pub(crate) fn interpolate(lower: f64, upper: f64, weight: f64) -> f64 {
    if weight == 0.0 || upper == lower {
        lower
    } else if (upper - lower).is_finite() {
        lower + (upper - lower) * weight
    } else {
        lower * (1.0 - weight) + upper * weight
    }
}

fn build_lists(
    values: Float64Array,
    lengths: impl Iterator<Item = usize>,
) -> Result<Vec<ArrayRef>> {
    i32::try_from(values.len()).map_err(|_| {
        exec_datafusion_err!(
            "too many values for percentile_cont; use approx_percentile, which needs \
                 little memory"
        )
    })?;
    Ok(vec![Arc::new(ListArray::try_new(
        item_field(),
        OffsetBuffer::from_lengths(lengths),
        Arc::new(values),
        None,
    )?)])
}

/// Yields the value of each row, or `None` if it is NULL or the row is filtered out.
fn filtered_values<'a>(
    floats: &'a ArrayRef,
    filter: Option<&'a BooleanArray>,
) -> impl Iterator<Item = Option<f64>> {
    floats
        .as_primitive::<Float64Type>()
        .iter()
        .enumerate()
        .map(move |(row, value)| value.filter(|_| passes_filter(filter, row)))
}

impl RunAccumulator for PercentileAccumulator {
    fn update_runs(
        &mut self,
        arguments: &[ArrayRef],
        runs: &Runs,
        filter: Option<&BooleanArray>,
    ) -> Result<()> {
        self.groups
            .resize_with(runs.total_groups(), PercentileValues::default);
        let floats = cast(&arguments[0], &DataType::Float64)?;
        let (floats, runs) = runs.select(&[floats], 1, filter)?;
        let floats = floats[0].as_primitive::<Float64Type>().values();
        for (rows, group) in runs.iter() {
            self.add(group, floats[rows].iter().copied());
        }
        Ok(())
    }

    fn allow_counts(&mut self) {
        self.counts_values = !self.is_distinct;
    }
}

impl GroupsAccumulator for PercentileAccumulator {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        group_indices: &[usize],
        filter: Option<&BooleanArray>,
        num_groups: usize,
    ) -> Result<()> {
        self.groups
            .resize_with(num_groups, PercentileValues::default);
        let floats = cast(&values[0], &DataType::Float64)?;
        for (value, group) in filtered_values(&floats, filter).zip(group_indices) {
            self.add(*group, value);
        }
        Ok(())
    }

    fn merge_batch(
        &mut self,
        states: &[ArrayRef],
        group_indices: &[usize],
        num_groups: usize,
    ) -> Result<()> {
        self.groups
            .resize_with(num_groups, PercentileValues::default);
        let lists = states[0].as_list::<i32>();
        let items = lists.values().as_primitive::<Float64Type>();
        for (offsets, &group) in lists.offsets().windows(2).zip(group_indices) {
            let old_bytes = self.groups[group].bytes();
            let values = self.groups[group]
                .merge_counts(items, offsets[0] as usize..offsets[1] as usize)
                .ok_or_else(|| exec_datafusion_err!("invalid partial state of percentile_cont"))?;
            self.bytes = self.bytes + self.groups[group].bytes() - old_bytes;
            self.add(group, values.iter().copied());
        }
        Ok(())
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        let results = self
            .take_groups(emit_to)
            .into_iter()
            .map(|mut values| percentile(&mut values, self.quantile, self.is_distinct));
        Ok(cast(&results.collect::<Float64Array>(), &self.data_type)?)
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        let emitted = self.take_groups(emit_to);
        let mut items =
            Float64Builder::with_capacity(emitted.iter().map(|group| group.values.len()).sum());
        let lengths: Vec<usize> = emitted
            .into_iter()
            .map(|group| group.write_state(&mut items))
            .collect();
        build_lists(items.finish(), lengths.into_iter())
    }

    fn convert_to_state(
        &self,
        values: &[ArrayRef],
        filter: Option<&BooleanArray>,
    ) -> Result<Vec<ArrayRef>> {
        let floats = cast(&values[0], &DataType::Float64)?;
        build_lists(
            Float64Array::from_iter_values(filtered_values(&floats, filter).flatten()),
            filtered_values(&floats, filter).map(|value| usize::from(value.is_some())),
        )
    }

    fn size(&self) -> usize {
        self.groups.capacity() * size_of::<PercentileValues>() + self.bytes
    }
}

/// Treats all input as a single group.
impl Accumulator for PercentileAccumulator {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.add(
            0,
            filtered_values(&cast(&values[0], &DataType::Float64)?, None).flatten(),
        );
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        GroupsAccumulator::merge_batch(self, states, &vec![0; states[0].len()], 1)
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let values = &mut self.groups[0];
        ScalarValue::Float64(percentile(values, self.quantile, self.is_distinct))
            .cast_to(&self.data_type)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let list = GroupsAccumulator::state(self, EmitTo::All)?;
        self.groups.push(PercentileValues::default());
        Ok(vec![ScalarValue::List(Arc::new(list[0].as_list().clone()))])
    }

    fn size(&self) -> usize {
        size_of::<PercentileAccumulator>() + GroupsAccumulator::size(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_values_use_no_extra_memory() {
        let mut accumulator = PercentileAccumulator {
            quantile: 0.5,
            is_distinct: true,
            data_type: DataType::Float64,
            groups: vec![PercentileValues::default()],
            bytes: 0,
            counts_values: false,
        };
        (0..100_000).for_each(|n| accumulator.add(0, [f64::from(n % 10)]));
        assert!(
            accumulator.bytes <= 20 * size_of::<f64>(),
            "{}",
            accumulator.bytes
        );
        assert_eq!(
            Accumulator::evaluate(&mut accumulator).unwrap(),
            ScalarValue::from(4.5)
        );
    }
}
