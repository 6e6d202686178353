//! The query context as HTTP headers. They accompany every request to a node that works on the
//! query.

use std::sync::Arc;
use std::time::Duration;

use cluster::{Cluster, NodeInfo, trace};
use http::{HeaderMap, HeaderName, HeaderValue};
use model::{NodeId, Timestamp};
use sql::runtime::cancel::QueryCancellation;

use super::release::RELEASE_HEADER;
use crate::Result;
use crate::error::Error;
use crate::options::{AccessMode, Consistency, Optimizations, RunOptions};
use crate::runtime::context::placement::Placement;
use crate::runtime::context::{ContextParams, QueryContext};

const QUERY: HeaderName = HeaderName::from_static("alluvium-query");
const DATABASE: HeaderName = HeaderName::from_static("alluvium-query-database");
const OPTIMIZATIONS: HeaderName = HeaderName::from_static("alluvium-query-optimizations");
const CONSISTENCY: HeaderName = HeaderName::from_static("alluvium-query-consistency");
const MAX_LAG: HeaderName = HeaderName::from_static("alluvium-query-max-lag-ms");
const TIME_REMAINING: HeaderName = HeaderName::from_static("alluvium-query-timeout-ms");
const CATALOG: HeaderName = HeaderName::from_static("alluvium-query-catalog");
const NOW: HeaderName = HeaderName::from_static("alluvium-query-now");
const BATCH_ROWS: HeaderName = HeaderName::from_static("alluvium-query-batch-rows");
const PINNED_NODES: HeaderName = HeaderName::from_static("alluvium-query-pinned-nodes");

/// Extra time added to the deadline on nodes other than the coordinator.
const DEADLINE_GRACE: Duration = Duration::from_millis(500);

/// The properties of a query that remote nodes need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QueryHeaders {
    /// Identifies this attempt of the query. Unique across the cluster.
    pub attempt_id: Arc<str>,
    /// The `traceparent` of the query, if it is traced.
    pub trace: Option<HeaderValue>,
    pub database: Arc<str>,
    pub optimizations: Optimizations,
    pub consistency: Consistency,
    /// Maximum staleness of a stale read.
    pub max_lag: Duration,
    /// Remaining time plus [`DEADLINE_GRACE`], so that the coordinator times out first and reports
    /// the reason.
    pub time_remaining: Duration,
    /// Catalog version that the query was planned with.
    pub catalog_version: u64,
    /// Value of `now()`.
    pub now: Timestamp,
    /// Batch size of the query's plans, in rows.
    pub batch_rows: usize,
    /// Nodes on which the query's read views are pinned.
    pub pinned_nodes: Vec<NodeId>,
}

impl QueryHeaders {
    /// Creates the headers for a query running on this node.
    pub(crate) fn from_context(query_ctx: &QueryContext) -> QueryHeaders {
        QueryHeaders {
            attempt_id: query_ctx.attempt_id.clone(),
            trace: query_ctx.trace.clone(),
            database: query_ctx.database.clone(),
            optimizations: query_ctx.optimizations,
            consistency: query_ctx.consistency,
            max_lag: query_ctx
                .max_lag
                .min(Duration::from_millis(i64::MAX as u64)),
            time_remaining: query_ctx.cancellation.time_remaining() + DEADLINE_GRACE,
            catalog_version: query_ctx.catalog.version,
            now: query_ctx.now,
            batch_rows: query_ctx.batch_rows,
            pinned_nodes: query_ctx.pinned_nodes(),
        }
    }

    pub(crate) fn to_headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        let mut put = |name: HeaderName, value: &str| {
            let value = form_urlencoded::byte_serialize(value.as_bytes()).collect::<String>();
            headers.insert(
                name,
                HeaderValue::from_str(&value)
                    .expect("percent-encoded text is a valid header value"),
            );
        };

        put(QUERY, &self.attempt_id);
        put(DATABASE, &self.database);
        put(
            OPTIMIZATIONS,
            if self.optimizations == Optimizations::On {
                "on"
            } else {
                "off"
            },
        );
        put(
            CONSISTENCY,
            if self.consistency == Consistency::Stale {
                "stale"
            } else {
                "linearizable"
            },
        );
        put(MAX_LAG, &self.max_lag.as_millis().to_string());
        put(TIME_REMAINING, &self.time_remaining.as_millis().to_string());
        put(CATALOG, &self.catalog_version.to_string());
        put(NOW, &self.now.0.to_string());
        put(BATCH_ROWS, &self.batch_rows.to_string());

