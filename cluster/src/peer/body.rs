//! Bodies between nodes that are sent and read whole.

use std::io;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body as _, Incoming};

/// A body between nodes.
pub type PeerBody = UnsyncBoxBody<Bytes, io::Error>;

/// A body of these bytes.
pub fn whole(bytes: impl Into<Bytes>) -> PeerBody {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// All of a body of HTTP/2. An error where it has more than `limit` bytes, or breaks off.
pub async fn read_to_end(mut body: Incoming, limit: usize) -> io::Result<Bytes> {
    let read = Limited::new(&mut body, limit).collect().await.map_err(io::Error::other)?;
    // hyper ends a body without an error where its stream or connection ends with the reason NO_ERROR, which is also the reason that it
    // gives for a ping without an answer.
    match body.is_end_stream() {
        true => Ok(read.to_bytes()),
        false => Err(io::Error::new(io::ErrorKind::ConnectionReset, "the body broke off")),
    }
}
