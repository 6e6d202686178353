//! Tests with several replicas of one shard that apply the same log, with and without file
//! transfers between them.

mod adopt;
mod catalogs;
mod compaction;
mod damage;
mod edits;
mod newest;
mod pieces;
mod random;
mod receive;
mod scans;
mod split;
mod support;