        if !self.pinned_nodes.is_empty() {
            put(
                PINNED_NODES,
                &self
                    .pinned_nodes
                    .iter()
                    .map(|node| node.0.to_string())
                    .collect::<Vec<_>>()
                    .join("."),
            );
        }
        if let Some(trace) = &self.trace {
            headers.insert(trace::TRACEPARENT, trace.clone());
        }
        headers.insert(RELEASE_HEADER, HeaderValue::from_static(NodeInfo::RELEASE));

        headers
    }

    pub(crate) fn from_headers(headers: &HeaderMap) -> Result<QueryHeaders> {
        let text = |name: &HeaderName| {
            let value = headers.get(name).ok_or_else(|| invalid_header(name))?;
            form_urlencoded::parse(value.as_bytes())
                .next()
                .map(|(text, _)| text.into_owned())
                .ok_or_else(|| invalid_header(name))
        };
        let number =
            |name: &HeaderName| text(name)?.parse::<i64>().map_err(|_| invalid_header(name));

        Ok(QueryHeaders {
            attempt_id: text(&QUERY)?.into(),
            trace: headers.get(trace::TRACEPARENT).cloned(),
            database: text(&DATABASE)?.into(),
            optimizations: if text(&OPTIMIZATIONS)? == "on" {
                Optimizations::On
            } else {
                Optimizations::Off
            },
            consistency: if text(&CONSISTENCY)? == "stale" {
                Consistency::Stale
            } else {
                Consistency::Linearizable
            },
            max_lag: Duration::from_millis(number(&MAX_LAG)?.unsigned_abs()),
            time_remaining: Duration::from_millis(number(&TIME_REMAINING)?.unsigned_abs()),
            catalog_version: number(&CATALOG)?.unsigned_abs(),
            now: Timestamp(number(&NOW)?),
            batch_rows: number(&BATCH_ROWS)?.max(1) as usize,
            pinned_nodes: if headers.contains_key(&PINNED_NODES) {
                text(&PINNED_NODES)?
                    .split('.')
                    .map(|node| {
                        node.parse()
                            .map(NodeId)
                            .map_err(|_| invalid_header(&PINNED_NODES))
                    })
                    .collect::<Result<_>>()?
            } else {
                Vec::new()
            },
        })
    }

    /// Returns the options with which a remote node works on the query. The coordinator has already
    /// checked the client's permissions.
    pub(crate) fn run_options(&self) -> RunOptions {
        RunOptions {
            timeout: Some(self.time_remaining),
            optimizations: self.optimizations,
            consistency: self.consistency,
            max_lag: Some(self.max_lag),
            access_mode: AccessMode::ReadOnly,
            ..RunOptions::unrestricted()
        }
    }

    /// Creates the query's context on a remote node.
    pub(crate) fn to_context(&self, cluster: &Arc<Cluster>) -> QueryContext {
        let params = ContextParams {
            database: self.database.clone(),
            attempt_id: self.attempt_id.clone(),
            now: self.now,
            placement: Placement::empty(cluster.node_id()),
            shard_map: cluster.shard_map(),
            catalog: cluster.catalog(),
            batch_rows: self.batch_rows,
            stats: Arc::default(),
            cancellation: QueryCancellation::timeout(0, self.time_remaining),
            trace: self.trace.clone(),
        };
        QueryContext::new_remote(cluster.clone(), params, &self.run_options())
    }

    /// Waits until the local catalog is at least as recent as the one that the query was planned
    /// with.
    pub(crate) async fn wait_for_catalog(&self, cluster: &Cluster) -> Result<()> {
        if cluster.catalog().version < self.catalog_version {
            cluster.metadata().refresh().await?;
        }
        Ok(())
    }
}

fn invalid_header(name: &HeaderName) -> Error {
    Error::Internal {
        message: format!("invalid request from peer: header {name} is missing or malformed"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_headers_round_trip() {
        let query_headers = QueryHeaders {
            attempt_id: "1-2-3".into(),
            trace: Some(HeaderValue::from_static(
                "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            )),
            database: "häuser & gärten=1".into(),
            optimizations: Optimizations::Off,
            consistency: Consistency::Stale,
            max_lag: Duration::from_millis(7_500),
            time_remaining: Duration::from_millis(1_234),
            catalog_version: 7,
            now: Timestamp(-5),
            batch_rows: 100,
            pinned_nodes: vec![NodeId(3), NodeId(u64::MAX)],
        };
        assert_eq!(
            QueryHeaders::from_headers(&query_headers.to_headers()).unwrap(),
            query_headers
        );
        assert!(QueryHeaders::from_headers(&HeaderMap::new()).is_err());
    }
}
