//! Computations on Arrow arrays that `storage` and `sql` share.
//!
//! | Module | Contents |
//! |---|---|
//! | [`batch_size`] | Size estimates for record batches, and compaction of their strings |
//! | [`calendar`] | Boundaries of time buckets, including months and local time |
//! | [`summary`] | The summary of a bucket, from which the steps between buckets are computed |
//! | [`steps`] | The steps between consecutive points, for counters, integrals and averages |
//! | [`percentiles`], [`distinct`] | The states of `approx_percentile` and `approx_distinct` |
//! | [`moments`] | The state of a variance |
//! | [`stored`] | The form in which a view stores a state of variable size |
//! | [`simd`] | Kernels that use AVX2 where the processor has it |
//! | [`sort_keys`] | Numbers of all types as ordered 64-bit integers |

pub mod batch_size;
pub mod calendar;
pub mod distinct;
pub mod moments;
pub mod percentiles;
pub mod simd;
pub mod sort_keys;
pub mod steps;
pub mod stored;
pub mod summary;
