//! A WAL segment: its file name, header and synced offset.
//!
//! ```text
//! segment = | header 4096 | record | record | ... | zeros, or stale records if recycled |
//! header  = | "allu-wal" | format u32 | flags u32 | log identity u128 | number u64 |
//!           | epoch u64 | first_index u64 | previous_crc u32 | length u64 |
//!           | zeros ... | crc32c u32 |
//! ```
//!
//! Segments are numbered consecutively from 1 and named `<number, 20 digits>.wal`. A segment is
//! published under that name only after its header, its first records and the entire previous
//! segment are durable. A segment with a successor is therefore complete, and must end where the
//! successor's `first_index` and `previous_crc` specify. `epoch` is random and seeds every record
//! checksum, which invalidates the stale records of a recycled file. Flag 1 marks a recycled file.
//!
//! In every format version, the last four bytes of the header are the checksum of the
//! preceding 4092. A corrupt version number is therefore not mistaken for a newer format.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use model::LogIndex;

use super::record;
use crate::fs::{ReadAt, Segment};
use crate::{Error, Result};

/// Size of the segment header in bytes, and thus the offset of the first record.
pub(super) const HEADER_BYTES: u64 = 4096;
/// The segment format version that this binary writes, and the newest it reads.
pub const FORMAT: u32 = 1;
const MAGIC: &[u8; 8] = b"allu-wal";
const RECYCLED: u32 = 1;
const CRC_OFFSET: usize = HEADER_BYTES as usize - 4;

/// Fills a buffer from the given offset of a segment.
pub(super) type ReadFn<'a> = &'a dyn Fn(u64, &mut [u8]) -> io::Result<()>;

/// The header of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) identity: u128,
    pub(super) number: u64,
    pub(super) epoch: u64,
    pub(super) first: LogIndex,
    pub(super) previous_crc: u32,
    /// File size in bytes, used to detect truncation.
    pub(super) length: u64,
    /// Whether stale data from an earlier use may follow the last record.
    pub(super) recycled: bool,
}

impl SegmentHeader {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_BYTES as usize);
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&FORMAT.to_le_bytes());
        out.extend_from_slice(&(if self.recycled { RECYCLED } else { 0 }).to_le_bytes());
        out.extend_from_slice(&self.identity.to_le_bytes());
        out.extend_from_slice(&self.number.to_le_bytes());
        out.extend_from_slice(&self.epoch.to_le_bytes());
        out.extend_from_slice(&self.first.0.to_le_bytes());
        out.extend_from_slice(&self.previous_crc.to_le_bytes());
        out.extend_from_slice(&self.length.to_le_bytes());
        out.resize(CRC_OFFSET, 0);
        let crc = crc32c::crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    pub(super) fn decode(
        bytes: &[u8; HEADER_BYTES as usize],
        path: &Path,
    ) -> Result<SegmentHeader> {
        let corrupt = |offset: usize, reason: &str| Error::Corrupt {
            path: path.to_owned(),
            offset: offset as u64,
            reason: reason.to_owned(),
        };
        let u32_at = |offset: usize| {
            u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
        };
        let u64_at = |offset: usize| {
            u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
        };

        if &bytes[..8] != MAGIC {
            return Err(corrupt(0, "bad magic number: not a WAL segment"));
        }
        if crc32c::crc32c(&bytes[..CRC_OFFSET]) != u32_at(CRC_OFFSET) {
            return Err(corrupt(CRC_OFFSET, "segment header checksum mismatch"));
        }

        let version = u32_at(8);
        if version > FORMAT {
            return Err(Error::NewerFormat {
                path: path.to_owned(),
                found: version,
                supported: FORMAT,
            });
        }

        Ok(SegmentHeader {
            identity: u128::from_le_bytes(bytes[16..32].try_into().expect("sixteen bytes")),
            number: u64_at(32),
            epoch: u64_at(40),
            first: LogIndex(u64_at(48)),
            previous_crc: u32_at(56),
            length: u64_at(60),
            recycled: u32_at(12) & RECYCLED != 0,
        })
    }
}

/// Returns the path of segment `number`.
pub(super) fn segment_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:020}.wal"))
}

/// Parses the segment number from a path. Returns `None` for other files.
pub(super) fn parse_segment_number(path: &Path) -> Option<u64> {
    let digits = path.file_name()?.to_str()?.strip_suffix(".wal")?;
    if digits.len() == 20 && digits.bytes().all(|b| b.is_ascii_digit()) {
        digits.parse().ok()
    } else {
        None
    }
}

/// The file behind a segment. Only the newest segment and those written by this process are
/// writable.
#[derive(Debug)]
pub(super) enum SegmentFile {
    Writable(Arc<dyn Segment>),
    ReadOnly { file: Arc<dyn ReadAt>, len: u64 },
}

/// An open segment, shared by the WAL's owner, readers and the sync thread. The file is recycled
/// only after the last reference is dropped.
#[derive(Debug)]
pub(super) struct LogSegment {
    file: SegmentFile,
    /// The final path, used once the segment is published.
    pub(super) path: PathBuf,
    /// The path until it is published. `None` if it was already published when opened.
    pub(super) temp_path: Option<PathBuf>,
    pub(super) number: u64,
    /// The seed of its record checksums.
    pub(super) seed: u32,
    published: AtomicBool,
    /// All data before this offset is durable. Modified only under the WAL's `sync_lock`.
    synced: AtomicU64,
}

