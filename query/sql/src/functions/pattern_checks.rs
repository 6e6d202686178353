//! Applies the [limits on patterns](crate::limits::patterns) to `~`, `LIKE` and their variants.
//!
//! DataFusion compiles a pattern as soon as it is constant, which may be in the middle of an
//! optimizer rule. Literal patterns are therefore checked before optimization. Any other pattern is
//! wrapped in a function that checks its value, and that constant folding removes again.

use std::cell::Cell;

use datafusion::arrow::array::AsArray;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DataFusionError, Result, plan_err};
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{BinaryExpr, ColumnarValue, Expr, LogicalPlan, Operator};
use datafusion::optimizer::AnalyzerRule;

use super::identity::IdentityFunction;
use crate::expr_util::rewrite_node_exprs;
use crate::limits::patterns::{MAX_CLASS_COST, check_total_cost, like_cost, regex_cost};
use crate::runtime::cancel::check_current;
use crate::walk::{WalkPlan, WalkTree};

/// Registers the check functions.
pub(super) fn register(session: &mut SessionState) {
    RegexCheck::<false>.register(session);
    RegexCheck::<true>.register(session);
    LikeCheck::<false>.register(session);
    LikeCheck::<true>.register(session);
}

/// Analyzer rule that checks the patterns of a plan. Runs before type coercion, which wraps literals
/// in casts.
#[derive(Debug)]
pub struct LimitPatterns;

impl AnalyzerRule for LimitPatterns {
    fn name(&self) -> &str {
        "limit_patterns"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        let checker = PatternChecker::default();
        let plan = plan.transform_up_with_subqueries_dyn(|node| {
            rewrite_node_exprs(node, |expr| checker.check_all(expr))
        })?;
        Ok(plan.data)
    }
}

/// The language of a pattern.
#[derive(Clone, Copy)]
enum Syntax {
    Regex { ignores_case: bool },
    Like { ignores_case: bool },
}

impl Syntax {
    fn of_operator(op: Operator) -> Option<Syntax> {
        use Operator::{ILikeMatch, LikeMatch, NotILikeMatch, NotLikeMatch};
        use Operator::{RegexIMatch, RegexMatch, RegexNotIMatch, RegexNotMatch};

        let ignores_case = matches!(
            op,
            RegexIMatch | RegexNotIMatch | ILikeMatch | NotILikeMatch
        );
        match op {
            RegexMatch | RegexNotMatch | RegexIMatch | RegexNotIMatch => {
                Some(Syntax::Regex { ignores_case })
            }
            LikeMatch | NotLikeMatch | ILikeMatch | NotILikeMatch => {
                Some(Syntax::Like { ignores_case })
            }
            _ => None,
        }
    }

    fn cost(self, pattern: &str) -> Result<u64> {
        let cost = match self {
            Syntax::Regex { ignores_case } => regex_cost(pattern, ignores_case),
            Syntax::Like { ignores_case } => like_cost(pattern, ignores_case),
        };
        cost.map_err(DataFusionError::Execution)
    }

    fn wrap(self, pattern: Expr) -> Expr {
        match self {
            Syntax::Regex { ignores_case } if ignores_case => RegexCheck::<true>.wrap(pattern),
            Syntax::Regex { .. } => RegexCheck::<false>.wrap(pattern),
            Syntax::Like { ignores_case } if ignores_case => LikeCheck::<true>.wrap(pattern),
            Syntax::Like { .. } => LikeCheck::<false>.wrap(pattern),
        }
    }
}

/// Checks patterns, each by itself and all together.
#[derive(Default)]
pub(crate) struct PatternChecker {
    total_cost: Cell<u64>,
}

impl PatternChecker {
    /// Checks the literal patterns in `expr`, and wraps the others in checks.
    pub(crate) fn check_all(&self, expr: Expr) -> Result<Transformed<Expr>> {
        expr.transform_up_dyn(|mut expr| {
            let is_changed = self.check_operation(&mut expr)?;
            Ok(Transformed::new_transformed(expr, is_changed))
        })
    }

