//! The Parquet files of a shard. They are immutable and sorted, and are verified on every read.
//!
//! A file holds the rows of one table for one day or, under `late/`, for several days with few
//! rows. Rows are deduplicated and sorted by (series key, time), except within the bands of a tiled
//! file (see `tiling`). Any Parquet reader can read the files: columns have their SQL names, time
//! is `TIMESTAMP(NANOS)` without a time zone, strings are plain `STRING`, and a column has the same
//! type in all files, except that files written before it was widened hold integers. The layout is
//! documented in `writer`, [`path`](mod@path) and `page_checksums`. The manifest, not this module,
//! determines which files are live.

mod batch_ranges;
mod column_writer;
mod corruption;
mod decode_cost;
mod deletion_vector;
pub mod encoding;
mod file_cache;
pub mod inspect;
mod packed_floats;
mod page_checksums;
pub mod path;
mod pruning;
mod purger;
mod reader;
mod scan;
mod summary;
mod survey;
mod tag_encoder;
mod tag_pages;
mod tiered;
mod tiling;
mod time_unit;
mod writer;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

pub use encoding::EncodingProfile;
pub use inspect::{ColumnReport, FileReport, inspect};
use model::{ColumnId, ReplicaId};
use parking_lot::Mutex;
pub(crate) use purger::FilePurger;
pub(crate) use reader::read_error;
pub use reader::{ParquetFile, is_catching_decode_panics};
use rustix::process::{Resource, getrlimit};
pub(crate) use scan::{FilePart, RowOrder};
pub(crate) use survey::Survey;
pub use tiling::{TileShape, TilingPolicy};
pub(crate) use writer::truncate_bounds;
pub use writer::{FileSpec, FileWriter};

use self::corruption::CorruptionTracker;
use self::file_cache::{FileCache, FileCacheKey};
use crate::file_meta::{FileMeta, LAST_VALUES_EXTENSION, PARQUET_DIR, object_key};
use crate::fs::FileSystem;
use crate::row_set::{RowSet, SeriesRows};
use crate::scan_request::{BatchIter, ScanRequest};
use crate::tier::Tier;
use crate::tombstone::TombstoneFilter;
use crate::{Error, Result, ShardMemory, nonblocking};

/// The file cache may use `1 / FD_LIMIT_DIVISOR` of the process's file descriptors. Connections and
/// WALs need the rest, and a WAL that cannot open a file cannot continue.
const FD_LIMIT_DIVISOR: usize = 4;
/// Bytes of footers and indexes cached across all shards, until [`set_footer_cache_bytes`] is called.
const DEFAULT_FOOTER_BYTES: usize = 256 << 20;
/// The file cache, shared by all shards.
static FILE_CACHE: LazyLock<Mutex<FileCache<ParquetFile>>> =
    LazyLock::new(|| Mutex::new(FileCache::new(max_open_files(), DEFAULT_FOOTER_BYTES)));
/// The next owner id for a [`ParquetFiles`].
static NEXT_OWNER_ID: AtomicU64 = AtomicU64::new(0);

/// Sets the memory for the footers and indexes of the open files of this process.
pub fn set_footer_cache_bytes(bytes: usize) {
    FILE_CACHE.lock().set_max_bytes(bytes);
}

/// The Parquet files of one shard replica.
#[derive(Debug)]
pub struct ParquetFiles {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    replica: ReplicaId,
    next_file_number: AtomicU64,
    /// Identifies this instance's entries in the file cache.
    owner: u64,
    corruption: CorruptionTracker,
    /// Held while creating a directory and its first file, and while removing an empty directory.
    dir_lock: Mutex<()>,
    closing: Arc<AtomicBool>,
    tier: Option<Arc<Tier>>,
    tiling: Mutex<TilingPolicy>,
    packs_columns: AtomicBool,
    /// See [`ShardMemory::maintenance_bytes`](crate::ShardMemory::maintenance_bytes).
    maintenance_bytes: usize,
    job_threads: usize,
}

