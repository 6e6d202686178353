//! Numerically stable variance, covariance, correlation and regression aggregates.
//!
//! In DataFusion 55.2 the grouped `corr` sums squares, which cancels catastrophically for large,
//! close values such as timestamps. All of these aggregates also round the mean when they merge
//! partial states, so a constant gets a nonzero variance and a regression on it a slope of 10^16
//! (datafusion-functions-aggregate):
//!
//! ```sql
//! -- https://github.com/apache/datafusion/pull/24953
//! SELECT round(corr(value, value + 1e9), 2) FROM generate_series(1, 100) GROUP BY value > 0
//! -- correct: 1.0
//! -- stock: 0.92
//! ```
//!
//! Here every function is computed from [`Moments`], which is also the intermediate state.
//!
//! A further case:
//!
//! ```sql
//! -- Merging partial states.
//! SELECT var(x) > 0 FROM (SELECT 0.1 AS x FROM range(3) UNION ALL SELECT 0.1 FROM range(3))
//! GROUP BY x
//! -- correct: false
//! -- stock: true
//! ```

use std::sync::Arc;

pub(crate) use arrow_util::moments::Moments;
use datafusion::arrow::array::{Array, ArrayRef, AsArray, BooleanArray, Float64Array};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Float64Type};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::format_state_name;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Documentation, EmitTo, GroupsAccumulator,
    Signature, Volatility,
};

use crate::runs::reduce::fold_slice;
use crate::runs::{RunAccumulator, Runs, by_runs};
use crate::workarounds::passes_filter;

/// Computes a statistic from the moments of at least one pair. `None` means NULL.
pub(super) type StatisticFn = fn(Moments) -> Option<f64>;

const FUNCTIONS: [(&str, StatisticFn); 15] = [
    ("var", |m| (m.count > 1.0).then(|| m.xx / (m.count - 1.0))),
    ("var_pop", |m| Some(m.xx / m.count)),
    ("stddev", |m| {
        (m.count > 1.0).then(|| (m.xx / (m.count - 1.0)).sqrt())
    }),
    ("stddev_pop", |m| Some((m.xx / m.count).sqrt())),
    ("covar_samp", |m| {
        (m.count > 1.0).then(|| m.xy / (m.count - 1.0))
    }),
    ("covar_pop", |m| Some(m.xy / m.count)),
    ("corr", |m| {
        (m.xx != 0.0 && m.yy != 0.0).then(|| (m.xy / m.xx.sqrt() / m.yy.sqrt()).clamp(-1.0, 1.0))
    }),
    ("regr_r2", |m| {
        (m.xx != 0.0).then(|| {
            if m.yy == 0.0 {
                1.0
            } else {
                m.xy / m.xx * (m.xy / m.yy)
            }
        })
    }),
    ("regr_slope", |m| (m.xx != 0.0).then(|| m.xy / m.xx)),
    ("regr_intercept", |m| {
        (m.xx != 0.0).then(|| m.mean_y - m.xy / m.xx * m.mean_x)
    }),
    ("regr_avgy", |m| Some(m.mean_y)),
    ("regr_avgx", |m| Some(m.mean_x)),
    ("regr_syy", |m| Some(m.yy)),
    ("regr_sxx", |m| Some(m.xx)),
    ("regr_sxy", |m| Some(m.xy)),
];

/// The functions that take the states of a view, and the function of rows that each stands for.
const STORED_FUNCTIONS: [(&str, &str); 4] = [
    ("alluvium.stored_var_samp", "var"),
    ("alluvium.stored_var_pop", "var_pop"),
    ("alluvium.stored_stddev_samp", "stddev"),
    ("alluvium.stored_stddev_pop", "stddev_pop"),
];

/// Replaces DataFusion's versions of these aggregates.
pub(crate) fn register(session: &mut SessionState) {
    for (name, _) in FUNCTIONS {
        let inner = session
            .udaf(name)
            .expect("built-in function should be registered");
        session
            .register_udaf(Arc::new(AggregateUDF::new_from_impl(MomentsUdaf(
                inner, None,
            ))))
            .expect("registering a function cannot fail");
    }

    for (name, function) in STORED_FUNCTIONS {
        let inner = session.udaf(function).expect("it was registered above");
        let signature = Signature::exact(vec![DataType::Float64; 3], Volatility::Immutable);
        let stored = MomentsUdaf(inner, Some(StoredForm { name, signature }));
        session
            .register_udaf(Arc::new(AggregateUDF::new_from_impl(stored)))
            .expect("registering a function cannot fail");
    }
}

/// Returns the statistic with this function name, if it is implemented here.
pub(crate) fn statistic_by_name(function: &str) -> Option<StatisticFn> {
    FUNCTIONS
        .iter()
        .find(|(name, _)| *name == function)
        .map(|(_, value)| *value)
}

