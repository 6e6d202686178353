//! Flattens an object into a row of named values.

use std::borrow::Cow;
use std::ops::Range;

use hashbrown::HashMap;
use model::schema::{MAX_NAME_BYTES, TIME_COLUMN};

use super::fast_path::read_flat_object;
use super::names::Names;
use super::scanner::{Kind, Member, Token};
use super::senml::{SENML_TAGS, SenmlTime};
use crate::mapping::spelling::is_same_path;
use crate::mapping::{Mapping, NO_DEVICE_TAG};
use crate::rows::FALLBACK_TIME_KEY;
use crate::rows::line_error::LineError;
use crate::rows::record::Span;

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
    /// The value of `device_key`, until it has become the device tag.
    Device,
    /// An array of `samples`, which is a field unless it is expanded.
    Samples,
}

impl Role {
    /// Returns the role for a value that is no array.
    #[inline]
    pub(super) fn without_samples(self) -> Role {
        match self {
            Role::Samples => Role::Field,
            role => role,
        }
    }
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

impl ValueKind {
    /// Returns the type of a value that is taken whole.
    #[inline(always)]
    pub(super) fn of(kind: Kind) -> ValueKind {
        match kind {
            Kind::Null => ValueKind::Null,
            Kind::Placeholder => ValueKind::Placeholder,
            Kind::Bool(value) => ValueKind::Bool(value),
            Kind::Number { is_integer } => ValueKind::Number { is_integer },
            Kind::String { .. } | Kind::Index(_) | Kind::Object | Kind::Array { .. } => {
                ValueKind::Text
            }
        }
    }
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
    pub(super) origin: Origin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// A key beside an array of `records`.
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
    /// A number that stands for the name in all rows of one cursor, if it has one.
    pub name_id: Option<u8>,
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
    /// Whether these are the values beside an array of `records` that has no rows. They are a row
    /// only if they turn out to have a time.
    pub is_envelope: bool,
    /// The number of rows before this one in its `records` array, SenML pack or top-level array.
    pub(super) index: usize,
    /// The size in bytes of the values that this row shares with the others of its message.
    pub(super) shared_bytes: usize,
}

impl Row<'_> {
    /// Returns the members.
    #[inline]
    pub fn values(&self) -> impl Iterator<Item = RowValue<'_>> {
        self.leaves.iter().map(|leaf| RowValue {
            name: self.text(leaf.name),
            text: self.text(leaf.value),
            kind: leaf.kind,
            role: leaf.role,
            name_id: leaf.name_id,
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
    pub(super) fn span_of(&mut self, token: &Token, offset: usize) -> Result<Span, LineError> {
        let start = offset + token.range.start;
        let end = offset + token.range.end;
        Ok(match token.kind {
            Kind::String { has_escapes: false } => Span::new(start + 1, end - 1),
            Kind::String { has_escapes: true } => self.copy(&unescape(&self.source[start..end])?),
            _ => Span::new(start, end),
        })
    }

    /// Renames the value of `key` to the device tag. A key with that name and another value becomes
    /// a field. `records` is the option of that name.
    pub(super) fn assign_device(
        &mut self,
        key: &str,
        tag: Option<&str>,
        records: Option<&str>,
    ) -> Result<(), LineError> {
        let tag = tag.ok_or_else(|| LineError::for_schema(NO_DEVICE_TAG.to_owned()))?;
        let is_id = |leaf: &Leaf| leaf.kind != ValueKind::Null && leaf.value.bytes() > 0;
        let mut leaves = self.leaves.iter();
        let Some(id) = leaves.rposition(|leaf| leaf.role == Role::Device && is_id(leaf)) else {
            return Err(LineError::parse(format!(
                "missing device: the record has no value in '{key:.255}'; send it, or correct \
                 device_key"
            )));
        };
        let id = self.leaves[id].value;
        let disagrees = |leaf: &&Leaf| {
            leaf.role == Role::Device && is_id(leaf) && self.text(leaf.value) != self.text(id)
        };
        if let Some(other) = self.leaves.iter().find(disagrees) {
            let remedy = records.map_or("send only one".to_owned(), |path| {
                format!(
                    "name the level with device_key=$.{key:.255} for the message, or \
                     device_key={path:.255}.{key:.255} for the elements"
                )
            });
            return Err(LineError::parse(format!(
                "conflicting devices: '{key:.255}' is both '{:.255}' and '{:.255}'; {remedy}",
                self.text(other.value),
                self.text(id)
            )));
        }

        let mut leaves = std::mem::take(&mut self.leaves);
        leaves.retain(|leaf| {
            let is_redundant = || !is_id(leaf) || self.text(leaf.value) == self.text(id);
            leaf.role != Role::Device && !(self.text(leaf.name) == tag && is_redundant())
        });
        if let Some(other) = leaves.iter().position(|leaf| self.text(leaf.name) == tag) {
            let mut name = format!("{tag}_field");
            while leaves.iter().any(|leaf| self.text(leaf.name) == name)
                && name.len() <= MAX_NAME_BYTES
            {
                name.push_str("_field");
            }
            let other = &mut leaves[other];
            other.name = self.copy(&name);
            other.name_id = None;
            other.role = Role::Field;
        }

        leaves.push(Leaf {
            name: self.copy(tag),
            value: id,
            kind: ValueKind::Text,
            role: Role::Tag,
            name_id: None,
            origin: Origin::Key,
        });
        self.leaves = leaves;
        Ok(())
    }

    /// Makes `key` of the innermost object the device key.
    pub(super) fn mark_device(&mut self, key: &str) {
        for leaf in &mut self.leaves {
            let name = leaf.name.text(self.source, &self.buffer);
            if leaf.origin != Origin::Envelope && is_same_path(key, name) {
                leaf.role = Role::Device;
            }
        }
    }

    /// Lets the keys of an element override those beside its array, except for the device key.
    ///
    /// # Errors
    ///
    /// Fails if a flattened name equals another name.
    fn resolve_equal_names(&mut self, order: &mut Vec<usize>) -> Result<(), LineError> {
        order.clear();
        order.extend((0..self.leaves.len()).filter(|&at| self.leaves[at].role != Role::Device));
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

/// The arrays of an object.
#[derive(Default)]
pub(super) struct Arrays<'a> {
    /// The first array on the path of `records`.
    pub(super) records: Option<RecordsArray<'a>>,
    pub(super) has_array: bool,
}

/// An array on the path of `records`.
pub(super) struct RecordsArray<'a> {
    /// The position in the message.
    pub(super) range: Range<usize>,
    /// The rest of the path, unless the elements are the rows.
    pub(super) path: Option<&'a str>,
}

/// Turns the members of an object into leaves.
pub(super) struct Flattener<'a> {
    names: Names<'a>,
    /// The option `tags`, which may also name objects.
    declared_tags: &'a [String],
    pub(super) max_bytes: usize,
    /// Whether the previous object had no nested value.
    was_flat: bool,
    /// The members of the object.
    pub(super) members: Vec<Member>,
    /// The names of the enclosing values, each followed by `_`.
    prefix: String,
    /// The length of `prefix` after each of those names.
    prefix_ends: Vec<usize>,
    order: Vec<usize>,
}

impl<'a> Flattener<'a> {
    pub(super) fn new(
        mapping: &'a Mapping,
        implied_tags: impl IntoIterator<Item = &'a str>,
        max_bytes: usize,
    ) -> Flattener<'a> {
        let mut roles = HashMap::with_capacity(8);
        if mapping.time_key.is_none() {
            roles.insert(FALLBACK_TIME_KEY.into(), Role::FallbackTime);
        }
        for key in &mapping.samples {
            insert_path(&mut roles, key, Role::Samples);
        }
        roles.extend(implied_tags.into_iter().map(|tag| (tag.into(), Role::Tag)));
        if mapping.is_senml {
            roles.extend(SENML_TAGS.map(|tag| (tag.into(), Role::Tag)));
        }

