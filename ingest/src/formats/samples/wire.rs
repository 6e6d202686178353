//! Reads the wire format of Protocol Buffers without allocating, and writes it.
//!
//! ```text
//! message = field*
//! field   = varint(number << 3 | type) payload
//! payload = varint (type 0) | 8 bytes (1) | varint(length) bytes (2) | 4 bytes (5)
//! ```
//!
//! Generated structures would turn each empty message of two bytes into a hundred or more, before
//! admission control could count them.

use crate::error::Error;
use crate::rows::LineError;

/// The reason why a message cannot be read.
#[derive(Clone, Copy, Debug)]
pub(super) struct InvalidMessage(pub(super) &'static str);

const TRUNCATED: InvalidMessage = InvalidMessage("a field is truncated");
const WRONG_TYPE: InvalidMessage = InvalidMessage("a field has the wrong wire type");

impl From<InvalidMessage> for LineError {
    fn from(InvalidMessage(reason): InvalidMessage) -> LineError {
        LineError::parse(format!("invalid protobuf message: {reason}"))
    }
}

impl From<InvalidMessage> for Error {
    fn from(invalid: InvalidMessage) -> Error {
        Error::InvalidBody {
            reason: LineError::from(invalid).to_string(),
        }
    }
}

/// The payload of a field. Each accessor fails for another wire type.
#[derive(Clone, Copy)]
pub(super) enum Payload<'a> {
    Varint(u64),
    Fixed64(u64),
    Bytes(&'a [u8]),
    Fixed32,
}

impl<'a> Payload<'a> {
    #[inline]
    pub(super) fn varint(self) -> Result<u64, InvalidMessage> {
        match self {
            Payload::Varint(value) => Ok(value),
            _ => Err(WRONG_TYPE),
        }
    }

    #[inline]
    pub(super) fn fixed64(self) -> Result<u64, InvalidMessage> {
        match self {
            Payload::Fixed64(bits) => Ok(bits),
            _ => Err(WRONG_TYPE),
        }
    }

    #[inline]
    pub(super) fn double(self) -> Result<f64, InvalidMessage> {
        self.fixed64().map(f64::from_bits)
    }

    /// Returns a string or an embedded message.
    #[inline]
    pub(super) fn bytes(self) -> Result<&'a [u8], InvalidMessage> {
        match self {
            Payload::Bytes(bytes) => Ok(bytes),
            _ => Err(WRONG_TYPE),
        }
    }

    /// Returns the elements of a repeated field of 64-bit numbers, whether or not it is packed.
    pub(super) fn repeated_fixed64(self) -> Result<impl Iterator<Item = u64>, InvalidMessage> {
        let single = self.fixed64().ok();
        let packed = if single.is_some() { &[] } else { self.bytes()? };
        let (numbers, []) = packed.as_chunks::<8>() else {
            return Err(TRUNCATED);
        };
        Ok(numbers
            .iter()
            .copied()
            .map(u64::from_le_bytes)
            .chain(single))
    }
}

/// The unread fields of a message.
#[derive(Clone, Copy)]
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    /// Returns the number and the payload of the next field, or `None` at the end.
    #[inline(always)]
    pub(super) fn next_field(&mut self) -> Result<Option<(u64, Payload<'a>)>, InvalidMessage> {
        if self.0.is_empty() {
            return Ok(None);
        }

        let key = self.read_varint()?;
        let number = key >> 3;
        let payload = match key & 7 {
            _ if number == 0 => return Err(InvalidMessage("a field has the number 0")),
            0 => Payload::Varint(self.read_varint()?),
            1 => Payload::Fixed64(u64::from_le_bytes(self.read_array()?)),
            2 => {
                let length = usize::try_from(self.read_varint()?).map_err(|_| TRUNCATED)?;
                Payload::Bytes(self.0.split_off(..length).ok_or(TRUNCATED)?)
            }
            5 => self.read_array::<4>().map(|_| Payload::Fixed32)?,
            _ => return Err(WRONG_TYPE),
        };
        Ok(Some((number, payload)))
    }

    /// Returns the next string or message in the repeated field `number`.
    pub(super) fn next_bytes(&mut self, number: u64) -> Result<Option<&'a [u8]>, InvalidMessage> {
        while let Some((found, payload)) = self.next_field()? {
            if found == number {
                return payload.bytes().map(Some);
            }
        }
        Ok(None)
    }

    /// Returns the payload of the singular field `number`. The last occurrence counts.
    pub(super) fn get(mut self, number: u64) -> Result<Option<Payload<'a>>, InvalidMessage> {
        let mut last = None;
        while let Some((found, payload)) = self.next_field()? {
            if found == number {
                last = Some(payload);
            }
        }
        Ok(last)
    }

    /// Returns the string or message in the singular field `number`, which is empty by default.
    pub(super) fn get_bytes(self, number: u64) -> Result<&'a [u8], InvalidMessage> {
        self.get(number)?.map_or(Ok(&[]), Payload::bytes)
    }

    #[inline(always)]
    fn read_varint(&mut self) -> Result<u64, InvalidMessage> {
        let mut value = 0;
        for index in 0..10 {
            let [byte] = self.read_array()?;
            value |= u64::from(byte & 0x7f) << (7 * index);
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(InvalidMessage("an integer is longer than ten bytes"))
    }

    #[inline(always)]
    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], InvalidMessage> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or(TRUNCATED)?;
        self.0 = rest;
        Ok(*bytes)
    }
}

/// Bytes reserved for the length of an embedded message. They hold 35 bits.
const LENGTH_BYTES: usize = 5;

/// Writes a message in one pass, without knowing the lengths of its embedded messages.
#[derive(Default)]
pub(super) struct MessageWriter(Vec<u8>);

impl MessageWriter {
    pub(super) fn push_varint(&mut self, number: u64, value: u64) {
        self.write_varint(number << 3);
        self.write_varint(value);
    }

    pub(super) fn push_fixed64(&mut self, number: u64, bits: u64) {
        self.write_varint(number << 3 | 1);
        self.0.extend(bits.to_le_bytes());
    }

    pub(super) fn push_bytes(&mut self, number: u64, bytes: &[u8]) {
        self.write_varint(number << 3 | 2);
        self.write_varint(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    /// Starts an embedded message, and returns the offset for [`end_message`](Self::end_message).
    pub(super) fn begin_message(&mut self, number: u64) -> usize {
        self.write_varint(number << 3 | 2);
        self.0.extend([0; LENGTH_BYTES]);
        self.0.len()
    }

    /// Ends the message whose fields begin at `start`. The length of a long one is padded, so that
    /// its bytes are not moved again for each level of nesting.
    pub(super) fn end_message(&mut self, start: usize) {
        let length = (self.0.len() - start) as u64;
        let prefix = start - LENGTH_BYTES;
        if length < 0x80 {
            self.0[prefix] = length as u8;
            self.0.drain(prefix + 1..start);
            return;
        }

        for (index, byte) in self.0[prefix..start].iter_mut().enumerate() {
            *byte = (length >> (7 * index)) as u8 | 0x80;
        }
        self.0[start - 1] &= 0x7f;
    }

    /// Returns the size in bytes so far.
    pub(super) fn bytes(&self) -> usize {
        self.0.len()
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    fn write_varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }
}
