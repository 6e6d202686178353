//! Variances, correlations and trends that are right where values are large and near each other, and where they stand still.
//!
//! DataFusion's `corr` of groups sums squares, which have no digits left for such values as times are. All of them round the mean where parts are
//! put together, so that a constant has a variance, and over it a slope of 10^16 (datafusion-functions-aggregate 55.2). Here all are
//! made of one kind of [`Moments`], which is also what one node sends to another.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, BooleanArray, Float64Array};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Float64Type};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::format_state_name;
use datafusion::logical_expr::{Accumulator, AggregateUDF, AggregateUDFImpl, Documentation, EmitTo, GroupsAccumulator, Signature};

use crate::corrections::counts;
use crate::corrections::windows::moving::Summary;

/// Of at least one pair; `None` is NULL.
pub(super) type Value = fn(Moments) -> Option<f64>;

const FUNCTIONS: [(&str, Value); 15] = [
    ("var", |m| (m.count > 1.0).then(|| m.xx / (m.count - 1.0))),
    ("var_pop", |m| Some(m.xx / m.count)),
    ("stddev", |m| (m.count > 1.0).then(|| (m.xx / (m.count - 1.0)).sqrt())),
    ("stddev_pop", |m| Some((m.xx / m.count).sqrt())),
    ("covar_samp", |m| (m.count > 1.0).then(|| m.xy / (m.count - 1.0))),
    ("covar_pop", |m| Some(m.xy / m.count)),
    ("corr", |m| (m.xx != 0.0 && m.yy != 0.0).then(|| (m.xy / m.xx.sqrt() / m.yy.sqrt()).clamp(-1.0, 1.0))),
    ("regr_r2", |m| (m.xx != 0.0).then(|| if m.yy == 0.0 { 1.0 } else { m.xy / m.xx * (m.xy / m.yy) })),
    ("regr_slope", |m| (m.xx != 0.0).then(|| m.xy / m.xx)),
    ("regr_intercept", |m| (m.xx != 0.0).then(|| m.mean_y - m.xy / m.xx * m.mean_x)),
    ("regr_avgy", |m| Some(m.mean_y)),
    ("regr_avgx", |m| Some(m.mean_x)),
    ("regr_syy", |m| Some(m.yy)),
    ("regr_sxx", |m| Some(m.xx)),
    ("regr_sxy", |m| Some(m.xy)),
];

/// Puts them in the place of DataFusion's.
pub(crate) fn register(session: &mut SessionState) {
    for (name, _) in FUNCTIONS {
        let inner = session.udaf(name).expect("DataFusion has this function");
        session.register_udaf(Arc::new(AggregateUDF::new_from_impl(OfMoments(inner)))).expect("a session takes functions");
    }
}

/// The value of the function of this name, if it is one of these.
pub(crate) fn named(function: &str) -> Option<Value> {
    FUNCTIONS.iter().find(|(name, _)| *name == function).map(|(_, value)| *value)
}

/// Of some pairs (y, x); a function of one value has it as both.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Moments {
    count: f64,
    mean_y: f64,
    mean_x: f64,
    /// Sums of the products of the distances from the means.
    yy: f64,
    xx: f64,
    xy: f64,
}

const PARTS: [&str; 6] = ["count", "mean_y", "mean_x", "yy", "xx", "xy"];

impl Moments {
    fn of(y: f64, x: f64) -> Moments {
        // Of what is no finite number no distance is known.
        let none = |value: f64| if value.is_finite() { 0.0 } else { f64::NAN };
        Moments { count: 1.0, mean_y: y, mean_x: x, yy: none(y), xx: none(x), xy: none(y) + none(x) }
    }

    fn parts(self) -> [f64; 6] {
        [self.count, self.mean_y, self.mean_x, self.yy, self.xx, self.xy]
    }

    fn from_parts([count, mean_y, mean_x, yy, xx, xy]: [f64; 6]) -> Moments {
        Moments { count, mean_y, mean_x, yy, xx, xy }
    }

    fn value(self, of: Value) -> Option<f64> {
        Some(self).filter(|all| all.count > 0.0).and_then(of)
    }
}

/// Calls `each` with the number and the moments of the rows that count and in which nothing is NULL.
fn for_rows(values: &[ArrayRef], filter: Option<&BooleanArray>, mut each: impl FnMut(usize, Moments)) -> Result<()> {
    let (y, x) = (cast(&values[0], &DataType::Float64)?, cast(&values[values.len() - 1], &DataType::Float64)?);
    let (y, x) = (y.as_primitive::<Float64Type>(), x.as_primitive::<Float64Type>());
    for row in (0..y.len()).filter(|&row| y.is_valid(row) && x.is_valid(row) && counts(filter, row)) {
        each(row, Moments::of(y.value(row), x.value(row)));
    }
    Ok(())
}

