//! What a connection is doing, and whether it may go on.
//!
//! `socket.rs` notes what moves, the listener notes requests; [`Activity::verdict`] is the pure choice, and
//! [`Activity::last_verdict`] once the node stops.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{
    AtomicBool, AtomicU32, AtomicU64,
    Ordering::{Acquire, Relaxed, Release},
};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::SetOnce;
use tokio::time::Instant;

use super::Limits;

/// Once the node stops, a connection that asks nothing, or has not said all of a request's head, is kept for so long.
pub(super) const LAST_HEAD: Duration = Duration::from_secs(1);
/// A client that has closed its half of the connection may be gone: after so long nobody works for it any more.
pub(super) const HALF_CLOSED: Duration = Duration::from_millis(800);

/// Times are milliseconds since the connection began, plus one: 0 is never.
#[derive(Debug)]
pub(super) struct Activity {
    began: Instant,
    /// What is under way: bodies and answers.
    requests: AtomicU32,
    http2: AtomicBool,
    quiet_since: AtomicU64,
    head_since: AtomicU64,
    stalled_since: AtomicU64,
    /// Answers over HTTP/2 that have a piece for their client, and when it last took one.
    offers: AtomicU32,
    taken_at: AtomicU64,
    /// An answer over HTTP/1 has begun, and not all of it is written.
    answering: AtomicBool,
    /// That answer has no length, and over HTTP/1.0: it ends where its connection does.
    endless: AtomicBool,
    /// TLS takes more than the socket does, and holds some of it.
    held: AtomicBool,
    /// Somebody wants to know when the client of HTTP/1 leaves.
    watched: AtomicBool,
    /// That client has closed its half of the connection.
    left: SetOnce<()>,
    /// The answer that is under way is its last.
    closing: AtomicBool,
    /// The node stops, and no longer waits for answers.
    out_of_time: SetOnce<()>,
}

/// What is to be done with a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Nothing; look again then.
    Again(Instant),
    /// It may go, politely.
    Idle,
    /// What has no answer gets one now: that there is no more time.
    OutOfTime,
    /// It has to go now.
    Cut(&'static str),
}

impl Activity {
    pub(super) fn new(began: Instant) -> Activity {
        Activity {
            began,
            requests: AtomicU32::new(0),
            http2: AtomicBool::new(false),
            quiet_since: AtomicU64::new(1),
            head_since: AtomicU64::new(0),
            stalled_since: AtomicU64::new(0),
            offers: AtomicU32::new(0),
            taken_at: AtomicU64::new(0),
            answering: AtomicBool::new(false),
            endless: AtomicBool::new(false),
            held: AtomicBool::new(false),
            watched: AtomicBool::new(false),
            left: SetOnce::new(),
            closing: AtomicBool::new(false),
            out_of_time: SetOnce::new(),
        }
    }

    /// A request's head is there. The request counts until what this gives, and each clone of it, is dropped.
    pub(super) fn began(self: &Arc<Self>, http2: bool) -> UnderWay {
        self.requests.fetch_add(1, Relaxed);
        self.http2.store(http2, Relaxed);
        self.head_since.store(0, Relaxed);
        self.watched.store(false, Relaxed);
        UnderWay(self.clone())
    }

    /// Notes that something has come from the client.
    pub(super) fn received(&self) {
        if self.requests.load(Relaxed) == 0 && self.head_since.load(Relaxed) == 0 {
            self.head_since.store(self.now(), Relaxed);
        }
    }

    /// Whether no request is under way: what is written then answers something that is none.
    pub(super) fn is_between_requests(&self) -> bool {
        self.requests.load(Relaxed) == 0
    }

    /// Whether nobody would miss the connection: no request is under way, and nothing is left to be written.
    pub(super) fn is_silent(&self) -> bool {
        self.is_between_requests() && !self.has_unsent()
    }