impl ParquetFiles {
    /// Creates a handle for the files under the shard directory `dir`. It cannot read tiered files.
    pub fn new(fs: Arc<dyn FileSystem>, dir: PathBuf, replica: ReplicaId) -> Arc<ParquetFiles> {
        ParquetFiles::with_tier(fs, dir, replica, None, &ShardMemory::with_last_cache(0))
    }

    /// Like [`new`](ParquetFiles::new), with the node's tier and its limits for maintenance.
    pub(crate) fn with_tier(
        fs: Arc<dyn FileSystem>,
        dir: PathBuf,
        replica: ReplicaId,
        tier: Option<Arc<Tier>>,
        limits: &ShardMemory,
    ) -> Arc<ParquetFiles> {
        // Start at a random file number, because other replicas may know the files of an earlier
        // process by name. If the RNG fails, names are still unique locally.
        let first = fs.nonce().unwrap_or_default() & u64::from(u32::MAX);
        let owner = NEXT_OWNER_ID.fetch_add(1, Ordering::Relaxed);
        Arc::new(ParquetFiles {
            fs,
            dir,
            replica,
            next_file_number: AtomicU64::new(first),
            owner,
            corruption: CorruptionTracker::default(),
            dir_lock: Mutex::default(),
            closing: Arc::default(),
            tier,
            tiling: Mutex::default(),
            packs_columns: AtomicBool::new(false),
            maintenance_bytes: limits.maintenance_bytes,
            job_threads: limits.job_threads(),
        })
    }

    /// Returns the shard directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the replica that owns the files.
    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// See [`Shard::closing`](crate::Shard::closing).
    pub(crate) fn closing(&self) -> &Arc<AtomicBool> {
        &self.closing
    }

    /// Returns the working memory in bytes that a flush or compaction may use.
    pub(crate) fn maintenance_bytes(&self) -> usize {
        self.maintenance_bytes
    }

    /// Returns the number of threads that one flush or compaction may use.
    pub(crate) fn job_threads(&self) -> usize {
        self.job_threads
    }

    /// Sets the policy for the compacted files that are created from now on.
    pub fn set_tiling(&self, tiling: TilingPolicy) {
        *self.tiling.lock() = tiling;
    }

    /// Lets the data files that are created from now on store floats as decimals or in 32 bits, and
    /// times in a coarser unit.
    pub fn enable_packed_columns(&self) {
        self.packs_columns.store(true, Ordering::Relaxed);
    }

    fn packs_columns(&self) -> bool {
        self.packs_columns.load(Ordering::Relaxed)
    }

    fn allocate_file_number(&self) -> u64 {
        self.next_file_number.fetch_add(1, Ordering::Relaxed)
    }

    /// Starts writing a new file.
    pub fn create(self: &Arc<Self>, spec: FileSpec) -> Result<FileWriter> {
        let _guard = self.dir_lock.lock();
        FileWriter::create(self, spec, false)
    }

    /// Starts writing a [last-value file](FileMeta::is_last_values).
    pub(crate) fn create_last_values(self: &Arc<Self>, spec: FileSpec) -> Result<FileWriter> {
        let _guard = self.dir_lock.lock();
        FileWriter::create(self, spec, true)
    }

    /// Opens a file listed in the manifest, or returns it from the cache.
    pub fn open(&self, meta: &FileMeta) -> Result<Arc<ParquetFile>> {
        let key = self.cache_key(&meta.path);
        if let Some(file) = FILE_CACHE.lock().get(&key) {
            return Ok(file);
        }
        nonblocking::ensure_may_block()?;

        // Open without holding the lock, so that a slow disk does not block scans of cached files.
        let mut file = self.open_uncached(meta)?;
        file.fs = (!meta.is_tiered()).then(|| self.fs.clone());
        let file = Arc::new(file);
        let bytes = file.memory_bytes();
        let mut cache = FILE_CACHE.lock();
        // If another scan was faster, share its file, which owns the cached pages.
        if let Some(other) = cache.get(&key) {
            return Ok(other);
        }
        let evicted = cache.insert(key, file.clone(), bytes);
        drop(cache);
        // Close the descriptors of evicted files even if they are still being read. A merge of many
        // files would otherwise leave none for connections and WALs.
        evicted.iter().for_each(|file| file.release_handle());
        Ok(file)
    }

