//! The client APIs that the write endpoints are compatible with.

/// The write endpoint for JSON.
pub(super) const JSON_PATH: &str = "/api/v1/write/json";
/// The write endpoint for Arrow IPC streams.
pub(super) const ARROW_PATH: &str = "/api/v1/write/arrow";

/// The write API that a request uses. It determines defaults and error wording, but not how points
/// are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    /// `/write?db=`.
    InfluxV1,
    /// `/write` without `db`.
    QuestDb,
    /// `/api/v2/write`.
    InfluxV2,
    /// `/api/v3/write_lp`, and the endpoints for JSON and Arrow.
    InfluxV3,
}

impl Dialect {
    /// Detects the dialect of a request. Returns `None` if `path` is not a write endpoint.
    pub(super) fn detect(path: &str, query: &str) -> Option<Dialect> {
        match path {
            "/write" if form_urlencoded::parse(query.as_bytes()).any(|(name, _)| name == "db") => {
                Some(Dialect::InfluxV1)
            }
            "/write" => Some(Dialect::QuestDb),
            "/api/v2/write" => Some(Dialect::InfluxV2),
            "/api/v3/write_lp" | JSON_PATH | ARROW_PATH => Some(Dialect::InfluxV3),
            _ => None,
        }
    }
}
