//! Socket wrapper between hyper and the TCP or TLS stream.
//!
//! It records I/O and half-closes in [`ConnectionState`], resets the connection if a response is
//! truncated, and rewrites hyper's built-in error responses. It performs a lingering close if
//! client data is still unread.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Sleep;

use crate::http::errors::responses::rewrite_hyper_error;
use crate::http::services::HttpServices;
use crate::net::connection_state::ConnectionState;
use crate::net::slots::ConnectionSlot;

/// Maximum duration of a lingering close.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of one read on an unauthenticated connection. hyper grows its buffer to 400 KiB if
/// reads fill it, for example while a rejected body is discarded.
const UNAUTHENTICATED_READ_BYTES: usize = 8 << 10;

/// A response that is being written in place of another.
struct Replacement {
    bytes: Vec<u8>,
    /// The number of bytes already written.
    offset: usize,
    /// The length of the response that it replaces.
    original_len: usize,
}

/// Socket that records its I/O and rewrites hyper's built-in error responses.
pub(super) struct TrackedSocket<S> {
    socket: TokioIo<S>,
    /// Accessor for the underlying TCP stream.
    tcp: fn(&S) -> &TcpStream,
    state: Arc<ConnectionState>,
    slot: Arc<ConnectionSlot>,
    services: Arc<HttpServices>,
    /// Bytes to return before reading from the socket again.
    pushed_back: Bytes,
    /// Replacement for a hyper error response.
    replacement: Option<Replacement>,
    /// Whether `SO_LINGER` is zero, which makes the kernel reset the connection if the process is
    /// killed.
    reset_on_close: bool,
    /// Whether the connection has begun to close.
    is_shut_down: bool,
    /// Deadline of the lingering close, once it has started.
    linger_timer: Option<Pin<Box<Sleep>>>,
}

impl<S> TrackedSocket<S> {
    /// Enables reset-on-close if the response is delimited by closing the connection. The client
    /// then detects truncation even if this process is killed.
    fn enable_reset_on_close(&mut self) {
        if !self.reset_on_close && self.state.is_close_delimited() {
            self.reset_on_close = (self.tcp)(self.socket.inner()).set_zero_linger().is_ok();
        }
    }

    /// Restores a normal close once the response has been written completely.
    fn disable_reset_on_close(&mut self) {
        if std::mem::take(&mut self.reset_on_close) {
            #[allow(deprecated)] // Deprecated because lingering blocks; this call disables it.
            let _ = (self.tcp)(self.socket.inner()).set_linger(None); // The client may have closed the socket already.
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> TrackedSocket<S> {
    pub(crate) fn new(
        stream: S,
        tcp: fn(&S) -> &TcpStream,
        state: Arc<ConnectionState>,
        slot: Arc<ConnectionSlot>,
        services: Arc<HttpServices>,
    ) -> TrackedSocket<S> {
        TrackedSocket {
            socket: TokioIo::new(stream),
            tcp,
            state,
            slot,
            services,
            pushed_back: Bytes::new(),
            replacement: None,
            reset_on_close: false,
            is_shut_down: false,
            linger_timer: None,
        }
    }

    /// Returns whether the connection has begun to close.
    pub(super) fn is_shut_down(&self) -> bool {
        self.is_shut_down
    }

    /// Pushes back `bytes`, so that the next reads return them first.
    pub(super) fn push_back(&mut self, bytes: Bytes) {
        self.pushed_back = bytes;
    }

    /// Reads at most [`UNAUTHENTICATED_READ_BYTES`]. Not inlined, so that other reads do not pay for
    /// its stack buffer.
    #[inline(never)]
    fn poll_small_read(
        &mut self,
        cx: &mut Context<'_>,
        mut buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let mut space = [const { MaybeUninit::<u8>::uninit() }; UNAUTHENTICATED_READ_BYTES];
        let len = buffer.remaining().min(UNAUTHENTICATED_READ_BYTES);
        let mut chunk = ReadBuf::uninit(&mut space[..len]);
        ready!(Pin::new(self.socket.inner_mut()).poll_read(cx, &mut chunk))?;
        buffer.put_slice(chunk.filled());
        Poll::Ready(Ok(()))
    }

    /// Detects a half-close by the client and wakes the task, since hyper does not read while it
    /// waits for a response. Fails if the client has closed the connection completely.
    fn poll_half_close(&self, cx: &mut Context<'_>) -> io::Result<()> {
        let stream = (self.tcp)(self.socket.inner());
        match stream.poll_peek(cx, &mut ReadBuf::new(&mut [0])) {
            Poll::Pending => Ok(()),
            Poll::Ready(Err(error)) => Err(error),
            // Data may precede the EOF: a pipelined request or a TLS `close_notify`.
            Poll::Ready(Ok(_)) => {
                if matches!(stream.ready(Interest::READABLE).now_or_never(), Some(Ok(ready)) if ready.is_read_closed())
                {
                    // Wake only on the first detection, so that a pending response is polled again.
                    if self.state.record_half_close() {
                        cx.waker().wake_by_ref();
                    }
                }
                Ok(())
            }
        }
    }

    /// Discards client data until the client closes too. Closing a socket with unread data sends a
    /// reset, which can destroy responses that are still in transit (RFC 9112, section 9.6).
    /// Returns immediately if no data is unread.
    fn poll_linger(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let stream = (self.tcp)(self.socket.inner());
        let mut discarded = [0; 16 << 10];
        loop {
            if let Some(timer) = &mut self.linger_timer
                && (timer.as_mut().poll(cx).is_ready()
                    || ready!(stream.poll_read_ready(cx)).is_err())
            {
                return Poll::Ready(());
            }
            match stream.try_read(&mut discarded) {
                Ok(1..) => {
                    _ = self
                        .linger_timer
                        .get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER_TIMEOUT)))
                }
                Err(error)
                    if error.kind() == io::ErrorKind::WouldBlock && self.linger_timer.is_some() => {
                }
                _ => return Poll::Ready(()),
            }
        }
    }

