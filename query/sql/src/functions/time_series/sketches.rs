//! `approx_percentile` and `approx_distinct`, whose results do not depend on the order or the
//! grouping of rows. Each has a second form that takes the states of a materialized view.
//!
//! The intermediate state is the one that a view stores, without base64.

use std::sync::Arc;

use arrow_util::distinct::{CanonicalValues, DistinctSketch};
use arrow_util::percentiles::{DIGITS, Histogram, Rounding};
use arrow_util::stored::{self, InvalidState};
use datafusion::arrow::array::{ArrayRef, AsArray, Float64Array, LargeBinaryArray, UInt64Array};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, FieldRef, Float64Type};
use datafusion::common::{Result, ScalarValue, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::{AggregateFunctionParams, WindowFunctionParams};
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, GroupsAccumulator, Signature, Volatility,
    udaf_default_schema_name, udaf_default_window_function_schema_name,
};

use super::accumulator::{
    Aggregation, GroupState, GroupedAccumulator, Groups, SingleAccumulator, binary_state_field,
};
use super::{coerce_number, constant, invalid_arguments, invalid_state, refuse_sliding_frame};
use crate::error::Error;
use crate::runs::Runs;
use crate::runtime::cancel::check_current;

/// The name of `approx_distinct` in plans.
pub const APPROX_DISTINCT: &str = "alluvium.approx_distinct";
const APPROX_PERCENTILE: &str = "approx_percentile";
const DEFAULT_DIGITS: u8 = 3;

/// The name of each function, whether it counts distinct values, and whether it takes states.
const FUNCTIONS: [(&str, bool, bool); 4] = [
    (APPROX_PERCENTILE, false, false),
    ("alluvium.stored_approx_percentile", false, true),
    (APPROX_DISTINCT, true, false),
    ("alluvium.stored_approx_distinct", true, true),
];

/// Registers the functions.
pub(super) fn register(session: &mut SessionState) {
    for (name, is_distinct_count, is_stored) in FUNCTIONS {
        let signature = Signature::user_defined(Volatility::Immutable);
        let function = SketchUdaf {
            name,
            is_distinct_count,
            is_stored,
            signature,
        };
        let mut function = AggregateUDF::new_from_impl(function);
        if name == APPROX_DISTINCT {
            function = function.with_aliases(["approx_distinct"]);
        }
        session
            .register_udaf(Arc::new(function))
            .expect("registering a function cannot fail");
    }
}

