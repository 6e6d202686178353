//! Opens a log: what is there, what was torn, what is damaged.
//!
//! Everything is read by `pread`, so that a bad sector is an error. Records are followed from the oldest segment on, each
//! must carry its predecessor's checksum and index. At the first place B where no such record is, the question is whether
//! a crash tore the unsynced end off or whether bytes that were safe are damaged. It is damage if
//!
//! 1. a later segment exists (it got its name only after everything before it was durable), or
//! 2. any record of this segment's epoch behind B says that it was durable beyond B, or
//! 3. the hard state says that the record expected at B was durable, or
//! 4. the file is shorter than it was made.
//!
//! Damage is an error that names the file and the offset; nothing is changed. Otherwise the tail is torn: everything from B
//! on was never acknowledged, is overwritten with zeros, and the rest is synced before anybody hears of it. A record that
//! rotted after it was synced, with nothing behind it, looks like a torn tail; the mark behind it is there to tell.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

use parking_lot::{Mutex, RwLock};

use super::follow::{Chain, Followed, TailFound, Window};
use super::hard_state::HardState;
use super::index::{Index, IndexedSegment};
use super::log::{Log, Tail, zero};
use super::record;
use super::segment::{self, Body, HEADER_BYTES, Header, LogSegment, ReadFn};
use super::spares::{self, MAX_SPARES, Spares};
use super::{Opened, WalOptions};
use crate::disk::Disk;
use crate::{Error, Result};

/// A log that was opened.
pub(super) struct Recovered {
    pub(super) log: Arc<Log>,
    pub(super) opened: Opened,
}

pub(super) fn recover(options: WalOptions) -> Result<Recovered> {
    let WalOptions { disk, syncer, dir, first_segment_bytes, max_segment_bytes } = options;
    assert!(first_segment_bytes >= 2 * HEADER_BYTES && first_segment_bytes <= max_segment_bytes, "segments have a sensible size");
    assert!(max_segment_bytes <= u64::from(u32::MAX), "offsets in a segment have 32 bits");
    disk.create_dir_all(&dir).map_err(|e| Error::io("create", &dir, e))?;
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        disk.sync_dir(parent).map_err(|e| Error::io("sync", parent, e))?;
    }
    let found = Found::list(&*disk, &dir)?;
    // A process that was killed may have renamed a segment and not synced its name: what is acknowledged from here on
    // must not hang on that.
    let folder = disk.folder(&dir).map_err(|e| Error::io("open", &dir, e))?;
    folder.sync().map_err(|e| Error::SyncFailed { path: dir.clone(), source: e })?;
    let mut hard = match found.hard_state {
        true => HardState::open(&*disk, &dir)?,
        false => found_hard_state(&*disk, &dir, &found)?,
    };
    let identity = hard.saved().identity;
    let mut segments = found.segments;
    finish_cut(&*disk, &dir, &mut hard, &mut segments)?;

    let mut chain = Chain::default();
    let mut index = Index::default();
    let mut tail = Tail::default();
    let mut cut_bytes = 0;
    let paths: Vec<(u64, PathBuf)> = segments.into_iter().collect();
    for (i, (number, path)) in paths.iter().enumerate() {
        let newest = i + 1 == paths.len();
        let (indexed, end) = match newest {
            false => {
                let indexed = sealed_segment(&*disk, path, *number, identity, &mut chain)?;
                let end = indexed.end;
                (indexed, end)
            }
            true => {
                let last = newest_segment(&*disk, path, *number, identity, &mut chain, hard.saved().durable_end)?;
                cut_bytes = last.cut_bytes;
                (last.indexed, last.end)
            }
        };
        if newest {
            tail.active = Some(indexed.segment.clone());
            tail.end = end;
            tail.previous_crc = chain.crc;
            tail.next = chain.next;
            tail.number = *number;
            tail.ends_with_mark = end > indexed.end;
        }
        index.segments.push_back(indexed);
    }
    if paths.is_empty() {
        refuse_if_lost(&dir, hard.saved().durable_end)?;
    }
    let opened = Opened {
        first: chain.first,
        last: chain.last,
        hard_state: Some(&hard.saved().blob).filter(|blob| !blob.is_empty()).map(|blob| blob.clone().into()),
        cut_bytes,
    };
    let log = Arc::new(Log {
        durable_end: AtomicU64::new(tail.next.map_or(0, |next| next.0)),
        wanted: AtomicU64::new(0),
        disk,
        dir,
        folder,
        lane: syncer.lane(),
        syncer,
        identity,
        first_segment_bytes,
        max_segment_bytes,
        tail: Mutex::new(tail),
        index: RwLock::new(index),
        spares: Mutex::new(found.spares),
        syncing: Mutex::new(()),
        tidying: Mutex::new(()),
        preparing: Mutex::new(()),
        hard: Mutex::new(hard),
        stopped: OnceLock::new(),
    });
    if paths.is_empty() {
        // The first append of a new log should not wait for zeros either.
        log.prepare(first_segment_bytes);
    }
    Ok(Recovered { log, opened })
}

