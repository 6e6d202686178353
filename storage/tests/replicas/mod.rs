//! Tests with several replicas of one shard that apply the same log, with and without file
//! transfers between them.

mod catalogs;
mod chunked_write;
mod compaction;
mod corruption;
mod deletes;
mod edits;
mod last_cache;
mod last_values;
mod long_history;
mod overlap;
mod random;
mod receive;
mod scans;
mod schema_fences;
mod short_reads;
mod snapshots;
mod split;
mod support;
mod widening;
