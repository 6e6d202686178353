//! Integration tests of a shard on disk. They form one binary, which is linked only once. `fd_limit`
//! is separate, because it changes a limit of its process.

mod against_model;
mod corpus;
mod files;
mod recovery;
mod replicas;
