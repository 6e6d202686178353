//! Chooses the time column and the tags of a CSV or Parquet file from its first rows.
//!
//! Rows with the same time and tags overwrite each other, so a missed tag loses data. Without
//! `--tags`, the text columns at the start of a file therefore become tags of a new table. That is
//! where `SELECT *` puts them (docs/design/decisions/0029-file-import.md).

use std::collections::HashMap;

use model::escape::is_valid_name;
use model::schema::TIME_COLUMN;

use crate::error::{Error, Result};
use crate::item::{Item, ReadContext};

/// Names of the time column, in order of preference. Case is ignored.
const TIME_NAMES: [&str; 3] = [TIME_COLUMN, "_time", "timestamp"];

/// The note for rows without timestamps.
pub(crate) const NO_TIME_COLUMN: &str =
    "no time column, so rows get their arrival time; name one with --time-column";

/// The cells of a row as text. NULL is `None`.
pub(crate) type Row = Vec<Option<String>>;

/// The kind of values in a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    /// Text that the file's metadata declares to be a tag.
    Tag,
    /// Text that the file's metadata declares to be a field.
    Field,
    /// Text, or only NULLs of an unknown type.
    Text,
    Timestamp,
    Float,
    Other,
}

/// The first rows of a file. Every row has one cell for each name.
pub(crate) struct Sample<'a> {
    pub(crate) names: &'a [String],
    pub(crate) contents: &'a [Content],
    pub(crate) rows: &'a [&'a Row],
}

/// The indexes of the columns that are not fields.
pub(crate) struct Layout {
    pub(crate) time: Option<usize>,
    pub(crate) tags: Vec<usize>,
}

