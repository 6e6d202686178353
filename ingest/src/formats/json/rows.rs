//! Flattens the messages of a body into rows of named values, without regard to any schema.

use std::ops::Range;

use hashbrown::HashMap;
use model::schema::TIME_COLUMN;

use super::names::Names;
use super::records::Records;
use super::scanner::{Kind, Member, Token};
use super::senml::{Pack, SENML_TAGS, SenmlTime};
use crate::mapping::Mapping;
use crate::rows::FALLBACK_TIME_KEY;
use crate::rows::line_error::LineError;
use crate::rows::record::Span;

/// The charge for repeating a value in a row, besides its text. It bounds the work per byte of a body.
const SHARED_VALUE_BYTES: usize = 256;
/// Number of values beside a `records` array for which only their text is charged.
const UNCHARGED_SHARED_VALUES: usize = 32;

/// The meaning of a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// A field.
    Field,
    /// A tag.
    Tag,
    /// The part of the time with this index.
    Time(u8),
    /// [`FALLBACK_TIME_KEY`], which is the time or a field, depending on its value.
    FallbackTime,
}

/// The type of a value in a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueKind {
    /// `null`, or an empty array.
    Null,
    /// A word such as `NaN`, which JSON does not allow.
    Placeholder,
    /// `true` or `false`.
    Bool(bool),
    /// A number.
    Number {
        /// Whether it has neither a fraction nor an exponent.
        is_integer: bool,
    },
    /// A string, or the JSON text of a value that is not flattened.
    Text,
}

/// A value with its flattened name.
#[derive(Clone, Copy, Debug)]
pub(super) struct Leaf {
    pub(super) name: Span,
    /// The contents of a string, or else the JSON text.
    pub(super) value: Span,
    pub(super) kind: ValueKind,
    pub(super) role: Role,
    /// A number that stands for the name throughout the body, if it has one.
    pub(super) name_id: Option<u8>,
    origin: Origin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// A key beside the `records` array.
    Envelope,
    Key,
    /// The keys of nested values, joined.
    Generated,
}

/// A member of a [`Row`].
#[derive(Clone, Copy, Debug)]
pub struct RowValue<'a> {
    /// The flattened name.
    pub name: &'a str,
    /// The contents of a string, or else the JSON text.
    pub text: &'a str,
    /// The type.
    pub kind: ValueKind,
    /// The meaning of the name.
    pub role: Role,
}

/// One row of a message.
#[derive(Debug, Default)]
pub struct Row<'a> {
    /// The message, to which the spans refer unless they are in `buffer`.
    pub(super) source: &'a str,
    pub(super) buffer: String,
    pub(super) leaves: Vec<Leaf>,
    /// The time of a SenML record.
    pub senml_time: Option<SenmlTime>,
    /// The number of rows before this one in its `records` array, SenML pack or top-level array.
    pub(super) index: usize,
    /// The size in bytes of the values that this row shares with the others of its message.
    pub(super) shared_bytes: usize,
}

impl Row<'_> {
    /// Returns the members.
    pub fn values(&self) -> impl Iterator<Item = RowValue<'_>> {
        self.leaves.iter().map(|leaf| RowValue {
            name: self.text(leaf.name),
            text: self.text(leaf.value),
            kind: leaf.kind,
            role: leaf.role,
        })
    }

    #[inline]
    pub(super) fn text(&self, span: Span) -> &str {
        span.text(self.source, &self.buffer)
    }

    pub(super) fn copy(&mut self, text: &str) -> Span {
        let start = self.buffer.len();
        self.buffer.push_str(text);
        Span::copied(start, self.buffer.len())
    }

    /// Adds a value that the message does not contain literally.
    pub(super) fn push(&mut self, name: &str, text: &str, kind: ValueKind, role: Role) {
        let leaf = Leaf {
            name: self.copy(name),
            value: self.copy(text),
            kind,
            role,
            name_id: None,
            origin: Origin::Key,
        };
        self.leaves.push(leaf);
    }

    /// Returns the span of the contents of a string, or of the JSON text of any other value. The
    /// positions of `token` count from `offset`.
    #[inline(always)]
    fn span_of(&mut self, token: &Token, offset: usize) -> Result<Span, LineError> {
        let start = offset + token.range.start;
        let end = offset + token.range.end;
        Ok(match token.kind {
            Kind::String { has_escapes: false } => Span::new(start + 1, end - 1),
            Kind::String { has_escapes: true } => self.copy(&unescape(&self.source[start..end])?),
            _ => Span::new(start, end),
        })
    }

    /// Lets the keys of an element override those beside its array.
    ///
    /// # Errors
    ///
    /// Fails if a flattened name equals another name.
    fn resolve_equal_names(&mut self, order: &mut Vec<usize>) -> Result<(), LineError> {
        order.clear();
        order.extend(0..self.leaves.len());
        let name_of = |index: usize| self.leaves[index].name.text(self.source, &self.buffer);
        order.sort_unstable_by_key(|&index| (name_of(index), index));

        let mut overridden = Vec::new();
        for pair in order.windows(2) {
            let name = name_of(pair[0]);
            if name != name_of(pair[1]) {
                continue;
            }
            match [pair[0], pair[1]].map(|index| self.leaves[index].origin) {
                [Origin::Key, Origin::Key] => {}
                [Origin::Envelope, _] => overridden.push(pair[0]),
                _ => {
                    return Err(LineError::parse(format!(
                        "name collision: two keys are flattened to '{name:.255}'; rename one of \
                         them"
                    )));
                }
            }
        }

        overridden.sort_unstable();
        for index in overridden.into_iter().rev() {
            self.leaves.swap_remove(index);
        }
        Ok(())
    }
}

