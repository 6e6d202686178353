//! One request, from its head to its answer.
//!
//! Who may come in is asked before anything else: `gate.rs` and `routes.rs` say what. Whom `plain/` does not let in is turned away here.
//! Writes go straight to [`ingest`]; all else goes through the router. Every answer gets the headers that clients of InfluxDB look for.

use std::pin::pin;

use axum::body::Body;
use cluster::{Access, trace};
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use hyper::body::{Body as _, Incoming};
use ingest::RequestId;
use tokio::time::Instant;
use tower::ServiceExt;
use tracing::field::Empty;
use tracing::{Instrument, Span};

use super::activity::UnderWay;
use super::body::{Counted, Pace, Paced, ToItsEnd};
use super::gate::Pass;
use super::refuse::{X_REQUEST_ID, dialect_of, header_of, name_answer, said, turned_away};
use super::{Doors, Refusal, request_is_http2, routes};

impl Doors {
    /// `beyond` is the cap, where the request comes by a connection beyond it.
    pub(super) async fn answer(
        &self,
        request: Request<Incoming>,
        pace: Pace,
        beyond: Option<u32>,
        under_way: UnderWay,
    ) -> Response<Counted> {
        let uri = request.uri().clone();
        let (is_http2, is_head) = (request_is_http2(&request), request.method() == Method::HEAD);
        let asks_before_it_sends = request.headers().contains_key(header::EXPECT);
        let is_old = request.version() == Version::HTTP_10;
        let is_write = ingest::http::is_write(request.method(), uri.path());
        let route = routes::find(uri.path());
        let mut counted = self.metrics.begin(route, under_way.clone(), Instant::now());
        let id = self.ingest.next_request_id();
        let (span, traced) = span(&request, is_write, id);
        let is_sampled = is_sampled(&request);
        // `select!` moves what it is given, and this is thousands of bytes.
        let mut carrying_out =
            pin!(trace::within(traced, self.carry_out(request, route, pace, beyond, under_way, id)).instrument(span.clone()));
        let carried_out = tokio::select! {
            biased;
            response = carrying_out.as_mut() => Ok(response),
            () = counted.under_way().out_of_time() => Err((StatusCode::SERVICE_UNAVAILABLE, ingest::Error::ShuttingDown.to_string())),
            // A write is settled soon, and its client may want to know how.
            () = counted.under_way().left(), if !is_write => Err((StatusCode::REQUEST_TIMEOUT, LEFT.to_owned())),
        };
        let mut response = carried_out.unwrap_or_else(|(status, why)| said(status, dialect_of(&uri), &why, id));
        name_answer(&mut response, id);
        // The body of such a refusal may never have been asked for. Nobody knows then whether it is still to come, or another request.
        let is_last = beyond.is_some() || (asks_before_it_sends && !response.status().is_success());
        if is_last && !is_http2 {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        if is_head && is_http2 {
            // hyper leaves it out over HTTP/1 only.
            *response.body_mut() = Body::empty();
        }
        if is_old && response.body().size_hint().exact().is_none() {
            counted.under_way().answer_is_endless();
        }
        let status = response.status().as_u16();
        counted.answered(status);
        tell_answered(&span, is_sampled, status);
        response.map(|body| Counted::new(body, counted))
    }

    /// What the request asks for, or why not.
    async fn carry_out(
        &self,
        request: Request<Incoming>,
        route: Option<usize>,
        pace: Pace,
        beyond: Option<u32>,
        under_way: UnderWay,
        id: RequestId,
    ) -> Response<Body> {
        let path = request.uri().path();
        let is_write = ingest::http::is_write(request.method(), path);
        let admitted = match beyond.filter(|_| !routes::is_probe(path)) {
            Some(limit) => Err(Refusal::Full { limit }),
            None => self.gate.admit(&request, route),
        };
        match admitted {
            Err(refusal) => {
                let response = turned_away(request.uri(), &refusal, id);
                let (head, body) = request.into_parts();
                if !body.is_end_stream() {
                    ingest::http::discard(Paced::new(body, pace, under_way), &head.headers, false);
                }
                response
            }
            Ok(access) => {
                let (pass, uri) = (Pass::of(&access), request.uri().clone());
                let request = request.map(|body| Paced::new(body, pace, under_way).while_admitted(&self.gate, pass.clone()));
                let response = if is_write {
                    ingest::http::write(&self.ingest, request, access, id).await
                } else {
                    let (head, body) = request.into_parts();
                    let body = Body::new(ToItsEnd::new(body, &head.headers, self.admission.share()));
                    let mut request = Request::from_parts(head, body);
                    request.extensions_mut().insert::<Access>(access);
                    request.extensions_mut().insert(id);
                    // Query knows no type of ingest's: it finds the number where proxies put theirs.
                    request.headers_mut().insert(X_REQUEST_ID, header_of(id));
                    let mut response = self.router.clone().oneshot(request).await.unwrap_or_else(|never| match never {});
                    if response.status() == StatusCode::NO_CONTENT {
                        // The router gives one to every answer of HEAD, and this status must not have it (RFC 9110, 8.6).
                        response.headers_mut().remove(header::CONTENT_LENGTH);
                    }
                    response
                };
                // Whoever read the body takes one that has lost its pass for a broken one.
                let may_be_so = matches!(response.status(), StatusCode::BAD_REQUEST | StatusCode::SERVICE_UNAVAILABLE);
                if may_be_so
                    && !routes::is_probe(uri.path())
                    && let Err(refusal) = self.gate.admit_again(&pass)
                {
                    return turned_away(&uri, &refusal, id);
                }
                response
            }
        }
    }
}

/// Why a client that has closed its half of the connection has no answer.
const LEFT: &str = "the client has closed its half of the connection, as one that is gone, and nobody works for it for long: keep the \
                    connection open until the answer is there";

/// The request's span, and the `traceparent` that goes along with its work: of its client's trace, or of one that begins here.
///
/// Small writes are too many for a span each at the usual level, and go in bundles; but for those that their client traces.
pub(super) fn span<B>(request: &Request<B>, is_write: bool, id: RequestId) -> (Span, Option<HeaderValue>) {
    let (method, path) = (request.method(), request.uri().path());
    let given = request.headers().get(trace::TRACEPARENT).filter(|given| trace::number(given).is_some());
    let is_one_of_many = is_write && given.is_none();
    let span = if is_one_of_many {
        tracing::debug_span!("request", %method, path, request_id = %id, trace_id = Empty)
    } else {
        tracing::info_span!("request", %method, path, request_id = %id, trace_id = Empty)
    };
    let traced = trace::continue_at(&span, given.cloned()).or_else(|| trace::begin_at(&span, id.as_str()));
    if let Some(traced) = &traced {
        span.record("trace_id", trace::number(traced));
    }
    (span, traced.filter(|_| !is_one_of_many))
}

/// Whether its client wants the request's trace recorded.
pub(super) fn is_sampled<B>(request: &Request<B>) -> bool {
    request.headers().get(trace::TRACEPARENT).is_some_and(trace::is_sampled)
}

/// A span is in the log only with what is told inside of it.
pub(super) fn tell_answered(span: &Span, is_sampled: bool, status: u16) {
    span.in_scope(|| match is_sampled {
        true => tracing::info!(status, "answered"),
        false => tracing::debug!(status, "answered"),
    });
}
