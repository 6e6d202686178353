//! The accept loop: what a connection may take, how long, and who may speak.
//!
//! HTTP/1.1 and HTTP/2 share one port, with TLS or without. A connection is cut when a request's head does not arrive in time, when
//! nothing is asked for long, or when its client stops reading answers; a body, when it trickles or takes too long. So whoever holds
//! sockets without using them holds few and not for long. Beyond the cap a connection lasts for seconds, and only probes are answered
//! there: a node whose clients are many is not taken for a dead one.
//!
//! Small writes are answered by `plain/` until a connection brings anything else; from there on hyper has it.
//!
//! Every request whose head has come gets an answer, also one that is still open when the node has no more time to stop. An answer that
//! breaks off ends with a reset: no client takes it for a whole one.

mod activity;
mod answer;
mod body;
mod gate;
mod handshakes;
mod hosts;
mod metrics;
pub mod peers;
mod plain;
mod refuse;
pub mod routes;
mod socket;
mod spares;
pub(crate) mod threads;

use std::borrow::Cow;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use ingest::Ingest;
use ingest::admission::Admission;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use self::activity::{Activity, LAST_HEAD, Verdict};
use self::body::{BoxError, Pace};
pub use self::gate::{Gate, Refusal};
use self::handshakes::Handshakes;
pub use self::hosts::Hosts;
pub use self::metrics::Metrics;
pub(crate) use self::refuse::{not_yet, other_method, refusal, status_of};
use self::socket::Timed;
use self::spares::Spares;
use crate::tls::Tls;

/// What a connection may take.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Open connections.
    pub connections: u32,
    /// From a request's first byte to the end of its head.
    pub head: Duration,
    /// Without a request.
    pub idle: Duration,
    /// In which a body must bring [`body_bytes`](Limits::body_bytes) or end.
    pub body_window: Duration,
    /// See [`body_window`](Limits::body_window).
    pub body_bytes: usize,
    /// For all of a body: until its end it holds its share of what may be in flight.
    pub body: Duration,
    /// In which a client must take something of what is written to it.
    pub stalled: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            connections: 10_000,
            head: Duration::from_secs(10),
            idle: Duration::from_secs(120),
            body_window: Duration::from_secs(30),
            body_bytes: 4 << 10,
            body: Duration::from_secs(600),
            stalled: Duration::from_secs(60),
        }
    }
}

/// Where requests go.
pub struct Doors {
    /// Takes the writes.
    pub ingest: Arc<Ingest>,
    /// Takes all else.
    pub router: Router,
    /// How many bytes the bodies of all else may hold: full writes do not stop questions.
    pub admission: Admission,
    /// Says who may come in.
    pub gate: Arc<Gate>,
    /// What connections are encrypted with, if they are.
    pub tls: Option<Arc<Tls>>,
    /// Counts what is answered.
    pub metrics: Metrics,
}

/// Connections beyond the cap, and how long each may last. They are no more than a tenth of it and one: the numbers are the files', too.
const SPARE_CONNECTIONS: u32 = 100;
const SPARE_TIME: Duration = Duration::from_secs(2);
/// Once a node that stops waits for no more answers, its clients have so long to hear that.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// After a failed `accept` (no file descriptors left, say) the loop waits so long.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// Streams of one HTTP/2 connection at a time, and the bytes that wait for each to be sent. A client must take so many of one of them
/// within [`Limits::stalled`].
const HTTP2_STREAMS: u32 = 128;
const HTTP2_SEND_BYTES: usize = 64 << 10;
/// Bytes of a request's head over HTTP/2: as many as hyper takes over HTTP/1.1.
const HTTP2_HEAD_BYTES: u32 = 400 << 10;
/// An HTTP/2 connection is asked for a sign of life so often.
const HTTP2_PING: Duration = Duration::from_secs(30);

