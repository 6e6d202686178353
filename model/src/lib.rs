//! The data model: points, batches and schemas, and their binary encodings.
//!
//! This crate contains only value types. It has no I/O, no async code and no clock. It lets the
//! parser, the WAL, the memtable and the query scan share one definition of a row without depending
//! on each other.
//!
//! | Module | Contents |
//! |---|---|
//! | [`ids`] | Identifier newtypes |
//! | [`point`] | [`Timestamp`], [`FieldValue`], [`SeriesKey`] and the routing hash |
//! | [`batch`] | [`PointBatch`], a columnar batch for one table, and its encoding |
//! | [`schema`] | [`TableSchema`], schema conflicts and name validation |
//! | [`declared_type`] | [`DeclaredType`], such as `DATE` for a field that stores integers |
//! | [`since_column`] | [`SinceColumn`], the time at which a device got its customer |
//! | [`table_change`] | [`TableChange`], the changes of `ALTER TABLE` |
//! | [`catalog`] | [`DatabaseSchema`] and [`Catalog`] |
//! | [`device_tag`] | [`DeviceTag`], the tag that names the devices of a table |
//! | [`policy`] | [`RetentionPolicy`], and the names `D` and `D/P` |
//! | [`originals`] | [`Originals`], the databases of which a restored one is a copy |
//! | [`cutoffs`] | [`Cutoffs`], the retention cutoffs of databases and tables |
//! | [`dropped`] | [`DroppedObject`], a drop or a shortened retention that can be undone |
//! | [`saved_rows`] | [`SavedRows`], the hidden table from which a `DELETE` or an `UPDATE` is undone |
//! | [`duplicates`] | Detects rows of a file or statement that would overwrite each other |
//! | [`time`] | Units of time; durations, ISO 8601 times and zones as text |
//! | [`view`] | Materialized views and the schema of their state |
//! | [`plain_view`] | [`PlainView`], a named query |
//! | [`text`] | Quoting for SQL, and shortening for messages |
//! | [`escape`] | Escaping for programs that write line protocol |
//! | [`keyed_hash`](mod@keyed_hash) | Flooding-resistant hash for in-memory hash tables |
//! | [`prefetch`](mod@prefetch) | Software prefetch for batched hash table lookups |
//! | [`log_limiter`] | A rate limit for log lines |
//! | [`error`] | [`ErrorKind`] and [`DecodeError`] |

pub mod batch;
pub mod catalog;
pub mod cutoffs;
pub mod declared_type;
pub mod device_tag;
pub mod dropped;
pub mod duplicates;
pub mod error;
pub mod escape;
pub mod ids;
pub mod keyed_hash;
pub mod log_limiter;
pub mod originals;
pub mod plain_view;
pub mod point;
pub mod policy;
pub mod prefetch;
pub mod saved_rows;
pub mod schema;
pub mod since_column;
pub mod table_change;
pub mod text;
pub mod time;
pub mod view;

pub use batch::{Bitmap, FieldColumn, PointBatch, Strings, Values};
pub use catalog::{Catalog, DatabaseOption, DatabaseOptions, DatabaseSchema};
pub use cutoffs::{Cutoffs, Expiries, Expiry};
pub use declared_type::DeclaredType;
pub use device_tag::DeviceTag;
pub use dropped::{DroppedKind, DroppedObject, UndoWindow};
pub use error::{DecodeError, ErrorKind};
pub use ids::{ColumnId, DatabaseId, Epoch, LogIndex, NodeId, ReplicaId, ShardId, TableId, Term};
pub use keyed_hash::keyed_hash;
pub use originals::Originals;
pub use plain_view::PlainView;
pub use point::{FieldValue, SeriesKey, Timestamp, routing_hash};
pub use policy::RetentionPolicy;
pub use prefetch::prefetch;
pub use saved_rows::SavedRows;
pub use schema::{Column, ColumnKind, ColumnType, TableSchema};
pub use since_column::SinceColumn;
pub use table_change::{TableChange, TableRetention};
