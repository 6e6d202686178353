//! WAL recovery: finds the valid records and distinguishes a torn tail from corruption.
//!
//! All reads use `pread`, so a bad sector is an error. Records are scanned from the oldest segment
//! on, and each must carry its predecessor's checksum and the next index. Let B be the first offset
//! without such a record. The log is corrupt if
//!
//! 1. a later segment exists (a segment is published only after all earlier data is durable), or
//! 2. a record of this segment's epoch after B has a durable offset beyond B, or
//! 3. the hard state shows that the record expected at B was durable, or
//! 4. the file is shorter than its header specifies.
//!
//! Corruption is reported with the file and offset, and nothing is modified. Otherwise the tail is
//! torn: the data from B on was never acknowledged, so it is zeroed, and the remaining records are
//! synced before they are returned. A synced last record that is corrupted later would look like a
//! torn tail; the mark after it prevents that.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

use parking_lot::{Mutex, RwLock};

use super::hard_state::{HardStateFile, TruncationPoint};
use super::index::{IndexedSegment, WalIndex};
use super::record;
use super::record_scanner::{RecordChain, RecordScanner, ScanStop, SegmentRecords, TailScan};
use super::segment::{self, HEADER_BYTES, LogSegment, ReadFn, SegmentFile, SegmentHeader};
use super::segment_pool::{self, MAX_POOLED_SEGMENTS, SegmentPool};
use super::writer::{WalInner, WalTail, write_zeros};
use super::{RecoveryInfo, WalOptions};
use crate::fs::FileSystem;
use crate::{Error, Result};

/// An opened WAL and its recovered state.
pub(super) struct RecoveredWal {
    pub(super) log: Arc<WalInner>,
    pub(super) info: RecoveryInfo,
}

pub(super) fn recover(options: WalOptions) -> Result<RecoveredWal> {
    let WalOptions {
        fs,
        syncer,
        dir,
        first_segment_bytes,
        max_segment_bytes,
    } = options;
    assert!(
        first_segment_bytes >= 2 * HEADER_BYTES && first_segment_bytes <= max_segment_bytes,
        "invalid segment sizes"
    );
    assert!(
        max_segment_bytes <= u64::from(u32::MAX),
        "segment offsets must fit in 32 bits"
    );

    fs.create_dir_all(&dir)
        .map_err(|e| Error::io("create", &dir, e))?;
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        fs.sync_dir(parent)
            .map_err(|e| Error::io("sync", parent, e))?;
    }

    let listing = WalDirListing::list(&*fs, &dir)?;
    // A killed process may have renamed a segment without syncing the directory. Future
    // acknowledgements must not depend on an unsynced rename.
    let dir_handle = fs.open_dir(&dir).map_err(|e| Error::io("open", &dir, e))?;
    dir_handle.sync().map_err(|e| Error::SyncFailed {
        path: dir.clone(),
        source: e,
    })?;

    let mut hard_state = if listing.has_hard_state {
        HardStateFile::open(&*fs, &dir)?
    } else {
        create_hard_state(&*fs, &dir, &listing)?
    };
    let identity = hard_state.saved().identity;
    let mut segments = listing.segments;
    finish_truncation(&*fs, &dir, &mut hard_state, &mut segments)?;

    let mut chain = RecordChain::default();
    let mut index = WalIndex::default();
    let mut tail = WalTail::default();
    let mut torn_bytes = 0;
    let paths: Vec<(u64, PathBuf)> = segments.into_iter().collect();
    for (i, (number, path)) in paths.iter().enumerate() {
        let is_newest = i + 1 == paths.len();
        let (indexed, end) = if is_newest {
            let last = recover_newest_segment(
                &*fs,
                path,
                *number,
                identity,
                &mut chain,
                hard_state.saved().durable_end,
            )?;
            torn_bytes = last.torn_bytes;
            (last.indexed, last.end)
        } else {
            let indexed = recover_sealed_segment(&*fs, path, *number, identity, &mut chain)?;
            let end = indexed.end;
            (indexed, end)
        };

        if is_newest {
            tail.active = Some(indexed.segment.clone());
            tail.end = end;
            tail.previous_crc = chain.crc;
            tail.next = chain.next;
            tail.segment_number = *number;
            tail.ends_with_mark = end > indexed.end;
        }
        index.segments.push_back(indexed);
    }

    if paths.is_empty() {
        ensure_no_records_lost(&dir, hard_state.saved().durable_end)?;
    }

    let info = RecoveryInfo {
        first: chain.first,
        last: chain.last,
        hard_state: Some(&hard_state.saved().blob)
            .filter(|blob| !blob.is_empty())
            .map(|blob| blob.clone().into()),
        torn_bytes,
    };

    let log = Arc::new(WalInner {
        durable_end: AtomicU64::new(tail.next.map_or(0, |next| next.0)),
        requested_bytes: AtomicU64::new(0),
        fs,
        dir,
        dir_handle,
        sync_queue: syncer.assign_queue(),
        syncer,
        identity,
        first_segment_bytes,
        max_segment_bytes,
        tail: Mutex::new(tail),
        index: RwLock::new(index),
        pool: Mutex::new(listing.pool),
        sync_lock: Mutex::new(()),
        recycle_lock: Mutex::new(()),
        prepare_lock: Mutex::new(()),
        hard_state: Mutex::new(hard_state),
        stopped: OnceLock::new(),
    });

    if paths.is_empty() {
        // Preallocate, so that the first append does not wait for a segment to be zero-filled.
        log.preallocate(first_segment_bytes);
    }
    Ok(RecoveredWal { log, info })
}

