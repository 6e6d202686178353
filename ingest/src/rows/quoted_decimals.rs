//! Reports the columns that text such as `"2026.20"` starts. That may be a reading, or a
//! version, which a float cannot tell from `"2026.2"`. The option `quoted_numbers` says which.

use std::collections::BTreeMap;
use std::mem::take;

use hashbrown::HashMap;
use model::{ColumnType, TableSchema};

use super::line_error::{RejectedLine, RejectionKind};
use super::record::{Record, Value};
use super::text_values::QuotedNumbers;
use super::text_values::{is_plain_number, loses_digit};
use super::{ParsedBody, SchemaWarning};

/// Maximum number of fields that are remembered. No table can have as many.
const MAX_FIELDS: usize = 1 << 16;
/// Maximum number of fields that a report lists.
const MAX_LISTED_FIELDS: usize = 20;

/// The decimals in quotes that a body has for new columns.
#[derive(Debug, Default)]
pub(super) struct QuotedDecimals {
    /// The option of the body. No texts are collected if it is set.
    pub(super) option: Option<QuotedNumbers>,
    /// Whether the sender cannot react to an error.
    pub(super) is_unattended: bool,
    /// Whether the sender may change the schema.
    pub(super) can_add_columns: bool,
    /// The missing columns for text that its number does not reproduce, each with an example.
    text_columns: BTreeMap<String, String>,
    /// One text for each field: the first that would lose a digit, or else the first.
    texts: HashMap<String, String>,
}

impl QuotedDecimals {
    pub(super) fn clear(&mut self) {
        *self = QuotedDecimals::default();
    }

    /// Adds the fields of `record` that the committed `table` lacks. Its values must not have been
    /// adapted yet.
    pub(super) fn collect(&mut self, record: &Record, source: &str, table: Option<&TableSchema>) {
        if self.option.is_some() {
            return;
        }

        for &(name, value) in &record.fields {
            let Value::Str(text) = value else { continue };
            let name = record.text(source, name);
            let text = record.text(source, text);
            let is_new = table.is_none_or(|table| table.column(name).is_none());
            if !is_new || !text.contains('.') || !is_plain_number(text) {
                continue;
            }

            let is_kept = match self.texts.get(name) {
                Some(earlier) => loses_digit(text) && !loses_digit(earlier),
                None => self.texts.len() < MAX_FIELDS,
            };
            if is_kept {
                self.texts.insert(name.to_owned(), text.to_owned());
            }
        }
    }

    /// Notes that the `text` of the field `name` needs the new column `column`. Returns whether the
    /// sender may add it.
    pub(super) fn request_text_column(&mut self, column: &str, name: &str, text: &str) -> bool {
        if self.text_columns.len() < MAX_LISTED_FIELDS && !self.text_columns.contains_key(column) {
            let example = format!("'{column}', because '{name}' is {:.40}", text.trim_ascii());
            self.text_columns.insert(column.to_owned(), example);
        }
        self.can_add_columns
    }

    /// Returns the warning about the requested columns, and forgets them.
    pub(super) fn take_text_warning(&mut self) -> Option<String> {
        if self.text_columns.is_empty() {
            return None;
        }

        let examples: Vec<String> = take(&mut self.text_columns).into_values().collect();
        let examples = examples.join("; ");
        let outcome = if self.can_add_columns {
            format!("it is also stored in a new column ({examples})")
        } else {
            format!("to keep it, add a TEXT column, which this token cannot do ({examples})")
        };
        Some(format!(
            "text differs from its number: {outcome}; for readings, set the option quoted_numbers \
             to 'number'"
        ))
    }

    /// Adds a warning to `parsed` about the columns that numbers in quotes need. The body is refused
    /// if a value would lose a digit in a new column, unless its sender cannot react.
    pub(super) fn report(&mut self, parsed: &mut ParsedBody) {
        let new_columns = parsed.schema_changes.iter().flat_map(|(_, new)| new);
        let mut fields: Vec<(&String, &String)> = new_columns
            .filter(|column| column.field == Some(ColumnType::F64))
            .filter_map(|column| self.texts.get_key_value(&*column.name))
            .collect();

        let is_allowed = self.is_unattended || !fields.iter().any(|(_, text)| loses_digit(text));
        fields.retain(|(_, text)| is_allowed || loses_digit(text));
        if !fields.is_empty() {
            add_warning(parsed, describe(&fields, is_allowed), is_allowed);
        }
        if let Some(reason) = self.take_text_warning().filter(|_| is_allowed) {
            add_warning(parsed, reason, true);
        }
    }
}

fn add_warning(parsed: &mut ParsedBody, reason: String, is_allowed: bool) {
    if let Some(warning) = &mut parsed.schema_warning {
        warning.line.reason += &format!("; {reason}");
        warning.is_allowed &= is_allowed;
        return;
    }
    parsed.schema_warning = Some(SchemaWarning {
        line: RejectedLine {
            line_number: 0,
            original_line: String::new(),
            reason,
            kind: RejectionKind::Warning,
        },
        is_allowed,
    });
}

/// Returns the warning or the error about `fields`, which are names and texts.
fn describe(fields: &[(&String, &String)], is_allowed: bool) -> String {
    let listed = fields.iter().take(MAX_LISTED_FIELDS);
    let listed: Vec<String> = listed
        .map(|(name, text)| format!("'{name}' is {text}"))
        .collect();
    let listed = listed.join(", ");

    if is_allowed {
        format!(
            "text stored as numbers ({listed}): the new columns are DOUBLE; if one holds a version \
             or an id, drop it, add it as TEXT, and send its values again; the option \
             quoted_numbers chooses the type of new columns"
        )
    } else {
        format!(
            "ambiguous text ({listed}): a number would lose the last zero; set the option \
             quoted_numbers to 'number' for readings or 'text' for versions and ids, or first \
             create the column as TEXT"
        )
    }
}
