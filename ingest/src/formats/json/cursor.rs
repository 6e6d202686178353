//! The cursor over the rows of a body. It descends into the arrays of `records`, resolves SenML,
//! assigns the device and expands `samples`.

use model::Timestamp;

use super::records::Records;
use super::rows::{Flattener, Leaf, Origin, RecordsArray, Role, Row, ValueKind};
use super::samples::Samples;
use super::senml::Pack;
use crate::mapping::Mapping;
use crate::rows::line_error::LineError;

/// The charge for repeating a value in a row, besides its text. It bounds the work per byte of a body.
const SHARED_VALUE_BYTES: usize = 256;
/// Number of values beside a `records` array for which only their text is charged.
const UNCHARGED_SHARED_VALUES: usize = 32;
/// Maximum charge that accrues between two rows. Arrays without rows take work too, but the caller
/// can charge it only with the next row.
const MAX_UNCHARGED_BYTES: usize = 1 << 28;

/// The text of a row, and the reason if it is invalid.
type RawRow<'a> = (&'a [u8], Result<(), LineError>);

/// The state of an array of `records` that is being read.
struct Envelope<'a> {
    elements: Records<'a>,
    /// The position of the array in the message.
    offset: usize,
    /// The rest of the path of `records`, unless the elements are the rows.
    path: Option<&'a str>,
    /// The values beside the array and those that enclose it.
    leaves: Vec<Leaf>,
    /// The length of the row's buffer with those values alone.
    buffer_len: usize,
    /// The length of the text of those values.
    text_bytes: usize,
    rows: usize,
    /// The text of the object with the array, if it has a field and a time of its own, and no record
    /// has taken those yet.
    unused_object: Option<&'a [u8]>,
}

/// A cursor over the rows of a JSON body.
pub struct Rows<'a> {
    mapping: &'a Mapping,
    device_tag: Option<&'a str>,
    messages: Records<'a>,
    /// The arrays that enclose the current row, with the innermost last.
    envelopes: Vec<Envelope<'a>>,
    pack: Option<Pack>,
    samples: Samples,
    flattener: Flattener<'a>,
    row: Row<'a>,
}

