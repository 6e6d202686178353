//! The removal of erased ids from the engine's memory (decision 0034).

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use cluster::{ErasedDevices, ErasureListener};
use model::DatabaseId;

use super::Executor;

impl ErasureListener for Executor {
    fn forget_devices(&self, _databases: &BTreeSet<DatabaseId>, devices: &Arc<ErasedDevices>) {
        // A statement can name the tables of any database.
        self.registry.redact_devices(devices);
        self.plan_cache.clear();
        self.sessions.clear_page_cache();
    }

    fn has_temporary_files(&self) -> bool {
        has_files(&self.options.spill_dir)
    }
}

/// Returns whether there is a file at any depth below `dir`.
fn has_files(dir: &Path) -> bool {
    let mut entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| entry.path().is_file() || has_files(&entry.path()))
}
