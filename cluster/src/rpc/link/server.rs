//! The serving side of a link. All its calls run on the task that sends the response body, and are
//! dropped with it.

use std::collections::HashMap;
use std::io;

use bytes::Bytes;
use futures::future::{AbortHandle, Aborted, BoxFuture, abortable};
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use tokio::task::unconstrained;

use super::frame::{FrameBatch, FrameKind, FrameReader, LinkFrame};
use crate::rpc::{PeerBody, error_codec};
use crate::{Error, Result};

/// Maximum number of unfinished calls per link.
const MAX_RUNNING_CALLS: usize = 100_000;

/// The id and the result of a call that has finished or was cancelled.
type CallOutcome = (u64, std::result::Result<Result<Bytes>, Aborted>);

/// Serves the calls in `body` and returns the body of the response.
///
/// `handler` receives a call's path and body. Its future is polled once before the next call
/// starts, so whatever it does before it first waits happens in the order of the calls.
pub fn serve<H>(body: Incoming, handler: H) -> PeerBody
where
    H: FnMut(String, Bytes) -> BoxFuture<'static, Result<Bytes>> + Send + 'static,
{
    let session = LinkSession {
        frames: FrameReader::new(body),
        handler,
        running: FuturesUnordered::new(),
        abort_handles: HashMap::new(),
        results: FrameBatch::default(),
    };
    let batches = stream::unfold(session, |mut session| async move {
        let batch = session.next_batch().await?;
        Some((stream::iter(batch.into_chunks()), session))
    });
    let frames = batches
        .flatten()
        .map(|chunk| Ok::<_, io::Error>(Frame::data(chunk)));
    StreamBody::new(frames).boxed_unsync()
}

struct LinkSession<H> {
    frames: FrameReader,
    handler: H,
    running: FuturesUnordered<BoxFuture<'static, CallOutcome>>,
    abort_handles: HashMap<u64, AbortHandle>,
    /// The results that are not sent yet.
    results: FrameBatch,
}

impl<H: FnMut(String, Bytes) -> BoxFuture<'static, Result<Bytes>>> LinkSession<H> {
    /// Serves calls until there are results to send. Returns `None` once the link has ended.
    async fn next_batch(&mut self) -> Option<FrameBatch> {
        while self.results.bytes() == 0 {
            tokio::select! {
                biased;
                Some(outcome) = self.running.next() => self.finish(outcome),
                frame = self.frames.read() => self.receive(frame)?,
            }
        }
        // Calls that arrived together tend to finish together.
        while let Some(frame) = self.frames.buffered() {
            self.receive(frame)?;
        }
        tokio::task::yield_now().await;
        while let Some(Some(outcome)) = self.running.next().now_or_never() {
            self.finish(outcome);
        }
        Some(std::mem::take(&mut self.results))
    }

    /// Handles the result of reading a frame. Returns `None` if the link must end.
    fn receive(&mut self, frame: io::Result<LinkFrame>) -> Option<()> {
        let log_malformed = |error: &io::Error| {
            if error.kind() == io::ErrorKind::InvalidData {
                tracing::error!(%error, "closing link");
            }
        };
        let frame = frame.inspect_err(log_malformed).ok()?;
        match frame.kind {
            FrameKind::Call => self.start(frame),
            FrameKind::Cancellation => {
                if let Some(call) = self.abort_handles.remove(&frame.id) {
                    call.abort();
                }
            }
            FrameKind::Response | FrameKind::Error => return None,
        }
        Some(())
    }

    fn start(&mut self, LinkFrame { id, path, body, .. }: LinkFrame) {
        if self.running.len() >= MAX_RUNNING_CALLS {
            let resource = "the calls of a peer".to_owned();
            return self.respond(
                id,
                Err(Error::Busy {
                    resource,
                    limit: MAX_RUNNING_CALLS,
                }),
            );
        }
        let mut call = (self.handler)(path, body);
        // An exhausted scheduling budget would make the call wait before it has done anything.
        if let Some(result) = unconstrained(&mut call).now_or_never() {
            return self.respond(id, result);
        }
        let (call, abort_handle) = abortable(call);
        self.abort_handles.insert(id, abort_handle);
        self.running
            .push(call.map(move |result| (id, result)).boxed());
    }

    fn finish(&mut self, (id, result): CallOutcome) {
        self.abort_handles.remove(&id);
        if let Ok(result) = result {
            self.respond(id, result);
        }
    }

    fn respond(&mut self, id: u64, result: Result<Bytes>) {
        let (kind, body) = match result {
            Ok(body) => (FrameKind::Response, body),
            Err(error) => (FrameKind::Error, error_codec::encode(&error)),
        };
        self.results.push(id, kind, "", &[body]);
    }
}