impl<'a> Rows<'a> {
    /// Creates a cursor. `implied_tags` are tags in addition to those of `mapping`, and `device_tag`
    /// receives its `device_key`. A row whose text is longer than `max_bytes` is invalid.
    pub fn new(
        body: &'a [u8],
        mapping: &'a Mapping,
        implied_tags: impl IntoIterator<Item = &'a str>,
        device_tag: Option<&'a str>,
        max_bytes: usize,
    ) -> Rows<'a> {
        Rows {
            mapping,
            device_tag,
            messages: Records::new(body, max_bytes),
            envelopes: Vec::new(),
            pack: mapping.is_senml.then(Pack::default),
            samples: Samples::default(),
            flattener: Flattener::new(mapping, implied_tags, max_bytes),
            row: Row::default(),
        }
    }

    /// Returns whether another record may follow the current one.
    pub(super) fn has_more(&self) -> bool {
        !self.envelopes.is_empty() || self.messages.has_more()
    }

    /// Advances to the next record. Returns its text, and the reason if it is invalid. An array
    /// stays text if `has_text_column` holds for its name.
    #[inline]
    pub fn advance(&mut self, has_text_column: &dyn Fn(&str) -> bool) -> Option<RawRow<'a>> {
        self.row.shared_bytes = 0;
        self.row.is_envelope = false;
        let (raw, flattened) = self.next_record(has_text_column)?;
        match (&self.mapping.device_key, flattened) {
            (Some(key), Ok(())) => {
                let records = self.mapping.records.as_deref();
                Some((raw, self.row.assign_device(key, self.device_tag, records)))
            }
            (_, flattened) => Some((raw, flattened)),
        }
    }

    /// Returns the current row.
    #[inline]
    pub fn row(&self) -> &Row<'a> {
        &self.row
    }

    #[inline]
    pub(super) fn row_mut(&mut self) -> &mut Row<'a> {
        &mut self.row
    }

    /// Replaces each array of `samples` in the current row by its first element. `time` is the
    /// record's own time.
    ///
    /// # Errors
    ///
    /// Returns the warning for a row that is valid, but whose arrays remain text.
    pub fn start_samples(&mut self, time: Option<Timestamp>) -> Result<(), LineError> {
        let rate = self.mapping.sample_rate.as_deref();
        self.samples.start(&mut self.row, time, rate)
    }

    /// Makes the next sample of the record the current row, and returns its time.
    pub fn next_sample(&mut self) -> Option<Timestamp> {
        self.samples.advance(&mut self.row)
    }

    #[inline]
    fn next_record(&mut self, has_text_column: &dyn Fn(&str) -> bool) -> Option<RawRow<'a>> {
        loop {
            let (raw, flattened) = self.next_object(has_text_column)?;
            let Some(pack) = &mut self.pack else {
                return Some((raw, flattened));
            };

            let has_envelope = !self.envelopes.is_empty();
            if (has_envelope && self.row.index == 0) || (!has_envelope && self.messages.is_first())
            {
                *pack = Pack::default();
            }
            match pack.resolve(&mut self.row, flattened) {
                Ok(false) => {}
                resolved => return Some((raw, resolved.map(drop))),
            }
        }
    }

    /// Advances to the next object that has no array of `records`, or whose array has no rows.
    #[inline]
    fn next_object(&mut self, has_text_column: &dyn Fn(&str) -> bool) -> Option<RawRow<'a>> {
        loop {
            let depth = self.envelopes.len();
            let object = if depth == 0 {
                Some(self.next_message(has_text_column)?)
            } else {
                self.next_element(has_text_column)
            };
            if object.is_some() && self.envelopes.len() <= depth {
                for envelope in &mut self.envelopes {
                    envelope.unused_object = None;
                }
                return object;
            }

            if self.row.shared_bytes > MAX_UNCHARGED_BYTES {
                self.envelopes.clear();
                let reason = "the message has too many arrays without rows, and its rest was not \
                              stored: leave them out";
                return Some((
                    self.row.source.as_bytes(),
                    Err(LineError::limit(reason.to_owned())),
                ));
            }
        }
    }

    #[inline]
    fn next_message(&mut self, has_text_column: &dyn Fn(&str) -> bool) -> Option<RawRow<'a>> {
        let flat = if self.flattener.expects_flat_object() {
            self.messages
                .next_record_if(|rest| self.flattener.read_flat(rest, &mut self.row))
        } else {
            None
        };
        let (raw, syntax) = match flat {
            Some(raw) => (raw, Ok(())),
            None => self.messages.next_record(&mut self.flattener.members)?,
        };

        let row = &mut self.row;
        row.index = if self.messages.is_first() {
            0
        } else {
            row.index + 1
        };
        row.buffer.clear();
        let source = syntax.and_then(|()| {
            std::str::from_utf8(raw).map_err(|error| {
                let position = error.valid_up_to() + 1;
                LineError::parse(format!("invalid UTF-8 at byte {position} of the record"))
            })
        });
        if flat.is_none() || source.is_err() {
            row.leaves.clear();
        }

        let records = self.mapping.records.as_deref();
        let read = source.and_then(|source| {
            self.row.source = source;
            if flat.is_none() {
                return self.read_object(raw, 0, records, has_text_column);
            }
            if let Some(key) = self.device_key_at(records) {
                self.row.mark_device(key);
            }
            Ok(())
        });
        Some((raw, read))
    }

    /// Reads the next element of the innermost envelope, or closes that.
    fn next_element(&mut self, has_text_column: &dyn Fn(&str) -> bool) -> Option<RawRow<'a>> {
        let envelope = self.envelopes.last_mut()?;
        let Some((raw, syntax)) = envelope.elements.next_record(&mut self.flattener.members) else {
            return self.close_envelope();
        };

        let row = &mut self.row;
        let charged_values = envelope
            .leaves
            .len()
            .saturating_sub(UNCHARGED_SHARED_VALUES);
        row.index = envelope.rows;
        envelope.rows += 1;
        row.shared_bytes += envelope.text_bytes + charged_values * SHARED_VALUE_BYTES;
        row.buffer.truncate(envelope.buffer_len);
        row.leaves.clone_from(&envelope.leaves);

        let offset = envelope.offset + envelope.elements.offset() - raw.len();
        let path = envelope.path;
        if raw.starts_with(b"[") {
            let range = offset..offset + raw.len();
            self.open_envelope(RecordsArray { range, path }, raw, 0);
            return Some((raw, Ok(())));
        }
        let read = syntax.and_then(|()| self.read_object(raw, offset, path, has_text_column));
        Some((raw, read))
    }

    /// Flattens the object at `offset` of the message into the row. If it has an array on the path
    /// `records`, that becomes the innermost envelope.
    #[inline]
    fn read_object(
        &mut self,
        raw: &'a [u8],
        offset: usize,
        records: Option<&'a str>,
        has_text_column: &dyn Fn(&str) -> bool,
    ) -> Result<(), LineError> {
        let max_bytes = self.flattener.max_bytes;
        if records.is_none() && raw.len() > max_bytes {
            return Err(LineError::record_too_long(max_bytes));
        }

        let device_key = self.device_key_at(records);
        let found =
            self.flattener
                .flatten(&mut self.row, offset, records, device_key, has_text_column)?;
        let text_bytes = raw.len() - found.records.as_ref().map_or(0, |array| array.range.len());
        if text_bytes > max_bytes {
            return Err(LineError::record_too_long(max_bytes));
        }

        match (records, found.records) {
            (_, Some(array)) => self.open_envelope(array, raw, text_bytes),
            // An object without any array is a row, such as a status on the same topic.
            (Some(key), None) if found.has_array => {
                return Err(LineError::parse(format!(
                    "the message has no array '{key:.255}': set records to the key of its rows"
                )));
            }
            (_, None) => {}
        }
        Ok(())
    }

    /// Returns the rest of `device_key`, if it starts with the path of the object below which the
    /// path `records` remains. `$` is the path of the message.
    #[inline]
    fn device_key_at(&self, records: Option<&str>) -> Option<&'a str> {
        let key = self.mapping.device_key.as_deref()?;
        let from_message = key.strip_prefix("$.");
        let path = self.mapping.records.as_deref().unwrap_or_default();
        if self.envelopes.is_empty() {
            return from_message;
        }

        let level = records.map_or(path, |rest| &path[..path.len() - rest.len() - 1]);
        let rest = from_message.unwrap_or(key).strip_prefix(level)?;
        rest.strip_prefix('.')
    }

    /// Starts to read `array` of `object`, to whose rows the values of the current row apply.
    /// `text_bytes` is the length of those that are not in an envelope yet.
    fn open_envelope(&mut self, array: RecordsArray<'a>, object: &'a [u8], text_bytes: usize) {
        let mut leaves = std::mem::take(&mut self.row.leaves);
        let values = || leaves.iter().filter(|leaf| leaf.kind != ValueKind::Null);
        let has_field = values().any(|leaf| matches!(leaf.role, Role::Field | Role::Samples));
        let has_time = values().any(|leaf| {
            leaf.origin != Origin::Envelope
                && matches!(leaf.role, Role::Time(_) | Role::FallbackTime)
        });
        let is_row = has_field && has_time && self.pack.is_none();
        for leaf in &mut leaves {
            leaf.origin = Origin::Envelope;
        }

        let outer_bytes = self.envelopes.last().map_or(0, |outer| outer.text_bytes);
        let elements = &self.row.source.as_bytes()[array.range.clone()];
        self.envelopes.push(Envelope {
            elements: Records::new(elements, self.flattener.max_bytes),
            offset: array.range.start,
            path: array.path,
            leaves,
            buffer_len: self.row.buffer.len(),
            text_bytes: outer_bytes + text_bytes,
            rows: 0,
            unused_object: is_row.then_some(object),
        });
    }

    /// Ends the innermost envelope. Its values become the current row if they would be lost.
    fn close_envelope(&mut self) -> Option<RawRow<'a>> {
        let envelope = self.envelopes.pop()?;
        let object = envelope.unused_object?;
        self.row.buffer.truncate(envelope.buffer_len);
        self.row.leaves = envelope.leaves;
        self.row.is_envelope = true;
        Some((object, Ok(())))
    }
}
