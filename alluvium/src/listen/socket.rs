//! A connection's socket, as hyper reads and writes it.
//!
//! It notes what moves, for [`Activity`], and whether the client has left. It ends with a reset where an answer breaks off, and gives the
//! answers that hyper makes by itself the words of ours. Where bytes of its client are unread at the end, it lingers.

use std::io;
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

use super::Doors;
use super::activity::Activity;

/// How long a connection that has said all goes on reading what its client sends.
const LINGER: Duration = Duration::from_secs(2);

/// A socket that notes what moves, and that puts our words into the answers which hyper gives by itself.
pub(super) struct Timed<S> {
    socket: TokioIo<S>,
    /// The TCP connection beneath.
    tcp: fn(&S) -> &TcpStream,
    activity: Arc<Activity>,
    doors: Arc<Doors>,
    /// What was read and put back.
    put_back: Bytes,
    /// What is written instead of such an answer, how much of it is written, and how many bytes it stands for.
    instead: Option<(Vec<u8>, usize, usize)>,
    /// Whether the system ends the connection with a reset where this process is killed.
    resets: bool,
    /// Until when it lingers.
    lingers: Option<Pin<Box<Sleep>>>,
}

impl<S> Timed<S> {
    /// Has the connection end with a reset from here on, if its end would be taken for that of an answer: also where the process is
    /// killed, and nobody is left to say that the answer breaks off.
    fn expect_the_worst(&mut self) {
        if !self.resets && self.activity.is_endless() {
            self.resets = (self.tcp)(self.socket.inner()).set_zero_linger().is_ok();
        }
    }

    /// The connection may end well: all of the answer is written.
    fn end_well(&mut self) {
        if std::mem::take(&mut self.resets) {
            #[allow(deprecated)] // What blocks is to linger: this takes it back.
            let _ = (self.tcp)(self.socket.inner()).set_linger(None); // Its client may have closed it already.
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Timed<S> {
    pub(super) fn new(stream: S, tcp: fn(&S) -> &TcpStream, activity: Arc<Activity>, doors: Arc<Doors>) -> Timed<S> {
        Timed { socket: TokioIo::new(stream), tcp, activity, doors, put_back: Bytes::new(), instead: None, resets: false, lingers: None }
    }

    /// Has the next reads begin with what was read last.
    pub(super) fn put_back(&mut self, bytes: Bytes) {
        self.put_back = bytes;
    }

    /// Notes when the client closes its half of the connection, which wakes the task. hyper does not read while it waits for an answer.
    /// An error: the client has closed all of it.
    fn watch_client(&self, cx: &mut Context<'_>) -> io::Result<()> {
        let stream = (self.tcp)(self.socket.inner());
        match stream.poll_peek(cx, &mut ReadBuf::new(&mut [0])) {
            Poll::Pending => Ok(()),
            Poll::Ready(Err(error)) => Err(error),
            // There may be bytes before the end: another request, or the last words of TLS.
            Poll::Ready(Ok(_)) => {
                if matches!(stream.ready(Interest::READABLE).now_or_never(), Some(Ok(ready)) if ready.is_read_closed()) {
                    // It leaves once; an answer that has nothing for it now is asked again.
                    if self.activity.client_left() {
                        cx.waker().wake_by_ref();
                    }
                }
                Ok(())
            }
        }
    }

    /// Throws away what the client has sent and sends, until it closes too. A socket that is closed with unread bytes ends with a reset,
    /// which takes with it the answers that have not arrived (RFC 9112, 9.6). One that has none now is not kept.
    fn poll_linger(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let stream = (self.tcp)(self.socket.inner());
        let mut unwanted = [0; 16 << 10];
        loop {
            if let Some(end) = &mut self.lingers
                && (end.as_mut().poll(cx).is_ready() || ready!(stream.poll_read_ready(cx)).is_err())
            {
                return Poll::Ready(());
            }
            match stream.try_read(&mut unwanted) {
                Ok(1..) => _ = self.lingers.get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER))),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && self.lingers.is_some() => {}
                _ => return Poll::Ready(()),
            }
        }
    }