const STATE_FIELDS: [&str; 6] = ["count", "mean_y", "mean_x", "yy", "xx", "xy"];

fn to_state(m: Moments) -> [f64; 6] {
    [m.count, m.mean_y, m.mean_x, m.yy, m.xx, m.xy]
}

fn from_state([count, mean_y, mean_x, yy, xx, xy]: [f64; 6]) -> Moments {
    Moments {
        count,
        mean_y,
        mean_x,
        yy,
        xx,
        xy,
    }
}

fn evaluate(total: Moments, statistic: StatisticFn) -> Option<f64> {
    Some(total)
        .filter(|total| total.count > 0.0)
        .and_then(statistic)
}

/// Calls `callback` with the index and moments of each row that passes the filter and has no NULL
/// argument. Three arguments are the stored count, mean and squared deviations of a view.
fn for_each_row(
    values: &[ArrayRef],
    filter: Option<&BooleanArray>,
    mut callback: impl FnMut(usize, Moments),
) -> Result<()> {
    if let [counts, means, deviations] = values {
        let [counts, means, deviations] =
            [counts, means, deviations].map(AsArray::as_primitive::<Float64Type>);
        for row in (0..means.len()).filter(|&row| means.is_valid(row) && passes_filter(filter, row))
        {
            let stored =
                Moments::from_variance(counts.value(row), means.value(row), deviations.value(row));
            callback(row, stored);
        }
        return Ok(());
    }

    let y = cast(&values[0], &DataType::Float64)?;
    let x = cast(&values[values.len() - 1], &DataType::Float64)?;
    let y = y.as_primitive::<Float64Type>();
    let x = x.as_primitive::<Float64Type>();
    for row in
        (0..y.len()).filter(|&row| y.is_valid(row) && x.is_valid(row) && passes_filter(filter, row))
    {
        callback(row, Moments::from_pair(y.value(row), x.value(row)));
    }
    Ok(())
}

/// An aggregate computed from [`Moments`]. Calls with `DISTINCT` are delegated to DataFusion.
#[derive(Debug, PartialEq, Eq, Hash)]
struct MomentsUdaf(Arc<AggregateUDF>, Option<StoredForm>);

/// The name and the arguments of a function that takes the states of a view.
#[derive(Debug, PartialEq, Eq, Hash)]
struct StoredForm {
    name: &'static str,
    signature: Signature,
}

impl MomentsUdaf {
    fn groups(&self, groups: usize, args: &AccumulatorArgs<'_>) -> MomentsAccumulator {
        let statistic =
            statistic_by_name(self.0.name()).expect("the function is listed in FUNCTIONS");
        MomentsAccumulator {
            statistic,
            num_args: args.exprs.len(),
            moments: vec![Moments::default(); groups],
        }
    }
}

impl AggregateUDFImpl for MomentsUdaf {
    fn name(&self) -> &str {
        self.1.as_ref().map_or(self.0.name(), |stored| stored.name)
    }

    fn aliases(&self) -> &[String] {
        if self.1.is_some() {
            &[]
        } else {
            self.0.aliases()
        }
    }

    fn signature(&self) -> &Signature {
        self.1
            .as_ref()
            .map_or(self.0.signature(), |stored| &stored.signature)
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        self.0.inner().return_type(arg_types)
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        if args.is_distinct {
            self.0.inner().state_fields(args)
        } else {
            Ok(STATE_FIELDS
                .map(|column| {
                    Arc::new(Field::new(
                        format_state_name(args.name, column),
                        DataType::Float64,
                        true,
                    ))
                })
                .into())
        }
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        if args.is_distinct {
            self.0.inner().accumulator(args)
        } else {
            Ok(Box::new(self.groups(1, &args)))
        }
    }

    fn groups_accumulator_supported(&self, args: AccumulatorArgs<'_>) -> bool {
        !args.is_distinct
    }

