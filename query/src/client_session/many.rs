//! Runs a command once for each row of values. The rows of `INSERT … VALUES` are combined into one
//! statement, so that they share a write.

use super::{PreparedStatement, Session, Value, bind};
use crate::Result;
use crate::error::Error;

impl Session {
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
                Err(error) if affected > 0 => return Err(error.after_rows(affected)),
                Err(error) => return Err(error),
            }
        }
        Ok(affected)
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
