//! Prevents incorrect simplification of regular expressions.
//!
//! DataFusion 55.2 rewrites a literal pattern to `LIKE` without re-escaping its backslashes, and
//! evaluates `~ '.*'` to false for NULL input (datafusion-optimizer, `simplify_regex_expr`):
//!
//! ```sql
//! SELECT p FROM (VALUES ('C:\T'), ('C:T')) t(p) WHERE p ~ 'C:\\T'
//! -- correct: C:\T
//! -- stock: C:T
//! ```
//!
//! Prefixing the pattern with an empty group disables the rewrite. Other patterns keep it, because
//! it turns `device_id ~ '^(a\.b|c)$'` into equalities, which prune.
//!
//! A further case:
//!
//! ```sql
//! -- NULL input.
//! -- https://github.com/apache/datafusion/issues/24379
//! SELECT p ~ '.*' FROM (VALUES ('a'), (NULL)) t(p)
//! -- correct: true; NULL
//! -- stock: true; false
//! ```

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, Operator};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_all_exprs;

/// Escape sequences that can stand for a literal backslash.
const BACKSLASH_ESCAPES: [&str; 4] = [r"\\", r"\x", r"\u", r"\U"];

/// Analyzer rule that protects the affected patterns. Runs before type coercion, which wraps
/// patterns in casts.
#[derive(Debug)]
pub struct ProtectRegexPatterns;

impl AnalyzerRule for ProtectRegexPatterns {
    fn name(&self) -> &str {
        "protect_regex_patterns"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        use Operator::{RegexIMatch, RegexMatch, RegexNotIMatch, RegexNotMatch};
        rewrite_all_exprs(plan, |mut expr| {
            let is_changed = match &mut expr {
                Expr::BinaryExpr(BinaryExpr {
                    op: RegexMatch | RegexIMatch | RegexNotMatch | RegexNotIMatch,
                    right,
                    ..
                }) => prefix_empty_group(right),
                Expr::ScalarFunction(call) if call.name() == "regexp_like" => {
                    call.args.get_mut(1).is_some_and(prefix_empty_group)
                }
                _ => false,
            };
            Transformed::new_transformed(expr, is_changed)
        })
    }
}

/// Prefixes a literal pattern with an empty group if needed. Returns whether it did.
fn prefix_empty_group(pattern: &mut Expr) -> bool {
    let Expr::Literal(value, _) = pattern else {
        return false;
    };
    let (ScalarValue::Utf8(Some(text))
    | ScalarValue::LargeUtf8(Some(text))
    | ScalarValue::Utf8View(Some(text))) = value
    else {
        return false;
    };
    let is_needed = text == ".*" || BACKSLASH_ESCAPES.iter().any(|escape| text.contains(escape));
    if is_needed {
        text.insert_str(0, "()");
    }
    is_needed
}