    /// Returns whether `expr` was changed.
    fn check_operation(&self, expr: &mut Expr) -> Result<bool> {
        match expr {
            Expr::BinaryExpr(BinaryExpr { op, right, .. }) => match Syntax::of_operator(*op) {
                Some(syntax) => self.check_pattern(right, syntax),
                None => Ok(false),
            },
            Expr::Like(like) => {
                let ignores_case = like.case_insensitive;
                self.check_pattern(&mut like.pattern, Syntax::Like { ignores_case })
            }
            // This function is simplified to an operator. The others check their own arguments.
            Expr::ScalarFunction(call) if call.name() == "regexp_like" && call.args.len() > 1 => {
                let ignores_case = call.args.len() > 2;
                self.check_pattern(&mut call.args[1], Syntax::Regex { ignores_case })
            }
            Expr::SetComparison(comparison) if Syntax::of_operator(comparison.op).is_some() => {
                plan_err!(
                    "{} with ANY or ALL is not supported; use EXISTS",
                    comparison.op
                )
            }
            _ => Ok(false),
        }
    }

    /// Returns whether `pattern` was wrapped.
    fn check_pattern(&self, pattern: &mut Expr, syntax: Syntax) -> Result<bool> {
        let cost = match (as_text(pattern), syntax) {
            (Some(text), _) => syntax.cost(text)?,
            // The optimizer compiles all constants in one step, and their values are not known yet.
            (None, Syntax::Regex { .. }) if !pattern.any_column_refs() => MAX_CLASS_COST,
            (None, _) => 0,
        };
        self.total_cost.set(self.total_cost.get() + cost);
        check_total_cost(self.total_cost.get()).map_err(DataFusionError::Execution)?;

        let is_computed = pattern.as_literal().is_none();
        if is_computed {
            *pattern = syntax.wrap(std::mem::take(pattern));
        }
        Ok(is_computed)
    }
}

/// Returns the string literal that `expr` consists of, ignoring casts.
fn as_text(mut expr: &Expr) -> Option<&str> {
    while let Expr::Cast(outer) = expr {
        expr = &outer.expr;
    }
    expr.as_literal()?.try_as_str()?
}

/// Identity function that fails if its argument is a regular expression that exceeds a limit.
#[derive(Debug, PartialEq, Eq, Hash)]
struct RegexCheck<const IGNORES_CASE: bool>;

impl<const IGNORES_CASE: bool> IdentityFunction for RegexCheck<IGNORES_CASE> {
    const NAME: &'static str = if IGNORES_CASE {
        "alluvium.check_iregex"
    } else {
        "alluvium.check_regex"
    };

    fn inspect(&self, patterns: &ColumnarValue, _rows: usize) -> Result<()> {
        check_current()?;
        // An operator whose pattern is not constant becomes a function, which checks each row.
        if let ColumnarValue::Scalar(pattern) = patterns
            && let Some(pattern) = pattern.cast_to(&DataType::Utf8View)?.try_as_str().flatten()
        {
            regex_cost(pattern, IGNORES_CASE).map_err(DataFusionError::Execution)?;
        }
        Ok(())
    }
}

/// Identity function that fails if the `LIKE` patterns in its argument exceed a limit.
#[derive(Debug, PartialEq, Eq, Hash)]
struct LikeCheck<const IGNORES_CASE: bool>;

impl<const IGNORES_CASE: bool> IdentityFunction for LikeCheck<IGNORES_CASE> {
    const NAME: &'static str = if IGNORES_CASE {
        "alluvium.check_ilike"
    } else {
        "alluvium.check_like"
    };

    fn inspect(&self, patterns: &ColumnarValue, _rows: usize) -> Result<()> {
        check_current()?;
        let patterns = cast(&patterns.to_array(1)?, &DataType::Utf8View)?;

        // Arrow compiles a pattern again whenever it differs from that of the previous row.
        let mut total_cost = 0;
        let mut previous = None;
        for pattern in patterns.as_string_view().iter().flatten() {
            if previous.replace(pattern) != Some(pattern) {
                total_cost +=
                    like_cost(pattern, IGNORES_CASE).map_err(DataFusionError::Execution)?;
            }
        }
        check_total_cost(total_cost).map_err(DataFusionError::Execution)
    }
}
