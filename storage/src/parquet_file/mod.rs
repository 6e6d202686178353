//! The Parquet files of one shard: immutable, sorted, checked whenever they are read.
//!
//! A file holds rows of one table and one day (or, under `late/`, of several days that had few rows), sorted by series key
//! and time, each row identity once. Any Parquet reader can read it: columns are named as in SQL, time is
//! `TIMESTAMP(NANOS)` without time zone, strings are plain `STRING`, a column has one type in all files. Its bytes are
//! drawn in [`write`], [`names`] and [`pages`]. Which files count is the manifest's business, not this module's.

mod damage;
pub mod encoding;
mod inspect;
mod leaving;
pub mod names;
mod open_files;
mod pages;
mod prune;
mod read;
mod sections;
mod tag_column;
mod write;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use model::{ColumnId, ReplicaId};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};

use crate::disk::Disk;
use crate::manifest::FileMeta;
use crate::scan::{Rows, ScanRequest};
use crate::{Error, Result};

use self::damage::Damage;
use self::open_files::{Name, OpenFiles};
pub use encoding::Effort;
pub use inspect::{ColumnReport, FileReport, inspect};
pub(crate) use leaving::{KEEP_DROPPED, KEEP_DROPPED_IF_SHORT, Leaving};
pub(crate) use read::unreadable;
pub use read::{ParquetFile, damage_is_expected};
pub(crate) use write::shorten_bounds;
pub use write::{FileWriter, NewFile};

/// All shards together keep this part of the files open that the process may have: connections and logs need theirs, and a log that
/// cannot open a file cannot go on.
const SHARE_OF_HANDLES: usize = 4;
/// Bytes of footers and indexes that all shards together keep at most.
const MAX_FOOTER_BYTES: usize = 256 << 20;
/// The open files of all shards.
static OPEN: LazyLock<Mutex<OpenFiles<ParquetFile>>> = LazyLock::new(|| Mutex::new(OpenFiles::new(most_open_files(), MAX_FOOTER_BYTES)));
/// How many [`ParquetFiles`] there were so far.
static OWNERS: AtomicU64 = AtomicU64::new(0);

/// The Parquet files of one replica of one shard.
#[derive(Debug)]
pub struct ParquetFiles {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    replica: ReplicaId,
    next: AtomicU64,
    /// By which its open files are told from those of others.
    owner: u64,
    damage: Damage,
    /// Held while a folder is made and gets its first file, and while an empty one is removed.
    folders: Mutex<()>,
    closing: Arc<AtomicBool>,
}

impl ParquetFiles {
    /// The files below a shard's folder.
    pub fn new(disk: Arc<dyn Disk>, dir: PathBuf, replica: ReplicaId) -> Arc<ParquetFiles> {
        // Not the numbers of an earlier process, whose files may be known under their names elsewhere. Without chance they
        // are still names that are free here.
        let first = disk.nonce().unwrap_or_default() & u64::from(u32::MAX);
        let owner = OWNERS.fetch_add(1, Ordering::Relaxed);
        Arc::new(ParquetFiles {
            disk,
            dir,
            replica,
            next: AtomicU64::new(first),
            owner,
            damage: Damage::default(),
            folders: Mutex::default(),
            closing: Arc::default(),
        })
    }

    /// The shard's folder.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The replica whose files these are.
    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// As [`Shard::closing`](crate::Shard::closing).
    pub(crate) fn closing(&self) -> &Arc<AtomicBool> {
        &self.closing
    }

