//! Online backup, and the offline part of restores (docs/design/reasons.md#backups).
//!
//! The cluster only provides consistent snapshots and their files. The client copies them with its
//! own credentials, so no node writes to a location that a request names.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `service` | takes the snapshots, serves their files and records progress |
//! | `lease` | keeps a snapshot's files on disk while its backup runs |
//! | `index` | the description of one backup: metadata and shard manifests |
//! | `draft` | assembles an index from snapshots that were taken at different times |
//! | `erasures` | the erasures that a restore applies to the snapshots |
//! | `revocations` | the credentials that a restore leaves out |
//! | `database` | selects one database of an index, for a restore into a running cluster |
//! | `restore` | creates a data directory from an index and its files |

mod database;
mod draft;
mod erasures;
mod index;
mod lease;
mod restore;
mod revocations;
pub(crate) mod service;

pub use self::database::{DatabaseBackup, LeftBehind, RestorePlan};
pub use self::draft::{BackupDraft, ShardVersion};
pub use self::erasures::LaterErasures;
pub use self::index::{BackupFile, BackupIndex};
pub use self::lease::BACKUP_LEASE;
pub use self::restore::{RestoreSummary, RestoreTarget};
pub use self::revocations::LaterRevocations;
pub use self::service::BackupService;
pub use crate::state::backups::{BackupProgress, BackupRecord, BackupState};
pub use crate::state::restores::{RestorePosition, RestoreSource};
