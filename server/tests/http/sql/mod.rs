//! Tests of the SQL endpoints.

mod api;
mod cancellation;
mod cluster_failures;
mod status_codes;
