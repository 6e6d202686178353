//! Limit on the size of a plan after filters and sorts are pushed down.
//!
//! Pushdown replaces each computed column with its defining expression. With nested `x + x AS x`
//! subqueries, a filter on `x` doubles at each level, in a single optimizer rule that no deadline
//! can interrupt. Projections are not pushed down and may nest arbitrarily.

use std::collections::HashMap;

use datafusion::common::Result;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::logical_expr::{Distinct, Expr, LogicalPlan};

use super::{EXPR_NODE_BYTES, MAX_COPIED_BYTES, too_large};
use crate::walk::{WalkPlan, WalkTree};

/// Rejects a plan in which the expressions of a node would grow too large.
pub(super) fn check(plan: &LogicalPlan) -> crate::Result<()> {
    Ok(ExpandedSizes::from_plan(plan).map(drop)?)
}

/// Expanded size in bytes of each computed column, by name. For duplicate names, the maximum.
#[derive(Default)]
struct ExpandedSizes(HashMap<String, usize>);

impl ExpandedSizes {
    /// Checks `node` and its inputs, and returns the sizes of its output columns.
    fn from_plan(node: &LogicalPlan) -> Result<ExpandedSizes> {
        node.apply_subqueries_dyn(|subquery| {
            ExpandedSizes::from_plan(subquery).map(|_| TreeNodeRecursion::Continue)
        })?;

        let names = || {
            node.schema()
                .fields()
                .iter()
                .map(|field| field.name().clone())
        };
        let mut inputs = ExpandedSizes::default();
        for input in node.inputs() {
            let input_sizes = ExpandedSizes::from_plan(input)?;
            match node {
                LogicalPlan::Union(_) => inputs.add(
                    names().zip(
                        input
                            .schema()
                            .fields()
                            .iter()
                            .map(|field| input_sizes.column_bytes(field.name())),
                    ),
                ),
                _ => inputs.add(input_sizes.0),
            }
        }

        if inputs.pushed_down_bytes(node)? > MAX_COPIED_BYTES {
            let description = "filters, sort keys and group keys expand computed columns to too many bytes \
                 (reference each less often)";
            return Err(too_large(description, MAX_COPIED_BYTES, "").into_datafusion());
        }

        let values = match node {
            LogicalPlan::Projection(projection) => &projection.expr,
            LogicalPlan::Aggregate(aggregate) => &aggregate.group_expr,
            _ => return Ok(inputs),
        };
        let mut computed = ExpandedSizes::default();
        computed.add(names().zip(values.iter().map(|value| inputs.expanded_bytes(value))));
        Ok(computed)
    }

    fn add(&mut self, columns: impl IntoIterator<Item = (String, usize)>) {
        for (name, bytes) in columns {
            let largest = self.0.entry(name).or_default();
            *largest = bytes.max(*largest);
        }
    }

    fn column_bytes(&self, name: &str) -> usize {
        self.0
            .get(name)
            .copied()
            .unwrap_or(EXPR_NODE_BYTES + name.len())
    }

    fn pushed_down_bytes(&self, node: &LogicalPlan) -> Result<usize> {
        let sum = |values: &mut dyn Iterator<Item = &Expr>| {
            values
                .map(|value| self.expanded_bytes(value))
                .fold(0, usize::saturating_add)
        };
        Ok(match node {
            LogicalPlan::Projection(_) | LogicalPlan::Values(_) => 0,
            // Each column becomes an aggregate with a copy of the full ordering.
            LogicalPlan::Distinct(Distinct::On(first)) => {
                sum(&mut first.sort_expr.iter().flatten().map(|key| &key.expr))
                    .saturating_mul(first.select_expr.len())
            }
            _ => {
                let mut bytes = 0_usize;
                node.apply_expressions_dyn(|value| {
                    bytes = bytes.saturating_add(self.expanded_bytes(value));
                    Ok(TreeNodeRecursion::Continue)
                })?;
                bytes
            }
        })
    }

    /// Returns the size of an expression after all its columns are inlined.
    fn expanded_bytes(&self, value: &Expr) -> usize {
        let mut bytes = 0_usize;
        let _ = value.apply_dyn(|subexpr| {
            bytes = bytes.saturating_add(match subexpr {
                Expr::Column(column) => self.column_bytes(&column.name),
                Expr::Literal(literal, _) => EXPR_NODE_BYTES.max(literal.size()),
                _ => EXPR_NODE_BYTES,
            });
            Ok(TreeNodeRecursion::Continue)
        });
        bytes
    }
}
