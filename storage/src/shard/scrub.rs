//! Background scrubbing. Slowly rereads all of a shard's files, to detect bit rot while other
//! replicas still have intact copies.
//!
//! Reads go through the kernel's page cache, so data that is still cached is checked on disk only
//! in a later cycle. Tiered files are left to the object store.

use std::time::Duration;

use super::{FileSender, Shard};

/// Target interval between two scrubs of a file.
const SCRUB_CYCLE: Duration = Duration::from_secs(14 * 24 * 3600);
/// Bytes read per step. The minimum ensures progress on small shards, and the maximum applies
/// however long ago the last step was.
const STEP_BYTES: std::ops::RangeInclusive<u64> = 64 << 10..=256 << 20;
/// Bytes per read.
const CHUNK_BYTES: usize = 1 << 20;

/// The scrub position within a shard's files.
#[derive(Debug, Default)]
pub struct Scrubber {
    /// The current file and the next offset to read.
    current: Option<(FileSender, u64)>,
    /// Path of the most recently started file. Files are scrubbed in path order.
    last_path: Option<String>,
}

impl Scrubber {
    /// Scrubs the amount of data that is due `elapsed` after the previous step, and returns the
    /// bytes read. Corrupt files are reported through [`Shard::corrupt_files`].
    pub fn step(&mut self, shard: &Shard, elapsed: Duration) -> u64 {
        let mut files = shard.files();
        files.retain(|file| !file.is_tiered());
        files.extend(shard.last_value_files());
        files.sort_by(|a, b| a.path.cmp(&b.path));

        let total_bytes: u64 = files.iter().map(|file| file.bytes).sum();
        let due = u128::from(total_bytes) * elapsed.as_millis() / SCRUB_CYCLE.as_millis();
        let due = u64::try_from(due)
            .unwrap_or(u64::MAX)
            .clamp(*STEP_BYTES.start(), *STEP_BYTES.end())
            .min(total_bytes);

        let mut read = 0;
        while read < due {
            // Skip the current file if it is no longer live.
            let current = self
                .current
                .take()
                .filter(|(file, _)| files.iter().any(|live| live.path == file.meta().path));
            let (file, offset) = match current {
                Some(current) => current,
                None => {
                    // Start at a random file, so that all files are covered even if the process
                    // restarts often.
                    let random_start =
                        || shard.options.fs.nonce().unwrap_or_default() as usize % files.len();
                    let next = self.last_path.as_ref().map_or_else(random_start, |last| {
                        files.partition_point(|file| file.path <= *last)
                    });
                    let path = &files[next % files.len()].path;
                    self.last_path = Some(path.clone());
                    match shard.open_for_sending(path) {
                        // Minutes pass between steps, which is too long to delay the file's
                        // deletion.
                        Ok(file) => (file.unpinned(), 0),
                        Err(_) => break,
                    }
                }
            };

            match file.read(offset, CHUNK_BYTES.min((due - read) as usize)) {
                Ok(bytes) if bytes.is_empty() => {}
                Ok(bytes) => {
                    read += bytes.len() as u64;
                    self.current = Some((file, offset + bytes.len() as u64));
                }
                Err(error) => {
                    tracing::warn!(
                        shard = %shard.options.shard,
                        %error,
                        "failed to read file during scrub"
                    );
                    break;
                }
            }
        }

        read
    }
}
