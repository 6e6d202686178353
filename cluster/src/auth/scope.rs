//! Scopes, which limit a token to the rows of one customer (decision 0082).

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use model::schema::{ALERT_HISTORY_TABLE, TIME_COLUMN, validate_name};
use model::{Catalog, Column, DatabaseSchema, TableSchema};
use serde::{Deserialize, Serialize};

/// Maximum number of values of a scope.
pub const MAX_SCOPE_VALUES: usize = 100;
/// Maximum length of one value in bytes.
pub const MAX_SCOPE_VALUE_BYTES: usize = 255;

/// The rows that have one of some values in one tag.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Scope {
    tag: Arc<str>,
    /// Never empty, and without the empty string.
    values: BTreeSet<String>,
}

/// The reason why a tag and its values are not a scope.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScopeError {
    /// No tag can have this name.
    #[error("invalid scope: '{0:.64}' is not the name of a tag; write it as in customer=acme")]
    InvalidTag(String),
    /// There are no values, or too many.
    #[error("invalid scope: it has {0} values; give 1 to {MAX_SCOPE_VALUES}")]
    ValueCount(usize),
    /// A value is empty, too long or not printable.
    #[error(
        "invalid scope: a value must have 1 to {MAX_SCOPE_VALUE_BYTES} bytes, and no control \
         characters"
    )]
    InvalidValue,
}

impl Scope {
    /// Creates the scope of the rows whose `tag` has one of `values`.
    ///
    /// # Errors
    ///
    /// Fails if the tag or a value is invalid, or if the number of values is.
    pub fn new(tag: &str, values: impl IntoIterator<Item = String>) -> Result<Scope, ScopeError> {
        Scope::check_tag(tag)?;

        let values = BTreeSet::from_iter(values);
        if !(1..=MAX_SCOPE_VALUES).contains(&values.len()) {
            return Err(ScopeError::ValueCount(values.len()));
        }
        let is_valid = |value: &String| {
            (1..=MAX_SCOPE_VALUE_BYTES).contains(&value.len()) && !value.contains(char::is_control)
        };
        if !values.iter().all(is_valid) {
            return Err(ScopeError::InvalidValue);
        }

        Ok(Scope {
            tag: tag.into(),
            values,
        })
    }

    /// Checks that a scope can name `tag`.
    ///
    /// # Errors
    ///
    /// Fails if no tag can have this name.
    pub fn check_tag(tag: &str) -> Result<(), ScopeError> {
        if tag == TIME_COLUMN || validate_name("tag", tag).is_err() {
            return Err(ScopeError::InvalidTag(tag.to_owned()));
        }
        Ok(())
    }

    /// Returns the name of the tag.
    pub fn tag(&self) -> &Arc<str> {
        &self.tag
    }

    /// Returns the values, of which there is at least one.
    pub fn values(&self) -> &BTreeSet<String> {
        &self.values
    }

    /// Returns the value, if there is only one.
    pub fn only_value(&self) -> Option<&str> {
        let first = self.values.first().map(String::as_str);
        first.filter(|_| self.values.len() == 1)
    }

    /// Returns the scope's tag in `table`, or `None` if the table is hidden from the scope. A field
    /// of that name does not count, because it is not part of a row's identity.
    pub fn column<'a>(&self, table: &'a TableSchema) -> Option<&'a Column> {
        // An alert may compute its rows from those of several customers.
        let source = table.view_source.as_deref().unwrap_or(table);
        let is_visible = &*source.name != ALERT_HISTORY_TABLE;
        table
            .column(&self.tag)
            .filter(|column| is_visible && column.is_tag())
    }

    /// Removes the hidden tables and their materialized views from a restricted `catalog`.
    pub(super) fn hide_tables(&self, catalog: &mut Catalog) {
        for database in catalog.databases.values_mut() {
            let database: &mut DatabaseSchema = Arc::make_mut(database);
            database.hidden_tables.clear();
            database
                .tables
                .retain(|_, table| self.column(table).is_some());

            let views = database.views();
            let names = views.map(|(_, view)| view.definition.name.clone());
            database.view_names = names.collect();
        }
    }
}

impl fmt::Display for Scope {
    /// Prints `tag=value` for each value, separated by spaces.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, value) in self.values.iter().enumerate() {
            let separator = if index == 0 { "" } else { " " };
            write!(f, "{separator}{}={value}", self.tag)?;
        }
        Ok(())
    }
}
