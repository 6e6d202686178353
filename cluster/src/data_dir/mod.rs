//! A node's data directory and the disk that holds it. The contents of a shard are managed by the
//! `storage` crate.
//!
//! | Module | Purpose |
//! |---|---|
//! | `identity` | Cluster, node and replica ids |
//! | `state_file` | Small files that are read and replaced atomically |
//! | `store_owner` | The object store of the directory, and detection of a copy |
//! | `tombstone` | Crash-safe deletion of a removed replica |
//! | `disk_space` | Free space monitoring |
//! | `watchdog` | Disk stall detection |
//! | `blocking` | Blocking disk I/O that must not delay heartbeats |

pub(crate) mod blocking;
pub(crate) mod disk_space;
pub(crate) mod identity;
pub(crate) mod set_aside;
pub(crate) mod state_file;
pub(crate) mod store_owner;
pub(crate) mod tombstone;
pub(crate) mod watchdog;
