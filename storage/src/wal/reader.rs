//! Reads WAL records concurrently with the owner.
//!
//! A reader looks up offsets in the shared index, releases the lock, and reads with `pread`. Its
//! reference prevents the segment from being recycled. A concurrent truncation can still overwrite
//! the data, in which case the read is retried. Checksums are verified on every read, so corruption
//! after recovery yields an error instead of wrong data.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use model::LogIndex;

use super::Record;
use super::index::RecordRun;
use super::record::{self, RecordError};
use super::writer::WalInner;
use crate::{Error, Result};

/// A handle for reading records. Cheap to clone.
#[derive(Clone, Debug)]
pub struct WalReader {
    pub(super) log: Arc<WalInner>,
}

impl WalReader {
    /// Returns the total size of the retained records in bytes.
    pub fn bytes(&self) -> u64 {
        self.log.index.read().bytes()
    }

    /// Returns the last index known to be durable.
    pub fn durable_index(&self) -> Option<LogIndex> {
        self.log
            .durable_end
            .load(Ordering::Acquire)
            .checked_sub(1)
            .map(LogIndex)
    }

    /// Reads records in `start..end`: the first one, plus as many as fit in `max_bytes` including
    /// headers. Returns none if `start` is not in the log. Payloads that are read together share a
    /// buffer.
    pub fn read(&self, start: LogIndex, end: LogIndex, max_bytes: usize) -> Result<Vec<Record>> {
        let mut records = Vec::new();
        let mut from = start;
        let mut remaining = max_bytes;
        loop {
            let (run, truncations) = {
                let index = self.log.index.read();
                (index.find_run(from, end, remaining), index.truncations)
            };
            let Some(run) = run else { return Ok(records) };
            let bytes = run.bytes.end - run.bytes.start;
            if !records.is_empty() && bytes > remaining as u64 {
                return Ok(records);
            }

            match read_run(&run) {
                Ok(decoded) => records.extend(decoded),
                // A concurrent truncation overwrote the data. This is not corruption, so retry with
                // the updated index.
                Err(_) if self.log.index.read().truncations != truncations => {
                    records.clear();
                    (from, remaining) = (start, max_bytes);
                    continue;
                }
                Err(e) => return Err(e),
            }

            from = LogIndex(run.first.0 + run.offsets.len() as u64);
            remaining = remaining.saturating_sub(bytes as usize);
            if remaining == 0 {
                return Ok(records);
            }
        }
    }
}

fn read_run(run: &RecordRun) -> Result<Vec<Record>> {
    let segment = &run.segment;
    let mut bytes = vec![0; (run.bytes.end - run.bytes.start) as usize];
    segment.read(run.bytes.start, &mut bytes)?;
    let bytes = Bytes::from(bytes);

    let mut records = Vec::with_capacity(run.offsets.len());
    for (i, &offset) in run.offsets.iter().enumerate() {
        let corrupt = |reason: RecordError| Error::Corrupt {
            path: segment.current_path().to_owned(),
            offset: run.bytes.start + offset as u64,
            reason: reason.to_string(),
        };
        let decoded = record::decode(&bytes[offset..], segment.seed).map_err(corrupt)?;
        if decoded.header.index.0 != run.first.0 + i as u64 {
            return Err(corrupt(RecordError::BrokenChain));
        }

        records.push(Record {
            kind: decoded.header.kind,
            term: decoded.header.term,
            index: decoded.header.index,
            payload: bytes.slice_ref(decoded.payload),
        });
    }
    Ok(records)
}
