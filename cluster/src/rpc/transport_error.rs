//! Classification of transport errors: whether the peer is running, and what the operator can do.
//!
//! Library errors are classified once, where they enter this crate. All later decisions use the
//! resulting [`TransportFailure`].

use std::io;

use rustls::{AlertDescription, InvalidMessage};

use crate::Error;
use crate::error::TransportFailure;

/// The alerts with which a peer rejects this node's certificate.
const CERTIFICATE_ALERTS: [AlertDescription; 9] = [
    AlertDescription::NoCertificate,
    AlertDescription::BadCertificate,
    AlertDescription::UnsupportedCertificate,
    AlertDescription::CertificateRevoked,
    AlertDescription::CertificateExpired,
    AlertDescription::CertificateUnknown,
    AlertDescription::CertificateRequired,
    AlertDescription::UnknownCA,
    AlertDescription::DecryptError,
];

/// Classifies an error from the socket, TLS or HTTP/2 layer by its chain of causes.
pub(crate) fn classify(error: &(dyn std::error::Error + 'static)) -> TransportFailure {
    if let Some(error) = error.downcast_ref::<rustls::Error>() {
        return match error {
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
                TransportFailure::TlsMismatch
            }
            rustls::Error::InvalidCertificate(_) => TransportFailure::PeerCertificateRejected,
            rustls::Error::AlertReceived(alert) if CERTIFICATE_ALERTS.contains(alert) => {
                TransportFailure::OwnCertificateRejected
            }
            _ => TransportFailure::Other,
        };
    }

    if let Some(error) = error.downcast_ref::<h2::Error>() {
        return match (error.reason(), error.get_io()) {
            // A TLS record was read as an HTTP/2 frame.
            (Some(h2::Reason::FRAME_SIZE_ERROR), _) => TransportFailure::TlsMismatch,
            (_, Some(error)) => classify(error),
            _ => TransportFailure::Other,
        };
    }

    let cause = match error.downcast_ref::<io::Error>() {
        Some(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            return TransportFailure::ConnectionRefused;
        }
        Some(error) if is_flattened_certificate_alert(error) => {
            return TransportFailure::OwnCertificateRejected;
        }
        // `io::Error::source` skips the wrapped error.
        Some(error) => error
            .get_ref()
            .map(|inner| inner as &(dyn std::error::Error + 'static)),
        None => error.source(),
    };
    cause.map_or(TransportFailure::Other, classify)
}

/// Returns whether `error` is the text of a certificate alert. In TLS 1.3 the alert arrives after
/// the client's handshake, and h2 retains only the kind and the text of an I/O error.
fn is_flattened_certificate_alert(error: &io::Error) -> bool {
    let has_text_of = |alert| rustls::Error::AlertReceived(alert).to_string() == error.to_string();
    error.kind() == io::ErrorKind::InvalidData && CERTIFICATE_ALERTS.into_iter().any(has_text_of)
}

/// Returns the class of a failed request, or `None` if the error did not come from the transport.
fn cause_of(error: &Error) -> Option<TransportFailure> {
    match error {
        Error::Unreachable { cause, .. } | Error::PeerFailed { cause, .. } => Some(*cause),
        _ => None,
    }
}

/// Formats an error, adding a hint if its cause is a known misconfiguration.
pub(crate) fn describe_with_hint(error: &Error) -> String {
    match (error, cause_of(error)) {
        (Error::PeerFailed { node, .. }, Some(TransportFailure::WrongSecret)) => format!(
            "{node} rejected this node: the cluster secret differs, or this node has none \
             (--cluster-secret-file)"
        ),
        (_, Some(TransportFailure::TlsMismatch)) => format!(
            "{error}: one side uses TLS and the other does not (--rpc-tls-cert, --rpc-tls-key, \
             --rpc-ca)"
        ),
        (_, cause) => match cause.and_then(certificate_hint) {
            Some(hint) => format!("{error}: {hint}"),
            None => error.to_string(),
        },
    }
}

/// Returns a hint that names the rejected certificate and its requirements, if `cause` is a
/// certificate error.
pub(crate) fn certificate_hint(cause: TransportFailure) -> Option<String> {
    let (owner, verifier) = match cause {
        TransportFailure::OwnCertificateRejected => ("this node's", "the peer's"),
        TransportFailure::PeerCertificateRejected => ("a peer's", "this node's"),
        _ => return None,
    };
    Some(format!(
        "{owner} --rpc-tls-cert was rejected: it must be issued by {verifier} --rpc-ca, be \
         within its validity period, and allow both server and client authentication"
    ))
}

/// Returns whether the error proves that the peer is running.
pub(crate) fn is_peer_response(error: &Error) -> bool {
    !matches!(
        cause_of(error),
        Some(TransportFailure::ConnectionRefused | TransportFailure::Other)
    )
}

/// Returns whether nothing listens on the peer's port, which means that its process has exited.
pub(crate) fn is_peer_down(error: &Error) -> bool {
    cause_of(error) == Some(TransportFailure::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use model::NodeId;
    use tokio::net::TcpListener;
    use tokio::sync::watch;

    use super::*;
    use crate::rpc::client::Runtimes;
    use crate::rpc::{ConnectionClass, PeerClient, PeerSecurity, PeerServer, listener};

    #[test]
    fn library_errors_are_classified_through_their_wrappers() {
        let alert = rustls::Error::AlertReceived(AlertDescription::UnknownCA);
        let tls = |error: rustls::Error| io::Error::new(io::ErrorKind::InvalidData, error);
        for (error, expected) in [
            (
                io::Error::new(io::ErrorKind::InvalidData, alert.to_string()),
                TransportFailure::OwnCertificateRejected,
            ),
            (
                io::Error::other(tls(alert)),
                TransportFailure::OwnCertificateRejected,
            ),
            (
                tls(rustls::CertificateError::Expired.into()),
                TransportFailure::PeerCertificateRejected,
            ),
            (
                tls(InvalidMessage::InvalidContentType.into()),
                TransportFailure::TlsMismatch,
            ),
            (
                io::Error::other(h2::Error::from(h2::Reason::FRAME_SIZE_ERROR)),
                TransportFailure::TlsMismatch,
            ),
            (
                io::Error::other("Connection refused"),
                TransportFailure::Other,
            ),
        ] {
            assert_eq!(classify(&error), expected, "{error}");
        }
    }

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
            let peers = PeerClient::new(
                NodeId(1),
                security("another"),
                std::sync::Arc::new(crate::rpc::TcpNetwork),
                Runtimes::current(),
                Default::default(),
            );
            peers
                .call_endpoint(
                    &crate::rpc::client::Endpoint::any_node(&address, None),
                    ConnectionClass::Votes,
                    "/peer/v1/hello",
                    "",
                )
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
