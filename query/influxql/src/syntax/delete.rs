//! The syntax of `DELETE` and `DROP SERIES`.

use super::ast::{Delete, Measurement, Statement};
use super::parser::Parser;

impl Parser<'_> {
    /// Parses `[FROM measurement, …] [WHERE condition]`, of which at least one is required.
    pub(super) fn delete(&mut self, is_drop_series: bool) -> Result<Statement, String> {
        if !self.is_at(0, "FROM") && !self.is_at(0, "WHERE") {
            return Err(self.unexpected("FROM, WHERE"));
        }
        self.check_escapes()?;

        let sources = if self.accept("FROM") {
            self.list(Self::measurement)?
        } else {
            vec![Measurement::all()]
        };
        // InfluxDB rejects these too. `week.cpu` could also be the name of a measurement.
        let is_qualified =
            |source: &Measurement| source.database.is_some() || source.policy.is_some();
        if sources.iter().any(is_qualified) {
            let message = "a delete cannot name a database or retention policy: select them with \
                           the parameter db, as D or D/P, and put a name with dots in double quotes";
            return Err(message.to_owned());
        }

        Ok(Statement::Delete(Box::new(Delete {
            is_drop_series,
            sources,
            condition: self.clause("WHERE", Self::expr)?,
        })))
    }
}