/// The state of a message whose `records` array is being read.
struct Envelope<'a> {
    elements: Records<'a>,
    /// The position of the array in the message.
    offset: usize,
    /// The values beside the array.
    leaves: Vec<Leaf>,
    /// The length of the row's buffer with those values alone.
    buffer_len: usize,
    shared_bytes: usize,
    rows: usize,
}

/// A cursor over the rows of a JSON body.
pub struct Rows<'a> {
    messages: Records<'a>,
    envelope: Option<Envelope<'a>>,
    pack: Option<Pack>,
    flattener: Flattener<'a>,
    row: Row<'a>,
}

impl<'a> Rows<'a> {
    /// Creates a cursor. `implied_tags` are tags in addition to those of `mapping`. A row whose
    /// text is longer than `max_bytes` is invalid.
    pub fn new(
        body: &'a [u8],
        mapping: &'a Mapping,
        implied_tags: impl IntoIterator<Item = &'a str>,
        max_bytes: usize,
    ) -> Rows<'a> {
        Rows {
            messages: Records::new(body, max_bytes),
            envelope: None,
            pack: mapping.is_senml.then(Pack::default),
            flattener: Flattener::new(mapping, implied_tags, max_bytes),
            row: Row::default(),
        }
    }

    /// Returns whether anything follows the current row.
    pub(super) fn has_more(&self) -> bool {
        self.envelope.is_some() || self.messages.has_more()
    }

    /// Returns whether the current row is an element of a top-level array, or part of one.
    #[inline]
    pub(super) fn is_in_array(&self) -> bool {
        self.messages.is_in_array()
    }

    /// Advances to the next row. Returns its text, and the reason if it is invalid.
    #[inline]
    pub fn advance(&mut self) -> Option<(&'a [u8], Result<(), LineError>)> {
        loop {
            let (raw, flattened) = self.next_object()?;
            let Some(pack) = &mut self.pack else {
                return Some((raw, flattened));
            };

            let has_envelope = self.envelope.is_some();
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

    /// Returns the current row.
    #[inline]
    pub fn row(&self) -> &Row<'a> {
        &self.row
    }

    #[inline]
    fn next_object(&mut self) -> Option<(&'a [u8], Result<(), LineError>)> {
        loop {
            if self.envelope.is_some()
                && let Some(element) = self.next_element()
            {
                return Some(element);
            }

            let (raw, syntax) = self.messages.next_record(&mut self.flattener.members)?;
            self.row.index = if self.messages.is_first() {
                0
            } else {
                self.row.index + 1
            };
            self.row.shared_bytes = 0;
            let read = syntax.and_then(|()| self.read_message(raw));
            if self.envelope.is_none() {
                return Some((raw, read));
            }
        }
    }

    /// Flattens a message into the row or, if it has a `records` array, into the envelope.
    #[inline]
    fn read_message(&mut self, raw: &'a [u8]) -> Result<(), LineError> {
        let max_bytes = self.flattener.max_bytes;
        let records_key = self.flattener.records_key;
        if records_key.is_none() && raw.len() > max_bytes {
            return Err(LineError::record_too_long(max_bytes));
        }

        let row = &mut self.row;
        row.source = std::str::from_utf8(raw).map_err(|error| {
            let position = error.valid_up_to() + 1;
            LineError::parse(format!("invalid UTF-8 at byte {position} of the record"))
        })?;
        row.buffer.clear();
        row.leaves.clear();
        let found = self.flattener.flatten(row, 0, records_key)?;

        if raw.len() - found.records.as_ref().map_or(0, Range::len) > max_bytes {
            return Err(LineError::record_too_long(max_bytes));
        }
        match (records_key, found.records) {
            (_, Some(range)) => {
                let mut leaves = std::mem::take(&mut row.leaves);
                for leaf in &mut leaves {
                    leaf.origin = Origin::Envelope;
                }
                self.envelope = Some(Envelope {
                    offset: range.start,
                    shared_bytes: raw.len() - range.len()
                        + leaves.len().saturating_sub(UNCHARGED_SHARED_VALUES) * SHARED_VALUE_BYTES,
                    elements: Records::new(&raw[range], max_bytes),
                    leaves,
                    buffer_len: row.buffer.len(),
                    rows: 0,
                });
                Ok(())
            }
            // A message without any array is a row, such as a status on the same topic.
            (Some(key), None) if found.has_array => Err(LineError::parse(format!(
                "the message has no array '{key:.255}': set records to the key of its rows"
            ))),
            (_, None) => Ok(()),
        }
    }

    /// Flattens the next element of the `records` array, or closes the envelope.
    fn next_element(&mut self) -> Option<(&'a [u8], Result<(), LineError>)> {
        let envelope = self.envelope.as_mut()?;
        let Some((raw, syntax)) = envelope.elements.next_record(&mut self.flattener.members) else {
            self.envelope = None;
            return None;
        };

        let row = &mut self.row;
        row.index = envelope.rows;
        envelope.rows += 1;
        row.shared_bytes = envelope.shared_bytes;
        row.buffer.truncate(envelope.buffer_len);
        row.leaves.clone_from(&envelope.leaves);

        let max_bytes = self.flattener.max_bytes;
        let offset = envelope.offset + envelope.elements.offset() - raw.len();
        let flattened = match syntax {
            Ok(()) if raw.len() > max_bytes => Err(LineError::record_too_long(max_bytes)),
            Ok(()) => self.flattener.flatten(row, offset, None).map(drop),
            Err(error) => Err(error),
        };
        Some((raw, flattened))
    }
}

