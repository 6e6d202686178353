//! The columns of each system table. Counts are signed, like SQL's `count`; only hashes need all 64
//! bits.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster::auth::UsageRow;
use cluster::backup::{BackupRecord, BackupState};
use cluster::replication::ReplicationStatus;
use cluster::{
    ClusterHealth, ErasureStatus, ListedTask, Replication, ShardOperation, ShardStatus, Task,
    VoterStatus,
};
use datafusion::arrow::array::{
    ArrayRef, BooleanArray, Date32Array, Float64Array, Int64Array, StringBuilder,
    TimestampNanosecondArray, UInt64Array,
};
use model::schema::TIME_COLUMN;
use model::{Catalog, NodeId, ShardId};
use storage::file_meta::FileMeta;

use crate::catalog::alert::AlertDefinition;
use crate::catalog::materialized_view::definition::view_query;
use crate::options::system_sources::{IngestSampleRow, NodeRow, RejectedLineRow, SettingRow};
use crate::runtime::registry::QueryInfo;

type Columns = Vec<(&'static str, ArrayRef)>;

fn strings<T: AsRef<str>>(values: impl Iterator<Item = T>) -> ArrayRef {
    let mut builder = StringBuilder::new();
    for value in values {
        builder.append_value(value);
    }
    Arc::new(builder.finish())
}

fn nullable_strings<T: AsRef<str>>(values: impl Iterator<Item = Option<T>>) -> ArrayRef {
    let mut builder = StringBuilder::new();
    for value in values {
        builder.append_option(value);
    }
    Arc::new(builder.finish())
}

fn counts(values: impl Iterator<Item = u64>) -> ArrayRef {
    Arc::new(values.map(|v| v as i64).collect::<Int64Array>())
}

fn nullable_counts(values: impl Iterator<Item = Option<u64>>) -> ArrayRef {
    Arc::new(values.map(|v| v.map(|v| v as i64)).collect::<Int64Array>())
}

fn hashes(values: impl Iterator<Item = u64>) -> ArrayRef {
    Arc::new(values.collect::<UInt64Array>())
}

fn timestamps(values: impl Iterator<Item = i64>) -> ArrayRef {
    Arc::new(TimestampNanosecondArray::from_iter_values(values))
}

fn nullable_timestamps(values: impl Iterator<Item = Option<i64>>) -> ArrayRef {
    Arc::new(TimestampNanosecondArray::from_iter(values))
}

pub(crate) fn nodes(nodes: &[NodeRow]) -> Columns {
    vec![
        ("node_id", strings(nodes.iter().map(|n| &n.node_id))),
        ("roles", strings(nodes.iter().map(|n| &n.roles))),
        ("http", strings(nodes.iter().map(|n| &n.http))),
        (
            "rpc",
            nullable_strings(nodes.iter().map(|n| n.rpc.as_ref())),
        ),
        ("version", strings(nodes.iter().map(|n| &n.version))),
        ("state", strings(nodes.iter().map(|n| &n.state))),
        (
            "started",
            nullable_timestamps(nodes.iter().map(|n| n.started.map(|t| t.0))),
        ),
    ]
}

/// Returns one text per shard of the form `s1=0,s2=17`, or null if the shard has no leader.
fn per_voter(shards: &[ShardStatus], value: impl Fn(&VoterStatus) -> u64) -> ArrayRef {
    nullable_strings(shards.iter().map(|shard| {
        let voters = shard.replication.as_ref()?.voters.iter();
        Some(
            voters
                .map(|voter| format!("{}={}", voter.node, value(voter)))
                .collect::<Vec<_>>()
                .join(","),
        )
    }))
}

pub(crate) fn shards(shards: &[ShardStatus]) -> Columns {
    vec![
        ("shard_id", counts(shards.iter().map(|s| s.shard.0.into()))),
        ("hash_start", hashes(shards.iter().map(|s| s.hash_start))),
        ("hash_end", hashes(shards.iter().map(|s| s.hash_last))),
        (
            "leader",
            nullable_strings(shards.iter().map(|s| s.leader.as_ref())),
        ),
        (
            "replicas",
            strings(shards.iter().map(|s| s.replicas.join(","))),
        ),
        ("term", counts(shards.iter().map(|s| s.term.0))),
        (
            "applied_index",
            nullable_counts(shards.iter().map(|s| s.applied.map(|i| i.0))),
        ),
        (
            "durable_index",
            nullable_counts(shards.iter().map(|s| s.durable.map(|i| i.0))),
        ),
        (
            "rows_in_memory",
            counts(shards.iter().map(|s| s.rows_in_memory)),
        ),
        ("wal_bytes", counts(shards.iter().map(|s| s.wal_bytes))),
        (
            "stopped",
            nullable_strings(shards.iter().map(|s| s.stopped.as_ref())),
        ),
        (
            "under_replicated",
            Arc::new(BooleanArray::from_iter(shards.iter().map(|s| {
                Some(
                    s.replication
                        .as_ref()
                        .is_none_or(Replication::is_under_replicated),
                )
            }))),
        ),
        (
            "replica_lag_entries",
            per_voter(shards, |voter| voter.lag_entries),
        ),
        (
            "replica_last_contact_ms",
            per_voter(shards, |voter| voter.last_contact_ms),
        ),
        ("tombstones", counts(shards.iter().map(|s| s.tombstones))),
    ]
}

pub(crate) fn files(files: &[(ShardId, FileMeta)], catalog: &Catalog, cluster_id: u128) -> Columns {
    let names: Vec<_> = files.iter().map(|(_, f)| catalog.table(f.table)).collect();
    vec![
        (
            "shard_id",
            counts(files.iter().map(|(shard, _)| shard.0.into())),
        ),
        (
            "database",
            nullable_strings(names.iter().map(|n| n.map(|(database, _)| &*database.name))),
        ),
        (
            "table",
            nullable_strings(names.iter().map(|n| n.map(|(_, table)| &*table.name))),
        ),
        // Relative to the data directory, or to the URL of the object store.
        (
            "path",
            strings(
                files
                    .iter()
                    .map(|(shard, f)| match storage::file_meta::object_key(&f.path) {
                        Some(key) => format!("{cluster_id:032x}/{key}"),
                        None => format!("shards/{shard}/data/{}", f.path),
                    }),
            ),
        ),
        (
            "day",
            Arc::new(files.iter().map(|(_, f)| f.day).collect::<Date32Array>()),
        ),
        ("level", counts(files.iter().map(|(_, f)| f.level.into()))),
        ("rows", counts(files.iter().map(|(_, f)| f.rows))),
        ("bytes", counts(files.iter().map(|(_, f)| f.bytes))),
        (
            "min_time",
            timestamps(files.iter().map(|(_, f)| f.min_time)),
        ),
        (
            "max_time",
            timestamps(files.iter().map(|(_, f)| f.max_time)),
        ),
        ("first_index", counts(files.iter().map(|(_, f)| f.from.0))),
        ("last_index", counts(files.iter().map(|(_, f)| f.to.0))),
        (
            "checksum",
            strings(files.iter().map(|(_, f)| format!("{:016x}", f.checksum))),
        ),
        (
            "tier",
            strings(files.iter().map(|(_, f)| {
                if f.is_tiered() {
                    "object_store"
                } else {
                    "local"
                }
            })),
        ),
    ]
}

pub(crate) fn databases(catalog: &Catalog) -> Columns {
    let all = || catalog.databases.values();
    let qualified_names: Vec<String> = all().map(|d| d.qualified_name()).collect();
    vec![
        ("database", strings(all().map(|d| &*d.name))),
        ("routing_tag", strings(all().map(|d| &*d.routing_tag))),
        (
            "retention_ns",
            Arc::new(all().map(|d| d.retention_ns).collect::<Int64Array>()),
        ),
        ("tables", counts(all().map(|d| d.tables.len() as u64))),
        (
            "strict_schema",
            Arc::new(
                all()
                    .map(|d| Some(d.options.strict_schema))
                    .collect::<BooleanArray>(),
            ),
        ),
        (
            "future_limit_ns",
            Arc::new(
                all()
                    .map(|d| d.options.future_limit_ns)
                    .collect::<Int64Array>(),
            ),
        ),
        (
            "tier_after_ns",
            Arc::new(
                all()
                    .map(|d| d.options.tier_after_ns)
                    .collect::<Int64Array>(),
            ),
        ),
        (
            "qualified_name",
            strings(qualified_names.iter().map(String::as_str)),
        ),
        ("device_tag", strings(all().map(|d| &**d.device_tag()))),
    ]
}

pub(crate) fn tables(catalog: &Catalog) -> Columns {
    let all: Vec<_> = catalog
        .databases
        .values()
        .flat_map(|d| d.tables.values().map(move |t| (d, t)))
        .collect();
    vec![
        ("database", strings(all.iter().map(|(d, _)| &*d.name))),
        ("table", strings(all.iter().map(|(_, t)| &*t.name))),
        (
            "tags",
            counts(all.iter().map(|(_, t)| t.tags().len() as u64)),
        ),
        (
            "fields",
            counts(all.iter().map(|(_, t)| t.fields().count() as u64)),
        ),
        (
            "schema_version",
            counts(all.iter().map(|(_, t)| t.version.into())),
        ),
        (
            "retention_ns",
            Arc::new(
                all.iter()
                    .map(|(d, t)| d.retention_of(t))
                    .collect::<Int64Array>(),
            ),
        ),
        (
            "device_tag",
            nullable_strings(
                all.iter()
                    .map(|(d, t)| d.device_tag_in(t).map(|tag| &**tag)),
            ),
        ),
    ]
}

pub(crate) fn materialized_views(catalog: &Catalog, health: &ClusterHealth) -> Columns {
    let all: Vec<_> = catalog
        .databases
        .values()
        .flat_map(|d| d.views().map(move |(t, view)| (d, t, &view.definition)))
        .collect();
    let views = || all.iter().map(|(.., view)| *view);
    vec![
        ("database", strings(all.iter().map(|(d, ..)| &*d.name))),
        ("name", strings(views().map(|view| &*view.name))),
        (
            "source_table",
            strings(all.iter().map(|(_, t, _)| &*t.name)),
        ),
        ("bucket", strings(views().map(|view| &*view.interval))),
        (
            "retention_ns",
            Arc::new(
                views()
                    .map(|view| view.retention_ns)
                    .collect::<Int64Array>(),
            ),
        ),
        (
            "definition",
            strings(all.iter().map(|(_, t, view)| view_query(t, view))),
        ),
        (
            "error",
            nullable_strings(
                all.iter()
                    .map(|(d, _, view)| health.failed_views.get(&*d.name)?.get(&*view.name)),
            ),
        ),
    ]
}

pub(crate) fn views(catalog: &Catalog) -> Columns {
    let all: Vec<_> = catalog
        .databases
        .values()
        .flat_map(|d| d.plain_views.values().map(move |view| (d, view)))
        .collect();
    vec![
        ("database", strings(all.iter().map(|(d, _)| &*d.name))),
        ("name", strings(all.iter().map(|(_, view)| &*view.name))),
        (
            "definition",
            strings(all.iter().map(|(_, view)| &*view.query)),
        ),
    ]
}

/// Lists the changes that can be undone within `scope`, or else in all databases.
pub(crate) fn dropped(catalog: &Catalog, scope: Option<&str>) -> Columns {
    let all: Vec<_> = catalog
        .dropped
        .values()
        .filter(|dropped| scope.is_none_or(|scope| dropped.is_within(catalog, scope)))
        .filter_map(|dropped| {
            let (database, name) = dropped.resolve(catalog)?;
            let container = match dropped.kind {
                model::DroppedKind::Policy => database.base_name(),
                _ => &database.name,
            };
            Some((dropped, (container, name)))
        })
        .collect();
    let objects = || all.iter().map(|(dropped, _)| *dropped);
    let names = || all.iter().map(|(_, names)| *names);
    let saved_rows = |dropped: &model::DroppedObject| {
        let (_, table) = catalog.table(dropped.table?)?;
        Some(table.saved.as_ref()?.rows)
    };

    vec![
        ("id", counts(objects().map(|d| d.id))),
        ("kind", strings(objects().map(|d| d.kind.name()))),
        ("database", strings(names().map(|(database, _)| database))),
        ("name", strings(names().map(|(_, name)| &**name))),
        (
            "dropped_at",
            timestamps(objects().map(|d| d.window.dropped_at.0)),
        ),
        (
            "purge_at",
            timestamps(objects().map(|d| d.window.purge_at.0)),
        ),
        (
            "undo",
            strings(objects().map(|d| d.undo_statement(catalog))),
        ),
        ("rows", nullable_counts(objects().map(saved_rows))),
    ]
}

pub(crate) fn tasks(listed: &[ListedTask]) -> Columns {
    let tasks = || listed.iter().map(|listed| &listed.task);
    let runs = || tasks().map(|task| task.progress.last_run.as_ref());
    let definition = |task: &Arc<Task>| {
        AlertDefinition::load(task).map_or_else(|_| task.definition.to_string(), |alert| alert.text)
    };

    vec![
        ("database", strings(listed.iter().map(|l| &l.database))),
        ("name", strings(tasks().map(|t| &t.name))),
        ("kind", strings(tasks().map(|t| t.kind.name()))),
        (
            "last_run",
            nullable_timestamps(runs().map(|r| Some(r?.started.0))),
        ),
        (
            "error",
            nullable_strings(listed.iter().map(|l| task_error(&l.task))),
        ),
        ("rows", nullable_counts(runs().map(|r| Some(r?.rows)))),
        (
            "elapsed_us",
            nullable_counts(runs().map(|r| Some(r?.elapsed_us))),
        ),
        ("node_id", nullable_strings(runs().map(|r| Some(&r?.node)))),
        (
            "next_run",
            timestamps(tasks().map(|t| t.progress.next_run.0)),
        ),
        (
            "skipped_until",
            nullable_timestamps(tasks().map(|t| Some(t.progress.skipped_until?.0))),
        ),
        (
            "waited_us",
            nullable_counts(tasks().map(|t| t.progress.waited_us)),
        ),
        ("definition", strings(tasks().map(definition))),
    ]
}

/// Returns the reason why the task is late, and the error of its last run or notification.
fn task_error(task: &Task) -> Option<String> {
    let progress = &task.progress;
    let delay = progress.waiting_since.map(|since| {
        format!(
            "run is late: it has been waiting for a task slot since {}; make the slow tasks faster, \
             or move them to a database of their own",
            since.to_rfc3339()
        )
    });
    let failure = run_error(task).or_else(|| progress.delivery.as_ref()?.error.as_deref());

    let reasons: Vec<&str> = failure.into_iter().chain(delay.as_deref()).collect();
    (!reasons.is_empty()).then(|| reasons.join("; "))
}

fn run_error(task: &Task) -> Option<&str> {
    task.progress.last_run.as_ref()?.error.as_deref()
}

/// Returns the rows of `system.alerts` for those of `alerts` whose last run failed.
pub(crate) fn alert_errors(alerts: &[ListedTask]) -> Columns {
    let failed = || {
        alerts
            .iter()
            .filter(|alert| run_error(&alert.task).is_some())
    };
    let annotations =
        |alert: &ListedTask| serde_json::json!({"error": run_error(&alert.task)}).to_string();

    vec![
        ("database", strings(failed().map(|alert| &alert.database))),
        ("name", strings(failed().map(|alert| &alert.task.name))),
        ("labels", strings(failed().map(|_| "{}"))),
        ("state", strings(failed().map(|_| "error"))),
        (
            "since",
            nullable_timestamps(failed().map(|alert| Some(alert.task.progress.failing_since?.0))),
        ),
        ("device", nullable_strings(failed().map(|_| None::<&str>))),
        ("annotations", strings(failed().map(annotations))),
    ]
}

pub(crate) fn columns(catalog: &Catalog) -> Columns {
    struct ColumnRow<'a> {
        database: &'a str,
        table: &'a str,
        column: &'a str,
        position: u64,
        kind: &'static str,
        data_type: &'static str,
        unit: Option<&'a str>,
        since_of: Option<&'a str>,
    }

    let mut rows = Vec::new();
    for database in catalog.databases.values() {
        for table in database.tables.values() {
            let time = (!table.is_attribute_table).then_some((TIME_COLUMN, "time", "timestamp"));
            let tags = table
                .tags()
                .into_iter()
                .map(|c| (&*c.name, "tag", "string"));
            let fields = table.fields().map(|c| (&*c.name, "field", c.type_name()));

            for (position, (column, kind, data_type)) in
                time.into_iter().chain(tags).chain(fields).enumerate()
            {
                rows.push(ColumnRow {
                    database: &database.name,
                    table: &table.name,
                    column,
                    position: position as u64,
                    kind,
                    data_type,
                    unit: table.column(column).and_then(|c| c.unit.as_deref()),
                    since_of: table.customer_column_of(column).map(|c| &*c.name),
                });
            }
        }
    }

    vec![
        ("database", strings(rows.iter().map(|l| l.database))),
        ("table", strings(rows.iter().map(|l| l.table))),
        ("column", strings(rows.iter().map(|l| l.column))),
        ("position", counts(rows.iter().map(|l| l.position))),
        ("kind", strings(rows.iter().map(|l| l.kind))),
        ("type", strings(rows.iter().map(|l| l.data_type))),
        (
            "nullable",
            Arc::new(
                rows.iter()
                    .map(|l| Some(l.kind != "time"))
                    .collect::<BooleanArray>(),
            ),
        ),
        ("unit", nullable_strings(rows.iter().map(|l| l.unit))),
        (
            "since_of",
            nullable_strings(rows.iter().map(|l| l.since_of)),
        ),
    ]
}

