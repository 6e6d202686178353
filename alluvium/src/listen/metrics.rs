//! Figures about requests and connections, for `/metrics`.

use std::sync::{Arc, OnceLock};

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};
use tokio::time::Instant;

use super::activity::UnderWay;
use super::routes::ROUTES;

/// What paths are called that nobody answers: all of them are one, so that clients cannot make labels up.
const OTHER: &str = "other";

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RouteLabel {
    route: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct AnswerLabels {
    route: &'static str,
    /// 0 where the client went away before there was an answer.
    code: u16,
}

/// What the listener counts; clones share their figures.
#[derive(Clone, Debug, Default)]
pub struct Metrics(Arc<Figures>);

#[derive(Debug)]
struct Figures {
    requests: Family<AnswerLabels, Counter>,
    seconds: Family<RouteLabel, Histogram, fn() -> Histogram>,
    connections: Gauge,
    /// Of each of the [`ROUTES`] and, last, of all other paths.
    at_hand: Vec<AtHand>,
}

/// What a route's requests count with, taken out of its family by the first: a family takes a lock and hashes the labels.
#[derive(Debug, Default)]
struct AtHand {
    seconds: OnceLock<Histogram>,
    /// Of the answer 204, which nearly all writes get.
    stored: OnceLock<Counter>,
}

impl Default for Figures {
    fn default() -> Figures {
        // 50 µs to 52 s.
        let seconds: fn() -> Histogram = || Histogram::new(exponential_buckets(50e-6, 4.0, 11));
        Figures {
            requests: Family::default(),
            seconds: Family::new_with_constructor(seconds),
            connections: Gauge::default(),
            at_hand: (0..=ROUTES.len()).map(|_| AtHand::default()).collect(),
        }
    }
}

impl Figures {
    /// Counts an answer of a route, or of a path that is none.
    fn count(&self, route: usize, code: u16, seconds: f64) {
        let at_hand = &self.at_hand[route];
        let route = ROUTES.get(route).map_or(OTHER, |route| route.0);
        let requests = || self.requests.get_or_create_owned(&AnswerLabels { route, code });
        match code {
            204 => at_hand.stored.get_or_init(requests).inc(),
            _ => requests().inc(),
        };
        at_hand.seconds.get_or_init(|| self.seconds.get_or_create_owned(&RouteLabel { route })).observe(seconds);
    }
}

impl Metrics {
    /// Puts the figures into a registry under their names.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("alluvium_http_requests", "Requests by route and status", self.0.requests.clone());
        registry.register_with_unit(
            "alluvium_http_request_duration",
            "From a request's head to the end of its answer",
            Unit::Seconds,
            self.0.seconds.clone(),
        );
        registry.register("alluvium_http_connections", "Open connections", self.0.connections.clone());
    }

    /// Counts a connection until the result is dropped.
    pub(super) fn opened(&self) -> Open {
        self.0.connections.inc();
        Open(self.clone())
    }

    /// Counts a request from `started` until the result is dropped; `route` is its place among the [`ROUTES`].
    pub(super) fn begin(&self, route: Option<usize>, under_way: UnderWay, started: Instant) -> InFlight {
        let route = route.unwrap_or(ROUTES.len());
        InFlight { metrics: self.clone(), under_way, route, code: 0, started }
    }
}

/// An open connection.
#[derive(Debug)]
pub(super) struct Open(Metrics);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.0.connections.dec();
    }
}

/// A request under way.
#[derive(Debug)]
pub(super) struct InFlight {
    metrics: Metrics,
    under_way: UnderWay,
    route: usize,
    code: u16,
    started: Instant,
}

impl InFlight {
    /// The answer's status is known.
    pub(super) fn answered(&mut self, code: u16) {
        self.code = code;
    }

    /// What its connection knows of it.
    pub(super) fn under_way(&self) -> &UnderWay {
        &self.under_way
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.metrics.0.count(self.route, self.code, self.started.elapsed().as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use super::super::routes::find;
    use super::*;

    #[test]
    fn each_route_and_status_is_counted_by_itself() {
        let metrics = Metrics::default();
        let write = find("/write").unwrap();
        for (route, code) in [(write, 204), (write, 204), (write, 503), (find("/ping").unwrap(), 204), (ROUTES.len(), 404)] {
            metrics.0.count(route, code, 0.1);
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
            assert!(text.contains(&format!("\nalluvium_http_{line}\n")), "{line}: {text}");
        }
    }
}
