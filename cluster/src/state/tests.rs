use model::schema::{
    DEFAULT_ROUTING_TAG, MAX_DATABASES, MAX_SCHEMA_BYTES, MAX_TABLES_PER_DATABASE, NewColumn,
    SchemaError,
};
use model::{ColumnType, Epoch, TableId, TableSchema};

use super::*;
use crate::auth::{Permission, TokenHash};

fn bootstrap(cluster: u128, shards: u32) -> Command {
    Command::Bootstrap {
        version: crate::ClusterVersion::LATEST,
        cluster,
        shards: ShardMap::even(shards),
        replication: 1,
        nodes: Vec::new(),
    }
}

fn create(state: &mut ClusterState, name: &str) -> CommandResult {
    state.apply(&Command::CreateDatabase {
        name: name.into(),
        routing_tag: None,
        retention_ns: None,
    })
}

fn add(
    state: &mut ClusterState,
    table: &str,
    columns: &[(&str, Option<ColumnType>)],
) -> CommandResult {
    let columns = columns
        .iter()
        .map(|(name, field)| NewColumn {
            name: (*name).into(),
            field: *field,
        })
        .collect();
    state.apply(&Command::AddColumns {
        database: "d".into(),
        column_limit: 1_000,
        tables: vec![(table.into(), columns)],
    })
}

fn rejected(result: CommandResult) -> Vec<SchemaError> {
    match result {
        CommandResult::ColumnsAdded { rejected } => rejected,
        other => panic!("{other:?}"),
    }
}

#[test]
fn first_type_wins_and_columns_next_to_a_conflict_need_a_retry() {
    let mut state = ClusterState::default();
    assert_eq!(create(&mut state, "d"), CommandResult::Done);
    assert!(rejected(add(&mut state, "t", &[("v", Some(ColumnType::F64))])).is_empty());
    let errors = rejected(add(
        &mut state,
        "t",
        &[("v", Some(ColumnType::I64)), ("w", Some(ColumnType::I64))],
    ));
    assert_eq!(errors.len(), 1);
    assert_eq!(
        errors[0].to_string(),
        "column 'v' of table 't' is type float, not integer"
    );
    let has_w = |state: &ClusterState| {
        state.catalog.databases["d"].tables["t"]
            .column("w")
            .is_some()
    };
    assert!(!has_w(&state), "the line with the conflict is rejected");
    assert!(rejected(add(&mut state, "t", &[("w", Some(ColumnType::I64))])).is_empty());
    assert!(has_w(&state));
}

#[test]
fn command_of_another_format_is_rejected() {
    assert_eq!(Command::decode(b"\x02[]").unwrap(), []);
    for entry in [b"\x01[]", b"\x03[]"] {
        let error = Command::decode(entry).unwrap_err().to_string();
        assert!(error.contains("--data-dir"), "{error}");
    }
}

#[test]
fn adding_existing_columns_is_a_no_op() {
    let mut state = ClusterState::default();
    create(&mut state, "d");
    add(
        &mut state,
        "t",
        &[("device_id", None), ("v", Some(ColumnType::F64))],
    );
    let before = state.clone();
    assert!(
        rejected(add(
            &mut state,
            "t",
            &[("device_id", None), ("v", Some(ColumnType::F64))]
        ))
        .is_empty()
    );
    assert_eq!(state, before);
}

#[test]
fn ids_are_never_reused() {
    let mut state = ClusterState::default();
    create(&mut state, "d");
    add(&mut state, "t", &[("v", Some(ColumnType::F64))]);
    let database = state.catalog.databases["d"].id;
    let table = state.catalog.databases["d"].tables["t"].id;
    let dropped = state.apply(&Command::DropDatabase {
        name: "d".into(),
        window: None,
        request_id: 7,
    });
    assert_eq!(
        dropped,
        CommandResult::Dropped {
            id: None,
            tables: vec![table]
        }
    );
    create(&mut state, "d");
    add(&mut state, "t", &[("v", Some(ColumnType::F64))]);
    assert_ne!(state.catalog.databases["d"].id, database);
    assert_ne!(state.catalog.databases["d"].tables["t"].id, table);
}

#[test]
fn table_without_valid_columns_is_not_created() {
    let mut state = ClusterState::default();
    create(&mut state, "d");
    assert_eq!(
        rejected(add(&mut state, "t", &[("time", Some(ColumnType::F64))])).len(),
        1
    );
    assert!(state.catalog.databases["d"].tables.is_empty());
}

