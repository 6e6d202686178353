//! Finds the role of each name. The objects of a body usually have the same keys in the same order,
//! so a name is first compared with the one that was at its position before.

use std::borrow::Cow;

use hashbrown::HashMap;

use super::rows::{Role, Row};
use crate::rows::record::Span;

/// Maximum number of names that get an id, and of positions that are remembered.
const MAX_KNOWN_NAMES: usize = u8::MAX as usize;

struct KnownName {
    text: Box<str>,
    role: Role,
    id: u8,
}

/// The names of one body.
pub(super) struct Names<'a> {
    /// The names that are not fields.
    roles: HashMap<Cow<'a, str>, Role>,
    by_position: Vec<Option<KnownName>>,
    next_id: usize,
    /// Whether an object has been read. A body with only one gains nothing from remembering.
    has_earlier_object: bool,
}

impl<'a> Names<'a> {
    pub(super) fn new(roles: HashMap<Cow<'a, str>, Role>) -> Names<'a> {
        Names {
            roles,
            by_position: Vec::new(),
            next_id: 0,
            has_earlier_object: false,
        }
    }

    /// Returns the role of the member at `position` of an object, and the id of its name if it has
    /// one. No two different names have the same id.
    #[inline]
    pub(super) fn look_up(
        &mut self,
        position: usize,
        row: &Row<'_>,
        name: Span,
    ) -> (Role, Option<u8>) {
        let bytes = name.bytes_in(row.source, &row.buffer);
        match self.by_position.get(position) {
            Some(Some(known)) if is_equal(known.text.as_bytes(), bytes) => {
                (known.role, Some(known.id))
            }
            _ => (self.remember(position, row.text(name)), None),
        }
    }

    pub(super) fn finish_object(&mut self) {
        self.has_earlier_object = true;
    }

    fn remember(&mut self, position: usize, name: &str) -> Role {
        let role = self.roles.get(name).copied().unwrap_or(Role::Field);
        if self.has_earlier_object && self.next_id.max(position) < MAX_KNOWN_NAMES {
            let length = self.by_position.len().max(position + 1);
            self.by_position.resize_with(length, || None);
            self.by_position[position] = Some(KnownName {
                text: name.into(),
                role,
                id: self.next_id as u8,
            });
            self.next_id += 1;
        }
        role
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
            _ => a == b,
        }
}
