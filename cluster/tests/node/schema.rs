//! Metadata changes (databases, schemas, retention and tokens) and their durability.

use cluster::{Error, Permission, Token, TokenHash};
use model::schema::SchemaError;
use model::time::DAY;
use model::{ColumnKind, ErrorKind, Timestamp};

use super::*;

fn field(name: &str, kind: ColumnType) -> NewColumn {
    NewColumn {
        name: name.into(),
        field: Some(kind),
    }
}

#[tokio::test]
async fn concurrent_conflicting_column_types_have_one_winner() {
    let disk = FaultInjectionFileSystem::new(1);
    let node = start(&disk).await;
    node.catalog_service()
        .create_database(DATABASE, None, None)
        .await
        .unwrap();

    let add_columns = |kind| {
        node.catalog_service().add_columns(
            DATABASE,
            vec![(
                TABLE.into(),
                vec![field("v", kind), field("w", ColumnType::Bool)],
            )],
        )
    };
    let (a, b) = tokio::join!(add_columns(ColumnType::F64), add_columns(ColumnType::I64));
    let a = a.unwrap();
    let b = b.unwrap();

    let winning_kind = table(&node).column("v").unwrap().kind;
    let (winner, loser) = if winning_kind == ColumnKind::Field(ColumnType::F64) {
        (a, b)
    } else {
        (b, a)
    };
    assert!(winner.rejected.is_empty());
    assert!(
        matches!(&loser.rejected[..], [SchemaError::Conflict { column, .. }] if &**column == "v")
    );
    assert!(
        loser.catalog.database(DATABASE).unwrap().tables[TABLE]
            .column("w")
            .is_some()
    );
}

#[tokio::test]
async fn concurrent_identical_schema_changes_create_one_table() {
    let disk = FaultInjectionFileSystem::new(2);
    let node = start(&disk).await;
    node.catalog_service()
        .create_database(DATABASE, None, None)
        .await
        .unwrap();
    let add_columns = || {
        node.catalog_service().add_columns(
            DATABASE,
            vec![(TABLE.into(), vec![field("v", ColumnType::F64)])],
        )
    };
    let results = futures::future::join_all((0..500).map(|_| add_columns())).await;
    let id = table(&node).id;
    for result in results {
        let result = result.unwrap();
        assert!(result.rejected.is_empty());
        assert_eq!(
            result.catalog.database(DATABASE).unwrap().tables[TABLE].id,
            id
        );
    }
    assert_eq!(table(&node).columns().len(), 1);
}

#[tokio::test]
async fn catalog_survives_restarts_and_log_purging() {
    let disk = FaultInjectionFileSystem::new(3);
    let mut node = start(&disk).await;
    node.catalog_service()
        .create_database(DATABASE, Some("host"), Some(5))
        .await
        .unwrap();

    for round in 0..3 {
        for i in 0..700 {
            let name = format!("c{}", (round * 700 + i) % 990);
            let table = format!("t{round}");
            node.catalog_service()
                .add_columns(
                    DATABASE,
                    vec![(table.as_str().into(), vec![field(&name, ColumnType::F64)])],
                )
                .await
                .unwrap();
        }

        let before = node.catalog();
        node.shutdown().await;
        node = start(&disk).await;
        assert_eq!(node.catalog(), before);
    }

    let has_snapshot = disk
        .files()
        .into_iter()
        .any(|(path, _)| path.ends_with("meta/snapshot"));
    assert!(has_snapshot, "2,100 entries must trigger a snapshot");
    let database = node.catalog().database(DATABASE).unwrap().clone();
    assert_eq!(
        (&*database.routing_tag, database.retention_ns),
        ("host", Some(5))
    );

    node.shutdown().await;
    let snapshot = PathBuf::from("/data/meta/snapshot");
    disk.remove(&snapshot).unwrap();
    let problems = cluster::check_data_dir(&options(&disk).fs, &options(&disk).data_dir);
    assert!(
        matches!(&problems[..], [(path, message)] if *path == snapshot && message.contains("snapshot is missing")),
        "{problems:?}"
    );

    let Err(error) = Cluster::start(options(&disk)).await else {
        panic!("the node must not start without the purged entries")
    };
    assert!(error.to_string().contains("meta/snapshot"), "{error}");
    assert!(
        disk.files().iter().all(|(path, _)| *path != snapshot),
        "no empty snapshot may be created"
    );
}

