//! The socket of a connection, with its buffers and timeouts. An idle connection holds no buffer.

use std::future::poll_fn;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use futures::FutureExt;
use ingest::Ingest;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, timeout, timeout_at};

use super::codec::{Codec, MqttError, Reason, Request, Response};
use super::overload::{Backoff, retryable_error};
use super::read_ahead::{ReadAhead, ReadAheadBudget};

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
    /// Whether the socket has reported the end of the input, or an error.
    has_input_ended: bool,
    /// Whether only the requests that have already arrived are still handled. It stops read-ahead.
    pub(super) is_draining: bool,
    read_ahead: ReadAhead,
    output: BytesMut,
    output_state: OutputState,
    /// The interval within which the client sends a packet and expects one.
    pub(super) keep_alive: Option<Duration>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OutputState {
    Flushed,
    /// Responses are in the output buffer, or in that of TLS.
    Queued,
    /// The client has not read its responses in time, so further ones are discarded.
    Abandoned,
}

impl Transport {
    pub(super) fn new(
        socket: Box<dyn Socket>,
        max_packet_bytes: usize,
        budget: ReadAheadBudget,
    ) -> Transport {
        Transport {
            socket,
            codec: Codec::new(max_packet_bytes),
            input: BytesMut::new(),
            has_input_ended: false,
            is_draining: false,
            read_ahead: ReadAhead::new(budget),
            output: BytesMut::new(),
            output_state: OutputState::Flushed,
            keep_alive: None,
        }
    }

    /// Returns whether the client is known to have closed the connection. Its last requests may
    /// still be buffered.
    pub(super) fn has_input_ended(&self) -> bool {
        self.has_input_ended
    }

    /// Returns whether the input starts with a complete packet or an invalid one.
    pub(super) fn has_buffered_request(&self) -> bool {
        match self.codec.packet_size(&self.input) {
            Ok(size) => size.is_some_and(|size| size <= self.input.len()),
            Err(_) => true,
        }
    }

    /// Returns the next request if it has been read completely. Skips the pings that are answered.
    pub(super) fn buffered_request(&mut self) -> Result<Option<Request>, MqttError> {
        loop {
            let buffered = self.input.len();
            let request = self.codec.decode(&mut self.input);
            let was_scanned = self.read_ahead.consume(buffered - self.input.len());
            if self.input.is_empty() {
                self.input = BytesMut::new();
            }
            if !(was_scanned && matches!(request, Ok(Some(Request::Ping)))) {
                return request;
            }
        }
    }

    /// Reads until a request is complete. Returns `false` if the client has closed the connection.
    pub(super) async fn wait_for_request(&mut self, ingest: &Ingest) -> Result<bool, MqttError> {
        let mut packet_deadline = None;
        let mut permit = None;
        loop {
            match self.codec.packet_size(&self.input)? {
                Some(size) if size <= self.input.len() => return Ok(true),
                Some(_) if self.input.len() >= READ_BYTES && permit.is_none() => {
                    let bytes = self.input.len();
                    let admit = async move { Backoff::default().admit(ingest, bytes).await };
                    let admitted = Box::pin(self.read_ahead_during(admit)).await;
                    permit = Some(admitted.map_err(|error| retryable_error(&error))?);
                    // The wait was not the client's fault, and may have completed the packet.
                    packet_deadline = None;
                    continue;
                }
                _ => self.release_read_ahead(),
            }

            let now = Instant::now();
            if packet_deadline.is_none() && !self.input.is_empty() {
                packet_deadline = Some(now + PACKET_TIMEOUT);
            }
            let deadline = packet_deadline
                .into_iter()
                .chain(self.idle_deadline(now))
                .min();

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
        self.release_read_ahead();
        let deadline = self.idle_deadline(idle_since);
        self.read_before(deadline).await
    }

    /// A client may be silent for one and a half times its keep-alive (MQTT 5, section 3.1.2.10).
    fn idle_deadline(&self, idle_since: Instant) -> Option<Instant> {
        Some(idle_since + self.keep_alive? * 3 / 2)
    }

    /// Awaits `work`, and keeps the connection alive meanwhile: sends the queued responses, reads
    /// ahead and answers pings. The end of the connection does not interrupt `work`.
    pub(super) async fn read_ahead_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        tokio::select! {
            biased;
            output = &mut work => output,
            () = self.read_ahead() => work.await,
        }
    }

    /// Returns once nothing more can be done for the connection. Cancel safe.
    async fn read_ahead(&mut self) {
        loop {
            for _ in 0..self.read_ahead.count_new_pings(&self.codec, &self.input) {
                self.send_pong();
            }
            if !self.flush().await || self.has_input_ended || self.is_draining {
                return;
            }

            let room = self.read_ahead.reserve(self.input.len(), READ_BYTES);
            if room > 0 {
                self.read(room).await;
            } else if let Some(keep_alive) = self.keep_alive
                && self.read_ahead.should_pong(self.input.len(), READ_BYTES)
            {
                self.read_ahead.wait_for_pong(keep_alive / 2).await;
                self.send_pong();
            } else {
                return;
            }
        }
    }