#[test]
fn invalid_and_reserved_names_are_rejected() {
    let mut state = ClusterState::default();
    for bad in ["system", "information_schema", "", "a\nb"] {
        assert!(
            matches!(
                create(&mut state, bad),
                CommandResult::Schema(SchemaError::InvalidName { .. })
            ),
            "{bad:?}"
        );
    }

    let tag = Command::CreateDatabase {
        name: "d".into(),
        routing_tag: Some("time".into()),
        retention_ns: None,
    };
    assert!(matches!(state.apply(&tag), CommandResult::Schema(_)));

    create(&mut state, "d");
    assert_eq!(
        rejected(add(&mut state, "a\u{1}b", &[("v", None)])).len(),
        1
    );

    assert_eq!(
        state.apply(&Command::DropDatabase {
            name: "none".into(),
            window: None,
            request_id: 8
        }),
        CommandResult::DatabaseNotFound
    );
    let drop = Command::DropTable {
        database: "d".into(),
        table: "none".into(),
        window: None,
        request_id: 9,
    };
    assert_eq!(state.apply(&drop), CommandResult::TableNotFound);
}

#[test]
fn table_limit_is_enforced() {
    let mut state = ClusterState::default();
    create(&mut state, "d");
    let column = vec![NewColumn {
        name: "v".into(),
        field: Some(ColumnType::F64),
    }];
    let tables = (0..=MAX_TABLES_PER_DATABASE)
        .map(|i| (Arc::from(format!("t{i}")), column.clone()))
        .collect();
    let many = state.apply(&Command::AddColumns {
        database: "d".into(),
        column_limit: 1_000,
        tables,
    });
    let rejected = rejected(many);
    assert_eq!(rejected.len(), 1);
    assert!(matches!(rejected[0], SchemaError::TooManyTables { .. }));
    assert_eq!(
        state.catalog.databases["d"].tables.len(),
        MAX_TABLES_PER_DATABASE
    );
}

#[test]
fn schema_size_limit_is_enforced() {
    let mut state = ClusterState::default();
    create(&mut state, "d");

    for name in ["", &"\"".repeat(251)] {
        let names: Vec<String> = (0..1_000).map(|i| format!("{i:04}{name}")).collect();
        let columns: Vec<(&str, Option<ColumnType>)> =
            names.iter().map(|name| (name.as_str(), None)).collect();
        assert_eq!(rejected(add(&mut state, &format!("t{name}"), &columns)), []);
        let json = serde_json::to_vec(&state.catalog).unwrap();
        assert!(
            json.len() <= 2 * state.schema_bytes,
            "{} bytes count as {}",
            json.len(),
            state.schema_bytes
        );
    }

    let new: &[_] = &[("v", Some(ColumnType::F64))];
    // Pretend that other tables have used up the limit.
    state.schema_bytes += MAX_SCHEMA_BYTES;
    assert_eq!(
        rejected(add(&mut state, "new", new))[0].to_string(),
        "the tables and columns of all databases would take more than 100663296 bytes (limit \
         max_schema_bytes, fixed); tables in system.dropped count until they are purged"
    );
    assert_eq!(
        rejected(add(&mut state, "t", &[("0007", None)])),
        [],
        "the column already exists"
    );

    state.schema_bytes -= MAX_SCHEMA_BYTES;
    assert_eq!(rejected(add(&mut state, "new", new)), []);

    state.apply(&Command::DropTable {
        database: "d".into(),
        table: "t".into(),
        window: None,
        request_id: 1,
    });
    assert_eq!(
        state.clone().after_load(),
        state,
        "the incremental size must equal the recomputed size"
    );

    state.apply(&Command::DropDatabase {
        name: "d".into(),
        window: None,
        request_id: 2,
    });
    assert_eq!(state.schema_bytes, 0);
}

#[test]
fn database_limit_is_enforced() {
    let mut state = ClusterState::default();
    for i in 0..MAX_DATABASES {
        assert_eq!(create(&mut state, &format!("d{i}")), CommandResult::Done);
    }
    let CommandResult::Schema(error) = create(&mut state, "one more") else {
        panic!("one more")
    };
    assert_eq!(
        error.to_string(),
        "there would be more than 10000 databases (limit max_databases, fixed)"
    );
    assert_eq!(create(&mut state, "d7"), CommandResult::Done);
    state.apply(&Command::DropDatabase {
        name: "d7".into(),
        window: None,
        request_id: 1,
    });
    assert_eq!(create(&mut state, "one more"), CommandResult::Done);
}

