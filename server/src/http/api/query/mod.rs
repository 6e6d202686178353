//! The endpoints that read: SQL, InfluxQL, a device's own rows, live rows (`tail`), Flight (`grpc`)
//! and the plan of an export.

pub(crate) mod device_rows;
pub(crate) mod export;
pub(crate) mod grpc;
pub(crate) mod influxql;
pub mod sql;
pub(crate) mod tail;
