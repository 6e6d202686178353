//! The effect of a revoked token on HTTP connections and on responses that have started.
//!
//! A token belongs to a request, and a proxy may send those of many clients on one connection. The
//! connection therefore stays open, but counts as unauthenticated again.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use axum::body::{Body, Bytes};
use http::HeaderMap;
use hyper::body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use tonic::Status;

use super::auth::RequestRejection;
use crate::auth::revocation::Subscription;
use crate::auth::verifier::{AuthError, Credential, TokenVerifier};
use crate::net::slots::{ConnectionSlot, PortFullError};

/// The slot of a connection, which is authenticated while its latest credential is valid.
pub(crate) struct ConnectionLogin {
    pub(crate) slot: Arc<ConnectionSlot>,
    /// The address of the client or of its proxy.
    pub(crate) address: IpAddr,
    subscription: Mutex<Option<Subscription>>,
}

impl ConnectionLogin {
    pub(crate) fn new(slot: Arc<ConnectionSlot>, address: IpAddr) -> ConnectionLogin {
        ConnectionLogin {
            slot,
            address,
            subscription: Mutex::new(None),
        }
    }

    /// Records a request with a valid `credential`. Fails if the connection is not yet
    /// authenticated and the port stays full, or its device or scoped token has too many connections.
    pub(crate) async fn record(
        &self,
        verifier: &Arc<TokenVerifier>,
        credential: &Credential,
    ) -> Result<(), RequestRejection> {
        loop {
            let recorded = self.try_record(verifier, credential);
            let is_full = matches!(recorded, Err(RequestRejection::TooManyConnections { .. }));
            if !is_full || !self.slot.wait_for_room().await {
                return recorded;
            }
        }
    }

    fn try_record(
        &self,
        verifier: &Arc<TokenVerifier>,
        credential: &Credential,
    ) -> Result<(), RequestRejection> {
        let mut subscription = self.subscription.lock();
        let latest = subscription.as_ref().map(Subscription::credential);
        // A proxy sends the tokens of many devices. Any one of them vouches for its connection.
        let is_covered = matches!(
            (latest, credential),
            (Some(Credential::Device(_)), Credential::Device(_))
        ) || latest == Some(credential);
        if is_covered && self.slot.is_authenticated() {
            return Ok(());
        }

        verifier.check_connection_limit(credential, &self.slot)?;
        *subscription = None;
        self.slot
            .promote()
            .map_err(|PortFullError { limit }| RequestRejection::TooManyConnections { limit })?;
        let slot = self.slot.clone();
        *subscription = Some(verifier.on_revocation(credential.clone(), move |_| slot.demote()));
        Ok(())
    }
}

/// A streaming response body that ends with an error when its credential is revoked. The revocation
/// itself drops the stream, which cancels its query even if the client is not reading.
pub(crate) struct RevocableBody {
    state: Arc<Mutex<StreamState>>,
    /// Whether the error is reported as a gRPC status.
    is_grpc: bool,
    _subscription: Subscription,
}

enum StreamState {
    Open { body: Body, waker: Waker },
    Revoked(AuthError),
    Ended,
}

impl RevocableBody {
    /// Ties `body` to `credential`, unless the body is already in memory.
    pub(crate) fn wrap(
        body: Body,
        verifier: &Arc<TokenVerifier>,
        credential: Credential,
        is_grpc: bool,
    ) -> Body {
        if body.is_end_stream() || body.size_hint().exact().is_some() {
            return body;
        }

        let waker = Waker::noop().clone();
        let state = Arc::new(Mutex::new(StreamState::Open { body, waker }));
        let shared_state = state.clone();
        let subscription = verifier.on_revocation(credential, move |error| {
            let previous =
                std::mem::replace(&mut *shared_state.lock(), StreamState::Revoked(error));
            if let StreamState::Open { waker, .. } = previous {
                waker.wake();
            }
        });
        Body::new(RevocableBody {
            state,
            is_grpc,
            _subscription: subscription,
        })
    }
}

impl HttpBody for RevocableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let mut state = self.state.lock();
        let error = match &mut *state {
            StreamState::Open { body, waker } => {
                waker.clone_from(cx.waker());
                return Pin::new(body).poll_frame(cx);
            }
            StreamState::Revoked(error) => error.clone(),
            StreamState::Ended => return Poll::Ready(None),
        };

        *state = StreamState::Ended;
        let mut trailers = HeaderMap::new();
        let status = Status::unauthenticated(error.to_string());
        if self.is_grpc && status.add_header(&mut trailers).is_ok() {
            Poll::Ready(Some(Ok(Frame::trailers(trailers))))
        } else {
            Poll::Ready(Some(Err(axum::Error::new(error))))
        }
    }
}