#[tokio::test]
async fn unknown_and_reserved_names_are_rejected() {
    let disk = FaultInjectionFileSystem::new(4);
    let node = start(&disk).await;
    let unknown = node
        .catalog_service()
        .add_columns("nowhere", vec![])
        .await
        .unwrap_err();
    assert_eq!(unknown.to_string(), "database not found: \"nowhere\"");

    for name in ["system", "information_schema"] {
        let rejection = node
            .catalog_service()
            .create_database(name, None, None)
            .await
            .unwrap_err();
        assert!(matches!(
            rejection,
            Error::Schema(SchemaError::InvalidName { .. })
        ));
        assert_eq!(rejection.kind(), ErrorKind::InvalidRequest);
    }

    node.catalog_service()
        .create_database(DATABASE, None, None)
        .await
        .unwrap();
    let other = node
        .catalog_service()
        .create_database(DATABASE, Some("host"), None)
        .await
        .unwrap_err();
    assert!(matches!(other, Error::DatabaseExists { .. }));

    assert!(matches!(
        node.catalog_service()
            .drop_table(DATABASE, "none", cluster::Removal::Immediate)
            .await,
        Err(Error::TableNotFound { .. })
    ));
    assert!(matches!(
        node.catalog_service()
            .drop_database("none", cluster::Removal::Immediate)
            .await,
        Err(Error::DatabaseNotFound { .. })
    ));
}

#[tokio::test]
async fn recreated_table_has_no_rows_of_the_dropped_one() {
    let disk = FaultInjectionFileSystem::new(5);
    let (node, old) = start_with_table(&disk).await;
    node.router()
        .write(SHARD, shard_write(&old, 1, "d", &[(1, 1.0)]))
        .await
        .unwrap();
    node.maintenance_service().flush(None).await.unwrap();
    node.router()
        .write(SHARD, shard_write(&old, 2, "d", &[(2, 2.0)]))
        .await
        .unwrap();

    node.catalog_service()
        .drop_table(DATABASE, TABLE, cluster::Removal::Immediate)
        .await
        .unwrap();
    // A writer with a stale schema is notified, and no rows are stored that no query could return.
    assert_eq!(
        node.router()
            .write(SHARD, shard_write(&old, 3, "d", &[(3, 3.0)]))
            .await
            .unwrap()
            .outcome(),
        &cluster::ApplyOutcome::TableDropped
    );
    assert!(node.catalog().database(DATABASE).unwrap().tables.is_empty());

    let request = ScanRequest {
        table: old.clone(),
        projection: Vec::new(),
        times: i64::MIN..=i64::MAX,
        tags: Vec::new(),
        fields: Vec::new(),
        batch_rows: 1,
        cancelled: Arc::default(),
        starts: None,
        key_range: None,
        predicates: Vec::new(),
        page_cache: None,
    };
    let rejection = node
        .router()
        .read(SHARD)
        .await
        .unwrap()
        .scan(&request)
        .err();
    assert!(
        matches!(
            rejection,
            Some(storage::Error::StaleSchema { newest: None, .. })
        ),
        "{rejection:?}"
    );

    let columns = vec![
        NewColumn {
            name: "device_id".into(),
            field: None,
        },
        field("celsius", ColumnType::F64),
    ];
    node.catalog_service()
        .add_columns(DATABASE, vec![(TABLE.into(), columns)])
        .await
        .unwrap();

    let new = table(&node);
    assert_ne!(new.id, old.id);
    assert!(read_rows(&node, &new).await.is_empty());
    node.shutdown().await;
    assert!(read_rows(&*start(&disk).await, &new).await.is_empty());
}

