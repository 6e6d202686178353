//! Finds the records that have their own time and do not say whose row they are. Those of two
//! devices would overwrite each other. The rule is specified in `docs/reference/json.md`.

use model::duplicates::suggest_tag;
use model::schema::sql_name;

use super::{JsonDecoder, Role, Row, ValueKind};
use crate::mapping::is_placeholder;
use crate::rows::line_error::reported_text;
use crate::rows::{RecordSink, RejectedLine, RejectionKind, SchemaWarning};

/// Maximum number of keys that the warning lists.
const MAX_LISTED_KEYS: usize = 20;

/// The anonymous records of one message.
pub(super) struct AnonymousRecords<'a> {
    table: &'a str,
    device_tag: Option<&'a str>,
    /// Whether the sender cannot react to an error. Its constant tags are from its topic or key.
    is_unattended: bool,
    has_topic_tag: bool,
    has_tags_option: bool,
    /// Whether a record that is not anonymous has become a row.
    has_named_row: bool,
    first: Option<RejectedLine>,
}

impl<'a> AnonymousRecords<'a> {
    /// Returns `None` if an empty option `tags` says that a row needs none.
    pub(super) fn new(
        decoder: &'a JsonDecoder,
        device_tag: Option<&'a str>,
        is_unattended: bool,
    ) -> Option<AnonymousRecords<'a>> {
        let mut constants = decoder.constant_tags.iter();
        (!decoder.mapping.allows_no_tags).then(|| AnonymousRecords {
            table: &decoder.table,
            device_tag,
            is_unattended,
            has_topic_tag: is_unattended && constants.any(|(_, value)| !value.is_empty()),
            has_tags_option: !decoder.mapping.tags.is_empty(),
            has_named_row: false,
            first: None,
        })
    }

    /// Checks the record of `sink`, which was built from `row` and has been accepted. `raw` is its
    /// text, and `number` its position.
    #[inline]
    pub(super) fn check(
        &mut self,
        row: &Row<'_>,
        raw: &[u8],
        number: usize,
        sink: &RecordSink<'_>,
    ) {
        let record = sink.record();
        if record.fields.is_empty() {
            return;
        }

        let has_device = self
            .device_tag
            .is_some_and(|tag| record.has_tag(row.source, tag));
        if has_device || record.time.is_none() || self.has_other_identity(row, sink) {
            self.has_named_row = true;
        } else if self.first.is_none() {
            self.first = Some(RejectedLine {
                line_number: number,
                original_line: reported_text(raw),
                reason: self.describe(row),
                kind: RejectionKind::Warning,
            });
        }
    }

    /// Reports the first anonymous record. The message is refused if only such records would create
    /// the table, and its sender can react.
    pub(super) fn report(self, sink: &mut RecordSink<'_>) {
        if let Some(line) = self.first {
            let is_allowed =
                self.is_unattended || self.has_named_row || !sink.is_new_table(self.table);
            sink.warn(SchemaWarning { line, is_allowed });
        }
    }

    /// Returns whether the option `tags` identifies `row`, or else a tag from the record or from its
    /// topic in a table that does without its device tag.
    fn has_other_identity(&self, row: &Row<'_>, sink: &RecordSink<'_>) -> bool {
        if self.has_tags_option {
            // A misspelled key must not create a table without tags.
            return !sink.record().tags.is_empty() || !sink.is_new_table(self.table);
        }

        let has_device_column = self
            .device_tag
            .is_some_and(|tag| sink.has_tag_column(self.table, tag));
        let mut tags = row.values().filter(|value| value.role == Role::Tag);
        !has_device_column
            && (self.has_topic_tag
                || tags.any(|tag| tag.kind != ValueKind::Null && !tag.text.is_empty()))
    }

    #[cold]
    fn describe(&self, row: &Row<'_>) -> String {
        let fields = || row.values().filter(|value| value.role == Role::Field);
        let texts = fields().filter(|value| value.kind == ValueKind::Text);
        let keys: Vec<String> = texts
            .take(MAX_LISTED_KEYS)
            .map(|value| format!("'{:.255}'", value.name))
            .collect();
        let keys = match &keys[..] {
            [] => "the record has no text keys".to_owned(),
            keys => format!("the text keys of the record are {}", keys.join(", ")),
        };

        let is_reading = |text: &str| {
            is_placeholder(text) || (text.contains('.') && text.parse::<f64>().is_ok())
        };
        let candidates = fields().filter(|value| !is_reading(value.text));
        let example = suggest_tag(candidates.map(|value| (value.name, value.column_type())));
        let example = example.map_or(String::new(), |key| format!("={key:.255}"));
        format!(
            "missing tags: the table '{}' gets a row that names no device, so rows of different \
             devices with the same time overwrite each other; name the key of the device with the \
             option device_key{example}, or run ALTER TABLE {} SET device_tag = 'TAG' if another \
             tag names it, or list the keys of a series in tags, or add an empty tags= if there is \
             only one series ({keys})",
            self.table,
            sql_name(self.table)
        )
    }
}