    fn record_write<T>(&self, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        self.state.record_write(written.is_ready());
        written
    }

    /// Records whether all written data has reached the socket.
    fn record_flush(&self, flushed: Poll<io::Result<()>>) -> Poll<io::Result<()>> {
        self.state.set_buffered_output(flushed.is_pending());
        flushed
    }

    /// If `bytes` is an error response generated by hyper, prepares a replacement with the common
    /// headers and a JSON body.
    fn replace_hyper_error(&mut self, bytes: &[u8]) {
        if self.replacement.is_none()
            && self.state.is_between_requests()
            && is_hyper_error_response(bytes)
            && let Ok(raw_headers) = std::str::from_utf8(bytes)
        {
            self.replacement = Some(Replacement {
                bytes: rewrite_hyper_error(raw_headers, self.services.request_ids.next()),
                offset: 0,
                original_len: bytes.len(),
            });
        }
    }

    fn poll_write_replacement(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        while let Some(Replacement {
            bytes,
            offset,
            original_len,
        }) = &mut self.replacement
        {
            match Pin::new(&mut self.socket).poll_write(cx, &bytes[*offset..]) {
                Poll::Ready(Ok(0)) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(Ok(written)) if *offset + written == bytes.len() => {
                    let original_len = *original_len;
                    self.replacement = None;
                    return Poll::Ready(Ok(original_len));
                }
                Poll::Ready(Ok(written)) => *offset += written,
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => return Poll::Pending,
            }
        }
        unreachable!("only called while a replacement is pending")
    }
}

impl<S> Drop for TrackedSocket<S> {
    fn drop(&mut self) {
        // An HTTP/1.0 response ends when the connection closes, so signal truncation with a reset.
        // hyper drops the socket before the response body.
        if self.state.is_mid_response() {
            let _ = (self.tcp)(self.socket.inner()).set_zero_linger(); // The client may have closed the socket already.
        } else {
            self.disable_reset_on_close();
        }
    }
}

/// Returns whether `bytes` is a complete, bodiless 4xx response that hyper generated for a
/// malformed request.
fn is_hyper_error_response(bytes: &[u8]) -> bool {
    let contains = |text: &[u8]| bytes.windows(text.len()).any(|window| window == text);
    bytes.starts_with(b"HTTP/1.")
        && bytes.get(9) == Some(&b'4')
        && bytes.ends_with(b"\r\n\r\n")
        && !contains(b"\r\nx-request-id: ")
}

impl<S: AsyncRead + AsyncWrite + Unpin> Read for TrackedSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let read = if self.pushed_back.is_empty() {
            if self.slot.is_authenticated() {
                Pin::new(&mut self.socket).poll_read(cx, buffer)
            } else {
                self.poll_small_read(cx, buffer)
            }
        } else {
            let mut chunk = std::mem::take(&mut self.pushed_back);
            if chunk.len() > buffer.remaining() {
                self.pushed_back = chunk.split_off(buffer.remaining());
            }
            buffer.put_slice(&chunk);
            Poll::Ready(Ok(()))
        };
        if matches!(read, Poll::Ready(Ok(()))) {
            self.state.record_read();
        }
        read
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Write for TrackedSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.enable_reset_on_close();
        self.replace_hyper_error(bytes);
        let written = match self.replacement {
            Some(_) => self.poll_write_replacement(cx),
            None => Pin::new(&mut self.socket).poll_write(cx, bytes),
        };
        self.record_write(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.state.is_watching_half_close() {
            self.poll_half_close(cx)?;
        }
        let flushed = Pin::new(&mut self.socket).poll_flush(cx);
        self.record_flush(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_shut_down = true;
        if self.linger_timer.is_none() {
            if !self.state.is_mid_response() {
                self.disable_reset_on_close();
            }
            let flushed = Pin::new(&mut self.socket).poll_shutdown(cx);
            ready!(self.record_flush(flushed))?;
        }
        self.poll_linger(cx).map(Ok)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [slice] = slices {
            // Small responses have a single slice, for which `write` is faster than `writev`.
            return self.poll_write(cx, slice);
        }
        self.enable_reset_on_close();
        self.replace_hyper_error(slices.first().map_or(&[], |slice| slice));
        let written = match self.replacement {
            Some(_) => self.poll_write_replacement(cx),
            None => Pin::new(&mut self.socket).poll_write_vectored(cx, slices),
        };
        self.record_write(written)
    }
}
