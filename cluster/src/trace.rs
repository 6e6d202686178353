//! The trace that a request belongs to, carried along its task and on to other nodes as W3C's `traceparent`: from the client's
//! request through whoever routes it to the shard's leader, and with the log's entries to the followers that sync them; with a query to
//! the nodes that work on it.
//!
//! Requests of several traces that travel in one message, or become one entry, are told under the first one's.

use std::future::Future;

use futures::future::Either;
use http::{HeaderMap, HeaderValue};
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::TraceContextExt;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tracing::{Instrument, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// The header that names a trace.
pub const TRACEPARENT: &str = "traceparent";

/// Ends the `traceparent` of a trace that no client has asked for, between nodes. A collector may sample it; the log does not tell it.
const UNASKED: &str = "-unasked";

tokio::task_local! {
    static TRACE: HeaderValue;
}

/// Does some work as part of a trace, if there is one. Holds the work once: an async function would keep room for it twice.
pub fn within<F: Future>(traceparent: Option<HeaderValue>, work: F) -> impl Future<Output = F::Output> {
    match traceparent {
        Some(trace) => Either::Left(TRACE.scope(trace, work)),
        None => Either::Right(work),
    }
}

/// The trace that this task works for.
pub fn current() -> Option<HeaderValue> {
    TRACE.try_with(HeaderValue::clone).ok()
}

/// The trace's number in a `traceparent`: `version-trace-parent-flags`.
pub fn number(traceparent: &HeaderValue) -> Option<&str> {
    let mut parts = traceparent.to_str().ok()?.split('-');
    let (version, trace, parent) = (parts.next()?, parts.next()?, parts.next()?);
    // Lower case, and neither number is zero (https://www.w3.org/TR/trace-context, 3.2).
    let is_number = |text: &str, digits: usize| {
        text.len() == digits && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')) && text.bytes().any(|b| b != b'0')
    };
    (version.len() == 2 && version != "ff" && is_number(trace, 32) && is_number(parent, 16)).then_some(trace)
}

/// Whether a client began the trace and wants it recorded: the lowest bit of its flags.
pub fn is_sampled(traceparent: &HeaderValue) -> bool {
    let flags = traceparent.to_str().ok().and_then(|text| text.split('-').nth(3)).and_then(|flags| u8::from_str_radix(flags, 16).ok());
    number(traceparent).is_some() && flags.is_some_and(|flags| flags & 1 == 1) && !traceparent.as_bytes().ends_with(UNASKED.as_bytes())
}

/// Puts a span under a trace's; gives the `traceparent` under which what the span causes is told: the span's own where
/// spans are sent to a collector, else the one given.
pub fn continue_at(span: &Span, traceparent: Option<HeaderValue>) -> Option<HeaderValue> {
    let traceparent = traceparent?;
    let headers = HeaderMap::from_iter([(http::HeaderName::from_static(TRACEPARENT), traceparent.clone())]);
    // A span that nobody sends has no parent to set.
    let _ = span.set_parent(TraceContextPropagator::new().extract(&Headers(&headers)));
    let end = if traceparent.as_bytes().ends_with(UNASKED.as_bytes()) { UNASKED } else { "" };
    Some(as_collected(span, end).unwrap_or(traceparent))
}

/// Begins a trace with a span, and gives its `traceparent`. Where spans are sent to no collector, the trace is known by the 32 hexadecimal
/// digits of `request_id`, and is not sampled. `None`: the span is not logged.
pub fn begin_at(span: &Span, request_id: &str) -> Option<HeaderValue> {
    if span.is_disabled() {
        return None;
    }
    as_collected(span, UNASKED).or_else(|| HeaderValue::try_from(format!("00-{request_id}-{}-00", request_id.get(16..)?)).ok())
}

/// The `traceparent` by which a collector knows a span.
fn as_collected(span: &Span, end: &str) -> Option<HeaderValue> {
    let own = Some(span.context().span().span_context().clone()).filter(|own| own.is_valid())?;
    HeaderValue::try_from(format!("00-{}-{}-{:02x}{end}", own.trace_id(), own.span_id(), own.trace_flags().to_u8())).ok()
}

struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok().map(|value| value.trim_end_matches(UNASKED))
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(|name| name.as_str()).collect()
    }
}

/// Answers a peer's request as part of the trace that it names.
pub async fn continued<F: Future>(traceparent: Option<HeaderValue>, path: &str, answer: F) -> F::Output {
    let Some(trace) = traceparent.as_ref().and_then(number) else { return answer.await };
    let span = tracing::info_span!("peer request", path, trace_id = trace);
    let is_told = traceparent.as_ref().is_some_and(is_sampled);
    let traceparent = continue_at(&span, traceparent);
    let answered = within(traceparent, answer).instrument(span.clone()).await;
    // A span is in the log only with what is told inside of it.
    span.in_scope(|| match is_told {
        true => tracing::info!("answered"),
        false => tracing::debug!("answered"),
    });
    answered
}

/// The time from an entry's way into this node's log until it is synced: until the span is let go.
pub(crate) fn log_sync(traceparent: &HeaderValue, group: &str, index: u64) -> Span {
    let span = tracing::info_span!("log sync", group, index, trace_id = number(traceparent));
    continue_at(&span, Some(traceparent.clone()));
    span
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_trace_goes_along_with_the_work_and_no_further() {
        let trace = HeaderValue::from_static("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01");
        assert_eq!(within(Some(trace.clone()), async { current() }).await, Some(trace.clone()));
        assert_eq!(within(None, async { current() }).await, None);
        assert_eq!(current(), None);
        assert_eq!(number(&trace), Some("4bf92f3577b34da6a3ce929d0e0e4736"));
        for (flags, sampled) in [("01", true), ("03", true), ("00", false), ("", false), ("zz", false)] {
            let trace = HeaderValue::from_str(&format!("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-{flags}")).unwrap();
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
            assert_eq!(number(&HeaderValue::from_str(bad).unwrap()), None, "{bad}");
        }
    }

    #[test]
    fn without_a_collector_what_a_span_causes_is_told_under_what_the_client_said() {
        let trace = HeaderValue::from_static("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01");
        assert_eq!(continue_at(&Span::none(), Some(trace.clone())), Some(trace));
        assert_eq!(continue_at(&Span::none(), None), None);
    }
}
