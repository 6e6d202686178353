//! Materialized views in SQL (docs/reference/statements.md, docs/design/reasons.md#views).
//!
//! Shards return partial aggregates per series and bucket that are always current
//! ([`storage::materialized`]). Reading a view, and answering a query on its table from it, are both
//! an ordinary aggregation of those rows.
//!
//! | Module | Contents |
//! |---|---|
//! | `rewrite` | the optimizer rule that answers queries on a table from its views |
//! | `provider` | the plan that reads a view |
//! | `definition` | the accepted form of a view's query, and its text |
//! | `stored_call`, `written` | the aggregate that one call of that query is, and the SQL of its expressions |
//! | `matching` | finds the stored expressions that equal those of a query |
//! | `operations` | the stored form of an expression |
//! | `merge` | expressions that combine partial aggregates |
//! | `calls`, `filter` | recognize the aggregates that a view can store, and their `FILTER` clauses |
//! | `patterns` | recognizes tables and columns in plans |

pub(crate) mod calls;
pub(crate) mod definition;
mod filter;
mod matching;
pub(crate) mod merge;
pub(crate) mod operations;
pub(crate) mod patterns;
pub(crate) mod provider;
pub(crate) mod rewrite;
pub(crate) mod stored_call;
pub(crate) mod written;

use std::time::Duration;

use cluster::Cluster;
use model::view::MaterializedView;
use model::{TableId, TableSchema};

/// Maximum time for which a statement waits for views to be materialized.
const MATERIALIZE_TIMEOUT: Duration = Duration::from_secs(15);

/// Writes the state of the selected views of `database`, and freezes the buckets that retention has
/// passed. Waits only briefly, and only logs failures: the views are exact regardless, and the
/// shards continue in the background.
pub(crate) async fn materialize(
    cluster: &Cluster,
    database: &str,
    is_selected: impl Fn(&TableSchema, &MaterializedView) -> bool,
) {
    let views: Vec<(TableId, TableId)> = cluster
        .catalog()
        .database(database)
        .into_iter()
        .flat_map(|database| database.views())
        .filter(|(source, view)| is_selected(source, view))
        .map(|(source, view)| (source.id, view.id))
        .collect();
    let maintenance = cluster.maintenance_service();
    let work = async {
        for (source, view) in views {
            maintenance.flush(Some(source)).await?;
            maintenance.compact(Some(view)).await?;
        }
        Ok::<(), cluster::Error>(())
    };
    if let Ok(Err(error)) = tokio::time::timeout(MATERIALIZE_TIMEOUT, work).await {
        tracing::warn!(database, %error, "failed to materialize views; will retry later");
    }
}
