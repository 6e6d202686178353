//! The socket of a connection, with its buffers and timeouts. An idle connection holds no buffer.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use ingest::Ingest;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::{Instant, timeout, timeout_at};

use super::codec::{Codec, MqttError, Reason, Request, Response};
use super::overload::{Backoff, retryable_error};

/// Size of one read. The rest of a larger packet is read only if the node has room for it, and is
/// charged as it arrives.
const READ_BYTES: usize = 32 << 10;
/// Time from the first byte of a packet to its last.
const PACKET_TIMEOUT: Duration = Duration::from_secs(120);
/// Time within which a client must read its responses.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection with or without TLS.
pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// Reads and writes the packets of one connection.
pub(super) struct Transport {
    socket: Box<dyn Socket>,
    pub(super) codec: Codec,
    input: BytesMut,
    output: BytesMut,
    /// Maximum time without data from the client.
    pub(super) idle_timeout: Option<Duration>,
}

impl Transport {
    pub(super) fn new(socket: Box<dyn Socket>, max_packet_bytes: usize) -> Transport {
        Transport {
            socket,
            codec: Codec::new(max_packet_bytes),
            input: BytesMut::new(),
            output: BytesMut::new(),
            idle_timeout: None,
        }
    }

    /// Returns the next request if it has been read completely.
    pub(super) fn buffered_request(&mut self) -> Result<Option<Request>, MqttError> {
        let request = self.codec.decode(&mut self.input);
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        request
    }

    /// Reads until a request is complete. Returns `false` if the client has closed the connection.
    pub(super) async fn wait_for_request(&mut self, ingest: &Ingest) -> Result<bool, MqttError> {
        let mut packet_deadline = None;
        let mut permit = None;
        loop {
            match self.codec.packet_size(&self.input)? {
                Some(size) if size <= self.input.len() => return Ok(true),
                Some(_) if self.input.len() >= READ_BYTES && permit.is_none() => {
                    let admitted =
                        Box::pin(Backoff::default().admit(ingest, self.input.len())).await;
                    permit = Some(admitted.map_err(|error| retryable_error(&error))?);
                }
                _ => {}
            }

            let now = Instant::now();
            if packet_deadline.is_none() && !self.input.is_empty() {
                packet_deadline = Some(now + PACKET_TIMEOUT);
            }
            let idle_deadline = self.idle_timeout.map(|idle_timeout| now + idle_timeout);
            let deadline = packet_deadline.into_iter().chain(idle_deadline).min();

            let is_open = match &mut permit {
                Some(permit) => {
                    let read = permit.wait_for_sender(self.input.len(), self.read_before(deadline));
                    // Box this cold path to keep the task of an idle connection small.
                    let read = Box::pin(read).await;
                    read.map_err(|error| retryable_error(&error))??
                }
                None => self.read_before(deadline).await?,
            };
            if !is_open {
                return Ok(false);
            }
        }
    }

    /// Waits for the first bytes of a request from a client that has been silent since `idle_since`.
    /// Returns `false` if it has closed the connection. Cancel safe.
    pub(super) async fn wait_for_input(&mut self, idle_since: Instant) -> Result<bool, MqttError> {
        if !self.input.is_empty() {
            return Ok(true);
        }
        let deadline = self.idle_timeout.map(|timeout| idle_since + timeout);
        self.read_before(deadline).await
    }

    /// Reads once, and returns whether the connection is still open.
    async fn read_before(&mut self, deadline: Option<Instant>) -> Result<bool, MqttError> {
        let read = match deadline {
            Some(deadline) => timeout_at(deadline, self.read()).await.map_err(|_| {
                let message = "timed out waiting for a packet: send one within the keep-alive";
                MqttError::new(Reason::Timeout, message)
            })?,
            None => self.read().await,
        };
        Ok(matches!(read, Ok(1..)))
    }

    /// Appends the available bytes to the input and returns their number.
    async fn read(&mut self) -> io::Result<usize> {
        poll_fn(|cx| -> Poll<io::Result<usize>> {
            let mut space = [const { MaybeUninit::<u8>::uninit() }; READ_BYTES];
            let mut chunk = ReadBuf::uninit(&mut space);
            ready!(Pin::new(&mut self.socket).poll_read(cx, &mut chunk))?;
            self.input.extend_from_slice(chunk.filled());
            Poll::Ready(Ok(chunk.filled().len()))
        })
        .await
    }

    /// Queues a response for the next [`flush`](Transport::flush).
    pub(super) fn send(&mut self, response: Response) -> Result<(), MqttError> {
        self.codec.encode(response, &mut self.output)
    }

    /// Writes the queued responses. Returns `false` if the client does not read them.
    ///
    /// They are discarded if the client is gone. Its last packets can still be read then, and may
    /// include the DISCONNECT that revokes its will.
    pub(super) async fn flush(&mut self) -> bool {
        if self.output.is_empty() {
            return true;
        }
        // The unwritten bytes stay queued if this future is dropped.
        let write = async {
            self.socket.write_all_buf(&mut self.output).await?;
            self.socket.flush().await
        };
        let is_finished = timeout(WRITE_TIMEOUT, write).await.is_ok();
        if is_finished {
            self.output = BytesMut::new();
        }
        is_finished
    }

    /// Sends the queued responses and `error`, and closes the connection.
    pub(super) async fn close(&mut self, error: Option<MqttError>) {
        let should_linger = error.is_some();
        self.input = BytesMut::new();
        if let Some(error) = error {
            tracing::debug!(reason = ?error.reason, "closing MQTT connection");
            // The connection is closed with or without this packet.
            let _ = self.send(Response::Close(error));
        }
        let close = async {
            if self.flush().await && self.socket.shutdown().await.is_ok() && should_linger {
                // Closing with unread data would send a reset, which can destroy the responses.
                while matches!(self.read().await, Ok(1..)) {
                    self.input.clear();
                }
            }
        };
        let _ = timeout(CLOSE_TIMEOUT, close).await;
    }
}