#[test]
fn table_lookup_by_id_is_current_after_every_command() {
    let mut state = ClusterState::default();
    create(&mut state, "d");
    let v: &[_] = &[("v", Some(ColumnType::F64))];

    let names = |state: &ClusterState| {
        [1, 2, 3].map(|id| {
            state
                .catalog
                .table(TableId(id))
                .map(|(_, table)| table.name.to_string())
        })
    };

    let expect = |state: &ClusterState, expected: [Option<&str>; 3]| {
        let saved = serde_json::to_vec(&state.catalog).unwrap();
        let decoded = ClusterState {
            catalog: serde_json::from_slice(&saved).unwrap(),
            ..state.clone()
        };
        for state in [state, &state.clone(), &decoded] {
            assert_eq!(names(state), expected.map(|name| name.map(str::to_owned)));
        }
    };

    add(&mut state, "a", v);
    expect(&state, [Some("a"), None, None]);
    add(&mut state, "b", v);
    expect(&state, [Some("a"), Some("b"), None]);

    state.apply(&Command::DropTable {
        database: "d".into(),
        table: "a".into(),
        window: None,
        request_id: 1,
    });
    add(&mut state, "a", v);
    expect(&state, [None, Some("b"), Some("a")]);

    state.apply(&Command::DropDatabase {
        name: "d".into(),
        window: None,
        request_id: 2,
    });
    expect(&state, [None, None, None]);
}

#[test]
fn routing_tag_cannot_change() {
    let mut state = ClusterState::default();
    create(&mut state, "d");
    let other = Command::CreateDatabase {
        name: "d".into(),
        routing_tag: Some("host".into()),
        retention_ns: None,
    };
    assert_eq!(
        state.apply(&other),
        CommandResult::DatabaseExists {
            routing_tag: DEFAULT_ROUTING_TAG.into()
        }
    );
    assert_eq!(create(&mut state, "d"), CommandResult::Done);
}

fn token(name: &str, permission: Permission) -> Token {
    let token = Token::admin(name, TokenHash::from_secret(name), Timestamp(1));
    Token {
        permissions: vec![permission],
        ..token
    }
}

#[test]
fn last_admin_token_is_protected_and_token_count_is_limited() {
    let mut state = ClusterState::default();
    let create = |state: &mut ClusterState, token: &Token| {
        state.apply(&Command::CreateToken {
            token: token.clone(),
        })
    };
    let revoke = |state: &mut ClusterState, name: &str| {
        state.apply(&Command::RevokeToken { name: name.into() })
    };

    let root = token("root", Permission::Admin);
    let device = token("device", Permission::Write);
    assert_eq!(create(&mut state, &root), CommandResult::Done);
    assert_eq!(create(&mut state, &device), CommandResult::Done);
    assert_eq!(create(&mut state, &device), CommandResult::Done);
    assert_eq!(
        create(&mut state, &token("root", Permission::Read)),
        CommandResult::TokenExists
    );

    assert_eq!(revoke(&mut state, "root"), CommandResult::LastAdminToken);
    assert_eq!(revoke(&mut state, "device"), CommandResult::Done);
    assert_eq!(revoke(&mut state, "device"), CommandResult::Done);
    assert_eq!(revoke(&mut state, "root"), CommandResult::LastAdminToken);

    let replacement = Token {
        hash: TokenHash::from_secret("new"),
        ..root
    };
    assert_eq!(
        state.apply(&Command::ResetToken {
            token: replacement.clone()
        }),
        CommandResult::Done
    );
    assert_eq!(*state.tokens["root"], replacement);

    for index in state.tokens.len()..MAX_TOKENS {
        assert_eq!(
            create(&mut state, &token(&index.to_string(), Permission::Read)),
            CommandResult::Done
        );
    }
    assert_eq!(create(&mut state, &device), CommandResult::TooManyTokens);
}

#[test]
fn snapshot_with_a_missing_field_is_rejected() {
    let mut saved = serde_json::to_value(ClusterState::default()).unwrap();
    saved.as_object_mut().unwrap().remove("tokens");
    assert!(serde_json::from_value::<ClusterState>(saved).is_err());
}

#[test]
fn second_concurrent_drain_fails_its_precondition() {
    let mut state = ClusterState::default();
    for id in 1..=2 {
        state.apply(&Command::Register(NodeInfo::for_test(id)));
    }
    let mut drain = |node, expected_draining: &[NodeId]| {
        state.apply(&Command::SetNodeState {
            node,
            state: NodeState::Draining,
            expected_draining: Some(expected_draining.to_vec()),
        })
    };
    let [a, b] = [NodeId(1), NodeId(2)];
    assert_eq!(
        [drain(a, &[]), drain(a, &[]), drain(b, &[]), drain(b, &[a])],
        [
            CommandResult::Done,
            CommandResult::Done,
            CommandResult::PreconditionFailed,
            CommandResult::Done
        ]
    );
}

