//! Read-only inspection of a WAL. It applies the same checks as recovery.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use model::LogIndex;

use super::Record;
use super::hard_state::HardStateFile;
use super::record;
use super::record_scanner::RecordChain;
use super::recovery::{
    ensure_no_records_lost, scan_newest_segment, scan_sealed_segment, segment_len,
};
use super::segment::{self, HEADER_BYTES, SegmentHeader};
use crate::fs::FileSystem;
use crate::{Error, Result};

/// A summary of one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentReport {
    /// The file path.
    pub path: PathBuf,
    /// The segment number.
    pub number: u64,
    /// Index of its first record, if any.
    pub first: Option<LogIndex>,
    /// Index of its last record, if any.
    pub last: Option<LogIndex>,
    /// Number of records.
    pub records: u64,
    /// Number of marks.
    pub marks: u64,
    /// End offset of the last record or mark.
    pub used_bytes: u64,
    /// File size in bytes.
    pub bytes: u64,
    /// Bytes of a torn tail. They were never acknowledged, and the next start truncates them.
    pub torn_bytes: u64,
}

/// A summary of a WAL.
#[derive(Debug)]
pub struct WalReport {
    /// The segments before the first corruption, oldest first.
    pub segments: Vec<SegmentReport>,
    /// The hard state blob. `None` if the WAL has not been created yet.
    pub hard_state: Option<Bytes>,
    /// The first corruption found. Later data was not inspected.
    pub corruption: Option<Error>,
}

impl WalReport {
    /// Reads all inspected records into memory, in order. Intended for short logs.
    pub fn records(&self, fs: &dyn FileSystem) -> Result<Vec<Record>> {
        let mut records = Vec::new();
        for segment in &self.segments {
            let path = &segment.path;
            let bytes = fs.read(path).map_err(|e| Error::io("read", path, e))?;
            let corrupt = |offset: usize, message: String| Error::Corrupt {
                path: path.clone(),
                offset: offset as u64,
                reason: message,
            };
            let header = bytes.first_chunk().ok_or_else(|| {
                corrupt(0, "the file is shorter than the segment header".to_owned())
            })?;
            let seed = record::seed(SegmentHeader::decode(header, path)?.epoch);

            let mut offset = HEADER_BYTES as usize;
            while offset < segment.used_bytes as usize {
                let decoded = record::decode(&bytes[offset..], seed)
                    .map_err(|reason| corrupt(offset, reason.to_string()))?;
                if !decoded.is_mark() {
                    let payload = Bytes::copy_from_slice(decoded.payload);
                    records.push(Record {
                        kind: decoded.header.kind,
                        term: decoded.header.term,
                        index: decoded.header.index,
                        payload,
                    });
                }
                offset += decoded.size;
            }
        }

        Ok(records)
    }
}

/// Verifies every record of the WAL in `dir`. Corruption is reported in the result; only I/O
/// failures are errors.
pub fn inspect(fs: &dyn FileSystem, dir: &Path) -> Result<WalReport> {
    let mut segments = Vec::new();
    for path in fs.list(dir).map_err(|e| Error::io("list", dir, e))? {
        segments.extend(segment::parse_segment_number(&path).map(|number| (number, path)));
    }
    segments.sort();
    let mut report = WalReport {
        segments: Vec::new(),
        hard_state: None,
        corruption: None,
    };
    match inspect_segments(fs, dir, &segments, &mut report) {
        Err(error @ (Error::Corrupt { .. } | Error::NewerFormat { .. })) => {
            report.corruption = Some(error)
        }
        other => other?,
    }
    Ok(report)
}

fn inspect_segments(
    fs: &dyn FileSystem,
    dir: &Path,
    segments: &[(u64, PathBuf)],
    report: &mut WalReport,
) -> Result<()> {
    let path = HardStateFile::path_in(dir);
    let has_hard_state = fs
        .list(dir)
        .map_err(|e| Error::io("list", dir, e))?
        .contains(&path);
    if !has_hard_state {
        return match segments.first() {
            // A crash occurred before the WAL was initialized.
            None => Ok(()),
            Some(_) => Err(Error::Corrupt {
                path,
                offset: 0,
                reason: "the hard state file is missing although segments exist".to_owned(),
            }),
        };
    }

    // As in recovery: after a failed sync, the page cache may hold data that is not on the device.
    for path in segments.iter().map(|(_, path)| path).chain([&path]) {
        fs.drop_page_cache(path)
            .map_err(|e| Error::io("open", path, e))?;
    }
    let (saved, bad_slot) = HardStateFile::read(fs, dir)?;
    report.hard_state = Some(saved.blob.clone().into());

    // If a truncation was interrupted, ignore the data after it, which the next start removes.
    let truncation = saved.truncation;
    let segments: Vec<&(u64, PathBuf)> = segments
        .iter()
        .filter(|(number, _)| truncation.is_none_or(|point| *number <= point.segment))
        .collect();

    let mut chain = RecordChain::default();
    for (i, (number, path)) in segments.iter().enumerate() {
        let is_newest = i + 1 == segments.len();
        let end = truncation
            .filter(|point| point.segment == *number)
            .map(|point| point.offset);
        let context = InspectContext {
            identity: saved.identity,
            durable_end: saved.durable_end,
            end,
        };
        report.segments.push(inspect_segment(
            fs, path, *number, is_newest, &context, &mut chain,
        )?);
    }

    if segments.is_empty() {
        ensure_no_records_lost(dir, saved.durable_end)?;
    }
    // Report a corrupt slot last, because the records are still readable.
    bad_slot.map_or(Ok(()), Err)
}