/// Builds `system.queries` from the queries of each coordinator.
pub(crate) fn queries(by_node: &[(String, Vec<QueryInfo>)]) -> Columns {
    let all: Vec<(&str, &QueryInfo)> = by_node
        .iter()
        .flat_map(|(node, queries)| queries.iter().map(move |q| (node.as_str(), q)))
        .collect();
    let queries = || all.iter().map(|(_, query)| query);
    let tokens = queries().map(|q| q.token.as_ref().filter(|name| !name.is_empty()));
    vec![
        ("query_id", counts(queries().map(|q| q.id))),
        ("node_id", strings(all.iter().map(|(node, _)| node))),
        ("database", strings(queries().map(|q| &q.database))),
        ("state", strings(queries().map(|q| &q.state))),
        ("started", timestamps(queries().map(|q| q.started.0))),
        (
            "elapsed_us",
            counts(queries().map(|q| q.elapsed.as_micros() as u64)),
        ),
        ("rows", counts(queries().map(|q| q.rows))),
        ("rows_scanned", counts(queries().map(|q| q.rows_scanned))),
        ("shards", counts(queries().map(|q| q.shards))),
        ("sql", strings(queries().map(|q| &q.sql))),
        (
            "error",
            nullable_strings(queries().map(|q| q.error.as_ref())),
        ),
        ("token", nullable_strings(tokens)),
        (
            "slow",
            Arc::new(BooleanArray::from_iter(queries().map(|q| Some(q.is_slow)))),
        ),
    ]
}

