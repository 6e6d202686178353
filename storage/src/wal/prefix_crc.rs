//! Computes the checksum of any byte range of a segment from prefix checksums.
//!
//! The data after the last record can look like millions of long, overlapping records, and hashing
//! each would take hours. Instead, everything is hashed once and the running CRC is stored at fixed
//! intervals. Because a CRC is linear, the checksum of a range follows from the prefix checksums at
//! its two ends.

use std::io;
use std::ops::Range;

use super::segment::ReadFn;

/// Bytes between two stored prefix checksums.
const STRIDE_BYTES: usize = 512;
/// Bytes per read during the initial pass.
const CHUNK_BYTES: usize = 256 * STRIDE_BYTES;

/// The prefix checksums of a region of a segment.
pub(super) struct PrefixCrcs {
    start: u64,
    /// The CRC from `start` to each multiple of `STRIDE_BYTES`, starting with the empty prefix.
    prefixes: Vec<u32>,
}

impl PrefixCrcs {
    /// Reads the entire region and computes its prefix checksums.
    pub(super) fn compute(region: Range<u64>, read: ReadFn<'_>) -> io::Result<PrefixCrcs> {
        let mut prefixes = vec![0];
        let mut crc = 0;
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut offset = region.start;
        while offset < region.end {
            let bytes = &mut chunk[..(region.end - offset).min(CHUNK_BYTES as u64) as usize];
            read(offset, bytes)?;
            for step in bytes.chunks(STRIDE_BYTES) {
                crc = crc32c::crc32c_append(crc, step);
                prefixes.push(crc);
            }
            offset += bytes.len() as u64;
        }
        Ok(PrefixCrcs {
            start: region.start,
            prefixes,
        })
    }

    /// Returns the checksum of `range`, which must be inside the region, with the initial value
    /// `seed`.
    pub(super) fn crc(&self, range: Range<u64>, seed: u32, read: ReadFn<'_>) -> io::Result<u32> {
        debug_assert!(!range.is_empty(), "a record is never empty");
        let from = self.prefix_crc(range.start, read)?;
        let to = self.prefix_crc(range.end, read)?;
        // The common prefix of both checksums cancels out, and the seed replaces it.
        Ok(crc32c::crc32c_combine(
            seed ^ from,
            to,
            (range.end - range.start) as usize,
        ))
    }

    fn prefix_crc(&self, offset: u64, read: ReadFn<'_>) -> io::Result<u32> {
        let step = (offset - self.start) as usize / STRIDE_BYTES;
        let mut rest = [0; STRIDE_BYTES];
        let rest = &mut rest[..(offset - self.start) as usize % STRIDE_BYTES];
        read(offset - rest.len() as u64, rest)?;
        Ok(crc32c::crc32c_append(self.prefixes[step], rest))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn range_crc_equals_direct_crc(
            bytes in prop::collection::vec(any::<u8>(), 1..5_000),
            ends: [prop::sample::Index; 3],
            seed: u32,
        ) {
            let mut ends = ends.map(|end| end.index(bytes.len() + 1));
            ends.sort_unstable();
            let [start, from, to] = ends;
            prop_assume!(from < to);
            let read = |offset: u64, buf: &mut [u8]| {
                buf.copy_from_slice(&bytes[offset as usize..offset as usize + buf.len()]);
                Ok(())
            };
            let prefix_crcs = PrefixCrcs::compute(start as u64..bytes.len() as u64, &read).unwrap();
            prop_assert_eq!(prefix_crcs.crc(from as u64..to as u64, seed, &read).unwrap(), crc32c::crc32c_append(seed, &bytes[from..to]));
        }
    }
}
