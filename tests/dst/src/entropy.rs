//! Replaces the C library's `getrandom` with a seeded generator.
//!
//! Hash table keys, openraft's election timeouts and the branch order of tokio's `select!` all derive
//! from that call, and none of them takes a seed. The method is that of the `madsim` crate.

#![allow(unsafe_code, reason = "overrides a C function")]

use std::cell::RefCell;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

thread_local! {
    static RNG: RefCell<SmallRng> = RefCell::new(SmallRng::seed_from_u64(0));
}

/// Seeds the calling thread. A thread draws some of its randomness only once, so use a new one.
pub(crate) fn seed_thread(seed: u64) {
    RNG.set(SmallRng::seed_from_u64(seed));
}

/// # Safety
///
/// `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    if length > 0 {
        // SAFETY: The caller guarantees it, as `getrandom(2)` requires.
        let buffer = unsafe { std::slice::from_raw_parts_mut(buffer, length) };
        RNG.with_borrow_mut(|rng| rng.fill_bytes(buffer));
    }
    length as isize
}
