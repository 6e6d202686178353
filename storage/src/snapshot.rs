//! Shard snapshots: the state at the flushed index, for replicas that need purged log entries.
//!
//! A snapshot holds what replay cannot restore once the log is purged: the live files and their
//! order, the membership, the idempotency table, retention cutoffs and dropped tables. The files
//! are transferred separately and must be present before the snapshot is
//! [installed](crate::Shard::install_snapshot). A snapshot never includes unflushed data
//! (docs/design/guarantees.md#5).
//!
//! ```text
//! snapshot = | "ALLUSNAP" | format u32 = 4 | 0 u32 | body length u64 |
//!            | xxh3-64 of everything else u64 | body |              see codec::frame
//! body     = the Manifest as JSON, without the replica-local dropped files and with version 0
//! ```

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use model::{LogIndex, Term};

use crate::codec::frame;
use crate::file_meta::{FileMeta, PARQUET_DIR, TIER_DIR};
use crate::idempotency::IdempotencyTable;
use crate::manifest::Manifest;
use crate::tombstone::{DeletePredicate, Tombstone};
use crate::{Error, Result};

const FRAME_KIND: frame::FrameKind = frame::FrameKind {
    magic: b"ALLUSNAP",
    format: 4,
    name: "a snapshot",
};
/// Used in errors in place of a path.
const NAME: &str = "a snapshot";

/// A shard's state at the flushed index. A locally created snapshot keeps its files on disk until
/// it is dropped.
#[derive(Clone, Debug)]
pub struct Snapshot {
    manifest: Manifest,
    files: Vec<FileMeta>,
    idempotency: IdempotencyTable,
    _pins: Vec<Arc<FileMeta>>,
}

impl Snapshot {
    pub(crate) fn new(mut manifest: Manifest, pins: Vec<Arc<FileMeta>>) -> Result<Snapshot> {
        let idempotency = decode_idempotency_table(&manifest)?;
        manifest.dropped_files.clear();
        manifest.version = 0;
        let files = manifest.files.values().cloned().collect();
        Ok(Snapshot {
            manifest,
            files,
            idempotency,
            _pins: pins,
        })
    }

    /// Encodes the snapshot in the layout given in the module documentation.
    pub fn encode(&self) -> Vec<u8> {
        frame::encode_json(FRAME_KIND, &self.manifest)
    }

    /// Decodes a snapshot. Never panics on malformed input.
    pub fn decode(bytes: &[u8]) -> Result<Snapshot> {
        let path = Path::new(NAME);
        Snapshot::new(
            Manifest::parse(path, frame::decode(FRAME_KIND, path, bytes)?)?,
            Vec::new(),
        )
    }

    /// Returns the flushed term and index, or `None` if nothing was flushed and the log is
    /// complete.
    pub fn flushed(&self) -> Option<(Term, LogIndex)> {
        self.manifest.flushed
    }

    /// Returns the Raft membership at the flushed index, opaque to this crate.
    pub fn membership(&self) -> &[u8] {
        &self.manifest.membership
    }

    /// Returns the data files, sorted by path.
    pub fn files(&self) -> &[FileMeta] {
        &self.files
    }

    /// Returns a manifest from which a new Raft group can start, as after restoring a backup. It
    /// has no membership or pending split. Its idempotency table has only the erasures.
    ///
    /// The new log continues in term 0 after the last entry whose effect the manifest includes.
    /// New entries at earlier indexes would be ignored as already applied.
    pub fn to_portable(&self) -> Manifest {
        let flushed = self.manifest.flushed.map(|(_, index)| index);
        let last = flushed.max(self.manifest.as_of).unwrap_or_default();
        Manifest {
            flushed: Some((Term(0), last)),
            as_of: Some(last),
            membership: Vec::new(),
            idempotency_table: self.idempotency.only_erasures().snapshot().encode().into(),
            split: None,
            split_done: None,
            ..self.manifest.clone()
        }
    }

    pub(crate) fn into_parts(self) -> (Manifest, IdempotencyTable) {
        (self.manifest, self.idempotency)
    }
}

impl Manifest {
    /// Changes the paths of a [portable](Snapshot::to_portable) manifest, so that the data files
    /// selected by `is_tiered` are in the object store, and all other files are local.
    pub fn relocate_files(&mut self, is_tiered: impl Fn(&FileMeta) -> bool) {
        let files = std::mem::take(&mut self.files).into_values();
        let relocated = files.map(|mut file| {
            let local = file.local_path();
            file.path = if is_tiered(&file) && !file.is_last_values() {
                local.replacen(PARQUET_DIR, TIER_DIR, 1)
            } else {
                local
            };
            (file.path.clone(), file)
        });
        self.files = relocated.collect();
    }

    /// Returns whether the shard had applied the erasure `id`, if that is among its latest ones.
    ///
    /// # Errors
    ///
    /// [`Error::Corrupt`] if the idempotency table is malformed.
    pub fn has_erasure(&self, id: u128) -> Result<bool> {
        Ok(!decode_idempotency_table(self)?.insert_erasure(id))
    }

