//! Online backup and offline restore (decision 0033).
//!
//! The cluster only provides consistent snapshots and their files. The client copies them with its
//! own credentials, so no node writes to a location that a request names.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `service` | takes the snapshots, serves their files and records progress |
//! | `lease` | keeps a snapshot's files on disk while its backup runs |
//! | `index` | the description of one backup: metadata and shard manifests |
//! | `restore` | creates a data directory from an index and its files |

mod index;
mod lease;
mod restore;
pub(crate) mod service;

pub use self::index::{BackupFile, BackupIndex};
pub use self::lease::BACKUP_LEASE;
pub use self::restore::{RestoreSummary, RestoreTarget};
pub use self::service::BackupService;
pub use crate::state::backups::{BackupProgress, BackupRecord, BackupState};
