//! The command-line interface. [`server`] implements the node that `alluvium serve` runs.
//!
//! This is the only crate that handles signals and exit codes.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`commands`] | one module per command |
//! | [`output`] | result formats and table rendering for terminals |
//! | [`exit`] | exit codes |

// A connection's future nests every future that a request can await, down to Raft group shutdown.
// That exceeds the default depth of 128.
#![recursion_limit = "256"]

pub mod commands;
pub mod exit;
pub mod output;
