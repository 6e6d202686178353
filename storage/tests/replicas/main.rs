//! Several replicas of one shard that apply the same log, while files travel between them or do not.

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