    fn noted<T>(&self, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        self.activity.wrote(written.is_ready());
        written
    }

    /// Notes whether all that was written has reached the socket.
    fn emptied(&self, flushed: Poll<io::Result<()>>) -> Poll<io::Result<()>> {
        self.activity.holds(flushed.is_pending());
        flushed
    }

    /// Gives an answer that hyper gives by itself the names and the body of every other refusal.
    fn explain(&mut self, bytes: &[u8]) {
        if self.instead.is_none()
            && self.activity.is_between_requests()
            && is_hypers_own(bytes)
            && let Ok(head) = std::str::from_utf8(bytes)
        {
            self.instead = Some((self.doors.explained(head), 0, bytes.len()));
        }
    }

    fn poll_instead(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        while let Some((bytes, done, stands_for)) = &mut self.instead {
            match Pin::new(&mut self.socket).poll_write(cx, &bytes[*done..]) {
                Poll::Ready(Ok(0)) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(Ok(some)) if *done + some == bytes.len() => {
                    let stands_for = *stands_for;
                    self.instead = None;
                    return Poll::Ready(Ok(stands_for));
                }
                Poll::Ready(Ok(some)) => *done += some,
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => return Poll::Pending,
            }
        }
        unreachable!("it is called while there is something to write instead")
    }
}

impl<S> Drop for Timed<S> {
    fn drop(&mut self) {
        // Over HTTP/1.0 the end of the connection is the end of the answer: one that breaks off ends with a reset. hyper drops the
        // socket before the answer's body.
        if self.activity.is_amid_answer() {
            let _ = (self.tcp)(self.socket.inner()).set_zero_linger(); // Its client may have closed it already.
        } else {
            self.end_well();
        }
    }
}

/// A whole answer without a body that no code of ours has seen: the refusal of what is no request.
fn is_hypers_own(bytes: &[u8]) -> bool {
    let has = |text: &[u8]| bytes.windows(text.len()).any(|window| window == text);
    bytes.starts_with(b"HTTP/1.") && bytes.get(9) == Some(&b'4') && bytes.ends_with(b"\r\n\r\n") && !has(b"\r\nx-request-id: ")
}

impl<S: AsyncRead + AsyncWrite + Unpin> Read for Timed<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, mut buffer: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        let read = if self.put_back.is_empty() {
            Pin::new(&mut self.socket).poll_read(cx, buffer)
        } else {
            let mut some = std::mem::take(&mut self.put_back);
            if some.len() > buffer.remaining() {
                self.put_back = some.split_off(buffer.remaining());
            }
            buffer.put_slice(&some);
            Poll::Ready(Ok(()))
        };
        if matches!(read, Poll::Ready(Ok(()))) {
            self.activity.received();
        }
        read
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Write for Timed<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.expect_the_worst();
        self.explain(bytes);
        let written = match self.instead {
            Some(_) => self.poll_instead(cx),
            None => Pin::new(&mut self.socket).poll_write(cx, bytes),
        };
        self.noted(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.activity.is_watched() {
            self.watch_client(cx)?;
        }
        let flushed = Pin::new(&mut self.socket).poll_flush(cx);
        self.emptied(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.lingers.is_none() {
            if !self.activity.is_amid_answer() {
                self.end_well();
            }
            let flushed = Pin::new(&mut self.socket).poll_shutdown(cx);
            ready!(self.emptied(flushed))?;
        }
        self.poll_linger(cx).map(Ok)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, pieces: &[io::IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if let [piece] = pieces {
            // Small answers are one piece, and the system takes that faster than a list of one.
            return self.poll_write(cx, piece);
        }
        self.expect_the_worst();
        self.explain(pieces.first().map_or(&[], |piece| piece));
        let written = match self.instead {
            Some(_) => self.poll_instead(cx),
            None => Pin::new(&mut self.socket).poll_write_vectored(cx, pieces),
        };
        self.noted(written)
    }
}