/// Builds `system.moves` from current and past operations. `name` resolves node ids.
pub(crate) fn moves(moves: &[ShardOperation], name: impl Fn(NodeId) -> String) -> Columns {
    let names = |nodes: &[NodeId]| {
        nodes
            .iter()
            .map(|node| name(*node))
            .collect::<Vec<_>>()
            .join(",")
    };
    vec![
        ("move_id", counts(moves.iter().map(|m| m.id))),
        ("kind", strings(moves.iter().map(|m| m.kind.to_string()))),
        ("shard_id", counts(moves.iter().map(|m| m.shard.0.into()))),
        (
            "new_shard_id",
            nullable_counts(moves.iter().map(|m| m.child.map(|child| child.0.into()))),
        ),
        ("from_nodes", strings(moves.iter().map(|m| names(&m.from)))),
        ("to_nodes", strings(moves.iter().map(|m| names(&m.to)))),
        ("state", strings(moves.iter().map(|m| m.state.to_string()))),
        (
            "started",
            nullable_timestamps(moves.iter().map(|m| m.started.map(|t| t.0))),
        ),
        (
            "finished",
            nullable_timestamps(moves.iter().map(|m| m.finished.map(|t| t.0))),
        ),
    ]
}

pub(crate) fn backups(backups: &[BackupRecord]) -> Columns {
    let progress = || backups.iter().map(|backup| &backup.progress);
    let completed_at = backups.iter().map(|backup| {
        (backup.progress.state == BackupState::Complete).then_some(backup.updated_at.0)
    });
    vec![
        ("id", strings(progress().map(|p| &p.id))),
        ("state", strings(progress().map(|p| p.state.name()))),
        (
            "started_at",
            timestamps(backups.iter().map(|b| b.started_at.0)),
        ),
        ("completed_at", nullable_timestamps(completed_at)),
        ("files", counts(progress().map(|p| p.files))),
        ("bytes", counts(progress().map(|p| p.bytes))),
        ("copied_bytes", counts(progress().map(|p| p.copied_bytes))),
    ]
}