/// Each entry is synced before the next is proposed, and flushes are blocked in the meantime.
#[tokio::test]
async fn dropping_a_database_does_not_take_one_entry_per_table() {
    const TABLES: usize = 100;
    let disk = FaultInjectionFileSystem::new(7);
    let node = start(&disk).await;
    node.catalog_service()
        .create_database(DATABASE, None, None)
        .await
        .unwrap();

    let columns = vec![
        NewColumn {
            name: "device_id".into(),
            field: None,
        },
        field("celsius", ColumnType::F64),
    ];
    let new: Vec<(Arc<str>, Vec<NewColumn>)> = (0..TABLES)
        .map(|i| (format!("t{i}").into(), columns.clone()))
        .collect();
    node.catalog_service()
        .add_columns(DATABASE, new)
        .await
        .unwrap();

    let tables: Vec<Arc<TableSchema>> = node
        .catalog()
        .database(DATABASE)
        .unwrap()
        .tables
        .values()
        .cloned()
        .collect();
    let write_to_all_tables = |sequence: u64| {
        let write_for =
            |table: &Arc<TableSchema>| shard_write(table, sequence, "d", &[(sequence as i64, 1.0)]);
        ShardWrite {
            batches: tables
                .iter()
                .flat_map(|table| write_for(table).batches)
                .collect(),
            ..write_for(&tables[0])
        }
    };

    node.router()
        .write(SHARD, write_to_all_tables(1))
        .await
        .unwrap();
    node.maintenance_service().flush(None).await.unwrap();
    node.router()
        .write(SHARD, write_to_all_tables(2))
        .await
        .unwrap();
    let before = node.status_service().shard_status().remove(0);
    assert_eq!(
        (before.rows_in_memory, node.status_service().files().len()),
        (TABLES as u64, TABLES)
    );

    node.catalog_service()
        .drop_database(DATABASE, cluster::Removal::Immediate)
        .await
        .unwrap();
    let after = node.status_service().shard_status().remove(0);
    assert_eq!(
        (after.rows_in_memory, node.status_service().files().len()),
        (0, 0)
    );
    // The shard's maintenance task may have proposed the same drop concurrently.
    let entries = after.applied.unwrap().0 - before.applied.unwrap().0;
    assert!(entries < TABLES as u64 / 10, "{entries} entries");
}

#[tokio::test]
async fn retention_applies_immediately_and_survives_a_clock_regression() {
    let disk = FaultInjectionFileSystem::new(6);
    let (node, schema) = start_with_table(&disk).await;
    let hour = 3_600_000_000_000;
    node.router()
        .write(
            SHARD,
            shard_write(&schema, 1, "d", &[(-2 * hour, 1.0), (0, 2.0)]),
        )
        .await
        .unwrap();
    let database = node.catalog().database(DATABASE).unwrap().clone();
    assert_eq!(node.metadata().retention_cutoff(&database), None);
    node.catalog_service()
        .set_retention(DATABASE, Some(hour), cluster::Removal::Immediate)
        .await
        .unwrap();
    let cutoff = node.metadata().retention_cutoff(&database).unwrap();
    assert!((NOW.0 - hour..NOW.0).contains(&cutoff.0));
    assert_eq!(
        read_rows(&node, &schema).await,
        Rows::from([row("d", 0, 2.0)])
    );
    node.shutdown().await;
    let mut earlier = options(&disk);
    earlier.clock = Arc::new(move || Timestamp(NOW.0 - 100 * hour));
    let node = Cluster::start(earlier).await.unwrap();
    assert_eq!(node.metadata().retention_cutoff(&database), Some(cutoff));
    assert_eq!(
        read_rows(&node, &schema).await,
        Rows::from([row("d", 0, 2.0)])
    );
}

