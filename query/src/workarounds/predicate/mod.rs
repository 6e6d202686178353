//! Workarounds for predicates that DataFusion 55.2 rewrites incorrectly or evaluates on the wrong
//! rows. For example:
//!
//! `SELECT x FROM (VALUES (100, 5), (0, 0)) t(x, n) WHERE n > 0 AND x / n > 9`
//!
//! Stock DataFusion fails with "Divide by zero error".
//!
//! | Module | Problem |
//! |---|---|
//! | `in_list` | Merging two `IN` lists loses NULL |
//! | `patterns`, `commuted_comparison` | `~` and `5 = x` match the wrong rows |
//! | `lossy_casts` | Truncating casts are removed from comparisons |
//! | `short_circuit` | Fallible expressions are evaluated for rows that are filtered out |

pub(crate) mod commuted_comparison;
pub(crate) mod in_list;
pub(crate) mod lossy_casts;
pub(crate) mod patterns;
pub(crate) mod short_circuit;
