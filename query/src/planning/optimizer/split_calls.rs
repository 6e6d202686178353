//! Divides the calls of an aggregate between two: a lower one with finer groups, and an upper one that
//! combines their results.

use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::{Aggregate, Expr, LogicalPlan, Projection, cast, ident};
use sql::expr_util::unaliased;

use crate::catalog::materialized_view::merge::aggregate_call;

/// The calls of the two aggregates.
#[derive(Default)]
pub(super) struct SplitCalls {
    pub lower: Vec<Expr>,
    pub upper: Vec<Expr>,
}

impl SplitCalls {
    /// Divides `call`, and returns the expression of its result, or `None` if it cannot be divided. A
    /// count is NULL if the upper aggregate has no input. The argument of `avg` must be a float.
    pub(super) fn split(&mut self, call: &Expr) -> Result<Option<Expr>> {
        let Expr::AggregateFunction(call) = unaliased(call) else {
            return Ok(None);
        };
        if call.params.distinct || !call.params.order_by.is_empty() {
            return Ok(None);
        }

        Ok(Some(match call.func.name() {
            "count" => self.add("count", call, "sum")?,
            name @ ("sum" | "min" | "max") => self.add(name, call, name)?,
            "avg" => {
                let sum = self.add("sum", call, "sum")?;
                sum / cast(self.add("count", call, "sum")?, DataType::Float64)
            }
            _ => return Ok(None),
        }))
    }

    /// Adds `upper(lower(…))` for the arguments of `call`, and returns the column of its result.
    fn add(&mut self, lower: &str, call: &AggregateFunction, upper: &str) -> Result<Expr> {
        let partial = self.add_lower(lower, call)?;
        Ok(self.add_upper(aggregate_call(upper, vec![partial])?))
    }

    /// Adds `function` with the arguments and the filter of `call` to the lower aggregate, and returns
    /// its column.
    pub(super) fn add_lower(&mut self, function: &str, call: &AggregateFunction) -> Result<Expr> {
        let mut lower = aggregate_call(function, call.params.args.clone())?;
        if let Expr::AggregateFunction(lower) = &mut lower {
            lower.params.filter.clone_from(&call.params.filter);
        }
        let name = format!("alluvium.partial_{}\t", self.lower.len());
        self.lower.push(lower.alias(&name));
        Ok(ident(name))
    }

    /// Adds `call` to the upper aggregate, and returns its column.
    pub(super) fn add_upper(&mut self, call: Expr) -> Expr {
        let name = format!("alluvium.total_{}\t", self.upper.len());
        self.upper.push(call.alias(&name));
        ident(name)
    }
}

/// Returns the plan that has the columns of `original`: the keys of `upper`, and then `results`.
pub(super) fn with_columns_of(
    original: &Aggregate,
    upper: LogicalPlan,
    results: Vec<Expr>,
) -> Result<LogicalPlan> {
    let keys = upper.schema().columns().into_iter().map(Expr::Column);
    let values = keys.take(original.group_expr_len()?).chain(results);
    let named = values
        .zip(original.schema.columns())
        .map(|(value, name)| value.alias_qualified(name.relation, name.name));
    let projection = Projection::try_new(named.collect(), Arc::new(upper))?;
    Ok(LogicalPlan::Projection(projection))
}
