//! The members of JSON rows, each with the facts about its key. Rows repeat their keys, so those
//! facts are looked up once.

use std::cell::Cell;
use std::rc::Rc;

use hashbrown::HashMap;
use ingest::formats::json::{Row, RowValue};
use model::ColumnType;

use crate::item::ReadContext;
use crate::names::{KeyChange, Keys, apply_change};
use crate::rows::ColumnId;
use crate::types::with_stated_type;

/// Approximate maximum size of the keys that are cached by their names.
const MAX_CACHED_BYTES: usize = 4 << 20;

/// The facts about one key.
pub(crate) struct Key<'a> {
    change: Option<KeyChange<'a>>,
    pub(crate) id: ColumnId,
    /// The start of its member in a request: a comma, the name in quotes and a colon.
    pub(crate) prefix: Vec<u8>,
    /// The type that `--type` gives it.
    pub(crate) stated_type: Option<ColumnType>,
    /// Whether it is a `TIMESTAMP` field.
    pub(crate) is_timestamp: bool,
    /// The type of its field, once that cannot change.
    pub(crate) final_type: Cell<Option<ColumnType>>,
    /// The index of its column in [`TypedRows`](crate::typed_rows::TypedRows), once it is found.
    pub(crate) typed_column: Cell<Option<usize>>,
}

/// A member of a row, with its name in the table.
pub(crate) struct Member<'r, 'a> {
    pub(crate) value: RowValue<'r>,
    pub(crate) key: Rc<Key<'a>>,
}

impl<'r> Member<'r, '_> {
    /// Returns the value with its stated type, if it is of that type.
    #[inline]
    pub(crate) fn typed_value(&self) -> RowValue<'r> {
        with_stated_type(self.value, self.key.stated_type).unwrap_or(self.value)
    }
}

/// Returns the value of each of `members`.
#[inline]
pub(crate) fn values<'r>(members: &[Member<'r, '_>]) -> impl Iterator<Item = RowValue<'r>> {
    members.iter().map(|member| member.value)
}

/// The keys of the rows of one cursor. It is outdated once [`Keys`] decides on new ones.
pub(crate) struct KeyCache<'a> {
    context: &'a ReadContext,
    /// The key under which the time is sent.
    time_key: &'a str,
    by_id: Vec<Option<Rc<Key<'a>>>>,
    by_name: HashMap<String, Rc<Key<'a>>>,
    /// The approximate size of `by_name`.
    bytes: usize,
    /// Whether a row has had a key that [`Keys`] has not observed.
    pub(crate) has_new_key: bool,
}

impl<'a> KeyCache<'a> {
    pub(crate) fn new(context: &'a ReadContext, time_key: &'a str) -> KeyCache<'a> {
        KeyCache {
            context,
            time_key,
            by_id: vec![None; 1 << u8::BITS],
            by_name: HashMap::new(),
            bytes: 0,
            has_new_key: false,
        }
    }

    /// Returns the members of `row` that [`Keys::values`] returns.
    #[inline]
    pub(crate) fn members<'r>(&mut self, row: &'r Row<'_>, keys: &Keys<'a>) -> Vec<Member<'r, 'a>>
    where
        'a: 'r,
    {
        let values = row.values();
        let mut members = Vec::with_capacity(values.size_hint().0);
        for value in values {
            let cached = value
                .name_id
                .and_then(|id| self.by_id[usize::from(id)].clone());
            let key = cached.unwrap_or_else(|| self.look_up(&value, keys));
            if let Some(value) = apply_change(value, key.change) {
                members.push(Member { value, key });
            }
        }
        members
    }

    #[inline(never)]
    fn look_up(&mut self, value: &RowValue<'_>, keys: &Keys<'a>) -> Rc<Key<'a>> {
        let cached = self.by_name.get(value.name).cloned();
        let key = cached.unwrap_or_else(|| self.add(value, keys));
        if let Some(id) = value.name_id {
            self.by_id[usize::from(id)] = Some(key.clone());
        }
        key
    }

    fn add(&mut self, value: &RowValue<'_>, keys: &Keys<'a>) -> Rc<Key<'a>> {
        self.has_new_key |= keys.is_new(value.name);
        let change = keys.change(value.name);
        let name = apply_change(*value, change).map_or(value.name, |changed| changed.name);

        // A SenML record may have a label that is named like the time.
        let renamed = (name == self.time_key).then(|| format!("{name}_field"));
        let literal = serde_json::Value::from(renamed.as_deref().unwrap_or(name));
        let key = Rc::new(Key {
            change,
            id: ColumnId::of(name),
            prefix: format!(",{literal}:").into_bytes(),
            stated_type: self.context.stated_type(name),
            is_timestamp: self.context.existing.is_timestamp(name),
            final_type: Cell::new(None),
            typed_column: Cell::new(None),
        });

        if self.bytes > MAX_CACHED_BYTES {
            self.by_name.clear();
            self.bytes = 0;
        }
        self.bytes += size_of::<Key<'_>>() + value.name.len() + key.prefix.len();
        self.by_name.insert(value.name.to_owned(), key.clone());
        key
    }
}
