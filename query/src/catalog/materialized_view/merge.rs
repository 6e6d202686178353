//! Builds the aggregation that combines the partial aggregates of a view's state table.
//!
//! The expressions need no type coercion, because the optimizer adds them after the analyzer has run.

use std::sync::LazyLock;

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::{Column, Result, ScalarValue, plan_datafusion_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::{SessionState, SessionStateBuilder};
use datafusion::logical_expr::{Case, Expr, LogicalPlan, LogicalPlanBuilder, cast, lit};
use model::view::{AggregateKind, FieldAggregate, MaterializedView, SUM_HIGH_UNIT, StateKind};
use model::{ColumnId, ColumnKind, ColumnType, TableSchema};
use sql::functions;
use sql::workarounds;

/// The SQL functions, as every session has them. A catalog provider has no access to its session.
static FUNCTIONS: LazyLock<SessionState> = LazyLock::new(|| {
    let mut state = SessionStateBuilder::new().with_default_features().build();
    functions::register(&mut state);
    workarounds::register(&mut state);
    functions::apply_limits(&mut state);
    state
});

/// Returns a call of the scalar function `name`.
pub(crate) fn call(name: &str, arguments: Vec<Expr>) -> Result<Expr> {
    Ok(FUNCTIONS.udf(name)?.call(arguments))
}

/// Returns a call of the aggregate function `name`.
pub(crate) fn aggregate_call(name: &str, arguments: Vec<Expr>) -> Result<Expr> {
    Ok(FUNCTIONS.udaf(name)?.call(arguments))
}

/// Returns a reference to the column `name`, which is not parsed as SQL.
pub(super) fn column(name: &str) -> Expr {
    Expr::Column(Column::new_unqualified(name))
}

/// Returns whether the state of `view` determines `aggregate`.
pub(super) fn can_answer(view: &MaterializedView, aggregate: FieldAggregate) -> bool {
    // The other states that an aggregate needs are always stored along with this one.
    let kind = match aggregate.kind {
        AggregateKind::Count => StateKind::Count,
        AggregateKind::Sum | AggregateKind::Avg => StateKind::Sum,
        AggregateKind::Min => StateKind::Min,
        AggregateKind::Max => StateKind::Max,
        AggregateKind::First => StateKind::First,
        AggregateKind::Last => StateKind::Last,
    };
    view.state(kind, aggregate.field).is_some()
}

/// The aggregate calls over a state table that some results need.
pub(super) struct StateMerge<'a> {
    view: &'a MaterializedView,
    state_table: &'a TableSchema,
    calls: Vec<Expr>,
}

impl<'a> StateMerge<'a> {
    pub(super) fn new(view: &'a MaterializedView, state_table: &'a TableSchema) -> StateMerge<'a> {
        StateMerge {
            view,
            state_table,
            calls: Vec::new(),
        }
    }

    /// Returns the expression that computes `aggregate` from the output of
    /// [`group_by`](StateMerge::group_by).
    pub(super) fn result(&mut self, aggregate: FieldAggregate) -> Result<Expr> {
        let name = aggregate.kind.name();
        let field = aggregate.field;
        match aggregate.kind {
            AggregateKind::Count => {
                // Without `GROUP BY`, there is a result even if there are no rows.
                let count = self.merge("sum", StateKind::Count, field)?;
                let if_empty = (Box::new(count.clone().is_null()), Box::new(lit(0_i64)));
                Ok(Expr::Case(Case::new(
                    None,
                    vec![if_empty],
                    Some(Box::new(count)),
                )))
            }
            AggregateKind::Sum => self.sum(field),
            AggregateKind::Avg => {
                let count = self.merge("sum", StateKind::Count, field)?;
                Ok(self.float_sum(field)? / cast(count, DataType::Float64))
            }
            AggregateKind::Min => self.merge(name, StateKind::Min, field),
            AggregateKind::Max => self.merge(name, StateKind::Max, field),
            AggregateKind::First => {
                self.select(name, StateKind::First, StateKind::FirstTime, field)
            }
            AggregateKind::Last => self.select(name, StateKind::Last, StateKind::LastTime, field),
        }
    }

    /// Groups `states`, the rows of the state table, by `keys`. The keys are the first columns of
    /// the result.
    pub(super) fn group_by(self, states: LogicalPlan, keys: Vec<Expr>) -> Result<LogicalPlan> {
        let calls = self
            .calls
            .into_iter()
            .enumerate()
            .map(|(index, call)| call.alias(call_name(index)));
        LogicalPlanBuilder::from(states)
            .aggregate(keys, calls)?
            .build()
    }

    /// Returns the sum in the type of the field. An integer overflow is an error, as in `sum`.
    fn sum(&mut self, field: Option<ColumnId>) -> Result<Expr> {
        let unit = match self.state(StateKind::Sum, field)?.kind {
            ColumnKind::Field(ColumnType::I64) => ScalarValue::from(SUM_HIGH_UNIT as i64),
            ColumnKind::Field(ColumnType::U64) => ScalarValue::from(SUM_HIGH_UNIT),
            _ => return self.float_sum(field),
        };
        let high = self.merge("sum", StateKind::SumHigh, field)?;
        let low = self.merge("sum", StateKind::Sum, field)?;
        call("+", vec![call("*", vec![high, lit(unit)])?, low])
    }

    fn float_sum(&mut self, field: Option<ColumnId>) -> Result<Expr> {
        if self.view.state(StateKind::SumHigh, field).is_none() {
            return self.merge("sum", StateKind::Sum, field);
        }
        let part = |kind| -> Result<Expr> {
            Ok(cast(
                column(&self.state(kind, field)?.name),
                DataType::Float64,
            ))
        };
        let sum = part(StateKind::SumHigh)? * lit(SUM_HIGH_UNIT as f64) + part(StateKind::Sum)?;
        self.add_call("sum", vec![sum])
    }

    /// Applies the aggregate `function` to one state column.
    fn merge(&mut self, function: &str, kind: StateKind, field: Option<ColumnId>) -> Result<Expr> {
        let values = column(&self.state(kind, field)?.name);
        self.add_call(function, vec![values])
    }

    /// Applies `first` or `last` to a state column and the column with its times.
    fn select(
        &mut self,
        function: &str,
        values: StateKind,
        times: StateKind,
        field: Option<ColumnId>,
    ) -> Result<Expr> {
        let values = column(&self.state(values, field)?.name);
        let times = column(&self.state(times, field)?.name);
        let times = cast(times, DataType::Timestamp(TimeUnit::Nanosecond, None));
        self.add_call(function, vec![values, times])
    }

    /// Adds an aggregate call, unless it exists, and returns the column with its result.
    fn add_call(&mut self, function: &str, arguments: Vec<Expr>) -> Result<Expr> {
        let call = aggregate_call(function, arguments)?;
        let index = self
            .calls
            .iter()
            .position(|other| *other == call)
            .unwrap_or_else(|| {
                self.calls.push(call);
                self.calls.len() - 1
            });
        Ok(column(&call_name(index)))
    }

    fn state(&self, kind: StateKind, field: Option<ColumnId>) -> Result<&'a model::Column> {
        let table = self.state_table;
        let id = self.view.state(kind, field);
        id.and_then(|id| table.column_by_id(id)).ok_or_else(|| {
            plan_datafusion_err!("materialized view {} lacks the state {kind:?}", table.name)
        })
    }
}

fn call_name(index: usize) -> String {
    format!("alluvium.merged_{index}")
}
