//! Memory that a disk can be written from and read into without the page cache: it begins at a multiple of a block (open(2), `O_DIRECT`).

use std::fmt;
use std::ops::{Deref, DerefMut};

use super::BLOCK_BYTES;

/// Bytes that can be added to, at an address that is a multiple of [`BLOCK_BYTES`].
#[derive(Default)]
pub(super) struct Blocks {
    /// Never grows by itself: it would move.
    memory: Vec<u8>,
    start: usize,
}

impl Blocks {
    pub(super) fn zeros(len: usize) -> Blocks {
        let mut blocks = Blocks::default();
        blocks.pad_to(len);
        blocks
    }

    pub(super) fn extend(&mut self, bytes: &[u8]) {
        self.make_room(self.len() + bytes.len());
        self.memory.extend_from_slice(bytes);
    }

    /// Adds zeros until there are `len` bytes.
    pub(super) fn pad_to(&mut self, len: usize) {
        self.make_room(len);
        self.memory.resize(self.start + len, 0);
    }

    fn make_room(&mut self, len: usize) {
        if self.start + len <= self.memory.capacity() {
            return;
        }
        // A block for the way to the first address that will do, and one for what ends a record.
        let mut memory = Vec::<u8>::with_capacity(
            len.max(2 * self.len()).next_multiple_of(BLOCK_BYTES) + 2 * BLOCK_BYTES,
        );
        let start = memory.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        memory.resize(start, 0);
        memory.extend_from_slice(self);
        *self = Blocks { memory, start };
    }
}

impl Deref for Blocks {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.start..]
    }
}

impl DerefMut for Blocks {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..]
    }
}

impl fmt::Debug for Blocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.len())
    }
}
