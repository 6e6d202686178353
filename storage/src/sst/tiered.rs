//! The tiered files of a shard replica: their names, and access to their objects.

use std::sync::Arc;

use super::{ParquetFiles, path};
use crate::file_meta::{FileMeta, PARQUET_DIR, TIER_DIR, object_key};
use crate::tier::{Tier, TieredFile};
use crate::{Error, Result};

impl ParquetFiles {
    /// Returns the node's tier, if it has an object store.
    pub(crate) fn tier(&self) -> Option<&Arc<Tier>> {
        self.tier.as_ref()
    }

    /// Returns the tier that holds the tiered file `meta`.
    pub(super) fn require_tier(&self, meta: &FileMeta) -> Result<&Arc<Tier>> {
        let tier = self.tier().ok_or_else(|| Error::ObjectStore {
            operation: "read",
            object: meta.path.clone(),
            reason: "this node was started without --object-store".to_owned(),
        })?;
        tier.mark_in_use();
        Ok(tier)
    }

    /// Returns the object of `meta`, or `None` if the file is local. Sends no request.
    pub(crate) fn object(&self, meta: &FileMeta) -> Result<Option<Arc<TieredFile>>> {
        let Some(key) = object_key(&meta.path) else {
            return Ok(None);
        };
        let tier = self.require_tier(meta)?.clone();
        let object = TieredFile::new(tier, self.owner, key, meta.bytes);
        Ok(Some(Arc::new(object)))
    }

    /// Returns the manifest entry for a tiered copy of the local file `meta`. Each call yields a
    /// new name, because a sweep may be about to delete the object of a failed attempt.
    pub(crate) fn tiered_entry(&self, meta: &FileMeta) -> FileMeta {
        let (dir, _) = meta
            .path
            .rsplit_once('/')
            .expect("a file path has a parent");
        let partition = dir.strip_prefix(PARQUET_DIR).expect("the file is local");
        let number = self.allocate_file_number();
        let name = path::file_name(meta.level, meta.from, meta.to, self.replica, number);
        FileMeta {
            path: format!("{TIER_DIR}{partition}/{name}"),
            ..meta.clone()
        }
    }

    /// Drops the cached ranges of an object that this replica no longer references, and queues it
    /// for a sweep.
    pub(super) fn release_object(&self, key: &str) {
        if let Some(tier) = &self.tier {
            tier.evict(self.owner, Some(key));
            tier.release([key.to_owned()]);
        }
    }
}