    fn next_number(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Begins a new file.
    pub fn create(self: &Arc<Self>, new: NewFile) -> Result<FileWriter> {
        let _folders = self.folders.lock();
        FileWriter::create(self, new)
    }

    /// Opens a file that the manifest names; an open one is shared.
    pub fn open(&self, meta: &FileMeta) -> Result<Arc<ParquetFile>> {
        let name = self.name(&meta.path);
        if let Some(file) = OPEN.lock().get(&name) {
            return Ok(file);
        }
        // Not under the lock: a slow disk must not hold up scans of files that are open. Two scans may open one file
        // twice; the second replaces the first.
        let mut file = ParquetFile::open(&*self.disk, self.dir.join(&meta.path), meta)?;
        file.disk = Some(self.disk.clone());
        let file = Arc::new(file);
        let bytes = file.memory_bytes();
        let closed = OPEN.lock().insert(name, file.clone(), bytes);
        // A merge of many files would hold them all, and leave none for connections and logs.
        closed.iter().for_each(|file| file.give_handle_back());
        Ok(file)
    }

    fn name(&self, path: &str) -> Name {
        (self.owner, path.into())
    }

    /// The next to come opens it anew.
    fn forget(&self, path: &str) {
        let name = self.name(path);
        let closed = OPEN.lock().forget(&name);
        drop(closed);
    }

    /// The rows that a request wants of a file that the manifest names. Damage that is met on the way is taken note of.
    pub(crate) fn scan(self: &Arc<Self>, meta: &FileMeta, request: &ScanRequest) -> Result<Rows> {
        let rows = self.open(meta).and_then(|file| file.scan(request)).map_err(|error| self.damage.met(&meta.path, error))?;
        let (files, path) = (self.clone(), meta.path.clone());
        Ok(Box::new(rows.map(move |batch| batch.map_err(|error| files.damage.met(&path, error)))))
    }

    /// The tags and fields of which any of these files may have a value. Damage is taken note of.
    pub(crate) fn columns(&self, files: &[FileMeta]) -> Result<BTreeSet<ColumnId>> {
        let mut columns = BTreeSet::new();
        for meta in files {
            columns.extend(self.open(meta).map_err(|error| self.damage.met(&meta.path, error))?.columns());
        }
        Ok(columns)
    }

    /// What was found damaged.
    pub(crate) fn damage(&self) -> &Damage {
        &self.damage
    }

    /// Reads a file whole that was found damaged. One that is whole after all is opened anew by the next reader.
    pub(crate) fn check_damage(&self, meta: &FileMeta) -> Result<()> {
        let checked = self.verify(meta);
        match &checked {
            Ok(()) => self.made_whole(&meta.path),
            Err(Error::Corrupt { .. }) => self.damage.confirm(&meta.path),
            Err(_) => {}
        }
        checked
    }

    fn made_whole(&self, path: &str) {
        self.forget(path);
        self.damage.forget(path);
    }

    pub(crate) fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    /// Checks length and tail of a file that may be the one that is meant.
    pub(crate) fn check_tail(&self, meta: &FileMeta) -> Result<()> {
        ParquetFile::open(self.disk(), self.dir.join(&meta.path), meta).map(drop)
    }

    /// Reads back what is to become this file and lies at `path`, and compares every byte.
    pub(crate) fn verify_at(&self, path: &Path, meta: &FileMeta) -> Result<()> {
        ParquetFile::open(self.disk(), path.to_owned(), meta)?.verify(meta)
    }

    /// Gives a verified file its name, durably. An open one by this name is opened anew.
    pub(crate) fn rename_into_place(&self, from: &Path, meta: &FileMeta) -> Result<()> {
        let path = self.dir.join(&meta.path);
        let folder = path.parent().expect("a file lies in a folder");
        // A name that a crash may forget is not renamed: the new one might be forgotten with it.
        let before = from.parent().expect("a file lies in a folder");
        self.disk.sync_dir(before).map_err(|e| Error::io("sync", before, e))?;
        {
            let _folders = self.folders.lock();
            self.disk.create_dir_all(folder).map_err(|e| Error::io("create", folder, e))?;
            self.disk.rename(from, &path).map_err(|e| Error::io("rename", from, e))?;
        }
        self.made_whole(&meta.path);
        self.sync_folders([meta])
    }

    /// Reads a file back and compares every byte with what the manifest says of it.
    pub fn verify(&self, meta: &FileMeta) -> Result<()> {
        verify(&*self.disk, &self.dir, meta)
    }

    /// Makes the names of files durable, each folder once; before this no manifest may name them.
    pub fn sync_folders<'a>(&self, files: impl IntoIterator<Item = &'a FileMeta>) -> Result<()> {
        let mut folders = BTreeSet::new();
        for file in files {
            let path = self.dir.join(&file.path);
            folders.extend(path.ancestors().skip(1).take_while(|p| p.starts_with(&self.dir)).map(Path::to_owned));
        }
        // Deepest first: a folder's name is durable once its parent is synced.
        folders.iter().rev().try_for_each(|folder| self.disk.sync_dir(folder).map_err(|e| Error::io("sync", folder, e)))
    }

