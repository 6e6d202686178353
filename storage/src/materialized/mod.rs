//! The stored state of materialized views (docs/design/reasons.md#views).
//!
//! A view's state table ([`model::view`]) is stored in ordinary files, so replication, scrubbing,
//! splits, tombstones, tiering and backups treat it like any other table. The manifest records the
//! *dirty* buckets, whose source rows have changed since their state was written. A scan returns the
//! stored state of the other buckets and aggregates the source rows of the dirty ones, so it is
//! exact however late the leader refreshes the files. TimescaleDB's invalidation log has the same
//! purpose. Frozen buckets may also be written as rows, each of which replaces a whole state.
//!
//! | Module | Contents |
//! |---|---|
//! | `progress` | The dirty and the frozen buckets of a view, and the edits that change them |
//! | `refresh_plan` | Chooses the days of a refresh, and those that share a file |
//! | `aggregate` | Divides source rows into the runs of one series and bucket |
//! | `states`, `filter` | Compute the state of such runs |
//! | `computed` | Evaluates the expressions of a view, with an [`Evaluator`] from the caller |
//!
//! The scan is in `scan::buckets`, and the refresh is in `shard::views`.

mod aggregate;
mod computed;
mod filter;
mod progress;
mod refresh_plan;
mod states;

use arrow_util::calendar::Calendar;
use model::TableSchema;

pub(crate) use self::aggregate::{aggregate_buckets, source_request};
pub use self::computed::{CompiledExpression, Evaluator};
pub use self::progress::{ViewProgress, ViewRefresh, ViewSpec, Views};
pub(crate) use self::refresh_plan::plan_refresh;
pub use crate::scan_request::arrow_type;

/// Rounds `time` down to a bucket of the view whose state is `table`, so that retention never leaves
/// a part of one. Returns the minimum, which expires nothing, if the buckets are unknown.
pub fn view_bucket_start(table: &TableSchema, time: i64) -> i64 {
    let calendar = table
        .as_view()
        .and_then(|(_, view)| Calendar::of_view(&view.definition));
    let start = calendar.and_then(|calendar| i64::try_from(calendar.start_of(time.into())).ok());
    start.unwrap_or(i64::MIN)
}

/// Returns the start of the first bucket after `time` of the view whose state is `table`, or the
/// maximum if there is none or the buckets are unknown.
pub(crate) fn next_view_bucket(table: &TableSchema, time: i64) -> i64 {
    let calendar = table
        .as_view()
        .and_then(|(_, view)| Calendar::of_view(&view.definition));
    let next = calendar.map(|calendar| calendar.next_start(calendar.start_of(time.into())));
    next.and_then(|next| i64::try_from(next).ok())
        .unwrap_or(i64::MAX)
}
