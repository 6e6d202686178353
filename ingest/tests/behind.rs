//! A node that has not heard yet what another one has decided: no line is lost or refused by that.

mod node;

use node::two::Two;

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
    two.split().await;
    two.ingest.stored("/write?db=d", &lines(DEVICES, "v=2,new=1")).await;
    assert_eq!(two.storage.rows("d", "cpu").await.len(), DEVICES);
}
