//! Tests of the write endpoints and of the other endpoints that InfluxDB clients call.

mod bodies;
mod coalescing;
mod compat;
mod node;
mod responses;
mod retries;
mod stale_metadata;
