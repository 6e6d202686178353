//! An in-memory file system for tests, with fault injection and simulated power loss.
//!
//! It models worst-case behavior:
//!
//! - Any I/O operation, counted from 1, can be made to fail once
//!   ([`fail_once`](FaultInjectionFileSystem::fail_once)) or permanently
//!   ([`fail_from`](FaultInjectionFileSystem::fail_from)). A test covers every failure point by
//!   increasing `n` until no fault fires.
//! - A failed sync behaves as on Linux: only some blocks reach the device, but all are marked
//!   clean, so a second sync succeeds without writing anything.
//! - [`power_loss`](FaultInjectionFileSystem::power_loss) returns a possible state after a power
//!   failure. A random subset of the unsynced 512-byte blocks survives, as does a random subset of
//!   the creations, renames and removals since the last `sync_dir`. The original is unaffected, so
//!   one run can be crashed at many points.
//!
//! All randomness derives from the seed. Limitations: directories are durable immediately, a
//! 512-byte block is never torn, and bit rot occurs only through
//! [`flip_bit`](FaultInjectionFileSystem::flip_bit).

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{Directory, FileSystem, ReadAt, Segment, WriteFile};

/// Sector size in bytes. A power loss keeps or loses each sector atomically.
const SECTOR_BYTES: usize = 512;

/// An in-memory file system for tests. Clones share their state.
#[derive(Clone, Debug)]
pub struct FaultInjectionFileSystem {
    state: Arc<Mutex<FsState>>,
}

#[derive(Debug)]
struct FsState {
    rng: SmallRng,
    /// Directory entries as a running process sees them. `durable_names` has those that survive
    /// every power loss.
    names: BTreeMap<PathBuf, FileId>,
    durable_names: BTreeMap<PathBuf, FileId>,
    /// Directory changes since the last `sync_dir` of their directory, in order.
    unsynced_dir_changes: Vec<DirChange>,
    files: BTreeMap<FileId, FileContent>,
    next_file: u64,
    io_count: u64,
    fault: Option<Fault>,
    /// Maximum total size of all files in bytes.
    capacity: u64,
    /// A directory below which file creation fails, and the error to return.
    create_fault: Option<(PathBuf, ErrorKind)>,
}

type FileId = u64;

#[derive(Clone, Debug)]
enum DirChange {
    Create(PathBuf, FileId),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
}

#[derive(Clone, Debug, Default)]
struct FileContent {
    current: Vec<u8>,
    durable: Vec<u8>,
    /// Blocks that may differ from `durable`.
    dirty: BTreeSet<usize>,
    /// Whether killing the process may lose dirty blocks. Set for segments, which guarantee nothing
    /// before a sync.
    may_lose_on_kill: bool,
}

#[derive(Clone, Copy, Debug)]
struct Fault {
    io_number: u64,
    kind: ErrorKind,
    sticky: bool,
}

impl FaultInjectionFileSystem {
    /// Creates an empty file system.
    pub fn new(seed: u64) -> FaultInjectionFileSystem {
        FaultInjectionFileSystem {
            state: Arc::new(Mutex::new(FsState {
                rng: SmallRng::seed_from_u64(seed),
                names: BTreeMap::new(),
                durable_names: BTreeMap::new(),
                unsynced_dir_changes: Vec::new(),
                files: BTreeMap::new(),
                next_file: 0,
                io_count: 0,
                fault: None,
                capacity: u64::MAX,
                create_fault: None,
            })),
        }
    }

    /// Returns the number of I/O operations so far: reads, writes, syncs and directory changes.
    pub fn io_count(&self) -> u64 {
        self.state.lock().io_count
    }

    /// Makes the `n`-th I/O from now (1 is the next one) fail.
    pub fn fail_once(&self, n: u64, kind: ErrorKind) {
        let mut state = self.state.lock();
        state.fault = Some(Fault {
            io_number: state.io_count + n,
            kind,
            sticky: false,
        });
    }

