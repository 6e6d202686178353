//! Message framing, and the decoding of requests ("Message Formats" in PostgreSQL's manual).
//!
//! After startup, a message is a type byte, a 32-bit length that includes itself, and the body.
//! pgwire's decoder is not used, because it panics on a truncated body.

use std::io;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut, TryGetError};
use ingest::admission::AdmissionController;
use pgwire::messages::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};

use super::error::{FEATURE_NOT_SUPPORTED, PROGRAM_LIMIT_EXCEEDED, PgError, Result};

/// Size of the type byte and the length.
const HEADER_BYTES: usize = 5;
/// Minimum free space in the buffer for a read.
const READ_BYTES: usize = 8 << 10;
/// The same while the data of `COPY` arrives.
const COPY_READ_BYTES: usize = 64 << 10;
/// An incomplete message is charged to admission control from this size.
const UNMETERED_BYTES: usize = 16 << 10;
/// Responses are buffered up to this size, unless the client waits for them.
const WRITE_BYTES: usize = 64 << 10;
/// Time within which a client must read one buffer of responses.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection with or without TLS.
pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// A message from the client.
pub(super) enum Request {
    Password(String),
    Query(String),
    Parse {
        name: String,
        sql: String,
        type_oids: Vec<u32>,
    },
    Bind(Bind),
    Describe(Target),
    Execute {
        portal: String,
        max_rows: usize,
    },
    Close(Target),
    /// A part of the body of a CopyData message, which may be of any size.
    CopyData(Bytes),
    CopyDone,
    CopyFail(String),
    Flush,
    Sync,
    Terminate,
}

/// The body of a Bind message.
pub(super) struct Bind {
    pub(super) portal: String,
    pub(super) statement: String,
    pub(super) parameter_formats: Formats,
    /// `None` is NULL.
    pub(super) parameters: Vec<Option<Bytes>>,
    pub(super) result_formats: Formats,
}

/// The named object of a Describe or Close message.
pub(super) enum Target {
    Statement(String),
    Portal(String),
}

/// Whether values are binary: no entry if all are text, one for all values, or one for each.
#[derive(Default)]
pub(super) struct Formats(Vec<bool>);

impl Formats {
    /// Returns one format for all values.
    pub(super) fn all(is_binary: bool) -> Formats {
        Formats(vec![is_binary])
    }

    /// Returns for each of `count` values whether it is binary.
    pub(super) fn expand(&self, count: usize) -> Result<Vec<bool>> {
        match self.0.len() {
            0 | 1 => Ok(vec![self.0.contains(&true); count]),
            given if given == count => Ok(self.0.clone()),
            given => Err(PgError::protocol(format!(
                "Bind message has {given} format codes for {count} values"
            ))),
        }
    }
}

impl From<TryGetError> for PgError {
    fn from(_: TryGetError) -> PgError {
        truncated_error()
    }
}

fn truncated_error() -> PgError {
    PgError::protocol("malformed message: it ends in the middle of a value")
}

/// Reads a zero-terminated string.
pub(super) fn get_string(body: &mut Bytes) -> Result<String> {
    let end = body
        .iter()
        .position(|&byte| byte == 0)
        .ok_or_else(truncated_error)?;
    let text = body.split_to(end);
    body.advance(1);
    to_text(&text).map(str::to_owned)
}

pub(super) fn to_text(bytes: &[u8]) -> Result<&str> {
    std::str::from_utf8(bytes).map_err(|_| {
        PgError::new(
            "22021",
            "invalid byte sequence: the client encoding must be UTF8",
        )
    })
}

/// Reads a value that is preceded by its length, which is negative for NULL.
pub(super) fn get_value(body: &mut Bytes) -> Result<Option<Bytes>> {
    match usize::try_from(body.try_get_i32()?) {
        Err(_) => Ok(None),
        Ok(length) if length <= body.len() => Ok(Some(body.split_to(length))),
        Ok(_) => Err(truncated_error()),
    }
}

/// Reads a list that is preceded by its 16-bit length.
fn get_list<T>(body: &mut Bytes, get_item: fn(&mut Bytes) -> Result<T>) -> Result<Vec<T>> {
    let count = body.try_get_u16()?;
    (0..count).map(|_| get_item(body)).collect()
}