    /// Returns the memory of a backlog, of which at most an incomplete packet may be left.
    fn release_read_ahead(&mut self) {
        if self.read_ahead.release() {
            self.input = BytesMut::from(&self.input[..]);
        }
    }

    /// Reads until there are enough requests to handle, and deducts the time from `remaining`.
    /// Returns the number of bytes, or `None` if the socket is empty and the time is used up.
    pub(super) async fn read_within(&mut self, remaining: &mut Duration) -> Option<usize> {
        let mut total = 0;
        while self.input.len() < READ_BYTES || !self.has_buffered_request() {
            let started = Instant::now();
            // A socket also appears empty if the task has used up its budget with the scheduler.
            let read = unconstrained(self.read(READ_BYTES));
            let bytes = if remaining.is_zero() {
                read.now_or_never()
            } else {
                timeout(*remaining, read).await.ok()
            };
            *remaining = remaining.saturating_sub(started.elapsed());
            total += bytes.filter(|bytes| *bytes > 0)?;
        }
        Some(total)
    }

    /// Reads once, and returns whether the connection is still open.
    async fn read_before(&mut self, deadline: Option<Instant>) -> Result<bool, MqttError> {
        let read = self.read(READ_BYTES);
        let bytes = match deadline {
            Some(deadline) => timeout_at(deadline, read).await.map_err(|_| {
                let message = "timed out waiting for a packet: send one within the keep-alive";
                MqttError::new(Reason::Timeout, message)
            })?,
            None => read.await,
        };
        Ok(bytes > 0)
    }

    /// Appends up to `max_bytes` to the input and returns their number, which is 0 at its end.
    fn read(&mut self, max_bytes: usize) -> impl Future<Output = usize> {
        debug_assert!((1..=READ_BYTES).contains(&max_bytes));
        poll_fn(move |cx| {
            if self.has_input_ended {
                return Poll::Ready(0);
            }
            let mut space = [const { MaybeUninit::<u8>::uninit() }; READ_BYTES];
            let mut chunk = ReadBuf::uninit(&mut space[..max_bytes]);
            let result = ready!(Pin::new(&mut self.socket).poll_read(cx, &mut chunk));
            self.input.extend_from_slice(chunk.filled());
            self.has_input_ended = result.is_err() || chunk.filled().is_empty();
            Poll::Ready(chunk.filled().len())
        })
    }

    /// Queues a response for the next [`flush`](Transport::flush).
    pub(super) fn send(&mut self, response: Response) -> Result<(), MqttError> {
        if self.output_state == OutputState::Abandoned {
            return Ok(());
        }
        self.output_state = OutputState::Queued;
        self.codec.encode(response, &mut self.output)
    }

    fn send_pong(&mut self) {
        let sent = self.send(Response::Pong);
        debug_assert!(sent.is_ok(), "PINGRESP can always be encoded");
    }

    /// Writes the queued responses. Returns `false` if the client does not read them.
    ///
    /// They are discarded if the client is gone. Its last packets can still be read then, and may
    /// include the DISCONNECT that revokes its will.
    pub(super) async fn flush(&mut self) -> bool {
        if self.output_state != OutputState::Queued {
            return self.output_state == OutputState::Flushed;
        }
        // The unwritten bytes stay queued if this future is dropped.
        let write = async {
            self.socket.write_all_buf(&mut self.output).await?;
            self.socket.flush().await
        };
        let is_finished = timeout(WRITE_TIMEOUT, write).await.is_ok();
        self.output = BytesMut::new();
        self.output_state = if is_finished {
            OutputState::Flushed
        } else {
            OutputState::Abandoned
        };
        is_finished
    }

    /// Sends the queued responses and `error`, and closes the connection.
    pub(super) async fn close(&mut self, error: Option<MqttError>) {
        let should_linger = error.is_some();
        self.input = BytesMut::new();
        self.read_ahead.release();
        if let Some(error) = error {
            tracing::debug!(reason = ?error.reason, "closing MQTT connection");
            // The connection is closed with or without this packet.
            let _ = self.send(Response::Close(error));
        }
        let close = async {
            if self.flush().await && self.socket.shutdown().await.is_ok() && should_linger {
                // Closing with unread data would send a reset, which can destroy the responses.
                while self.read(READ_BYTES).await > 0 {
                    self.input.clear();
                }
            }
        };
        let _ = timeout(CLOSE_TIMEOUT, close).await;
    }
}