        let tags = mapping.tags.iter().map(|tag| (tag.as_str(), Role::Tag));
        let default_key = mapping.time_key.is_none().then_some(TIME_COLUMN);
        let time_keys = mapping.time_keys().chain(default_key);
        let device = mapping.device_key.as_deref().map(|key| (key, Role::Device));
        let times = time_keys.zip((0..=u8::MAX).map(Role::Time));
        for (path, role) in tags.chain(device).chain(times) {
            insert_path(&mut roles, path, role);
        }

        Flattener {
            names: Names::new(roles),
            declared_tags: &mapping.tags,
            max_bytes,
            was_flat: false,
            members: Vec::with_capacity(16),
            prefix: String::new(),
            prefix_ends: Vec::new(),
            order: Vec::new(),
        }
    }

    /// Returns whether the next object is likely to qualify for [`read_flat`](Self::read_flat).
    #[inline]
    pub(super) fn expects_flat_object(&self) -> bool {
        self.was_flat && self.names.has_known_names()
    }

    /// Replaces the leaves of `row` by the members of the object at the start of `bytes`, and returns
    /// its length. Returns `None` if it must be scanned and [flattened](Self::flatten) instead.
    #[inline]
    pub(super) fn read_flat(&mut self, bytes: &[u8], row: &mut Row<'_>) -> Option<usize> {
        row.leaves.clear();
        read_flat_object(bytes, &mut self.names, &mut row.leaves)
    }