pub(crate) fn erasures(erasures: &[ErasureStatus]) -> Columns {
    let states = erasures.iter().map(|erasure| match erasure.completed_at {
        Some(_) => "complete",
        None => "pending",
    });
    let pending = || erasures.iter().map(|erasure| &erasure.pending_nodes);
    vec![
        ("id", counts(erasures.iter().map(|e| e.id))),
        ("state", strings(states)),
        (
            "requested_at",
            timestamps(erasures.iter().map(|e| e.requested_at.0)),
        ),
        (
            "completed_at",
            nullable_timestamps(erasures.iter().map(|e| e.completed_at.map(|t| t.0))),
        ),
        (
            "replicas_pending",
            counts(pending().map(|nodes| nodes.len() as u64)),
        ),
        (
            "pending_nodes",
            strings(pending().map(|nodes| nodes.join(","))),
        ),
        ("database", strings(erasures.iter().map(|e| &e.database))),
        ("devices", counts(erasures.iter().map(|e| e.devices))),
        (
            "deadline",
            timestamps(erasures.iter().map(|e| e.deadline.0)),
        ),
    ]
}

pub(crate) fn replications(statuses: &[ReplicationStatus]) -> Columns {
    let all = || statuses.iter();
    let definitions = || all().map(|status| &status.definition);
    let failures = || all().map(|status| status.failure.as_ref());
    let tables = definitions().map(|d| Some(Vec::from_iter(d.tables.clone()?).join(",")));
    let max_holds = definitions().map(|d| model::time::format_duration(d.max_hold_ns));
    let lags = Float64Array::from_iter(all().map(|s| s.lag_seconds));
    let by_table = |rows: &BTreeMap<String, u64>| {
        let pairs = Vec::from_iter(rows.iter().map(|(table, rows)| format!("{table}={rows}")));
        (!pairs.is_empty()).then(|| pairs.join(","))
    };
    vec![
        ("name", strings(definitions().map(|d| &d.name))),
        (
            "database",
            nullable_strings(all().map(|s| s.database.as_ref())),
        ),
        ("remote", strings(definitions().map(|d| &d.remote))),
        (
            "target_database",
            strings(definitions().map(|d| &d.target_database)),
        ),
        ("tables", nullable_strings(tables)),
        ("max_hold", strings(max_holds)),
        ("state", strings(all().map(|s| s.state.name()))),
        (
            "caught_up_at",
            nullable_timestamps(all().map(|s| Some(s.caught_up_at?.0))),
        ),
        ("lag_seconds", Arc::new(lags)),
        ("rows_unsent", counts(all().map(|s| s.unsent_rows))),
        (
            "rows_rejected",
            counts(all().map(|s| s.rejected.values().sum())),
        ),
        ("rows_lost", counts(all().map(|s| s.lost.values().sum()))),
        (
            "rejected_by_table",
            nullable_strings(all().map(|s| by_table(&s.rejected))),
        ),
        (
            "lost_by_table",
            nullable_strings(all().map(|s| by_table(&s.lost))),
        ),
        (
            "first_rejected_time",
            nullable_timestamps(all().map(|s| Some(s.first_rejected_time?.0))),
        ),
        (
            "error_class",
            nullable_strings(failures().map(|f| Some(f?.class.name()))),
        ),
        (
            "error",
            nullable_strings(failures().map(|f| Some(&f?.message))),
        ),
    ]
}