/// The contents of a WAL directory.
struct WalDirListing {
    segments: BTreeMap<u64, PathBuf>,
    pool: SegmentPool,
    has_hard_state: bool,
}

impl WalDirListing {
    /// Lists the directory and removes temporary files left by a crash.
    fn list(fs: &dyn FileSystem, dir: &Path) -> Result<WalDirListing> {
        let mut listing = WalDirListing {
            segments: BTreeMap::new(),
            pool: SegmentPool::default(),
            has_hard_state: false,
        };
        for path in fs.list(dir).map_err(|e| Error::io("list", dir, e))? {
            if let Some(number) = segment::parse_segment_number(&path) {
                listing.segments.insert(number, path);
            } else if let Some(number) = segment_pool::parse_pool_file_number(&path) {
                listing.pool.last_file_number = listing.pool.last_file_number.max(number);
                let len = fs
                    .open(&path)
                    .and_then(|file| file.len())
                    .map_err(|e| Error::io("open", &path, e))?;
                listing.pool.unopened.push((path, len));
            } else if path == HardStateFile::path_in(dir) {
                listing.has_hard_state = true;
            } else if path.extension().is_some_and(|extension| extension == "new") {
                fs.remove(&path)
                    .map_err(|e| Error::io("remove", &path, e))?;
            }
        }

        // Keep the largest pooled segments.
        listing
            .pool
            .unopened
            .sort_unstable_by_key(|(_, len)| std::cmp::Reverse(*len));
        let retained = listing
            .pool
            .unopened
            .iter()
            .take(MAX_POOLED_SEGMENTS)
            .filter(|(_, len)| *len >= 2 * HEADER_BYTES)
            .count();
        for (path, _) in listing.pool.unopened.split_off(retained) {
            fs.remove(&path)
                .map_err(|e| Error::io("remove", &path, e))?;
        }

        Ok(listing)
    }
}

/// Fails if the hard state shows durable records. Called when there are no segments.
pub(super) fn ensure_no_records_lost(dir: &Path, durable_end: u64) -> Result<()> {
    if durable_end == 0 {
        return Ok(());
    }
    let reason = format!("no segments found, but records before index {durable_end} were durable");
    Err(Error::Corrupt {
        path: dir.to_owned(),
        offset: 0,
        reason,
    })
}

