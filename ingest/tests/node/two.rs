//! Two nodes, and what a test holds up between them.

use std::time::Duration;

use cluster::peer::{PeerDoor, PeerSecurity, serve};
use cluster::{MoveState, PeerOptions};
use model::ShardId;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::Node;

/// Longer than a split takes.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Two nodes: one keeps the rows and decides, the other takes lines and hears of nothing while `held`, until it asks.
pub(crate) struct Two {
    pub storage: Node,
    pub ingest: Node,
    /// While it says so, no write reaches shard 1.
    pub hangs: watch::Sender<bool>,
    held: watch::Sender<bool>,
}

impl Two {
    pub(crate) async fn start() -> Two {
        let (held, hangs) = (watch::Sender::new(false), watch::Sender::new(false));
        let [first, second] = [listener().await, listener().await];
        let join = vec![first.local_addr().unwrap().to_string(), second.local_addr().unwrap().to_string()];
        let storage = start(1, "storage", first, &join, Some(1), [&held, &hangs]).await;
        let ingest = start(2, "ingest", second, &join, None, [&held, &hangs]).await;
        Two { storage, ingest, hangs, held }
    }

    /// Has the node that takes lines know all of now and nothing of what is decided from here on.
    pub(crate) async fn hold_news(&self) {
        self.ingest.cluster.refresh().await.expect("the metadata is led");
        self.held.send_replace(true);
    }

    /// Splits shard 1, to the end.
    pub(crate) async fn split(&self) {
        let storage = &self.storage.cluster;
        let child = storage.split(ShardId(1), None).await.unwrap();
        let is_split = async {
            while !storage.moves().iter().any(|m| m.child == Some(child) && m.state == MoveState::Done) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(PATIENCE, is_split).await.expect("the split ends");
    }
}

async fn listener() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.expect("a free port")
}

async fn start(
    seed: u64,
    role: &str,
    listener: TcpListener,
    join: &[String],
    expect: Option<u32>,
    [held, hangs]: [&watch::Sender<bool>; 2],
) -> Node {
    let door = PeerDoor::new(PeerSecurity::default());
    let rpc = listener.local_addr().unwrap().to_string();
    let answer = {
        let (door, held, hangs) = (door.clone(), held.clone(), hangs.clone());
        move |request: http::Request<hyper::body::Incoming>| {
            let (door, held, hangs) = (door.clone(), held.clone(), hangs.clone());
            async move {
                let path = request.uri().path().to_owned();
                if matches!(&*path, "/peer/v1/metadata/read" | "/peer/v1/metadata/decide") {
                    held.send_replace(false);
                }
                if path == "/peer/v1/shards/1/write" {
                    hangs.subscribe().wait_for(|hangs| !hangs).await.expect("this closure has a sender");
                }
                let answer = door.answer(request).await;
                if path.starts_with("/peer/v1/metadata/after/") {
                    held.subscribe().wait_for(|held| !held).await.expect("this closure has a sender");
                }
                answer
            }
        }
    };
    let (closing, closed) = watch::channel(false);
    let knows_secret = door.clone();
    tokio::spawn(async move {
        serve::serve(listener, None, knows_secret, 100, answer, closed).await;
        drop(closing);
    });
    let peers = PeerOptions {
        roles: role.parse().unwrap(),
        http: role.to_owned(),
        rpc,
        join: join.to_vec(),
        bootstrap_expect: expect,
        replicas: None,
        gone_after: cluster::GONE_AFTER,
        kept_log_bytes: cluster::KEPT_LOG_BYTES,
        door,
    };
    Node::start_among(seed, Some(peers), |_| {}).await
}
