//! The description of the rows of one file, by which a user can see that they were read correctly.

use model::{ColumnType, Timestamp};

/// Maximum number of tags, and of fields, that are listed.
const MAX_COLUMNS: usize = 1_000;

/// The times, tags and types of the rows of one CSV, JSON or Parquet file.
#[derive(Debug, Default)]
pub struct Summary {
    /// The earliest and the latest time, unless the rows get their arrival time.
    pub span: Option<(Timestamp, Timestamp)>,
    /// The columns that the times come from.
    pub time_columns: Vec<String>,
    /// Whether times without an offset were read as UTC because no zone was given.
    pub assumes_utc: bool,
    /// The names of the tags.
    pub tags: Vec<String>,
    /// The names and types of the fields.
    pub fields: Vec<(String, ColumnType)>,
    /// Number of placeholders, such as `N/A` and NaN.
    pub absent_values: u64,
    /// Number of rows that were skipped because they have no value.
    pub empty_rows: u64,
}

impl Summary {
    #[inline]
    pub(crate) fn add_time(&mut self, time: Timestamp) {
        let (earliest, latest) = self.span.unwrap_or((time, time));
        self.span = Some((earliest.min(time), latest.max(time)));
    }

    /// Adds a tag, unless it is listed.
    pub(crate) fn add_tag(&mut self, name: &str) {
        if self.tags.len() < MAX_COLUMNS && !self.tags.iter().any(|tag| tag == name) {
            self.tags.push(name.to_owned());
        }
    }

    /// Adds a field. If it is listed as an integer, it takes the wider `kind`.
    pub(crate) fn add_field(&mut self, name: &str, kind: ColumnType) {
        let is_full = self.fields.len() == MAX_COLUMNS;
        match self.fields.iter_mut().find(|(field, _)| field == name) {
            Some((_, listed)) if listed.is_integer() && kind == ColumnType::F64 => *listed = kind,
            None if !is_full => self.fields.push((name.to_owned(), kind)),
            _ => {}
        }
    }
}