pub(crate) fn rejected_lines(lines: &[RejectedLineRow]) -> Columns {
    vec![
        ("time", timestamps(lines.iter().map(|l| l.time.0))),
        ("database", strings(lines.iter().map(|l| &l.database))),
        ("line_number", counts(lines.iter().map(|l| l.line_number))),
        (
            "original_line",
            strings(lines.iter().map(|l| &l.original_line)),
        ),
        (
            "error_message",
            strings(lines.iter().map(|l| &l.error_message)),
        ),
        ("request_id", strings(lines.iter().map(|l| &l.request_id))),
    ]
}

/// Builds `system.ingest_history` from the samples of each node.
pub(crate) fn ingest_history(nodes: &[(String, Vec<IngestSampleRow>)]) -> Columns {
    let rows = || {
        nodes
            .iter()
            .flat_map(|(node, samples)| samples.iter().map(move |sample| (node, sample)))
    };
    let floats = |value: fn(&IngestSampleRow) -> Option<f64>| -> ArrayRef {
        Arc::new(
            rows()
                .map(|(_, sample)| value(sample))
                .collect::<Float64Array>(),
        )
    };
    vec![
        ("time", timestamps(rows().map(|(_, sample)| sample.time.0))),
        ("node_id", strings(rows().map(|(node, _)| node))),
        ("lines_per_second", floats(|s| Some(s.lines_per_second))),
        (
            "rejected_lines_per_second",
            floats(|s| Some(s.rejected_lines_per_second)),
        ),
        (
            "overloaded_requests_per_second",
            floats(|s| Some(s.overloaded_requests_per_second)),
        ),
        ("write_p50_ms", floats(|s| s.write_p50_ms)),
        ("write_p99_ms", floats(|s| s.write_p99_ms)),
    ]
}

