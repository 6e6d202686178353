//! The object store that a data directory uses, and whether it may delete objects there.
//!
//! Claims cannot tell the copy of a stopped node from its original. The directory therefore records
//! its path, and a copy deletes no object for as long as the original exists at that path.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use storage::fs::FileSystem;

use super::identity::Identity;
use super::state_file::{self, StateFileKind};
use crate::{ObjectStoreUrl, Result};

/// The file in the data directory that holds the URL with which the node last started.
const URL_FILE: &str = "object-store";
/// The file that holds the path of the data directory that may delete the objects.
const OWNER_FILE: &str = "object-store-owner";
/// The file that marks a directory whose restore has copied files into the store.
const REQUIRED_FILE: &str = "object-store-required";

/// Records that a restore into `dir` has copied files into the store at `url`.
pub(crate) fn record_required(fs: &dyn FileSystem, dir: &Path, url: &ObjectStoreUrl) -> Result<()> {
    record_use(fs, dir, url)?;
    let path = dir.join(REQUIRED_FILE);
    state_file::save(fs, &path, StateFileKind::StoreRequired, b"")
}

/// Returns the store without which a restored directory lacks some of its files.
pub(crate) fn required_url(fs: &dyn FileSystem, dir: &Path) -> Option<ObjectStoreUrl> {
    state_file::load(fs, &dir.join(REQUIRED_FILE), StateFileKind::StoreRequired).ok()??;
    recall_url(fs, dir)
}

/// Records that `dir` uses the store at `url`. It also becomes the owner, unless it is a copy.
pub(crate) fn record_use(fs: &dyn FileSystem, dir: &Path, url: &ObjectStoreUrl) -> Result<()> {
    if recall_url(fs, dir).as_ref() != Some(url) {
        let text = url.to_string();
        let path = dir.join(URL_FILE);
        state_file::save(fs, &path, StateFileKind::ObjectStore, text.as_bytes())?;
    }
    if find_original(fs, dir).is_none() {
        record_owner(fs, dir)?;
    }
    Ok(())
}

/// Records that `dir` is no longer a copy.
pub(crate) fn record_owner(fs: &dyn FileSystem, dir: &Path) -> Result<()> {
    // Resolve links, because one may later point to the copy.
    let owner = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    if recall_owner(fs, dir).as_ref() == Some(&owner) {
        return Ok(());
    }
    let bytes = owner.as_os_str().as_bytes();
    state_file::save(fs, &dir.join(OWNER_FILE), StateFileKind::StoreOwner, bytes)
}

/// Returns the directory that `dir` was copied from, if it still holds this node and uses the same
/// store.
pub(crate) fn find_original(fs: &dyn FileSystem, dir: &Path) -> Option<PathBuf> {
    let inode = |dir: &Path| dir.metadata().ok().map(|found| (found.dev(), found.ino()));
    let node = |dir: &Path| Some(Identity::read(fs, dir).ok()??.node);

    let owner = recall_owner(fs, dir)?;
    let is_copy = inode(&owner)? != inode(dir)?
        && node(&owner)? == node(dir)?
        && recall_url(fs, &owner)? == recall_url(fs, dir)?;
    is_copy.then_some(owner)
}

/// Returns the URL with which the node last started.
pub(crate) fn recall_url(fs: &dyn FileSystem, dir: &Path) -> Option<ObjectStoreUrl> {
    let text = state_file::load(fs, &dir.join(URL_FILE), StateFileKind::ObjectStore).ok()??;
    String::from_utf8(text).ok()?.parse().ok()
}

fn recall_owner(fs: &dyn FileSystem, dir: &Path) -> Option<PathBuf> {
    let bytes = state_file::load(fs, &dir.join(OWNER_FILE), StateFileKind::StoreOwner).ok()??;
    Some(OsString::from_vec(bytes).into())
}
