//! Consistent reads of one shard. Memtables and files are captured together and read as sorted,
//! merged record batches.
//!
//! Rows are sorted by (series key, time) and deduplicated field by field (guarantees 1, 2 and 9 of
//! docs/design/guarantees.md). Only time, tags, the routing hash and tombstones are filtered below
//! the merge. Predicates are evaluated within a file that is not merged, and otherwise on the merged
//! rows.
//!
//! A scan reads only the sources that may match, and merges only those whose key ranges overlap.
//! Other sources are passed through in key order. For callers that do not need series order,
//! [`ReadView::scan_by_time`] also avoids merging sources with disjoint time ranges, and
//! [`ReadView::scan_unordered`] merges only the rows that have several versions.
//! [`ReadView::scan_parallel`] divides that work among several threads.
//! [`ReadView::scan_by_device`] merges the series of each device by time.

mod attributes;
mod buckets;
mod by_device;
mod comparison;
mod device_starts;
mod expected_rows;
mod hash_range_filter;
mod last_values;
mod latest;
pub(crate) mod live_files;
mod neighbors;
mod overlap;
mod parallel;
pub(crate) mod read_view;
pub(crate) mod since;
mod sources;
mod states;
mod summary;
mod time_ranges;

pub use self::attributes::{KeyColumns, KeyIndex, KeyWithSince};
pub use self::buckets::BucketScope;
pub use self::by_device::{DeviceRows, DeviceScan};
pub(crate) use self::hash_range_filter::filter_by_hash_range;
pub(crate) use self::last_values::StandInFiles;
pub use self::latest::{LatestRows, RequiredFields};
pub use self::neighbors::{NeighborDepth, NeighborValue, Neighbors};
pub use self::parallel::ParallelScan;
pub use self::read_view::ReadView;
pub use self::states::ArchiveStates;
pub use self::time_ranges::ScanDirection;
pub use crate::scan_request::{
    BatchIter, DeviceStarts, FieldFilter, RowPredicate, RunColumns, ScanColumn, ScanRequest,
    Statistic, TagFilter, apply_predicates, arrow_schema, arrow_type, full_layout, layout,
    summary_schema,
};
