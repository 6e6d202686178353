//! The calling side of a link.
//!
//! A link holds only calls whose callers are waiting, so their queue limits also limit its memory.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use http::{Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use model::NodeId;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;

use super::LINK_PATH;
use super::frame::{FrameBatch, FrameKind, FrameReader, LinkFrame};
use crate::rpc::client::read_response;
use crate::rpc::transport_error::classify;
use crate::rpc::{ConnectionClass, PeerBody, PeerClient, error_codec};
use crate::{Error, Result};

/// No further calls are added to a batch of this size.
const BATCH_BYTES: usize = 256 << 10;

/// A sequence of calls to one node on one connection class.
pub(crate) struct Link {
    node: NodeId,
    state: Mutex<LinkState>,
    /// Wakes the request body when there is something to send, or the link is closed.
    changed: Notify,
}

#[derive(Default)]
struct LinkState {
    next_id: u64,
    /// The path and body of each call that is not sent yet.
    unsent: BTreeMap<u64, (String, Vec<Bytes>)>,
    /// Calls that were dropped after they were sent.
    cancelled: Vec<u64>,
    /// The callers of all calls without a result.
    callers: BTreeMap<u64, oneshot::Sender<Result<Bytes>>>,
    /// Whether the peer has accepted the link.
    is_established: bool,
    is_closed: bool,
}

impl Link {
    /// Enqueues a call whose body is the concatenation of `body`. It is sent after all earlier calls
    /// of this link, even if the result is never polled.
    ///
    /// The call fails like [`PeerClient::call`].
    pub(crate) fn call(self: &Arc<Link>, path: &str, body: Vec<Bytes>) -> LinkCall {
        let (result_tx, result_rx) = oneshot::channel();
        let mut state = self.state.lock();
        let id = state.next_id;
        state.next_id += 1;
        if state.is_closed {
            let _ = result_tx.send(Err(Error::unreachable(self.node, "the link was closed")));
        } else {
            state.unsent.insert(id, (path.to_owned(), body));
            state.callers.insert(id, result_tx);
        }
        drop(state);
        self.changed.notify_one();
        LinkCall {
            link: self.clone(),
            id,
            result_rx,
        }
    }

    /// Returns the request body, which ends when the link is closed.
    fn request_body(self: Arc<Link>) -> PeerBody {
        let batches = stream::unfold(self, |link| async move {
            let batch = link.next_batch().await?;
            Some((stream::iter(batch.into_chunks()), link))
        });
        let frames = batches
            .flatten()
            .map(|chunk| Ok::<_, io::Error>(Frame::data(chunk)));
        StreamBody::new(frames).boxed_unsync()
    }

    /// Waits for frames to send. Returns `None` once the link is closed.
    async fn next_batch(&self) -> Option<FrameBatch> {
        loop {
            let batch = self.take_batch()?;
            if batch.bytes() > 0 {
                return Some(batch);
            }
            self.changed.notified().await;
            // The other ready tasks may have calls for the same node.
            tokio::task::yield_now().await;
        }
    }

    fn take_batch(&self) -> Option<FrameBatch> {
        let mut batch = FrameBatch::default();
        let mut state = self.state.lock();
        for id in state.cancelled.drain(..) {
            batch.push(id, FrameKind::Cancellation, "", &[]);
        }
        while batch.bytes() < BATCH_BYTES
            && let Some((id, (path, body))) = state.unsent.pop_first()
        {
            batch.push(id, FrameKind::Call, &path, &body);
        }
        (!state.is_closed).then_some(batch)
    }

    /// Passes results to their callers until the link breaks, and returns the cause.
    async fn receive(&self, response: Response<Incoming>) -> Error {
        if !response.status().is_success() {
            let rejection = read_response(&self.node.to_string(), response).await.err();
            return rejection.unwrap_or_else(|| Error::peer_failed(self.node, "invalid response"));
        }
        self.state.lock().is_established = true;
        let mut frames = FrameReader::new(response.into_body());
        loop {
            match frames.read().await {
                Ok(frame) => self.complete(frame),
                Err(error) => {
                    return Error::PeerFailed {
                        node: self.node.to_string(),
                        cause: classify(&error),
                        reason: error.to_string(),
                    };
                }
            }
        }
    }

