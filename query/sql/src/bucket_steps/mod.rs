//! Division of steps at bucket boundaries, for `delta`, `increase`, `rate`, `integral` and
//! `time_weighted_avg` (decision 0050).
//!
//! The step from the last row of one bucket to the first row of the next belongs to both, so an
//! aggregate cannot compute it. The aggregate therefore returns a summary of each bucket, and an
//! operator on the coordinator joins the summaries of each series.
//!
//! A *bucket key* is a `GROUP BY` key that depends only on the function's time argument. The other
//! keys identify the *series*.
//!
//! | Module | Contents |
//! |---|---|
//! | `rewrite` | The optimizer rule |
//! | `node` | The logical plan node and its physical planning |
//! | `exec` | The operator, which collects whole series |
//! | `divide` | The results of the buckets of whole series |
//! | `boundaries` | The search for the time at which a bucket ends |
//! | `keys` | Recognition of bucket keys |

mod boundaries;
mod divide;
mod exec;
mod keys;
mod node;
mod rewrite;

pub use self::exec::BucketStepsExec;
pub(crate) use self::node::BucketSteps;
pub use self::rewrite::PlanBucketSteps;
