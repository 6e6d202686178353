//! Turns the name and the labels of a series, and one of its samples, into a record.

use crate::rows::record::{Record, Span, Value};
use crate::rows::{LineError, MAX_ORIGINAL_LINE_BYTES, Precision, RecordSink};

/// The field that holds the samples.
const VALUE_FIELD: &str = "value";
/// Appended to a label whose name is taken.
pub(super) const TAG_SUFFIX: &str = "_tag";

/// A label whose text has not been validated.
#[derive(Clone, Copy, Default)]
pub(super) struct Label<'a> {
    pub(super) name: &'a [u8],
    pub(super) value: &'a [u8],
}

/// A metric with one set of labels.
#[derive(Default)]
pub(super) struct Series<'a> {
    pub(super) name: &'a [u8],
    /// No value is empty.
    pub(super) labels: Vec<Label<'a>>,
    /// A part of the body that is known to be UTF-8. Text within it is neither validated nor copied.
    pub(super) source: &'a str,
}

impl Series<'_> {
    /// Appends a sample as record `number`. `value` has passed [`is_present`].
    #[inline]
    pub(super) fn append(
        &self,
        sink: &mut RecordSink<'_>,
        number: usize,
        time: (i64, Precision),
        value: Value,
    ) -> Result<(), LineError> {
        let record = sink.begin_record();
        record.table = self.span_of(self.name, record)?;
        for label in &self.labels {
            let name = if is_reserved(label.name) {
                self.span_of(&[label.name, TAG_SUFFIX.as_bytes()].concat(), record)?
            } else {
                self.span_of(label.name, record)?
            };
            let value = self.span_of(label.value, record)?;
            record.tags.push((name, value));
        }

        let field = record.copy(VALUE_FIELD);
        record.fields.push((field, value));
        record.time = Some(time);
        sink.append(self.source, number)
    }

    /// Rejects record `number`, which is listed as `name{label="value"}`.
    #[cold]
    pub(super) fn reject(&self, sink: &mut RecordSink<'_>, number: usize, error: LineError) {
        let mut text: Vec<u8> = Vec::new();
        if sink.reports_rejections() {
            let labels = self.labels.iter().enumerate().flat_map(|(index, label)| {
                let separator: &[u8] = if index == 0 { b"" } else { b"," };
                [separator, label.name, b"=\"", label.value, b"\""]
            });
            let parts = [self.name, b"{"].into_iter().chain(labels);
            text.extend(parts.flatten().take(MAX_ORIGINAL_LINE_BYTES));
            text.push(b'}');
        }
        sink.reject(&text, number, error);
    }

    /// Returns the approximate size in bytes of a record of the series.
    pub(super) fn record_bytes(&self) -> usize {
        let bytes = |label: &Label<'_>| label.name.len() + label.value.len() + size_of::<Span>();
        self.name.len() + self.labels.iter().map(bytes).sum::<usize>()
    }

    #[inline(always)]
    fn span_of(&self, text: &[u8], record: &mut Record) -> Result<Span, LineError> {
        let start = text
            .as_ptr()
            .addr()
            .wrapping_sub(self.source.as_ptr().addr());
        let end = start.saturating_add(text.len());
        match self.source.get(start..end) {
            Some(_) => Ok(Span::new(start, end)),
            None => copy_text(text, record),
        }
    }
}

fn copy_text(text: &[u8], record: &mut Record) -> Result<Span, LineError> {
    let text = str::from_utf8(text)
        .map_err(|_| LineError::parse("invalid UTF-8 in a metric name or a label".to_owned()))?;
    Ok(record.copy(text))
}

/// Returns the tag for a label or an attribute called `name`.
#[inline]
pub(super) fn tag_name(name: &[u8]) -> &[u8] {
    if name == b"device.id" {
        b"device_id"
    } else {
        name
    }
}

/// Returns whether a label needs [`TAG_SUFFIX`]. `time_tag` needs it too, or it would share a tag
/// with `time`.
#[inline]
fn is_reserved(mut name: &[u8]) -> bool {
    while let Some(stem) = name.strip_suffix(TAG_SUFFIX.as_bytes()) {
        name = stem;
    }
    name == model::schema::TIME_COLUMN.as_bytes() || name == VALUE_FIELD.as_bytes()
}

/// Returns whether `value` becomes a row. NaN, which includes Prometheus' staleness marker, is
/// counted as absent.
///
/// # Errors
///
/// Rejects an infinite value, which no column can hold.
#[inline]
pub(super) fn is_present(value: f64, sink: &mut RecordSink<'_>) -> Result<bool, LineError> {
    if value.is_infinite() {
        return Err(LineError::parse(format!(
            "the value is {value}: only finite numbers are stored; drop the series at its sender"
        )));
    }
    if value.is_nan() {
        sink.count_absent_value();
    }
    Ok(!value.is_nan())
}