fn create_hard_state(
    fs: &dyn FileSystem,
    dir: &Path,
    listing: &WalDirListing,
) -> Result<HardStateFile> {
    if !listing.segments.is_empty() {
        // The hard state is created before the first segment, so it has been lost.
        let reason =
            "the hard state file, which holds the Raft vote, is missing although segments exist"
                .to_owned();
        return Err(Error::Corrupt {
            path: HardStateFile::path_in(dir),
            offset: 0,
            reason,
        });
    }
    let nonce = || {
        fs.nonce()
            .map(u128::from)
            .map_err(|e| Error::io("generate an identity for", dir, e))
    };
    let identity = nonce()? << 64 | nonce()?;
    HardStateFile::create(fs, dir, identity)
}

/// Completes a truncation that was interrupted by a crash.
fn finish_truncation(
    fs: &dyn FileSystem,
    dir: &Path,
    hard_state: &mut HardStateFile,
    segments: &mut BTreeMap<u64, PathBuf>,
) -> Result<()> {
    let Some(TruncationPoint {
        segment: number,
        offset,
    }) = hard_state.saved().truncation
    else {
        return Ok(());
    };
    let Some(path) = segments.get(&number).cloned() else {
        return Err(Error::Corrupt {
            path: segment::segment_path(dir, number),
            offset,
            reason: "the segment that was being truncated is missing".to_owned(),
        });
    };

    for later_path in segments.split_off(&(number + 1)).values() {
        fs.remove(later_path)
            .map_err(|e| Error::io("remove", later_path, e))?;
    }

    let len = fs
        .open(&path)
        .and_then(|file| file.len())
        .map_err(|e| Error::io("open", &path, e))?;
    let file = fs
        .open_segment(&path, len)
        .map_err(|e| Error::io("open", &path, e))?;
    let header = read_header(&path, number, hard_state.saved().identity, &|at, buf| {
        file.read(at, buf)
    })?;
    let segment = LogSegment::new(
        SegmentFile::Writable(file),
        path.clone(),
        None,
        &header,
        offset,
    );

    let failed = |source| Error::SyncFailed {
        path: path.clone(),
        source,
    };
    write_zeros(&segment, offset, len).map_err(failed)?;
    fs.sync_dir(dir).map_err(failed)?;
    hard_state.save(|saved| saved.truncation = None)
}

fn read_header(
    path: &Path,
    number: u64,
    identity: u128,
    read: ReadFn<'_>,
) -> Result<SegmentHeader> {
    let mut bytes = [0; HEADER_BYTES as usize];
    match read(0, &mut bytes) {
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => {
            return Err(Error::Corrupt {
                path: path.to_owned(),
                offset: 0,
                reason: "the file is shorter than the segment header".to_owned(),
            });
        }
        other => other.map_err(|e| Error::io("read", path, e))?,
    }

    let header = SegmentHeader::decode(&bytes, path)?;
    if header.identity != identity {
        return Err(Error::Corrupt {
            path: path.to_owned(),
            offset: 16,
            reason: "the segment belongs to another WAL".to_owned(),
        });
    }
    if header.number != number {
        let reason = format!(
            "the header has segment number {}, which does not match the file name",
            header.number
        );
        return Err(Error::Corrupt {
            path: path.to_owned(),
            offset: 32,
            reason,
        });
    }

    Ok(header)
}

fn recover_sealed_segment(
    fs: &dyn FileSystem,
    path: &Path,
    number: u64,
    identity: u128,
    chain: &mut RecordChain,
) -> Result<IndexedSegment> {
    let file = fs.open(path).map_err(|e| Error::io("open", path, e))?;
    let len = file.len().map_err(|e| Error::io("open", path, e))?;
    let read = |at, buf: &mut [u8]| file.read_exact_at(buf, at);
    let (header, records) = scan_sealed_segment(path, number, identity, chain, len, &read)?;
    let end = records.end;
    let segment = LogSegment::new(
        SegmentFile::ReadOnly {
            file: file.clone(),
            len,
        },
        path.to_owned(),
        None,
        &header,
        end,
    );
    Ok(IndexedSegment {
        segment: Arc::new(segment),
        first: header.first,
        offsets: records.offsets,
        end: records.last_end,
    })
}

