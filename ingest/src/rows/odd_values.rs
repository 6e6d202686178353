//! The rules for fields of a format without types, such as JSON, that do not match their columns.
//! One odd value never costs the others: it is absent, converted, or stored under another name.
//!
//! The rules are specified in `docs/reference/json.md`.

use hashbrown::HashSet;
use model::schema::{MAX_NAME_BYTES, TIME_COLUMN};
use model::{Column, ColumnKind, ColumnType, TableSchema};

use super::conflicts::ConflictRules;
use super::line_error::{RejectedLine, RejectionKind};
use super::record::{Record, Value};
use super::text_values::{is_placeholder, is_plain_number};
use super::{ParsedBody, SchemaWarning};

const STRING_SUFFIX: &str = "_string";
/// Maximum number of fields that the warning about quoted decimals lists.
const MAX_LISTED_FIELDS: usize = 20;

/// The new fields of a body whose first value is text such as `"2026.20"`. That may be a reading,
/// or a version, which a float cannot tell from `"2026.2"`.
#[derive(Debug, Default)]
pub(super) struct QuotedDecimals {
    names: Vec<String>,
}

impl QuotedDecimals {
    pub(super) fn clear(&mut self) {
        self.names.clear();
    }

    /// Adds such fields of `record`, whose values must not have been adapted yet.
    pub(super) fn collect(&mut self, record: &Record, source: &str, table: Option<&TableSchema>) {
        for &(name, value) in &record.fields {
            let Value::Str(text) = value else { continue };
            let name = record.text(source, name);
            let text = record.text(source, text);

            if self.names.len() < MAX_LISTED_FIELDS
                && table.is_none_or(|table| table.column(name).is_none())
                && text.contains('.')
                && is_plain_number(text)
                && !self.names.iter().any(|listed| listed == name)
            {
                self.names.push(name.to_owned());
            }
        }
    }

    /// Adds a warning to `parsed` about the fields for which it creates a numeric column.
    pub(super) fn report(&self, parsed: &mut ParsedBody) {
        let new_columns = parsed.schema_changes.iter().flat_map(|(_, new)| new);
        let names: Vec<String> = new_columns
            .filter(|column| column.field == Some(ColumnType::F64))
            .filter(|column| self.names.iter().any(|name| **name == *column.name))
            .map(|column| format!("'{}'", column.name))
            .collect();
        if names.is_empty() {
            return;
        }

        let reason = format!(
            "text stored as numbers: new DOUBLE columns ({}) do not keep trailing zeros; if one \
             holds a version or an id, drop it, add it as TEXT, and send its values again",
            names.join(", ")
        );
        if let Some(warning) = &mut parsed.schema_warning {
            warning.line.reason += &format!("; {reason}");
            return;
        }
        parsed.schema_warning = Some(SchemaWarning {
            line: RejectedLine {
                line_number: 0,
                original_line: String::new(),
                reason,
                kind: RejectionKind::Warning,
            },
            is_allowed: true,
        });
    }
}

impl ConflictRules {
    /// Changes the fields of `record` so that none conflicts with `table`. With `strict_schema`, it
    /// only reads the text for new columns.
    pub(super) fn adapt_odd_values(
        self,
        record: &mut Record,
        source: &str,
        table: Option<&TableSchema>,
    ) {
        let mut fields = std::mem::take(&mut record.fields);
        let mut renames = Vec::new();
        let mut kept = 0;
        let before = fields.len();
        let tags: HashSet<&str> = record
            .tags
            .iter()
            .map(|tag| record.text(source, tag.0))
            .collect();
        let target = Target {
            rules: self,
            table,
            tags: &tags,
        };

        fields.retain_mut(|(name, value)| {
            let text = match *value {
                Value::Str(span) => Some(record.text(source, span)),
                _ => None,
            };
            let Some((generated, adapted)) = target.place(record.text(source, *name), *value, text)
            else {
                return false;
            };
            *value = adapted;
            renames.extend(generated.map(|generated| (kept, generated)));
            kept += 1;
            true
        });

        if !renames.is_empty() {
            let names: HashSet<&str> = fields
                .iter()
                .map(|field| record.text(source, field.0))
                .collect();
            for (index, generated) in &mut renames {
                target.avoid_names(generated, fields[*index].1, &names);
            }
        }
        drop(tags);

        for (index, generated) in renames {
            fields[index].0 = record.copy(&generated);
        }
        record.absent_values += before - fields.len();
        record.fields = fields;
    }

