//! Tests that no line is lost or wrongly rejected when the ingest node has stale metadata.

use super::node::two_nodes::TwoNodeCluster;

fn lines(devices: usize, fields: &str) -> String {
    (0..devices)
        .map(|device| format!("cpu,device_id=d{device} {fields} 1\n"))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn line_is_stored_after_conflicting_table_is_dropped() {
    let nodes = TwoNodeCluster::start().await;
    nodes
        .ingest
        .write_ok("/write?db=d", &lines(1, "v=1.5"))
        .await;

    nodes.pause_metadata_updates().await;
    nodes
        .storage
        .cluster
        .catalog_service()
        .drop_table("d", "cpu", cluster::Removal::AfterUndoWindow)
        .await
        .unwrap();
    nodes
        .ingest
        .write_ok("/write?db=d", &lines(1, "v=\"on\""))
        .await;

    nodes.pause_metadata_updates().await;
    nodes
        .storage
        .cluster
        .catalog_service()
        .drop_database("d", cluster::Removal::AfterUndoWindow)
        .await
        .unwrap();
    nodes
        .ingest
        .write_ok("/write?db=d", &lines(1, "v=true"))
        .await;
    assert_eq!(
        nodes.storage.rows("d", "cpu").await,
        ["1970-01-01T00:00:00.000000001 d0 true"]
    );

    let response = nodes.ingest.write("/write?db=d", &lines(1, "v=1i")).await;
    assert_eq!(response.status, 400, "{}", response.text());
}

/// Such a series is routed by all of its tags in position order. After the table is re-created it
/// may map to a shard that has already received its write for this request.
#[tokio::test(flavor = "multi_thread")]
async fn line_without_routing_tag_is_stored_after_table_is_recreated() {
    let nodes = TwoNodeCluster::start().await;
    let others = lines(20, "v=1");
    for host in 0..24 {
        let line = format!("t{host},host=h{host} v=1 1\n");
        nodes
            .ingest
            .write_ok("/write?db=d", &format!("t{host},old=1 v=1 1\n{others}"))
            .await;
        nodes.ingest.write_ok("/write?db=d", &line).await;

        nodes.pause_metadata_updates().await;
        nodes
            .storage
            .cluster
            .catalog_service()
            .drop_table("d", &format!("t{host}"), cluster::Removal::AfterUndoWindow)
            .await
            .unwrap();

        let key: &[&str] = if host % 2 == 0 {
            &["Idempotency-Key: k"]
        } else {
            &[]
        };
        let response = nodes
            .ingest
            .send(
                "POST /write?db=d",
                key,
                format!("{line}{others}").as_bytes(),
            )
            .await;
        assert_eq!(response.status, 204, "{}", response.text());
        assert_eq!(
            nodes.storage.rows("d", &format!("t{host}")).await.len(),
            1,
            "host {host}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_row_is_lost_when_database_is_recreated_during_a_split() {
    const DEVICES: usize = 60;
    let nodes = TwoNodeCluster::start().await;
    nodes
        .ingest
        .write_ok("/write?db=d", &lines(DEVICES, "v=1"))
        .await;
    nodes.pause_metadata_updates().await;
    let storage = &nodes.storage.cluster;
    storage
        .catalog_service()
        .drop_database("d", cluster::Removal::AfterUndoWindow)
        .await
        .unwrap();
    storage
        .catalog_service()
        .create_database("d", None, None)
        .await
        .unwrap();
    nodes.split().await;
    nodes
        .ingest
        .write_ok("/write?db=d", &lines(DEVICES, "v=2,new=1"))
        .await;
    assert_eq!(nodes.storage.rows("d", "cpu").await.len(), DEVICES);
}

/// The renamed tag returns at another position, so series without the routing tag change shards.
#[tokio::test(flavor = "multi_thread")]
async fn lines_go_to_a_new_column_after_the_old_one_is_renamed() {
    const HOSTS: usize = 24;
    let nodes = TwoNodeCluster::start().await;
    let lines = |value: u8| -> String {
        (0..HOSTS)
            .map(|host| format!("t,host=h{host} v={value} 1\n"))
            .collect()
    };
    nodes.ingest.write_ok("/write?db=d", &lines(1)).await;
    nodes.pause_metadata_updates().await;

    let storage = &nodes.storage.cluster;
    let table = storage.catalog().databases["d"].tables["t"].clone();
    let rename = model::TableChange::RenameColumn(table.column("host").unwrap().id, "old".into());
    let service = storage.catalog_service();
    service.alter_table(&table, rename).await.unwrap();

    nodes.ingest.write_ok("/write?db=d", &lines(2)).await;
    assert_eq!(nodes.storage.rows("d", "t").await.len(), 2 * HOSTS);
}
