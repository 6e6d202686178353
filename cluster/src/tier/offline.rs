//! The check of a stopped node's object store, for `alluvium doctor`. It modifies nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use storage::LostFile;
use storage::file_meta::{FileMeta, object_key};
use storage::fs::FileSystem;
use storage::manifest::Manifest;
use storage::tier::{ARCHIVED, MISSING, TRUNCATED};
use storage::tombstone::is_file_deleted;

use super::LostObject;
use super::archive::find_archived;
use super::listing::ObjectLister;
use crate::data_dir::identity::Identity;
use crate::data_dir::store_owner::recall_url;
use crate::maintenance::claimed_store::{RETRY_PERIOD, StoreConflict, list_claims};
use crate::metadata::MetadataStateMachine;
use crate::{Error, ObjectStoreUrl, Result};

const CLAIMS_TIMEOUT: Duration = Duration::from_secs(10);

/// The findings of [`check_object_store`].
#[derive(Debug, Default)]
pub struct StoreReport {
    /// Set if the store has claims that the node's metadata does not know. That is normal for a
    /// member of a cluster that has kept running.
    pub conflict: Option<StoreConflict>,
    /// The lost objects.
    pub lost: Vec<LostObject>,
    /// Number of objects of which only the size was checked, because they are not in a directory.
    pub unread: usize,
}

/// Compares the object store with the `manifests` and the metadata in `data_dir`. `store` defaults
/// to the URL with which the node last started. Objects in a directory are read in full, and of
/// the others only the first byte.
///
/// # Errors
///
/// Fails if the store is unreachable, or if there are tiered files and its URL is unknown.
pub async fn check_object_store(
    fs: &Arc<dyn FileSystem>,
    data_dir: &Path,
    store: Option<ObjectStoreUrl>,
    manifests: &[Manifest],
) -> Result<StoreReport> {
    let files = needed_objects(manifests);
    let cluster = Identity::read(&**fs, data_dir).ok().flatten();
    let store = store.or_else(|| recall_url(&**fs, data_dir));
    let Some((store, cluster)) = store.zip(cluster.and_then(|identity| identity.cluster)) else {
        if files.is_empty() {
            return Ok(StoreReport::default());
        }
        let reason = "its URL is unknown: name it with --object-store";
        return Err(Error::InvalidRequest(reason.to_owned()));
    };

    let url = store.for_cluster(cluster);
    let client = url.open(RETRY_PERIOD).map_err(|e| list_error(&url, e))?;
    if let Some(directory) = url.directory().filter(|_| !files.is_empty()) {
        std::fs::metadata(directory).map_err(|e| list_error(&url, e))?;
    }

    let claims = tokio::time::timeout(CLAIMS_TIMEOUT, list_claims(&*client))
        .await
        .map_err(|e| list_error(&url, e))?
        .map_err(|e| list_error(&url, e))?;
    // A node outside the metadata group has no metadata.
    let metadata = MetadataStateMachine::read_offline(fs, &data_dir.join("meta")).ok();
    let state = metadata.map(|metadata| metadata.state).unwrap_or_default();
    let conflict = StoreConflict::find(&url, &claims, &state.claims);

    let mut sizes = BTreeMap::new();
    let mut probed = Vec::new();
    let mut lister = ObjectLister::start(&*client);
    while let Some(objects) = lister.next_batch().await.map_err(|e| list_error(&url, e))? {
        sizes.extend(objects.iter().map(|o| (o.location.to_string(), o.size)));
        let is_needed = |key: &object_store::path::Path| files.contains_key(key.as_ref());
        let readable = objects.into_iter().filter(|object| object.size > 0);
        probed.extend(readable.map(|object| object.location).filter(is_needed));
    }
    let archived = find_archived(&*client, probed).await;
    let archived: BTreeSet<String> = archived
        .map_err(|e| list_error(&url, e))?
        .into_iter()
        .map(String::from)
        .collect();

    let mut report = StoreReport {
        conflict: conflict.filter(|_| state.cluster.is_some()),
        ..StoreReport::default()
    };
    for (key, file) in files {
        let reason = match (sizes.get(key), url.directory()) {
            (None, _) => Some(MISSING.to_owned()),
            (Some(size), _) if *size < file.bytes => Some(TRUNCATED.to_owned()),
            (Some(_), Some(directory)) => find_corruption(&**fs, &directory, key, file)?,
            (Some(_), None) if archived.contains(key) => Some(ARCHIVED.to_owned()),
            (Some(_), None) => {
                report.unread += 1;
                None
            }
        };

        if let Some(reason) = reason {
            let file = file.clone();
            let lost = LostObject::new(&url, LostFile { file, reason }, &state.catalog);
            report.lost.push(lost);
        }
    }
    Ok(report)
}

/// Returns the tiered files that have rows which are not deleted, by key.
fn needed_objects(manifests: &[Manifest]) -> BTreeMap<&str, &FileMeta> {
    let mut files = BTreeMap::new();
    for manifest in manifests {
        let cutoffs = manifest.cutoffs.removed_before();
        for file in manifest.files.values() {
            let cutoff = cutoffs.of(file.database, file.table);
            if let Some(key) = object_key(&file.path)
                && !is_file_deleted(&manifest.tombstones, file, cutoff)
            {
                files.insert(key, file);
            }
        }
    }
    files
}

/// Reads the object `key` in `directory`, and returns the check that it fails, if any.
fn find_corruption(
    fs: &dyn FileSystem,
    directory: &Path,
    key: &str,
    file: &FileMeta,
) -> Result<Option<String>> {
    let object = FileMeta {
        path: key.to_owned(),
        ..file.clone()
    };
    match storage::sst::verify(fs, directory, &object) {
        Ok(()) => Ok(None),
        Err(storage::Error::Corrupt { reason, .. }) => Ok(Some(reason)),
        Err(error) => Err(error.into()),
    }
}

fn list_error(url: &ObjectStoreUrl, reason: impl Display) -> Error {
    Error::Storage(storage::Error::ObjectStore {
        operation: "list",
        object: url.to_string(),
        reason: reason.to_string(),
    })
}
