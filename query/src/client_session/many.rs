//! Runs a command once for each row of values. The rows of `INSERT … VALUES` are combined into one
//! statement, so that they share a write.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::ErrorKind;
use xxhash_rust::xxh3::xxh3_64;

use super::{Bound, PreparedStatement, Session, Value, ValueRows, bind};
use crate::Result;
use crate::error::Error;
use crate::options::insert_window::InsertWindow;

impl Session {
    /// Announces an execution of `statement`. Consecutive executions of one `INSERT … VALUES` with
    /// parameters form a batch, whose rows must not overwrite each other, like those of a statement.
    pub fn continue_batch(&mut self, statement: &PreparedStatement) {
        if statement.values_start.is_none() || statement.placeholders.is_empty() {
            return self.end_batch();
        }
        let hash = Some(xxh3_64(statement.sql.as_bytes()));
        if self.batch_statement != hash {
            self.batch_statement = hash;
            self.options.insert_window = Some(Arc::new(InsertWindow::for_batch()));
        }
    }

    /// Ends the batch of [`Session::continue_batch`], if there is one.
    pub fn end_batch(&mut self) {
        self.batch_statement = None;
        self.options.insert_window = None;
    }

    /// Runs the command `statement` for each of `rows`, in order, and returns the total number of
    /// affected rows. `earlier_rows` is added to it, for a caller that receives the rows in parts.
    ///
    /// # Errors
    ///
    /// Fails like [`Session::execute`]. Earlier executions are not undone.
    pub async fn execute_many(
        &self,
        statement: &PreparedStatement,
        mut rows: &[Vec<Value>],
        earlier_rows: u64,
    ) -> Result<u64> {
        let mut affected = earlier_rows;
        let mut step = statement.values_start.map_or(1, |_| rows.len());
        while !rows.is_empty() {
            let (next, rest) = rows.split_at(step.min(rows.len()));
            match self.execute_rows(statement, next).await {
                Ok(count) => (affected, rows) = (affected + count, rest),
                // The limits on a statement are checked before it runs.
                Err(Error::TooLarge { .. }) if next.len() > 1 => step = next.len() / 2,
                Err(error) if affected > 0 => return Err(error.after_rows(affected, None)),
                Err(error) => return Err(error),
            }
        }
        Ok(affected)
    }

    /// Runs a [batchable](PreparedStatement::is_batchable) statement for each of `rows` in one
    /// write, with the effect of separate executions. Returns the total number of stored rows.
    ///
    /// Returns `None` if the executions must be repeated in smaller groups, because one is invalid
    /// or could affect another. Executions before that one may have been stored.
    ///
    /// # Errors
    ///
    /// Fails for a reason that is not in the rows, such as a timeout. Any of them may be stored.
    pub async fn execute_together(
        &self,
        statement: &PreparedStatement,
        rows: ValueRows,
    ) -> Result<Option<u64>> {
        debug_assert!(statement.is_batchable());
        let mut session = self.clone();
        session.options.value_rows = Some(rows);
        let unbound = Bound {
            sql: statement.sql.clone(),
            parameters: BTreeMap::new(),
            dialect: statement.dialect,
            is_query: false,
        };

        match session.execute_command(&unbound).await {
            Ok(outcome) => Ok(outcome.rows().filter(|&stored| stored > 0)),
            Err(error) => match error.root_cause() {
                Error::DeadlineExceeded { .. }
                | Error::TokenQueueTimeout { .. }
                | Error::Killed { .. } => Err(error),
                cause if cause.kind() == ErrorKind::InvalidRequest => Ok(None),
                _ => Err(error),
            },
        }
    }

    async fn execute_rows(
        &self,
        statement: &PreparedStatement,
        rows: &[Vec<Value>],
    ) -> Result<u64> {
        let bound = bind::bind_rows(statement, rows, self.engine.max_sql_bytes())?;
        let outcome = self.execute_command(&bound).await?;
        Ok(outcome.rows().unwrap_or(0))
    }
}
