//! Per-page checksums of a Parquet file.
//!
//! Parquet's own page checksums are optional and the library does not write them. Each file
//! therefore has a checksum table between its last row group and its page indexes, which other
//! readers skip. The footer key `alluvium.pages` holds the table's offset. A page is verified on
//! every read, so a query pays only for the pages it reads, and a flipped bit yields an error with
//! an offset instead of a wrong result.
//!
//! ```text
//! table = | "ALLUPAGE" | format u32 | count u32 | page × count | xxh3-64 of the above u64 |
//! page  = | offset u64 | length u32 | xxh3-64 u64 |
//! ```
//!
//! Integers are little-endian. Pages are sorted by offset and are contiguous within a row group.

use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use crate::Error;

/// Format version of the table, and thereby of the file. Parquet's own version does not cover our
/// extension.
const FORMAT: u32 = 1;
const MAGIC: &[u8; 8] = b"ALLUPAGE";
const ENTRY_BYTES: usize = 20;
const FRAME_BYTES: usize = 8 + 4 + 4 + 8;

/// The footer key that holds the table's offset.
pub(crate) const FOOTER_KEY: &str = "alluvium.pages";

/// The location and checksum of one page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PageChecksum {
    /// Byte offset in the file.
    pub(crate) offset: u64,
    /// Length in bytes, including the page header.
    pub(crate) len: u32,
    /// xxh3-64 of those bytes.
    pub(crate) checksum: u64,
}

impl ChecksumTableError {
    /// Converts to an [`Error`] for the table at `offset` in `path`.
    pub(crate) fn into_error(self, path: &Path, offset: u64) -> Error {
        match self {
            ChecksumTableError::Corrupt(reason) => Error::Corrupt {
                path: path.to_owned(),
                offset,
                reason: reason.to_owned(),
            },
            ChecksumTableError::NewerFormat(found) => Error::NewerFormat {
                path: path.to_owned(),
                found,
                supported: FORMAT,
            },
        }
    }
}

/// Encodes the table.
pub(crate) fn encode(pages: &[PageChecksum]) -> Vec<u8> {
    let mut out = Vec::with_capacity(FRAME_BYTES + pages.len() * ENTRY_BYTES);
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&FORMAT.to_le_bytes());
    out.extend_from_slice(&(pages.len() as u32).to_le_bytes());
    for page in pages {
        out.extend_from_slice(&page.offset.to_le_bytes());
        out.extend_from_slice(&page.len.to_le_bytes());
        out.extend_from_slice(&page.checksum.to_le_bytes());
    }
    let checksum = xxh3_64(&out);
    out.extend_from_slice(&checksum.to_le_bytes());
    out
}

/// An error decoding the checksum table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ChecksumTableError {
    /// The table is corrupt, for the given reason.
    Corrupt(&'static str),
    /// The table has an unsupported format version.
    NewerFormat(u32),
}

/// Decodes the table at the start of `bytes`.
pub(crate) fn decode(bytes: &[u8]) -> Result<Vec<PageChecksum>, ChecksumTableError> {
    const TRUNCATED: ChecksumTableError =
        ChecksumTableError::Corrupt("truncated page checksum table");

    let header = bytes.get(..16).ok_or(TRUNCATED)?;
    if &header[..8] != MAGIC {
        return Err(ChecksumTableError::Corrupt(
            "no page checksum table at the offset given in the footer",
        ));
    }
    let format = u32_at(header, 8);
    if format != FORMAT {
        return Err(ChecksumTableError::NewerFormat(format));
    }

    let count = u32_at(header, 12) as usize;
    let end = count
        .checked_mul(ENTRY_BYTES)
        .map(|n| n + 16)
        .filter(|&n| n + 8 <= bytes.len())
        .ok_or(TRUNCATED)?;
    if xxh3_64(&bytes[..end]) != u64_at(bytes, end) {
        return Err(ChecksumTableError::Corrupt(
            "checksum mismatch in the page checksum table",
        ));
    }

    let page = |offset: usize| PageChecksum {
        offset: u64_at(bytes, offset),
        len: u32_at(bytes, offset + 8),
        checksum: u64_at(bytes, offset + 12),
    };
    Ok((0..count).map(|i| page(16 + i * ENTRY_BYTES)).collect())
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_round_trips_and_detects_every_bit_flip() {
        let pages: Vec<PageChecksum> = (0..5)
            .map(|i| PageChecksum {
                offset: 4 + i * 100,
                len: 100,
                checksum: i * 77,
            })
            .collect();
        let bytes = encode(&pages);
        assert_eq!(decode(&bytes), Ok(pages));
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&corrupt).is_err(), "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert!(decode(&bytes[..len]).is_err(), "{len} bytes");
        }
    }
}