    /// Removes files that nothing names any more, and folders that are empty then. One that cannot be removed is left to the next start's search for orphans.
    pub fn remove<'a>(&self, paths: impl IntoIterator<Item = &'a str>) {
        let mut folders = BTreeSet::new();
        for relative in paths {
            folders.extend(Path::new(relative).parent());
            self.forget(relative);
            self.damage.forget(relative);
            let path = self.dir.join(relative);
            match self.disk.remove(&path) {
                Ok(()) => {}
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => tracing::warn!(path = %path.display(), %error, "could not remove a file that is not needed any more"),
            }
        }
        // That of the day, of its table, of its database.
        for day in folders {
            day.ancestors().take(3).all(|folder| self.remove_if_empty(folder));
        }
    }

    /// Whether it was removed.
    fn remove_if_empty(&self, folder: &Path) -> bool {
        use std::io::ErrorKind::{DirectoryNotEmpty, NotADirectory, NotFound};
        let _folders = self.folders.lock();
        let Err(error) = self.disk.remove_dir(&self.dir.join(folder)) else { return true };
        if !matches!(error.kind(), DirectoryNotEmpty | NotADirectory | NotFound) {
            tracing::warn!(folder = %folder.display(), %error, "could not remove an empty folder; the next start tries again");
        }
        false
    }

    /// Every Parquet file in the shard's folder, by path below it, whether the manifest names it or not.
    pub fn list(&self) -> Result<Vec<String>> {
        let mut found = Vec::new();
        let databases = self.below(names::FOLDER)?;
        for table in self.each_below(&databases)? {
            for folder in self.below(&table)? {
                found.extend(self.below(&folder)?.into_iter().filter(|path| path.ends_with(".parquet")));
            }
        }
        Ok(found)
    }

    /// Removes the folders of days whose files have all left, and those above that have none any more.
    pub(crate) fn remove_empty_folders(&self) -> Result<()> {
        let databases = self.below(names::FOLDER)?;
        let tables = self.each_below(&databases)?;
        let days = self.each_below(&tables)?;
        for folder in days.iter().chain(&tables).chain(&databases) {
            self.remove_if_empty(Path::new(folder));
        }
        Ok(())
    }

    fn each_below(&self, folders: &[String]) -> Result<Vec<String>> {
        let mut all = Vec::new();
        for folder in folders {
            all.extend(self.below(folder)?);
        }
        Ok(all)
    }

    fn below(&self, folder: &str) -> Result<Vec<String>> {
        let path = self.dir.join(folder);
        let names = match self.disk.list(&path) {
            Ok(names) => names,
            // A file that somebody or something left there.
            Err(error) if error.kind() == std::io::ErrorKind::NotADirectory => return Ok(Vec::new()),
            Err(error) => return Err(Error::io("list", &path, error)),
        };
        let names = names.iter().filter_map(|name| name.file_name()?.to_str());
        Ok(names.map(|name| format!("{folder}/{name}")).collect())
    }
}

impl Drop for ParquetFiles {
    fn drop(&mut self) {
        let closed = OPEN.lock().forget_all(self.owner);
        drop(closed);
    }
}

/// Reads a file below the shard's folder `dir` and compares every byte with what the manifest says of it.
pub fn verify(disk: &dyn Disk, dir: &Path, meta: &FileMeta) -> Result<()> {
    ParquetFile::open(disk, dir.join(&meta.path), meta)?.verify(meta)
}

/// Files that all shards together keep open at most.
fn most_open_files() -> usize {
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |limit| limit as usize / SHARE_OF_HANDLES)
}
