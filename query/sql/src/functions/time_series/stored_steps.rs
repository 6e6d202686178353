//! Counters, integrals and time-weighted averages from the summaries that a view has stored.
//!
//! ```text
//! alluvium.stored_steps(summary, time, NULL of the field's type, fails on overlap, function, options…)
//! ```
//!
//! It stands for `function(x, time, options…)` on the rows that the summaries describe. Like that, it
//! is replaced by a summary per group, `alluvium.stored_summary`, if steps must be divided between
//! buckets. The intermediate state is the stored summaries, each after its length as a `u32`.

use std::sync::Arc;

use arrow_util::sort_keys::SortKeyEncoding;
use arrow_util::steps::{Point, finish};
use arrow_util::stored;
use arrow_util::summary::{SummaryBuilder, borrow_stored};
use datafusion::arrow::array::{
    ArrayRef, AsArray, Float64Array, LargeBinaryArray, LargeBinaryBuilder,
};
use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::{Result, ScalarValue, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Expr, GroupsAccumulator, Signature, Volatility,
    lit,
};
use model::ColumnType;
use model::view::Statistic;

use super::accumulator::{
    Aggregation, GroupState, GroupedAccumulator, Groups, SingleAccumulator, binary_state_field,
};
use super::statistic::parse_statistic;
use super::{constant, invalid_arguments, invalid_state};
use crate::error::Error;
use crate::runtime::cancel::PeriodicCheck;

/// The name of the aggregate that returns the statistic.
pub const STORED_STEPS: &str = "alluvium.stored_steps";
/// The name of the aggregate that returns the summary of each group.
pub const STORED_SUMMARY: &str = "alluvium.stored_summary";

/// The result for a group whose series overlap in time, so that their summaries cannot be joined, or
/// that has an [incomplete](stored) state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnOverlap {
    /// NULL.
    Null,
    /// [`Error::OverlappingSeries`].
    Fail,
}

/// Returns the arguments of both aggregates that follow the summary and the time. `field_type` is
/// the present type of the summarized field.
pub fn stored_arguments(
    statistic: Statistic,
    field_type: ColumnType,
    on_overlap: OnOverlap,
) -> Vec<Expr> {
    let null = match field_type {
        ColumnType::F64 => ScalarValue::Float64(None),
        ColumnType::U64 => ScalarValue::UInt64(None),
        _ => ScalarValue::Int64(None),
    };
    let mut arguments = vec![
        lit(null),
        lit(on_overlap == OnOverlap::Fail),
        lit(statistic.name()),
    ];
    arguments.extend(statistic.options().into_iter().map(lit));
    arguments
}

/// Registers the aggregates.
pub(super) fn register(session: &mut SessionState) {
    for function in [new_udaf(STORED_STEPS), stored_summary_udaf()] {
        session
            .register_udaf(function)
            .expect("registering a function cannot fail");
    }
}

pub(crate) fn stored_summary_udaf() -> Arc<AggregateUDF> {
    new_udaf(STORED_SUMMARY)
}

fn new_udaf(name: &'static str) -> Arc<AggregateUDF> {
    let signature = Signature::user_defined(Volatility::Immutable);
    Arc::new(AggregateUDF::new_from_impl(StoredStepsUdaf {
        name,
        signature,
    }))
}

/// The constant arguments of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredCall {
    pub(crate) statistic: Statistic,
    pub(crate) encoding: SortKeyEncoding,
    pub(crate) fails_on_overlap: bool,
}

impl StoredCall {
    /// Returns the arguments of `call`, if it is one of [`STORED_STEPS`].
    pub(crate) fn of(call: &AggregateFunction) -> Result<Option<StoredCall>> {
        if call.func.name() != STORED_STEPS {
            return Ok(None);
        }
        let constants = call.params.args.iter().skip(2).map_while(Expr::as_literal);
        StoredCall::parse(&Vec::from_iter(constants)).map(Some)
    }

