//! `ERASE DEVICE` (docs/design/reasons.md#erasure and docs/design/reasons.md#schema).
//!
//! The statement first checks that it would leave no row of the devices behind and reach no
//! further customer, and counts their rows. No message contains an id, because errors are logged.

mod reach;
mod saved;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cluster::{ErasureScope, RewriteStart};
use datafusion::arrow::array::{ArrayRef, Int64Array, RecordBatch, StringArray};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::ScalarValue;
use datafusion::logical_expr::{Case, Expr, cast, ident, lit, try_cast};
use model::device_tag::is_internal_table;
use model::schema::{ALERT_HISTORY_TABLE, sql_name};
use model::text::quote_literal;
use model::view::ViewOutput;
use model::{
    Catalog, Column, ColumnKind, ColumnType, DatabaseSchema, DeviceTag, DroppedObject, TableId,
    TableSchema,
};
use storage::scan::BucketScope;
use tokio::time::{Instant, timeout_at};

use super::CommandContext;
use super::admin::table_path;
use crate::Result;
use crate::catalog::alert::{has_history, history_column};
use crate::catalog::device_state::naming_advice;
use crate::catalog::materialized_view::merge::{aggregate_call, call};
use crate::commands::syntax::erase::{DeviceId, Erase};
use crate::error::Error;
use crate::execution::describe::description;
use crate::execution::output::PlanOutput;
use crate::execution::side_effects::Progress;
use crate::options::Parameter;
use crate::scan::table_provider::{ScanKind, ShardedTable};

/// Time after which the rows of further tables are reported as unknown. A count must not use up the
/// timeout of the statement.
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of ids in one regular expression, whose compiled size is limited.
const IDS_PER_PATTERN: usize = 250;

/// The rows of the devices in one table, or their frozen buckets in one view.
pub(super) struct FoundRows {
    table: TableId,
    name: String,
    /// `None` if they could not be counted.
    pub rows: Option<u64>,
    pub is_visible_table: bool,
}

/// What an erasure would do.
#[derive(Default)]
pub(super) struct Inspection {
    /// The objects that have rows of the devices.
    pub found: Vec<FoundRows>,
    /// The consequences that the user may not expect.
    pub notices: Vec<String>,
}

/// A table, or the state table of a view, that an erasure covers. It may have been dropped.
struct Object<'a> {
    policy: &'a Arc<DatabaseSchema>,
    table: Arc<TableSchema>,
}

impl Object<'_> {
    fn scan(&self, of_table: ScanKind, of_view: BucketScope) -> ShardedTable {
        let kind = match self.table.view_source {
            Some(_) => ScanKind::Buckets(of_view),
            None => of_table,
        };
        ShardedTable::new(self.policy.clone(), self.table.clone(), kind)
    }

    /// Returns the SQL name of `column`, unless this is a view that does not select it.
    fn visible_name(&self, column: &Column) -> Option<String> {
        let Some((_, view)) = self.table.as_view() else {
            return Some(sql_name(&column.name));
        };
        let mut outputs = view.definition.columns.iter();
        let (name, _) = outputs.find(|(_, output)| *output == ViewOutput::Tag(column.id))?;
        Some(sql_name(name))
    }

    /// Returns the table whose device tag applies.
    fn source(&self) -> &TableSchema {
        self.table.view_source.as_ref().unwrap_or(&self.table)
    }
}

