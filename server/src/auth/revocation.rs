//! Notification of open connections and running requests when their credential becomes invalid
//! (decision 0048).
//!
//! Whenever this node's copy of the tokens changes, a sweep verifies each credential that has
//! subscribers, once however many they are. The sweep does not depend on why a credential is
//! invalid, so it also covers anonymous clients when the first token is created.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::verifier::{AuthError, Credential, TokenVerifier};

type Callback = Box<dyn FnOnce(AuthError) + Send>;

/// The callbacks of all subscriptions, by credential and subscription id.
#[derive(Default)]
pub(super) struct Subscribers {
    next_id: AtomicU64,
    callbacks: Mutex<HashMap<Credential, HashMap<u64, Callback>>>,
}

/// A subscription to the revocation of a credential. Dropping it unsubscribes.
pub(crate) struct Subscription {
    verifier: Arc<TokenVerifier>,
    credential: Credential,
    id: u64,
}

impl Subscription {
    /// Returns the credential that the subscription is for.
    pub(crate) fn credential(&self) -> &Credential {
        &self.credential
    }

    /// Removes the callback, unless it has been called.
    fn take_callback(&self) -> Option<Callback> {
        let mut callbacks = self.verifier.subscribers.callbacks.lock();
        let by_id = callbacks.get_mut(&self.credential)?;
        let callback = by_id.remove(&self.id);
        if by_id.is_empty() {
            callbacks.remove(&self.credential);
        }
        callback
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.take_callback();
    }
}

impl TokenVerifier {
    /// Calls `callback` once `credential` is invalid, which it may be already. The callback must not
    /// block.
    pub(crate) fn on_revocation(
        self: &Arc<Self>,
        credential: Credential,
        callback: impl FnOnce(AuthError) + Send + 'static,
    ) -> Subscription {
        let id = self.subscribers.next_id.fetch_add(1, Relaxed);
        let mut callbacks = self.subscribers.callbacks.lock();
        let by_id = callbacks.entry(credential.clone()).or_default();
        by_id.insert(id, Box::new(callback));
        drop(callbacks);

        // A sweep may have run since the caller verified the credential.
        let subscription = Subscription {
            verifier: self.clone(),
            credential,
            id,
        };
        if let Err(error) = self.verify(&subscription.credential)
            && let Some(callback) = subscription.take_callback()
        {
            callback(error);
        }
        subscription
    }

    /// Completes with the reason once `credential` is invalid.
    pub(crate) async fn wait_for_revocation(self: &Arc<Self>, credential: Credential) -> AuthError {
        let (sender, receiver) = oneshot::channel();
        let _subscription = self.on_revocation(credential, move |error| _ = sender.send(error));
        receiver.await.unwrap_or(AuthError::UnknownToken)
    }

    /// Calls the callbacks of all invalid credentials, without holding the lock.
    fn sweep(&self) {
        let callbacks = &self.subscribers.callbacks;
        let credentials: Vec<Credential> = callbacks.lock().keys().cloned().collect();
        for credential in credentials {
            if let Err(error) = self.verify(&credential) {
                let by_id = callbacks.lock().remove(&credential).unwrap_or_default();
                for callback in by_id.into_values() {
                    callback(error.clone());
                }
            }
        }
    }
}

/// Sweeps after each change of the tokens, until the verifier is dropped. `changes` also reports
/// other changes of the metadata.
pub(super) async fn run_sweeps(verifier: Weak<TokenVerifier>, mut changes: watch::Receiver<u64>) {
    let mut swept_tokens = None;
    while changes.changed().await.is_ok()
        && let Some(verifier) = verifier.upgrade()
    {
        let tokens = Some(verifier.cluster_tokens());
        if tokens != swept_tokens {
            verifier.sweep();
            swept_tokens = tokens;
        }
    }
}
