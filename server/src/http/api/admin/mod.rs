//! The administration of the cluster, backups, restores, databases, tokens and issuers, and
//! InfluxDB 2's buckets and delete API.

pub(crate) mod backup;
pub(crate) mod buckets;
pub(crate) mod databases;
pub(crate) mod delete;
pub(crate) mod issuers;
pub(crate) mod placement;
pub(crate) mod restore;
pub(crate) mod tokens;