#[tokio::test]
async fn tokens_can_be_created_and_revoked_and_survive_a_restart() {
    let disk = FaultInjectionFileSystem::new(6);
    let mut node = start(&disk).await;
    assert!(!node.token_service().has_tokens());

    let root = Token::admin(
        "root",
        TokenHash::from_secret("secret of root"),
        Timestamp(7),
    );
    let device = Token {
        permissions: vec![Permission::Write],
        ..Token::admin(
            "device",
            TokenHash::from_secret("secret of device"),
            Timestamp(8),
        )
    };

    node.token_service()
        .create_token(root.clone())
        .await
        .unwrap();
    node.token_service()
        .create_token(device.clone())
        .await
        .unwrap();

    for name in ["", "a\nb", &"x".repeat(256)] {
        let bad = Token {
            name: name.into(),
            ..device.clone()
        };
        assert!(
            matches!(
                node.token_service().create_token(bad).await,
                Err(Error::InvalidTokenName)
            ),
            "{name:?}"
        );
    }

    node.shutdown().await;
    node = start(&disk).await;
    assert!(node.token_service().has_tokens());
    assert_eq!(
        *node
            .token_service()
            .authorize(&TokenHash::from_secret("secret of device"))
            .unwrap(),
        device
    );
    assert!(
        node.token_service()
            .authorize(&TokenHash::from_secret("secret of dev"))
            .is_none()
    );

    node.token_service().revoke_token("device").await.unwrap();
    assert!(
        node.token_service()
            .authorize(&TokenHash::from_secret("secret of device"))
            .is_none()
    );
    assert!(matches!(
        node.token_service().revoke_token("device").await,
        Err(Error::TokenNotFound { .. })
    ));
    assert!(matches!(
        node.token_service().revoke_token("root").await,
        Err(Error::AdminTokenRequired)
    ));

    node.token_service()
        .reset_token(Token {
            hash: TokenHash::from_secret("new"),
            ..root
        })
        .await
        .unwrap();
    assert!(
        node.token_service()
            .authorize(&TokenHash::from_secret("secret of root"))
            .is_none()
    );
    assert_eq!(
        &*node
            .token_service()
            .authorize(&TokenHash::from_secret("new"))
            .unwrap()
            .name,
        "root"
    );
}

#[tokio::test]
async fn creating_a_database_advances_only_its_own_retention_cutoff() {
    let seconds = std::sync::atomic::AtomicI64::new(0);
    let clock = Arc::new(move || {
        Timestamp(
            NOW.0 + seconds.fetch_add(1, std::sync::atomic::Ordering::Relaxed) * 1_000_000_000,
        )
    });
    let node = Cluster::start(ClusterOptions {
        clock,
        ..options(&FaultInjectionFileSystem::new(9))
    })
    .await
    .unwrap();
    let first = node
        .catalog_service()
        .create_database("first", None, Some(DAY))
        .await
        .unwrap();
    let before = node.metadata().retention_cutoff(&first).unwrap();
    let second = node
        .catalog_service()
        .create_database("second", None, Some(DAY))
        .await
        .unwrap();
    assert!(node.metadata().retention_cutoff(&second) > Some(before));
    assert_eq!(node.metadata().retention_cutoff(&first), Some(before));
}

#[tokio::test]
async fn first_alteration_of_a_column_is_final_and_durable() {
    use model::schema::{Alteration, ColumnChange, LargeValue};

    let disk = FaultInjectionFileSystem::new(47);
    let (node, _) = start_with_table(&disk).await;
    let service = node.catalog_service();
    let columns = vec![field("a", ColumnType::I64), field("b", ColumnType::U64)];
    service
        .add_columns(DATABASE, vec![(TABLE.into(), columns)])
        .await
        .unwrap();

    let large = Alteration::RecordLargeValue(u64::MAX.into());
    for (column, alteration) in [
        ("a", Alteration::WidenToFloat),
        ("a", large.clone()),
        ("b", large),
        ("b", Alteration::WidenToFloat),
    ] {
        let change = ColumnChange {
            table: TABLE.into(),
            column: column.into(),
            alteration,
        };
        service.alter_columns(DATABASE, &[change]).await.unwrap();
    }

    let killed = disk.kill();
    drop(node);
    let table = table(&*start(&killed).await);
    let state = |name: &str| {
        table
            .column(name)
            .map(|column| (column.kind, column.large_value))
    };
    assert_eq!(state("a"), Some((ColumnKind::Field(ColumnType::F64), None)));
    assert_eq!(
        state("b"),
        Some((
            ColumnKind::Field(ColumnType::U64),
            Some(LargeValue::Recorded(u64::MAX.into()))
        ))
    );
}