    fn create_groups_accumulator(
        &self,
        args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn GroupsAccumulator>> {
        Ok(by_runs(self.groups(0, &args)))
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.0.inner().documentation()
    }
}

/// Accumulates the moments of each group.
#[derive(Debug)]
struct MomentsAccumulator {
    statistic: StatisticFn,
    /// Number of function arguments. Any `ORDER BY` expressions follow them in the input.
    num_args: usize,
    moments: Vec<Moments>,
}

fn to_state_columns(moments: &[Moments]) -> Vec<ArrayRef> {
    (0..STATE_FIELDS.len())
        .map(|column| {
            Arc::new(Float64Array::from_iter_values(
                moments.iter().map(|m| to_state(*m)[column]),
            )) as _
        })
        .collect()
}

/// Returns the mean of one or more values. That of a constant is exact.
fn mean(values: &[f64]) -> f64 {
    let first = values[0];
    first + fold_slice(values, 0.0, |value| value - first, |a, b| a + b) / values.len() as f64
}

fn squared_deviations(values: &[f64], mean: f64) -> f64 {
    let square = |value: f64| (value - mean) * (value - mean);
    fold_slice(values, 0.0, square, |a, b| a + b)
}

/// Returns the moments of one or more pairs, in two passes. Without `x`, it equals `y`.
fn slice_moments(y: &[f64], x: Option<&[f64]>) -> Moments {
    let mean_y = mean(y);
    let mut moments = Moments::from_variance(y.len() as f64, mean_y, squared_deviations(y, mean_y));
    if let Some(x) = x {
        moments.mean_x = mean(x);
        moments.xx = squared_deviations(x, moments.mean_x);
        let product = |(y, x): (&f64, &f64)| (y - mean_y) * (x - moments.mean_x);
        moments.xy = y.iter().zip(x).map(product).sum();
    }
    if (moments.yy + moments.xx).is_finite() {
        return moments;
    }

    // The passes would make the mean NaN where single rows make it infinite.
    let pairs = y.iter().zip(x.unwrap_or(y));
    let rows = pairs.map(|(y, x)| Moments::from_pair(*y, *x));
    rows.fold(Moments::default(), Moments::merge)
}

impl RunAccumulator for MomentsAccumulator {
    fn update_runs(
        &mut self,
        arguments: &[ArrayRef],
        runs: &Runs,
        filter: Option<&BooleanArray>,
    ) -> Result<()> {
        // The states of a view are merged one by one.
        if self.num_args > 2 {
            let groups = runs.row_groups();
            let total = runs.total_groups();
            return GroupsAccumulator::update_batch(self, arguments, groups, filter, total);
        }

        self.moments.resize(runs.total_groups(), Moments::default());
        let floats = arguments[..self.num_args]
            .iter()
            .map(|argument| cast(argument, &DataType::Float64));
        let floats = floats.collect::<Result<Vec<_>, _>>()?;
        let (floats, runs) = runs.select(&floats, self.num_args, filter)?;
        let y = floats[0].as_primitive::<Float64Type>().values();
        let x = floats.get(1).map(AsArray::as_primitive::<Float64Type>);
        for (rows, group) in runs.iter() {
            let x = x.map(|x| &x.values()[rows.clone()]);
            self.moments[group] = self.moments[group].merge(slice_moments(&y[rows], x));
        }
        Ok(())
    }
}

impl GroupsAccumulator for MomentsAccumulator {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        group_indices: &[usize],
        filter: Option<&BooleanArray>,
        num_groups: usize,
    ) -> Result<()> {
        self.moments.resize(num_groups, Moments::default());
        for_each_row(&values[..self.num_args], filter, |row, row_moments| {
            self.moments[group_indices[row]] = self.moments[group_indices[row]].merge(row_moments)
        })
    }

    fn merge_batch(
        &mut self,
        states: &[ArrayRef],
        group_indices: &[usize],
        num_groups: usize,
    ) -> Result<()> {
        self.moments.resize(num_groups, Moments::default());
        let state_columns: [&Float64Array; 6] =
            std::array::from_fn(|column| states[column].as_primitive());
        for (row, &group) in group_indices.iter().enumerate() {
            self.moments[group] = self.moments[group]
                .merge(from_state(state_columns.map(|column| column.value(row))));
        }
        Ok(())
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        Ok(Arc::new(
            emit_to
                .take_needed(&mut self.moments)
                .into_iter()
                .map(|total| evaluate(total, self.statistic))
                .collect::<Float64Array>(),
        ))
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        Ok(to_state_columns(&emit_to.take_needed(&mut self.moments)))
    }

    fn convert_to_state(
        &self,
        values: &[ArrayRef],
        filter: Option<&BooleanArray>,
    ) -> Result<Vec<ArrayRef>> {
        let mut moments = vec![Moments::default(); values[0].len()];
        for_each_row(&values[..self.num_args], filter, |row, row_moments| {
            moments[row] = row_moments
        })?;
        Ok(to_state_columns(&moments))
    }

    fn size(&self) -> usize {
        self.moments.capacity() * size_of::<Moments>()
    }
}

/// Treats all input as a single group.
impl Accumulator for MomentsAccumulator {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        let total = &mut self.moments[0];
        for_each_row(&values[..self.num_args], None, |_, row_moments| {
            *total = total.merge(row_moments)
        })
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        GroupsAccumulator::merge_batch(self, states, &vec![0; states[0].len()], 1)
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        Ok(ScalarValue::Float64(evaluate(
            self.moments[0],
            self.statistic,
        )))
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        Ok(to_state(self.moments[0]).map(ScalarValue::from).into())
    }

    fn size(&self) -> usize {
        size_of::<MomentsAccumulator>() + GroupsAccumulator::size(self)
    }
}