    fn open_uncached(&self, meta: &FileMeta) -> Result<ParquetFile> {
        match self.object(meta)? {
            Some(object) => ParquetFile::open_tiered(object, meta),
            None => ParquetFile::open(self.fs(), self.dir.join(&meta.path), meta),
        }
    }

    fn cache_key(&self, path: &str) -> FileCacheKey {
        (self.owner, path.into())
    }

    /// Evicts a file from the cache, so that the next reader reopens it.
    fn evict(&self, path: &str) {
        let key = self.cache_key(path);
        let evicted = FILE_CACHE.lock().remove(&key);
        drop(evicted);
    }

    /// Scans a file listed in the manifest. Records any corruption it encounters.
    pub(crate) fn scan(
        self: &Arc<Self>,
        meta: &FileMeta,
        request: &ScanRequest,
    ) -> Result<BatchIter> {
        let tombstones = TombstoneFilter::default();
        self.scan_except(
            meta,
            request,
            FilePart::SORTED,
            &tombstones,
            RowSet::default(),
        )
    }

    /// Like [`scan`](ParquetFiles::scan), but reads only `part`, and skips `skipped` and the
    /// rows that `tombstones` hides. The request may have any projection.
    pub(crate) fn scan_except(
        self: &Arc<Self>,
        meta: &FileMeta,
        request: &ScanRequest,
        part: FilePart,
        tombstones: &TombstoneFilter,
        skipped: RowSet,
    ) -> Result<BatchIter> {
        let rows = self
            .open(meta)
            .and_then(|file| {
                let deleted = self.deletion_vector(meta, &file, tombstones, request)?;
                file.scan_part(request, part, vec![deleted, skipped])
            })
            .map_err(|error| self.record_error(meta, error))?;
        let files = self.clone();
        let meta = meta.clone();
        Ok(Box::new(rows.map(move |batch| {
            batch.map_err(|error| files.record_error(&meta, error))
        })))
    }

    /// Returns the series, times and positions of the matching rows of a file, in stored order.
    /// Records any corruption it encounters.
    pub(crate) fn scan_keys(
        self: &Arc<Self>,
        meta: &Arc<FileMeta>,
        request: &ScanRequest,
    ) -> Result<impl Iterator<Item = Result<Vec<SeriesRows>>> + use<>> {
        let runs = self
            .open(meta)
            .and_then(|file| file.scan_keys(request))
            .map_err(|error| self.record_error(meta, error))?;
        let files = self.clone();
        let meta = meta.clone();
        Ok(runs.map(move |runs| runs.map_err(|error| files.record_error(&meta, error))))
    }

    /// Returns the tags and fields that may be non-null in any of `files`. Records any corruption
    /// it encounters.
    pub(crate) fn columns(&self, files: &[FileMeta]) -> Result<BTreeSet<ColumnId>> {
        let mut columns = BTreeSet::new();
        for meta in files {
            columns.extend(
                self.open(meta)
                    .map_err(|error| self.record_error(meta, error))?
                    .columns(),
            );
        }
        Ok(columns)
    }

    /// Records the file as corrupt, or its object as lost, if `error` shows that. Returns the error
    /// to report to the reader.
    pub(crate) fn record_error(&self, meta: &FileMeta, error: Error) -> Error {
        match (self.tier().filter(|_| meta.is_tiered()), error) {
            (Some(tier), Error::Corrupt { reason, .. }) => tier.record_loss(meta, reason),
            (_, error) => self.corruption.record_error(&meta.path, error),
        }
    }

