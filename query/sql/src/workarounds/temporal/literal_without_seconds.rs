//! Accepts timestamp literals without seconds, as in `time >= '2024-03-01 03:00'`.
//!
//! DataFusion 55.2 requires the seconds when it casts a string to a timestamp:
//!
//! ```sql
//! SELECT TIMESTAMP '2024-03-01 03:00'
//! -- correct: 2024-03-01T03:00:00
//! -- stock: error: Error parsing timestamp
//! ```
//!
//! This rule appends the seconds before the cast is evaluated. It also rejects an interval without
//! a unit, such as `'300'::INTERVAL`, which means months in DataFusion but seconds in PostgreSQL.
//!
//! A further case:
//!
//! ```sql
//! -- An interval without a unit.
//! SELECT '300'::INTERVAL
//! -- correct: 5 mins
//! -- stock: 300 mons
//! ```

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Result, plan_err};
use datafusion::logical_expr::expr::Cast;
use datafusion::logical_expr::{Expr, LogicalPlan, lit};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_all_exprs_with_schema;

/// Analyzer rule that completes timestamp literals. Runs after type coercion.
#[derive(Debug)]
pub struct CompleteTimestampLiterals;

impl AnalyzerRule for CompleteTimestampLiterals {
    fn name(&self) -> &str {
        "complete_timestamp_literals"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs_with_schema(plan, |sub_expr, _| complete_literal(sub_expr))
    }
}

/// Appends missing seconds to a string that is cast to a timestamp. Returns an error for a unitless
/// string that is cast to an interval.
pub(crate) fn complete_literal(mut sub_expr: Expr) -> Result<Transformed<Expr>> {
    let Expr::Cast(Cast { expr, field }) = &mut sub_expr else {
        return Ok(Transformed::no(sub_expr));
    };
    match (
        field.data_type(),
        expr.as_literal().and_then(|text| text.try_as_str()?),
    ) {
        (DataType::Timestamp(..), Some(text)) if let Some(completed) = with_seconds(text) => {
            **expr = lit(completed);
            Ok(Transformed::yes(sub_expr))
        }
        (DataType::Interval(_), Some(text))
            if let Some(last) = text.split_whitespace().last()
                && last.parse::<f64>().is_ok_and(|number| number != 0.0) =>
        {
            plan_err!("interval '{text}' has no unit; write '{text} seconds'")
        }
        _ => Ok(Transformed::no(sub_expr)),
    }
}

/// Inserts `:00` into a timestamp of the form `2024-03-01 03:00`, which may use `T` as the
/// separator and have a zone. Returns `None` for any other text.
pub fn with_seconds(text: &str) -> Option<String> {
    const TEMPLATE: &[u8; 16] = b"0000-00-00 00:00";
    let (minutes, zone) = text.split_at_checked(TEMPLATE.len())?;
    let matches_template = |(byte, expected): (u8, &u8)| match expected {
        b'0' => byte.is_ascii_digit(),
        b' ' => matches!(byte, b' ' | b'T' | b't'),
        expected => byte == *expected,
    };
    let has_valid_suffix = zone.is_empty() || zone.starts_with(['Z', 'z', '+', '-', ' ']);
    (minutes.bytes().zip(TEMPLATE).all(matches_template) && has_valid_suffix)
        .then(|| format!("{minutes}:00{zone}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_seconds_only_where_missing() {
        for (text, completed) in [
            ("2024-03-01 03:00", Some("2024-03-01 03:00:00")),
            ("2024-03-01T03:00Z", Some("2024-03-01T03:00:00Z")),
            ("2024-03-01 03:00+02:00", Some("2024-03-01 03:00:00+02:00")),
            ("2024-03-01 03:00:30", None),
            ("2024-03-01", None),
            ("2024-03-01 3:00", None),
            ("2024-03-01 03:0é", None),
        ] {
            assert_eq!(with_seconds(text).as_deref(), completed, "{text}");
        }
    }
}
