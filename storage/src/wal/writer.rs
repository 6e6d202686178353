//! The WAL's shared state and write path, used by its owner, its readers, the sync thread and the
//! background thread.
//!
//! Lock order: `sync_lock`, `prepare_lock`, `tail`, `index`, `recycle_lock`, `pool`, `hard_state`.
//! Readers hold no lock during disk reads. The owner appends under `tail`; that is a memory copy,
//! which blocks only if a segment must be created or the disk is far behind. A sync reads the end
//! position under `tail` and then proceeds without it.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use model::{LogIndex, Term};
use parking_lot::{Mutex, RwLock};

use super::hard_state::{HardStateFile, TruncationPoint};
use super::index::{IndexedSegment, WalIndex};
use super::metrics::WalMetrics;
use super::record::{
    self, CRC_BYTES, MARK, MARK_BYTES, MAX_PAYLOAD_BYTES, RECORD_HEADER_BYTES, RecordHeader,
};
use super::segment::{self, HEADER_BYTES, LogSegment, SegmentFile, SegmentHeader};
use super::segment_pool::{FreeSegment, SegmentPool};
use super::syncer::{SegmentJob, Syncer};
use super::{AppendReceipt, NewRecord};
use crate::fs::{Directory, FileSystem};
use crate::{Error, Result};

/// An idle WAL saves its durable end in the hard state once it has grown by this many bytes.
const SAVE_DURABLE_END_BYTES: u64 = 64 * 1024;

#[derive(Debug)]
pub(super) struct WalInner {
    pub(super) fs: Arc<dyn FileSystem>,
    pub(super) dir: PathBuf,
    /// `dir`, kept open because running out of file descriptors during a sync would be fatal.
    pub(super) dir_handle: Box<dyn Directory>,
    pub(super) syncer: Syncer,
    /// Index of the sync queue that serves this WAL.
    pub(super) sync_queue: usize,
    pub(super) identity: u128,
    pub(super) first_segment_bytes: u64,
    pub(super) max_segment_bytes: u64,
    pub(super) tail: Mutex<WalTail>,
    pub(super) index: RwLock<WalIndex>,
    pub(super) pool: Mutex<SegmentPool>,
    /// Held during sync and truncation.
    pub(super) sync_lock: Mutex<()>,
    pub(super) recycle_lock: Mutex<()>,
    pub(super) prepare_lock: Mutex<()>,
    pub(super) hard_state: Mutex<HardStateFile>,
    /// One past the index of the last durable record; 0 if there is none.
    pub(super) durable_end: AtomicU64,
    /// Minimum segment size in bytes needed for the most recent space request.
    pub(super) requested_bytes: AtomicU64,
    /// The error that stopped all writes.
    pub(super) stopped: OnceLock<Arc<Error>>,
}

/// The append position.
#[derive(Debug, Default)]
pub(super) struct WalTail {
    /// The segment being written. `None` in an empty log.
    pub(super) active: Option<Arc<LogSegment>>,
    pub(super) end: u64,
    pub(super) previous_crc: u32,
    /// Required index of the next record. `None` if the log is empty and any index is allowed.
    pub(super) next: Option<LogIndex>,
    /// Number of the newest segment.
    pub(super) segment_number: u64,
    /// Full segments that are not yet durable, with their end offsets, oldest first.
    pub(super) unsynced_full: VecDeque<(Arc<LogSegment>, u64)>,
    pub(super) ends_with_mark: bool,
    /// Approximate offset in the active segment up to which the hard state covers the records.
    pub(super) saved_end: u64,
    /// Whether preallocation of the next segment has been requested.
    pub(super) preallocation_requested: bool,
}

impl WalInner {
    pub(super) fn name(&self) -> String {
        format!("the WAL in {}", self.dir.display())
    }

    pub(super) fn metrics(&self) -> &WalMetrics {
        self.syncer.metrics()
    }

    /// Fails if the WAL has been stopped by an error or closed.
    pub(super) fn ensure_running(&self) -> Result<()> {
        match self.stopped.get() {
            None => Ok(()),
            Some(first) => Err(self.stopped_error(first)),
        }
    }

