//! The encoding of a WAL record.
//!
//! ```text
//! record = | length u32 | kind u8 | flags u8 | 0 u16 | term u64 | index u64 |
//!          | durable_offset u64 | previous_crc u32 |
//!          | payload ... | zeros up to a multiple of 8 | crc32c u32 |
//! ```
//!
//! All integers are little-endian, and records are aligned to 8 bytes. `length` covers the 36-byte
//! header, the payload and the checksum, but not the padding. The checksum covers all preceding
//! bytes and is seeded with the segment's random epoch, so stale records in a recycled segment are
//! invalid. `previous_crc` is the checksum of the preceding record, so a lost or swapped block
//! breaks the chain. `durable_offset` is the segment's synced offset when the record was written;
//! an invalid record before that offset is corruption, not a torn tail.
//!
//! A mark (kind 128) has no index and no payload. It only carries a newer `durable_offset`.
//!
//! [`decode`] never panics on any input. The caller checks that a record continues the chain.

use std::fmt;

use model::{LogIndex, Term};

/// Size of the record header in bytes.
pub const RECORD_HEADER_BYTES: usize = 36;
/// Size of the checksum in bytes.
pub const CRC_BYTES: usize = 4;
/// Maximum payload size in bytes. Well above the 1 MiB entry limit, but small enough to reject most
/// garbage lengths.
pub const MAX_PAYLOAD_BYTES: usize = 16 * 1024 * 1024;
/// The record kind of a mark. Callers use `1..=127`.
pub const MARK: u8 = 128;
/// Encoded size of a mark in bytes.
pub const MARK_BYTES: usize = size(0);

/// Returns the encoded size of a record with a payload of `payload_bytes`.
pub const fn size(payload_bytes: usize) -> usize {
    (RECORD_HEADER_BYTES + payload_bytes + CRC_BYTES).next_multiple_of(8)
}

/// Returns the checksum seed for a segment's epoch.
pub fn seed(epoch: u64) -> u32 {
    crc32c::crc32c(&epoch.to_le_bytes())
}

/// The header fields of a record, except for the length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordHeader {
    /// The caller-defined record type, or [`MARK`].
    pub kind: u8,
    /// The term; 0 in a mark.
    pub term: Term,
    /// The index; 0 in a mark.
    pub index: LogIndex,
    /// The segment's synced offset when this record was written.
    pub durable_offset: u64,
    /// The checksum of the preceding record.
    pub previous_crc: u32,
}

impl RecordHeader {
    /// Encodes the header.
    pub fn encode(&self, payload_bytes: usize) -> [u8; RECORD_HEADER_BYTES] {
        let length = (RECORD_HEADER_BYTES + payload_bytes + CRC_BYTES) as u32;
        let mut out = [0; RECORD_HEADER_BYTES];
        out[0..4].copy_from_slice(&length.to_le_bytes());
        out[4] = self.kind;
        out[8..16].copy_from_slice(&self.term.0.to_le_bytes());
        out[16..24].copy_from_slice(&self.index.0.to_le_bytes());
        out[24..32].copy_from_slice(&self.durable_offset.to_le_bytes());
        out[32..36].copy_from_slice(&self.previous_crc.to_le_bytes());
        out
    }
}

/// A decoded record with a valid checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DecodedRecord<'a> {
    /// The header.
    pub header: RecordHeader,
    /// The payload.
    pub payload: &'a [u8],
    /// The checksum, which the next record repeats.
    pub crc: u32,
    /// Encoded size in bytes, a multiple of 8.
    pub size: usize,
}

impl DecodedRecord<'_> {
    /// Returns whether the record is a mark.
    pub fn is_mark(&self) -> bool {
        self.header.kind == MARK
    }
}

/// The reason why bytes are not a valid record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordError {
    /// The length is 0: nothing has been written here.
    Empty,
    /// The length is out of range or exceeds the input.
    InvalidLength(u32),
    /// The kind, flags or reserved bytes have a value that no version writes.
    InvalidField,
    /// The checksum does not match.
    ChecksumMismatch,
    /// The record is intact but does not continue the chain.
    BrokenChain,
}

impl fmt::Display for RecordError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecordError::Empty => f.write_str("expected a record, found zeros"),
            RecordError::InvalidLength(length) => write!(f, "invalid record length {length}"),
            RecordError::InvalidField => f.write_str("unknown record kind"),
            RecordError::ChecksumMismatch => f.write_str("record checksum mismatch"),
            RecordError::BrokenChain => f.write_str("record does not follow the previous record"),
        }
    }
}

/// Returns the encoded size of the record at the start of `bytes` from its length field, which is
/// the amount to read before [`decode`].
pub fn peek_size(bytes: &[u8]) -> Result<usize, RecordError> {
    let length = bytes
        .first_chunk::<4>()
        .map_or(0, |b| u32::from_le_bytes(*b));
    match length as usize {
        0 => Err(RecordError::Empty),
        l if (RECORD_HEADER_BYTES + CRC_BYTES
            ..=RECORD_HEADER_BYTES + CRC_BYTES + MAX_PAYLOAD_BYTES)
            .contains(&l) =>
        {
            Ok(l.next_multiple_of(8))
        }
        _ => Err(RecordError::InvalidLength(length)),
    }
}

