//! Scans the record chain of a segment, and searches for valid records after the point where it
//! ends.
//!
//! Each record must carry its predecessor's checksum and the next index. This module is read-only;
//! `recovery` decides whether the end is a torn tail or corruption.

use std::path::{Path, PathBuf};

use model::{LogIndex, Term};

use super::prefix_crc::PrefixCrcs;
use super::record::{
    self, CRC_BYTES, DecodedRecord, MARK, MARK_BYTES, RECORD_HEADER_BYTES, RecordError,
};
use super::segment::{HEADER_BYTES, ReadFn, SegmentHeader};
use crate::{Error, Result};

/// Bytes read from a segment at a time.
const READ_BUFFER_BYTES: usize = 1024 * 1024;

/// The state that the next record must continue.
#[derive(Default)]
pub(super) struct RecordChain {
    pub(super) crc: u32,
    pub(super) next: Option<LogIndex>,
    segment_number: Option<u64>,
    pub(super) first: Option<(Term, LogIndex)>,
    pub(super) last: Option<(Term, LogIndex)>,
    /// The offset at which the previous segment's records ended, and the reason. Reported if the
    /// next segment does not continue from there.
    pub(super) stop: Option<ScanStop>,
}

/// The place at which a segment's records end, and the reason.
#[derive(Debug)]
pub(super) struct ScanStop {
    pub(super) path: PathBuf,
    pub(super) offset: u64,
    pub(super) reason: RecordError,
}

impl RecordChain {
    /// Checks that a segment continues the previous one, which proves the previous one complete.
    pub(super) fn enter_segment(&mut self, header: &SegmentHeader, path: &Path) -> Result<()> {
        if let Some(previous) = self.segment_number
            && previous + 1 != header.number
        {
            let message = format!(
                "missing segments: segment {} follows segment {previous}",
                header.number
            );
            return Err(Error::Corrupt {
                path: path.to_owned(),
                offset: 0,
                reason: message,
            });
        }

        if let Some(ScanStop {
            path,
            offset,
            reason,
        }) = self.stop.take()
            && (self.next != Some(header.first) || self.crc != header.previous_crc)
        {
            return Err(Error::Corrupt {
                path,
                offset,
                reason: format!("{reason}, and later segments exist"),
            });
        }

        self.segment_number = Some(header.number);
        self.crc = header.previous_crc;
        self.next = Some(header.first);
        Ok(())
    }

    /// Advances the chain by one record, or fails if the record does not continue it.
    fn advance(&mut self, record: &DecodedRecord<'_>) -> std::result::Result<(), RecordError> {
        if record.header.previous_crc != self.crc {
            return Err(RecordError::BrokenChain);
        }
        if !record.is_mark() {
            let term_decreases = self.last.is_some_and(|(term, _)| record.header.term < term);
            if self.next != Some(record.header.index) || term_decreases {
                return Err(RecordError::BrokenChain);
            }
            let id = (record.header.term, record.header.index);
            self.first.get_or_insert(id);
            self.last = Some(id);
            self.next = Some(record.header.index.next());
        }
        self.crc = record.crc;
        Ok(())
    }
}

/// The valid records of a segment, up to the first break in the chain.
pub(super) struct SegmentRecords {
    pub(super) offsets: Vec<u32>,
    pub(super) marks: u64,
    /// End offset of the last record.
    pub(super) last_end: u64,
    /// End offset of the last record or mark.
    pub(super) end: u64,
    pub(super) stop: RecordError,
}

/// The result of scanning the newest segment past its last valid record.
#[derive(Default)]
pub(super) struct TailScan {
    /// Offset of a later record which proves that the missing data was durable.
    pub(super) durability_proof: Option<u64>,
    /// Bytes of this epoch's records that are truncated as a torn tail.
    pub(super) torn_bytes: u64,
    pub(super) is_dirty: bool,
}

/// A buffered reader over a segment.
pub(super) struct RecordScanner<'a> {
    path: &'a Path,
    seed: u32,
    len: u64,
    read: ReadFn<'a>,
    bytes: Vec<u8>,
    start: u64,
}