    /// Makes the `n`-th I/O from now (1 is the next one) and all later ones fail.
    pub fn fail_from(&self, n: u64, kind: ErrorKind) {
        let mut state = self.state.lock();
        state.fault = Some(Fault {
            io_number: state.io_count + n,
            kind,
            sticky: true,
        });
    }

    /// Clears all injected faults.
    pub fn clear_faults(&self) {
        let mut state = self.state.lock();
        (state.fault, state.create_fault) = (None, None);
    }

    /// Makes file creation below a directory fail regardless of free space, as if inodes or
    /// permissions were missing.
    pub fn fail_file_creation(&self, below: &Path, kind: ErrorKind) {
        self.state.lock().create_fault = Some((below.to_owned(), kind));
    }

    /// Limits the total size of all files. Writes beyond the limit fail with `StorageFull`.
    pub fn set_capacity(&self, bytes: u64) {
        self.state.lock().capacity = bytes;
    }

    /// Returns a possible state of the file system after a power failure at this point. `self` is
    /// unaffected.
    pub fn power_loss(&self, seed: u64) -> FaultInjectionFileSystem {
        let state = self.state.lock();
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut names = state.durable_names.clone();
        // Usually keep some of the changes; sometimes all or none.
        let survival_rate = [0.0, 0.5, 0.5, 1.0][rng.random_range(0..4)];
        for change in &state.unsynced_dir_changes {
            if rng.random_bool(survival_rate) {
                apply(&mut names, change);
            }
        }

        let mut files = BTreeMap::new();
        for &id in names.values() {
            let survival_rate = [0.0, 0.1, 0.5, 0.9, 1.0][rng.random_range(0..5)];
            files.insert(
                id,
                content_after_power_loss(&state.files[&id], survival_rate, &mut rng),
            );
        }

        let next_file = state.next_file;
        FaultInjectionFileSystem {
            state: Arc::new(Mutex::new(FsState {
                rng,
                durable_names: names.clone(),
                names,
                unsynced_dir_changes: Vec::new(),
                files,
                next_file,
                io_count: 0,
                fault: None,
                capacity: state.capacity,
                create_fault: None,
            })),
        }
    }

    /// Returns a possible state of the file system after the process is killed. All written data
    /// survives, except for a random suffix of each segment's unsynced blocks.
    pub fn kill(&self) -> FaultInjectionFileSystem {
        let state = self.state.lock();
        let mut rng = state.rng.clone();
        let mut rng = SmallRng::seed_from_u64(rng.random());
        let mut files = state.files.clone();
        files
            .values_mut()
            .for_each(|content| drop_unsynced_suffix(content, &mut rng));
        FaultInjectionFileSystem {
            state: Arc::new(Mutex::new(FsState {
                rng,
                names: state.names.clone(),
                durable_names: state.durable_names.clone(),
                unsynced_dir_changes: state.unsynced_dir_changes.clone(),
                files,
                next_file: state.next_file,
                io_count: 0,
                fault: None,
                capacity: state.capacity,
                create_fault: None,
            })),
        }
    }

    /// Returns a copy in which everything written so far is durable.
    pub fn synced(&self) -> FaultInjectionFileSystem {
        let copy = self.kill();
        let mut state = copy.state.lock();
        state.durable_names = state.names.clone();
        state.unsynced_dir_changes.clear();
        for content in state.files.values_mut() {
            content.durable.clone_from(&content.current);
            content.dirty.clear();
        }
        drop(state);
        copy
    }

    /// Returns the path and length of every file.
    pub fn files(&self) -> Vec<(PathBuf, u64)> {
        let state = self.state.lock();
        state
            .names
            .iter()
            .map(|(name, id)| (name.clone(), state.files[id].current.len() as u64))
            .collect()
    }

    /// Returns a file's contents without counting an I/O.
    ///
    /// # Panics
    /// If the file does not exist.
    pub fn bytes(&self, path: &Path) -> Vec<u8> {
        let state = self.state.lock();
        state.files[&state.names[path]].current.clone()
    }