impl Sample<'_> {
    /// Chooses the layout, and emits a note about each choice that the user should check.
    pub(crate) fn layout(&self, context: &ReadContext) -> Result<Layout> {
        let mut requested = context
            .options
            .mapping
            .tags
            .iter()
            .chain(&context.options.mapping.time_key);
        if let Some(missing) = requested.find(|name| !self.names.contains(name)) {
            return Err(Error::ColumnNotFound {
                column: missing.clone(),
                available: self.names.to_vec(),
            });
        }

        let time = self.time_column(context.options.mapping.time_key.as_deref());
        let is_inferred = context.infers_tags();
        let is_declared = |column: usize| context.is_declared_tag(&self.names[column]);
        let inferred = if is_inferred {
            self.infer_tags(time, &is_declared)
        } else {
            Vec::new()
        };
        let tags: Vec<usize> = (0..self.names.len())
            .filter(|column| Some(*column) != time)
            .filter(|column| is_declared(*column) || inferred.contains(column))
            .collect();

        let note = |text: String| context.emit(Item::Note(text));
        if !inferred.iter().all(|column| is_declared(*column)) {
            let names: Vec<&str> = tags.iter().map(|tag| self.names[*tag].as_str()).collect();
            note(format!(
                "the tags are {}; choose others with --tags",
                names.join(", ")
            ))?;
        }
        match time.map(|time| self.count_repeated_keys(time, &tags)) {
            None => note(NO_TIME_COLUMN.to_owned())?,
            Some(0) => {}
            // The reader fails at the first such row.
            Some(_) if is_inferred => {}
            Some(repeated) => note(format!(
                "{repeated} of the first {} rows overwrite an earlier row with the same time and \
                 tags; list the columns that identify a series with --tags",
                self.rows.len()
            ))?,
        }
        Ok(Layout { time, tags })
    }

    fn time_column(&self, requested: Option<&str>) -> Option<usize> {
        if let Some(requested) = requested {
            return self.names.iter().position(|name| name == requested);
        }
        let find = |wanted: &str| {
            self.names
                .iter()
                .position(|n| n.eq_ignore_ascii_case(wanted))
        };
        let by_name = TIME_NAMES.into_iter().find_map(find);
        let timestamps = (0..self.names.len()).filter(|c| self.contents[*c] == Content::Timestamp);
        by_name.or_else(|| timestamps.min_by_key(|column| self.names[*column].is_empty()))
    }

    /// Returns the tags of the file's metadata, or else the leading text columns. If rows would
    /// then overwrite each other, adds the fewest following columns that prevent it.
    fn infer_tags(&self, time: Option<usize>, is_declared: &dyn Fn(usize) -> bool) -> Vec<usize> {
        let columns =
            (0..self.names.len()).filter(|c| Some(*c) != time && !self.names[*c].is_empty());
        if self.contents.contains(&Content::Tag) || self.contents.contains(&Content::Field) {
            return columns
                .filter(|c| self.contents[*c] == Content::Tag)
                .collect();
        }

        let cells = |column: usize| {
            self.rows
                .iter()
                .filter_map(move |row| row[column].as_deref())
        };
        let (declared, candidates): (Vec<usize>, Vec<usize>) =
            columns.partition(|column| is_declared(*column));
        // Every row needs a field, so its last value cannot be a tag.
        let last_values = self
            .rows
            .iter()
            .filter_map(|row| candidates.iter().rposition(|column| row[*column].is_some()));
        let mut tags: Vec<usize> = candidates[..last_values.min().unwrap_or(0)].to_vec();

        let can_be_tag = |column: usize| {
            matches!(self.contents[column], Content::Text | Content::Other)
                && is_valid_name(&self.names[column])
                && !self.names[column].contains(',')
                && cells(column).all(is_valid_name)
        };
        tags.truncate(
            tags.iter()
                .take_while(|column| can_be_tag(**column))
                .count(),
        );

        let is_text = |column: &&usize| self.contents[**column] == Content::Text;
        let mut count = tags.iter().take_while(is_text).count();
        // A column without values may be a numeric field, unless a tag follows it.
        while count > 0 && cells(tags[count - 1]).next().is_none() {
            count -= 1;
        }

        if let Some(time) = time {
            let counts: Vec<usize> = (count..=tags.len()).collect();
            let first_unique = counts.partition_point(|count| {
                let key = [&declared[..], &tags[..*count]].concat();
                self.count_repeated_keys(time, &key) > 0
            });
            count = counts.get(first_unique).copied().unwrap_or(count);
        }

        tags.truncate(count);
        tags
    }

    /// Counts the rows that have the time and tags of an earlier row, but other values.
    fn count_repeated_keys(&self, time: usize, tags: &[usize]) -> usize {
        let mut keys = HashMap::new();
        let mut repeated = 0;
        for row in self.rows.iter().filter(|row| row[time].is_some()) {
            let key: Vec<&Option<String>> = tags.iter().map(|tag| &row[*tag]).collect();
            if let Some(earlier) = keys.insert((&row[time], key), *row) {
                let differs = |c: usize| !self.names[c].is_empty() && earlier[c] != row[c];
                repeated += usize::from((0..row.len()).any(differs));
            }
        }
        repeated
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the inferred tags of rows whose columns are `time,a,b,c`. Only `c` may be numeric.
    fn tags(last: Content, rows: &[[Option<&str>; 3]]) -> Vec<usize> {
        let to_row = |cells: &[Option<&str>; 3]| -> Row {
            let cells = std::iter::once(Some("1")).chain(*cells);
            cells.map(|cell| cell.map(str::to_owned)).collect()
        };
        let rows: Vec<Row> = rows.iter().map(to_row).collect();
        let rows: Vec<&Row> = rows.iter().collect();
        let names = ["time", "a", "b", "c"].map(str::to_owned);
        let contents = [Content::Timestamp, Content::Text, Content::Text, last];
        let sample = Sample {
            names: &names,
            contents: &contents,
            rows: &rows,
        };
        sample.infer_tags(Some(0), &|_| false)
    }

    #[test]
    fn leading_text_columns_are_tags_if_every_row_keeps_a_field() {
        let x = Some("x");
        let empty = Some("");
        assert_eq!(tags(Content::Other, &[[x, x, x]]), [1, 2]);
        assert_eq!(tags(Content::Text, &[[x, x, x]]), [1, 2]);
        assert_eq!(tags(Content::Other, &[[None, x, x]]), [1, 2]);
        assert_eq!(tags(Content::Other, &[[x, None, x]]), [1]);
        assert_eq!(tags(Content::Other, &[[x, x, x], [x, x, None]]), [1]);
        assert_eq!(tags(Content::Other, &[[x, empty, x]]), [1]);
    }
}