/// Scans a segment that is not the newest. Its completeness is checked against the next segment's
/// header.
pub(super) fn scan_sealed_segment(
    path: &Path,
    number: u64,
    identity: u128,
    chain: &mut RecordChain,
    len: u64,
    read: ReadFn<'_>,
) -> Result<(SegmentHeader, SegmentRecords)> {
    let header = read_header(path, number, identity, read)?;
    chain.enter_segment(&header, path)?;
    let records =
        RecordScanner::new(path, record::seed(header.epoch), len, read).scan_records(chain)?;
    chain.stop = Some(ScanStop {
        path: path.to_owned(),
        offset: records.end,
        reason: records.stop,
    });
    Ok((header, records))
}

struct ActiveSegment {
    indexed: IndexedSegment,
    /// Offset of the next append.
    end: u64,
    torn_bytes: u64,
}

fn recover_newest_segment(
    fs: &dyn FileSystem,
    path: &Path,
    number: u64,
    identity: u128,
    chain: &mut RecordChain,
    durable_end: u64,
) -> Result<ActiveSegment> {
    let len = segment_len(fs, path)?;
    let file = fs
        .open_segment(path, len)
        .map_err(|e| Error::io("open", path, e))?;
    // Read through the segment itself: readahead on another handle would create large folios, and
    // every later append would then write a whole one.
    let read = |at, buf: &mut [u8]| file.read(at, buf);
    let (header, records, tail) =
        scan_newest_segment(path, number, identity, chain, durable_end, len, &read)?;

    let segment = LogSegment::new(
        SegmentFile::Writable(file.clone()),
        path.to_owned(),
        None,
        &header,
        records.end,
    );

    let failed = |source| Error::SyncFailed {
        path: path.to_owned(),
        source,
    };
    if tail.is_dirty {
        write_zeros(&segment, records.end, len).map_err(failed)?;
    }
    // A killed process may have left records that were written but not synced.
    file.sync(0, records.end).map_err(failed)?;
    segment.prepare_append_at(records.end)?;

    let indexed = IndexedSegment {
        segment: Arc::new(segment),
        first: header.first,
        offsets: records.offsets,
        end: records.last_end,
    };
    Ok(ActiveSegment {
        indexed,
        end: records.end,
        torn_bytes: tail.torn_bytes,
    })
}

pub(super) fn segment_len(fs: &dyn FileSystem, path: &Path) -> Result<u64> {
    let len = fs
        .open(path)
        .and_then(|file| file.len())
        .map_err(|e| Error::io("open", path, e))?;
    if len <= HEADER_BYTES {
        return Err(Error::Corrupt {
            path: path.to_owned(),
            offset: 0,
            reason: format!("the file is truncated to {len} bytes"),
        });
    }
    Ok(len)
}

/// Scans the records and the tail of the newest segment without modifying it. Fails if it is
/// corrupt.
pub(super) fn scan_newest_segment(
    path: &Path,
    number: u64,
    identity: u128,
    chain: &mut RecordChain,
    durable_end: u64,
    len: u64,
    read: ReadFn<'_>,
) -> Result<(SegmentHeader, SegmentRecords, TailScan)> {
    let header = read_header(path, number, identity, read)?;
    if len < header.length {
        let reason = format!("the file is truncated to {len} of {} bytes", header.length);
        return Err(Error::Corrupt {
            path: path.to_owned(),
            offset: len,
            reason,
        });
    }

    chain.enter_segment(&header, path)?;
    let mut scanner = RecordScanner::new(path, record::seed(header.epoch), len, read);
    let records = scanner.scan_records(chain)?;
    let tail = scanner.scan_tail(records.end, chain, header.recycled)?;

    if let Some(proof) = tail.durability_proof {
        let reason = format!(
            "{}, but the record at byte {proof} shows that this offset was durable",
            records.stop
        );
        return Err(Error::Corrupt {
            path: path.to_owned(),
            offset: records.end,
            reason,
        });
    }

    let expected = chain
        .next
        .expect("the segment header sets the next index")
        .0;
    if durable_end > expected {
        let reason = format!(
            "{}; record {expected} is missing, but all records before {durable_end} were durable",
            records.stop
        );
        return Err(Error::Corrupt {
            path: path.to_owned(),
            offset: records.end,
            reason,
        });
    }

    Ok((header, records, tail))
}