/// The WAL-level state needed to inspect a segment.
struct InspectContext {
    identity: u128,
    durable_end: u64,
    /// Offset of an interrupted truncation in this segment. Later data is ignored.
    end: Option<u64>,
}

/// Inspects one segment without modifying it.
fn inspect_segment(
    fs: &dyn FileSystem,
    path: &Path,
    number: u64,
    is_newest: bool,
    context: &InspectContext,
    chain: &mut RecordChain,
) -> Result<SegmentReport> {
    let bytes = segment_len(fs, path)?;
    let file = fs.open(path).map_err(|e| Error::io("open", path, e))?;

    // Data that the next start truncates reads as zeros, as it will afterwards.
    let end = context.end.unwrap_or(bytes);
    let read = |offset: u64, buf: &mut [u8]| {
        file.read_exact_at(buf, offset)?;
        let valid_len = end.saturating_sub(offset).min(buf.len() as u64) as usize;
        buf[valid_len..].fill(0);
        Ok(())
    };

    let (header, records, torn_bytes) = if is_newest {
        let (header, records, tail) = scan_newest_segment(
            path,
            number,
            context.identity,
            chain,
            context.durable_end,
            bytes,
            &read,
        )?;
        (header, records, tail.torn_bytes)
    } else {
        let (header, records) =
            scan_sealed_segment(path, number, context.identity, chain, bytes, &read)?;
        (header, records, 0)
    };

    let count = records.offsets.len() as u64;
    Ok(SegmentReport {
        path: path.to_owned(),
        number,
        first: (count > 0).then_some(header.first),
        last: (count > 0).then(|| LogIndex(header.first.0 + count - 1)),
        records: count,
        marks: records.marks,
        used_bytes: records.end,
        bytes,
        torn_bytes,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use model::Term;

    use super::*;
    use crate::fs::{FileSystem, LocalFileSystem};
    use crate::wal::{NewRecord, Syncer, Wal, WalOptions};

    fn write_wal(dir: &Path, records: u64) -> Arc<dyn FileSystem> {
        let fs: Arc<dyn FileSystem> = Arc::new(LocalFileSystem);
        let options = WalOptions {
            fs: fs.clone(),
            syncer: Syncer::inline(),
            dir: dir.to_owned(),
            first_segment_bytes: 16 << 10,
            max_segment_bytes: 16 << 10,
        };
        let (mut wal, _) = Wal::open(options).unwrap();
        for index in 1..=records {
            let record = NewRecord {
                kind: 1,
                term: Term(1),
                index: LogIndex(index),
                payload: &[index as u8; 3_000],
            };
            let appended = wal.append(&[record]).unwrap();
            wal.sync_async(appended, Box::new(|synced| assert!(synced.is_ok())));
        }
        fs
    }

    #[test]
    fn inspect_finds_every_record_and_modifies_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let fs = write_wal(dir.path(), 10);
        let bytes = |path: &Path| std::fs::read(path).unwrap();
        let before: Vec<_> = fs
            .list(dir.path())
            .unwrap()
            .iter()
            .map(|path| (path.clone(), bytes(path)))
            .collect();
        let report = inspect(&*fs, dir.path()).unwrap();
        assert!(report.corruption.is_none(), "{:?}", report.corruption);
        assert!(report.segments.len() > 1);
        assert_eq!(report.segments.iter().map(|s| s.records).sum::<u64>(), 10);
        assert_eq!(report.segments.first().unwrap().first, Some(LogIndex(1)));
        assert_eq!(report.segments.last().unwrap().last, Some(LogIndex(10)));
        let after: Vec<_> = fs
            .list(dir.path())
            .unwrap()
            .iter()
            .map(|path| (path.clone(), bytes(path)))
            .collect();
        assert!(before == after, "a file was changed");
    }

    #[test]
    fn bit_flip_in_any_segment_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let fs = write_wal(dir.path(), 10);
        let report = inspect(&*fs, dir.path()).unwrap();
        for segment in &report.segments {
            let original = std::fs::read(&segment.path).unwrap();
            let mut bad = original.clone();
            bad[5_000] ^= 1;
            std::fs::write(&segment.path, &bad).unwrap();
            let corruption = inspect(&*fs, dir.path()).unwrap().corruption;
            assert!(
                matches!(corruption, Some(Error::Corrupt { .. })),
                "{segment:?}: {corruption:?}"
            );
            std::fs::write(&segment.path, &original).unwrap();
        }
    }
}
