//! Retention cutoffs: the oldest timestamp that each database and table retains.
//!
//! A table follows the cutoff of its database until it is given a retention period of its own. From
//! then on it has its own cutoff, which may be earlier or later. No cutoff moves back.
//!
//! ```text
//! {"1": 1700000000000000000, "1.7": 1600000000000000000}      database 1, and its table 7
//! ```

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::{DatabaseId, TableId};
use crate::point::Timestamp;

/// A database, or one of its tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct Scope(DatabaseId, Option<TableId>);

impl From<Scope> for String {
    fn from(Scope(database, table): Scope) -> String {
        match table {
            None => database.to_string(),
            Some(table) => format!("{database}.{table}"),
        }
    }
}

impl TryFrom<String> for Scope {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Scope, Self::Error> {
        Ok(match text.split_once('.') {
            None => Scope(DatabaseId(text.parse()?), None),
            Some((database, table)) => {
                Scope(DatabaseId(database.parse()?), Some(TableId(table.parse()?)))
            }
        })
    }
}

/// The cutoffs of databases and tables. Where a method takes an `Option<TableId>`, `None` stands
/// for the database itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Cutoffs(BTreeMap<Scope, Timestamp>);

impl Cutoffs {
    /// Creates a set with the cutoff of one database.
    pub fn for_database(database: DatabaseId, cutoff: Timestamp) -> Cutoffs {
        Cutoffs(BTreeMap::from([(Scope(database, None), cutoff)]))
    }

    /// Returns the cutoff that applies to a table, or the minimum timestamp if there is none.
    pub fn of(&self, database: DatabaseId, table: TableId) -> Timestamp {
        self.get(database, Some(table))
            .or_else(|| self.get(database, None))
            .unwrap_or(Timestamp(i64::MIN))
    }

    /// Returns the cutoff that was set for exactly this database or table.
    pub fn get(&self, database: DatabaseId, table: Option<TableId>) -> Option<Timestamp> {
        self.0.get(&Scope(database, table)).copied()
    }

    /// Sets a cutoff, unless the current one is later.
    pub fn advance(&mut self, database: DatabaseId, table: Option<TableId>, cutoff: Timestamp) {
        let current = self.0.entry(Scope(database, table)).or_insert(cutoff);
        *current = cutoff.max(*current);
    }

    /// Sets the cutoff of a table, even to an earlier time.
    pub fn replace(&mut self, database: DatabaseId, table: TableId, cutoff: Timestamp) {
        self.0.insert(Scope(database, Some(table)), cutoff);
    }

    /// Advances to every cutoff of `other`.
    pub fn merge(&mut self, other: &Cutoffs) {
        for (database, table, cutoff) in other.iter() {
            self.advance(database, table, cutoff);
        }
    }

    /// Keeps the cutoffs for which `keep` returns `true`.
    pub fn retain(&mut self, keep: impl Fn(DatabaseId, Option<TableId>) -> bool) {
        self.0.retain(|scope, _| keep(scope.0, scope.1));
    }

    /// Returns all cutoffs, ordered by database and then by table.
    pub fn iter(&self) -> impl Iterator<Item = (DatabaseId, Option<TableId>, Timestamp)> {
        self.0
            .iter()
            .map(|(scope, cutoff)| (scope.0, scope.1, *cutoff))
    }

    /// Returns whether there is no cutoff.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether a table of `database` has its own cutoff.
    pub fn has_tables_of(&self, database: DatabaseId) -> bool {
        let bound = |table| Scope(database, Some(TableId(table)));
        self.0.range(bound(0)..=bound(u32::MAX)).next().is_some()
    }

    /// Returns whether any table has its own cutoff.
    pub fn has_tables(&self) -> bool {
        self.0.keys().any(|scope| scope.1.is_some())
    }

    /// Returns one set for each database in which a cutoff is later than in `applied`.
    ///
    /// A set has all cutoffs of its database and must take effect as a whole. Otherwise the
    /// database's cutoff could expire the rows of a table that retains them for longer.
    pub fn updates_for(&self, applied: &Cutoffs) -> Vec<Cutoffs> {
        let mut by_database: BTreeMap<DatabaseId, Cutoffs> = BTreeMap::new();
        for (database, table, cutoff) in self.iter() {
            let update = by_database.entry(database).or_default();
            update.advance(database, table, cutoff);
        }
        let is_new = |update: &Cutoffs| {
            update
                .iter()
                .any(|(database, table, cutoff)| applied.get(database, table) < Some(cutoff))
        };
        by_database.into_values().filter(is_new).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATABASE: DatabaseId = DatabaseId(1);

    #[test]
    fn table_cutoff_overrides_the_database_in_both_directions() {
        let mut cutoffs = Cutoffs::for_database(DATABASE, Timestamp(50));
        cutoffs.advance(DATABASE, Some(TableId(1)), Timestamp(10));
        cutoffs.advance(DATABASE, Some(TableId(2)), Timestamp(90));
        cutoffs.advance(DATABASE, Some(TableId(2)), Timestamp(80));
        let of = |table| cutoffs.of(DATABASE, TableId(table)).0;
        assert_eq!([1, 2, 3].map(of), [10, 90, 50]);
        assert_eq!(cutoffs.of(DatabaseId(2), TableId(4)), Timestamp(i64::MIN));
    }

    #[test]
    fn update_of_a_database_repeats_the_cutoffs_of_its_tables() {
        let mut applied = Cutoffs::for_database(DATABASE, Timestamp(50));
        applied.advance(DATABASE, Some(TableId(1)), Timestamp(10));
        applied.advance(DatabaseId(2), None, Timestamp(7));
        assert_eq!(applied.updates_for(&applied), []);

        let mut latest = applied.clone();
        latest.advance(DATABASE, None, Timestamp(60));
        let mut expected = latest.clone();
        expected.retain(|database, _| database == DATABASE);
        assert_eq!(latest.updates_for(&applied), [expected]);
    }
}