    /// Appends the members, whose positions count from `offset`, to `row`. The first array on the
    /// path `records` is left out, and one for which `has_text_column` holds is not flattened.
    /// `device_key` names the device in this object alone.
    #[inline]
    pub(super) fn flatten(
        &mut self,
        row: &mut Row<'_>,
        offset: usize,
        records: Option<&'a str>,
        device_key: Option<&str>,
        has_text_column: &dyn Fn(&str) -> bool,
    ) -> Result<Arrays<'a>, LineError> {
        let mut arrays = Arrays::default();
        let mut may_have_equal_names = !row.leaves.is_empty();
        // The members that are deeper than this belong to a value that is taken whole.
        let mut max_depth = usize::MAX;
        // The members that are deeper than this belong to an object of tags.
        let mut tags_depth = usize::MAX;
        self.was_flat = true;
        self.names.start_object();
        for Member { key, value, depth } in &self.members {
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
            let (mut role, name_id) = self.names.look_up(row.text(name));
            if !matches!(value.kind, Kind::Array { .. }) {
                role = role.without_samples();
            }
            if *depth <= tags_depth {
                tags_depth = usize::MAX;
            } else if role == Role::Field {
                role = Role::Tag;
            }

            let kind = match value.kind {
                Kind::Object | Kind::Array { .. } => {
                    let is_object = value.kind == Kind::Object;
                    self.was_flat = false;
                    arrays.has_array |= !is_object;
                    if let Some(path) = records.filter(|_| arrays.records.is_none())
                        && let Some(rest) = path_below(path, row.text(name))
                        && (rest.is_empty() || !is_object)
                    {
                        arrays.records = Some(RecordsArray {
                            range: offset + value.range.start..offset + value.range.end,
                            path: rest.strip_prefix('.'),
                        });
                        max_depth = *depth;
                        continue;
                    }

                    let is_named = |tag: &String| is_same_path(tag, row.text(name));
                    if role == Role::Tag && self.declared_tags.iter().any(is_named) {
                        tags_depth = tags_depth.min(*depth);
                    }

                    let is_text =
                        !is_object && role == Role::Field && has_text_column(row.text(name));
                    let is_flattened = match (value.kind, role) {
                        (_, Role::Time(_)) => false,
                        (Kind::Array { .. }, Role::Tag | Role::Device | Role::Samples) => false,
                        (Kind::Array { is_listed, .. }, _) => is_listed && !is_text,
                        _ => true,
                    };
                    if matches!(value.kind, Kind::Array { is_empty: true, .. }) && !is_text {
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
                scalar => ValueKind::of(scalar),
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

        if let Some(key) = device_key {
            row.mark_device(key);
        }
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

/// Gives `role` to the key `path`. Users also write the path of a nested key with dots.
fn insert_path<'a>(roles: &mut HashMap<Cow<'a, str>, Role>, path: &'a str, role: Role) {
    if path.contains('.') {
        roles.insert(path.replace('.', "_").into(), role);
    }
    roles.insert(path.into(), role);
}

/// Returns what follows the flattened `name` in `path`: nothing, or a dot and a key. A number after
/// the dot selects one element, as in a flattened name, so such a path does not count.
fn path_below<'a>(path: &'a str, name: &str) -> Option<&'a str> {
    let (start, rest) = path.split_at_checked(name.len())?;
    let next_key = rest
        .strip_prefix('.')
        .and_then(|keys| keys.split(['.', '_']).next());
    let is_below = rest.is_empty() || next_key.is_some_and(|key| key.parse::<u8>().is_err());
    (is_below && is_same_path(start, name)).then_some(rest)
}

fn unescape(literal: &str) -> Result<String, LineError> {
    serde_json::from_str(literal).map_err(|_| {
        LineError::parse(format!(
            "invalid JSON: the string {literal:.64} has an invalid \\u escape"
        ))
    })
}