impl CommandContext<'_> {
    /// Starts the erasure, and returns its id and the rows that it found. The erasure continues if
    /// the statement is cancelled.
    pub(super) async fn run_erase(&self, erase: &Erase) -> Result<PlanOutput> {
        if self.options.describe_only {
            return Ok(description(
                &report(0, &Inspection::default()).schema(),
                Vec::new(),
            ));
        }
        let devices = self.resolve_devices(erase)?;
        let mut inspection = self.inspect_erasure(erase, &devices).await?;
        let purged = self.erase_saved_rows(&devices).await?;
        inspection.notices.extend(purged);
        // The read views of the inspection would keep the files that the erasure waits for.
        self.query_ctx.release();

        self.side_effects.set(Progress::Started);
        let erasures = self.cluster.erasure_service();
        let start = if erase.should_wait {
            RewriteStart::Immediate
        } else {
            RewriteStart::Deferred
        };
        let rows = inspection
            .found
            .iter()
            .filter_map(|t| Some((t.table, t.rows?)))
            .collect();
        let id = erasures.erase(self.database, &devices, rows, start).await?;
        if erase.should_wait {
            erasures.wait(id).await?;
        }
        Ok(report(id, &inspection).into())
    }

    /// Finds the rows of `devices`. Fails if `erase` could miss some, or reach too many.
    pub(super) async fn inspect_erasure(
        &self,
        erase: &Erase,
        devices: &[String],
    ) -> Result<Inspection> {
        self.ensure_fresh_catalog().await?;
        // The catalog of a token for one database lacks what was dropped.
        let catalog = self.cluster.catalog();
        let scope = ErasureScope::new(&catalog, self.database);
        let mut objects = Vec::new();
        for &policy in &scope.policies {
            // No saved row can keep an id, or refuse the erasure.
            for table in policy.stored_tables().filter(|table| table.saved.is_none()) {
                let views = table.views.iter().map(|view| view.state_table(table));
                let tables = [table.clone()].into_iter().chain(views);
                objects.extend(tables.map(|table| Object { policy, table }));
            }
        }

        let ids: Vec<Expr> = devices.iter().map(lit).collect();
        for object in &objects {
            self.check_other_columns(&catalog, &scope, &objects, object, &ids)
                .await?;
            if &*object.table.name == ALERT_HISTORY_TABLE && has_history(object.policy) {
                self.check_alert_history(object, devices).await?;
            }
        }
        self.check_has_device_tag(&scope, &objects)?;
        let mut notices = self
            .check_reach(erase, &catalog, &scope, &objects, devices)
            .await?;

        let deadline = Instant::now() + COUNT_TIMEOUT;
        let mut found = Vec::new();
        for object in &objects {
            let tags = scope.tags(object.policy, &object.table);
            let Some(filter) = tags.iter().map(|tag| is_in(tag, &ids)).reduce(Expr::or) else {
                continue;
            };
            // The erasure works even if a file cannot be read.
            let count = self.count_rows(object.scan(ScanKind::All, BucketScope::Frozen), filter);
            let rows = timeout_at(deadline, count).await.ok().and_then(Result::ok);

            let is_visible = catalog.is_visible(object.table.id);
            let name = table_path(self.database, object.policy, &object.table.name);
            found.push(FoundRows {
                table: object.table.id,
                name: if is_visible {
                    name
                } else {
                    format!("{name} (dropped)")
                },
                rows,
                is_visible_table: is_visible && object.table.view_source.is_none(),
            });
        }
        found.retain(|table| table.rows != Some(0));

        notices.extend(self.describe_listing_tokens(&scope, &objects, devices));
        Ok(Inspection { found, notices })
    }

    /// Returns a notice that names the tokens whose scope lists one of `devices`, if there are any.
    fn describe_listing_tokens(
        &self,
        scope: &ErasureScope<'_>,
        objects: &[Object<'_>],
        devices: &[String],
    ) -> Option<String> {
        let of_tables = objects.iter().flat_map(|o| scope.tags(o.policy, &o.table));
        let of_policies = scope.policies.iter().map(|policy| policy.device_tag());
        let device_tags: BTreeSet<&Arc<str>> =
            of_tables.map(|tag| &tag.name).chain(of_policies).collect();

        let mut tokens = self.cluster.token_service().tokens();
        tokens.retain(|token| {
            applies_to(token.database.as_deref(), scope)
                && token.scope.as_ref().is_some_and(|own| {
                    device_tags.contains(own.tag())
                        && devices.iter().any(|id| own.values().contains(id))
                })
        });
        (!tokens.is_empty()).then(|| {
            format!(
                "an erased id stays in the scope of these tokens until they are revoked: {}",
                list_literals(tokens.iter().map(|token| &*token.name))
            )
        })
    }

    /// Fails if a row of `object` that has no device has one of `ids` in another column. The
    /// erasure would keep that row.
    async fn check_other_columns(
        &self,
        catalog: &Catalog,
        scope: &ErasureScope<'_>,
        objects: &[Object<'_>],
        object: &Object<'_>,
        ids: &[Expr],
    ) -> Result<()> {
        let table = &object.table;
        if table.device_tag == DeviceTag::None || is_internal_table(&table.name) {
            return Ok(());
        }
        let erased = scope.tags(object.policy, table);
        let mut others = table.tags();
        others.retain(|tag| !erased.contains(tag));
        others.extend(fields_to_search(object, erased.is_empty()));

        // The latest row of a series has all its tags.
        let kind = if others.iter().all(|column| column.is_tag()) {
            ScanKind::Latest
        } else {
            ScanKind::All
        };
        let rows = object.scan(kind, BucketScope::History);
        let mut found = self.find_id(rows, &erased, &others, ids).await?;
        let mut hidden_by = find_drop(catalog, object);
        if found.is_none()
            && let Some(shortening) = find_shortening(catalog, object)
        {
            let rows = object.scan(ScanKind::WithExpired, BucketScope::History);
            found = self.find_id(rows, &erased, &others, ids).await?;
            hidden_by = hidden_by.or(Some(shortening));
        }
        let Some(column) = found else {
            return Ok(());
        };

        let mut remedy = self.remedies(objects, object, column);
        if let Some(hidden_by) = hidden_by {
            remedy = format!(
                "they are hidden by entry {id} of system.dropped, so run PURGE DROPPED {id} to \
                 remove all that it hides, or {}; then, {remedy}",
                hidden_by.undo_statement(catalog),
                id = hidden_by.id
            );
        }
        Err(Error::sql(format!(
            "nothing was erased, because rows of {} that have no device tag have one of the ids in \
             column {}: {remedy}",
            table_path(self.database, object.policy, &table.name),
            quote_literal(&column.name)
        )))
    }

    /// Returns one of `columns` that has one of `ids` in a row that has none of `device_tags`.
    async fn find_id<'c>(
        &self,
        rows: ShardedTable,
        device_tags: &[&Column],
        columns: &[&'c Column],
        ids: &[Expr],
    ) -> Result<Option<&'c Column>> {
        if columns.is_empty() {
            return Ok(None);
        }
        let lacks_device = device_tags.iter().map(|tag| ident(&*tag.name).is_null());
        let filter = lacks_device.reduce(Expr::and).unwrap_or(lit(true));
        let cases = columns.iter().zip(0_u64..);
        let cases = cases.map(|(tag, index)| (Box::new(is_in(tag, ids)), Box::new(lit(index))));
        let index = Expr::Case(Case::new(None, cases.collect(), None));

        let first = aggregate_call("min", vec![index])?;
        Ok(match self.aggregate_rows(rows, filter, first).await? {
            ScalarValue::UInt64(Some(index)) => Some(columns[index as usize]),
            _ => None,
        })
    }

    /// Returns the statements that decide the case of an id in `column` of `object`.
    fn remedies(&self, objects: &[Object<'_>], object: &Object<'_>, column: &Column) -> String {
        let name = table_path(self.database, object.policy, &object.table.name);
        let source = table_path(self.database, object.policy, &object.source().name);
        let device_tag = object.table.device_column();
        let mut remedies = Vec::new();

        if device_tag.is_some() || !column.is_tag() {
            let lacks_device = device_tag.and_then(|tag| object.visible_name(tag));
            let lacks_device = lacks_device.map(|tag| format!("{tag} IS NULL"));
            let has_id = object.visible_name(column);
            let has_id = has_id.map(|column| format!("{column} = 'ID'"));
            let terms: Vec<String> = lacks_device.into_iter().chain(has_id).collect();
            remedies.push(if terms.is_empty() {
                format!("if they are the device's, run DROP MATERIALIZED VIEW {name} PURGE")
            } else {
                let condition = terms.join(" AND ");
                format!(
                    "if they are the device's, run DELETE FROM {name} WHERE {condition} for each id"
                )
            });
        }

        if column.is_tag() {
            let has_own_tag = |other: &Object<'_>| {
                other.table.device_column().is_some() && !is_internal_table(&other.table.name)
            };
            let target = if objects.iter().any(has_own_tag) {
                format!("TABLE {source}")
            } else {
                format!("DATABASE {}", sql_name(&object.policy.name))
            };
            remedies.push(format!(
                "if that tag names the devices, run ALTER {target} SET device_tag = {}",
                quote_literal(&column.name)
            ));
        }

        remedies.push(format!(
            "if the table has no devices, run ALTER TABLE {source} SET device_tag = none"
        ));
        remedies.join("; ")
    }

    /// Fails if an alert has recorded one of `devices` only in its labels or annotations. It does so
    /// if it was created before that tag became the device tag.
    async fn check_alert_history(&self, history: &Object<'_>, devices: &[String]) -> Result<()> {
        let [device, labels, annotations, name] = ["device", "labels", "annotations", "name"]
            .map(|name| history_column(history.policy, name));
        // Both columns are JSON objects, so each value lies between two quotes.
        let escaped = devices.iter().map(|id| {
            let json = serde_json::Value::from(id.as_str()).to_string();
            regex::escape(&json[1..json.len() - 1])
        });
        let ids = Vec::from_iter(escaped);
        let has_id_between = |column: &str, boundary: &str| -> Result<Expr> {
            let mut has_id = lit(false);
            for ids in ids.chunks(IDS_PER_PATTERN) {
                let pattern = format!("{boundary}(?:{}){boundary}", ids.join("|"));
                has_id = has_id.or(call("regexp_like", vec![ident(column), lit(pattern)])?);
            }
            Ok(has_id)
        };

        let mut has_id = has_id_between(&labels, "\"")?;
        let mut kind = ScanKind::Latest;
        // Otherwise `CREATE ALERT` has refused every annotation that could show an id.
        let mut tables = history.policy.stored_tables();
        if tables.any(|table| table.device_column().is_some() && !table.device_tag.is_routing()) {
            has_id = has_id.or(has_id_between(&annotations, "[^[:alnum:]]")?);
            kind = ScanKind::All;
        }

        let rows = history.scan(kind, BucketScope::History);
        let filter = ident(&device).is_null().and(has_id);
        let first = aggregate_call("min", vec![ident(&name)])?;
        let alert = self.aggregate_rows(rows, filter, first).await?;
        let Some(Some(alert)) = alert.try_as_str() else {
            return Ok(());
        };

        Err(Error::sql(format!(
            "nothing was erased, because alert {alert} has one of the ids in a label or an \
             annotation, and was created before that was a device tag: drop the alert, run \
             DELETE FROM {ALERT_HISTORY_TABLE} WHERE {} IS NULL AND {} = {}, and create the alert \
             again",
            sql_name(&device),
            sql_name(&name),
            quote_literal(alert)
        )))
    }

    /// Fails if there are tables, but none in which an erasure could find a device.
    fn check_has_device_tag(&self, scope: &ErasureScope<'_>, objects: &[Object<'_>]) -> Result<()> {
        let tables = || {
            objects
                .iter()
                .filter(|o| !is_internal_table(&o.source().name))
        };
        if tables().any(|object| !scope.tags(object.policy, &object.table).is_empty()) {
            return Ok(());
        }

        let with_tags = tables().find(|object| !object.table.tags().is_empty());
        let Some(example) = with_tags.or(tables().next()) else {
            return Ok(());
        };
        Err(Error::sql(format!(
            "nothing was erased, because no table of database {} has a device tag; for table {}, {}",
            sql_name(self.database),
            sql_name(&example.table.name),
            naming_advice(example.policy, &example.table)
        )))
    }

    /// Runs `ALTER DATABASE … ALLOW DEVICE`, and returns its message.
    pub(super) async fn allow_devices(
        &self,
        database: String,
        devices: Vec<DeviceId>,
    ) -> Result<String> {
        let ids = devices.iter().map(|device| self.resolve_device(device));
        let ids = ids.collect::<Result<Vec<String>>>()?;
        self.cluster
            .erasure_service()
            .allow(&database, &ids)
            .await?;
        Ok(format!(
            "database {database} accepts earlier rows of these devices"
        ))
    }

    pub(super) fn resolve_devices(&self, erase: &Erase) -> Result<Vec<String>> {
        let devices = erase.devices.iter();
        devices.map(|device| self.resolve_device(device)).collect()
    }

    fn resolve_device(&self, device: &DeviceId) -> Result<String> {
        let name = match device {
            DeviceId::Literal(id) => return Ok(id.clone()),
            DeviceId::Parameter(name) => name,
        };
        match self.options.parameters.get(name) {
            Some(Parameter::Text(id)) => Ok(id.clone()),
            _ => Err(Error::sql(format!(
                "parameter ${name} is not a device id: bind a string to it"
            ))),
        }
    }
}