#[test]
fn removed_node_cannot_register_again() {
    let node = |id, name: &str| NodeInfo {
        name: name.to_owned(),
        ..NodeInfo::for_test(id)
    };
    let mut state = ClusterState::default();
    state.apply(&Command::Register(node(1, "a")));
    state.apply(&Command::Register(node(2, "a")));
    state.apply(&Command::RemoveNode { node: NodeId(1) });

    assert_eq!(
        state.apply(&Command::Register(node(1, "a"))),
        CommandResult::PreconditionFailed
    );
    assert_eq!(
        (
            state.nodes[&NodeId(2)].state,
            state.nodes[&NodeId(2)].is_removed
        ),
        (NodeState::Active, false)
    );
}

#[test]
fn cluster_is_bootstrapped_once() {
    let mut state = ClusterState::default();
    state.apply(&bootstrap(1, 2));
    state.apply(&bootstrap(2, 5));
    assert_eq!(state.cluster, Some(1));
    assert_eq!(state.shards.as_ref().unwrap().ranges.len(), 2);
    assert_eq!(state.shards.unwrap().epoch, Epoch(1));
}

#[test]
fn shard_map_changes_when_the_split_completes() {
    let mut state = ClusterState::default();
    state.apply(&bootstrap(1, 2));
    let range = state.shards.as_ref().unwrap().ranges[1].clone();
    let at = range.start + 10;
    let split = |at, version| Command::StartSplit {
        shard: ShardId(1),
        at,
        version: Epoch(version),
        requested_at: Timestamp(5),
    };

    for invalid in [split(range.start, 1), split(at, 2)] {
        assert_eq!(state.apply(&invalid), CommandResult::PreconditionFailed);
    }

    assert_eq!(
        state.apply(&split(at, 1)),
        CommandResult::SplitStarted { child: ShardId(2) }
    );
    assert_eq!(
        state.apply(&split(at, 1)),
        CommandResult::SplitStarted { child: ShardId(2) },
        "a retry after a lost response"
    );
    assert_eq!(
        state.apply(&split(at + 1, 1)),
        CommandResult::PreconditionFailed,
        "only one split at a time"
    );
    assert_eq!(state.shards.as_ref().unwrap().ranges.len(), 2);

    let complete = Command::CompleteSplit {
        shard: ShardId(1),
        child: ShardId(2),
        at: Timestamp(9),
    };
    assert_eq!(
        (state.apply(&complete), state.apply(&complete)),
        (CommandResult::Done, CommandResult::Done)
    );

    let map = state.shards.as_ref().unwrap();
    assert_eq!(
        (
            map.range_of(at).shard,
            map.range_of(at - 1).shard,
            map.ranges.len()
        ),
        (ShardId(2), ShardId(1), 3)
    );
    assert_eq!(
        state.placements[&ShardId(2)].split_from,
        Some((ShardId(1), Epoch(2)))
    );

    let operation = &state.operations.operations()[0];
    assert_eq!(
        (
            operation.kind,
            operation.state,
            operation.child,
            operation.finished
        ),
        (
            OperationKind::Split,
            OperationState::Done,
            Some(ShardId(2)),
            Some(Timestamp(9))
        )
    );

    let json = serde_json::to_vec(&state).unwrap();
    assert_eq!(
        serde_json::from_slice::<ClusterState>(&json).unwrap(),
        state
    );
}

#[test]
fn commands_and_state_round_trip() {
    let mut state = ClusterState::default();
    let commands = vec![
        bootstrap(u128::MAX, 3),
        Command::CreateDatabase {
            name: "d".into(),
            routing_tag: Some("host".into()),
            retention_ns: Some(5),
        },
        Command::AddColumns {
            database: "d".into(),
            column_limit: 1_000,
            tables: vec![(
                "t".into(),
                vec![NewColumn {
                    name: "host".into(),
                    field: None,
                }],
            )],
        },
        Command::Retention(retention::RetentionCommand::Advance {
            now: Timestamp(7),
            only: None,
        }),
        Command::CreateToken {
            token: token("root", Permission::Admin),
        },
        Command::RevokeToken {
            name: "none".into(),
        },
    ];

    let decoded = Command::decode(&Command::encode(&commands)).unwrap();
    assert_eq!(decoded, commands);
    decoded.iter().for_each(|c| {
        state.apply(c);
    });

    let json = serde_json::to_vec(&state).unwrap();
    assert_eq!(
        serde_json::from_slice::<ClusterState>(&json)
            .unwrap()
            .after_load(),
        state
    );
}

