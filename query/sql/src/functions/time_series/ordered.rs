//! Signatures of the aggregates that select a value by an order other than time: `arg_max`,
//! `arg_min`, `mode` and `percentile_disc`.

use std::sync::Arc;

use datafusion::arrow::compute::SortOptions;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::{Result, ScalarValue, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::{AggregateFunction, AggregateFunctionParams};
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawAggregateExpr};
use datafusion::logical_expr::utils::{AggregateOrderSensitivity, format_state_name};
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Expr, GroupsAccumulator, Signature, Volatility,
    udaf_default_schema_name,
};
use datafusion::physical_expr::expressions::Literal;

use super::accumulator::{GroupedAccumulator, SingleAccumulator};
use super::frequencies::Frequencies;
use super::invalid_arguments;
use super::selector::KeySelector;
use crate::arrays::row_format::RowFormat;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Kind {
    /// `arg_min`, or in descending order `arg_max`.
    FirstByKey,
    Mode,
    Percentile,
}

/// Registers the aggregates and their planner.
pub(super) fn register(session: &mut SessionState) {
    for kind in [Kind::FirstByKey, Kind::Mode, Kind::Percentile] {
        for is_descending in [false, true] {
            session
                .register_udaf(new_udaf(kind, is_descending))
                .expect("registering a function cannot fail");
        }
    }
    session
        .register_expr_planner(Arc::new(WithinGroupPlanner))
        .expect("registering a planner cannot fail");
}

fn new_udaf(kind: Kind, is_descending: bool) -> Arc<AggregateUDF> {
    Arc::new(AggregateUDF::new_from_impl(OrderedUdaf {
        kind,
        is_descending,
        signature: Signature::user_defined(Volatility::Immutable),
    }))
}

/// Replaces the order of `WITHIN GROUP` with the function for its direction. DataFusion would either
/// sort the input, or omit the order from a plan for another node.
#[derive(Debug)]
struct WithinGroupPlanner;

impl ExprPlanner for WithinGroupPlanner {
    fn plan_aggregate(
        &self,
        mut call: RawAggregateExpr,
    ) -> Result<PlannerResult<RawAggregateExpr>> {
        if let Some(function) = call.func.inner().downcast_ref::<OrderedUdaf>()
            && function.supports_within_group_clause()
            && let Some(order) = call.order_by.pop()
        {
            let planned = AggregateFunction::new_udf(
                new_udaf(function.kind, !order.asc),
                call.args,
                call.distinct,
                call.filter,
                Vec::new(),
                call.null_treatment,
            );
            return Ok(PlannerResult::Planned(Expr::AggregateFunction(planned)));
        }
        Ok(PlannerResult::Original(call))
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct OrderedUdaf {
    kind: Kind,
    is_descending: bool,
    signature: Signature,
}

/// The computation for one call.
enum Computation {
    Selector(KeySelector),
    Frequencies(Frequencies),
}

impl OrderedUdaf {
    /// Returns the name that the statement has.
    fn sql_name(&self) -> &'static str {
        match self.kind {
            Kind::FirstByKey if self.is_descending => "arg_max",
            Kind::FirstByKey => "arg_min",
            Kind::Mode => "mode",
            Kind::Percentile => "percentile_disc",
        }
    }

    fn computation(&self, args: &AccumulatorArgs<'_>) -> Result<Computation> {
        if args.is_distinct {
            let name = self.sql_name();
            return plan_err!("{name}(DISTINCT …) is not supported; omit DISTINCT");
        }

        let column = |index: usize, is_descending: bool| {
            let order = SortOptions::new(is_descending, true);
            (args.expr_fields[index].data_type().clone(), order)
        };
        let fraction = match self.kind {
            Kind::FirstByKey => {
                let format = RowFormat::new(&[column(1, self.is_descending), column(0, false)])?;
                return Ok(Computation::Selector(KeySelector {
                    format,
                    is_descending: self.is_descending,
                }));
            }
            Kind::Mode => None,
            Kind::Percentile => match args.exprs[1].downcast_ref().map(Literal::value) {
                Some(ScalarValue::Float64(Some(fraction @ 0.0..=1.0))) => Some(*fraction),
                _ => {
                    return plan_err!(
                        "the fraction of percentile_disc must be a constant from 0 to 1"
                    );
                }
            },
        };
        let format = RowFormat::new(&[column(0, self.is_descending)])?;
        Ok(Computation::Frequencies(Frequencies { format, fraction }))
    }
}

impl AggregateUDFImpl for OrderedUdaf {
    fn name(&self) -> &str {
        match (self.kind, self.is_descending) {
            (Kind::Mode, true) => "alluvium.mode_descending",
            (Kind::Percentile, true) => "alluvium.percentile_disc_descending",
            _ => self.sql_name(),
        }
    }

