//! `CREATE MATERIALIZED VIEW`: plans the view's query, checks its form and commits the definition.

use super::CommandContext;
use crate::Result;
use crate::catalog::materialized_view::definition::define_view;
use crate::catalog::materialized_view::materialize;
use crate::commands::syntax::table::text_from;
use crate::commands::syntax::view::CreateView;
use crate::error::Error;
use crate::execution::side_effects::Progress;

impl CommandContext<'_> {
    /// Runs `create`, and returns its status message.
    pub(crate) async fn create_view(&self, create: &CreateView) -> Result<String> {
        self.ensure_fresh_catalog().await?;
        let name = create.name.table.as_str();
        let database = create.name.database.as_deref().unwrap_or(self.database);
        let schema = self.query_ctx.catalog.database(database);
        if schema.is_some_and(|schema| schema.view(name).is_some()) {
            let message = format!("materialized view {name} already exists");
            return if create.if_not_exists {
                Ok(message)
            } else {
                Err(Error::sql(format!(
                    "{message}: drop it, or use CREATE MATERIALIZED VIEW IF NOT EXISTS"
                )))
            };
        }

        let session = self.new_session();
        let sql = text_from(self.sql, create.query_start);
        let query = self.plan_query(&session, &sql, None).await?;
        let (source, definition) = define_view(name, create.retention_ns, &query)?;
        if schema.is_none_or(|schema| schema.id != source.database) {
            return Err(Error::sql(format!(
                "table {} is not in database {database}: create the view in the database of its \
                 table",
                source.name
            )));
        }

        self.side_effects.set(Progress::Started);
        let cluster = self.cluster;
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
        Ok(message)
    }
}