    /// Returns the error to report after `first` stopped the WAL. A sync failure keeps its variant
    /// for every caller, because it must terminate the process.
    pub(super) fn stopped_error(&self, first: &Error) -> Error {
        match first {
            Error::SyncFailed { path, source } => Error::SyncFailed {
                path: path.clone(),
                source: io::Error::new(source.kind(), source.to_string()),
            },
            Error::Closed { .. } => Error::Closed {
                resource: self.name(),
            },
            Error::Stopped { resource, reason } => Error::Stopped {
                resource: resource.clone(),
                reason: reason.clone(),
            },
            other => Error::Stopped {
                resource: self.name(),
                reason: other.to_string(),
            },
        }
    }

    /// Stops all writes, because the contents on disk are now unknown. Returns the error to report.
    pub(super) fn stop(&self, error: Error) -> Error {
        let error = match error {
            // Space was reserved in advance, but a copy-on-write file system can still run out.
            // Unlike `DiskFull`, this does not resolve itself.
            Error::DiskFull { path } => Error::Io {
                operation: "write",
                path,
                source: io::ErrorKind::StorageFull.into(),
            },
            error => error,
        };
        let copy = self.stopped_error(&error);
        if self.stopped.set(Arc::new(copy)).is_ok() {
            tracing::error!(log = %self.dir.display(), %error, "WAL stopped");
        }
        error
    }