impl LogSegment {
    pub(super) fn new(
        file: SegmentFile,
        path: PathBuf,
        temp_path: Option<PathBuf>,
        header: &SegmentHeader,
        synced: u64,
    ) -> LogSegment {
        LogSegment {
            file,
            path,
            published: AtomicBool::new(temp_path.is_none()),
            temp_path,
            number: header.number,
            seed: record::seed(header.epoch),
            synced: AtomicU64::new(synced),
        }
    }

    /// Returns a copy of this segment backed by a writable file.
    pub(super) fn with_writable_file(&self, file: Arc<dyn Segment>) -> LogSegment {
        LogSegment {
            file: SegmentFile::Writable(file),
            path: self.path.clone(),
            temp_path: None,
            number: self.number,
            seed: self.seed,
            published: AtomicBool::new(true),
            synced: AtomicU64::new(self.synced()),
        }
    }

    pub(super) fn len(&self) -> u64 {
        match &self.file {
            SegmentFile::Writable(file) => file.len(),
            SegmentFile::ReadOnly { len, .. } => *len,
        }
    }

    pub(super) fn is_writable(&self) -> bool {
        matches!(self.file, SegmentFile::Writable(_))
    }

    /// Returns the writable file.
    ///
    /// # Panics
    /// If the segment is read-only.
    pub(super) fn writable(&self) -> &Arc<dyn Segment> {
        match &self.file {
            SegmentFile::Writable(file) => file,
            SegmentFile::ReadOnly { .. } => panic!("the segment is read-only"),
        }
    }

    pub(super) fn into_writable(self) -> Option<Arc<dyn Segment>> {
        match self.file {
            SegmentFile::Writable(file) => Some(file),
            SegmentFile::ReadOnly { .. } => None,
        }
    }

    /// Prepares the file for appending at `offset`, so that the next append does not wait for a
    /// disk read.
    pub(super) fn prepare_append_at(&self, offset: u64) -> Result<()> {
        self.writable()
            .write_at(offset, &[])
            .map_err(|e| Error::io("read", self.current_path(), e))
    }

    pub(super) fn read(&self, offset: u64, buf: &mut [u8]) -> Result<()> {
        match &self.file {
            SegmentFile::Writable(file) => file.read(offset, buf),
            SegmentFile::ReadOnly { file, .. } => file.read_exact_at(buf, offset),
        }
        .map_err(|e| Error::io("read", self.current_path(), e))
    }

    pub(super) fn synced(&self) -> u64 {
        self.synced.load(Ordering::Acquire)
    }

    pub(super) fn set_synced(&self, offset: u64) {
        self.synced.store(offset, Ordering::Release);
    }

    pub(super) fn is_published(&self) -> bool {
        self.published.load(Ordering::Acquire)
    }

    pub(super) fn set_published(&self) {
        self.published.store(true, Ordering::Release);
    }

    /// Returns the segment's current path.
    pub(super) fn current_path(&self) -> &Path {
        match &self.temp_path {
            Some(path) if !self.is_published() => path,
            _ => &self.path,
        }
    }

    /// Returns whether a record of `record_bytes` and a following mark fit at offset `end`.
    pub(super) fn fits(len: u64, end: u64, record_bytes: usize) -> bool {
        end + (record_bytes + record::MARK_BYTES) as u64 <= len
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: SegmentHeader = SegmentHeader {
        identity: 7 << 100,
        number: 12,
        epoch: 99,
        first: LogIndex(1000),
        previous_crc: 5,
        length: 1 << 33,
        recycled: true,
    };

    fn bytes() -> [u8; HEADER_BYTES as usize] {
        HEADER.encode().try_into().unwrap()
    }

    #[test]
    fn header_round_trips_and_detects_every_corrupt_byte() {
        assert_eq!(
            SegmentHeader::decode(&bytes(), Path::new("x")).unwrap(),
            HEADER
        );
        for byte in 0..bytes().len() {
            let mut bad = bytes();
            bad[byte] ^= 4;
            assert!(
                matches!(
                    SegmentHeader::decode(&bad, Path::new("x")),
                    Err(Error::Corrupt { .. })
                ),
                "byte {byte}"
            );
        }
    }

    #[test]
    fn newer_format_is_rejected_with_both_versions() {
        let mut newer = bytes();
        newer[8..12].copy_from_slice(&(FORMAT + 1).to_le_bytes());
        let crc = crc32c::crc32c(&newer[..CRC_OFFSET]);
        newer[CRC_OFFSET..].copy_from_slice(&crc.to_le_bytes());
        match SegmentHeader::decode(&newer, Path::new("x")) {
            Err(Error::NewerFormat {
                found,
                supported: known,
                ..
            }) => assert_eq!((found, known), (FORMAT + 1, FORMAT)),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn segment_number_is_parsed_from_its_name() {
        let dir = Path::new("log");
        assert_eq!(parse_segment_number(&segment_path(dir, 42)), Some(42));
        for other in [
            "spare-3",
            "spare-3.new",
            "00000000000000000042.tmp",
            "42.wal",
            "hard_state",
        ] {
            assert_eq!(parse_segment_number(&dir.join(other)), None, "{other}");
        }
    }
}