    fn complete(&self, frame: LinkFrame) {
        let Some(caller) = self.state.lock().callers.remove(&frame.id) else {
            return;
        };
        let invalid = || Error::peer_failed(self.node, "invalid response");
        let _ = caller.send(match frame.kind {
            FrameKind::Response => Ok(frame.body),
            FrameKind::Error => Err(error_codec::decode(&frame.body).unwrap_or_else(invalid)),
            FrameKind::Call | FrameKind::Cancellation => Err(invalid()),
        });
    }

    /// Fails all calls with `error`, and all later ones as not sent.
    fn close(&self, error: &Error) {
        let callers = {
            let mut state = self.state.lock();
            state.is_closed = true;
            state.unsent.clear();
            std::mem::take(&mut state.callers)
        };
        self.changed.notify_one();
        for caller in callers.into_values() {
            let _ = caller.send(Err(error.duplicate()));
        }
    }
}

/// The future result of a call. Dropping it cancels the call.
pub(crate) struct LinkCall {
    link: Arc<Link>,
    id: u64,
    result_rx: oneshot::Receiver<Result<Bytes>>,
}

impl Future for LinkCall {
    type Output = Result<Bytes>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<Bytes>> {
        let received = ready!(self.result_rx.poll_unpin(context));
        Poll::Ready(received.unwrap_or(Err(Error::ShuttingDown)))
    }
}

impl Drop for LinkCall {
    fn drop(&mut self) {
        let mut state = self.link.state.lock();
        if state.callers.remove(&self.id).is_some() && state.unsent.remove(&self.id).is_none() {
            state.cancelled.push(self.id);
            drop(state);
            self.link.changed.notify_one();
        }
    }
}

/// The task that opens a link and receives its results. Dropping this closes the link.
pub(in crate::rpc) struct LinkDriver {
    link: Arc<Link>,
    /// The node's address when the link was opened.
    address: String,
    task: AbortHandle,
    /// See [`LinkDriver::take_use`].
    is_used: bool,
}

impl LinkDriver {
    /// Starts opening a link. It accepts calls at once.
    pub(in crate::rpc) fn start(
        peers: &Arc<PeerClient>,
        node: NodeId,
        class: ConnectionClass,
        address: String,
    ) -> LinkDriver {
        let link = Arc::new(Link {
            node,
            state: Mutex::default(),
            changed: Notify::new(),
        });
        let request = Request::post(LINK_PATH)
            .body(link.clone().request_body())
            .expect("internal paths are valid URIs");

        let client = peers.clone();
        let guard = CloseOnDrop(link.clone());
        let task = peers.runtime().spawn(async move {
            let response = client.send(node, class, request).await;
            // The client owns this task.
            drop(client);
            let error = match response {
                Ok(response) => guard.0.receive(response).await,
                Err(error) => error,
            };
            guard.0.close(&error);
            drop(guard);
        });

        LinkDriver {
            link,
            address,
            task: task.abort_handle(),
            is_used: false,
        }
    }

    /// Returns the link for a call that is about to be made.
    pub(in crate::rpc) fn use_link(&mut self) -> Arc<Link> {
        self.is_used = true;
        self.link.clone()
    }

    /// Returns whether a call is waiting, or the link was used since this was last called.
    pub(in crate::rpc) fn take_use(&mut self) -> bool {
        std::mem::take(&mut self.is_used) || !self.link.state.lock().callers.is_empty()
    }

    /// Returns whether the link may carry further calls to its node, which is now at `address`.
    /// A node that is not verified (`disk_history`) becomes so only by opening a link.
    pub(in crate::rpc) fn is_usable(&self, address: &str, is_verified: bool) -> bool {
        let state = self.link.state.lock();
        !state.is_closed && self.address == address && (is_verified || !state.is_established)
    }
}

impl Drop for LinkDriver {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Closes a link when its task is aborted, or never runs because the runtime has stopped.
struct CloseOnDrop(Arc<Link>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0
            .close(&Error::peer_failed(self.0.node, "the link was closed"));
    }
}