    fn can_store(self, column: &Column, value: Value) -> bool {
        let ColumnKind::Field(kind) = column.kind else {
            return false;
        };
        self.convert(value, kind).is_some()
            || (column.can_widen() && value.kind() == ColumnType::F64)
    }
}

/// The columns that the fields of a record must fit.
struct Target<'a> {
    rules: ConflictRules,
    table: Option<&'a TableSchema>,
    /// The tags of the record.
    tags: &'a HashSet<&'a str>,
}

impl Target<'_> {
    /// Returns the value to store for the field `name`, and its name if that is another one.
    /// Returns `None` if it is absent. `text` is the contents of a string.
    fn place(
        &self,
        name: &str,
        value: Value,
        text: Option<&str>,
    ) -> Option<(Option<String>, Value)> {
        let is_strict = self.rules.is_strict;
        let mut generated = (self.is_reserved(name) && !is_strict).then(|| format!("{name}_field"));
        let name = generated.as_deref().unwrap_or(name);
        let column = self.column(name);

        let is_numeric = |kind: ColumnType| kind == ColumnType::F64 || kind.is_integer();
        let value = match (text, column.map(|column| column.kind)) {
            (Some(_), None) if name.ends_with(STRING_SUFFIX) => value,
            (Some(text), None) if is_placeholder(text) => return None,
            (Some(text), None) if is_plain_number(text) => parse_text(text).unwrap_or(value),
            (Some(text), Some(ColumnKind::Field(kind))) if is_numeric(kind) && !is_strict => {
                if is_placeholder(text) {
                    return None;
                }
                // Text that is left for a time or a date is neither.
                let number = parse_text(text).filter(|_| !column.is_some_and(Column::is_temporal));
                number.unwrap_or(value)
            }
            _ => value,
        };

        if !is_strict && column.is_some_and(|column| !self.rules.can_store(column, value)) {
            generated = Some(format!("{name}{}", suffix_of(value)));
        }
        Some((generated, value))
    }

    /// Extends a generated name until neither the record nor the table uses it for something else.
    fn avoid_names(&self, generated: &mut String, value: Value, names: &HashSet<&str>) {
        let is_taken = |name: &str| {
            let column = self.column(name);
            names.contains(name)
                || self.tags.contains(name)
                || column.is_some_and(|column| !self.rules.can_store(column, value))
        };
        while generated.len() <= MAX_NAME_BYTES && is_taken(generated) {
            generated.push_str(suffix_of(value));
        }
    }

    /// Returns whether `name` is the time or a tag.
    fn is_reserved(&self, name: &str) -> bool {
        match self.column(name) {
            Some(column) => matches!(column.kind, ColumnKind::Tag { .. }),
            None => name == TIME_COLUMN || self.tags.contains(name),
        }
    }

    fn column(&self, name: &str) -> Option<&Column> {
        self.table?.column(name)
    }
}

fn parse_text(text: &str) -> Option<Value> {
    let text = text.trim_ascii();
    Value::parse_number(text.strip_prefix('+').unwrap_or(text), true)
}

/// Returns the suffix of the field that takes `value` if its own does not.
pub(super) fn suffix_of(value: Value) -> &'static str {
    match value {
        Value::Str(_) => STRING_SUFFIX,
        Value::Bool(_) => "_boolean",
        Value::F64(_) | Value::I64(_) | Value::U64(_) => "_float",
    }
}