/// Decodes the record at the start of `bytes`, using the segment's checksum [`seed`].
pub fn decode(bytes: &[u8], seed: u32) -> Result<DecodedRecord<'_>, RecordError> {
    let size = peek_size(bytes)?;
    let length = read_u32(bytes, 0);
    let Some(record) = bytes.get(..size) else {
        return Err(RecordError::InvalidLength(length));
    };
    let header = decode_header(record);
    let kind_is_known = (1..=MARK).contains(&header.kind);
    if !kind_is_known || record[5..8] != [0; 3] {
        return Err(RecordError::InvalidField);
    }
    let crc = read_u32(record, size - CRC_BYTES);
    if crc32c::crc32c_append(seed, &record[..size - CRC_BYTES]) != crc {
        return Err(RecordError::ChecksumMismatch);
    }
    Ok(DecodedRecord {
        header,
        payload: &record[RECORD_HEADER_BYTES..length as usize - CRC_BYTES],
        crc,
        size,
    })
}

/// Decodes a header without validating it. `bytes` must have at least [`RECORD_HEADER_BYTES`].
pub(super) fn decode_header(bytes: &[u8]) -> RecordHeader {
    RecordHeader {
        kind: bytes[4],
        term: Term(read_u64(bytes, 8)),
        index: LogIndex(read_u64(bytes, 16)),
        durable_offset: read_u64(bytes, 24),
        previous_crc: read_u32(bytes, 32),
    }
}

fn read_u32(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
}

fn read_u64(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
}

/// Encodes an entire record into a buffer. The WAL itself writes the parts separately to avoid a
/// copy.
pub fn encode(header: &RecordHeader, payload: &[u8], seed: u32) -> Vec<u8> {
    let size = size(payload.len());
    let mut out = Vec::with_capacity(size);
    out.extend_from_slice(&header.encode(payload.len()));
    out.extend_from_slice(payload);
    out.resize(size - CRC_BYTES, 0);
    let crc = crc32c::crc32c_append(seed, &out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HEADER: RecordHeader = RecordHeader {
        kind: 7,
        term: Term(3),
        index: LogIndex(41),
        durable_offset: 4096,
        previous_crc: 0xfeed,
    };

    proptest! {
        #[test]
        fn record_round_trips(payload: Vec<u8>, epoch: u64, kind in 1..=MARK, term: u64, index: u64, durable_offset: u64) {
            let header = RecordHeader { kind, term: Term(term), index: LogIndex(index), durable_offset, previous_crc: 9 };
            let mut bytes = encode(&header, &payload, seed(epoch));
            prop_assert_eq!(bytes.len(), size(payload.len()));
            prop_assert_eq!(bytes.len() % 8, 0);
            bytes.extend_from_slice(b"what follows");
            let decoded = decode(&bytes, seed(epoch)).unwrap();
            prop_assert_eq!(decoded.header, header);
            prop_assert_eq!(decoded.payload, &payload[..]);
        }

        #[test]
        fn arbitrary_input_never_panics(bytes: Vec<u8>, seed: u32) {
            let _ = decode(&bytes, seed);
        }

        #[test]
        fn plausible_header_with_garbage_never_panics(length in 0u32..200, rest: Vec<u8>, seed: u32) {
            let bytes = [&length.to_le_bytes()[..], &[1, 0, 0, 0], &rest].concat();
            prop_assert!(decode(&bytes, seed).is_err());
        }
    }

    #[test]
    fn every_bit_flip_is_detected() {
        let good = encode(&HEADER, b"thirteen byte", seed(5));
        for byte in 0..good.len() {
            for bit in 0..8 {
                let mut bad = good.clone();
                bad[byte] ^= 1 << bit;
                assert!(decode(&bad, seed(5)).is_err(), "byte {byte} bit {bit}");
            }
        }
    }

    #[test]
    fn record_of_another_epoch_is_rejected() {
        let bytes = encode(&HEADER, b"payload", seed(5));
        assert_eq!(decode(&bytes, seed(6)), Err(RecordError::ChecksumMismatch));
    }

    #[test]
    fn layout_matches_the_documentation() {
        let bytes = encode(&HEADER, b"abc", seed(1));
        assert_eq!(
            bytes[..36],
            [
                43, 0, 0, 0, 7, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 41, 0, 0, 0, 0, 0, 0, 0, 0, 16, 0,
                0, 0, 0, 0, 0, 0xed, 0xfe, 0, 0
            ]
        );
        assert_eq!(&bytes[36..44], b"abc\0\0\0\0\0".get(..8).unwrap());
        assert_eq!(bytes.len(), 48);
    }
}