    /// Returns the tracker of corrupt local files.
    pub(crate) fn corruption(&self) -> &CorruptionTracker {
        &self.corruption
    }

    /// Fully verifies a file that was reported corrupt. If it is intact, clears the report, and the
    /// next reader reopens it.
    pub(crate) fn confirm_corruption(&self, meta: &FileMeta) -> Result<()> {
        let result = self.verify(meta);
        match &result {
            Ok(()) => self.mark_intact(&meta.path),
            Err(Error::Corrupt { .. }) => self.corruption.confirm(&meta.path),
            Err(_) => {}
        }
        result
    }

    fn mark_intact(&self, path: &str) {
        self.evict(path);
        self.corruption.remove(path);
    }

    pub(crate) fn fs(&self) -> &dyn FileSystem {
        &*self.fs
    }

    /// Checks that the length and tail of the file match `meta`.
    pub(crate) fn check_tail(&self, meta: &FileMeta) -> Result<()> {
        self.open_uncached(meta).map(drop)
    }

    /// Fully verifies the temporary file at `path` against `meta`.
    pub(crate) fn verify_at(&self, path: &Path, meta: &FileMeta) -> Result<()> {
        ParquetFile::open(self.fs(), path.to_owned(), meta)?.verify(meta)
    }

    /// Durably renames a verified file to its final path, and evicts any cached file with that
    /// path.
    pub(crate) fn rename_into_place(&self, from: &Path, meta: &FileMeta) -> Result<()> {
        let path = self.dir.join(&meta.path);
        let dir = path.parent().expect("a file path has a parent");
        // Make the source entry durable first. Otherwise a crash could lose the new name along with
        // it.
        let source_dir = from.parent().expect("a file path has a parent");
        self.fs
            .sync_dir(source_dir)
            .map_err(|e| Error::io("sync", source_dir, e))?;
        {
            let _guard = self.dir_lock.lock();
            self.fs
                .create_dir_all(dir)
                .map_err(|e| Error::io("create", dir, e))?;
            self.fs
                .rename(from, &path)
                .map_err(|e| Error::io("rename", from, e))?;
        }
        self.mark_intact(&meta.path);
        self.sync_dirs([meta])
    }

    /// Reads an entire file and verifies it against its manifest entry.
    pub fn verify(&self, meta: &FileMeta) -> Result<()> {
        if meta.is_tiered() {
            self.require_tier(meta)?.verify(meta)
        } else {
            verify(&*self.fs, &self.dir, meta)
        }
    }

