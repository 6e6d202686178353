//! Rewrites `ASOF JOIN b MATCH_CONDITION (m) ON k` to `LEFT JOIN b ON marker(m) AND k`.

use std::ops::ControlFlow;

use datafusion::execution::session_state::SessionState;
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, JoinConstraint, JoinOperator, Select, Spanned, Statement, TableFactor,
    TableWithJoins, VisitorMut,
};

use crate::Result;
use crate::error::Error;
use crate::functions::identity::IdentityFunction;
use crate::syntax::ast_util::function_call;
use crate::walk::WalkSyntaxMut;

/// The function that marks the match condition.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct MatchCondition;

impl IdentityFunction for MatchCondition {
    const NAME: &str = "alluvium.match_condition";
}

/// Registers the marker function.
pub fn register(session: &mut SessionState) {
    MatchCondition.register(session);
}

/// Rewrites every `ASOF JOIN` of a statement. Call it after `unsupported_syntax`, which rejects
/// calls of the marker.
pub fn rewrite_asof_joins(statement: &mut Statement) -> Result<()> {
    statement
        .visit_mut_dyn(&mut AsOfJoinRewriter)
        .break_value()
        .map_or(Ok(()), Err)
}

struct AsOfJoinRewriter;

impl VisitorMut for AsOfJoinRewriter {
    type Break = Error;

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<Error> {
        select.from.iter_mut().try_for_each(rewrite_joins)
    }

    fn pre_visit_table_factor(&mut self, table: &mut TableFactor) -> ControlFlow<Error> {
        match table {
            TableFactor::NestedJoin {
                table_with_joins, ..
            } => rewrite_joins(table_with_joins),
            _ => ControlFlow::Continue(()),
        }
    }
}

fn rewrite_joins(tables: &mut TableWithJoins) -> ControlFlow<Error> {
    for join in &mut tables.joins {
        let JoinOperator::AsOf {
            match_condition,
            constraint,
        } = &join.join_operator
        else {
            continue;
        };

        let marked = function_call(MatchCondition::NAME, [match_condition.clone()]);
        let condition = match constraint {
            JoinConstraint::None => marked,
            JoinConstraint::On(keys) => Expr::BinaryOp {
                left: Box::new(marked),
                op: BinaryOperator::And,
                right: Box::new(keys.clone()),
            },
            _ => {
                let message =
                    "ASOF JOIN does not support USING; write ON a.device_id = b.device_id";
                let position = match_condition.span().start;
                return ControlFlow::Break(Error::sql_at(message.to_owned(), position));
            }
        };
        join.join_operator = JoinOperator::LeftOuter(JoinConstraint::On(condition));
    }

    ControlFlow::Continue(())
}