    // The name of a result column must not show the internal name, but must differ by direction.
    fn schema_name(&self, params: &AggregateFunctionParams) -> Result<String> {
        let name = udaf_default_schema_name(self, params)?;
        Ok(match name.strip_prefix(self.name()) {
            Some(call) if self.name() != self.sql_name() => {
                format!("{}{call} DESC", self.sql_name())
            }
            _ => name,
        })
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, given: &[DataType]) -> Result<Vec<DataType>> {
        let name = self.sql_name();
        let (ordered, coerced) = match (self.kind, given) {
            (Kind::FirstByKey, [_, ordered]) | (Kind::Mode, [ordered]) => (ordered, given.to_vec()),
            (Kind::Percentile, [ordered, fraction])
                if fraction.is_numeric() || fraction.is_null() =>
            {
                (ordered, vec![ordered.clone(), DataType::Float64])
            }
            (Kind::FirstByKey, _) => return invalid_arguments(name, given, "value, key"),
            (Kind::Mode, _) => return invalid_arguments(name, given, "value"),
            (Kind::Percentile, _) => return invalid_arguments(name, given, "value, fraction"),
        };

        // Arrow orders these differently from SQL.
        if ordered.is_nested() || matches!(ordered, DataType::Interval(_)) {
            return plan_err!(
                "{name} cannot order intervals, lists or structs; use a number, such as \
                 extract(epoch FROM x)"
            );
        }
        Ok(coerced)
    }

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        Ok(given[0].clone())
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        let field = |name: &str, data_type: DataType| {
            let name = format_state_name(args.name, name);
            Arc::new(Field::new(name, data_type, true))
        };
        let input = |index: usize| args.input_fields[index].data_type().clone();
        Ok(match self.kind {
            Kind::FirstByKey => vec![field("value", input(0)), field("key", input(1))],
            Kind::Mode | Kind::Percentile => vec![
                field("values", DataType::new_large_list(input(0), true)),
                field("counts", DataType::new_large_list(DataType::UInt64, true)),
            ],
        })
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        AggregateOrderSensitivity::Insensitive
    }

    fn supports_within_group_clause(&self) -> bool {
        self.kind != Kind::FirstByKey
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        match self.computation(&args)? {
            Computation::Selector(selector) => Ok(Box::new(SingleAccumulator::new(selector))),
            Computation::Frequencies(counter) => Ok(Box::new(SingleAccumulator::new(counter))),
        }
    }

    fn create_sliding_accumulator(
        &self,
        _args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn Accumulator>> {
        super::refuse_sliding_frame(self.sql_name())
    }

    fn groups_accumulator_supported(&self, _args: AccumulatorArgs<'_>) -> bool {
        true
    }

    fn create_groups_accumulator(
        &self,
        args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn GroupsAccumulator>> {
        match self.computation(&args)? {
            Computation::Selector(selector) => Ok(GroupedAccumulator::boxed(selector)),
            Computation::Frequencies(counter) => Ok(GroupedAccumulator::boxed(counter)),
        }
    }
}
