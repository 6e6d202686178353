//! Is this statement still small once its expressions are written out?
//!
//! The planner makes `x >= 1 AND x <= 2` of `x BETWEEN 1 AND 2`, and a CASE of `coalesce(x, 0)`: `x` stands twice then. Where it is such an
//! expression itself, some hundred bytes of text double with each level, within one step that no deadline interrupts. The copies are counted
//! before, rather too high than too low.

use std::collections::HashMap;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Statement, Visit, Visitor};

use super::PART_BYTES;
use crate::Result;
use crate::error::Error;

/// Parts of expressions beyond those of the text; a long value or name counts as several. The longest IN list may stand twice.
const MAX_COPIES: usize = 1 << 19;
/// An IN list of no more values becomes as many comparisons.
const SHORT_LIST: usize = 3;

/// Refuses a statement of whose expressions too many copies would be made.
pub(crate) fn check(statement: &Statement) -> Result<()> {
    statement.visit(&mut Copies::default()).break_value().map_or(Ok(()), Err)
}

#[derive(Default)]
struct Copies {
    /// Operands that are yet to be visited, and how often their expression repeats them.
    repeated: HashMap<*const Expr, usize>,
    /// How often each expression stands that is being read, the outermost first.
    times: Vec<usize>,
    copies: usize,
}

impl Visitor for Copies {
    type Break = Error;

    fn pre_visit_expr(&mut self, expression: &Expr) -> ControlFlow<Error> {
        let times = self.times.last().unwrap_or(&1) * self.repeated.remove(&std::ptr::from_ref(expression)).unwrap_or(1);
        self.times.push(times);
        if times > 1 {
            let has_text = matches!(expression, Expr::Value(_) | Expr::TypedString(_) | Expr::Identifier(_) | Expr::CompoundIdentifier(_));
            let text_bytes = if has_text { expression.to_string().len() } else { 0 };
            self.copies += (times - 1) * (1 + text_bytes / PART_BYTES);
        }
        if self.copies > MAX_COPIES {
            let what = "BETWEEN, IN, CASE and coalesce within each other repeat their operands too often".to_owned();
            return ControlFlow::Break(Error::TooLarge { what, limit: MAX_COPIES, setting: "" });
        }
        let (operands, times) = repeated(expression);
        self.repeated.extend(operands.into_iter().map(|operand| (std::ptr::from_ref(operand), times)));
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, _expression: &Expr) -> ControlFlow<Error> {
        self.times.pop();
        ControlFlow::Continue(())
    }
}

/// The operands that may stand more than once when an expression is written out, and how often.
fn repeated(expression: &Expr) -> (Vec<&Expr>, usize) {
    match expression {
        Expr::Between { expr, .. } | Expr::Floor { expr, .. } => (vec![expr], 2),
        Expr::InList { expr, list, .. } if (2..=SHORT_LIST).contains(&list.len()) => (vec![expr], list.len()),
        Expr::AnyOp { left, right, .. } | Expr::AllOp { left, right, .. } => (vec![left, right], 4),
        Expr::Case { conditions, .. } => (conditions.iter().map(|when| &when.condition).collect(), 2),
        Expr::Function(call) => {
            let name = call.name.0.last().and_then(|name| name.as_ident()).map_or("", |name| name.value.as_str());
            let chooses = ["coalesce", "nvl", "nvl2", "ifnull"].iter().any(|known| name.eq_ignore_ascii_case(known));
            let (true, FunctionArguments::List(list)) = (chooses, &call.args) else { return (Vec::new(), 1) };
            let but_the_last = list.args.iter().rev().skip(1);
            let values = but_the_last
                .filter_map(|arg| if let FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) = arg { Some(value) } else { None });
            (values.collect(), 2)
        }
        _ => (Vec::new(), 1),
    }
}

#[cfg(test)]
mod tests {
    use datafusion::sql::sqlparser::parser::Parser;

    use super::*;
    use crate::run::dialect::Statements;

    #[test]
    fn what_doubles_with_each_level_is_refused_and_what_only_grows_is_not() {
        let is_refused = |pattern: &str, levels| {
            let nested = (0..levels).fold("x".to_owned(), |inner, _| pattern.replace('@', &inner));
            check(&Parser::parse_sql(&Statements::default(), &format!("SELECT {nested}")).unwrap()[0]).is_err()
        };
        for doubling in ["@ BETWEEN a AND b", "coalesce(@, 0)", "NVL2(@, 1, 0)", "CASE WHEN @ THEN a END", "@ IN (a, b)", "floor(@)"] {
            assert!(!is_refused(doubling, 10) && is_refused(doubling, 20), "{doubling}");
        }
        for growing in ["coalesce(a, @)", "CASE WHEN a THEN b ELSE @ END", "abs(@)"] {
            assert!(!is_refused(growing, 20), "{growing}");
        }
    }
}
