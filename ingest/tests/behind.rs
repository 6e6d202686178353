//! A node that has not heard yet what another one has decided: no line is lost or refused by that.

mod node;

use std::time::Duration;

use cluster::peer::{PeerDoor, PeerSecurity, serve};
use cluster::{MoveState, PeerOptions};
use model::ShardId;
use node::Node;
use tokio::net::TcpListener;
use tokio::sync::watch;

/// Longer than a split takes.
const PATIENCE: Duration = Duration::from_secs(60);

/// Two nodes: one keeps the rows and decides, the other takes lines and hears of nothing while `held`, until it asks.
struct Two {
    storage: Node,
    ingest: Node,
    held: watch::Sender<bool>,
}

impl Two {
    async fn start() -> Two {
        let held = watch::Sender::new(false);
        let [first, second] = [listener().await, listener().await];
        let join = vec![first.local_addr().unwrap().to_string(), second.local_addr().unwrap().to_string()];
        let storage = start(1, "storage", first, &join, Some(1), &held).await;
        let ingest = start(2, "ingest", second, &join, None, &held).await;
        Two { storage, ingest, held }
    }

    /// Has the node that takes lines know all of now and nothing of what is decided from here on.
    async fn hold_news(&self) {
        self.ingest.cluster.refresh().await.expect("the metadata is led");
        self.held.send_replace(true);
    }
}

async fn listener() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.expect("a free port")
}

async fn start(seed: u64, role: &str, listener: TcpListener, join: &[String], expect: Option<u32>, held: &watch::Sender<bool>) -> Node {
    let door = PeerDoor::new(PeerSecurity::default());
    let rpc = listener.local_addr().unwrap().to_string();
    let answer = {
        let (door, held) = (door.clone(), held.clone());
        move |request: http::Request<hyper::body::Incoming>| {
            let (door, held) = (door.clone(), held.clone());
            async move {
                let path = request.uri().path().to_owned();
                if matches!(&*path, "/peer/v1/metadata/read" | "/peer/v1/metadata/decide") {
                    held.send_replace(false);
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

fn lines(devices: usize, fields: &str) -> String {
    (0..devices).map(|device| format!("cpu,device_id=d{device} {fields} 1\n")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_line_that_fits_since_a_drop_is_stored() {
    let two = Two::start().await;
    two.ingest.stored("/write?db=d", &lines(1, "v=1.5")).await;
    two.hold_news().await;
    two.storage.cluster.drop_table("d", "cpu").await.unwrap();
    two.ingest.stored("/write?db=d", &lines(1, "v=1i")).await;
    two.hold_news().await;
    two.storage.cluster.drop_database("d").await.unwrap();
    two.ingest.stored("/write?db=d", &lines(1, "v=true")).await;
    assert_eq!(two.storage.rows("d", "cpu").await, ["1970-01-01T00:00:00.000000001 d0 true"]);
    let answer = two.ingest.write("/write?db=d", &lines(1, "v=1i")).await;
    assert_eq!(answer.status, 400, "{}", answer.text());
}

/// Such a series is routed by all its tags, by their places; and the shard that it then belongs to may have had its part of the request.
#[tokio::test(flavor = "multi_thread")]
async fn a_line_without_the_routing_tag_is_stored_where_its_table_is_made_anew() {
    let two = Two::start().await;
    let others = lines(20, "v=1");
    for host in 0..24 {
        let line = format!("t{host},host=h{host} v=1 1\n");
        two.ingest.stored("/write?db=d", &format!("t{host},old=1 v=1 1\n{others}")).await;
        two.ingest.stored("/write?db=d", &line).await;
        two.hold_news().await;
        two.storage.cluster.drop_table("d", &format!("t{host}")).await.unwrap();
        let key: &[&str] = if host % 2 == 0 { &["Idempotency-Key: k"] } else { &[] };
        let answer = two.ingest.send("POST /write?db=d", key, format!("{line}{others}").as_bytes()).await;
        assert_eq!(answer.status, 204, "{}", answer.text());
        assert_eq!(two.storage.rows("d", &format!("t{host}")).await.len(), 1, "host {host}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_row_is_left_out_where_a_database_is_made_anew_while_a_shard_is_split() {
    const DEVICES: usize = 60;
    let two = Two::start().await;
    two.ingest.stored("/write?db=d", &lines(DEVICES, "v=1")).await;
    two.hold_news().await;
    let storage = &two.storage.cluster;
    storage.drop_database("d").await.unwrap();
    storage.create_database("d", None, None).await.unwrap();
    let child = storage.split(ShardId(1), None).await.unwrap();
    let is_split = async {
        while !storage.moves().iter().any(|m| m.child == Some(child) && m.state == MoveState::Done) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, is_split).await.expect("the split ends");
    two.ingest.stored("/write?db=d", &lines(DEVICES, "v=2,new=1")).await;
    assert_eq!(two.storage.rows("d", "cpu").await.len(), DEVICES);
}
