//! Is this plan still small once its conditions and orders have moved down to the tables?
//!
//! On their way, each computed column in them is replaced by its expression. Where queries of `x + x AS x` stand in each other, a condition on `x`
//! doubles with each, within one rule that no deadline interrupts. What only computes columns moves nowhere, and may be as deep as it likes.

use std::collections::HashMap;

use datafusion::common::Result;
use datafusion::common::tree_node::{TreeNode, TreeNodeRecursion};
use datafusion::logical_expr::{Distinct, Expr, LogicalPlan};

use super::{MAX_COPIED_BYTES, PART_BYTES, too_large};

/// Refuses a plan with a step whose expressions would grow too large.
pub(super) fn check(plan: &LogicalPlan) -> crate::Result<()> {
    Ok(Computed::of(plan).map(drop)?)
}

/// The bytes of what each computed column stands for, by its name; of several with one name, the most.
#[derive(Default)]
struct Computed(HashMap<String, usize>);

impl Computed {
    /// Of the rows that a step gives, having checked it and all below.
    fn of(step: &LogicalPlan) -> Result<Computed> {
        step.apply_subqueries(|subquery| Computed::of(subquery).map(|_| TreeNodeRecursion::Continue))?;
        let names = || step.schema().fields().iter().map(|field| field.name().clone());
        let mut given = Computed::default();
        for input in step.inputs() {
            let of_input = Computed::of(input)?;
            match step {
                LogicalPlan::Union(_) => given.add(names().zip(input.schema().fields().iter().map(|field| of_input.column(field.name())))),
                _ => given.add(of_input.0),
            }
        }
        if given.moved_bytes(step)? > MAX_COPIED_BYTES {
            let what = "conditions, orders and groups repeat what computed columns stand for (use each less often): too many bytes";
            return Err(too_large(what, MAX_COPIED_BYTES, "").inside());
        }
        let values = match step {
            LogicalPlan::Projection(projection) => &projection.expr,
            LogicalPlan::Aggregate(aggregate) => &aggregate.group_expr,
            _ => return Ok(given),
        };
        let mut computed = Computed::default();
        computed.add(names().zip(values.iter().map(|value| given.bytes_of(value))));
        Ok(computed)
    }

    fn add(&mut self, columns: impl IntoIterator<Item = (String, usize)>) {
        for (name, bytes) in columns {
            let most = self.0.entry(name).or_default();
            *most = bytes.max(*most);
        }
    }

    fn column(&self, name: &str) -> usize {
        self.0.get(name).copied().unwrap_or(PART_BYTES + name.len())
    }

    fn moved_bytes(&self, step: &LogicalPlan) -> Result<usize> {
        let sum = |values: &mut dyn Iterator<Item = &Expr>| values.map(|value| self.bytes_of(value)).fold(0, usize::saturating_add);
        Ok(match step {
            LogicalPlan::Projection(_) | LogicalPlan::Values(_) => 0,
            // Each column becomes an aggregate with the whole order.
            LogicalPlan::Distinct(Distinct::On(first)) => {
                sum(&mut first.sort_expr.iter().flatten().map(|key| &key.expr)).saturating_mul(first.select_expr.len())
            }
            _ => {
                let mut bytes = 0_usize;
                step.apply_expressions(|value| {
                    bytes = bytes.saturating_add(self.bytes_of(value));
                    Ok(TreeNodeRecursion::Continue)
                })?;
                bytes
            }
        })
    }

    /// Of an expression with all of its columns replaced.
    fn bytes_of(&self, value: &Expr) -> usize {
        let mut bytes = 0_usize;
        let _ = value.apply(|part| {
            bytes = bytes.saturating_add(match part {
                Expr::Column(column) => self.column(&column.name),
                Expr::Literal(literal, _) => PART_BYTES.max(literal.size()),
                _ => PART_BYTES,
            });
            Ok(TreeNodeRecursion::Continue)
        });
        bytes
    }
}