    /// Syncs the directories that contain `files`, each once. Must be called before a manifest
    /// references the files.
    pub fn sync_dirs<'a>(&self, files: impl IntoIterator<Item = &'a FileMeta>) -> Result<()> {
        #[cfg(feature = "planted-bugs")]
        if crate::planted_bugs::Bug::SkippedDirectorySync.is_planted() {
            return Ok(());
        }
        let mut dirs = BTreeSet::new();
        for file in files.into_iter().filter(|file| !file.is_tiered()) {
            let path = self.dir.join(&file.path);
            dirs.extend(
                path.ancestors()
                    .skip(1)
                    .take_while(|p| p.starts_with(&self.dir))
                    .map(Path::to_owned),
            );
        }
        // Deepest first: a directory is durable once its parent is synced.
        dirs.iter()
            .rev()
            .try_for_each(|dir| self.fs.sync_dir(dir).map_err(|e| Error::io("sync", dir, e)))
    }

    /// Deletes unreferenced files and any directories that become empty. A file that cannot be
    /// deleted is left to the orphan cleanup after the next start. A tiered file is only released.
    pub fn remove<'a>(&self, paths: impl IntoIterator<Item = &'a str>) {
        let mut dirs = BTreeSet::new();
        for relative in paths {
            self.evict(relative);
            self.corruption.remove(relative);
            if let Some(key) = object_key(relative) {
                self.release_object(key);
                continue;
            }

            dirs.extend(Path::new(relative).parent());
            let path = self.dir.join(relative);
            match self.fs.remove(&path) {
                Ok(()) => {}
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "failed to remove obsolete file")
                }
            }
        }

        // The day, table and database directories.
        for day in dirs {
            day.ancestors().take(3).all(|dir| self.remove_if_empty(dir));
        }
    }

    /// Removes a directory if it is empty. Returns whether it was removed.
    fn remove_if_empty(&self, dir: &Path) -> bool {
        use std::io::ErrorKind::{DirectoryNotEmpty, NotADirectory, NotFound};
        let _guard = self.dir_lock.lock();
        let Err(error) = self.fs.remove_dir(&self.dir.join(dir)) else {
            return true;
        };
        if !matches!(error.kind(), DirectoryNotEmpty | NotADirectory | NotFound) {
            tracing::warn!(
                dir = %dir.display(),
                %error,
                "failed to remove empty directory; will retry at next start"
            );
        }
        false
    }

    /// Lists all Parquet files by path relative to the shard directory, whether or not the manifest
    /// references them.
    pub fn list(&self) -> Result<Vec<String>> {
        let mut paths = Vec::new();
        let databases = self.list_children(PARQUET_DIR)?;
        for table in self.list_children_of_all(&databases)? {
            for dir in self.list_children(&table)? {
                paths.extend(self.list_children(&dir)?.into_iter().filter(|path| {
                    path.ends_with(".parquet") || path.ends_with(LAST_VALUES_EXTENSION)
                }));
            }
        }
        Ok(paths)
    }

    /// Lists the day, table and database directories, in that order, relative to the shard directory.
    pub(crate) fn list_dirs(&self) -> Result<Vec<String>> {
        let databases = self.list_children(PARQUET_DIR)?;
        let tables = self.list_children_of_all(&databases)?;
        let days = self.list_children_of_all(&tables)?;
        Ok([days, tables, databases].concat())
    }

    /// Removes empty day, table and database directories.
    pub(crate) fn remove_empty_dirs(&self) -> Result<()> {
        for dir in &self.list_dirs()? {
            self.remove_if_empty(Path::new(dir));
        }
        Ok(())
    }

    fn list_children_of_all(&self, dirs: &[String]) -> Result<Vec<String>> {
        let mut children = Vec::new();
        for dir in dirs {
            children.extend(self.list_children(dir)?);
        }
        Ok(children)
    }

    fn list_children(&self, dir: &str) -> Result<Vec<String>> {
        let path = self.dir.join(dir);
        let names = match self.fs.list(&path) {
            Ok(names) => names,
            // A stray file where a directory is expected.
            Err(error) if error.kind() == std::io::ErrorKind::NotADirectory => {
                return Ok(Vec::new());
            }
            Err(error) => return Err(Error::io("list", &path, error)),
        };
        let names = names.iter().filter_map(|name| name.file_name()?.to_str());
        Ok(names.map(|name| format!("{dir}/{name}")).collect())
    }
}

impl Drop for ParquetFiles {
    fn drop(&mut self) {
        let evicted = FILE_CACHE.lock().remove_owner(self.owner);
        drop(evicted);
        if let Some(tier) = &self.tier {
            tier.evict(self.owner, None);
        }
    }
}

/// Reads an entire file under the shard directory `dir` and verifies it against its manifest entry.
pub fn verify(fs: &dyn FileSystem, dir: &Path, meta: &FileMeta) -> Result<()> {
    ParquetFile::open(fs, dir.join(&meta.path), meta)?.verify(meta)
}

/// Returns the maximum number of files in the file cache.
fn max_open_files() -> usize {
    getrlimit(Resource::Nofile)
        .current
        .map_or(usize::MAX, |limit| limit as usize / FD_LIMIT_DIVISOR)
}
