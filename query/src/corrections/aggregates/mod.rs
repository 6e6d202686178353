//! Workarounds for DataFusion 55.2 aggregates that return wrong results, lose precision or
//! misreport their memory. For example:
//!
//! `SELECT sum(x) FROM (VALUES (9223372036854775807), (1)) t(x)`
//!
//! Stock DataFusion returns -9223372036854775808.
//!
//! | Module | Problem |
//! |---|---|
//! | `checked_sum`, `duration_sum`, `distinct_sums` | Sums of integers and durations wrap on overflow |
//! | `min_max`, `struct_min_max` | `min` and `max` of NaN, and of structs with NULL fields |
//! | `variance`, `exact_percentiles` | Precision of variance, correlation, regression, percentiles |
//! | `distinct_accumulators` | `bit_xor`, `array_agg` and `string_agg` with `DISTINCT` |
//! | `count_distinct`, `string_accumulators` | Unreported memory for strings in many groups |

mod distinct_sums;
pub(super) mod distinct_texts;
pub(super) mod distinct_ways;
pub(super) mod exact_percentiles;
pub(super) mod extremes;
pub(crate) mod kept_texts;
pub(super) mod moments;
mod ordered_lists;
mod span_sums;
mod struct_extremes;
pub(super) mod whole_sums;
