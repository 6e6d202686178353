//! The state of a running query that functions and operators check.

pub mod accounting;
pub mod cancel;
pub mod started_stream;
