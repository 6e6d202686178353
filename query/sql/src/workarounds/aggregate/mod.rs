//! Workarounds for DataFusion 55.2 aggregates that return wrong results, lose precision or
//! misreport their memory.
//!
//! | Module | Problem |
//! |---|---|
//! | `checked_sum`, `duration_sum` | Sums of integers and durations wrap on overflow |
//! | `null_sum` | `sum` over a `UNION` that starts with NULL |
//! | `min_max` | `min` and `max` of NaN, and of structs with NULL fields |
//! | `variance`, `exact_percentiles` | Precision of variance, correlation, regression, percentiles |
//! | `percentile_values` | The state of `exact_percentiles` |
//! | `distinct_accumulators` | `bit_xor`, `array_agg` and `string_agg` with `DISTINCT` |
//! | `count_distinct`, `string_accumulators` | Unreported memory for strings in many groups |
//! | `ordered_array_agg` | Memory and time of an ordered `array_agg` or `string_agg` |

pub(crate) mod checked_sum;
pub(crate) mod count_distinct;
pub(crate) mod distinct_accumulators;
mod duration_sum;
pub mod exact_percentiles;
pub(crate) mod min_max;
pub mod null_sum;
mod ordered_array_agg;
mod percentile_values;
pub mod string_accumulators;
pub(crate) mod variance;