/// The arrays of a message.
#[derive(Default)]
struct Arrays {
    /// The position of the value of the `records` key.
    records: Option<Range<usize>>,
    has_array: bool,
}

/// Turns the members of an object into leaves.
struct Flattener<'a> {
    names: Names<'a>,
    /// The option `tags`, which may also name objects.
    declared_tags: &'a [String],
    records_key: Option<&'a str>,
    max_bytes: usize,
    /// The members of the object.
    members: Vec<Member>,
    /// The names of the enclosing values, each followed by `_`.
    prefix: String,
    /// The length of `prefix` after each of those names.
    prefix_ends: Vec<usize>,
    order: Vec<usize>,
}

impl<'a> Flattener<'a> {
    fn new(
        mapping: &'a Mapping,
        implied_tags: impl IntoIterator<Item = &'a str>,
        max_bytes: usize,
    ) -> Flattener<'a> {
        let mut roles = HashMap::with_capacity(8);
        if mapping.time_key.is_none() {
            roles.insert(FALLBACK_TIME_KEY.into(), Role::FallbackTime);
        }
        roles.extend(implied_tags.into_iter().map(|tag| (tag.into(), Role::Tag)));
        if mapping.is_senml {
            roles.extend(SENML_TAGS.map(|tag| (tag.into(), Role::Tag)));
        }

        let tags = mapping.tags.iter().map(|tag| (tag.as_str(), Role::Tag));
        let default_key = mapping.time_key.is_none().then_some(TIME_COLUMN);
        let time_keys = mapping.time_keys().chain(default_key);
        for (name, role) in tags.chain(time_keys.zip((0..=u8::MAX).map(Role::Time))) {
            // Users also write the path of a nested key with dots.
            if name.contains('.') {
                roles.insert(name.replace('.', "_").into(), role);
            }
            roles.insert(name.into(), role);
        }

