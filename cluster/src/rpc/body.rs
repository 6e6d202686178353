//! Helpers for peer RPC bodies that are sent and read in one piece.

use std::io;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body as _, Incoming};

/// The body of a peer request or response.
pub type PeerBody = UnsyncBoxBody<Bytes, io::Error>;

/// Creates a body that contains `bytes`.
pub fn full_body(bytes: impl Into<Bytes>) -> PeerBody {
    Full::new(bytes.into())
        .map_err(|never| match never {})
        .boxed_unsync()
}

/// Reads an HTTP/2 body to its end. Fails if it exceeds `limit` bytes or is truncated.
pub async fn read_to_end(mut body: Incoming, limit: usize) -> io::Result<Bytes> {
    let collected = Limited::new(&mut body, limit)
        .collect()
        .await
        .map_err(io::Error::other)?;
    // hyper ends a body without an error when its stream or connection closes with NO_ERROR, which
    // is also the code that it uses for a ping timeout.
    if body.is_end_stream() {
        Ok(collected.to_bytes())
    } else {
        Err(io::Error::new(
            io::ErrorKind::ConnectionReset,
            "body was truncated",
        ))
    }
}
