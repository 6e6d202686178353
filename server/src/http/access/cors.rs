//! Cross-origin resource sharing for the origins in the setting `cors_origins`.
//!
//! Browsers are not told to send cookies or cached passwords, so a page needs a token of its own. A
//! node without tokens still rejects every other origin (see `host_check`).

use axum::body::Body;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};

use crate::config::OriginList;

/// Returns the origin of `request` if it is among `origins`.
pub(crate) fn allowed_origin<B>(origins: &OriginList, request: &Request<B>) -> Option<HeaderValue> {
    let origin = request.headers().get(header::ORIGIN)?;
    let is_listed = origins
        .0
        .iter()
        .any(|listed| listed == "*" || origin == listed);
    is_listed.then(|| origin.clone())
}

/// Returns the response to `request` if it is a preflight, which carries no token.
pub(crate) fn preflight_response<B>(request: &Request<B>) -> Option<Response<Body>> {
    let requested = request.headers();
    if request.method() != Method::OPTIONS
        || !requested.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
    {
        return None;
    }

    let mut response = Response::builder()
        .status(StatusCode::NO_CONTENT)
        .header(
            header::ACCESS_CONTROL_ALLOW_METHODS,
            "GET, POST, PATCH, DELETE",
        )
        .header(header::ACCESS_CONTROL_MAX_AGE, "3600");
    for names in requested.get_all(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        response = response.header(header::ACCESS_CONTROL_ALLOW_HEADERS, names);
    }
    response.body(Body::empty()).ok()
}

/// Lets the pages of `origin` read `response`, including its headers.
pub(crate) fn share<B>(response: &mut Response<B>, origin: HeaderValue) {
    let headers = response.headers_mut();
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(
        header::ACCESS_CONTROL_EXPOSE_HEADERS,
        HeaderValue::from_static("*"),
    );
    headers.append(header::VARY, HeaderValue::from_static("Origin"));
}