        Flattener {
            names: Names::new(roles),
            declared_tags: &mapping.tags,
            records_key: mapping.records.as_deref(),
            max_bytes,
            members: Vec::with_capacity(16),
            prefix: String::new(),
            prefix_ends: Vec::new(),
            order: Vec::new(),
        }
    }

    /// Appends the members, whose positions count from `offset`, to `row`. The value of
    /// `records_key` is left out.
    #[inline]
    fn flatten(
        &mut self,
        row: &mut Row<'_>,
        offset: usize,
        records_key: Option<&str>,
    ) -> Result<Arrays, LineError> {
        let mut arrays = Arrays::default();
        let mut may_have_equal_names = !row.leaves.is_empty();
        // The members that are deeper than this belong to a value that is taken whole.
        let mut max_depth = usize::MAX;
        // The members that are deeper than this belong to an object of tags.
        let mut tags_depth = usize::MAX;
        for (position, Member { key, value, depth }) in self.members.iter().enumerate() {
            if *depth > max_depth {
                continue;
            }
            max_depth = usize::MAX;

            let name = if *depth == 0 {
                row.span_of(key, offset)?
            } else {
                may_have_equal_names = true;
                self.prefix_ends.truncate(*depth);
                self.prefix.truncate(self.prefix_ends[*depth - 1]);
                nested_name(row, &self.prefix, key, offset, self.max_bytes)?
            };
            let (mut role, name_id) = self.names.look_up(position, row.text(name));
            if *depth <= tags_depth {
                tags_depth = usize::MAX;
            } else if role == Role::Field {
                role = Role::Tag;
            }

            let kind = match value.kind {
                Kind::Null => ValueKind::Null,
                Kind::Placeholder => ValueKind::Placeholder,
                Kind::Bool(value) => ValueKind::Bool(value),
                Kind::Number { is_integer } => ValueKind::Number { is_integer },
                Kind::String { .. } | Kind::Index(_) => ValueKind::Text,
                Kind::Object | Kind::Array { .. } => {
                    let is_object = value.kind == Kind::Object;
                    arrays.has_array |= !is_object;
                    if records_key.is_some_and(|key| is_same_path(key, row.text(name))) {
                        arrays.records = Some(value.range.clone());
                        max_depth = *depth;
                        continue;
                    }

                    let is_named = |tag: &String| is_same_path(tag, row.text(name));
                    if role == Role::Tag && self.declared_tags.iter().any(is_named) {
                        tags_depth = tags_depth.min(*depth);
                    }

                    let is_flattened = match (value.kind, role) {
                        (_, Role::Time(_)) | (Kind::Array { .. }, Role::Tag) => false,
                        (Kind::Array { is_listed, .. }, _) => is_listed,
                        _ => true,
                    };
                    if matches!(value.kind, Kind::Array { is_empty: true, .. }) {
                        ValueKind::Null
                    } else if is_flattened {
                        self.prefix_ends.truncate(*depth);
                        self.prefix.clear();
                        self.prefix.push_str(row.text(name));
                        self.prefix.push('_');
                        self.prefix_ends.push(self.prefix.len());
                        continue;
                    } else {
                        max_depth = *depth;
                        ValueKind::Text
                    }
                }
            };

            let leaf = Leaf {
                name,
                value: row.span_of(value, offset)?,
                kind,
                role,
                name_id,
                origin: if *depth == 0 {
                    Origin::Key
                } else {
                    Origin::Generated
                },
            };
            row.leaves.push(leaf);
        }

        self.names.finish_object();
        if may_have_equal_names {
            row.resolve_equal_names(&mut self.order)?;
        }
        Ok(arrays)
    }
}

/// Appends the name of a nested member to the buffer of `row`.
fn nested_name(
    row: &mut Row<'_>,
    prefix: &str,
    key: &Token,
    offset: usize,
    max_bytes: usize,
) -> Result<Span, LineError> {
    let start = row.buffer.len();
    if start > max_bytes {
        return Err(LineError::record_too_long(max_bytes));
    }

    row.buffer.push_str(prefix);
    let literal = &row.source[offset + key.range.start..offset + key.range.end];
    match key.kind {
        Kind::Index(index) => row.buffer.push_str(&index.to_string()),
        Kind::String { has_escapes: true } => row.buffer.push_str(&unescape(literal)?),
        _ => row.buffer.push_str(&literal[1..literal.len() - 1]),
    }
    Ok(Span::copied(start, row.buffer.len()))
}

/// Returns whether `path`, in which dots may separate the keys, means the flattened `name`.
fn is_same_path(path: &str, name: &str) -> bool {
    let mut pairs = path.bytes().zip(name.bytes());
    path.len() == name.len() && pairs.all(|pair| pair.0 == pair.1 || pair == (b'.', b'_'))
}

fn unescape(literal: &str) -> Result<String, LineError> {
    serde_json::from_str(literal).map_err(|_| {
        LineError::parse(format!(
            "invalid JSON: the string {literal:.64} has an invalid \\u escape"
        ))
    })
}
