//! `path ~ 'C:\\Temp'` finds what has one backslash there.
//!
//! DataFusion makes a LIKE of a pattern that is plain text, where a backslash would have to stand twice again, and `~ '.*'` it takes to be
//! false where there is NULL (datafusion-optimizer 55.2, `simplify_regex_expr`). Behind an empty group a pattern stays one.

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, Operator};
use datafusion::optimizer::AnalyzerRule;

use crate::expressions::all_changed;

/// The rule; for plans whose types are not agreed on yet, which puts casts around patterns.
#[derive(Debug)]
pub(crate) struct Patterns;

impl AnalyzerRule for Patterns {
    fn name(&self) -> &str {
        "patterns"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        use Operator::{RegexIMatch, RegexMatch, RegexNotIMatch, RegexNotMatch};
        all_changed(plan, |mut part| {
            let is_changed = match &mut part {
                Expr::BinaryExpr(BinaryExpr { op: RegexMatch | RegexIMatch | RegexNotMatch | RegexNotIMatch, right, .. }) => grouped(right),
                Expr::ScalarFunction(call) if call.name() == "regexp_like" => call.args.get_mut(1).is_some_and(grouped),
                _ => false,
            };
            Transformed::new_transformed(part, is_changed)
        })
    }
}

/// Puts an empty group before a pattern where that is needed.
fn grouped(pattern: &mut Expr) -> bool {
    let Expr::Literal(value, _) = pattern else { return false };
    let (ScalarValue::Utf8(Some(text)) | ScalarValue::LargeUtf8(Some(text)) | ScalarValue::Utf8View(Some(text))) = value else {
        return false;
    };
    let is_needed = text.contains('\\') || text == ".*";
    if is_needed {
        text.insert_str(0, "()");
    }
    is_needed
}
