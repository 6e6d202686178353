//! Sequential decoding of a byte slice. Truncated or malformed input yields an error with the field
//! name and offset, never a panic.

use model::DecodeError;

/// A byte slice and the current read offset.
pub(crate) struct ByteReader<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) offset: usize,
}

impl<'a> ByteReader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> ByteReader<'a> {
        ByteReader { bytes, offset: 0 }
    }

    /// Reads the next `N` bytes. `field` names them in the error.
    pub(crate) fn take<const N: usize>(
        &mut self,
        field: &'static str,
    ) -> Result<[u8; N], DecodeError> {
        let bytes = self
            .bytes
            .get(self.offset..self.offset + N)
            .ok_or(DecodeError {
                element: field,
                offset: self.offset,
            })?;
        self.offset += N;
        Ok(bytes.try_into().expect("the slice has N bytes"))
    }

    /// Reads a varint written by [`push_varint`]. `field` names it in the error.
    pub(crate) fn varint(&mut self, field: &'static str) -> Result<u64, DecodeError> {
        let start = self.offset;
        let mut value = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let [byte] = self.take(field)?;
            let bits = u64::from(byte & 0x7f);
            if bits << shift >> shift != bits {
                break;
            }
            value |= bits << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(DecodeError {
            element: field,
            offset: start,
        })
    }

    /// Fails if unread bytes remain.
    pub(crate) fn expect_end(&self, field: &'static str) -> Result<(), DecodeError> {
        if self.offset == self.bytes.len() {
            Ok(())
        } else {
            Err(DecodeError {
                element: field,
                offset: self.offset,
            })
        }
    }
}

/// Appends `value` as an unsigned LEB128 varint: seven bits per byte, least significant first, with
/// the high bit set on all bytes but the last.
pub(crate) fn push_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn varint_round_trips(value: u64, shift in 0u32..64) {
            let value = value >> shift;
            let mut bytes = Vec::new();
            push_varint(&mut bytes, value);
            let mut reader = ByteReader::new(&bytes);
            prop_assert_eq!(reader.varint("a number"), Ok(value));
            prop_assert!(reader.expect_end("its end").is_ok());
            prop_assert!(ByteReader::new(&bytes[..bytes.len() - 1]).varint("a number").is_err());
        }
    }

    #[test]
    fn varint_longer_than_64_bits_is_rejected() {
        for last in [2, 0x80] {
            let mut bytes = [0xff; 11];
            bytes[9] = last;
            assert_eq!(
                ByteReader::new(&bytes).varint("a number"),
                Err(DecodeError {
                    element: "a number",
                    offset: 0
                })
            );
        }
    }
}