/// What lies in a log's folder.
struct Found {
    segments: BTreeMap<u64, PathBuf>,
    spares: Spares,
    hard_state: bool,
}

impl Found {
    /// Lists the folder and removes what a crash left half made.
    fn list(disk: &dyn Disk, dir: &Path) -> Result<Found> {
        let mut found = Found { segments: BTreeMap::new(), spares: Spares::default(), hard_state: false };
        for path in disk.list(dir).map_err(|e| Error::io("list", dir, e))? {
            if let Some(number) = segment::number_of(&path) {
                found.segments.insert(number, path);
            } else if let Some(number) = spares::number_of(&path) {
                found.spares.next_name = found.spares.next_name.max(number);
                let len = disk.open(&path).and_then(|file| file.len()).map_err(|e| Error::io("open", &path, e))?;
                found.spares.cold.push((path, len));
            } else if path == HardState::path_in(dir) {
                found.hard_state = true;
            } else if path.extension().is_some_and(|extension| extension == "new") {
                disk.remove(&path).map_err(|e| Error::io("remove", &path, e))?;
            }
        }
        // The longest are kept.
        found.spares.cold.sort_unstable_by_key(|(_, len)| std::cmp::Reverse(*len));
        let kept = found.spares.cold.iter().take(MAX_SPARES).filter(|(_, len)| *len >= 2 * HEADER_BYTES).count();
        for (path, _) in found.spares.cold.split_off(kept) {
            disk.remove(&path).map_err(|e| Error::io("remove", &path, e))?;
        }
        Ok(found)
    }
}

/// A log without segments is one that never had a durable record.
pub(super) fn refuse_if_lost(dir: &Path, durable_end: u64) -> Result<()> {
    if durable_end == 0 {
        return Ok(());
    }
    let what = format!("records before {durable_end} were durable, but there is no segment");
    Err(Error::Corrupt { path: dir.to_owned(), at: 0, what })
}

fn found_hard_state(disk: &dyn Disk, dir: &Path, found: &Found) -> Result<HardState> {
    if !found.segments.is_empty() {
        // It is made before the first segment: it was there.
        let what = "it is missing beside the log's segments, and with it a vote that must not be forgotten".to_owned();
        return Err(Error::Corrupt { path: HardState::path_in(dir), at: 0, what });
    }
    let nonce = || disk.nonce().map(u128::from).map_err(|e| Error::io("draw an identity for", dir, e));
    let identity = nonce()? << 64 | nonce()?;
    HardState::found(disk, dir, identity)
}

/// Finishes a truncation that a crash interrupted.
fn finish_cut(disk: &dyn Disk, dir: &Path, hard: &mut HardState, segments: &mut BTreeMap<u64, PathBuf>) -> Result<()> {
    let Some((number, offset)) = hard.saved().cut else { return Ok(()) };
    let Some(path) = segments.get(&number).cloned() else {
        return Err(Error::Corrupt {
            path: segment::path_of(dir, number),
            at: offset,
            what: "it is missing while it was truncated".to_owned(),
        });
    };
    for gone in segments.split_off(&(number + 1)).values() {
        disk.remove(gone).map_err(|e| Error::io("remove", gone, e))?;
    }
    let len = disk.open(&path).and_then(|file| file.len()).map_err(|e| Error::io("open", &path, e))?;
    let file = disk.segment(&path, len).map_err(|e| Error::io("open", &path, e))?;
    let header = read_header(&path, number, hard.saved().identity, &|at, buf| file.read(at, buf))?;
    let segment = LogSegment::new(Body::Writable(file), path.clone(), None, &header, offset);
    let failed = |source| Error::SyncFailed { path: path.clone(), source };
    zero(&segment, offset, len).map_err(failed)?;
    disk.sync_dir(dir).map_err(failed)?;
    hard.save(|saved| saved.cut = None)
}

fn read_header(path: &Path, number: u64, identity: u128, read: ReadFn<'_>) -> Result<Header> {
    let mut bytes = [0; HEADER_BYTES as usize];
    match read(0, &mut bytes) {
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => {
            return Err(Error::Corrupt { path: path.to_owned(), at: 0, what: "it is shorter than its header".to_owned() });
        }
        other => other.map_err(|e| Error::io("read", path, e))?,
    }
    let header = Header::decode(&bytes, path)?;
    if header.identity != identity {
        return Err(Error::Corrupt { path: path.to_owned(), at: 16, what: "it belongs to another log".to_owned() });
    }
    if header.number != number {
        let what = format!("it says that it is segment {}", header.number);
        return Err(Error::Corrupt { path: path.to_owned(), at: 32, what });
    }
    Ok(header)
}

