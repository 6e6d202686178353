//! Reports the numeric columns that a number in quotes starts. Such text may be a version or an id.

use hashbrown::HashMap;
use model::ColumnType;

use super::line_error::{RejectedLine, RejectionKind};
use super::text_values::QuotedNumbers;
use super::{ParsedBody, SchemaWarning};

/// Maximum number of fields that are remembered. No table can have as many.
const MAX_FIELDS: usize = 1 << 16;
/// Maximum number of fields that a report lists.
const MAX_LISTED_FIELDS: usize = 20;

/// The new columns of a body whose first value is a number in quotes.
#[derive(Debug, Default)]
pub(super) struct QuotedColumns {
    /// The option of the body. Nothing is reported if it is set.
    pub(super) option: Option<QuotedNumbers>,
    /// The first text of each column.
    texts: HashMap<String, String>,
}

impl QuotedColumns {
    /// Notes that `text` starts the numeric column `name`.
    pub(super) fn add(&mut self, name: &str, text: &str) {
        if self.option.is_none() && self.texts.len() < MAX_FIELDS {
            self.texts.entry_ref(name).or_insert_with(|| text.into());
        }
    }

    /// Adds a warning to `parsed` about those of the columns that it creates.
    pub(super) fn report(&self, parsed: &mut ParsedBody) {
        let new_columns = parsed.schema_changes.iter().flat_map(|(_, new)| new);
        let listed: Vec<String> = new_columns
            .filter(|column| column.field == Some(ColumnType::F64))
            .filter_map(|column| self.texts.get_key_value(&*column.name))
            .take(MAX_LISTED_FIELDS)
            .map(|(name, text)| format!("'{name}' is {text}"))
            .collect();
        if listed.is_empty() {
            return;
        }

        let reason = format!(
            "text stored as numbers ({}): the new columns are DOUBLE; if one holds a version or an \
             id, drop it, add it as TEXT, and send its values again; the option quoted_numbers \
             chooses the type of new columns",
            listed.join(", ")
        );
        if let Some(warning) = &mut parsed.schema_warning {
            if warning.is_allowed {
                warning.line.reason += &format!("; {reason}");
            }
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
