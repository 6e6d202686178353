//! `CREATE MATERIALIZED VIEW`: plans the view's query, checks its form and commits the definition.

use std::sync::Arc;

use super::QueryExecution;
use super::describe::describe_command;
use super::output::PlanOutput;
use super::side_effects::Progress;
use crate::Result;
use crate::catalog::materialized_view::definition::define_view;
use crate::catalog::materialized_view::materialize;
use crate::commands::table_syntax::text_from;
use crate::commands::view_syntax::CreateView;
use crate::error::Error;
use crate::execution::outcome::CommandOutcome;
use crate::runtime::context::QueryContext;

impl QueryExecution {
    /// Runs or describes `create`, whose permission has been checked.
    pub(super) async fn create_view(
        &self,
        query_ctx: &Arc<QueryContext>,
        create: &CreateView,
    ) -> Result<PlanOutput> {
        if self.options.describe_only {
            let outcome = CommandOutcome::Message(String::new());
            return Ok(describe_command(&outcome, Vec::new()));
        }
        self.ensure_fresh_catalog(query_ctx).await?;
        let name = create.name.table.as_str();
        let database = create.name.database.as_deref().unwrap_or(&self.database);
        let schema = query_ctx.catalog.database(database);
        if schema.is_some_and(|schema| schema.view(name).is_some()) {
            let message = format!("materialized view {name} already exists");
            return if create.if_not_exists {
                Ok(CommandOutcome::Message(message).into())
            } else {
                Err(Error::sql(format!(
                    "{message}: drop it, or use CREATE MATERIALIZED VIEW IF NOT EXISTS"
                )))
            };
        }

        let session = self.new_session(query_ctx);
        let sql = text_from(&self.sql, create.query_start);
        let query = self.logical_plan(&session, &sql).await?;
        let (source, definition) = define_view(name, create.retention_ns, &query)?;
        if schema.is_none_or(|schema| schema.id != source.database) {
            return Err(Error::sql(format!(
                "table {} is not in database {database}: create the view in the database of its \
                 table",
                source.name
            )));
        }

        self.side_effects.set(Progress::Started);
        let cluster = &self.executor.cluster;
        let catalog = cluster.catalog_service();
        let id = catalog.create_view(&source, definition).await?;
        materialize(cluster, database, |_, view| view.id == id).await;

        let mut message = format!("created materialized view {name}");
        let hides_rows = |dropped: &&model::DroppedObject| {
            let has_scope = match dropped.table {
                Some(table) => table == source.id,
                None => dropped.database == source.database && source.retention.is_none(),
            };
            dropped.kind.is_retention() && has_scope
        };
        if let Some(shortening) = cluster.catalog().dropped.values().find(hides_rows) {
            message += &format!(
                "; it lacks the rows that a shortened retention hides: to include them, run UNDROP \
                 {} and shorten the retention again",
                shortening.id
            );
        }
        Ok(CommandOutcome::Message(message).into())
    }
}
