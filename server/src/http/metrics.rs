//! HTTP request and connection metrics.

use std::sync::{Arc, OnceLock};

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};
use tokio::time::Instant;

use super::routes::ROUTES;
use crate::net::connection_state::RequestGuard;

/// Route label shared by all unknown paths, so that clients cannot inflate the label cardinality.
const OTHER_ROUTE: &str = "other";

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RouteLabel {
    route: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResponseLabels {
    route: &'static str,
    /// HTTP status code, or 0 if the client disconnected before the response.
    code: u16,
}

/// Metrics of the HTTP listener. Clones share the same counters.
#[derive(Clone, Debug, Default)]
pub struct HttpMetrics(Arc<HttpMetricsInner>);

#[derive(Debug)]
struct HttpMetricsInner {
    requests: Family<ResponseLabels, Counter>,
    seconds: Family<RouteLabel, Histogram, fn() -> Histogram>,
    connections: Gauge,
    evicted_connections: Counter,
    /// One entry per route in [`ROUTES`], followed by one for all other paths.
    route_cache: Vec<RouteMetrics>,
}

/// Metric handles of one route, cached on first use. A `Family` lookup takes a lock and hashes the
/// labels.
#[derive(Debug, Default)]
struct RouteMetrics {
    seconds: OnceLock<Histogram>,
    /// Counter for status 204, which nearly all writes return.
    no_content: OnceLock<Counter>,
}

impl Default for HttpMetricsInner {
    fn default() -> HttpMetricsInner {
        // 50 µs to 52 s.
        let seconds: fn() -> Histogram = || Histogram::new(exponential_buckets(50e-6, 4.0, 11));
        HttpMetricsInner {
            requests: Family::default(),
            seconds: Family::new_with_constructor(seconds),
            connections: Gauge::default(),
            evicted_connections: Counter::default(),
            route_cache: (0..=ROUTES.len())
                .map(|_| RouteMetrics::default())
                .collect(),
        }
    }
}

impl HttpMetricsInner {
    /// Records a completed request. A `route` past the end of [`ROUTES`] stands for an unknown
    /// path.
    fn record(&self, route: usize, code: u16, seconds: f64) {
        let cached = &self.route_cache[route];
        let route = ROUTES.get(route).map_or(OTHER_ROUTE, |route| route.0);
        let requests = || {
            self.requests
                .get_or_create_owned(&ResponseLabels { route, code })
        };
        match code {
            204 => cached.no_content.get_or_init(requests).inc(),
            _ => requests().inc(),
        };
        cached
            .seconds
            .get_or_init(|| self.seconds.get_or_create_owned(&RouteLabel { route }))
            .observe(seconds);
    }
}

impl HttpMetrics {
    /// Registers the metrics in `registry`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "alluvium_http_requests",
            "HTTP requests by route and status code",
            self.0.requests.clone(),
        );
        registry.register_with_unit(
            "alluvium_http_request_duration",
            "Time from receiving the request headers to the end of the response",
            Unit::Seconds,
            self.0.seconds.clone(),
        );
        registry.register(
            "alluvium_http_connections",
            "Number of open client connections",
            self.0.connections.clone(),
        );
        registry.register(
            "alluvium_http_evicted_connections",
            "Unauthenticated HTTP connections that were closed to make room for new ones",
            self.evicted_connections(),
        );
    }

    /// Returns the counter of evicted connections.
    pub(super) fn evicted_connections(&self) -> Counter {
        self.0.evicted_connections.clone()
    }

    /// Counts a connection as open until the returned guard is dropped.
    pub(super) fn track_connection(&self) -> ConnectionGuard {
        self.0.connections.inc();
        ConnectionGuard(self.clone())
    }

    /// Tracks a request from `started` until the returned tracker is dropped. `route` is its index
    /// in [`ROUTES`].
    pub(super) fn track_request(
        &self,
        route: Option<usize>,
        guard: RequestGuard,
        started: Instant,
    ) -> RequestTracker {
        let route = route.unwrap_or(ROUTES.len());
        RequestTracker {
            metrics: self.clone(),
            guard,
            route,
            code: 0,
            started,
        }
    }
}

/// Guard that decrements the connection gauge on drop.
#[derive(Debug)]
pub(super) struct ConnectionGuard(HttpMetrics);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.0.connections.dec();
    }
}

/// Tracker of an in-flight request. Records its status and duration on drop.
#[derive(Debug)]
pub(super) struct RequestTracker {
    metrics: HttpMetrics,
    guard: RequestGuard,
    route: usize,
    code: u16,
    started: Instant,
}

impl RequestTracker {
    /// Sets the response status code.
    pub(super) fn set_status(&mut self, code: u16) {
        self.code = code;
    }

    /// Returns the guard that marks this request as in flight on its connection.
    pub(super) fn guard(&self) -> &RequestGuard {
        &self.guard
    }
}

impl Drop for RequestTracker {
    fn drop(&mut self) {
        self.metrics
            .0
            .record(self.route, self.code, self.started.elapsed().as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::routes::find;

    #[test]
    fn requests_are_counted_by_route_and_status() {
        let metrics = HttpMetrics::default();
        let write = find("/write").unwrap();
        for (route, code) in [
            (write, 204),
            (write, 204),
            (write, 503),
            (find("/ping").unwrap(), 204),
            (ROUTES.len(), 404),
        ] {
            metrics.0.record(route, code, 0.1);
        }
        let mut registry = Registry::default();
        metrics.register(&mut registry);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for line in [
            "requests_total{route=\"/write\",code=\"204\"} 2",
            "requests_total{route=\"/write\",code=\"503\"} 1",
            "requests_total{route=\"/ping\",code=\"204\"} 1",
            "requests_total{route=\"other\",code=\"404\"} 1",
            "request_duration_seconds_count{route=\"/write\"} 3",
        ] {
            assert!(
                text.contains(&format!("\nalluvium_http_{line}\n")),
                "{line}: {text}"
            );
        }
    }
}