    pub(super) fn append(self: &Arc<WalInner>, records: &[NewRecord<'_>]) -> Result<AppendReceipt> {
        self.ensure_running()?;

        let mut tail = self.tail.lock();
        let mut next = tail.next;
        for record in records {
            assert!(
                (1..MARK).contains(&record.kind),
                "record kind {} is reserved",
                record.kind
            );
            assert!(
                record.payload.len() <= MAX_PAYLOAD_BYTES,
                "a payload of {} bytes is too large",
                record.payload.len()
            );
            assert!(
                next.is_none_or(|next| next == record.index),
                "record {} does not follow {:?}",
                record.index,
                tail.next
            );
            next = Some(record.index.next());
        }

        // Acquire all needed segments before writing anything, so that a full disk leaves the WAL
        // unchanged.
        let mut new_segments = self.acquire_segments(&tail, records)?.into_iter();
        let mut bytes = 0;
        for record in records {
            let size = record::size(record.payload.len());
            if !tail.has_space(size) {
                let free_segment = new_segments.next().expect("segments were acquired above");
                self.roll(&mut tail, free_segment, record.index)
                    .map_err(|e| self.stop(e))?;
            }

            let active = tail.active.clone().expect("the active segment has space");
            let header = RecordHeader {
                kind: record.kind,
                term: record.term,
                index: record.index,
                durable_offset: active.synced(),
                previous_crc: tail.previous_crc,
            };
            let offset = tail.end;
            tail.write_record(&active, &header, record.payload)
                .map_err(|e| self.stop(Error::io("write", active.current_path(), e)))?;
            tail.ends_with_mark = false;
            tail.next = Some(record.index.next());
            self.index.write().push(offset, tail.end);
            debug_assert_eq!(
                self.index
                    .read()
                    .segments
                    .back()
                    .map(IndexedSegment::next_index),
                tail.next,
                "the index must end where the log does"
            );
            bytes += size;
        }

        self.metrics().appended_bytes.inc_by(bytes as u64);
        self.metrics().appended_records.inc_by(records.len() as u64);
        self.request_preallocation(&mut tail);
        let last = tail.next.map(|next| LogIndex(next.0 - 1));
        Ok(AppendReceipt {
            last: last.unwrap_or_default(),
        })
    }

    fn acquire_segments(
        &self,
        tail: &WalTail,
        records: &[NewRecord<'_>],
    ) -> Result<Vec<FreeSegment>> {
        let mut new_segments: Vec<FreeSegment> = Vec::new();
        let mut position = tail.active.as_ref().map(|active| (active.len(), tail.end));
        for record in records {
            let size = record::size(record.payload.len());
            let (len, end) = match position {
                Some((len, end)) if LogSegment::fits(len, end, size) => (len, end),
                _ => match self.take_free_segment(HEADER_BYTES + (size + MARK_BYTES) as u64) {
                    Ok(free_segment) => {
                        let len = free_segment.file.len();
                        new_segments.push(free_segment);
                        (len, HEADER_BYTES)
                    }
                    Err(e) => {
                        self.return_to_pool(new_segments);
                        return Err(e);
                    }
                },
            };
            position = Some((len, end + size as u64));
        }
        Ok(new_segments)
    }

    /// Starts a new segment. It is renamed to its final name when it is first synced.
    pub(super) fn roll(
        &self,
        tail: &mut WalTail,
        free_segment: FreeSegment,
        first: LogIndex,
    ) -> Result<()> {
        let header = SegmentHeader {
            identity: self.identity,
            number: tail.segment_number + 1,
            epoch: self
                .fs
                .nonce()
                .map_err(|e| Error::io("generate an epoch for", &free_segment.path, e))?,
            first,
            previous_crc: tail.previous_crc,
            length: free_segment.file.len(),
            recycled: free_segment.recycled,
        };
        free_segment
            .file
            .write_at(0, &header.encode())
            .map_err(|e| Error::io("write", &free_segment.path, e))?;

        let path = segment::segment_path(&self.dir, header.number);
        let segment = Arc::new(LogSegment::new(
            SegmentFile::Writable(free_segment.file),
            path,
            Some(free_segment.path),
            &header,
            0,
        ));

        if let Some(full) = tail.active.replace(segment.clone()) {
            let end = tail.end;
            tail.unsynced_full.push_back((full, end));
        }
        tail.end = HEADER_BYTES;
        tail.saved_end = HEADER_BYTES;
        tail.segment_number = header.number;
        tail.preallocation_requested = false;
        self.index
            .write()
            .segments
            .push_back(IndexedSegment::new(segment, first));
        Ok(())
    }

    /// Requests preallocation of the next segment when the active one is half full, or will soon be
    /// too full for the most recent space request.
    fn request_preallocation(self: &Arc<WalInner>, tail: &mut WalTail) {
        let Some(active) = &tail.active else { return };
        let threshold = self.requested_bytes.load(Ordering::Relaxed) + active.len() / 8;
        if !tail.preallocation_requested && tail.free_bytes() <= threshold.max(active.len() / 2) {
            tail.preallocation_requested = true;
            let len = self.next_segment_bytes();
            self.syncer
                .submit_job(SegmentJob::Preallocate(self.clone(), len));
        }
    }

    /// Starts writing the unsynced records of the active segment to the disk. A failure stops the
    /// WAL, which the next sync reports.
    pub(super) fn start_writeback(&self) {
        let _sync_guard = self.sync_lock.lock();
        let unsynced = {
            let tail = self.tail.lock();
            tail.active.clone().filter(|_| tail.unsynced_bytes() > 0)
        };
        if let Some(active) = unsynced
            && self.stopped.get().is_none()
            && let Err(source) = active.writable().start_writeback()
        {
            let path = active.current_path().to_owned();
            self.stop(Error::SyncFailed { path, source });
        }
    }

    /// Makes all appended records durable.
    pub(super) fn sync(&self) -> std::result::Result<(), Arc<Error>> {
        let _sync_guard = self.sync_lock.lock();
        self.sync_locked()
    }

    /// Like [`sync`](WalInner::sync), for callers that hold `sync_lock`.
    pub(super) fn sync_locked(&self) -> std::result::Result<(), Arc<Error>> {
        if let Some(first) = self.stopped.get() {
            return Err(first.clone());
        }

        let (segments, next) = {
            let tail = self.tail.lock();
            let active = tail.active.iter().map(|active| (active.clone(), tail.end));
            (
                tail.unsynced_full
                    .iter()
                    .cloned()
                    .chain(active)
                    .collect::<Vec<_>>(),
                tail.next,
            )
        };
        let has_new_segment = segments.iter().any(|(segment, _)| !segment.is_published());

        // Oldest first: a segment gets its final name only after all earlier data is durable.
        for (segment, end) in &segments {
            self.sync_segment(segment, *end)
                .map_err(|e| Arc::new(self.stop(e)))?;
        }

        self.tail
            .lock()
            .unsynced_full
            .retain(|(segment, end)| segment.synced() < *end);
        if let Some(next) = next {
            let previous = self.durable_end.swap(next.0, Ordering::Release);
            debug_assert!(previous <= next.0, "a sync moved the durable end back");
        }

        if has_new_segment {
            // No later segment proves that the new one existed, so record it in the hard state.
            self.save_durable_end().map_err(Arc::new)
        } else {
            Ok(())
        }
    }

    /// Saves the durable end in the hard state if it has advanced. Recovery treats the loss of any
    /// earlier record as corruption, not as a torn tail.
    pub(super) fn save_durable_end(&self) -> Result<()> {
        let mut hard_state = self.hard_state.lock();
        let durable_end = self.durable_end.load(Ordering::Acquire);
        if durable_end > hard_state.saved().durable_end {
            hard_state
                .save(|saved| saved.durable_end = durable_end)
                .map_err(|e| self.stop(e))?;
        }
        Ok(())
    }

    fn sync_segment(&self, segment: &LogSegment, end: u64) -> Result<()> {
        let failed = |source| Error::SyncFailed {
            path: segment.current_path().to_owned(),
            source,
        };

        let start = segment.synced();
        if start < end {
            let start_time = Instant::now();
            segment
                .writable()
                .sync(start, end - start)
                .map_err(failed)?;
            self.metrics()
                .sync_duration
                .observe(start_time.elapsed().as_secs_f64());
            self.metrics().syncs.inc();
        }

        if let Some(temp_path) = segment
            .temp_path
            .as_ref()
            .filter(|_| !segment.is_published())
        {
            self.fs.rename(temp_path, &segment.path).map_err(failed)?;
            self.dir_handle.sync().map_err(failed)?;
            segment.set_published();
        }

        segment.set_synced(end);
        Ok(())
    }

    /// Appends a mark if all records are durable and the log does not already end with one.
    pub(super) fn write_mark(&self) -> std::result::Result<(), Arc<Error>> {
        let _sync_guard = self.sync_lock.lock();
        if let Some(first) = self.stopped.get() {
            return Err(first.clone());
        }

        let should_save_end = {
            let mut tail = self.tail.lock();
            let Some(active) = tail.active.clone() else {
                return Ok(());
            };
            let nothing_new = tail.ends_with_mark || tail.end == HEADER_BYTES;
            if nothing_new
                || active.synced() != tail.end
                || tail.end + MARK_BYTES as u64 > active.len()
            {
                return Ok(());
            }

            let header = RecordHeader {
                kind: MARK,
                term: Term(0),
                index: LogIndex(0),
                durable_offset: tail.end,
                previous_crc: tail.previous_crc,
            };
            let result = tail.write_record(&active, &header, &[]);
            result
                .map_err(|e| Arc::new(self.stop(Error::io("write", active.current_path(), e))))?;
            tail.ends_with_mark = true;

            let should_save_end = tail.end.saturating_sub(tail.saved_end) >= SAVE_DURABLE_END_BYTES;
            if should_save_end {
                tail.saved_end = tail.end;
            }
            should_save_end
        };

        self.sync_locked()?;
        if should_save_end {
            self.save_durable_end().map_err(Arc::new)
        } else {
            Ok(())
        }
    }

    pub(super) fn truncate(&self, from: LogIndex) -> Result<()> {
        self.ensure_running()?;
        let _sync_guard = self.sync_lock.lock();
        let Some(from) = self.truncation_start(from) else {
            return Ok(());
        };

        // Publish every segment, so that recovery can find the truncation point.
        self.sync_locked().map_err(|e| self.stopped_error(&e))?;
        let mut tail = self.tail.lock();
        assert!(
            tail.unsynced_full.is_empty(),
            "a truncation needs all segments published"
        );
        let truncation = self.truncate_index(from);
        let stop = |e| self.stop(e);

        // After this save, recovery completes the truncation if it is interrupted.
        let result = self.hard_state.lock().save(|saved| {
            // All earlier records were just synced.
            saved.durable_end = from.0;
            saved.truncation = Some(TruncationPoint {
                segment: truncation.last_segment.number,
                offset: truncation.offset,
            });
        });
        result.map_err(stop)?;

        let last_segment = self
            .ensure_writable(&truncation.last_segment)
            .map_err(stop)?;
        let previous_crc = {
            let mut header = [0; RECORD_HEADER_BYTES];
            last_segment
                .read(truncation.offset, &mut header)
                .map_err(stop)?;
            record::decode_header(&header).previous_crc
        };

        let _recycle_guard = self.recycle_lock.lock();
        for segment in truncation.removed.into_iter().rev() {
            self.retire(segment)?;
        }
        write_zeros(&last_segment, truncation.offset, truncation.end).map_err(|e| {
            stop(Error::SyncFailed {
                path: last_segment.path.clone(),
                source: e,
            })
        })?;
        self.hard_state
            .lock()
            .save(|saved| saved.truncation = None)
            .map_err(stop)?;

        last_segment
            .prepare_append_at(truncation.offset)
            .map_err(stop)?;
        last_segment.set_synced(truncation.offset);
        self.durable_end.store(from.0, Ordering::Release);

        tail.segment_number = last_segment.number;
        tail.end = truncation.offset;
        tail.saved_end = truncation.offset;
        tail.previous_crc = previous_crc;
        tail.next = Some(from);
        tail.ends_with_mark = false;
        tail.preallocation_requested = false;
        tail.active = Some(last_segment);
        Ok(())
    }

    /// Returns the first index to truncate: `from`, or the first record if that is later. `None` if
    /// there is nothing to truncate.
    fn truncation_start(&self, from: LogIndex) -> Option<LogIndex> {
        let index = self.index.read();
        let first = index.segments.front()?.first;
        let next = index.segments.back()?.next_index();
        (from < next).then(|| from.max(first))
    }

    /// Truncates the in-memory index at `from`, which must be in the log.
    fn truncate_index(&self, from: LogIndex) -> Truncation {
        let mut index = self.index.write();
        let (position, record_position) = index.locate(from).expect("the record is in the log");
        index.truncations += 1;
        let removed = index
            .segments
            .drain(position + 1..)
            .map(|s| s.segment)
            .collect();
        let last_segment = &mut index.segments[position];
        // Marks may follow the last record.
        let offset = u64::from(last_segment.offsets[record_position]);
        let end = last_segment.segment.synced();
        last_segment.offsets.truncate(record_position);
        last_segment.end = offset;
        Truncation {
            last_segment: last_segment.segment.clone(),
            offset,
            end,
            removed,
        }
    }

    /// Returns the segment in writable form, reopening it if it is read-only.
    fn ensure_writable(&self, segment: &Arc<LogSegment>) -> Result<Arc<LogSegment>> {
        if segment.is_writable() {
            return Ok(segment.clone());
        }
        let file = self
            .fs
            .open_segment(&segment.path, segment.len())
            .map_err(|e| Error::io("open", &segment.path, e))?;
        let reopened = Arc::new(segment.with_writable_file(file));
        let mut index = self.index.write();
        let indexed = index
            .segments
            .back_mut()
            .expect("the truncated segment is the last");
        indexed.segment = reopened.clone();
        Ok(reopened)
    }

    pub(super) fn purge(self: &Arc<WalInner>, upto: LogIndex) -> Result<()> {
        self.ensure_running()?;
        if self
            .index
            .read()
            .segments
            .back()
            .is_some_and(|last| upto > last.next_index())
        {
            return self.clear();
        }

        let purged: Vec<Arc<LogSegment>> = {
            let tail = self.tail.lock();
            let mut index = self.index.write();
            index.record_purge(upto);
            // Keep the active segment and any segment that is not yet synced.
            let oldest_unsynced = tail
                .unsynced_full
                .front()
                .map(|(segment, _)| segment)
                .or(tail.active.as_ref());
            let keep = oldest_unsynced.map_or(u64::MAX, |segment| segment.number);
            let count = index
                .segments
                .iter()
                .take_while(|s| s.next_index() <= upto && s.segment.number < keep)
                .count();
            index.segments.drain(..count).map(|s| s.segment).collect()
        };

        self.pool.lock().purged.extend(purged);
        self.syncer.submit_job(SegmentJob::Recycle(self.clone()));
        Ok(())
    }

    /// Removes all records, so that the log can continue at any index after a snapshot.
    fn clear(&self) -> Result<()> {
        let _sync_guard = self.sync_lock.lock();
        self.sync_locked().map_err(|e| self.stopped_error(&e))?;
        self.hard_state
            .lock()
            .save(|saved| saved.durable_end = 0)
            .map_err(|e| self.stop(e))?;

        let mut tail = self.tail.lock();
        let segments: Vec<Arc<LogSegment>> = {
            let mut index = self.index.write();
            index.truncations += 1;
            index.segments.drain(..).map(|s| s.segment).collect()
        };
        *tail = WalTail {
            segment_number: tail.segment_number,
            ..WalTail::default()
        };
        drop(tail);
        self.durable_end.store(0, Ordering::Release);

        // Retire previously purged segments first. If that fails, removing a later one would leave
        // a gap.
        self.recycle_purged();
        self.ensure_running()?;
        let _recycle_guard = self.recycle_lock.lock();
        for segment in segments {
            self.retire(segment)?;
        }
        Ok(())
    }

    /// Rejects further operations and waits for those in progress.
    pub(super) fn close(&self) {
        let _ = self.stopped.set(Arc::new(Error::Closed {
            resource: self.name(),
        }));
        drop((
            self.sync_lock.lock(),
            self.prepare_lock.lock(),
            self.recycle_lock.lock(),
        ));
    }
}

/// The byte range and the segments that a truncation removes.
struct Truncation {
    last_segment: Arc<LogSegment>,
    offset: u64,
    end: u64,
    removed: Vec<Arc<LogSegment>>,
}

/// Durably overwrites `start..end` with zeros.
pub(super) fn write_zeros(segment: &LogSegment, start: u64, end: u64) -> io::Result<()> {
    let file = segment.writable();
    let zeros = [0; 8192];
    let end = end.min(file.len());
    let mut at = start;
    while at < end {
        let chunk = &zeros[..(end - at).min(zeros.len() as u64) as usize];
        file.write_at(at, chunk)?;
        at += chunk.len() as u64;
    }
    file.sync(start, end - start)
}

impl WalTail {
    fn has_space(&self, size: usize) -> bool {
        self.active
            .as_ref()
            .is_some_and(|active| LogSegment::fits(active.len(), self.end, size))
    }

    /// Returns the unsynced bytes in the active segment.
    pub(super) fn unsynced_bytes(&self) -> u64 {
        self.active
            .as_ref()
            .map_or(0, |active| self.end.saturating_sub(active.synced()))
    }

    /// Returns the free bytes in the active segment.
    pub(super) fn free_bytes(&self) -> u64 {
        self.active
            .as_ref()
            .map_or(0, |active| active.len() - self.end)
    }

    /// Writes a record at the append position.
    fn write_record(
        &mut self,
        active: &LogSegment,
        header: &RecordHeader,
        payload: &[u8],
    ) -> io::Result<()> {
        let file = active.writable();
        let size = record::size(payload.len());
        let header = header.encode(payload.len());
        let mut trailer = [0; 7 + CRC_BYTES];
        let trailer = &mut trailer[..size - RECORD_HEADER_BYTES - payload.len()];
        let (padding, crc_bytes) = trailer.split_at_mut(trailer.len() - CRC_BYTES);
        let crc = [&header, payload, padding]
            .into_iter()
            .fold(active.seed, crc32c::crc32c_append);
        crc_bytes.copy_from_slice(&crc.to_le_bytes());

        debug_assert!(
            active.synced() <= self.end,
            "a record would overwrite durable bytes"
        );
        let mut at = self.end;
        for chunk in [&header, payload, trailer] {
            file.write_at(at, chunk)?;
            at += chunk.len() as u64;
        }
        self.end = at;
        self.previous_crc = crc;
        Ok(())
    }
}