/// Builds `system.usage` from the rows of each node.
pub(crate) fn usage(nodes: &[(String, Vec<UsageRow>)]) -> Columns {
    let all: Vec<(&String, &UsageRow)> = nodes
        .iter()
        .flat_map(|(node, rows)| rows.iter().map(move |row| (node, row)))
        .collect();
    let rows = || all.iter().map(|(_, row)| *row);
    let kinds = rows().map(|row| if row.is_issuer { "issuer" } else { "token" });
    let since = rows().map(|row| row.since.map(|time| time.0));
    vec![
        ("node_id", strings(all.iter().map(|(node, _)| node))),
        ("token", strings(rows().map(|row| &*row.name))),
        ("kind", strings(kinds)),
        ("requests", counts(rows().map(|row| row.requests))),
        ("rows_written", counts(rows().map(|row| row.rows_written))),
        ("rows_scanned", counts(rows().map(|row| row.rows_scanned))),
        ("query_time_us", counts(rows().map(|row| row.query_time_us))),
        ("since", nullable_timestamps(since)),
    ]
}

pub(crate) fn settings(settings: &[SettingRow]) -> Columns {
    vec![
        ("name", strings(settings.iter().map(|s| &s.name))),
        ("value", strings(settings.iter().map(|s| &s.value))),
        ("origin", strings(settings.iter().map(|s| &s.origin))),
    ]
}
