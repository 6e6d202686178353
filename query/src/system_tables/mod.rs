//! The `system` schema: what the node knows about itself, as tables, in every database.
//!
//! Rows are made when a query names the table; who may see one database only sees nothing of the others here either. `devices` is a question over the database's own tables in disguise.

mod columns;
mod devices;

use std::collections::BTreeSet;
use std::sync::Arc;

use cluster::{NodeInfo, NodeState};
use datafusion::arrow::array::{ArrayRef, RecordBatch};
use datafusion::arrow::datatypes::{Field, Schema};
use datafusion::catalog::{MemTable, TableProvider};
use datafusion::common::{DataFusionError, Result};
use futures::future::join_all;

use crate::distribute::calls;
use crate::engine::{Inner, Partial};
use crate::error::Error;
use crate::running::Seen;
use crate::scope::Scope;
use crate::sources::Node;

/// All of them.
pub(crate) const NAMES: [&str; 11] =
    ["nodes", "shards", "files", "databases", "tables", "columns", "queries", "moves", "refused_lines", "settings", "devices"];
/// Those whose rows are made from the catalog.
pub(crate) const OF_THE_CATALOG: [&str; 4] = ["databases", "tables", "columns", "devices"];

/// The system table of this name.
pub(crate) async fn table(name: &str, scope: &Scope, engine: &Inner) -> Result<Option<Arc<dyn TableProvider>>> {
    let columns = match name {
        "nodes" => columns::nodes(&nodes(engine).await),
        "shards" => {
            let (nodes, (mut shards, _)) = futures::join!(nodes(engine), engine.cluster.figures());
            // The others know it as their leader until they have another one.
            let is_silent = |leader: &String| nodes.iter().any(|node| node.node_id == *leader && matches!(&*node.state, "down" | "gone"));
            shards.iter_mut().for_each(|shard| shard.leader = shard.leader.take().filter(|leader| !is_silent(leader)));
            columns::shards(&shards)
        }
        "files" => {
            let (shards, mut files) = engine.cluster.figures_of_files().await.map_err(|e| Error::from(e).inside())?;
            // Nobody has told of these: some rows would be none of all.
            for silent in shards.iter().filter(|shard| shard.applied.is_none()) {
                let shard = silent.shard;
                let error = match (scope.partial, silent.stopped.clone()) {
                    (Partial::Allow, _) => {
                        scope.leave_out(shard).map_err(Error::inside)?;
                        continue;
                    }
                    (Partial::Refuse, Some(why)) => cluster::Error::Stopped { what: format!("shard {shard}"), why },
                    (Partial::Refuse, None) => cluster::Error::NoLeader { shard },
                };
                return Err(Error::from(error).inside());
            }
            files.retain(|(_, file)| scope.only.is_none() || scope.catalog.table(file.table).is_some());
            columns::files(&files, &scope.catalog)
        }
        "databases" => columns::databases(&scope.catalog),
        "tables" => columns::tables(&scope.catalog),
        "columns" => columns::columns(&scope.catalog),
        "queries" => {
            let mut queries = vec![(engine.cluster.this_node().name.clone(), engine.running.seen())];
            queries.extend(calls::queries(&engine.cluster).await);
            // Of a database's queries, whoever may see only that sees the words of its own: others may name more in theirs.
            let hidden = |query: Seen| match scope.only.is_none() || query.is_of(&scope.access) {
                true => query,
                false => query.without_words(),
            };
            for (_, queries) in &mut queries {
                let seen = std::mem::take(queries).into_iter().filter(|query| scope.sees(&query.database));
                *queries = seen.map(hidden).collect();
            }
            columns::queries(&queries)
        }
        "moves" => {
            // What was decided a moment ago is in the table.
            if engine.cluster.refresh().await.is_err() {
                tracing::info!("the moves are shown as this node knew them last: the metadata group has no leader");
            }
            let named = |node| engine.cluster.node(node).map_or_else(|| node.to_string(), |info| info.name);
            columns::moves(&engine.cluster.moves(), named)
        }
        "refused_lines" => {
            let mut lines = (engine.sources.refused_lines)();
            lines.extend(calls::refused_lines(&engine.cluster).await);
            lines.retain(|line| scope.sees(&line.database));
            lines.sort_by_key(|line| line.time);
            columns::refused_lines(&lines)
        }
        // They are the whole node's.
        "settings" if scope.only.is_some() => columns::settings(&[]),
        "settings" => columns::settings(&(engine.sources.settings)()),
        "devices" => return devices::view(scope).map(Some),
        "ledger" => return Err(Error::NotYet { what: "the table system.ledger".to_owned() }.inside()),
        _ => return Ok(None),
    };
    rows(columns).map(|t| Some(Arc::new(t) as Arc<dyn TableProvider>))
}

