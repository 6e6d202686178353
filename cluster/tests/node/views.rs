//! A materialized view whose refresh panics.

use model::time::DAY;
use model::view::{AggregateKind, FieldAggregate, ViewDefinition, ViewOutput};

use super::*;

fn daily_view(name: &str, table: &TableSchema, kind: AggregateKind) -> ViewDefinition {
    let aggregate = FieldAggregate {
        kind,
        field: Some(table.column("celsius").unwrap().id),
        expression: None,
        filter: None,
        tag_filter: None,
        condition: None,
    };
    ViewDefinition {
        name: name.into(),
        interval: "1d".into(),
        zone: None,
        width_ns: DAY,
        retention_ns: None,
        columns: vec![
            ("time".into(), ViewOutput::Bucket),
            ("value".into(), ViewOutput::Aggregate(aggregate)),
        ],
    }
}

#[tokio::test]
async fn panic_in_a_refresh_affects_only_its_view() {
    let disk = FaultInjectionFileSystem::new(1);
    let (node, source) = start_with_table(&disk).await;
    // SQL refuses these digits, which the state asserts.
    let invalid = AggregateKind::ApproxPercentile {
        fraction: 0,
        digits: 99,
    };
    let catalog = node.catalog_service();
    let broken = daily_view("broken", &source, invalid);
    catalog.create_view(&source, broken).await.unwrap();
    let intact = daily_view("intact", &source, AggregateKind::Max);
    let intact = catalog.create_view(&source, intact).await.unwrap();

    let source = table(&node);
    for sequence in 1..=2 {
        let write = shard_write(&source, sequence, "d", &[(sequence as i64, 1.0)]);
        node.router().write(SHARD, write).await.unwrap();
        node.maintenance_service().flush(None).await.unwrap();
        node.maintenance_service().compact(None).await.unwrap();
    }

    let (shards, health) = node.status_service().cluster_health().await;
    assert_eq!(shards[0].stopped, None);
    let failed = &health.failed_views[DATABASE];
    assert_eq!(Vec::from_iter(failed.keys()), ["broken"]);
    assert!(failed["broken"].contains("panicked"), "{failed:?}");

    let files = node.status_service().files();
    let mut tables = Vec::from_iter(files.iter().map(|(_, file)| file.table));
    tables.sort();
    assert_eq!(tables, [source.id, intact]);
    assert_eq!(read_rows(&node, &source).await.len(), 2);
}
