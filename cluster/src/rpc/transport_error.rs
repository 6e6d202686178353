//! Classification of transport errors: whether the peer is running, and what the operator can do.
//!
//! The network stack, TLS and the peer report their reasons as strings, so classification matches
//! on message text.

use crate::Error;
use crate::rpc::WRONG_SECRET;
use crate::rpc::client::ERROR_STATUS_PREFIX;

/// Error fragments that occur when only one side uses TLS.
const TLS_MISMATCH_ERRORS: [&str; 2] = ["frame with invalid size", "InvalidContentType"];

/// Formats an error, adding a hint if its cause is a known misconfiguration.
pub(crate) fn describe_with_hint(failure: &Error) -> String {
    let reason = failure.to_string();
    match failure {
        Error::PeerFailed { node, .. } if reason.contains(WRONG_SECRET) => {
            format!(
                "{node} rejected this node: the cluster secret differs, or this node has none \
                 (--cluster-secret-file)"
            )
        }
        _ if TLS_MISMATCH_ERRORS
            .iter()
            .any(|fragment| reason.contains(fragment)) =>
        {
            format!(
                "{reason}: one side uses TLS and the other does not (--rpc-tls-cert, \
                 --rpc-tls-key, --rpc-ca)"
            )
        }
        _ if let Some(hint) = certificate_hint(&reason) => format!("{reason}: {hint}"),
        _ => reason,
    }
}

/// Returns a hint that names the rejected certificate and its requirements, if `reason` is a
/// certificate error.
pub(crate) fn certificate_hint(reason: &str) -> Option<String> {
    let is_certificate_alert = |alert: &str| {
        ["Certificate", "UnknownCA", "DecryptError"]
            .iter()
            .any(|word| alert.contains(word))
    };
    let (owner, verifier) = match reason.split_once("received fatal alert: ") {
        Some((_, alert)) if is_certificate_alert(alert) => ("this node's", "the peer's"),
        _ if reason.contains("invalid peer certificate") => ("a peer's", "this node's"),
        _ => return None,
    };
    Some(format!(
        "{owner} --rpc-tls-cert was rejected: it must be issued by {verifier} --rpc-ca, be \
         within its validity period, and allow both server and client authentication"
    ))
}

/// Returns whether the error proves that the peer is running.
pub(crate) fn is_peer_response(failure: &Error) -> bool {
    match failure {
        Error::Unreachable { reason, .. } | Error::PeerFailed { reason, .. } => {
            reason.starts_with(ERROR_STATUS_PREFIX)
                || TLS_MISMATCH_ERRORS
                    .iter()
                    .any(|fragment| reason.contains(fragment))
                || certificate_hint(reason).is_some()
        }
        _ => true,
    }
}

/// Returns whether nothing listens on the peer's port, which means that its process has exited.
pub(crate) fn is_peer_down(failure: &Error) -> bool {
    matches!(failure, Error::Unreachable { reason, .. } if reason.contains("Connection refused"))
}

#[cfg(test)]
mod tests {
    use model::NodeId;
    use tokio::net::TcpListener;
    use tokio::sync::watch;

    use super::*;
    use crate::rpc::client::Runtimes;
    use crate::rpc::{ConnectionClass, PeerClient, PeerSecurity, PeerServer};
    use crate::rpc_server::listener;

    #[tokio::test]
    async fn wrong_secret_is_reported_and_proves_that_the_peer_is_running() {
        let security = |secret: &str| PeerSecurity {
            secret: Some(secret.into()),
            tls: None,
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = PeerServer::new(security("of the cluster"));
        let handler_server = server.clone();
        let handler = move |request| {
            let server = handler_server.clone();
            async move { server.handle(request).await }
        };
        let (closing, closed) = watch::channel(false);
        let serving = tokio::spawn(listener::serve(listener, None, server, 10, handler, closed));
        let call = async || {
            let peers = PeerClient::new(NodeId(1), security("another"), Runtimes::current());
            peers
                .call_address(&address, ConnectionClass::Votes, "/peer/v1/hello", "")
                .await
                .unwrap_err()
        };
        let failure = call().await;
        let message = describe_with_hint(&failure);
        assert!(
            message.starts_with(&format!(
                "{address} rejected this node: the cluster secret differs"
            )),
            "{message}"
        );
        assert!(
            is_peer_response(&failure) && !is_peer_down(&failure),
            "{failure}"
        );
        closing.send(true).unwrap();
        serving.await.unwrap();
        let failure = call().await;
        assert!(
            !is_peer_response(&failure) && is_peer_down(&failure),
            "{failure}"
        );
    }
}
