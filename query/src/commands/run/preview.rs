//! Reports what a statement that cannot be undone would remove, instead of running it.
//!
//! Interactive clients request this for every statement, so they need not parse SQL to know when to
//! ask for confirmation. `DELETE` and `UPDATE` count their rows anyway, and call [`preview_of`].

use std::collections::HashMap;
use std::sync::Arc;

use cluster::Removal;
use datafusion::arrow::datatypes::Schema;
use datafusion::common::{ScalarValue, TableReference};
use datafusion::datasource::provider_as_source;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::logical_expr::{Expr, LogicalPlanBuilder, ident, lit};
use datafusion::physical_plan::stream::EmptyRecordBatchStream;
use model::{DatabaseSchema, TableSchema};

use super::CommandContext;
use crate::Result;
use crate::commands::syntax::alter_table::{Action, AlterTable};
use crate::commands::syntax::erase::Erase;
use crate::commands::syntax::parser::Command;
use crate::execution::output::PlanOutput;
use crate::runtime::result_stream::EFFECT_KEY;
use crate::scan::table_provider::{ScanKind, ShardedTable};

/// Returns the result of a statement that has not run. `effect` says what it would do.
pub(super) fn preview_of(effect: &str) -> PlanOutput {
    let sentence = format!("{effect}. This cannot be undone.");
    let metadata = HashMap::from([(EFFECT_KEY.to_owned(), sentence)]);
    let schema = Arc::new(Schema::empty().with_metadata(metadata));
    let stream: SendableRecordBatchStream = Box::pin(EmptyRecordBatchStream::new(schema));
    stream.into()
}

/// Formats a number of rows. `None` means that they could not be counted.
pub(super) fn format_rows(rows: Option<u64>) -> String {
    match rows {
        Some(1) => "1 row".to_owned(),
        Some(rows) => format!("{rows} rows"),
        None => "an unknown number of rows".to_owned(),
    }
}

impl CommandContext<'_> {
    /// Returns the preview of `command`, or `None` if it is to run.
    pub(crate) async fn preview(&self, command: &Command) -> Result<Option<PlanOutput>> {
        let effect = match command {
            Command::Erase(erase) => self.erase_effect(erase).await?,
            Command::AlterTable(AlterTable {
                name,
                action: Action::DropColumn { column, .. },
                ..
            }) => {
                let database = name.database.as_deref().unwrap_or(self.database);
                self.drop_column_effect(database, &name.table, column)
                    .await?
            }
            _ if is_purge(command) => Some("PURGE removes the rows at once".to_owned()),
            _ => None,
        };
        Ok(effect.as_deref().map(preview_of))
    }

    async fn erase_effect(&self, erase: &Erase) -> Result<Option<String>> {
        self.ensure_fresh_catalog().await?;
        let mut devices = Vec::new();
        for device in &erase.devices {
            devices.push(lit(self.resolve_device(device)?));
        }

        let catalog = &self.query_ctx.catalog;
        let named = catalog.database(self.database);
        let mut total = Some(0);
        for database in catalog.policies(self.database) {
            // A retention policy may route by another tag than its database.
            let tags = [
                &*database.routing_tag,
                &*named.unwrap_or(database).routing_tag,
            ];
            for table in database.tables.values() {
                if let Some(earlier) = total
                    && let Some(filter) = device_filter(table, tags, &devices)
                {
                    let rows = self.count_rows(database, table, filter).await;
                    total = rows.ok().map(|rows| earlier + rows);
                }
            }
        }

        Ok(Some(format!(
            "ERASE DEVICE removes {}, and any history in views and dropped tables",
            format_rows(total)
        )))
    }

    /// Returns `None` if there is no such field, so that the statement itself reports that.
    async fn drop_column_effect(
        &self,
        database: &str,
        table: &str,
        column: &str,
    ) -> Result<Option<String>> {
        self.ensure_fresh_catalog().await?;
        let Some(database) = self.query_ctx.catalog.database(database) else {
            return Ok(None);
        };
        let Some(table) = database.tables.get(table) else {
            return Ok(None);
        };
        if !table.fields().any(|field| *field.name == *column) {
            return Ok(None);
        }

        let filter = ident(column).is_not_null();
        let rows = self.count_rows(database, table, filter).await;
        Ok(Some(format!(
            "DROP COLUMN removes a value from {}",
            format_rows(rows.ok())
        )))
    }

    /// Counts the rows of `table` that satisfy `filter`. Callers tolerate a failure, because their
    /// statements work even if some file cannot be read.
    async fn count_rows(
        &self,
        database: &Arc<DatabaseSchema>,
        table: &Arc<TableSchema>,
        filter: Expr,
    ) -> Result<u64> {
        let session = self.new_session();
        let provider = ShardedTable::new(database.clone(), table.clone(), ScanKind::All);
        let source = provider_as_source(Arc::new(provider));
        let count = session.aggregate_functions()["count"].call(vec![lit(1_i64)]);
        let plan =
            LogicalPlanBuilder::scan(TableReference::bare(table.name.clone()), source, None)?
                .filter(filter)?
                .aggregate(Vec::<Expr>::new(), [count])?
                .build()?;

        let rows: ScalarValue = Box::pin(self.execution.evaluate_scalar(
            self.query_ctx,
            &session,
            plan,
        ))
        .await?;
        Ok(i64::try_from(rows)?.unsigned_abs())
    }
}

/// Returns the filter for the rows that have one of `devices` in one of `tags`, or `None` if `table`
/// has none of these tags.
fn device_filter(table: &TableSchema, tags: [&str; 2], devices: &[Expr]) -> Option<Expr> {
    let present = table
        .tags()
        .into_iter()
        .filter(|tag| tags.contains(&&*tag.name));
    let tests = present.map(|tag| ident(&*tag.name).in_list(devices.to_vec(), false));
    tests.reduce(Expr::or)
}

/// Returns whether `command` is `PURGE DROPPED id`, or ends in `PURGE`.
fn is_purge(command: &Command) -> bool {
    match command {
        Command::PurgeDropped { .. } => true,
        Command::DropDatabase { removal, .. }
        | Command::DropTable { removal, .. }
        | Command::DropView { removal, .. }
        | Command::AlterDatabase { removal, .. }
        | Command::AlterTable(AlterTable {
            action: Action::Retention(_, removal),
            ..
        }) => *removal == Removal::Immediate,
        _ => false,
    }
}
