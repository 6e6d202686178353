//! Trace context propagation with the W3C `traceparent` header, within a task and between nodes.
//!
//! A write's trace follows it from the client through the routing node to the shard's leader, and
//! with the log entries to the followers that sync them. A query's trace follows it to every node
//! that executes a part of it.
//!
//! When requests from several traces share a message or a log entry, the trace of the first is
//! used.

use std::future::Future;

use futures::future::Either;
use http::{HeaderMap, HeaderValue};
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::TraceContextExt;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tracing::{Instrument, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// The name of the trace context header.
pub const TRACEPARENT: &str = "traceparent";

/// Suffix that marks a `traceparent` between nodes as started by a node rather than a client. A
/// collector may sample such a trace, but it is not logged as sampled.
const INTERNAL_SUFFIX: &str = "-internal";

tokio::task_local! {
    static TRACE: HeaderValue;
}

/// Runs `work` within a trace, if one is given. Not an `async fn`, whose future would store `work`
/// twice.
pub fn with_trace<F: Future>(
    traceparent: Option<HeaderValue>,
    work: F,
) -> impl Future<Output = F::Output> {
    match traceparent {
        Some(trace) => Either::Left(TRACE.scope(trace, work)),
        None => Either::Right(work),
    }
}

/// Returns the `traceparent` of the current task.
pub fn current() -> Option<HeaderValue> {
    TRACE.try_with(HeaderValue::clone).ok()
}

/// Returns the trace id of a valid `traceparent` (`version-trace-parent-flags`).
pub fn trace_id(traceparent: &HeaderValue) -> Option<&str> {
    let mut parts = traceparent.to_str().ok()?.split('-');
    let version = parts.next()?;
    let trace = parts.next()?;
    let parent = parts.next()?;
    // Both ids must be lower case and non-zero (https://www.w3.org/TR/trace-context, section 3.2).
    let is_valid_id = |text: &str, digits: usize| {
        text.len() == digits
            && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
            && text.bytes().any(|b| b != b'0')
    };
    (version.len() == 2 && version != "ff" && is_valid_id(trace, 32) && is_valid_id(parent, 16))
        .then_some(trace)
}

/// Returns whether a client started the trace and set its sampled flag (the lowest bit).
pub fn is_sampled(traceparent: &HeaderValue) -> bool {
    let flags = traceparent
        .to_str()
        .ok()
        .and_then(|text| text.split('-').nth(3))
        .and_then(|flags| u8::from_str_radix(flags, 16).ok());
    trace_id(traceparent).is_some()
        && flags.is_some_and(|flags| flags & 1 == 1)
        && !traceparent.as_bytes().ends_with(INTERNAL_SUFFIX.as_bytes())
}

/// Makes `span` a child of `traceparent` and returns the context to propagate: the span's own if
/// spans are exported to a collector, otherwise the one given.
pub fn continue_trace(span: &Span, traceparent: Option<HeaderValue>) -> Option<HeaderValue> {
    let traceparent = traceparent?;
    let headers = HeaderMap::from_iter([(
        http::HeaderName::from_static(TRACEPARENT),
        traceparent.clone(),
    )]);
    // Setting the parent fails harmlessly if the span is not exported.
    let _ = span.set_parent(TraceContextPropagator::new().extract(&Headers(&headers)));
    let suffix = if traceparent.as_bytes().ends_with(INTERNAL_SUFFIX.as_bytes()) {
        INTERNAL_SUFFIX
    } else {
        ""
    };
    Some(exported_traceparent(span, suffix).unwrap_or(traceparent))
}

/// Starts a trace at `span` and returns its `traceparent`, or `None` if the span is disabled.
///
/// Without a collector, the trace id is the 32 hexadecimal digits of `request_id`, and the trace is
/// not sampled.
pub fn start_trace(span: &Span, request_id: &str) -> Option<HeaderValue> {
    if span.is_disabled() {
        return None;
    }
    exported_traceparent(span, INTERNAL_SUFFIX).or_else(|| {
        HeaderValue::try_from(format!("00-{request_id}-{}-00", request_id.get(16..)?)).ok()
    })
}

/// Returns the `traceparent` under which a span is exported, followed by `suffix`.
fn exported_traceparent(span: &Span, suffix: &str) -> Option<HeaderValue> {
    let context =
        Some(span.context().span().span_context().clone()).filter(|context| context.is_valid())?;
    HeaderValue::try_from(format!(
        "00-{}-{}-{:02x}{suffix}",
        context.trace_id(),
        context.span_id(),
        context.trace_flags().to_u8()
    ))
    .ok()
}

struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0
            .get(key)?
            .to_str()
            .ok()
            .map(|value| value.trim_end_matches(INTERNAL_SUFFIX))
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(|name| name.as_str()).collect()
    }
}

/// Runs the handler of a peer request within the request's trace.
pub async fn trace_peer_request<F: Future>(
    traceparent: Option<HeaderValue>,
    path: &str,
    handler: F,
) -> F::Output {
    let Some(trace) = traceparent.as_ref().and_then(trace_id) else {
        return handler.await;
    };
    let span = tracing::info_span!("peer request", path, trace_id = trace);
    let should_log = traceparent.as_ref().is_some_and(is_sampled);
    let traceparent = continue_trace(&span, traceparent);
    let response = with_trace(traceparent, handler)
        .instrument(span.clone())
        .await;
    // A span appears in the log only through the events inside it.
    span.in_scope(|| {
        if should_log {
            tracing::info!("request completed")
        } else {
            tracing::debug!("request completed")
        }
    });
    response
}

/// Returns a span that measures the time from appending an entry to the local log until it is
/// synced. Drop the span to end it.
pub(crate) fn log_sync_span(traceparent: &HeaderValue, group: &str, index: u64) -> Span {
    let span = tracing::info_span!("log sync", group, index, trace_id = trace_id(traceparent));
    continue_trace(&span, Some(traceparent.clone()));
    span
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn trace_context_is_scoped_to_the_future() {
        let trace =
            HeaderValue::from_static("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01");
        assert_eq!(
            with_trace(Some(trace.clone()), async { current() }).await,
            Some(trace.clone())
        );
        assert_eq!(with_trace(None, async { current() }).await, None);
        assert_eq!(current(), None);
        assert_eq!(trace_id(&trace), Some("4bf92f3577b34da6a3ce929d0e0e4736"));

        for (flags, sampled) in [
            ("01", true),
            ("03", true),
            ("00", false),
            ("", false),
            ("zz", false),
        ] {
            let trace = HeaderValue::from_str(&format!(
                "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-{flags}"
            ))
            .unwrap();
            assert_eq!(is_sampled(&trace), sampled, "{flags}");
        }

        let zero = "0".repeat(32);
        for bad in [
            "",
            "00-4bf9-00-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736",
            "00-zbf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            &format!("00-{zero}-00f067aa0ba902b7-01"),
        ] {
            assert_eq!(
                trace_id(&HeaderValue::from_str(bad).unwrap()),
                None,
                "{bad}"
            );
        }
    }

    #[test]
    fn client_context_is_propagated_unchanged_without_a_collector() {
        let trace =
            HeaderValue::from_static("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01");
        assert_eq!(
            continue_trace(&Span::none(), Some(trace.clone())),
            Some(trace)
        );
        assert_eq!(continue_trace(&Span::none(), None), None);
    }
}
