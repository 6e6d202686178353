//! Serves the web console: the static files of `server/console/dist`, which are embedded in the binary.
//!
//! The files need no token and contain no data. The console reads everything else through the
//! public API.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::sync::OnceLock;

use axum::Router;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderMap, StatusCode, header};

use crate::config::TileUrl;
use crate::http::request::header_str;

/// Allows only this node's own files and API. There are no inline scripts or styles, and Trusted
/// Types forbid turning a string into markup. The origin of map tiles is appended to the last directive.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
     connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
     require-trusted-types-for 'script'; img-src 'self'";

static FILES: [StaticFile; 5] = [
    StaticFile::new(
        "/",
        "text/html; charset=utf-8",
        include_bytes!("../../../console/dist/index.html"),
    ),
    StaticFile::new(
        "/console.js",
        "text/javascript; charset=utf-8",
        include_bytes!("../../../console/dist/console.js"),
    ),
    StaticFile::new(
        "/map.js",
        "text/javascript; charset=utf-8",
        include_bytes!("../../../console/dist/map.js"),
    ),
    StaticFile::new(
        "/console.css",
        "text/css; charset=utf-8",
        include_bytes!("../../../console/dist/console.css"),
    ),
    StaticFile::new(
        "/icon.svg",
        "image/svg+xml",
        include_bytes!("../../../console/dist/icon.svg"),
    ),
];

/// Builds the router for the console's files, and for the settings of its maps.
pub fn router(tile_url: Option<&TileUrl>, attribution: Option<&str>) -> Router {
    let policy = match tile_url {
        Some(url) => format!("{CONTENT_SECURITY_POLICY} {}", url.origin),
        None => CONTENT_SECURITY_POLICY.to_owned(),
    };
    let files = FILES.iter().fold(Router::new(), |router, file| {
        let policy = policy.clone();
        let handler = move |headers: HeaderMap| async move { file.respond(&headers, &policy) };
        router.route(file.path, get(handler))
    });

    let settings = serde_json::json!({
        "map_tile_url": tile_url.map(|url| &url.template),
        "map_attribution": attribution,
    });
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    let response = (headers, settings.to_string());
    files.route("/console.json", get(move || async move { response }))
}

/// An embedded file. Its entity tag and compressed form are computed on first use.
struct StaticFile {
    path: &'static str,
    content_type: &'static str,
    bytes: &'static [u8],
    etag: OnceLock<String>,
    gzipped: OnceLock<Vec<u8>>,
}

impl StaticFile {
    const fn new(
        path: &'static str,
        content_type: &'static str,
        bytes: &'static [u8],
    ) -> StaticFile {
        StaticFile {
            path,
            content_type,
            bytes,
            etag: OnceLock::new(),
            gzipped: OnceLock::new(),
        }
    }

    fn respond(&'static self, request: &HeaderMap, policy: &str) -> Response {
        let etag = self.etag.get_or_init(|| weak_etag(self.bytes)).as_str();
        let headers = [
            (header::CONTENT_TYPE, self.content_type),
            (header::CONTENT_SECURITY_POLICY, policy),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "same-origin"),
            // Browsers revalidate on every load, so an upgrade takes effect at once.
            (header::CACHE_CONTROL, "no-cache"),
            (header::ETAG, etag),
            (header::VARY, "accept-encoding"),
        ];

        let accepts_gzip = header_str(request, &header::ACCEPT_ENCODING)
            .split(',')
            .any(|coding| coding.trim() == "gzip");
        if header_str(request, &header::IF_NONE_MATCH).contains(etag) {
            (StatusCode::NOT_MODIFIED, headers).into_response()
        } else if accepts_gzip {
            let body = self.gzipped.get_or_init(|| gzip(self.bytes)).as_slice();
            (headers, [(header::CONTENT_ENCODING, "gzip")], body).into_response()
        } else {
            (headers, self.bytes).into_response()
        }
    }
}

/// Returns an entity tag that holds for both encodings of `bytes`.
fn weak_etag(bytes: &[u8]) -> String {
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    format!("W/\"{:016x}\"", hasher.finish())
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(bytes).expect("writing to memory");
    encoder.finish().expect("writing to memory")
}