    /// Durably replaces a file's contents without counting an I/O, to simulate corruption or
    /// truncation.
    ///
    /// # Panics
    /// If the file does not exist.
    pub fn set_bytes(&self, path: &Path, bytes: Vec<u8>) {
        let mut state = self.state.lock();
        let id = state.names[path];
        state.files.insert(
            id,
            FileContent {
                durable: bytes.clone(),
                current: bytes,
                ..FileContent::default()
            },
        );
    }

    /// Flips one bit of a file to simulate bit rot.
    ///
    /// # Panics
    /// If the file does not exist or `byte` is out of range.
    pub fn flip_bit(&self, path: &Path, byte: u64, bit: u8) {
        let mut state = self.state.lock();
        let id = state.names[path];
        let content = state
            .files
            .get_mut(&id)
            .expect("every directory entry has a file");
        content.current[byte as usize] ^= 1 << bit;
        if let Some(durable) = content.durable.get_mut(byte as usize) {
            *durable ^= 1 << bit;
        }
    }
}

/// Returns a file's contents after a power loss. Each unsynced block survives with probability
/// `survival_rate`.
fn content_after_power_loss(
    content: &FileContent,
    survival_rate: f64,
    rng: &mut SmallRng,
) -> FileContent {
    let mut bytes = content.durable.clone();
    if content.current.len() > bytes.len() && rng.random_bool(survival_rate) {
        bytes.resize(content.current.len(), 0);
    }
    for &block in &content.dirty {
        let start = block * SECTOR_BYTES;
        let end = (start + SECTOR_BYTES)
            .min(bytes.len())
            .min(content.current.len());
        if start < end && rng.random_bool(survival_rate) {
            bytes[start..end].copy_from_slice(&content.current[start..end]);
        }
    }
    FileContent {
        durable: bytes.clone(),
        current: bytes,
        ..FileContent::default()
    }
}

/// Reverts a random, possibly empty, suffix of a segment's unsynced blocks.
fn drop_unsynced_suffix(content: &mut FileContent, rng: &mut SmallRng) {
    if std::mem::take(&mut content.may_lose_on_kill) {
        let unsynced = content.dirty.len();
        let lost = [0, rng.random_range(0..=unsynced), unsynced][rng.random_range(0..3)];
        for block in std::iter::from_fn(|| content.dirty.pop_last()).take(lost) {
            let bytes =
                block * SECTOR_BYTES..((block + 1) * SECTOR_BYTES).min(content.durable.len());
            content.current[bytes.clone()].copy_from_slice(&content.durable[bytes]);
        }
    }
}

fn apply(names: &mut BTreeMap<PathBuf, FileId>, change: &DirChange) {
    match change {
        DirChange::Create(path, id) => {
            names.insert(path.clone(), *id);
        }
        DirChange::Rename(from, to) => {
            if let Some(id) = names.remove(from) {
                names.insert(to.clone(), id);
            }
        }
        DirChange::Remove(path) => {
            names.remove(path);
        }
    }
}

impl DirChange {
    fn touches(&self, dir: &Path) -> bool {
        let is_inside = |path: &PathBuf| path.parent() == Some(dir);
        match self {
            DirChange::Create(path, _) | DirChange::Remove(path) => is_inside(path),
            DirChange::Rename(from, to) => is_inside(from) || is_inside(to),
        }
    }
}

impl FsState {
    /// Counts one I/O operation and fails it if a fault is due.
    fn count_io(&mut self) -> io::Result<()> {
        self.io_count += 1;
        match self.fault {
            Some(Fault {
                io_number: at,
                kind,
                sticky,
            }) if self.io_count == at || (sticky && self.io_count > at) => Err(io::Error::new(
                kind,
                format!("injected fault at I/O {}", self.io_count),
            )),
            _ => Ok(()),
        }
    }

