//! Aggregates that are wrong, lose digits, or count their memory wrongly.
//!
//! | file | what is corrected |
//! |---|---|
//! | `whole_sums`, `span_sums`, `distinct_sums` | `sum` of integers, `sum` and `avg` of spans, which never wrap |
//! | `extremes`, `struct_extremes` | the least and the greatest of floats, and of structs with a field that is NULL |
//! | `moments`, `exact_percentiles` | digits of variances, correlations, trends and `percentile_cont` |
//! | `distinct_ways` | `bit_xor`, `array_agg` and `string_agg` with `DISTINCT` |
//! | `distinct_texts`, `kept_texts` | memory that it takes for the texts of many groups and does not count |
//! | `ordered_lists` | memory that it counts again for each list or struct in an ordered `array_agg` |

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
