//! Orders that DataFusion believes in, loses or refuses.
//!
//! | file | what is corrected |
//! |---|---|
//! | `opaque`, `finer_merges`, `false_orders`, `ranks` | rows that it takes to be in an order that they are not in; their numbers, which it gives no sign |
//! | `ordered_once` | an order that says a thing twice, or does not matter |
//! | `computed_keys` | an order by what it cannot reason about, which it refuses |
//! | `skipped`, `distinct_limits` | `OFFSET` in a subquery; `LIMIT` above a `DISTINCT` of rows in order |

pub(super) mod computed_keys;
pub(super) mod distinct_limits;
pub(super) mod false_orders;
pub(super) mod finer_merges;
pub(super) mod opaque;
pub(super) mod ordered_once;
pub(super) mod ranks;
pub(super) mod skipped;
