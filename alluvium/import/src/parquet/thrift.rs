//! Walks over the footer and the page headers of Parquet, which use Thrift's compact protocol.
//!
//! The Parquet library has no public way to inspect them before it recurses and allocates as they
//! declare.
//!
//! ```text
//! struct = | field ... | 0 |
//! field  = | id delta u4, type u4 | id zigzag varint, if the delta is 0 | value |
//! list   = | length u4, type u4 | length varint, if the former is 15 | value ... |
//! binary = | length varint | bytes |
//! ```

use std::io::{self, ErrorKind, Read};

/// Maximum nesting depth of a value. Parquet's own structures have less than ten levels.
const MAX_DEPTH: usize = 32;

const TRUE: u8 = 1;
const FALSE: u8 = 2;
const BYTE: u8 = 3;
const I16: u8 = 4;
pub(super) const I32: u8 = 5;
const I64: u8 = 6;
const DOUBLE: u8 = 7;
pub(super) const BINARY: u8 = 8;
pub(super) const LIST: u8 = 9;
const SET: u8 = 10;
pub(super) const STRUCT: u8 = 12;

/// A reader of values.
pub(super) struct Thrift<R> {
    input: R,
    depth: usize,
}

fn invalid() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "its metadata is malformed")
}

impl<R: Read> Thrift<R> {
    pub(super) fn new(input: R) -> Thrift<R> {
        Thrift { input, depth: 0 }
    }

    /// Reads a struct. `read_field` gets the id and the type of each field, and must read or
    /// [`skip`](Self::skip) its value.
    pub(super) fn read_struct(
        &mut self,
        read_field: &mut dyn FnMut(&mut Self, i64, u8) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut id = 0;
        loop {
            let header = self.read_byte()?;
            if header & 0xf == 0 {
                return Ok(());
            }
            id = match header >> 4 {
                0 => i64::from(self.read_integer()? as i16),
                delta => id + i64::from(delta),
            };
            read_field(self, id, header & 0xf)?;
        }
    }

    /// Reads the start of a list. Returns its length and the type of its elements.
    pub(super) fn read_list_header(&mut self) -> io::Result<(u64, u8)> {
        let header = self.read_byte()?;
        let length = match header >> 4 {
            15 => self.read_varint()?,
            length => length.into(),
        };
        Ok((length, header & 0xf))
    }

    pub(super) fn read_integer(&mut self) -> io::Result<i64> {
        let zigzag = self.read_varint()?;
        Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
    }

    pub(super) fn read_string(&mut self) -> io::Result<String> {
        let length = self.read_varint()?;
        let mut bytes = Vec::new();
        self.input.by_ref().take(length).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Skips the value of a field.
    pub(super) fn skip(&mut self, value_type: u8) -> io::Result<()> {
        if self.depth == MAX_DEPTH {
            return Err(invalid());
        }
        self.depth += 1;
        match value_type {
            TRUE | FALSE => {}
            BYTE => self.skip_bytes(1)?,
            I16 | I32 | I64 => _ = self.read_varint()?,
            DOUBLE => self.skip_bytes(8)?,
            BINARY => {
                let length = self.read_varint()?;
                self.skip_bytes(length)?;
            }
            LIST | SET => match self.read_list_header()? {
                (length, TRUE | FALSE) => self.skip_bytes(length)?,
                (length, element) => (0..length).try_for_each(|_| self.skip(element))?,
            },
            STRUCT => self.read_struct(&mut |thrift, _, field_type| thrift.skip(field_type))?,
            _ => return Err(invalid()),
        }
        self.depth -= 1;
        Ok(())
    }

    fn skip_bytes(&mut self, length: u64) -> io::Result<()> {
        let skipped = io::copy(&mut self.input.by_ref().take(length), &mut io::sink())?;
        if skipped < length {
            return Err(invalid());
        }
        Ok(())
    }

    fn read_byte(&mut self) -> io::Result<u8> {
        let mut byte = [0];
        self.input.read_exact(&mut byte).map_err(|_| invalid())?;
        Ok(byte[0])
    }

    fn read_varint(&mut self) -> io::Result<u64> {
        let mut value = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = self.read_byte()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(invalid())
    }
}
