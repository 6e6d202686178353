//! Keyed hash for in-memory hash tables whose keys come from untrusted input.
//!
//! An attacker who can compute the hash function can choose colliding keys, which makes every
//! lookup linear (hash flooding). With xxh3's default secret, collisions for inputs longer than 240
//! bytes can be constructed directly, and a seed does not prevent this. Each process therefore
//! generates a random secret, as the standard library's `HashMap` does. Only performance may depend
//! on this hash: anything persisted or sent to other nodes uses the default secret.

use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use xxhash_rust::xxh3::{SecretInput, xxh3_64_with_secret_input};

/// Same length as xxh3's default secret.
const SECRET_BYTES: usize = 192;

static SECRET: LazyLock<SecretInput<[u8; SECRET_BYTES]>> = LazyLock::new(|| {
    let random_state = RandomState::new();
    let mut secret = [0; SECRET_BYTES];
    for (index, bytes) in secret.as_chunks_mut().0.iter_mut().enumerate() {
        *bytes = random_state.hash_one(index).to_ne_bytes();
    }
    SecretInput::new(secret)
});

/// Hashes `bytes` with this process's secret. The result differs between processes.
#[inline]
pub fn keyed_hash(bytes: &[u8]) -> u64 {
    xxh3_64_with_secret_input(bytes, &SECRET)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    #[test]
    fn crafted_xxh3_collisions_do_not_collide() {
        // xxh3 XORs each word with the secret and multiplies the two halves. If the lower half
        // equals the secret's, the product is 0 regardless of the upper half. The words themselves
        // are only summed, and these two have the same sum in every input.
        let text = |n: u32| {
            let mut text = [b'x'; 300];
            for (offset, secret, upper) in [
                (0, [0xb8, 0xfe, 0x6c, 0x39], n),
                (64, [0x7c, 0x01, 0x81, 0x2c], n.wrapping_neg()),
            ] {
                text[offset..offset + 4].copy_from_slice(&secret);
                text[offset + 4..offset + 8].copy_from_slice(&upper.to_le_bytes());
            }
            text
        };
        let distinct_hashes = |hash: fn(&[u8]) -> u64| {
            (0..1_000)
                .map(|n| hash(&text(n)))
                .collect::<HashSet<u64>>()
                .len()
        };
        assert_eq!(distinct_hashes(xxh3_64), 1);
        assert_eq!(distinct_hashes(keyed_hash), 1_000);
    }
}