    /// Appends the erasure `id` to a [portable](Snapshot::to_portable) manifest, as if it had been
    /// the next log entry. Has no effect if the shard had applied it before the snapshot.
    ///
    /// # Errors
    ///
    /// [`Error::Corrupt`] if the idempotency table is malformed.
    pub fn append_erasure(&mut self, id: u128, predicates: Vec<DeletePredicate>) -> Result<()> {
        let mut idempotency = decode_idempotency_table(self)?;
        if !idempotency.insert_erasure(id) {
            return Ok(());
        }
        self.idempotency_table = idempotency.snapshot().encode().into();
        if predicates.is_empty() {
            return Ok(());
        }

        let (term, last) = self.flushed.unwrap_or_default();
        let index = last.next();
        self.flushed = Some((term, index));
        self.as_of = Some(index);

        let tombstone = Tombstone::new(index, id, predicates);
        self.views.record_delete(&tombstone);
        self.tombstones.push(Arc::new(tombstone));
        self.prune_tombstones(&mut BTreeMap::new());
        Ok(())
    }
}

fn decode_idempotency_table(manifest: &Manifest) -> Result<IdempotencyTable> {
    IdempotencyTable::decode(&manifest.idempotency_table).map_err(|e| Error::Corrupt {
        path: NAME.into(),
        offset: e.offset as u64,
        reason: format!("invalid idempotency table: {e}"),
    })
}

#[cfg(test)]
mod tests {
    use model::{Epoch, ShardId, Timestamp};

    use super::*;
    use crate::log_entry::{RetryWindow, ShardWrite};
    use crate::manifest::SplitChild;
    use crate::manifest::tests::file;

    fn snapshot() -> Snapshot {
        let mut idempotency = IdempotencyTable::default();
        let write = ShardWrite {
            producer_id: 7,
            sequence: 8,
            arrived_at: Timestamp(9),
            range_version: Epoch(1),
            erasure_generation: 0,
            retry_window: RetryWindow::Day,
            batches: Vec::new(),
        };
        idempotency.insert(&write, 3);
        let mut manifest = Manifest {
            flushed: Some((Term(2), LogIndex(9))),
            as_of: Some(LogIndex(12)),
            membership: vec![1, 0, 255],
            idempotency_table: idempotency.snapshot().encode().into(),
            ..Manifest::default()
        };
        for file in [file("a", 1, 0..=4), file("b", 1, 5..=9)] {
            manifest.files.insert(file.path.clone(), file);
        }
        manifest.cutoffs = model::Expiries::for_database(
            model::DatabaseId(1),
            model::Expiry::at(model::Timestamp(-5)),
        );
        manifest.dropped_tables.insert(4, 11);
        manifest
            .dropped_files
            .insert("parquet/x/y/late/gone.parquet".to_owned());
        Snapshot::new(manifest, Vec::new()).unwrap()
    }

    #[test]
    fn snapshot_round_trips_without_replica_local_state() {
        let sent = snapshot();
        let decoded = Snapshot::decode(&sent.encode()).unwrap();
        assert_eq!(decoded.manifest, sent.manifest);
        assert!(decoded.manifest.dropped_files.is_empty());
        assert_eq!(
            (decoded.flushed(), decoded.membership()),
            (Some((Term(2), LogIndex(9))), [1, 0, 255].as_slice())
        );
        assert_eq!(decoded.files(), [file("a", 1, 0..=4), file("b", 1, 5..=9)]);
    }

    #[test]
    fn portable_manifest_continues_after_the_last_included_entry() {
        let manifest = snapshot().to_portable();
        assert_eq!(manifest.flushed, Some((Term(0), LogIndex(12))));
        assert_eq!(manifest.dropped_tables, snapshot().manifest.dropped_tables);
        let reopened = Snapshot::new(manifest, Vec::new()).unwrap();
        assert_eq!(reopened.files(), snapshot().files());
    }

    #[test]
    fn bit_flips_and_truncation_are_rejected() {
        let bytes = snapshot().encode();
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(
                matches!(Snapshot::decode(&corrupt), Err(Error::Corrupt { .. })),
                "bit {bit}"
            );
        }
        for len in 0..bytes.len() {
            assert!(
                matches!(Snapshot::decode(&bytes[..len]), Err(Error::Corrupt { .. })),
                "{len} bytes"
            );
        }
    }

    #[test]
    fn newer_format_is_rejected_with_both_versions() {
        let mut bytes = snapshot().encode();
        frame::set_format(&mut bytes, 5);
        let error = Snapshot::decode(&bytes).unwrap_err();
        assert!(
            matches!(
                error,
                Error::NewerFormat {
                    found: 5,
                    supported: 4,
                    ..
                }
            ),
            "{error}"
        );
    }

    #[test]
    fn snapshot_with_path_outside_the_shard_is_rejected() {
        let mut manifest = snapshot().manifest;
        let outside = FileMeta {
            path: "parquet/../../x.parquet".to_owned(),
            ..file("a", 1, 0..=1)
        };
        manifest.files.insert(outside.path.clone(), outside);
        let split = Box::new(SplitChild {
            child: ShardId(9),
            manifest: manifest.clone(),
        });
        for manifest in [
            manifest,
            Manifest {
                split: Some(split),
                ..snapshot().manifest
            },
        ] {
            let bytes = frame::encode_json(FRAME_KIND, &manifest);
            assert!(matches!(
                Snapshot::decode(&bytes),
                Err(Error::Corrupt { .. })
            ));
        }
    }
}
