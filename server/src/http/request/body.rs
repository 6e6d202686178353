//! Reads HTTP request bodies through [`ingest::admission::body`], and discards those that are rejected.

use std::error::Error as StdError;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, header};
use http_body_util::BodyExt;
use hyper::body::Body as HttpBody;
use ingest::Error;
use ingest::admission::AdmissionController;
use ingest::admission::body::{self, ChunkSource, Encoding};
use model::text::{EXCERPT_BYTES, truncate};

use crate::http::errors::api_error::ApiError;

/// Maximum body size of requests other than writes, such as InfluxQL statements and database
/// definitions.
const SMALL_BODY_BYTES: u64 = 1 << 20;
/// Maximum number of bytes to read and discard from a rejected body, so that a client that is still
/// sending sees the response instead of a connection reset.
const MAX_DISCARD_BYTES: usize = 512 << 20;
/// Maximum time spent discarding a rejected body.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(30);

/// The data frames of an HTTP body.
pub(crate) struct BodyChunks<'a, B>(pub(crate) &'a mut B);

impl<B> ChunkSource for BodyChunks<'_, B>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn StdError + Send + Sync>>,
{
    fn declared_len(&self) -> Option<u64> {
        self.0.size_hint().exact()
    }

    fn is_finished(&self) -> bool {
        self.0.is_end_stream()
    }

    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Error>> {
        loop {
            match ready!(Pin::new(&mut *self.0).poll_frame(cx)) {
                None => return Poll::Ready(Ok(None)),
                Some(Ok(frame)) => {
                    // Ignore trailers.
                    if let Ok(data) = frame.into_data() {
                        return Poll::Ready(Ok(Some(data)));
                    }
                }
                Some(Err(error)) => {
                    let error: Box<dyn StdError + Send + Sync> = error.into();
                    return Poll::Ready(Err(classify_read_error(&*error)));
                }
            }
        }
    }
}

fn classify_read_error(error: &(dyn StdError + 'static)) -> Error {
    let mut cause = Some(error);
    while let Some(error) = cause {
        match error.downcast_ref::<io::Error>().map(io::Error::kind) {
            Some(io::ErrorKind::TimedOut) => return Error::BodyTimeout,
            // Malformed chunked encoding.
            Some(io::ErrorKind::InvalidInput | io::ErrorKind::InvalidData) => {
                return Error::InvalidBody {
                    reason: error.to_string(),
                };
            }
            _ => cause = error.source(),
        }
    }
    Error::IncompleteBody {
        reason: error.to_string(),
    }
}

/// Parses a `Content-Encoding` header. Stacked encodings are not supported.
pub(crate) fn parse_encoding(header: &str) -> Result<Encoding, ApiError> {
    let header = header.trim();
    let matches_header = |name: &&str| header.eq_ignore_ascii_case(name);
    if ["", "identity"].iter().any(matches_header) {
        Ok(Encoding::Identity)
    } else if ["gzip", "x-gzip"].iter().any(matches_header) {
        Ok(Encoding::Gzip)
    } else {
        Err(ApiError::UnsupportedEncoding {
            encoding: truncate(header, EXCERPT_BYTES).to_owned(),
        })
    }
}

/// Reads the body of a request other than a write.
pub(crate) async fn read_small(
    body: &mut axum::body::Body,
    admission: &AdmissionController,
) -> Result<Bytes, ApiError> {
    let mut permit = admission.admit(0)?;
    body::read(
        &mut BodyChunks(body),
        Encoding::Identity,
        SMALL_BODY_BYTES,
        &mut permit,
    )
    .await
    .map_err(|error| match error {
        Error::BodyTooLarge { limit, .. } => ApiError::NonWriteBodyTooLarge { limit },
        other => other.into(),
    })
}

/// Reads and discards the rest of a rejected body in the background.
///
/// Does nothing if the client is still waiting for `100 Continue`. `started` indicates that reading
/// of the body has started.
pub(crate) fn discard<B>(mut body: B, headers: &HeaderMap, started: bool)
where
    B: HttpBody<Data = Bytes> + Send + Unpin + 'static,
{
    if !started && headers.contains_key(header::EXPECT) {
        return;
    }
    tokio::spawn(tokio::time::timeout(DISCARD_TIMEOUT, async move {
        let mut remaining = MAX_DISCARD_BYTES;
        while let Some(Ok(frame)) = body.frame().await {
            remaining = remaining.saturating_sub(frame.data_ref().map_or(0, Bytes::len));
            if remaining == 0 {
                break;
            }
        }
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_encoding_is_named_in_the_error() {
        for (header, encoding) in [
            ("", Encoding::Identity),
            ("identity", Encoding::Identity),
            ("GZip", Encoding::Gzip),
        ] {
            assert_eq!(parse_encoding(header).unwrap(), encoding);
        }
        for header in ["br", "zstd", "deflate", "gzip, gzip"] {
            let text = parse_encoding(header).unwrap_err().to_string();
            assert_eq!(
                text,
                format!("content encoding '{header}' is not supported: send gzip or no encoding")
            );
        }
    }
}