    fn lookup(&self, path: &Path) -> io::Result<FileId> {
        self.names.get(path).copied().ok_or_else(|| not_found(path))
    }

    fn record_change(&mut self, change: DirChange) {
        apply(&mut self.names, &change);
        self.unsynced_dir_changes.push(change);
    }

    fn create(&mut self, path: &Path) -> io::Result<FileId> {
        self.count_io()?;
        if let Some((_, kind)) = self
            .create_fault
            .as_ref()
            .filter(|(below, _)| path.starts_with(below))
        {
            return Err((*kind).into());
        }
        if self.names.contains_key(path) {
            return Err(io::Error::new(
                ErrorKind::AlreadyExists,
                path.display().to_string(),
            ));
        }
        let id = self.next_file;
        self.next_file += 1;
        self.files.insert(id, FileContent::default());
        self.record_change(DirChange::Create(path.to_owned(), id));
        Ok(id)
    }

    fn free_bytes(&self) -> u64 {
        let used: u64 = self
            .names
            .values()
            .map(|id| self.files[id].current.len() as u64)
            .sum();
        self.capacity.saturating_sub(used)
    }

    fn write(&mut self, id: FileId, offset: usize, bytes: &[u8]) -> io::Result<()> {
        self.count_io()?;
        let end = offset + bytes.len();
        let growth = end.saturating_sub(self.files[&id].current.len()) as u64;
        if growth > 0 && growth > self.free_bytes() {
            return Err(ErrorKind::StorageFull.into());
        }
        let content = self.files.get_mut(&id).expect("an open file exists");
        if content.current.len() < end {
            content.current.resize(end, 0);
        }
        content.current[offset..end].copy_from_slice(bytes);
        content
            .dirty
            .extend(offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES));
        Ok(())
    }

    fn sync(&mut self, id: FileId, offset: usize, len: usize) -> io::Result<()> {
        let failed = self.count_io().err();
        let FsState { files, rng, .. } = self;
        let content = files.get_mut(&id).expect("an open file exists");
        let blocks: Vec<usize> = content
            .dirty
            .range(offset / SECTOR_BYTES..(offset + len).div_ceil(SECTOR_BYTES))
            .copied()
            .collect();

        if content.durable.len() < content.current.len() && failed.is_none() {
            content.durable.resize(content.current.len(), 0);
        }
        for block in blocks {
            content.dirty.remove(&block);
            let start = block * SECTOR_BYTES;
            let end = (start + SECTOR_BYTES)
                .min(content.current.len())
                .min(content.durable.len());
            if start < end && (failed.is_none() || rng.random_bool(0.5)) {
                content.durable[start..end].copy_from_slice(&content.current[start..end]);
            }
        }

        failed.map_or(Ok(()), Err)
    }

    /// Drops clean pages from the simulated page cache, so blocks lost by a failed sync revert to
    /// the device's contents.
    fn drop_clean_pages(&mut self, id: FileId) {
        let content = self
            .files
            .get_mut(&id)
            .expect("every directory entry has a file");
        for block in (0..content.durable.len().div_ceil(SECTOR_BYTES))
            .filter(|block| !content.dirty.contains(block))
        {
            let range =
                block * SECTOR_BYTES..((block + 1) * SECTOR_BYTES).min(content.durable.len());
            content.current[range.clone()].copy_from_slice(&content.durable[range]);
        }
    }

    fn read(&mut self, id: FileId, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.count_io()?;
        let content = &self.files[&id].current;
        let start = usize::try_from(offset).unwrap_or(usize::MAX);
        match start
            .checked_add(buf.len())
            .and_then(|end| content.get(start..end))
        {
            Some(bytes) => {
                buf.copy_from_slice(bytes);
                Ok(())
            }
            None => Err(ErrorKind::UnexpectedEof.into()),
        }
    }

    fn remove(&mut self, path: &Path) -> io::Result<()> {
        self.count_io()?;
        self.lookup(path)?;
        self.record_change(DirChange::Remove(path.to_owned()));
        Ok(())
    }

    fn sync_dir(&mut self, dir: &Path) -> io::Result<()> {
        self.count_io()?;
        // A subdirectory goes with its last file, and that removal becomes durable too.
        let is_in_removed_dir = |change: &DirChange| {
            let (DirChange::Create(path, _) | DirChange::Rename(_, path) | DirChange::Remove(path)) =
                change;
            let child = path.ancestors().find(|child| child.parent() == Some(dir));
            child.is_some_and(|child| !self.names.keys().any(|name| name.starts_with(child)))
        };
        let (synced, remaining): (Vec<_>, Vec<_>) = std::mem::take(&mut self.unsynced_dir_changes)
            .into_iter()
            .partition(|c| c.touches(dir) || is_in_removed_dir(c));
        self.unsynced_dir_changes = remaining;
        for change in synced {
            apply(&mut self.durable_names, &change);
        }
        Ok(())
    }
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(ErrorKind::NotFound, path.display().to_string())
}