fn get_formats(body: &mut Bytes) -> Result<Formats> {
    let formats = get_list(body, |body| match body.try_get_i16()? {
        0 => Ok(false),
        1 => Ok(true),
        code => Err(PgError::protocol(format!(
            "invalid format code {code}: expected 0 (text) or 1 (binary)"
        ))),
    });
    formats.map(Formats)
}

fn get_target(body: &mut Bytes) -> Result<Target> {
    match body.try_get_u8()? {
        b'S' => get_string(body).map(Target::Statement),
        b'P' => get_string(body).map(Target::Portal),
        other => Err(PgError::protocol(format!(
            "invalid object type {other}: expected 'S' (statement) or 'P' (portal)"
        ))),
    }
}

fn decode(kind: u8, body: &mut Bytes) -> Result<Request> {
    let request = match kind {
        b'p' => Request::Password(get_string(body)?),
        b'Q' => Request::Query(get_string(body)?),
        b'P' => Request::Parse {
            name: get_string(body)?,
            sql: get_string(body)?,
            type_oids: get_list(body, |body| Ok(body.try_get_u32()?))?,
        },
        b'B' => Request::Bind(Bind {
            portal: get_string(body)?,
            statement: get_string(body)?,
            parameter_formats: get_formats(body)?,
            parameters: get_list(body, get_value)?,
            result_formats: get_formats(body)?,
        }),
        b'D' => Request::Describe(get_target(body)?),
        b'E' => Request::Execute {
            portal: get_string(body)?,
            max_rows: match usize::try_from(body.try_get_i32()?) {
                Ok(0) | Err(_) => usize::MAX,
                Ok(max_rows) => max_rows,
            },
        },
        b'C' => Request::Close(get_target(body)?),
        b'c' => Request::CopyDone,
        b'f' => Request::CopyFail(get_string(body)?),
        b'H' => Request::Flush,
        b'S' => Request::Sync,
        b'X' => Request::Terminate,
        _ => {
            return Err(PgError::new(
                FEATURE_NOT_SUPPORTED,
                "function call messages are not supported",
            ));
        }
    };
    if body.is_empty() {
        Ok(request)
    } else {
        Err(PgError::protocol(
            "malformed message: it has bytes after its last value",
        ))
    }
}

/// Splits a connection. Messages may have `max_message_bytes` at first.
pub(super) fn split(
    socket: Box<dyn Socket>,
    max_message_bytes: usize,
    admission: AdmissionController,
) -> (Reader, Writer) {
    let (input, output) = tokio::io::split(socket);
    (
        Reader {
            input,
            buffer: BytesMut::new(),
            copy_bytes_left: None,
            max_message_bytes,
            admission,
        },
        Writer {
            output,
            buffer: BytesMut::new(),
        },
    )
}

/// The receiving half of a connection. Its methods are cancel safe.
pub(super) struct Reader {
    input: ReadHalf<Box<dyn Socket>>,
    buffer: BytesMut,
    /// The unread bytes of the last message, if that is a CopyData message.
    copy_bytes_left: Option<usize>,
    pub(super) max_message_bytes: usize,
    admission: AdmissionController,
}

impl Reader {
    /// Returns the next message, or `Terminate` if the client has disconnected. Errors are fatal.
    pub(super) async fn next(&mut self) -> Result<Request> {
        let mut permit = self.admission.empty_permit();
        loop {
            if let Some(request) = self.take_message().map_err(PgError::fatal)? {
                return Ok(request);
            }

            let metered_bytes = self.buffer.len().saturating_sub(UNMETERED_BYTES);
            let is_open = permit.wait_for_sender(metered_bytes, self.fill()).await;
            if !is_open.map_err(|error| PgError::new("53200", error.to_string()).fatal())? {
                return Ok(Request::Terminate);
            }
        }
    }

    /// Completes if the client disconnects. Messages that arrive meanwhile are kept, up to a limit.
    pub(super) async fn closed(&mut self) {
        while self.buffer.len() < self.max_message_bytes {
            if !self.fill().await {
                return;
            }
        }
        std::future::pending::<()>().await
    }

    /// Reads more bytes, and returns whether the connection is still open.
    async fn fill(&mut self) -> bool {
        self.buffer.reserve(match self.copy_bytes_left {
            Some(_) => COPY_READ_BYTES,
            None => READ_BYTES,
        });
        matches!(self.input.read_buf(&mut self.buffer).await, Ok(1..))
    }

