//! Asks for memory before it is needed.
//!
//! A comparison waits for its bytes before it knows how to go on. Reads that nothing depends on are all under way at once: so many keys
//! that are in no near cache cost little more than one, if they are touched first.

/// Reads the first, the middle and the last byte of each, which is every cache line of up to 128 bytes. It changes nothing but speed.
#[inline]
pub fn touch<'a>(all: impl Iterator<Item = &'a [u8]>) {
    let some = all.filter(|bytes| !bytes.is_empty()).map(|bytes| bytes[0] ^ bytes[bytes.len() / 2] ^ bytes[bytes.len() - 1]);
    std::hint::black_box(some.fold(0, u8::wrapping_add));
}
