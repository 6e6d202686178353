//! Table of all HTTP routes and their authentication requirements.
//!
//! The listener rejects every other path. A router entry that is not listed here is unreachable, so
//! no route can be added without deciding who may use it.

use model::text::truncate;

/// Authentication that a route requires once access tokens exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthRequirement {
    /// No token, for example for health probes.
    Public,
    /// Any valid token, even that of a device. The handler checks its permissions, and applies its
    /// device and its scope.
    AnyToken,
    /// A token that may do more than append, and has no scope. The handler checks its permissions
    /// for the database and statement. This is the requirement for a new route.
    Token,
    /// Like [`Token`](Self::Token), but the token may have a scope. The handler must reveal nothing
    /// outside it: it reads rows only with the sender's access, and tables only from
    /// `Access::visible_catalog`.
    ScopedToken,
    /// An admin token for all databases.
    GlobalAdmin,
}

/// Path prefix of the Arrow Flight methods.
pub const FLIGHT_PATH_PREFIX: &str = "/arrow.flight.protocol.FlightService/";

/// Path prefix of a single bucket, which its ID follows.
pub const BUCKET_PATH_PREFIX: &str = "/api/v2/buckets/";

/// Path of token administration.
pub(super) const TOKEN_PATH: &str = "/api/v3/configure/token";

/// Path of the administration of issuers.
pub const ISSUER_PATH: &str = "/api/v3/configure/issuer";

/// Path prefix of the rows of a device, which its id and a table follow.
pub const DEVICE_PATH_PREFIX: &str = "/api/v1/devices/";

/// Path of live rows, whose response does not end by itself.
pub(super) const TAIL_PATH: &str = "/api/v1/tail";

/// Path of the tables and days of an export.
pub(super) const EXPORT_PLAN_PATH: &str = "/api/v1/export/plan";

/// All routes.
pub static ROUTES: [(&str, AuthRequirement); 50] = [
    ("/write", AuthRequirement::AnyToken),
    ("/api/v2/write", AuthRequirement::AnyToken),
    ("/api/v3/write_lp", AuthRequirement::AnyToken),
    ("/api/v1/write/json", AuthRequirement::AnyToken),
    ("/api/v1/write/arrow", AuthRequirement::AnyToken),
    ("/api/v1/prom/write", AuthRequirement::AnyToken),
    ("/v1/metrics", AuthRequirement::AnyToken),
    (DEVICE_PATH_PREFIX, AuthRequirement::AnyToken),
    ("/api/v3/query_sql", AuthRequirement::ScopedToken),
    ("/api/v3/query_influxql", AuthRequirement::ScopedToken),
    ("/api/v3/configure/database", AuthRequirement::ScopedToken),
    (TOKEN_PATH, AuthRequirement::GlobalAdmin),
    (ISSUER_PATH, AuthRequirement::GlobalAdmin),
    ("/api/v2/delete", AuthRequirement::Token),
    ("/api/v2/query", AuthRequirement::ScopedToken),
    ("/api/v2/orgs", AuthRequirement::ScopedToken),
    ("/api/v2/buckets", AuthRequirement::ScopedToken),
    (BUCKET_PATH_PREFIX, AuthRequirement::ScopedToken),
    (TAIL_PATH, AuthRequirement::ScopedToken),
    (EXPORT_PLAN_PATH, AuthRequirement::Token),
    ("/sql", AuthRequirement::ScopedToken),
    ("/query", AuthRequirement::ScopedToken),
    ("/ping", AuthRequirement::Public),
    ("/health", AuthRequirement::Public),
    ("/ready", AuthRequirement::Public),
    ("/metrics", AuthRequirement::Public),
    ("/openapi.yaml", AuthRequirement::Public),
    // QuestDB clients request this before authenticating. It reveals only version information.
    ("/settings", AuthRequirement::Public),
    ("/cluster/v1/status", AuthRequirement::GlobalAdmin),
    ("/cluster/v1/move", AuthRequirement::GlobalAdmin),
    ("/cluster/v1/split", AuthRequirement::GlobalAdmin),
    ("/cluster/v1/drain", AuthRequirement::GlobalAdmin),
    (
        "/cluster/v1/transfer_leadership",
        AuthRequirement::GlobalAdmin,
    ),
    ("/cluster/v1/recover", AuthRequirement::GlobalAdmin),
    ("/cluster/v1/backup/progress", AuthRequirement::GlobalAdmin),
    ("/cluster/v1/backup/snapshot", AuthRequirement::GlobalAdmin),
    ("/cluster/v1/backup/file", AuthRequirement::GlobalAdmin),
    ("/cluster/v1/resume_retention", AuthRequirement::GlobalAdmin),
    ("/cluster/v1/restore/begin", AuthRequirement::GlobalAdmin),
    ("/cluster/v1/restore/rows", AuthRequirement::GlobalAdmin),
    ("/cluster/v1/restore/progress", AuthRequirement::GlobalAdmin),
    ("/cluster/v1/restore/finish", AuthRequirement::GlobalAdmin),
    (
        "/cluster/v1/restore/resume_retention",
        AuthRequirement::GlobalAdmin,
    ),
    // The static files of the console.
    ("/", AuthRequirement::Public),
    ("/console.js", AuthRequirement::Public),
    ("/console.css", AuthRequirement::Public),
    ("/console.json", AuthRequirement::Public),
    ("/map.js", AuthRequirement::Public),
    ("/icon.svg", AuthRequirement::Public),
    (FLIGHT_PATH_PREFIX, AuthRequirement::ScopedToken),
];

/// Maximum length of the path of a Flight call in the log.
const MAX_FLIGHT_PATH_BYTES: usize = 64;

/// Returns the index in [`ROUTES`] of the route that serves `path`.
pub fn find(path: &str) -> Option<usize> {
    ROUTES.iter().position(|(listed, _)| {
        *listed == path
            || matches!(
                *listed,
                FLIGHT_PATH_PREFIX | BUCKET_PATH_PREFIX | DEVICE_PATH_PREFIX
            ) && path.starts_with(*listed)
    })
}

/// Returns `path` as logs and traces show it. Only the listed part is kept, because the rest can name
/// a device. Flight's paths end with the name of a method.
pub(super) fn logged_path(path: &str) -> &str {
    match find(path).map(|route| ROUTES[route].0) {
        Some(FLIGHT_PATH_PREFIX) => truncate(path, MAX_FLIGHT_PATH_BYTES),
        Some(listed) => listed,
        None => "(unknown)",
    }
}

/// Returns whether `route`, an index in [`ROUTES`], requires a token once tokens exist. The other
/// routes are served even beyond the connection limit.
pub(super) fn is_protected(route: Option<usize>) -> bool {
    route.is_some_and(|route| ROUTES[route].1 != AuthRequirement::Public)
}