/// This node as it knows itself, and the others as the cluster knows them. What they are doing is the cluster's to say of all: `down` is
/// one that does not answer.
async fn nodes(engine: &Inner) -> Vec<Node> {
    let me = engine.cluster.node_id();
    let known = listed(engine.cluster.nodes()).into_iter().map(|node| async move {
        let state = match node.state {
            NodeState::Gone => "gone",
            _ if !engine.cluster.is_alive(node.id).await => "down",
            NodeState::Draining => "draining",
            NodeState::Active => "ready",
        };
        (node, state.to_owned())
    });
    let (own, others): (Vec<_>, Vec<_>) = join_all(known).await.into_iter().partition(|(node, _)| node.id == me);
    let mut nodes = (engine.sources.nodes)();
    for (this, (_, state)) in nodes.iter_mut().zip(own) {
        this.state = state;
    }
    nodes.extend(others.into_iter().map(|(node, state)| Node {
        node_id: node.name,
        roles: node.roles.to_string(),
        http: node.http,
        rpc: Some(node.rpc).filter(|rpc| !rpc.is_empty()),
        version: node.version,
        state,
        started: node.started,
    }));
    nodes.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    nodes
}

/// Without those whose name another has taken, on an empty disk perhaps: people, and shards' leaders, go by names.
fn listed(nodes: Vec<NodeInfo>) -> Vec<NodeInfo> {
    let taken: BTreeSet<String> = nodes.iter().filter(|node| node.state != NodeState::Gone).map(|node| node.name.clone()).collect();
    nodes.into_iter().filter(|node| node.state != NodeState::Gone || !taken.contains(&node.name)).collect()
}

/// A table of columns that are at hand.
fn rows(columns: Vec<(&'static str, ArrayRef)>) -> Result<MemTable> {
    let fields: Vec<Field> = columns.iter().map(|(name, column)| Field::new(*name, column.data_type().clone(), true)).collect();
    let schema = Arc::new(Schema::new(fields));
    let arrays = columns.into_iter().map(|(_, column)| column).collect();
    let batch = RecordBatch::try_new(schema.clone(), arrays).map_err(DataFusionError::from)?;
    MemTable::try_new(schema, vec![vec![batch]])
}

#[cfg(test)]
mod tests {
    use cluster::Roles;
    use model::NodeId;

    use super::*;

    #[test]
    fn a_lost_node_is_not_listed_beside_the_one_that_has_its_name() {
        let node = |(id, name, state): (u64, &str, NodeState)| NodeInfo {
            id: NodeId(id),
            name: name.to_owned(),
            roles: Roles::ALL,
            http: String::new(),
            rpc: String::new(),
            incarnation: 1,
            started: None,
            version: String::new(),
            state,
            given_up: state == NodeState::Gone,
        };
        let nodes = [(1, "n1", NodeState::Gone), (2, "n2", NodeState::Gone), (3, "n1", NodeState::Draining), (4, "n3", NodeState::Active)];
        let ids: Vec<u64> = listed(nodes.map(node).into()).into_iter().map(|node| node.id.0).collect();
        assert_eq!(ids, [2, 3, 4]);
    }
}
