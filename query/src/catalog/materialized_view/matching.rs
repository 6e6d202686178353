//! Finds the stored expressions that equal the argument and the `FILTER` clause of a query's call.
//!
//! Both sides are compared as operations, after the same simplification. A view thus answers only a
//! query that means the same, whichever release or session has defined it.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::logical_expr::Expr;
use datafusion::logical_expr::utils::split_conjunction;
use model::TableSchema;
use model::view::{FieldAggregate, MaterializedView, RowExpression};
use sql::expr_util::unaliased;
use storage::materialized::arrow_type;

use super::calls::{ViewCall, is_own_cast, unguarded};
use super::operations::encode;
use super::patterns::unwrapped;

/// Returns a stored expression as the optimizer would have it, unless its stored values have another
/// type.
pub(super) type Simplify = fn(&RowExpression, &Arc<TableSchema>) -> Option<Expr>;

/// The search among the views of one table.
pub(super) struct Matcher<'a> {
    table: &'a Arc<TableSchema>,
    simplify: Simplify,
    /// The results of `simplify` so far.
    simplified: Vec<(Arc<RowExpression>, Option<Expr>)>,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(table: &'a Arc<TableSchema>, simplify: Simplify) -> Matcher<'a> {
        Matcher {
            table,
            simplify,
            simplified: Vec::new(),
        }
    }

    /// Returns the first form of `call` that `is_answered`, with or without expressions of `view`.
    pub(super) fn find<'c>(
        &mut self,
        call: &ViewCall<'c>,
        view: &MaterializedView,
        is_answered: impl Fn(&ViewCall<'c>) -> bool,
    ) -> Option<ViewCall<'c>> {
        if call.computed.is_none() && is_answered(call) {
            return Some(call.clone());
        }
        let stored = view.definition.aggregates().map(|(_, stored)| stored);
        stored
            .filter(|stored| stored.is_computed())
            .filter_map(|stored| self.with_expressions_of(call, stored))
            .find(is_answered)
    }

    /// Returns `call` in terms of the expression and the condition of `stored`, if it has both.
    fn with_expressions_of<'c>(
        &mut self,
        call: &ViewCall<'c>,
        stored: &FieldAggregate,
    ) -> Option<ViewCall<'c>> {
        let has_argument = match (call.computed, &stored.expression) {
            (Some(argument), Some(expression)) => self.is_argument(expression, argument, call),
            (None, None) => true,
            _ => false,
        };
        if !has_argument {
            return None;
        }

        let mut call = call.clone();
        if let Some(condition) = &stored.condition {
            let others = self.terms_beyond(condition, &call.terms)?;
            call.set_terms(others, self.table);
        }
        call.aggregate.expression = stored.expression.clone();
        call.aggregate.condition = stored.condition.clone();
        Some(call)
    }

    /// Returns whether `argument` is `stored`, apart from what the analyzer adds for its `call`.
    fn is_argument(
        &mut self,
        stored: &Arc<RowExpression>,
        mut argument: &Expr,
        call: &ViewCall<'_>,
    ) -> bool {
        let names = stored.text.names(self.table);
        let simplified = self.simplified(stored, &[argument]);
        let Some(wanted) = simplified.and_then(|value| encode(&value, &names).ok()) else {
            return false;
        };

        let value_type = stored.value_type(self.table);
        let keeps_result = |target: &_| {
            stored.declared.is_none()
                && (*target == arrow_type(value_type)
                    || is_own_cast(call.aggregate.kind, value_type, target))
        };
        while !encode(argument, &names).is_ok_and(|found| found == wanted) {
            let inner = match unaliased(argument) {
                Expr::Cast(cast) if keeps_result(cast.field.data_type()) => &*cast.expr,
                other => unguarded(unwrapped(other), &call.terms),
            };
            if std::ptr::eq(inner, argument) {
                return false;
            }
            argument = inner;
        }
        true
    }

    /// Returns the `terms` that `condition` lacks, if all of its own are among them.
    fn terms_beyond<'c>(
        &mut self,
        condition: &Arc<RowExpression>,
        terms: &[&'c Expr],
    ) -> Option<Vec<&'c Expr>> {
        let names = condition.text.names(self.table);
        let simplified = self.simplified(condition, terms)?;
        let mut others = terms.to_vec();
        for term in split_conjunction(&simplified) {
            let wanted = encode(term, &names).ok()?;
            let is_same = |other: &&Expr| encode(other, &names).is_ok_and(|found| found == wanted);
            others.remove(others.iter().position(is_same)?);
        }
        Some(others)
    }

    /// Returns the simplified form of `stored`, if the `candidates` have all its inputs.
    fn simplified(&mut self, stored: &Arc<RowExpression>, candidates: &[&Expr]) -> Option<Expr> {
        let columns = candidates.iter().flat_map(|expr| expr.column_refs());
        let columns: HashSet<&str> = columns.map(|column| column.name.as_str()).collect();
        let names = stored.text.names(self.table);
        if candidates.is_empty() || !names.iter().all(|name| columns.contains(name)) {
            return None;
        }

        if let Some((_, known)) = self.simplified.iter().find(|(other, _)| other == stored) {
            return known.clone();
        }
        let simplified = (self.simplify)(stored, self.table);
        self.simplified.push((stored.clone(), simplified.clone()));
        simplified
    }
}
