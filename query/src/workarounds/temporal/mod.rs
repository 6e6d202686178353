//! Workarounds for timestamps, dates, intervals and durations in DataFusion 55.2. For example:
//!
//! `SELECT DATE '2024-03-01' + INTERVAL '9 hours'`
//!
//! Stock DataFusion returns 2024-03-01.
//!
//! | Module | Problem |
//! |---|---|
//! | `zones` | Timestamps without a zone are not consistently treated as UTC |
//! | `mixed_zones`, `local_times` | Several zones in one column; a zone that is applied twice |
//! | `literal_without_seconds` | Timestamp literals without seconds are rejected |
//! | `out_of_range`, `years` | Comparisons with values outside the timestamp range |
//! | `dates` | Hours added to a date are dropped |
//! | `float_times` | `to_timestamp` of a float is imprecise |
//! | `interval_comparison` | Intervals are not compared by length |
//! | `interval_arithmetic` | Intervals cannot be multiplied or divided |

pub(crate) mod dates;
pub(crate) mod float_times;
pub(crate) mod interval_arithmetic;
pub(crate) mod interval_comparison;
pub(crate) mod literal_without_seconds;
pub(crate) mod local_times;
pub(crate) mod mixed_zones;
pub(crate) mod out_of_range;
pub(crate) mod years;
pub(crate) mod zones;
