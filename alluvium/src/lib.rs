//! The alluvium server and command-line interface.
//!
//! This crate wires the other crates together and duplicates none of their logic. It is the only
//! crate that accesses the wall clock, the environment, flags and process state (signals, exit
//! codes, stderr).
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`node`] | components of a node; startup and shutdown order |
//! | `starting` | 503 responses during startup |
//! | [`listen`] | accept loop, connection limits and timeouts, authentication |
//! | [`tokens`], [`tls`] | node-local access tokens; certificate loading and reloading |
//! | [`config`] | settings from flags, environment, file and defaults |
//! | `machine` | hostname, core count and memory size, for defaults |
//! | [`shards`] | per-shard metrics for `/metrics` |
//! | [`telemetry`], [`traces`] | logging and `/metrics`; OTLP trace export |
//! | [`client`] | HTTP client for the CLI commands |
//! | [`operate`] | cluster status and administration API |
//! | [`print`] | table rendering for terminals |
//! | [`system`], `open_files` | allocator, CPU affinity; file descriptor limits |
//! | [`exit`] | exit codes |
//! | [`commands`] | one module per CLI command |

// A connection's future nests every future that a request can await, down to Raft group shutdown.
// That exceeds the default depth of 128.
#![recursion_limit = "256"]

pub mod client;
pub mod commands;
pub mod config;
pub mod exit;
pub mod listen;
mod machine;
pub mod node;
mod open_files;
pub mod operate;
pub mod output;
pub mod shards;
mod starting;
pub mod system;
pub mod telemetry;
pub mod tls;
pub mod tokens;
pub mod traces;