fn sealed_segment(disk: &dyn Disk, path: &Path, number: u64, identity: u128, chain: &mut Chain) -> Result<IndexedSegment> {
    let file = disk.open(path).map_err(|e| Error::io("open", path, e))?;
    let len = file.len().map_err(|e| Error::io("open", path, e))?;
    let read = |at, buf: &mut [u8]| file.read_exact_at(buf, at);
    let (header, records) = judge_sealed(path, number, identity, chain, len, &read)?;
    let end = records.end;
    let segment = LogSegment::new(Body::Sealed { file: file.clone(), len }, path.to_owned(), None, &header, end);
    Ok(IndexedSegment { segment: Arc::new(segment), first: header.first, offsets: records.offsets, end: records.last_end })
}

/// Reads a segment that another one follows. Whether it is whole is told by that one.
pub(super) fn judge_sealed(
    path: &Path,
    number: u64,
    identity: u128,
    chain: &mut Chain,
    len: u64,
    read: ReadFn<'_>,
) -> Result<(Header, Followed)> {
    let header = read_header(path, number, identity, read)?;
    chain.enter(&header, path)?;
    let records = Window::new(path, record::seed(header.epoch), len, read).follow(chain)?;
    chain.stop = Some((path.to_owned(), records.end, records.stop));
    Ok((header, records))
}

struct Newest {
    indexed: IndexedSegment,
    /// Where the next record goes.
    end: u64,
    cut_bytes: u64,
}

fn newest_segment(disk: &dyn Disk, path: &Path, number: u64, identity: u128, chain: &mut Chain, durable_end: u64) -> Result<Newest> {
    let len = length_of(disk, path)?;
    let file = disk.segment(path, len).map_err(|e| Error::io("open", path, e))?;
    // Opened after that, it has nothing stale from the page cache, and has it for what may be very many small reads.
    let cached = disk.open(path).map_err(|e| Error::io("open", path, e))?;
    let read = |at, buf: &mut [u8]| cached.read_exact_at(buf, at);
    let (header, records, tail) = judge_newest(path, number, identity, chain, durable_end, len, &read)?;
    let segment = LogSegment::new(Body::Writable(file.clone()), path.to_owned(), None, &header, records.end);
    let failed = |source| Error::SyncFailed { path: path.to_owned(), source };
    if tail.is_dirty {
        zero(&segment, records.end, len).map_err(failed)?;
    }
    // A killed process may have left records that are written and not synced.
    file.sync(0, records.end).map_err(failed)?;
    segment.go_on_at(records.end)?;
    let indexed = IndexedSegment { segment: Arc::new(segment), first: header.first, offsets: records.offsets, end: records.last_end };
    Ok(Newest { indexed, end: records.end, cut_bytes: tail.cut_bytes })
}

pub(super) fn length_of(disk: &dyn Disk, path: &Path) -> Result<u64> {
    let len = disk.open(path).and_then(|file| file.len()).map_err(|e| Error::io("open", path, e))?;
    if len <= HEADER_BYTES {
        return Err(Error::Corrupt { path: path.to_owned(), at: 0, what: format!("it was cut short to {len} bytes") });
    }
    Ok(len)
}

/// Reads the newest segment: its records and what lies behind them, or the error that it is damaged. Changes nothing.
pub(super) fn judge_newest(
    path: &Path,
    number: u64,
    identity: u128,
    chain: &mut Chain,
    durable_end: u64,
    len: u64,
    read: ReadFn<'_>,
) -> Result<(Header, Followed, TailFound)> {
    let header = read_header(path, number, identity, read)?;
    if len < header.length {
        let what = format!("it was cut short to {len} bytes of {}, and records with it", header.length);
        return Err(Error::Corrupt { path: path.to_owned(), at: len, what });
    }
    chain.enter(&header, path)?;
    let mut window = Window::new(path, record::seed(header.epoch), len, read);
    let records = window.follow(chain)?;
    let tail = window.after(records.end, chain, header.recycled)?;
    if let Some(proof) = tail.proof {
        let what = format!("{}, and the record at byte {proof} says that it was durable", records.stop);
        return Err(Error::Corrupt { path: path.to_owned(), at: records.end, what });
    }
    let expected = chain.next.expect("the header names the first index").0;
    if durable_end > expected {
        let what = format!("{}, but every record before {durable_end} was durable and {expected} is missing", records.stop);
        return Err(Error::Corrupt { path: path.to_owned(), at: records.end, what });
    }
    Ok((header, records, tail))
}
