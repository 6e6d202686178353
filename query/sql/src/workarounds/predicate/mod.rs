//! Workarounds for predicates that DataFusion 55.2 rewrites incorrectly or evaluates on the wrong
//! rows.
//!
//! | Module | Problem |
//! |---|---|
//! | `in_list` | Merging two `IN` lists loses NULL |
//! | `patterns`, `commuted_comparison` | `~` and `5 = x` match the wrong rows |
//! | `lossy_casts` | Truncating casts are removed from comparisons |
//! | `short_circuit` | Fallible expressions are evaluated for rows that are filtered out |

pub mod commuted_comparison;
pub(crate) mod in_list;
pub mod lossy_casts;
pub mod patterns;
pub mod short_circuit;