    fn parse(constants: &[&ScalarValue]) -> Result<StoredCall> {
        if let [
            null,
            ScalarValue::Boolean(Some(fails)),
            function,
            options @ ..,
        ] = constants
            && let Some(encoding) = SortKeyEncoding::for_type(&null.data_type())
            && let Some(statistic) = parse_statistic(&function.to_string(), options)?
        {
            return Ok(StoredCall {
                statistic,
                encoding,
                fails_on_overlap: *fails,
            });
        }
        plan_err!("{STORED_STEPS} is internal: read a materialized view instead")
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct StoredStepsUdaf {
    name: &'static str,
    signature: Signature,
}

impl StoredStepsUdaf {
    fn aggregation(&self, args: &AccumulatorArgs<'_>) -> Result<StoredSteps> {
        let constants = args
            .exprs
            .iter()
            .skip(2)
            .map(|argument| constant(self.name, argument));
        Ok(StoredSteps {
            call: StoredCall::parse(&constants.collect::<Result<Vec<_>>>()?)?,
            returns_summary: self.name == STORED_SUMMARY,
        })
    }
}

impl AggregateUDFImpl for StoredStepsUdaf {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, arg_types: &[DataType]) -> Result<Vec<DataType>> {
        match arg_types {
            [DataType::Utf8View, DataType::Timestamp(..), ..] => Ok(arg_types.to_vec()),
            _ => invalid_arguments(self.name, arg_types, "summary, time, options"),
        }
    }

    fn return_type(&self, _arg_types: &[DataType]) -> Result<DataType> {
        Ok(if self.name == STORED_SUMMARY {
            DataType::LargeBinary
        } else {
            DataType::Float64
        })
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        Ok(binary_state_field(args.name))
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        AggregateOrderSensitivity::Insensitive
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        Ok(Box::new(SingleAccumulator::new(self.aggregation(&args)?)))
    }

    fn groups_accumulator_supported(&self, _args: AccumulatorArgs<'_>) -> bool {
        true
    }

    fn create_groups_accumulator(
        &self,
        args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn GroupsAccumulator>> {
        Ok(GroupedAccumulator::boxed(self.aggregation(&args)?))
    }
}

impl GroupState for Vec<u8> {
    fn heap_bytes(&self) -> usize {
        self.capacity()
    }
}

/// Collects the summaries of each group, which may arrive in any order, and joins them at the end.
#[derive(Debug)]
struct StoredSteps {
    call: StoredCall,
    returns_summary: bool,
}

/// Returns the stored summaries in the state of a group.
fn split_summaries(mut state: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = state.split_first_chunk()?;
        let (summary, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        state = rest;
        Some(summary)
    })
}

impl StoredSteps {
    /// Returns the summary of each group. Most have one stored summary, which is only copied.
    fn summarize(&self, states: &[Vec<u8>]) -> Result<LargeBinaryArray> {
        let mut summaries = LargeBinaryBuilder::with_capacity(states.len(), 0);
        let mut cancellation = PeriodicCheck::default();
        for state in states {
            let mut parts = split_summaries(state);
            if let (Some(only), None) = (parts.next(), parts.next())
                && let Some(summary) = borrow_stored(only, self.call.encoding)
            {
                summaries.append_value(summary);
            } else {
                summaries.append_option(self.join(state, &mut cancellation)?.finish());
            }
        }
        Ok(summaries.finish())
    }

    fn join(&self, state: &[u8], cancellation: &mut PeriodicCheck) -> Result<SummaryBuilder> {
        cancellation.before(state.len() / size_of::<Point>())?;
        let parts = split_summaries(state);
        let StoredCall {
            statistic,
            encoding,
            fails_on_overlap,
        } = self.call;
        let joined =
            SummaryBuilder::from_stored(statistic, encoding, parts).map_err(invalid_state)?;
        if joined.is_incomplete() && fails_on_overlap {
            return Err(Error::OverlappingSeries.into_datafusion());
        }
        Ok(joined)
    }
}

impl Aggregation for StoredSteps {
    type State = Vec<u8>;

    fn update(
        &self,
        groups: &mut Groups<Vec<u8>>,
        arguments: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        let texts = arguments[0].as_string_view();
        let mut summary = Vec::new();
        for (row, group) in rows {
            stored::from_text(texts.value(row), &mut summary).map_err(invalid_state)?;
            groups.modify(group, |summaries| {
                summaries.reserve(size_of::<u32>() + summary.len());
                summaries.extend_from_slice(&(summary.len() as u32).to_le_bytes());
                summaries.extend_from_slice(&summary);
            });
        }
        Ok(())
    }

    fn merge(
        &self,
        groups: &mut Groups<Vec<u8>>,
        exported: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        let exported = exported[0].as_binary::<i64>();
        for (row, group) in rows {
            groups.modify(group, |summaries| {
                summaries.extend_from_slice(exported.value(row))
            });
        }
        Ok(())
    }

    fn export(&self, states: &[Vec<u8>]) -> Result<Vec<ArrayRef>> {
        Ok(vec![Arc::new(LargeBinaryArray::from_iter_values(states))])
    }

    fn evaluate(&self, states: &mut [Vec<u8>]) -> Result<ArrayRef> {
        if self.returns_summary {
            return Ok(Arc::new(self.summarize(states)?));
        }

        let statistic = self.call.statistic;
        let mut cancellation = PeriodicCheck::default();
        let results = states.iter().map(|state| {
            let joined = self.join(state, &mut cancellation)?;
            let is_defined = !state.is_empty() && !joined.is_incomplete();
            Ok(finish(statistic, joined.totals(statistic)).filter(|_| is_defined))
        });
        Ok(Arc::new(results.collect::<Result<Float64Array>>()?))
    }
}
