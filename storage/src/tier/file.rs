//! Reads of one tiered file: pages through the cache, and everything else directly.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::Tier;
use super::cache::CachedObject;
use crate::fs::ReadAt;
use crate::{Error, Result};

/// An open object. Opening it sends no request.
#[derive(Debug)]
pub(crate) struct TieredFile {
    tier: Arc<Tier>,
    object: CachedObject,
    len: u64,
}

impl TieredFile {
    /// Opens the object `key` of `len` bytes. Its cached ranges belong to `owner`.
    pub(crate) fn new(tier: Arc<Tier>, owner: u64, key: &str, len: u64) -> TieredFile {
        TieredFile {
            tier,
            object: (owner, key.into()),
            len,
        }
    }

    /// Returns the object's URL, for errors.
    pub(crate) fn url(&self) -> PathBuf {
        self.tier.url_of(&self.object.1).into()
    }

    /// Reads a page and verifies it against `checksum`, its xxh3-64.
    ///
    /// On a cache miss, `read_ahead` returns the offset up to which the caller will read on, at
    /// most the offset that it is given. The same request fetches those bytes into the cache.
    pub(crate) fn read_page(
        &self,
        page: Range<u64>,
        checksum: u64,
        read_ahead: impl FnOnce(u64) -> u64,
    ) -> Result<Bytes> {
        let cache = &self.tier.cache;
        let is_intact = |bytes: &[u8]| xxh3_64(bytes) == checksum;
        if let Some(bytes) = cache.read(&self.object, page.clone(), is_intact) {
            self.tier.metrics.cache_hits.inc();
            return Ok(bytes);
        }

        let max_bytes = cache.max_range_bytes();
        let end = read_ahead(page.start + max_bytes).max(page.end);
        let fetched = self.tier.read(&self.object.1, page.start..end)?;
        let bytes = &fetched[..(page.end - page.start) as usize];
        if !is_intact(bytes) {
            return Err(Error::Corrupt {
                path: self.url(),
                offset: page.start,
                reason: format!("checksum mismatch in a page of {} bytes", bytes.len()),
            });
        }

        if max_bytes > 0 {
            cache.insert(&self.object, page.start, &fetched);
        }
        // A slice would keep the entire range in memory for as long as the page is used.
        Ok(Bytes::copy_from_slice(bytes))
    }
}

/// Uncached reads. The I/O error wraps an [`Error`], which `sst::read_error` recovers.
impl ReadAt for TieredFile {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let range = offset..offset + buf.len() as u64;
        let bytes = self.tier.read(&self.object.1, range);
        buf.copy_from_slice(&bytes.map_err(io::Error::other)?);
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.len)
    }
}
