//! The in-memory index of record offsets, shared by the WAL's owner and its readers.
//!
//! It takes four bytes per record. Recovery builds it, appends extend it, and truncation and
//! purging shrink it.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use model::LogIndex;

use super::segment::{HEADER_BYTES, LogSegment};

/// All live segments, oldest first.
#[derive(Debug, Default)]
pub(super) struct WalIndex {
    pub(super) segments: VecDeque<IndexedSegment>,
    /// Number of truncations so far. Offsets that a reader obtained before a truncation may be
    /// overwritten after it.
    pub(super) truncations: u64,
    /// The index before which the records are purged, although their segment may still be here.
    purged_before: LogIndex,
    /// The size of the unpurged records just before recent purges. It halves with each purge.
    pub(super) peak_bytes: u64,
}

/// A segment and the offsets of its records.
#[derive(Debug)]
pub(super) struct IndexedSegment {
    pub(super) segment: Arc<LogSegment>,
    /// Log index of its first record, even if it is still empty.
    pub(super) first: LogIndex,
    pub(super) offsets: Vec<u32>,
    /// End offset of the last record.
    pub(super) end: u64,
}

/// Consecutive records of one segment.
#[derive(Debug)]
pub(super) struct RecordRun {
    pub(super) segment: Arc<LogSegment>,
    pub(super) first: LogIndex,
    /// Offset of each record within `bytes`.
    pub(super) offsets: Vec<usize>,
    /// The byte range in the segment.
    pub(super) bytes: Range<u64>,
}

impl IndexedSegment {
    pub(super) fn new(segment: Arc<LogSegment>, first: LogIndex) -> IndexedSegment {
        IndexedSegment {
            segment,
            first,
            offsets: Vec::new(),
            end: HEADER_BYTES,
        }
    }

    /// Returns one past the index of its last record.
    pub(super) fn next_index(&self) -> LogIndex {
        LogIndex(self.first.0 + self.offsets.len() as u64)
    }

    /// Returns an upper bound on the end offset of the `i`-th record. A mark may precede the next
    /// record.
    fn end_of(&self, i: usize) -> u64 {
        self.offsets
            .get(i + 1)
            .map_or(self.end, |&next_offset| u64::from(next_offset))
    }
}

impl WalIndex {
    pub(super) fn push(&mut self, offset: u64, end: u64) {
        let active = self
            .segments
            .back_mut()
            .expect("appending requires an active segment");
        active
            .offsets
            .push(u32::try_from(offset).expect("a segment is smaller than 4 GiB"));
        active.end = end;
    }

    /// Returns the position of the segment that holds `index`, and the record's position in that
    /// segment.
    pub(super) fn locate(&self, index: LogIndex) -> Option<(usize, usize)> {
        let after = self.segments.partition_point(|s| s.first <= index);
        let position = after.checked_sub(1)?;
        let segment = &self.segments[position];
        (index < segment.next_index()).then(|| (position, (index.0 - segment.first.0) as usize))
    }

    /// Returns a prefix of `start..end` that lies in one segment: one record, plus as many as fit
    /// in `max_bytes`.
    pub(super) fn find_run(
        &self,
        start: LogIndex,
        end: LogIndex,
        max_bytes: usize,
    ) -> Option<RecordRun> {
        if start >= end {
            return None;
        }
        let (position, from) = self.locate(start)?;
        let indexed = &self.segments[position];
        let max_count = (end.0 - start.0).min((indexed.offsets.len() - from) as u64) as usize;
        let begin = u64::from(indexed.offsets[from]);
        let limit = begin.saturating_add(max_bytes as u64);
        let mut count = 1;
        while count < max_count && indexed.end_of(from + count) <= limit {
            count += 1;
        }
        Some(RecordRun {
            segment: indexed.segment.clone(),
            first: start,
            offsets: indexed.offsets[from..from + count]
                .iter()
                .map(|&o| (u64::from(o) - begin) as usize)
                .collect(),
            bytes: begin..indexed.end_of(from + count - 1),
        })
    }

    /// Records that the records before `upto` are being purged.
    pub(super) fn record_purge(&mut self, upto: LogIndex) {
        self.peak_bytes = self.unpurged_bytes().max(self.peak_bytes / 2);
        self.purged_before = self.purged_before.max(upto);
    }

    /// Returns the size to which the log grows between purges: its write rate times the interval
    /// between flushes. Segments and their pool are sized by it.
    pub(super) fn working_set_bytes(&self) -> u64 {
        self.unpurged_bytes().max(self.peak_bytes)
    }

    fn unpurged_bytes(&self) -> u64 {
        let unpurged = |indexed: &IndexedSegment| {
            let purged_count = self.purged_before.0.saturating_sub(indexed.first.0) as usize;
            let first_offset = indexed.offsets.get(purged_count);
            first_offset.map_or(0, |offset| indexed.end - u64::from(*offset))
        };
        self.segments.iter().map(unpurged).sum()
    }

    /// Returns the total size of all records in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.segments.iter().map(|s| s.end - HEADER_BYTES).sum()
    }
}