impl<'a> RecordScanner<'a> {
    pub(super) fn new(path: &'a Path, seed: u32, len: u64, read: ReadFn<'a>) -> RecordScanner<'a> {
        RecordScanner {
            path,
            seed,
            len,
            read,
            bytes: Vec::new(),
            start: 0,
        }
    }

    /// Returns `len` bytes at offset `at`, or fewer at the end of the segment.
    fn get(&mut self, at: u64, len: usize) -> Result<&[u8]> {
        let end = (at + len as u64).min(self.len);
        if at < self.start || end > self.start + self.bytes.len() as u64 {
            let read_len = (end - at).max(READ_BUFFER_BYTES as u64).min(self.len - at);
            self.bytes.resize(read_len as usize, 0);
            self.start = at;
            (self.read)(at, &mut self.bytes).map_err(|e| Error::io("read", self.path, e))?;
        }
        let from = (at - self.start) as usize;
        Ok(&self.bytes[from..from + (end - at) as usize])
    }

    fn read_record(
        &mut self,
        at: u64,
    ) -> Result<std::result::Result<DecodedRecord<'_>, RecordError>> {
        if at >= self.len {
            return Ok(Err(RecordError::Empty));
        }
        let size = match record::peek_size(self.get(at, 4)?) {
            Ok(size) => size,
            Err(reason) => return Ok(Err(reason)),
        };
        let seed = self.seed;
        Ok(record::decode(self.get(at, size)?, seed))
    }

    pub(super) fn scan_records(&mut self, chain: &mut RecordChain) -> Result<SegmentRecords> {
        let mut result = SegmentRecords {
            offsets: Vec::new(),
            marks: 0,
            last_end: HEADER_BYTES,
            end: HEADER_BYTES,
            stop: RecordError::Empty,
        };

        loop {
            let next = self
                .read_record(result.end)?
                .and_then(|record| chain.advance(&record).map(|()| record));
            match next {
                Ok(record) => {
                    let size = record.size as u64;
                    let is_mark = record.is_mark();
                    if is_mark {
                        result.marks += 1;
                    } else {
                        result.offsets.push(
                            u32::try_from(result.end).expect("a segment is smaller than 4 GiB"),
                        );
                        result.last_end = result.end + size;
                    }
                    result.end += size;
                }
                Err(reason) => {
                    result.stop = reason;
                    return Ok(result);
                }
            }
        }
    }

    /// Scans everything after `end`.
    pub(super) fn scan_tail(
        &mut self,
        end: u64,
        chain: &RecordChain,
        recycled: bool,
    ) -> Result<TailScan> {
        let mut result = TailScan::default();
        let mut torn_end = end;
        if self.starts_next_record(end, chain)? {
            let size =
                record::peek_size(self.get(end, 4)?).unwrap_or(RECORD_HEADER_BYTES + CRC_BYTES);
            torn_end = (end + size as u64).min(self.len);
        }

        let mut prefix_crcs = None;
        let mut at = end;
        while at < self.len {
            let word = self.get(at, 8)?;
            if word.iter().all(|&b| b == 0) {
                at += 8;
                continue;
            }

            result.is_dirty = true;
            if !recycled {
                // The segment was zero-filled, so any non-zero data is part of a record.
                torn_end = torn_end.max((at + 8).min(self.len));
            }

            if self.is_plausible_record(at, end, chain)?
                && self.has_valid_checksum(at, end, &mut prefix_crcs)?
                && let Ok(record) = self.read_record(at)?
            {
                let size = record.size as u64;
                let durable_offset = record.header.durable_offset;
                if durable_offset > end {
                    result.durability_proof = Some(at);
                    return Ok(result);
                }
                torn_end = torn_end.max(at + size);
                at += size;
                continue;
            }
            at += 8;
        }

        result.torn_bytes = torn_end - end;
        Ok(result)
    }

    /// Returns whether the bytes at `end` look like a torn record of this epoch.
    fn starts_next_record(&mut self, end: u64, chain: &RecordChain) -> Result<bool> {
        let bytes = self.get(end, RECORD_HEADER_BYTES)?;
        if bytes.len() < RECORD_HEADER_BYTES {
            return Ok(false);
        }
        let header = record::decode_header(bytes);
        Ok(
            header.previous_crc == chain.crc
                && Some(header.index) == chain.next
                && header.kind != 0,
        )
    }

    /// A cheap check before the checksum. A record after `end` must have a plausible header, since
    /// indexes are contiguous and terms never decrease. A recycled segment can contain arbitrary
    /// bytes that clients wrote as string values.
    fn is_plausible_record(&mut self, at: u64, end: u64, chain: &RecordChain) -> Result<bool> {
        let len = self.len;
        let bytes = self.get(at, RECORD_HEADER_BYTES)?;
        if bytes.len() < RECORD_HEADER_BYTES || bytes[5..8] != [0; 3] {
            return Ok(false);
        }

        let header = record::decode_header(bytes);
        let size = record::peek_size(bytes);
        if !size.is_ok_and(|size| at + size as u64 <= len) || header.durable_offset > at {
            return Ok(false);
        }
        if header.kind == MARK {
            return Ok(
                size == Ok(MARK_BYTES) && (header.term, header.index) == (Term(0), LogIndex(0))
            );
        }

        let next = chain
            .next
            .expect("the segment header sets the next index")
            .0;
        let max_skipped = (at - end) / MARK_BYTES as u64;
        let follows = (next..=next.saturating_add(max_skipped)).contains(&header.index.0);
        Ok((1..MARK).contains(&header.kind)
            && follows
            && chain.last.is_none_or(|(term, _)| header.term >= term))
    }

    /// Verifies a candidate record's checksum without reading all of it. Crafted lengths can
    /// describe a huge number of overlapping records.
    fn has_valid_checksum(
        &mut self,
        at: u64,
        end: u64,
        prefix_crcs: &mut Option<PrefixCrcs>,
    ) -> Result<bool> {
        let path = self.path;
        let read = self.read;
        let len = self.len;
        let read_error = |e| Error::io("read", path, e);
        let prefix_crcs = match prefix_crcs {
            Some(prefix_crcs) => prefix_crcs,
            None => prefix_crcs.insert(PrefixCrcs::compute(end..len, read).map_err(read_error)?),
        };
        let size = record::peek_size(self.get(at, 4)?).unwrap_or(MARK_BYTES) as u64;
        let crc_at = at + size - CRC_BYTES as u64;
        let mut crc = [0; CRC_BYTES];
        read(crc_at, &mut crc).map_err(read_error)?;
        Ok(prefix_crcs
            .crc(at..crc_at, self.seed, read)
            .map_err(read_error)?
            == u32::from_le_bytes(crc))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::wal::record::{RecordHeader, encode};

    const SEED: u32 = 77;
    /// End offset of the last record.
    const END: u64 = HEADER_BYTES;
    const NEXT: u64 = 1_000;

    /// Scans the tail of `segment`. Returns the result and the number of bytes read.
    fn scan_tail_of(segment: &[u8]) -> (TailScan, usize) {
        let bytes_read = Cell::new(0);
        let read = |at: u64, buf: &mut [u8]| {
            bytes_read.set(bytes_read.get() + buf.len());
            buf.copy_from_slice(&segment[at as usize..at as usize + buf.len()]);
            Ok(())
        };
        let last = Some((Term(5), LogIndex(NEXT - 1)));
        let chain = RecordChain {
            crc: 3,
            next: Some(LogIndex(NEXT)),
            last,
            ..RecordChain::default()
        };
        let result = RecordScanner::new(Path::new("test"), SEED, segment.len() as u64, &read)
            .scan_tail(END, &chain, true)
            .unwrap();
        (result, bytes_read.get())
    }

    /// Returns a segment with a fake header for a record of `size` bytes every 32 bytes, as a
    /// client's string could leave in a recycled segment.
    fn crafted(bytes: u64, size: usize, index: u64) -> Vec<u8> {
        let mut segment = vec![0; bytes as usize];
        for at in (END..bytes - 64).step_by(32) {
            let header = RecordHeader {
                kind: 1,
                term: Term(5),
                index: LogIndex(index),
                durable_offset: 0,
                previous_crc: 0,
            };
            let payload = size - RECORD_HEADER_BYTES - CRC_BYTES;
            segment[at as usize..at as usize + 32].copy_from_slice(&header.encode(payload)[..32]);
        }
        segment
    }

    fn put(segment: &mut [u8], at: u64, header: RecordHeader, payload: &[u8]) {
        let record = encode(&header, payload, SEED);
        segment[at as usize..at as usize + record.len()].copy_from_slice(&record);
    }

    #[test]
    fn crafted_tail_is_not_hashed_repeatedly() {
        const BYTES: u64 = 5 << 18;
        // Larger than the read buffer, so hashing each record would read it again.
        const SIZE: usize = READ_BUFFER_BYTES + (1 << 17);
        // An implausible index, and one that an attacker guessed correctly.
        for (index, times) in [(7, 3), (NEXT, 8)] {
            let (result, bytes_read) = scan_tail_of(&crafted(BYTES, SIZE, index));
            assert!(
                result.durability_proof.is_none() && result.is_dirty,
                "index {index}"
            );
            assert!(
                bytes_read as u64 <= times * BYTES,
                "index {index}: {bytes_read} bytes were read"
            );
        }
    }

    #[test]
    fn record_or_mark_in_crafted_tail_is_found() {
        let at = END + 64 * 1024;
        let record = RecordHeader {
            kind: 1,
            term: Term(6),
            index: LogIndex(NEXT + 4),
            durable_offset: END + 8,
            previous_crc: 9,
        };
        let mark = RecordHeader {
            kind: MARK,
            term: Term(0),
            index: LogIndex(0),
            ..record
        };

        for (header, payload) in [
            (record, &[7; 5_000][..]),
            (
                RecordHeader {
                    term: Term(5),
                    ..record
                },
                &[],
            ),
            (mark, &[]),
        ] {
            let mut segment = crafted(256 * 1024, 128 * 1024, NEXT);
            put(&mut segment, at, header, payload);
            assert_eq!(
                scan_tail_of(&segment).0.durability_proof,
                Some(at),
                "{header:?}"
            );

            // Simulate a record of another epoch.
            segment[at as usize + 36] ^= 1;
            assert_eq!(
                scan_tail_of(&segment).0.durability_proof,
                None,
                "{header:?}"
            );
        }

        // The missing record may be the first after the end, and the surviving one the second.
        let mut segment = vec![0; 64 * 1024];
        put(
            &mut segment,
            END + MARK_BYTES as u64,
            RecordHeader {
                index: LogIndex(NEXT + 1),
                ..record
            },
            &[],
        );
        assert_eq!(
            scan_tail_of(&segment).0.durability_proof,
            Some(END + MARK_BYTES as u64)
        );

        put(
            &mut segment,
            END + MARK_BYTES as u64,
            RecordHeader {
                index: LogIndex(NEXT + 2),
                ..record
            },
            &[],
        );
        assert_eq!(
            scan_tail_of(&segment).0.durability_proof,
            None,
            "two records cannot fit before it"
        );
    }
}
