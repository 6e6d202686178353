//! Databases and tables as other crates ask for them: made, changed and dropped.
//!
//! The metadata group decides; the rows of what it has forgotten go with an entry in every shard's log.

use std::sync::Arc;

use futures::future::join_all;
use model::schema::{NewColumn, SchemaError};
use model::{Catalog, DatabaseSchema, TableId, Timestamp};
use storage::entry::{Entry, WritePart};

use crate::metadata::command::{Command, Decided};
use crate::metadata::missing;
use crate::node::Cluster;
use crate::replica::Replica;
use crate::{Error, Result};

/// What became of a request for columns.
#[derive(Clone, Debug)]
pub struct Agreed {
    /// The catalog that has every column that could be added.
    pub catalog: Arc<Catalog>,
    /// Why the others could not, one each; empty where all are there.
    pub refused: Vec<SchemaError>,
}

impl Cluster {
    /// Creates a database. One that exists alike is fine.
    pub async fn create_database(&self, name: &str, routing_tag: Option<&str>, retention_ns: Option<i64>) -> Result<Arc<DatabaseSchema>> {
        let command = Command::CreateDatabase { name: name.into(), routing_tag: routing_tag.map(Into::into), retention_ns };
        self.metadata.decide(command).await?.expect_done(name, None)?;
        if retention_ns.is_some() {
            self.cutoffs.advance(Some(name)).await?;
        }
        self.catalog().database(name).cloned().ok_or_else(|| Error::NoDatabase { name: name.to_owned() })
    }

    /// Agrees on new tables and columns; those that are there already alike are fine. What cannot be added is told for each. Beside a
    /// conflict nothing else is added to its table, because the lines that bring it are refused with all that they have; of a list so long
    /// that it takes several decisions (`metadata/command.rs`), that holds for each.
    pub async fn add_columns(&self, database: &str, tables: Vec<(Arc<str>, Vec<NewColumn>)>) -> Result<Agreed> {
        let catalog = self.catalog();
        let Some(schema) = catalog.database(database) else { return Err(Error::NoDatabase { name: database.to_owned() }) };
        let missing = missing(schema, &tables);
        if missing.is_empty() {
            return Ok(Agreed { catalog, refused: Vec::new() });
        }
        let mut refused = Vec::new();
        for decided in self.metadata.add_columns(&schema.name, missing).await? {
            match decided {
                Decided::Added { refused: more } => refused.extend(more),
                other => other.expect_done(database, None)?,
            }
        }
        Ok(Agreed { catalog: self.catalog(), refused })
    }

    /// Whether the tables and columns of all databases take as much as they may, so that no new ones are agreed on.
    pub fn has_full_schema(&self) -> bool {
        self.metadata.state().has_full_schema()
    }

    /// Forgets a database and drops its tables' rows in all shards.
    pub async fn drop_database(&self, name: &str) -> Result<()> {
        let asked = self.shared.chance.lock().number();
        match self.metadata.decide(Command::DropDatabase { name: name.into(), asked }).await? {
            Decided::Dropped { tables } => {
                self.drop_rows(&tables).await;
                Ok(())
            }
            other => other.expect_done(name, None),
        }
    }

    /// Forgets a table and drops its rows in all shards.
    pub async fn drop_table(&self, database: &str, table: &str) -> Result<()> {
        let asked = self.shared.chance.lock().number();
        let command = Command::DropTable { database: database.into(), table: table.into(), asked };
        match self.metadata.decide(command).await? {
            Decided::Dropped { tables } => {
                self.drop_rows(&tables).await;
                Ok(())
            }
            other => other.expect_done(database, Some(table)),
        }
    }

    /// Sets how long rows are kept; `None` for ever.
    pub async fn set_retention(&self, database: &str, retention_ns: Option<i64>) -> Result<()> {
        let decided = self.metadata.decide(Command::SetRetention { database: database.into(), retention_ns }).await?;
        decided.expect_done(database, None)?;
        self.cutoffs.advance(Some(database)).await
    }

    /// The instant before which rows of a database are refused and hidden, if it has (or had) a retention.
    pub fn cutoff(&self, database: &DatabaseSchema) -> Option<Timestamp> {
        self.metadata.state().cutoffs.get(&database.id).copied()
    }

    /// Tells every shard that these tables' rows are gone. Nobody sees them any more in any case: a shard that cannot be told now is told by
    /// whoever leads it next, and an error would have the asker repeat what is done.
    async fn drop_rows(&self, tables: &[TableId]) {
        let all = self.shards_that_run().into_iter().map(|shard| async move {
            for entry in Entry::drops(tables) {
                self.propose(shard, entry).await?;
            }
            Ok::<(), Error>(())
        });
        for error in join_all(all).await.into_iter().filter_map(Result::err) {
            tracing::warn!(%error, "a shard is told later that tables were dropped");
        }
    }

    /// Tells a shard of the drops that it has missed, before it is given parts of these tables. It would acknowledge rows that nobody sees, of
    /// a sender that has missed them too.
    pub(crate) async fn drop_forgotten(&self, replica: &Replica, parts: &[WritePart]) -> Result<()> {
        let catalog = self.catalog();
        let tables = parts.iter().flat_map(|part| &part.batches).map(|batch| batch.table);
        let mut missed: Vec<TableId> =
            tables.filter(|table| catalog.has_forgotten(*table) && !replica.store().has_dropped(*table)).collect();
        missed.sort_unstable();
        missed.dedup();
        for entry in Entry::drops(&missed) {
            // Boxed: it is rare, and every write would hold its room.
            Box::pin(replica.propose(entry)).await?;
        }
        Ok(())
    }
}