impl FileSystem for FaultInjectionFileSystem {
    fn create_dir_all(&self, _path: &Path) -> io::Result<()> {
        self.state.lock().count_io()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let mut state = self.state.lock();
        state.count_io()?;
        // Directories are implicit in the paths of the files below them.
        let mut entries = BTreeSet::new();
        for name in state.names.keys() {
            if let Ok(rest) = name.strip_prefix(dir)
                && let Some(first) = rest.iter().next()
            {
                entries.insert(dir.join(first));
            }
        }
        Ok(entries.into_iter().collect())
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut state = self.state.lock();
        state.count_io()?;
        let id = state.lookup(path)?;
        Ok(state.files[&id].current.clone())
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn ReadAt>> {
        let mut state = self.state.lock();
        state.count_io()?;
        let id = state.lookup(path)?;
        Ok(Arc::new(FaultInjectionFile {
            state: self.state.clone(),
            id,
            written: 0,
        }))
    }

    fn drop_page_cache(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.count_io()?;
        let id = state.lookup(path)?;
        state.drop_clean_pages(id);
        Ok(())
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn WriteFile>> {
        let id = self.state.lock().create(path)?;
        Ok(Box::new(FaultInjectionFile {
            state: self.state.clone(),
            id,
            written: 0,
        }))
    }

    fn append(&self, path: &Path, len: u64) -> io::Result<Box<dyn WriteFile>> {
        let mut state = self.state.lock();
        state.count_io()?;
        let id = state.lookup(path)?;
        let written = state.files[&id].current.len();
        if written as u64 != len {
            return Err(ErrorKind::InvalidData.into());
        }
        Ok(Box::new(FaultInjectionFile {
            state: self.state.clone(),
            id,
            written,
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.count_io()?;
        state.lookup(from)?;
        state.record_change(DirChange::Rename(from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.count_io()?;
        let id = state.lookup(from)?;
        if state.names.contains_key(to) {
            return Err(io::Error::new(
                ErrorKind::AlreadyExists,
                to.display().to_string(),
            ));
        }
        state.record_change(DirChange::Create(to.to_owned(), id));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.state.lock().remove(path)
    }

    fn remove_dir(&self, _dir: &Path) -> io::Result<()> {
        // A directory exists only while it contains a file.
        self.state.lock().count_io()?;
        Err(ErrorKind::DirectoryNotEmpty.into())
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let paths: Vec<PathBuf> = state
            .names
            .keys()
            .filter(|name| name.starts_with(dir))
            .cloned()
            .collect();
        paths.iter().try_for_each(|path| state.remove(path))
    }

    fn open_dir(&self, dir: &Path) -> io::Result<Box<dyn Directory>> {
        Ok(Box::new(FaultInjectionDirectory {
            state: self.state.clone(),
            dir: dir.to_owned(),
        }))
    }

    fn free_bytes(&self, _path: &Path) -> io::Result<u64> {
        let mut state = self.state.lock();
        state.count_io()?;
        Ok(state.free_bytes())
    }

    fn open_segment(&self, path: &Path, len: u64) -> io::Result<Arc<dyn Segment>> {
        let mut state = self.state.lock();
        let id = match state.lookup(path) {
            Ok(id) => {
                state.count_io()?;
                let actual_len = state.files[&id].current.len() as u64;
                if actual_len != len {
                    return Err(io::Error::new(
                        ErrorKind::InvalidData,
                        format!("file has {actual_len} bytes, expected {len}"),
                    ));
                }
                state.drop_clean_pages(id);
                id
            }
            Err(_) => {
                let id = state.create(path)?;
                let created = state
                    .write(id, 0, &vec![0; len as usize])
                    .and_then(|()| state.sync(id, 0, len as usize))
                    .and_then(|()| state.sync_dir(path.parent().unwrap_or(Path::new("."))));
                if let Err(e) = created {
                    state.record_change(DirChange::Remove(path.to_owned()));
                    return Err(e);
                }
                id
            }
        };

        Ok(Arc::new(FaultInjectionSegment {
            state: self.state.clone(),
            id,
            len,
        }))
    }

    fn nonce(&self) -> io::Result<u64> {
        Ok(self.state.lock().rng.random())
    }
}

#[derive(Debug)]
struct FaultInjectionDirectory {
    state: Arc<Mutex<FsState>>,
    dir: PathBuf,
}

impl Directory for FaultInjectionDirectory {
    fn sync(&self) -> io::Result<()> {
        self.state.lock().sync_dir(&self.dir)
    }
}

#[derive(Debug)]
struct FaultInjectionFile {
    state: Arc<Mutex<FsState>>,
    id: FileId,
    written: usize,
}

impl ReadAt for FaultInjectionFile {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.state.lock().read(self.id, offset, buf)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.state.lock().files[&self.id].current.len() as u64)
    }
}

impl Write for FaultInjectionFile {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.state.lock().write(self.id, self.written, buf)?;
        self.written += buf.len();
        Ok(buf.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl WriteFile for FaultInjectionFile {
    fn sync(&mut self) -> io::Result<()> {
        let mut state = self.state.lock();
        let len = state.files[&self.id].current.len();
        state.sync(self.id, 0, len)
    }
}

#[derive(Debug)]
struct FaultInjectionSegment {
    state: Arc<Mutex<FsState>>,
    id: FileId,
    len: u64,
}

impl FaultInjectionSegment {
    fn checked_offset(&self, offset: u64, len: usize) -> io::Result<usize> {
        match offset.checked_add(len as u64) {
            Some(end) if end <= self.len => Ok(offset as usize),
            _ => Err(ErrorKind::InvalidInput.into()),
        }
    }
}

impl Segment for FaultInjectionSegment {
    fn len(&self) -> u64 {
        self.len
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let offset = self.checked_offset(offset, bytes.len())?;
        if bytes.is_empty() {
            return Ok(());
        }
        let mut state = self.state.lock();
        state.write(self.id, offset, bytes)?;
        state
            .files
            .get_mut(&self.id)
            .expect("an open file exists")
            .may_lose_on_kill = true;
        Ok(())
    }

    fn sync(&self, offset: u64, len: u64) -> io::Result<()> {
        let offset = self.checked_offset(offset, len as usize)?;
        self.state.lock().sync(self.id, offset, len as usize)
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.checked_offset(offset, buf.len())?;
        self.state.lock().read(self.id, offset, buf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synced_file_in_synced_directory_survives_power_loss() {
        for seed in 0..200 {
            let fs = FaultInjectionFileSystem::new(seed);
            let tmp = Path::new("dir/file.tmp");
            let path = Path::new("dir/file");
            let mut file = fs.create(tmp).unwrap();
            file.write_all(&[7; 3000]).unwrap();
            file.sync().unwrap();
            fs.rename(tmp, path).unwrap();
            fs.sync_dir(Path::new("dir")).unwrap();
            file.write_all(&[8; 3000]).unwrap();
            let after = fs.power_loss(seed);
            assert_eq!(after.bytes(path)[..3000], [7; 3000], "seed {seed}");
        }
    }

    #[test]
    fn renamed_file_does_not_outlive_its_removed_directory() {
        let fs = FaultInjectionFileSystem::new(1);
        let tmp = Path::new("dir/child/file.tmp");
        fs.create(tmp).unwrap();
        fs.rename(tmp, Path::new("dir/child/file")).unwrap();
        fs.remove_dir_all(Path::new("dir/child")).unwrap();
        fs.sync_dir(Path::new("dir")).unwrap();

        assert!((0..20).all(|seed| fs.power_loss(seed).files().is_empty()));
    }

    #[test]
    fn unsynced_blocks_and_names_may_or_may_not_survive_power_loss() {
        let mut persisted = 0;
        let mut lost = 0;
        let mut named = 0;
        let mut unnamed = 0;
        for seed in 0..200 {
            let fs = FaultInjectionFileSystem::new(seed);
            let segment = fs.open_segment(Path::new("dir/segment"), 8192).unwrap();
            segment.write_at(0, &[9; 8192]).unwrap();
            fs.create(Path::new("dir/new")).unwrap();
            let after = fs.power_loss(seed);
            let bytes = after.bytes(Path::new("dir/segment"));
            persisted += bytes.iter().filter(|&&b| b == 9).count();
            lost += bytes.iter().filter(|&&b| b == 0).count();
            match after.open(Path::new("dir/new")) {
                Ok(_) => named += 1,
                Err(_) => unnamed += 1,
            }
        }
        assert!(
            persisted > 0 && lost > 0 && named > 0 && unnamed > 0,
            "{persisted} {lost} {named} {unnamed}"
        );
    }

    #[test]
    fn kill_loses_a_suffix_of_unsynced_segment_data() {
        let surviving_bytes = |seed| {
            let fs = FaultInjectionFileSystem::new(seed);
            let segment = fs.open_segment(Path::new("segment"), 1_024).unwrap();
            segment.write_at(0, &[9; 100]).unwrap();
            segment.sync(0, 100).unwrap();
            segment.write_at(100, &[9; 900]).unwrap();
            fs.kill()
                .bytes(Path::new("segment"))
                .iter()
                .take_while(|byte| **byte == 9)
                .count()
        };
        assert_eq!(
            (0..100).map(surviving_bytes).collect::<BTreeSet<_>>(),
            BTreeSet::from([100, 512, 1_000])
        );
    }

    #[test]
    fn sync_after_failed_sync_succeeds_but_persists_nothing() {
        let fs = FaultInjectionFileSystem::new(3);
        let segment = fs.open_segment(Path::new("segment"), 64 * 1024).unwrap();
        segment.write_at(0, &[9; 64 * 1024]).unwrap();
        fs.fail_once(1, ErrorKind::Other);
        assert!(segment.sync(0, 64 * 1024).is_err());
        segment.sync(0, 64 * 1024).unwrap();
        for seed in 0..20 {
            assert!(
                fs.power_loss(seed).bytes(Path::new("segment")).contains(&0),
                "seed {seed}: blocks lost by the failed sync must stay lost"
            );
        }
    }

    #[test]
    fn full_disk_fails_segment_creation_and_leaves_no_file() {
        let fs = FaultInjectionFileSystem::new(0);
        fs.set_capacity(10_000);
        assert_eq!(
            fs.open_segment(Path::new("dir/segment"), 16_384)
                .unwrap_err()
                .kind(),
            ErrorKind::StorageFull
        );
        assert_eq!(fs.list(Path::new("dir")).unwrap(), Vec::<PathBuf>::new());
    }
}
