//! Reads a shard from its manifest alone, without a directory or a log. A restore reads backups so.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;

use model::{ReplicaId, Timestamp};

use super::state::ShardState;
use crate::file_meta::{FileMeta, TIER_DIR};
use crate::fs::LocalFileSystem;
use crate::manifest::Manifest;
use crate::memory::ShardMemory;
use crate::scan::ReadView;
use crate::sst::ParquetFiles;
use crate::tier::{ObjectClient, Tier, TierConfig, TierMetrics};

impl ReadView {
    /// Returns a view of the rows of `manifest`. It reads each file from `client`, under the key that
    /// `key_of` returns for the file and its number. No two files may have the same key.
    ///
    /// The view verifies every page, and writes nothing to the local disk.
    pub fn detached(
        mut manifest: Manifest,
        client: Box<dyn ObjectClient>,
        key_of: impl Fn(&FileMeta, usize) -> String,
    ) -> ReadView {
        let files = std::mem::take(&mut manifest.files).into_values();
        let data_files = files.filter(|file| !file.is_last_values());
        for (number, mut file) in data_files.enumerate() {
            file.path = format!("{TIER_DIR}/{}", key_of(&file, number));
            manifest.files.insert(file.path.clone(), file);
        }

        let fs = Arc::new(LocalFileSystem);
        let tier = Tier::new(TierConfig {
            client,
            fs: fs.clone(),
            cache_dir: PathBuf::new(),
            cache_bytes: 0,
            clock: Arc::new(Timestamp::default),
            metrics: TierMetrics::default(),
        });
        let memory = ShardMemory::with_last_cache(0);
        let files = ParquetFiles::with_tier(fs, PathBuf::new(), ReplicaId(0), Some(tier), &memory);

        // Only writes need the idempotency table.
        manifest.idempotency_table = Manifest::default().idempotency_table;
        let state = ShardState::restore(manifest, HashSet::new());
        let state = state.expect("a new shard has this idempotency table");
        state.capture(files)
    }

    /// Returns a view whose scans also have the expired rows from which materialized views compute
    /// the buckets that are not frozen.
    pub fn with_rows_for_views(&self) -> ReadView {
        ReadView {
            cutoffs: Arc::new(self.views.removal_cutoffs((*self.cutoffs).clone())),
            ..self.clone()
        }
    }
}