/// Answers on `listener` until `closed` tells an instant: until then what is under way may be finished.
pub async fn serve(listener: TcpListener, doors: Doors, limits: Limits, mut closed: watch::Receiver<Option<Instant>>) {
    let doors = Arc::new(doors);
    let mut builder = auto::Builder::new(TokioExecutor::new());
    // hyper's own timer for heads also runs while a connection is idle: `Activity` tells the two apart.
    builder.http1().timer(TokioTimer::new()).header_read_timeout(None).half_close(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(HTTP2_STREAMS)
        // A proxy may give up all that it has asked while this node pauses.
        .max_pending_accept_reset_streams(HTTP2_STREAMS as usize)
        .max_send_buf_size(HTTP2_SEND_BYTES)
        .max_header_list_size(HTTP2_HEAD_BYTES)
        .keep_alive_interval(HTTP2_PING);
    let (builder, handshakes) = (Arc::new(builder), Arc::new(Handshakes::new()));
    let free = Arc::new(Semaphore::new(limits.connections as usize));
    // While new clients are turned away, whoever asks nothing holds a place for a moment only.
    let full = Limits { idle: limits.idle.min(limits.head), ..limits.clone() };
    let mut spares = Spares::new(SPARE_CONNECTIONS.min(limits.connections / 10 + 1));
    let end = loop {
        let accepted = tokio::select! {
            biased;
            end = told_to_stop(&mut closed) => break end,
            accepted = async {
                let (stream, peer) = listener.accept().await?;
                let (place, beyond) = match free.clone().try_acquire_owned() {
                    Ok(place) => (place, None),
                    Err(_) => (spares.place().await, Some(limits.connections)),
                };
                Ok::<_, io::Error>((place, beyond, stream, peer))
            } => accepted,
        };
        match accepted {
            Ok((place, beyond, stream, peer)) => {
                let activity = Arc::new(Activity::new(Instant::now()));
                let connection = Connection {
                    activity: activity.clone(),
                    doors: doors.clone(),
                    limits: limits.clone(),
                    full: full.clone(),
                    free: free.clone(),
                    beyond,
                    builder: builder.clone(),
                    handshakes: handshakes.clone(),
                    closed: closed.clone(),
                };
                let task = tokio::spawn(async move {
                    match beyond {
                        None => connection.serve(stream, peer).await,
                        // Boxed: it is seldom needed, and every connection would hold its room.
                        Some(_) => drop(tokio::time::timeout(SPARE_TIME, Box::pin(connection.serve(stream, peer))).await),
                    }
                    drop(place);
                });
                if beyond.is_some() {
                    spares.took(activity, task.abort_handle());
                }
            }
            Err(error) => {
                tracing::warn!(%error, "could not accept a connection");
                tokio::time::sleep(ACCEPT_AGAIN).await;
            }
        }
    };
    drop(listener);
    doors.ingest.drain();
    let mut all = pin!(free.acquire_many(limits.connections));
    if tokio::time::timeout_at(end, all.as_mut()).await.is_err() {
        tracing::warn!("some requests were not answered in time: their clients are told to send them again");
        // Each connection sees to its own end; one that is late ends with the process.
        let _ = tokio::time::timeout_at(end + 2 * LAST_WORDS, all).await;
    }
}

/// Returns once the node stops, with the end of the time for answers.
async fn told_to_stop(closed: &mut watch::Receiver<Option<Instant>>) -> Instant {
    let told = closed.wait_for(Option::is_some).await.map(|end| *end);
    // Who would tell is gone: there is nothing to wait for.
    told.ok().flatten().unwrap_or_else(Instant::now)
}

struct Connection {
    activity: Arc<Activity>,
    doors: Arc<Doors>,
    limits: Limits,
    /// What holds while no place is `free`.
    full: Limits,
    free: Arc<Semaphore>,
    /// The cap, if this connection is beyond it.
    beyond: Option<u32>,
    builder: Arc<auto::Builder<TokioExecutor>>,
    handshakes: Arc<Handshakes>,
    closed: watch::Receiver<Option<Instant>>,
}

impl Connection {
    async fn serve(self, stream: TcpStream, peer: SocketAddr) {
        // Answers are small and somebody waits for each.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, %peer, "could not switch off Nagle's algorithm");
        }
        let Some(tls) = self.doors.tls.clone() else { return self.talk(stream, |stream| stream, peer).await };
        let mut closed = self.closed.clone();
        let shaken = tokio::select! {
            shaken = tokio::time::timeout(self.limits.head, self.handshakes.accept(&tls, stream)) => shaken,
            // Nothing was asked yet.
            _ = told_to_stop(&mut closed) => return,
        };
        match shaken {
            Ok(Ok(stream)) => self.talk(stream, |stream| stream.get_ref().0, peer).await,
            Ok(Err(error)) => tracing::debug!(%peer, %error, "a TLS handshake failed"),
            Err(_) => tracing::debug!(%peer, "a TLS handshake took too long"),
        }
    }

    /// `tcp` gives the TCP connection beneath the stream.
    async fn talk<S>(self, stream: S, tcp: fn(&S) -> &TcpStream, peer: SocketAddr)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let _open = self.doors.metrics.opened();
        let activity = &self.activity;
        let mut served = pin!(self.answer_all(Timed::new(stream, tcp, activity.clone(), self.doors.clone())));
        let mut check = pin!(tokio::time::sleep_until(activity.next_check(&self.limits)));
        // Made once: the loop turns twice a request.
        let mut closed = self.closed.clone();
        let mut told = pin!(told_to_stop(&mut closed));
        let mut end = None;
        loop {
            tokio::select! {
                biased;
                // First: a client that always has another request leaves nothing of this task's turn to what comes behind `served`.
                at = told.as_mut(), if end.is_none() => {
                    end = Some(at);
                    activity.close();
                    check.as_mut().reset(at.min(Instant::now() + LAST_HEAD));
                }
                done = served.as_mut() => {
                    if let Err(error) = done {
                        tracing::debug!(%peer, %error, "a connection ended badly");
                    }
                    break;
                }
                () = check.as_mut() => {
                    let now = Instant::now();
                    let verdict = match end {
                        Some(end) => activity.last_verdict(now, end),
                        None if self.free.available_permits() == 0 => activity.verdict(now, &self.full),
                        None => activity.verdict(now, &self.limits),
                    };
                    match verdict {
                        Verdict::Again(at) => check.as_mut().reset(at),
                        Verdict::OutOfTime => {
                            activity.run_out_of_time();
                            check.as_mut().reset(now + LAST_WORDS);
                        }
                        Verdict::Idle if !activity.is_closing() => {
                            activity.close();
                            check.as_mut().reset(now + self.limits.head);
                        }
                        Verdict::Idle => break,
                        Verdict::Cut(why) => {
                            tracing::debug!(%peer, why, "a connection was cut");
                            break;
                        }
                    }
                }
            }
        }
    }

    /// Answers plain writes by itself, and leaves the connection to hyper with the first request that is none.
    async fn answer_all<S>(&self, mut socket: Timed<S>) -> Result<(), BoxError>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (mut builder, begun) = (Cow::Borrowed(&*self.builder), Mutex::new(None));
        if self.beyond.is_none() {
            let Some(rest) = plain::answer(&mut TokioIo::new(&mut socket), &self.doors, &self.activity).await? else { return Ok(()) };
            socket.put_back(rest.bytes);
            *begun.lock() = rest.begun;
            if !rest.is_first {
                // HTTP/2 begins with a connection, and not behind a request that a proxy has let through.
                builder = Cow::Owned(builder.into_owned().http1_only());
            }
        }
        let answer = service_fn(|mut request: Request<Incoming>| {
            threads::note_request();
            if let Some(begun) = begun.lock().take() {
                request.extensions_mut().insert(begun);
            }
            let (doors, under_way) = (self.doors.clone(), self.activity.began(request_is_http2(&request)));
            let Limits { body_bytes: bytes, body_window: window, body: whole, .. } = self.limits;
            let (pace, beyond) = (Pace { bytes, window, whole }, self.beyond);
            async move { Ok::<_, Infallible>(doors.answer(request, pace, beyond, under_way).await) }
        });
        // Boxed: the connections of devices never need its room.
        let mut served = Box::pin(builder.serve_connection(socket, answer));
        // hyper has its turn first: what was put back is a request under way before it is told to take no more.
        tokio::select! {
            biased;
            done = served.as_mut() => return done,
            () = self.activity.closing() => served.as_mut().graceful_shutdown(),
        }
        served.await
    }
}

fn request_is_http2(request: &Request<Incoming>) -> bool {
    request.version() == http::Version::HTTP_2
}
