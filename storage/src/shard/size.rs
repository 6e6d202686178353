//! The size of a shard on the local disk, computed from its manifest without reading files.

use super::Shard;

/// The sizes of a shard's live files, except those in the object store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalSize {
    /// Bytes of the files that contain only rows of this shard.
    pub own_bytes: u64,
    /// Bytes of the files from before a split, which compaction has yet to rewrite.
    pub shared_bytes: u64,
}

impl Shard {
    /// Returns the size of the live local files. Takes time proportional to their number.
    pub fn local_size(&self) -> LocalSize {
        let view = self.capture_files(&self.state.lock());
        let mut size = LocalSize::default();
        for file in view
            .files
            .values()
            .flatten()
            .filter(|file| !file.is_tiered())
        {
            if view.range.is_narrower_than(file.range_version) {
                size.shared_bytes += file.bytes;
            } else {
                size.own_bytes += file.bytes;
            }
        }
        size
    }
}
