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

use super::request::header_str;

/// Allows only this node's own files and API. There are no inline scripts or styles, and Trusted
/// Types forbid turning a string into markup.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
     img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
     frame-ancestors 'none'; require-trusted-types-for 'script'";

static FILES: [StaticFile; 4] = [
    StaticFile::new(
        "/",
        "text/html; charset=utf-8",
        include_bytes!("../../console/dist/index.html"),
    ),
    StaticFile::new(
        "/console.js",
        "text/javascript; charset=utf-8",
        include_bytes!("../../console/dist/console.js"),
    ),
    StaticFile::new(
        "/console.css",
        "text/css; charset=utf-8",
        include_bytes!("../../console/dist/console.css"),
    ),
    StaticFile::new(
        "/icon.svg",
        "image/svg+xml",
        include_bytes!("../../console/dist/icon.svg"),
    ),
];

/// Builds the router for the console's files.
pub(super) fn router() -> Router {
    FILES.iter().fold(Router::new(), |router, file| {
        let handler = move |headers: HeaderMap| async move { file.respond(&headers) };
        router.route(file.path, get(handler))
    })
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

    fn respond(&'static self, request: &HeaderMap) -> Response {
        let etag = self.etag.get_or_init(|| weak_etag(self.bytes)).as_str();
        let headers = [
            (header::CONTENT_TYPE, self.content_type),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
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
