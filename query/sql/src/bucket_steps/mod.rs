//! Division of steps at bucket boundaries, for `delta`, `increase`, `rate`, `integral`,
//! `time_weighted_avg` and `time_in_state` (docs/design/reasons.md#time-series).
//!
//! The step from the last row of one bucket to the first row of the next belongs to both, so an
//! aggregate cannot compute it. The aggregate therefore returns a summary of each bucket, and an
//! operator on the coordinator joins the summaries of each series.
//!
//! A *bucket key* is a `GROUP BY` key that depends only on the function's time argument. The other
//! keys identify the *series*. A *state* is a value that holds until the next one, also from before
//! the time range and to its end.
//!
//! | Module | Contents |
//! |---|---|
//! | `rewrite` | The optimizer rule |
//! | `states` | The plan that looks back for the last values before the range |
//! | `neighbors`, `neighbor_rows` | The plan that reads the values next to the range, and its rows |
//! | `view_neighbors` | The same for a query that selects from a materialized view |
//! | `outer_groups` | The keys and columns of the groups of those plans |
//! | `open_range` | The analyzer rule that ends a range at `now()` |
//! | `inputs` | The rows that report a state |
//! | `one_counter`, `series_tags` | The check that no step joins two counters, and the tags that it needs |
//! | `time_range` | The time range of `WHERE`, and the check of the other conditions |
//! | `bucket_bounds` | The time range of a condition on a bucket, such as the date |
//! | `node` | The logical plan node and its physical planning |
//! | `exec` | The operator, which collects whole series |
//! | `series_sort` | The sort of its input by series |
//! | `timelines` | The points of each series in time order |
//! | `grids` | The buckets that a series gets without rows |
//! | `missing` | The rows for buckets that have a share of a step but no rows |
//! | `divide` | The results of the buckets of whole series |
//! | `spans` | The time that each bucket covers |
//! | `boundaries` | The search for the times at which a bucket starts and ends |
//! | `recurring` | The check of bucket keys that return to earlier values |
//! | `zones` | Bucket keys whose time zone is a column |
//! | `keys` | Recognition of bucket keys |
//! | `upgrade` | The results that differ from those of release 0.1 |

mod boundaries;
mod bucket_bounds;
mod divide;
mod exec;
mod grids;
mod inputs;
mod keys;
mod missing;
mod neighbor_rows;
mod neighbors;
mod node;
mod one_counter;
mod open_range;
mod outer_groups;
mod recurring;
mod rewrite;
mod series_sort;
mod series_tags;
mod spans;
mod states;
mod time_range;
mod timelines;
mod upgrade;
mod view_neighbors;
mod zones;

pub use self::exec::BucketStepsExec;
pub use self::inputs::{StateCheck, state_columns};
pub use self::neighbors::{TimeBound, WantedNeighbors, WantedValue};
pub(crate) use self::node::BucketSteps;
pub use self::one_counter::CheckCounterWindows;
pub use self::open_range::EndRangesAtNow;
pub use self::rewrite::PlanBucketSteps;
pub use self::series_tags::TableOfScan;
pub use self::states::ALL_POINTS;
pub(crate) use self::upgrade::has_changed_steps;
