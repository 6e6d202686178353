//! Limit on the size of a statement after expression expansion.
//!
//! The planner expands `x BETWEEN 1 AND 2` to `x >= 1 AND x <= 2`, and `coalesce(x, 0)` to a
//! `CASE`, which duplicates `x`. If `x` is itself such an expression, a few hundred bytes of SQL
//! double with each level, in a single planner step that no deadline can interrupt. This module
//! overestimates the number of copies beforehand.

use std::collections::HashMap;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Statement, Visitor,
};

use super::EXPR_NODE_BYTES;
use crate::Result;
use crate::error::Error;
use crate::walk::WalkSyntax;

/// Maximum number of expression nodes that expansion may add. A long literal or name counts as
/// several. The longest possible `IN` list may be duplicated once.
const MAX_COPIES: usize = 1 << 19;
/// An `IN` list of up to this many values is expanded into comparisons.
const MAX_INLINED_LIST_LEN: usize = 3;

/// Rejects a statement whose expressions would be duplicated too often.
pub fn check(statement: &Statement) -> Result<()> {
    statement
        .visit_dyn(&mut CopyCounter::default())
        .break_value()
        .map_or(Ok(()), Err)
}

#[derive(Default)]
struct CopyCounter {
    /// Operands not visited yet, and how often their parent repeats them.
    repeated: HashMap<*const Expr, usize>,
    /// Repetition count of each expression on the current path, outermost first.
    multiplicities: Vec<usize>,
    copies: usize,
}

impl Visitor for CopyCounter {
    type Break = Error;

    fn pre_visit_expr(&mut self, expression: &Expr) -> ControlFlow<Error> {
        let multiplicity = self.multiplicities.last().unwrap_or(&1)
            * self
                .repeated
                .remove(&std::ptr::from_ref(expression))
                .unwrap_or(1);
        self.multiplicities.push(multiplicity);

        if multiplicity > 1 {
            let has_text = matches!(
                expression,
                Expr::Value(_)
                    | Expr::TypedString(_)
                    | Expr::Identifier(_)
                    | Expr::CompoundIdentifier(_)
            );
            let text_bytes = if has_text {
                expression.to_string().len()
            } else {
                0
            };
            self.copies += (multiplicity - 1) * (1 + text_bytes / EXPR_NODE_BYTES);
        }

        if self.copies > MAX_COPIES {
            let description =
                "nested BETWEEN, IN, CASE and coalesce expressions duplicate their operands too \
                 often"
                    .to_owned();
            return ControlFlow::Break(Error::TooLarge {
                description,
                limit: MAX_COPIES,
                setting: "",
            });
        }

        let (operands, multiplicity) = repeated_operands(expression);
        self.repeated.extend(
            operands
                .into_iter()
                .map(|operand| (std::ptr::from_ref(operand), multiplicity)),
        );
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, _expression: &Expr) -> ControlFlow<Error> {
        self.multiplicities.pop();
        ControlFlow::Continue(())
    }
}

/// Returns the operands that expanding `expression` may duplicate, and how often each would occur.
fn repeated_operands(expression: &Expr) -> (Vec<&Expr>, usize) {
    match expression {
        Expr::Between { expr, .. } | Expr::Floor { expr, .. } => (vec![expr], 2),
        Expr::InList { expr, list, .. } if (2..=MAX_INLINED_LIST_LEN).contains(&list.len()) => {
            (vec![expr], list.len())
        }
        Expr::AnyOp { left, right, .. } | Expr::AllOp { left, right, .. } => (vec![left, right], 4),
        Expr::Case { conditions, .. } => {
            (conditions.iter().map(|when| &when.condition).collect(), 2)
        }
        Expr::Function(call) => {
            let name = call
                .name
                .0
                .last()
                .and_then(|name| name.as_ident())
                .map_or("", |name| name.value.as_str());
            let is_coalesce_like = ["coalesce", "nvl", "nvl2", "ifnull"]
                .iter()
                .any(|candidate| name.eq_ignore_ascii_case(candidate));
            let (true, FunctionArguments::List(list)) = (is_coalesce_like, &call.args) else {
                return (Vec::new(), 1);
            };

            let all_but_last = list.args.iter().rev().skip(1);
            let values = all_but_last.filter_map(|arg| {
                if let FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) = arg {
                    Some(value)
                } else {
                    None
                }
            });
            (values.collect(), 2)
        }
        _ => (Vec::new(), 1),
    }
}

#[cfg(test)]
mod tests {
    use datafusion::sql::sqlparser::parser::Parser;

    use super::*;
    use crate::syntax::dialect::AlluviumDialect;

    #[test]
    fn exponential_expansion_is_rejected_but_linear_growth_is_not() {
        let is_rejected = |pattern: &str, levels| {
            let nested = (0..levels).fold("x".to_owned(), |inner, _| pattern.replace('@', &inner));
            check(
                &Parser::parse_sql(&AlluviumDialect::default(), &format!("SELECT {nested}"))
                    .unwrap()[0],
            )
            .is_err()
        };
        for doubling in [
            "@ BETWEEN a AND b",
            "coalesce(@, 0)",
            "NVL2(@, 1, 0)",
            "CASE WHEN @ THEN a END",
            "@ IN (a, b)",
            "floor(@)",
        ] {
            assert!(
                !is_rejected(doubling, 10) && is_rejected(doubling, 20),
                "{doubling}"
            );
        }
        for growing in ["coalesce(a, @)", "CASE WHEN a THEN b ELSE @ END", "abs(@)"] {
            assert!(!is_rejected(growing, 20), "{growing}");
        }
    }
}
