//! Crash-safe setting aside of a replica that can no longer be trusted, so that a new one can be
//! built in its directory.
//!
//! ```text
//! GROUP/rebuild       marker: the move has started and must be completed before the group opens
//! GROUP/set-aside/    the WAL, the manifest or metadata snapshot, and the replica id
//! ```
//!
//! `GROUP` is `DIR/shards/N` or `DIR/meta`. Parquet files stay in place: the new replica verifies
//! and reuses them, and deletes the rest once it has caught up. Only the latest set is retained, and
//! an operator may delete it at any time.

use std::io;
use std::path::{Path, PathBuf};

use storage::fs::FileSystem;
use storage::manifest;

const MARKER_FILE: &str = "rebuild";
/// The subdirectory that receives the files.
pub(crate) const SET_ASIDE_DIR: &str = "set-aside";

/// Sets aside the state of the stopped replica in `dir`.
pub(crate) fn set_aside(fs: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    let marker = dir.join(MARKER_FILE);
    if !fs.list(dir)?.contains(&marker) {
        if existing_moves(fs, dir)?.is_empty() {
            return Ok(());
        }
        fs.remove_dir_all(&dir.join(SET_ASIDE_DIR))?;
        fs.create(&marker)?.sync()?;
    }
    complete_set_aside(fs, dir)
}

/// Completes a [`set_aside`] that a crash interrupted. Does nothing otherwise.
pub(crate) fn complete_set_aside(fs: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    let marker = dir.join(MARKER_FILE);
    let target = dir.join(SET_ASIDE_DIR);
    if !fs.list(dir)?.contains(&marker) {
        return Ok(());
    }

    fs.create_dir_all(&target.join("wal"))?;
    fs.sync_dir(dir)?;
    for (from, to) in existing_moves(fs, dir)? {
        fs.rename(&from, &to)?;
    }

    for changed in [
        target.join("wal"),
        target,
        dir.join("wal"),
        dir.join("data"),
        dir.to_owned(),
    ] {
        match fs.sync_dir(&changed) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            synced => synced?,
        }
    }

    fs.remove(&marker)?;
    fs.sync_dir(dir)
}

/// Returns the source and destination of each file that is still to be moved.
fn existing_moves(fs: &dyn FileSystem, dir: &Path) -> io::Result<Vec<(PathBuf, PathBuf)>> {
    let target = dir.join(SET_ASIDE_DIR);
    let mut moves = Vec::new();
    for path in fs.list(&dir.join("wal"))? {
        let name = path.file_name().expect("a listed path has a name");
        moves.push((path.clone(), target.join("wal").join(name)));
    }
    // The manifest gets another name, so that offline checks do not take it for a live one.
    for (path, name) in [
        (dir.join("data").join(manifest::FILE_NAME), "manifest"),
        (dir.join("snapshot"), "snapshot"),
        (dir.join("replica"), "replica"),
    ] {
        if fs
            .list(path.parent().expect("the path is in the directory"))?
            .contains(&path)
        {
            moves.push((path, target.join(name)));
        }
    }
    Ok(moves)
}
