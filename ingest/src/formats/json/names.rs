//! Finds the role of each name. The objects of a body usually have the same keys in the same order,
//! so a name is first compared with the one that followed its predecessor last time.

use std::borrow::Cow;

use hashbrown::{HashMap, HashTable};
use model::keyed_hash;
use model::schema::MAX_NAME_BYTES;

use super::rows::Role;

/// Maximum number of names that get an id.
const MAX_KNOWN_NAMES: usize = u8::MAX as usize;

/// A name that JSON writes without escapes.
struct KnownName {
    text: Box<[u8]>,
    role: Role,
    /// The id of the name that followed this one most recently.
    next: u8,
}

/// The names of one body.
pub(super) struct Names<'a> {
    /// The names that are not fields.
    roles: HashMap<Cow<'a, str>, Role>,
    /// The names by their ids.
    known: Vec<KnownName>,
    ids: HashTable<u8>,
    /// The id of the first name of the previous object.
    first: u8,
    /// The id of the latest known name of the current object.
    previous: Option<u8>,
    /// The number of objects so far. A body with only one gains nothing from remembering.
    objects: usize,
}

impl<'a> Names<'a> {
    pub(super) fn new(roles: HashMap<Cow<'a, str>, Role>) -> Names<'a> {
        Names {
            roles,
            known: Vec::new(),
            ids: HashTable::new(),
            first: 0,
            previous: None,
            objects: 0,
        }
    }

    #[inline]
    pub(super) fn start_object(&mut self) {
        self.previous = None;
        self.objects += 1;
    }

    /// Returns whether any name has an id.
    #[inline]
    pub(super) fn has_known_names(&self) -> bool {
        !self.known.is_empty()
    }

    /// Returns the role of the next name of an object, and its id if it has one. No two different
    /// names have the same id.
    #[inline]
    pub(super) fn look_up(&mut self, name: &str) -> (Role, Option<u8>) {
        let id = self.predicted_id();
        match self.known.get(usize::from(id)) {
            Some(known) if is_equal(&known.text, name.as_bytes()) => {
                self.previous = Some(id);
                (known.role, Some(id))
            }
            _ => match self.find(name.as_bytes()) {
                Some((role, id)) => (role, Some(id)),
                None => self.remember(name),
            },
        }
    }

    /// Returns the role, the id and the length of the predicted name, if `text` starts with it and a
    /// closing quote.
    #[inline(always)]
    pub(super) fn match_predicted(&mut self, text: &[u8]) -> Option<(Role, u8, usize)> {
        let id = self.predicted_id();
        let known = self.known.get(usize::from(id))?;
        let length = known.text.len();
        if text.get(length) != Some(&b'"') || !is_equal(&known.text, &text[..length]) {
            return None;
        }
        self.previous = Some(id);
        Some((known.role, id, length))
    }

    /// Returns the role and the id of the next name of an object, if it is known.
    pub(super) fn find(&mut self, name: &[u8]) -> Option<(Role, u8)> {
        if !self.has_known_names() {
            return None;
        }
        let is_name = |id: &u8| *self.known[usize::from(*id)].text == *name;
        let id = *self.ids.find(keyed_hash(name), is_name)?;
        self.predict(id);
        Some((self.known[usize::from(id)].role, id))
    }

    #[inline(always)]
    fn predicted_id(&self) -> u8 {
        self.previous
            .map_or(self.first, |id| self.known[usize::from(id)].next)
    }

    /// Makes `id` the latest name, and the successor of the one before it.
    fn predict(&mut self, id: u8) {
        match self.previous.replace(id) {
            Some(previous) => self.known[usize::from(previous)].next = id,
            None => self.first = id,
        }
    }

    fn remember(&mut self, name: &str) -> (Role, Option<u8>) {
        let role = self.roles.get(name).copied().unwrap_or(Role::Field);
        let needs_escape = |byte: u8| matches!(byte, b'"' | b'\\' | 0..0x20);
        if self.objects < 2
            || self.known.len() == MAX_KNOWN_NAMES
            || name.len() > MAX_NAME_BYTES
            || name.bytes().any(needs_escape)
        {
            return (role, None);
        }

        let id = self.known.len() as u8;
        self.known.push(KnownName {
            text: name.as_bytes().into(),
            role,
            next: id + 1,
        });
        let hash = |id: &u8| keyed_hash(&self.known[usize::from(*id)].text);
        self.ids.insert_unique(hash(&id), id, hash);
        self.predict(id);
        (role, Some(id))
    }
}

/// Compares two names. For the usual lengths, two words are faster than a call to `memcmp`.
#[inline(always)]
fn is_equal(a: &[u8], b: &[u8]) -> bool {
    #[inline(always)]
    fn have_equal_ends<const N: usize>(a: &[u8], b: &[u8]) -> bool {
        a.first_chunk::<N>() == b.first_chunk() && a.last_chunk::<N>() == b.last_chunk()
    }

    a.len() == b.len()
        && match a.len() {
            8..=16 => have_equal_ends::<8>(a, b),
            4..8 => have_equal_ends::<4>(a, b),
            2..4 => have_equal_ends::<2>(a, b),
            _ => a == b,
        }
}
