//! What it tells that a node could not be asked: is somebody there, and what is to be done about it.
//!
//! The reasons come from the network, TLS and the other side as texts, and are told apart by them.

use crate::Error;
use crate::peer::WRONG_SECRET;
use crate::peer::client::ANSWERED;

/// What TLS and its absence say to each other.
const RIDDLES: [&str; 2] = ["frame with invalid size", "InvalidContentType"];

/// A failure in words that help.
pub(crate) fn with_way_out(failure: &Error) -> String {
    let why = failure.to_string();
    match failure {
        Error::PeerFailed { node, .. } if why.contains(WRONG_SECRET) => {
            format!("{node} refuses this node: the cluster secret differs, or this node has none (--cluster-secret-file)")
        }
        _ if RIDDLES.iter().any(|riddle| why.contains(riddle)) => {
            format!("{why}: one side uses TLS and the other does not (--rpc-tls-cert, --rpc-tls-key, --rpc-ca)")
        }
        _ if let Some(way_out) = about_certificates(&why) => format!("{why}: {way_out}"),
        _ => why,
    }
}

/// Whose certificate was refused and what it needs, if that is the reason.
pub(super) fn about_certificates(why: &str) -> Option<String> {
    let is_of_certificates = |alert: &str| ["Certificate", "UnknownCA", "DecryptError"].iter().any(|word| alert.contains(word));
    let (whose, judge) = match why.split_once("received fatal alert: ") {
        Some((_, alert)) if is_of_certificates(alert) => ("this node's", "the peer's"),
        _ if why.contains("invalid peer certificate") => ("a peer's", "this node's"),
        _ => return None,
    };
    Some(format!("{whose} --rpc-tls-cert is refused: it must be of {judge} --rpc-ca, within its dates, and for both servers and clients"))
}

/// Whether a failure is an answer all the same: the node is there.
pub(crate) fn is_answer(failure: &Error) -> bool {
    match failure {
        Error::Unreachable { why, .. } | Error::PeerFailed { why, .. } => {
            why.starts_with(ANSWERED) || RIDDLES.iter().any(|riddle| why.contains(riddle)) || about_certificates(why).is_some()
        }
        _ => true,
    }
}

/// Whether nobody has the port that was asked: the node's process has ended.
pub(crate) fn has_ended(failure: &Error) -> bool {
    matches!(failure, Error::Unreachable { why, .. } if why.contains("Connection refused"))
}

#[cfg(test)]
mod tests {
    use model::NodeId;
    use tokio::net::TcpListener;
    use tokio::sync::watch;

    use super::*;
    use crate::peer::client::Runtimes;
    use crate::peer::{Lane, PeerDoor, PeerSecurity, Peers, serve};

    #[tokio::test]
    async fn a_node_with_another_secret_is_told_so_and_knows_that_somebody_is_there() {
        let security = |secret: &str| PeerSecurity { secret: Some(secret.into()), tls: None };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let door = PeerDoor::new(security("of the cluster"));
        let answering = door.clone();
        let answer = move |request| {
            let door = answering.clone();
            async move { door.answer(request).await }
        };
        let (closing, closed) = watch::channel(false);
        let serving = tokio::spawn(serve::serve(listener, None, door, 10, answer, closed));
        let ask = async || {
            let peers = Peers::new(NodeId(1), security("another"), Runtimes::here());
            peers.call_at(&address, Lane::Votes, "/peer/v1/hello", "").await.unwrap_err()
        };
        let failure = ask().await;
        let told = with_way_out(&failure);
        assert!(told.starts_with(&format!("{address} refuses this node: the cluster secret differs")), "{told}");
        assert!(is_answer(&failure) && !has_ended(&failure), "{failure}");
        closing.send(true).unwrap();
        serving.await.unwrap();
        let failure = ask().await;
        assert!(!is_answer(&failure) && has_ended(&failure), "{failure}");
    }
}
