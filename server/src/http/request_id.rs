//! Request ids, which appear in `X-Request-Id`, error bodies, logs and `system.rejected_lines`.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Generates request ids from a per-process prefix and a counter.
#[derive(Debug)]
pub struct RequestIdGenerator {
    process: u64,
    next: AtomicU64,
}

impl RequestIdGenerator {
    /// Creates a generator. `process` distinguishes processes and should be random.
    pub fn new(process: u64) -> RequestIdGenerator {
        RequestIdGenerator {
            process,
            next: AtomicU64::new(1),
        }
    }

    /// Returns a new unique id.
    pub fn next(&self) -> RequestId {
        let mut text = [0; 32];
        write_hex(self.process, &mut text[..16]);
        write_hex(self.next.fetch_add(1, Relaxed), &mut text[16..]);
        RequestId(text)
    }
}

fn write_hex(number: u64, text: &mut [u8]) {
    for (i, digit) in text.iter_mut().enumerate() {
        *digit = b"0123456789abcdef"[(number >> (60 - 4 * i)) as usize & 15];
    }
}

/// A request id of 32 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct RequestId([u8; 32]);

impl RequestId {
    /// Returns the id as a string.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("digits are ASCII")
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_process_prefix_plus_counter() {
        let ids = RequestIdGenerator::new(0xdead_beef);
        assert_eq!(ids.next().to_string(), "00000000deadbeef0000000000000001");
        assert_eq!(ids.next().to_string(), "00000000deadbeef0000000000000002");
    }
}