/// Returns the condition that `column` has one of `ids`. JSON stores a numeric id as a float.
fn is_in(column: &Column, ids: &[Expr]) -> Expr {
    let value = ident(&*column.name);
    let text = match column.kind {
        ColumnKind::Tag { .. } | ColumnKind::Field(ColumnType::Str) => value,
        ColumnKind::Field(ColumnType::F64) => {
            cast(try_cast(value, DataType::Int64), DataType::Utf8)
        }
        ColumnKind::Field(_) => cast(value, DataType::Utf8),
    };
    text.in_list(ids.to_vec(), false)
}

/// Returns whether a token or an issuer for `database` reaches a policy of `scope`.
fn applies_to(database: Option<&str>, scope: &ErasureScope<'_>) -> bool {
    let mut policies = scope.policies.iter();
    database.is_some_and(|name| policies.any(|policy| policy.is_within(name)))
}

fn list_literals<'a>(texts: impl Iterator<Item = &'a str>) -> String {
    texts.map(quote_literal).collect::<Vec<_>>().join(", ")
}

/// Returns the fields that were written under the name of the device tag, and all text fields if the
/// table lacks that tag. The check of other fields would read every row of the devices' tables.
fn fields_to_search<'o>(object: &'o Object<'_>, lacks_device_tag: bool) -> Vec<&'o Column> {
    let Some(tag) = object.policy.device_tag_in(&object.table) else {
        return Vec::new();
    };
    let is_searched = |field: &&Column| {
        matches!(field.name.strip_prefix(&**tag), Some("" | "_field"))
            || (lacks_device_tag && field.kind == ColumnKind::Field(ColumnType::Str))
    };
    object.table.fields().filter(is_searched).collect()
}