    /// Takes what has arrived of the `left` bytes that remain of a CopyData message.
    fn take_copy_data(&mut self, left: usize) -> Request {
        let data = self.buffer.split_to(self.buffer.len().min(left));
        self.copy_bytes_left = Some(left - data.len());
        Request::CopyData(data.freeze())
    }

    fn take_message(&mut self) -> Result<Option<Request>> {
        if let Some(left @ 1..) = self.copy_bytes_left {
            return Ok((!self.buffer.is_empty()).then(|| self.take_copy_data(left)));
        }

        let Some(&[kind, a, b, c, d]) = self.buffer.first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };

        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        if !b"pQPBDECHSXFdcf".contains(&kind) || length < HEADER_BYTES - 1 {
            return Err(PgError::protocol(format!(
                "malformed message: invalid type {kind} or length {length}"
            )));
        }
        if kind == b'd' {
            self.buffer.advance(HEADER_BYTES);
            return Ok(Some(self.take_copy_data(length - (HEADER_BYTES - 1))));
        }

        self.copy_bytes_left = None;
        if length > self.max_message_bytes {
            let limit = self.max_message_bytes;
            return Err(PgError::new(
                PROGRAM_LIMIT_EXCEEDED,
                format!(
                    "the message has {length} bytes, the limit is {limit} (setting \
                     query_max_sql_bytes)"
                ),
            ));
        }

        if self.buffer.len() <= length {
            return Ok(None);
        }
        let mut body = self
            .buffer
            .split_to(1 + length)
            .freeze()
            .slice(HEADER_BYTES..);
        if length > UNMETERED_BYTES && self.buffer.len() <= UNMETERED_BYTES {
            // Switch to a new buffer, so that the large allocation is freed with the message.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        decode(kind, &mut body).map(Some)
    }
}

/// The sending half of a connection. Its buffer holds only whole messages, so a cancelled statement
/// leaves the protocol in a valid state.
pub(super) struct Writer {
    output: WriteHalf<Box<dyn Socket>>,
    buffer: BytesMut,
}

impl Writer {
    /// Buffers a message.
    pub(super) fn send(&mut self, message: impl Message) -> Result<()> {
        let start = self.buffer.len();
        message.encode(&mut self.buffer).map_err(|error| {
            self.buffer.truncate(start);
            PgError::from(error)
        })
    }

    /// Buffers whole messages that are encoded already.
    pub(super) fn send_encoded(&mut self, messages: &[u8]) {
        self.buffer.extend_from_slice(messages);
    }

    /// Returns the number of bytes after which the buffer is full.
    pub(super) fn free_bytes(&self) -> usize {
        WRITE_BYTES.saturating_sub(self.buffer.len())
    }

    pub(super) fn is_full(&self) -> bool {
        self.buffer.len() >= WRITE_BYTES
    }

    /// Sends the buffered rows of a result once there are enough.
    pub(super) async fn flush_if_full(&mut self) -> Result<()> {
        if self.is_full() {
            self.flush().await?;
            // A fast client must not let a result delay the other connections of the thread.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Sends the buffered messages.
    pub(super) async fn flush(&mut self) -> Result<()> {
        let write = async {
            self.output.write_all_buf(&mut self.buffer).await?;
            self.output.flush().await
        };
        let written = tokio::time::timeout(WRITE_TIMEOUT, write).await;
        Ok(written.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?)
    }

    /// Sends the error that ends the connection, if the client still listens.
    pub(super) async fn close_with(&mut self, error: PgError) {
        tracing::debug!("closing PostgreSQL connection after an error");
        if self.send(error.fatal().into_response()).is_ok() {
            let _ = self.flush().await;
        }
        self.close().await;
    }

    /// Ends the connection in an orderly way, which a TLS client can distinguish from a failure.
    pub(super) async fn close(&mut self) {
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.output.shutdown()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_prefix_of_a_message_is_an_error() {
        let bind = b"p\0s\0\0\x01\0\x01\0\x02\0\0\0\x01a\xff\xff\xff\xff\0\0";
        for (kind, body) in [
            (b'B', &bind[..]),
            (b'P', &b"s\0q\0\0\x01\0\0\0\x17"[..]),
            (b'D', &b"Sx\0"[..]),
        ] {
            assert!(decode(kind, &mut Bytes::copy_from_slice(body)).is_ok());
            for length in 0..body.len() {
                assert!(decode(kind, &mut Bytes::copy_from_slice(&body[..length])).is_err());
            }
        }
    }
}
