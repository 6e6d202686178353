//! The client APIs that the write endpoints are compatible with.

use http::{HeaderMap, header};

/// The write endpoint for JSON.
pub(crate) const JSON_PATH: &str = "/api/v1/write/json";
/// The write endpoint for Arrow IPC streams.
pub(crate) const ARROW_PATH: &str = "/api/v1/write/arrow";
/// The endpoint for Prometheus remote write.
pub(crate) const REMOTE_WRITE_PATH: &str = "/api/v1/prom/write";
/// The endpoint for OTLP metrics.
pub(crate) const OTLP_PATH: &str = "/v1/metrics";

/// The write API that a request uses. It determines defaults and error wording, but not how points
/// are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// `/write?db=`.
    InfluxV1,
    /// `/write` without `db`.
    QuestDb,
    /// `/api/v2/write`.
    InfluxV2,
    /// `/api/v3/write_lp`, and the endpoints for JSON and Arrow.
    InfluxV3,
    /// `/api/v1/prom/write`.
    RemoteWrite,
    /// `/v1/metrics`.
    Otlp(OtlpEncoding),
}

/// The encoding of an OTLP request, which its response shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OtlpEncoding {
    Protobuf,
    Json,
}

impl OtlpEncoding {
    fn detect(headers: &HeaderMap) -> OtlpEncoding {
        let content_type = headers.get(header::CONTENT_TYPE);
        let text = content_type.and_then(|value| value.to_str().ok());
        if text.is_some_and(|text| text.to_ascii_lowercase().contains("json")) {
            OtlpEncoding::Json
        } else {
            OtlpEncoding::Protobuf
        }
    }
}

impl Dialect {
    /// Detects the dialect of a request. Returns `None` if `path` is not a write endpoint.
    pub(crate) fn detect(path: &str, query: &str, headers: &HeaderMap) -> Option<Dialect> {
        match path {
            "/write" if form_urlencoded::parse(query.as_bytes()).any(|(name, _)| name == "db") => {
                Some(Dialect::InfluxV1)
            }
            "/write" => Some(Dialect::QuestDb),
            "/api/v2/write" => Some(Dialect::InfluxV2),
            "/api/v3/write_lp" | JSON_PATH | ARROW_PATH => Some(Dialect::InfluxV3),
            REMOTE_WRITE_PATH => Some(Dialect::RemoteWrite),
            OTLP_PATH => Some(Dialect::Otlp(OtlpEncoding::detect(headers))),
            _ => None,
        }
    }

    /// Returns whether the bodies are metrics.
    pub(crate) fn is_metrics(self) -> bool {
        matches!(self, Dialect::RemoteWrite | Dialect::Otlp(_))
    }
}