#[test]
fn ids_lost_in_recovery_are_never_reused() {
    let ids = |state: &ClusterState| {
        let databases = state.catalog.databases.values();
        let columns = |table: &TableSchema| {
            table
                .columns()
                .iter()
                .map(|column| (table.id, column.id))
                .collect::<Vec<_>>()
        };
        let tables: Vec<_> = databases
            .clone()
            .flat_map(|d| d.tables.values().map(|table| table.id))
            .collect();
        let columns: Vec<_> = databases
            .clone()
            .flat_map(|d| d.tables.values().flat_map(|table| columns(table)))
            .collect();
        (databases.map(|d| d.id).collect::<Vec<_>>(), tables, columns)
    };

    let field: &[_] = &[("v", Some(ColumnType::F64))];
    let grow = |state: &mut ClusterState, name: &str| {
        create(state, name);
        add(state, name, field);
        add(state, "t", &[(name, Some(ColumnType::I64))]);
        state.apply(&Command::StartSplit {
            shard: ShardId(0),
            at: 1 << 40,
            version: Epoch(1),
            requested_at: Timestamp(1),
        })
    };

    let mut state = ClusterState::default();
    state.apply(&bootstrap(1, 2));
    create(&mut state, "d");
    add(&mut state, "t", field);
    let before = ids(&state);

    let mut lost = state.clone();
    let CommandResult::SplitStarted { child: lost_child } = grow(&mut lost, "lost") else {
        panic!("the split must start")
    };
    let latest_lost_version = lost.catalog.databases["d"].tables["t"].version;

    state.prepare_recovery(&[]);
    assert_eq!(ids(&state), before, "existing ids are unchanged");
    assert!(
        state.catalog.databases["d"].tables["t"].version >= latest_lost_version,
        "rows with lost columns can be read and flushed"
    );
    assert!(
        state.catalog.is_dropped(TableId(before.1[0].0 + 1)),
        "rows of lost tables are dropped"
    );

    let CommandResult::SplitStarted { child } = grow(&mut state, "new") else {
        panic!("the split must start")
    };
    assert_ne!(child, lost_child);

    let new = ids(&state);
    let lost = ids(&lost);
    assert!(
        new.0
            .iter()
            .filter(|id| !before.0.contains(id))
            .all(|id| !lost.0.contains(id))
    );
    assert!(
        new.1
            .iter()
            .filter(|id| !before.1.contains(id))
            .all(|id| !lost.1.contains(id))
    );
    assert!(
        new.2
            .iter()
            .filter(|id| !before.2.contains(id))
            .all(|id| !lost.2.contains(id))
    );
}

#[test]
fn integer_columns_are_not_widened_automatically_after_recovery() {
    let mut state = ClusterState::default();
    create(&mut state, "d");
    add(&mut state, "t", &[("v", Some(ColumnType::I64))]);
    let can_widen = |state: &ClusterState| {
        let table = &state.catalog.databases["d"].tables["t"];
        table.column("v").unwrap().can_widen()
    };
    assert!(can_widen(&state));

    state.prepare_recovery(&[]);
    assert!(!can_widen(&state));
}

#[test]
fn lost_split_is_restored_once_with_its_original_id() {
    let mut state = ClusterState::default();
    state.apply(&bootstrap(1, 1));
    state.prepare_recovery(&[]);
    let restore = |child, version| Command::RestoreSplit {
        shard: ShardId(0),
        child: ShardId(child),
        at: 1 << 40,
        version: Epoch(version),
        requested_at: Timestamp(1),
    };
    assert_eq!(
        state.apply(&restore(1, 2)),
        CommandResult::PreconditionFailed,
        "the range version does not match"
    );
    assert_eq!(
        state.apply(&restore(1, 1)),
        CommandResult::SplitStarted { child: ShardId(1) }
    );
    assert_eq!(state.apply(&restore(1, 1)), CommandResult::Done);
    state.apply(&Command::CompleteSplit {
        shard: ShardId(0),
        child: ShardId(1),
        at: Timestamp(2),
    });
    assert_eq!(state.apply(&restore(1, 1)), CommandResult::Done);
    assert_eq!(
        state.shards.as_ref().unwrap().range_of(1 << 40).shard,
        ShardId(1)
    );
}
