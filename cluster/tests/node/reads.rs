//! A read view contains every write that was acknowledged before the read started.

use futures::future::join_all;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_view_contains_all_previously_acknowledged_writes() {
    let disk = FaultInjectionFileSystem::new(1);
    let (node, table) = start_with_table(&disk).await;
    let writers: Vec<_> = (0..8)
        .map(|writer| {
            let node = node.clone();
            let table = table.clone();
            tokio::spawn(async move {
                let device = format!("d{writer}");
                for i in 0..60 {
                    node.router()
                        .write(
                            SHARD,
                            shard_write(
                                &table,
                                writer * 1_000 + i,
                                &device,
                                &[(i as i64, i as f64)],
                            ),
                        )
                        .await
                        .unwrap();
                    let visible = read_rows(&node, &table).await;
                    let own_rows = visible.keys().filter(|(d, _)| *d == device).count() as u64;
                    assert_eq!(own_rows, i + 1, "{device} does not see its own write");
                }
            })
        })
        .collect();
    // Concurrent flushes and compactions must not affect the result.
    for _ in 0..5 {
        node.maintenance_service().flush(None).await.unwrap();
        node.maintenance_service().compact(None).await.unwrap();
    }
    for writer in join_all(writers).await {
        writer.unwrap();
    }
    assert_eq!(read_rows(&node, &table).await.len(), 480);
}

/// Each flush adds a file while the previous one is being compacted with all the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_compaction_terminates_under_continuous_writes() {
    const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);
    let disk = FaultInjectionFileSystem::new(4);
    let (node, table) = start_with_table(&disk).await;
    let points: Vec<(i64, f64)> = (0..100_000).map(|i| (i, i as f64)).collect();
    node.router()
        .write(SHARD, shard_write(&table, 1, "d", &points))
        .await
        .unwrap();

    let flushing = tokio::spawn({
        let node = node.clone();
        let table = table.clone();
        async move {
            for i in 2.. {
                node.router()
                    .write(
                        SHARD,
                        shard_write(&table, i, "busy", &[(i as i64, i as f64)]),
                    )
                    .await
                    .unwrap();
                node.maintenance_service().flush(None).await.unwrap();
            }
        }
    });

    tokio::time::timeout(TIMEOUT, node.maintenance_service().compact(None))
        .await
        .expect("compaction terminates")
        .unwrap();
    assert!(!flushing.is_finished());
    flushing.abort();

    let original_rows = read_rows(&node, &table)
        .await
        .into_keys()
        .filter(|(device, _)| device == "d")
        .count();
    assert_eq!(original_rows, points.len());
}

#[tokio::test]
async fn read_view_is_immutable() {
    let disk = FaultInjectionFileSystem::new(2);
    let (node, table) = start_with_table(&disk).await;
    node.router()
        .write(SHARD, shard_write(&table, 1, "d", &[(1, 1.0)]))
        .await
        .unwrap();
    let view = node.router().read(SHARD).await.unwrap();
    node.router()
        .write(SHARD, shard_write(&table, 2, "d", &[(1, 10.0), (2, 2.0)]))
        .await
        .unwrap();
    node.maintenance_service().flush(None).await.unwrap();
    node.maintenance_service().compact(None).await.unwrap();
    let request = ScanRequest {
        table: table.clone(),
        projection: Vec::new(),
        times: i64::MIN..=i64::MAX,
        tags: Vec::new(),
        fields: Vec::new(),
        batch_rows: 100,
        cancelled: Arc::default(),
        starts: None,
        key_range: None,
        predicates: Vec::new(),
        page_cache: None,
    };
    let count: usize = view
        .scan(&request)
        .unwrap()
        .map(|batch| batch.unwrap().num_rows())
        .sum();
    assert_eq!(count, 1);
}

/// This also holds after a crash during the write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunked_write_is_atomic() {
    let disk = FaultInjectionFileSystem::new(3);
    let (node, table) = start_with_table(&disk).await;
    let points: Vec<(i64, f64)> = (0..400_000).map(|i| (i, i as f64)).collect();

    let request = ScanRequest {
        table: table.clone(),
        projection: Vec::new(),
        times: i64::MIN..=i64::MAX,
        tags: Vec::new(),
        fields: Vec::new(),
        batch_rows: 100_000,
        cancelled: Arc::default(),
        starts: None,
        key_range: None,
        predicates: Vec::new(),
        page_cache: None,
    };
    let count = |view: storage::ReadView| {
        view.scan(&request)
            .unwrap()
            .map(|batch| batch.unwrap().num_rows())
            .sum::<usize>()
    };

    let writing = tokio::spawn({
        let node = node.clone();
        let large = shard_write(&table, 1, "d", &points);
        async move {
            node.router()
                .write(SHARD, large)
                .await
                .unwrap()
                .outcome()
                .clone()
        }
    });

    // Each drop would abort a chunked write whose chunks it interrupted.
    let dropping = tokio::spawn({
        let node = node.clone();
        async move {
            loop {
                let column = NewColumn {
                    name: "x".into(),
                    field: Some(ColumnType::F64),
                };
                node.catalog_service()
                    .add_columns(DATABASE, vec![("other".into(), vec![column])])
                    .await
                    .unwrap();
                node.catalog_service()
                    .drop_table(DATABASE, "other", cluster::Removal::Immediate)
                    .await
                    .unwrap();
            }
        }
    });

    let mut crash_images = Vec::new();
    while !writing.is_finished() {
        let visible = count(node.router().read(SHARD).await.unwrap());
        assert!(visible == 0 || visible == points.len(), "{visible} rows");
        if crash_images.len() < 8 {
            crash_images.push(disk.kill());
        }
    }
    dropping.abort();

    assert_eq!(
        writing.await.unwrap(),
        cluster::ApplyOutcome::Stored {
            rows: points.len() as u32
        }
    );
    assert_eq!(
        count(node.router().read(SHARD).await.unwrap()),
        points.len()
    );

    for disk in crash_images {
        let visible = count(start(&disk).await.router().read(SHARD).await.unwrap());
        assert!(
            visible == 0 || visible == points.len(),
            "{visible} rows after a kill"
        );
    }
}