/// Returns the drop of `object` or of its outermost dropped container.
fn find_drop<'c>(catalog: &'c Catalog, object: &Object<'_>) -> Option<&'c DroppedObject> {
    let policy = object.policy.id;
    let containers = [
        (*catalog.hidden_with.get(&policy).unwrap_or(&policy), None),
        (policy, None),
        (policy, Some(object.source().id)),
        (policy, Some(object.table.id)),
    ];
    containers.into_iter().find_map(|container| {
        let mut drops = catalog.dropped.values();
        drops.find(|drop| !drop.kind.is_retention() && (drop.database, drop.table) == container)
    })
}

/// Returns the oldest shortened retention whose undoing could bring back rows of `object`.
fn find_shortening<'c>(catalog: &'c Catalog, object: &Object<'_>) -> Option<&'c DroppedObject> {
    catalog.dropped.values().find(|entry| {
        entry.kind.is_retention()
            && entry.database == object.policy.id
            && entry.table.is_none_or(|table| table == object.table.id)
    })
}

/// Returns the result of the erasure `id`: a row for each table, or one that says that there are
/// none, and a row for each notice.
fn report(id: u64, inspection: &Inspection) -> RecordBatch {
    let mut rows: Vec<(Option<&str>, Option<u64>, Option<&str>)> = Vec::new();
    for table in &inspection.found {
        let notice = "the rows could not be counted, but are erased too";
        let notice = table.rows.is_none().then_some(notice);
        rows.push((Some(&table.name), table.rows, notice));
    }
    if rows.is_empty() {
        let notice =
            "no rows were found: compare the ids with system.devices, and check the database";
        rows.push((None, Some(0), Some(notice)));
    }
    let notices = inspection.notices.iter();
    rows.extend(notices.map(|notice| (None, None, Some(notice.as_str()))));

    let ids = Int64Array::from_value(id as i64, rows.len());
    let tables: StringArray = rows.iter().map(|row| row.0).collect();
    let counts: Int64Array = rows.iter().map(|row| Some(row.1? as i64)).collect();
    let notices: StringArray = rows.iter().map(|row| row.2).collect();
    RecordBatch::try_from_iter_with_nullable([
        ("id", Arc::new(ids) as ArrayRef, false),
        ("table", Arc::new(tables), true),
        ("rows", Arc::new(counts), true),
        ("notice", Arc::new(notices), true),
    ])
    .expect("the columns have one length")
}
