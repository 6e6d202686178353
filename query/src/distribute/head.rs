//! What a request between nodes says of its query, in headers: they travel with a plan to every node that works on it.

use std::sync::Arc;
use std::time::Duration;

use cluster::{Cluster, trace};
use http::{HeaderMap, HeaderName, HeaderValue};
use model::{NodeId, Timestamp};

use crate::Result;
use crate::engine::{Consistency, DEFAULT_MAX_LAG, Shortcuts};
use crate::error::Error;
use crate::scope::{self, Scope};

const QUERY: HeaderName = HeaderName::from_static("alluvium-query");
const DATABASE: HeaderName = HeaderName::from_static("alluvium-query-database");
const SHORTCUTS: HeaderName = HeaderName::from_static("alluvium-query-shortcuts");
const CONSISTENCY: HeaderName = HeaderName::from_static("alluvium-query-consistency");
const MAX_LAG: HeaderName = HeaderName::from_static("alluvium-query-max-lag-ms");
const LEFT: HeaderName = HeaderName::from_static("alluvium-query-left-ms");
const CATALOG: HeaderName = HeaderName::from_static("alluvium-query-catalog");
const NOW: HeaderName = HeaderName::from_static("alluvium-query-now");
const BATCH_ROWS: HeaderName = HeaderName::from_static("alluvium-query-batch-rows");
const VISITED: HeaderName = HeaderName::from_static("alluvium-query-visited");

/// How much longer a query may take where it is not coordinated.
const GRACE: Duration = Duration::from_millis(500);

/// A query, as other nodes must know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    /// Unique among all runs of all queries of the cluster.
    pub run: Arc<str>,
    /// The trace that it belongs to, if there is one.
    pub trace: Option<HeaderValue>,
    pub database: Arc<str>,
    pub shortcuts: Shortcuts,
    pub consistency: Consistency,
    /// How old stale rows may be.
    pub max_lag: Duration,
    /// How long it may take from here, and a little more: who asked ends it first, and knows why.
    pub left: Duration,
    /// The catalog that it is planned with.
    pub catalog: u64,
    /// The time that `now()` gives.
    pub now: Timestamp,
    /// Rows that the steps of its plans give at once.
    pub batch_rows: usize,
    /// The nodes that have promised to keep its read points.
    pub visited: Vec<NodeId>,
}

impl Head {
    /// Of a query of this node.
    pub(crate) fn of(scope: &Scope) -> Head {
        Head {
            run: scope.run.clone(),
            trace: scope.trace.clone(),
            database: scope.database.clone(),
            shortcuts: scope.shortcuts,
            consistency: scope.consistency,
            max_lag: scope.max_lag.min(Duration::from_millis(i64::MAX as u64)),
            left: scope.stop.left() + GRACE,
            catalog: scope.catalog.version,
            now: scope.now,
            batch_rows: scope.batch_rows,
            visited: scope.visited(),
        }
    }

    pub(crate) fn headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        let mut put = |name: HeaderName, value: &str| {
            let value = form_urlencoded::byte_serialize(value.as_bytes()).collect::<String>();
            headers.insert(name, HeaderValue::from_str(&value).expect("letters, digits and signs"));
        };
        put(QUERY, &self.run);
        put(DATABASE, &self.database);
        put(SHORTCUTS, if self.shortcuts == Shortcuts::On { "on" } else { "off" });
        put(CONSISTENCY, if self.consistency == Consistency::Stale { "stale" } else { "linearizable" });
        put(MAX_LAG, &self.max_lag.as_millis().to_string());
        put(LEFT, &self.left.as_millis().to_string());
        put(CATALOG, &self.catalog.to_string());
        put(NOW, &self.now.0.to_string());
        put(BATCH_ROWS, &self.batch_rows.to_string());
        if !self.visited.is_empty() {
            put(VISITED, &self.visited.iter().map(|node| node.0.to_string()).collect::<Vec<_>>().join("."));
        }
        if let Some(trace) = &self.trace {
            headers.insert(trace::TRACEPARENT, trace.clone());
        }
        headers
    }

    pub(crate) fn read(headers: &HeaderMap) -> Result<Head> {
        let text = |name: &HeaderName| {
            let value = headers.get(name).ok_or_else(|| bad(name))?;
            form_urlencoded::parse(value.as_bytes()).next().map(|(text, _)| text.into_owned()).ok_or_else(|| bad(name))
        };
        let number = |name: &HeaderName| text(name)?.parse::<i64>().map_err(|_| bad(name));
        Ok(Head {
            run: text(&QUERY)?.into(),
            trace: headers.get(trace::TRACEPARENT).cloned(),
            database: text(&DATABASE)?.into(),
            shortcuts: if text(&SHORTCUTS)? == "on" { Shortcuts::On } else { Shortcuts::Off },
            consistency: if text(&CONSISTENCY)? == "stale" { Consistency::Stale } else { Consistency::Linearizable },
            // Older programs do not say.
            max_lag: match headers.contains_key(&MAX_LAG) {
                true => Duration::from_millis(number(&MAX_LAG)?.unsigned_abs()),
                false => DEFAULT_MAX_LAG,
            },
            left: Duration::from_millis(number(&LEFT)?.unsigned_abs()),
            catalog: number(&CATALOG)?.unsigned_abs(),
            now: Timestamp(number(&NOW)?),
            batch_rows: match headers.contains_key(&BATCH_ROWS) {
                true => number(&BATCH_ROWS)?.max(1) as usize,
                false => scope::BATCH_ROWS,
            },
            visited: match headers.contains_key(&VISITED) {
                true => {
                    text(&VISITED)?.split('.').map(|node| node.parse().map(NodeId).map_err(|_| bad(&VISITED))).collect::<Result<_>>()?
                }
                false => Vec::new(),
            },
        })
    }

    /// Returns when this node's catalog is as new as the one that the query was planned with.
    pub(crate) async fn wait_for_catalog(&self, cluster: &Cluster) -> Result<()> {
        if cluster.catalog().version < self.catalog {
            cluster.refresh().await?;
        }
        Ok(())
    }
}

fn bad(name: &HeaderName) -> Error {
    Error::Engine { message: format!("a peer's request lacks a readable {name}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_survives_as_headers() {
        let head = Head {
            run: "1-2-3".into(),
            trace: Some(HeaderValue::from_static("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01")),
            database: "häuser & gärten=1".into(),
            shortcuts: Shortcuts::Off,
            consistency: Consistency::Stale,
            max_lag: Duration::from_millis(7_500),
            left: Duration::from_millis(1_234),
            catalog: 7,
            now: Timestamp(-5),
            batch_rows: 100,
            visited: vec![NodeId(3), NodeId(u64::MAX)],
        };
        assert_eq!(Head::read(&head.headers()).unwrap(), head);
        assert!(Head::read(&HeaderMap::new()).is_err());
    }
}
