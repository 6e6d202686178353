//! Workarounds for timestamps, dates, intervals and durations in DataFusion 55.2.
//!
//! | Module | Problem |
//! |---|---|
//! | `zones` | Timestamps without a zone are not consistently treated as UTC |
//! | `mixed_zones`, `local_times` | Several zones in one column; a zone that is applied twice |
//! | `literal_without_seconds` | Timestamp literals without seconds are rejected |
//! | `out_of_range`, `years` | Comparisons with values outside the timestamp range |
//! | `dates` | Hours added to a date are dropped |
//! | `epoch_buckets` | The floor of an epoch can fall into the next bucket |
//! | `float_times` | `to_timestamp` of a float is imprecise |
//! | `interval_comparison` | Intervals are not compared by length |
//! | `interval_arithmetic` | Intervals cannot be multiplied or divided |

pub mod dates;
pub mod epoch_buckets;
pub mod float_times;
pub mod interval_arithmetic;
pub mod interval_comparison;
pub mod literal_without_seconds;
pub mod local_times;
pub mod mixed_zones;
pub mod out_of_range;
pub mod years;
pub mod zones;