impl Summary for Moments {
    fn of_each(values: &[ArrayRef], mut each: impl FnMut(Moments)) -> Result<()> {
        for_rows(values, None, |_, row| each(row))
    }

    /// Chan, Golub and LeVeque, 1979.
    fn and(self, other: Moments) -> Moments {
        if self.count == 0.0 || other.count == 0.0 {
            return if self.count == 0.0 { other } else { self };
        }
        let count = self.count + other.count;
        let (y, x, share) = (other.mean_y - self.mean_y, other.mean_x - self.mean_x, other.count / count);
        let weight = self.count * share;
        Moments {
            count,
            mean_y: self.mean_y + y * share,
            mean_x: self.mean_x + x * share,
            yy: self.yy + other.yy + y * y * weight,
            xx: self.xx + other.xx + x * x * weight,
            xy: self.xy + other.xy + x * y * weight,
        }
    }
}

/// With `DISTINCT` it is DataFusion's.
#[derive(Debug, PartialEq, Eq, Hash)]
struct OfMoments(Arc<AggregateUDF>);

impl OfMoments {
    fn groups(&self, groups: usize, args: &AccumulatorArgs<'_>) -> Groups {
        let value = named(self.name()).expect("it is one of these");
        Groups { value, arguments: args.exprs.len(), moments: vec![Moments::default(); groups] }
    }
}

impl AggregateUDFImpl for OfMoments {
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
        match args.is_distinct {
            true => self.0.inner().state_fields(args),
            false => Ok(PARTS.map(|part| Arc::new(Field::new(format_state_name(args.name, part), DataType::Float64, true))).into()),
        }
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        if args.is_distinct { self.0.inner().accumulator(args) } else { Ok(Box::new(self.groups(1, &args))) }
    }

    fn groups_accumulator_supported(&self, args: AccumulatorArgs<'_>) -> bool {
        !args.is_distinct
    }

    fn create_groups_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn GroupsAccumulator>> {
        Ok(Box::new(self.groups(0, &args)))
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.0.inner().documentation()
    }
}

/// The moments of each group.
#[derive(Debug)]
struct Groups {
    value: Value,
    /// Of the function: what it is ordered by comes behind them.
    arguments: usize,
    moments: Vec<Moments>,
}

fn columns(moments: &[Moments]) -> Vec<ArrayRef> {
    (0..PARTS.len()).map(|part| Arc::new(Float64Array::from_iter_values(moments.iter().map(|m| m.parts()[part]))) as _).collect()
}

impl GroupsAccumulator for Groups {
    fn update_batch(&mut self, values: &[ArrayRef], group_of: &[usize], filter: Option<&BooleanArray>, groups: usize) -> Result<()> {
        self.moments.resize(groups, Moments::default());
        for_rows(&values[..self.arguments], filter, |row, one| self.moments[group_of[row]] = self.moments[group_of[row]].and(one))
    }

    fn merge_batch(&mut self, states: &[ArrayRef], group_of: &[usize], groups: usize) -> Result<()> {
        self.moments.resize(groups, Moments::default());
        let parts: [&Float64Array; 6] = std::array::from_fn(|part| states[part].as_primitive());
        for (row, &group) in group_of.iter().enumerate() {
            self.moments[group] = self.moments[group].and(Moments::from_parts(parts.map(|part| part.value(row))));
        }
        Ok(())
    }

    fn evaluate(&mut self, groups: EmitTo) -> Result<ArrayRef> {
        Ok(Arc::new(groups.take_needed(&mut self.moments).into_iter().map(|all| all.value(self.value)).collect::<Float64Array>()))
    }

    fn state(&mut self, groups: EmitTo) -> Result<Vec<ArrayRef>> {
        Ok(columns(&groups.take_needed(&mut self.moments)))
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let mut moments = vec![Moments::default(); values[0].len()];
        for_rows(&values[..self.arguments], filter, |row, one| moments[row] = one)?;
        Ok(columns(&moments))
    }

    fn size(&self) -> usize {
        self.moments.capacity() * size_of::<Moments>()
    }
}

/// Of a single group.
impl Accumulator for Groups {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        let all = &mut self.moments[0];
        for_rows(&values[..self.arguments], None, |_, one| *all = all.and(one))
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        GroupsAccumulator::merge_batch(self, states, &vec![0; states[0].len()], 1)
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        Ok(ScalarValue::Float64(self.moments[0].value(self.value)))
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        Ok(self.moments[0].parts().map(ScalarValue::from).into())
    }

    fn size(&self) -> usize {
        size_of::<Groups>() + GroupsAccumulator::size(self)
    }
}
