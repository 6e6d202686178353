//! Reports what a statement that cannot be undone would remove, instead of running it.
//!
//! Interactive clients request this for every statement, so they need not parse SQL to know when to
//! ask for confirmation. `DELETE` and `UPDATE` make their own preview, even if they can be undone.

use std::collections::HashMap;
use std::sync::Arc;

use cluster::Removal;
use datafusion::arrow::datatypes::Schema;
use datafusion::common::{ScalarValue, TableReference};
use datafusion::datasource::provider_as_source;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::logical_expr::{Expr, LogicalPlanBuilder, ident, lit};
use datafusion::physical_plan::stream::EmptyRecordBatchStream;

use super::CommandContext;
use crate::Result;
use crate::catalog::materialized_view::merge::aggregate_call;
use crate::commands::syntax::alter_table::{Action, AlterTable};
use crate::commands::syntax::erase::Erase;
use crate::commands::syntax::parser::Command;
use crate::execution::output::PlanOutput;
use crate::runtime::result_stream::EFFECT_KEY;
use crate::scan::table_provider::{ScanKind, ShardedTable};

/// Returns the result of a statement that has not run. `effect` says what it would do.
pub(super) fn preview_of(effect: &str) -> PlanOutput {
    preview_with(format!("{effect}. This cannot be undone."))
}

/// Like [`preview_of`], with the complete `text`.
pub(super) fn preview_with(text: String) -> PlanOutput {
    let metadata = HashMap::from([(EFFECT_KEY.to_owned(), text)]);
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
            Command::AlterTable(AlterTable {
                name,
                if_exists,
                action: Action::Load(load),
                ..
            }) if load.replaces => self.replace_effect(name, *if_exists, load).await?,
            _ if is_purge(command) => Some("PURGE removes the rows at once".to_owned()),
            _ => None,
        };
        Ok(effect.as_deref().map(preview_of))
    }

    async fn erase_effect(&self, erase: &Erase) -> Result<Option<String>> {
        let devices = self.resolve_devices(erase)?;
        let inspection = self.inspect_erasure(erase, &devices).await?;
        let visible = inspection
            .found
            .iter()
            .filter(|table| table.is_visible_table);
        let total = visible.map(|table| table.rows).sum();

        let mut effects = vec![format!(
            "ERASE DEVICE removes {}, and any history in views and dropped tables",
            format_rows(total)
        )];
        effects.extend(inspection.notices);
        Ok(Some(effects.join("; ")))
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
        let provider = ShardedTable::new(database.clone(), table.clone(), ScanKind::All);
        let rows = self.count_rows(provider, filter).await;
        Ok(Some(format!(
            "DROP COLUMN removes a value from {}",
            format_rows(rows.ok())
        )))
    }

    /// Counts the rows of `table` that satisfy `filter`.
    pub(super) async fn count_rows(&self, table: ShardedTable, filter: Expr) -> Result<u64> {
        let count = aggregate_call("count", vec![lit(1_i64)])?;
        let rows = self.aggregate_rows(table, filter, count).await?;
        Ok(i64::try_from(rows)?.unsigned_abs())
    }

    /// Evaluates the aggregate `call` over the rows of `table` that satisfy `filter`.
    pub(super) async fn aggregate_rows(
        &self,
        table: ShardedTable,
        filter: Expr,
        call: Expr,
    ) -> Result<ScalarValue> {
        // Without an alias, each optimizer rule formats the call, which may list thousands of ids.
        let call = call.alias("value");
        let name = TableReference::bare(table.table().name.clone());
        let plan = LogicalPlanBuilder::scan(name, provider_as_source(Arc::new(table)), None)?
            .filter(filter)?
            .aggregate(Vec::<Expr>::new(), [call])?
            .build()?;

        let session = self.new_session();
        let value = self
            .execution
            .evaluate_scalar(self.query_ctx, &session, plan);
        Box::pin(value).await
    }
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
