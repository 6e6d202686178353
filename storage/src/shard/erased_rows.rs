//! Finds the rows that an erasure is about to hide, for the deletion vectors of the files.

use model::{Catalog, ColumnKind};

use super::{Shard, full_scan_request};
use crate::scan::{ScanRequest, TagFilter, layout};
use crate::tombstone::{HashedTag, device_hash};

impl Shard {
    /// Looks up `devices` in each file that has `tag`, and keeps only their positions. Scans after the
    /// erasure of exactly these devices then need not search the files for their hashes.
    ///
    /// This blocks on disk I/O. It ends at the first file that cannot be read.
    pub fn locate_devices(&self, catalog: &Catalog, tag: HashedTag, devices: &[String]) {
        let hashes = devices.iter().map(|device| device_hash(tag.key, device));
        let digest = tag.digest(&hashes.collect());
        let view = self.capture_files(&self.state.lock());

        for (&id, files) in view.files.iter().chain(view.last_values.iter()) {
            let table = catalog.table(id).map(|(_, table)| table);
            let Some(table) = table.filter(|table| tag.targets(table.database, id)) else {
                continue;
            };
            let kind = ColumnKind::Tag {
                position: tag.position,
            };
            let Some(column) = table.columns().iter().find(|column| column.kind == kind) else {
                continue;
            };

            let request = ScanRequest {
                projection: layout(table, []),
                tags: vec![TagFilter {
                    column: column.id,
                    values: devices.iter().cloned().map(Some).collect(),
                }],
                cancelled: self.closing().clone(),
                ..full_scan_request(table)
            };
            for file in files
                .into_iter()
                .filter(|file| u32::try_from(file.rows).is_ok())
            {
                if let Err(error) = self.parquet.locate_erasure(file, &request, digest) {
                    tracing::debug!(path = file.path, %error, "failed to locate erased rows");
                    return;
                }
            }
        }
    }
}
