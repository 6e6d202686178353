//! `time >= '2024-03-01 03:00'`: a time of day without seconds, as people write it.
//!
//! DataFusion wants the seconds when it casts a text to a time. This comes before it does, and writes them. An interval that is as short as
//! `'300'::INTERVAL` is refused: it would be months, and is seconds to PostgreSQL.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Result, plan_err};
use datafusion::logical_expr::expr::Cast;
use datafusion::logical_expr::{Expr, LogicalPlan, lit};
use datafusion::optimizer::AnalyzerRule;

use crate::expressions::all_changed_by_type;

/// The rule; for plans whose types are agreed on.
#[derive(Debug)]
pub(crate) struct ShortTimes;

impl AnalyzerRule for ShortTimes {
    fn name(&self) -> &str {
        "short_times"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        all_changed_by_type(plan, |part, _| in_full(part))
    }
}

/// Completes a text that is cast to a time, and refuses one without a unit that is cast to an interval.
pub(crate) fn in_full(mut part: Expr) -> Result<Transformed<Expr>> {
    let Expr::Cast(Cast { expr, field }) = &mut part else { return Ok(Transformed::no(part)) };
    match (field.data_type(), expr.as_literal().and_then(|text| text.try_as_str()?)) {
        (DataType::Timestamp(..), Some(text)) if let Some(whole) = with_seconds(text) => {
            **expr = lit(whole);
            Ok(Transformed::yes(part))
        }
        (DataType::Interval(_), Some(text)) if text.trim().parse::<f64>().is_ok_and(|number| number != 0.0) => {
            plan_err!("the interval '{text}' has no unit: write it as '{text} seconds'")
        }
        _ => Ok(Transformed::no(part)),
    }
}

/// `2024-03-01 03:00`, with `T` or a zone too, and its seconds.
fn with_seconds(text: &str) -> Option<String> {
    const MINUTES: &[u8; 16] = b"0000-00-00 00:00";
    let (minutes, zone) = text.split_at_checked(MINUTES.len())?;
    let fits = |(given, like): (u8, &u8)| match like {
        b'0' => given.is_ascii_digit(),
        b' ' => matches!(given, b' ' | b'T' | b't'),
        like => given == *like,
    };
    let has_zone = zone.is_empty() || zone.starts_with(['Z', 'z', '+', '-', ' ']);
    (minutes.bytes().zip(MINUTES).all(fits) && has_zone).then(|| format!("{minutes}:00{zone}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_time_that_lacks_its_seconds_gets_them() {
        for (text, whole) in [
            ("2024-03-01 03:00", Some("2024-03-01 03:00:00")),
            ("2024-03-01T03:00Z", Some("2024-03-01T03:00:00Z")),
            ("2024-03-01 03:00+02:00", Some("2024-03-01 03:00:00+02:00")),
            ("2024-03-01 03:00:30", None),
            ("2024-03-01", None),
            ("2024-03-01 3:00", None),
            ("2024-03-01 03:0é", None),
        ] {
            assert_eq!(with_seconds(text).as_deref(), whole, "{text}");
        }
    }
}
