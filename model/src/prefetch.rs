//! Software prefetch.
//!
//! A key comparison stalls on each cache miss, because its control flow depends on the loaded
//! bytes. Independent loads overlap, so loading many uncached keys up front costs little more than
//! a single miss.

/// Reads the first, middle and last byte of each slice, which covers every cache line of a slice of
/// up to 128 bytes. Affects only performance.
#[inline]
pub fn prefetch<'a>(slices: impl Iterator<Item = &'a [u8]>) {
    let samples = slices
        .filter(|bytes| !bytes.is_empty())
        .map(|bytes| bytes[0] ^ bytes[bytes.len() / 2] ^ bytes[bytes.len() - 1]);
    std::hint::black_box(samples.fold(0, u8::wrapping_add));
}
