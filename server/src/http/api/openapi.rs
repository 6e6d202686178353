//! Serves the OpenAPI document of the HTTP API.
//!
//! The document is written by hand. `tests/python/clients/test_openapi.py` compares it with the
//! routes and their responses.

use axum::response::{IntoResponse, Response};
use http::header;

const DOCUMENT: &str = include_str!("openapi.yaml");

pub(super) async fn get_document() -> Response {
    ([(header::CONTENT_TYPE, "application/yaml")], DOCUMENT).into_response()
}