    fn has_unsent(&self) -> bool {
        self.stalled_since.load(Relaxed) != 0 || self.held.load(Relaxed)
    }

    /// Whether the connection would end in the middle of an answer if it ended now. HTTP/2 says so by itself.
    pub(super) fn is_amid_answer(&self) -> bool {
        !self.http2.load(Relaxed) && (self.answering.load(Relaxed) || self.has_unsent())
    }

    /// Whether only the end of the connection tells the client that it has all of the answer.
    pub(super) fn is_endless(&self) -> bool {
        self.endless.load(Relaxed)
    }

    /// Has the connection end with the answer that is under way, or at once. Nobody is woken: its own task says so, and looks again.
    pub(super) fn close(&self) {
        self.closing.store(true, Relaxed);
    }

    /// Whether it was told to [`close`](Activity::close).
    pub(super) fn is_closing(&self) -> bool {
        self.closing.load(Relaxed)
    }

    /// Returns once it is; for the connection's own task.
    pub(super) async fn closing(&self) {
        poll_fn(|_| if self.is_closing() { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    /// Tells every request without an answer that there is no more time.
    pub(super) fn run_out_of_time(&self) {
        let _ = self.out_of_time.set(()); // Told once is enough.
    }

    /// Notes whether the socket has taken some of what is written.
    pub(super) fn wrote(&self, some: bool) {
        let stalled = self.stalled_since.load(Relaxed) != 0;
        if some == stalled {
            self.stalled_since.store(if some { 0 } else { self.now() }, Relaxed);
        }
    }

    /// Notes whether some of what is written waits above the socket.
    pub(super) fn holds(&self, some: bool) {
        self.held.store(some, Relaxed);
    }

    /// Whether somebody wants to know when the client leaves, whose request over HTTP/1 is under way.
    pub(super) fn is_watched(&self) -> bool {
        self.watched.load(Relaxed) && !self.http2.load(Relaxed) && !self.is_between_requests()
    }

    /// Notes that the client has closed its half of the connection; `false` if that was known.
    pub(super) fn client_left(&self) -> bool {
        self.left.set(()).is_ok()
    }

    fn now(&self) -> u64 {
        self.began.elapsed().as_millis() as u64 + 1
    }

    fn at(&self, since: &AtomicU64) -> Option<Instant> {
        let ms = since.load(Relaxed).checked_sub(1)?;
        Some(self.began + Duration::from_millis(ms))
    }

    /// When to ask for a verdict at the earliest.
    pub(super) fn next_check(&self, limits: &Limits) -> Instant {
        self.began + limits.head.min(limits.idle).min(limits.stalled)
    }

    pub(super) fn verdict(&self, now: Instant, limits: &Limits) -> Verdict {
        let has_offers = self.offers.load(Acquire) > 0;
        let nothing_taken = || self.at(&self.taken_at).filter(|_| has_offers);
        if let Some(since) = self.at(&self.stalled_since).or_else(nothing_taken) {
            return match since + limits.stalled {
                end if end <= now => Verdict::Cut("its client does not read"),
                end => Verdict::Again(end),
            };
        }
        let soon = now + limits.head.min(limits.stalled);
        if self.requests.load(Relaxed) > 0 {
            return Verdict::Again(soon);
        }
        // Frames of an open HTTP/2 connection (settings, signs of life) are no heads.
        if let Some(since) = self.at(&self.head_since).filter(|_| !self.http2.load(Relaxed)) {
            return match since + limits.head {
                end if end <= now => Verdict::Cut("the head of a request took too long"),
                end => Verdict::Again(end),
            };
        }
        match self.at(&self.quiet_since).expect("a connection begins quiet") + limits.idle {
            end if end <= now => Verdict::Idle,
            end => Verdict::Again(end.min(soon)),
        }
    }

    /// The verdict once the node stops and waits for answers until `end`.
    pub(super) fn last_verdict(&self, now: Instant, end: Instant) -> Verdict {
        match self.out_of_time.initialized() {
            _ if self.is_silent() => Verdict::Cut("the node stops, and nothing is asked"),
            _ if now < end => Verdict::Again(end.min(now + LAST_HEAD)),
            false => Verdict::OutOfTime,
            true => Verdict::Cut("the node stops"),
        }
    }
}

/// A part of a request that is still on its way: its body, its answer.
#[derive(Debug)]
pub(super) struct UnderWay(Arc<Activity>);

impl Clone for UnderWay {
    fn clone(&self) -> UnderWay {
        self.0.requests.fetch_add(1, Relaxed);
        UnderWay(self.0.clone())
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.0.quiet_since.store(self.0.now(), Relaxed);
        self.0.requests.fetch_sub(1, Relaxed);
    }
}

impl UnderWay {
    /// For the answer to this request, where HTTP/2 hides from the socket whether its client reads.
    pub(super) fn offer(&self) -> Option<Offer> {
        self.0.http2.load(Relaxed).then(|| Offer { activity: self.0.clone(), is_open: false })
    }

    /// Whether it is a stream of HTTP/2.
    pub(super) fn is_http2(&self) -> bool {
        self.0.http2.load(Relaxed)
    }

    /// The answer to this request is on its way.
    pub(super) fn answer_begins(&self) {
        self.0.answering.store(true, Relaxed);
    }

    /// It ends where its connection does.
    pub(super) fn answer_is_endless(&self) {
        self.0.endless.store(true, Relaxed);
    }

    /// All of the answer is given.
    pub(super) fn answer_ends(&self) {
        self.0.answering.store(false, Relaxed);
    }

    /// Returns when the node stops and no longer waits for the answer.
    pub(super) async fn out_of_time(&self) {
        if self.0.http2.load(Relaxed) {
            self.0.out_of_time.wait().await;
            return;
        }
        // Over HTTP/1 the connection's own task waits here, and looks again once it has said so: a place among those who are woken
        // would cost every small write some locks.
        poll_fn(|_| if self.0.out_of_time.initialized() { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    /// Whether a client of HTTP/1 has closed its half of the connection. Whoever asks is woken when it does.
    pub(super) fn has_left(&self) -> bool {
        self.0.watched.store(true, Relaxed);
        self.0.left.initialized()
    }

    /// Returns when a client of HTTP/1 has closed its half of the connection and has had [`HALF_CLOSED`] for a quick answer.
    pub(super) async fn left(&self) {
        self.0.watched.store(true, Relaxed);
        self.0.left.wait().await;
        tokio::time::sleep(HALF_CLOSED).await;
    }
}

/// A piece of an answer over HTTP/2. A client that wants none of it leaves its window closed: nobody then asks for the next piece, and no
/// write blocks.
#[derive(Debug)]
pub(super) struct Offer {
    activity: Arc<Activity>,
    is_open: bool,
}

impl Offer {
    /// There is a piece for the client.
    pub(super) fn made(&mut self) {
        if self.activity.offers.load(Relaxed) == 0 {
            self.activity.taken_at.store(self.activity.now(), Relaxed);
        }
        // Who sees the offer sees the time, too.
        self.activity.offers.fetch_add(1, Release);
        self.is_open = true;
    }

    /// The client has taken the piece, if there was one. Until the next is there it is not the client who is waited for.
    pub(super) fn taken(&mut self) {
        if std::mem::take(&mut self.is_open) {
            self.activity.taken_at.store(self.activity.now(), Relaxed);
            self.activity.offers.fetch_sub(1, Relaxed);
        }
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        self.taken();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits() -> Limits {
        let s = Duration::from_secs;
        Limits { head: s(10), idle: s(120), stalled: s(60), ..Limits::default() }
    }

    /// The verdict `seconds` after the connection began.
    fn verdict_at(activity: &Activity, seconds: u64) -> Verdict {
        activity.verdict(activity.began + Duration::from_secs(seconds), &limits())
    }

    #[test]
    fn a_head_that_trickles_is_cut_and_an_idle_connection_is_kept_longer() {
        let activity = Arc::new(Activity::new(Instant::now()));
        assert!(matches!(verdict_at(&activity, 119), Verdict::Again(_)));
        assert_eq!(verdict_at(&activity, 121), Verdict::Idle);
        activity.received();
        assert!(matches!(verdict_at(&activity, 9), Verdict::Again(_)));
        assert!(matches!(verdict_at(&activity, 11), Verdict::Cut(_)));
        let answer = activity.began(false);
        let body = answer.clone();
        drop(answer);
        activity.received();
        assert!(matches!(verdict_at(&activity, 1_000), Verdict::Again(_)));
        drop(body);
        assert!(matches!(verdict_at(&activity, 100), Verdict::Again(_)));
        assert_eq!(verdict_at(&activity, 121), Verdict::Idle);
    }

    #[test]
    fn frames_between_requests_of_http2_are_no_heads() {
        let activity = Arc::new(Activity::new(Instant::now()));
        drop(activity.began(true));
        activity.received();
        assert!(matches!(verdict_at(&activity, 60), Verdict::Again(_)));
        assert_eq!(verdict_at(&activity, 121), Verdict::Idle);
    }

    #[test]
    fn a_client_that_reads_nothing_is_cut_even_during_a_request() {
        let activity = Arc::new(Activity::new(Instant::now()));
        let _request = activity.began(false);
        activity.wrote(false);
        assert!(matches!(verdict_at(&activity, 59), Verdict::Again(_)));
        assert!(matches!(verdict_at(&activity, 61), Verdict::Cut(_)));
        activity.wrote(true);
        assert!(matches!(verdict_at(&activity, 61), Verdict::Again(_)));
    }

    #[test]
    fn a_client_of_http2_that_takes_nothing_is_cut_but_not_one_that_waits() {
        let activity = Arc::new(Activity::new(Instant::now()));
        let request = activity.began(true);
        let (mut first, mut second) = (request.offer().unwrap(), request.offer().unwrap());
        assert!(matches!(verdict_at(&activity, 1_000), Verdict::Again(_)));
        first.made();
        second.made();
        assert!(matches!(verdict_at(&activity, 59), Verdict::Again(_)));
        assert!(matches!(verdict_at(&activity, 61), Verdict::Cut(_)));
        first.taken();
        assert!(matches!(verdict_at(&activity, 61), Verdict::Cut(_)));
        drop(second);
        assert!(matches!(verdict_at(&activity, 1_000), Verdict::Again(_)));
        assert!(activity.began(false).offer().is_none());
    }

    #[test]
    fn a_node_that_stops_waits_for_answers_and_for_nothing_else() {
        let activity = Arc::new(Activity::new(Instant::now()));
        let verdict =
            |seconds| activity.last_verdict(activity.began + Duration::from_secs(seconds), activity.began + Duration::from_secs(15));
        activity.received();
        assert!(matches!(verdict(1), Verdict::Cut(_)), "half a head");
        let request = activity.began(false);
        assert_eq!(verdict(1), Verdict::Again(activity.began + Duration::from_secs(2)));
        assert_eq!(verdict(15), Verdict::OutOfTime);
        activity.run_out_of_time();
        assert!(matches!(verdict(15), Verdict::Cut(_)));
        drop(request);
    }

    #[test]
    fn an_answer_is_whole_once_its_end_is_written() {
        let activity = Arc::new(Activity::new(Instant::now()));
        let request = activity.began(false);
        assert!(!activity.is_amid_answer());
        request.answer_begins();
        assert!(activity.is_amid_answer());
        request.answer_ends();
        activity.wrote(false);
        assert!(activity.is_amid_answer());
        activity.wrote(true);
        assert!(!activity.is_amid_answer());
    }
}