/// Returns the fraction and the digits of `approx_percentile`, given its arguments after the value.
///
/// # Errors
///
/// Fails if one is missing or out of range.
pub fn parse_percentile_options(options: &[&ScalarValue]) -> Result<(f64, u8)> {
    let number = |index: usize| options.get(index)?.to_string().parse::<f64>().ok();
    let Some(fraction) = number(0).filter(|fraction| (0.0..=1.0).contains(fraction)) else {
        return plan_err!("the fraction of approx_percentile must be from 0 to 1, such as 0.95");
    };
    let digits = match options.len() {
        1 => Some(DEFAULT_DIGITS),
        _ => DIGITS
            .into_iter()
            .find(|digits| number(1) == Some(f64::from(*digits))),
    };
    match digits {
        Some(digits) => Ok((fraction.abs(), digits)),
        None => plan_err!("the digits of approx_percentile must be 2, 3, 4 or 5"),
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct SketchUdaf {
    name: &'static str,
    is_distinct_count: bool,
    is_stored: bool,
    signature: Signature,
}

impl SketchUdaf {
    /// Returns the name as statements have it.
    fn visible_name(&self) -> &str {
        self.name.trim_start_matches("alluvium.")
    }

    fn percentile(&self, args: &AccumulatorArgs<'_>) -> Result<Sketching<Percentile>> {
        if args.is_distinct {
            return plan_err!("{}(DISTINCT …) is not supported; omit DISTINCT", self.name);
        }
        let options = args
            .exprs
            .iter()
            .skip(1)
            .map(|option| constant(self.name, option));
        let Ok(options) = options.collect::<Result<Vec<_>>>() else {
            return plan_err!("the fraction and the digits of approx_percentile must be constants");
        };
        let (fraction, digits) = parse_percentile_options(&options)?;
        Ok(self.with(Percentile {
            fraction,
            rounding: Rounding::new(digits),
        }))
    }

    fn with<S>(&self, sketch: S) -> Sketching<S> {
        Sketching {
            sketch,
            is_stored: self.is_stored,
        }
    }
}

impl AggregateUDFImpl for SketchUdaf {
    fn name(&self) -> &str {
        self.name
    }

    fn schema_name(&self, params: &AggregateFunctionParams) -> Result<String> {
        Ok(udaf_default_schema_name(self, params)?.replacen(self.name, self.visible_name(), 1))
    }

    fn window_function_schema_name(&self, params: &WindowFunctionParams) -> Result<String> {
        let name = udaf_default_window_function_schema_name(self, params)?;
        Ok(name.replacen(self.name, self.visible_name(), 1))
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, arg_types: &[DataType]) -> Result<Vec<DataType>> {
        let (arity, usage) = if self.is_distinct_count {
            (1..=1, "value")
        } else {
            (2..=3, "number, fraction [, digits]")
        };
        let coerce = |(position, data_type): (usize, &DataType)| match position {
            0 if self.is_stored => data_type.is_string().then_some(DataType::Utf8View),
            0 if self.is_distinct_count => Some(data_type.clone()),
            _ => coerce_number(data_type),
        };
        let coerced: Option<Vec<DataType>> = arg_types.iter().enumerate().map(coerce).collect();
        match coerced {
            Some(coerced) if arity.contains(&coerced.len()) => Ok(coerced),
            _ => invalid_arguments(self.visible_name(), arg_types, usage),
        }
    }

    fn return_type(&self, _arg_types: &[DataType]) -> Result<DataType> {
        Ok(if self.is_distinct_count {
            DataType::UInt64
        } else {
            DataType::Float64
        })
    }

    fn default_value(&self, data_type: &DataType) -> Result<ScalarValue> {
        if self.is_distinct_count {
            Ok(ScalarValue::UInt64(Some(0)))
        } else {
            ScalarValue::try_from(data_type)
        }
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        Ok(binary_state_field(args.name))
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        AggregateOrderSensitivity::Insensitive
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        Ok(if self.is_distinct_count {
            Box::new(SingleAccumulator::new(self.with(DistinctCount)))
        } else {
            Box::new(SingleAccumulator::new(self.percentile(&args)?))
        })
    }

    fn create_sliding_accumulator(
        &self,
        _args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn Accumulator>> {
        refuse_sliding_frame(self.visible_name())
    }

    fn groups_accumulator_supported(&self, _args: AccumulatorArgs<'_>) -> bool {
        true
    }

    fn create_groups_accumulator(
        &self,
        args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn GroupsAccumulator>> {
        Ok(if self.is_distinct_count {
            GroupedAccumulator::boxed(self.with(DistinctCount))
        } else {
            GroupedAccumulator::boxed(self.percentile(&args)?)
        })
    }
}

/// The operations on the states of one of the functions.
trait Sketch: std::fmt::Debug + Send + Sync + 'static {
    type State: GroupState;

    fn add_rows(
        &self,
        groups: &mut Groups<Self::State>,
        values: &ArrayRef,
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()>;

    fn add_runs(
        &self,
        groups: &mut Groups<Self::State>,
        values: &ArrayRef,
        runs: &Runs,
    ) -> Result<()>;

    fn add_encoded(&self, state: &mut Self::State, encoded: &[u8]) -> Result<(), InvalidState>;

    fn encode(&self, state: &Self::State) -> Option<Vec<u8>>;

    fn results(&self, states: &[Self::State]) -> ArrayRef;
}

/// The aggregation of rows, or of the states of a view.
#[derive(Debug)]
struct Sketching<S> {
    sketch: S,
    is_stored: bool,
}

impl<S: Sketch> Sketching<S> {
    fn add_encoded(
        &self,
        groups: &mut Groups<S::State>,
        group: usize,
        encoded: &[u8],
    ) -> Result<()> {
        if encoded == [stored::INCOMPLETE_FORMAT] {
            return Err(Error::OverlappingSeries.into_datafusion());
        }
        let mut result = Ok(());
        groups.modify(group, |state| {
            result = self.sketch.add_encoded(state, encoded)
        });
        result.map_err(invalid_state)
    }
}

impl<S: Sketch> Aggregation for Sketching<S> {
    type State = S::State;

    fn update(
        &self,
        groups: &mut Groups<S::State>,
        arguments: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        if !self.is_stored {
            return self.sketch.add_rows(groups, &arguments[0], rows);
        }
        let texts = arguments[0].as_string_view();
        let mut encoded = Vec::new();
        for (row, group) in rows {
            stored::from_text(texts.value(row), &mut encoded).map_err(invalid_state)?;
            self.add_encoded(groups, group, &encoded)?;
        }
        Ok(())
    }

    fn update_runs(
        &self,
        groups: &mut Groups<S::State>,
        arguments: &[ArrayRef],
        runs: &Runs,
    ) -> Result<()> {
        if self.is_stored {
            let rows = runs.row_groups().iter().copied().enumerate();
            return self.update(groups, arguments, rows);
        }
        self.sketch.add_runs(groups, &arguments[0], runs)
    }

    fn merge(
        &self,
        groups: &mut Groups<S::State>,
        exported: &[ArrayRef],
        mut rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        let exported = exported[0].as_binary::<i64>();
        rows.try_for_each(|(row, group)| self.add_encoded(groups, group, exported.value(row)))
    }

    fn export(&self, states: &[S::State]) -> Result<Vec<ArrayRef>> {
        check_current()?;
        let encoded = states.iter().map(|state| self.sketch.encode(state));
        Ok(vec![Arc::new(encoded.collect::<LargeBinaryArray>())])
    }

    fn evaluate(&self, states: &mut [S::State]) -> Result<ArrayRef> {
        check_current()?;
        Ok(self.sketch.results(states))
    }
}

#[derive(Debug)]
struct Percentile {
    fraction: f64,
    rounding: Rounding,
}

impl GroupState for Histogram {
    fn heap_bytes(&self) -> usize {
        Histogram::heap_bytes(self)
    }
}

impl Sketch for Percentile {
    type State = Histogram;

    fn add_rows(
        &self,
        groups: &mut Groups<Histogram>,
        values: &ArrayRef,
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        let values = cast(values, &DataType::Float64)?;
        let values: &[f64] = values.as_primitive::<Float64Type>().values();
        let mut rounding = self.rounding.clone();
        groups.modify_each(rows, |histogram, row| {
            histogram.add(rounding.key(values[row]), 1)
        });
        Ok(())
    }

    fn add_runs(
        &self,
        groups: &mut Groups<Histogram>,
        values: &ArrayRef,
        runs: &Runs,
    ) -> Result<()> {
        let values = cast(values, &DataType::Float64)?;
        let values: &[f64] = values.as_primitive::<Float64Type>().values();
        let mut rounding = self.rounding.clone();
        for (rows, group) in runs.iter() {
            groups.modify(group, |histogram| {
                for value in &values[rows] {
                    histogram.add(rounding.key(*value), 1);
                }
            });
        }
        Ok(())
    }

    fn add_encoded(&self, state: &mut Histogram, encoded: &[u8]) -> Result<(), InvalidState> {
        state.merge(encoded, &self.rounding)
    }

    fn encode(&self, state: &Histogram) -> Option<Vec<u8>> {
        state.encode(&self.rounding)
    }

    fn results(&self, states: &[Histogram]) -> ArrayRef {
        let result =
            |state: &Histogram| Some(self.rounding.value(state.percentile(self.fraction)?));
        Arc::new(states.iter().map(result).collect::<Float64Array>())
    }
}

#[derive(Debug)]
struct DistinctCount;

impl GroupState for DistinctSketch {
    fn heap_bytes(&self) -> usize {
        DistinctSketch::heap_bytes(self)
    }
}

impl Sketch for DistinctCount {
    type State = DistinctSketch;

    fn add_rows(
        &self,
        groups: &mut Groups<DistinctSketch>,
        values: &ArrayRef,
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        let values = CanonicalValues::new(values)?;
        groups.modify_each(rows, |sketch, row| sketch.add(&values, row));
        Ok(())
    }

    fn add_runs(
        &self,
        groups: &mut Groups<DistinctSketch>,
        values: &ArrayRef,
        runs: &Runs,
    ) -> Result<()> {
        // A value that repeats the previous one changes nothing.
        let (values, indices) = if values.data_type().is_nested() {
            (values.clone(), runs.row_groups().to_vec())
        } else {
            let (values, parts) = runs.split_at_changes(values)?;
            (values, parts.groups().to_vec())
        };
        self.add_rows(groups, &values, indices.into_iter().enumerate())
    }

    fn add_encoded(&self, state: &mut DistinctSketch, encoded: &[u8]) -> Result<(), InvalidState> {
        state.merge(encoded)
    }

    fn encode(&self, state: &DistinctSketch) -> Option<Vec<u8>> {
        state.encode()
    }

    fn results(&self, states: &[DistinctSketch]) -> ArrayRef {
        Arc::new(UInt64Array::from_iter_values(
            states.iter().map(DistinctSketch::estimate),
        ))
    }
}
