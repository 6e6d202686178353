//! Runs for the aggregates that DataFusion defines and this crate does not wrap.

use datafusion::common::Result;
use datafusion::functions_aggregate::any_value::AnyValue;
use datafusion::functions_aggregate::bool_and_or::{BoolAnd, BoolOr};
use datafusion::functions_aggregate::first_last::{FirstValue, LastValue};
use datafusion::functions_aggregate::median::Median;
use datafusion::logical_expr::GroupsAccumulator;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;

use super::first_value::FirstValueAccumulator;
use super::reduce::{self, Reduction};
use super::{by_runs, with_reduction};

/// Returns an accumulator that takes runs, if `call` is one of these aggregates.
pub(super) fn accumulator(
    call: &AggregateFunctionExpr,
) -> Result<Option<Box<dyn GroupsAccumulator>>> {
    if call.is_distinct() {
        return Ok(None);
    }

    let function = call.fun().inner();
    let is_last = function.is::<LastValue>();
    let is_any = function.is::<AnyValue>();
    if is_last || is_any || function.is::<FirstValue>() {
        let accumulator = FirstValueAccumulator::new(call, is_last, is_any || call.ignore_nulls())?;
        return Ok(accumulator.map(by_runs));
    }

    let reduction: Reduction = match function {
        _ if !call.groups_accumulator_supported() => return Ok(None),
        _ if function.is::<BoolAnd>() => reduce::logical::<true>,
        _ if function.is::<BoolOr>() => reduce::logical::<false>,
        _ if function.is::<Median>() => reduce::list,
        _ => return Ok(None),
    };
    let accumulator = call.create_groups_accumulator()?;
    Ok(Some(with_reduction(accumulator, reduction)))
}
