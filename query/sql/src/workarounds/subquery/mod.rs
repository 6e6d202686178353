//! Workarounds for subquery decorrelation in DataFusion 55.2.
//!
//! | Module | Problem |
//! |---|---|
//! | `not_in` | NULL handling in `IN`, `EXISTS`, `ANY` and `ALL` |
//! | `count_bug` | The row that a correlated aggregate produces for empty input |
//! | `correlated_limit` | `LIMIT` in a correlated subquery is unsupported |
//! | `distinct_keys` | `IN` and `EXISTS` take quadratic time on duplicate keys |
//! | `predicate_names` | Different `IN` and `EXISTS` predicates have the same name |
//! | `row_in` | `(a, b) IN (SELECT …)` is unsupported |
//! | `values` | `IN` and `EXISTS` are unsupported outside of filters |

pub mod correlated_limit;
pub(crate) mod count_bug;
pub mod distinct_keys;
pub mod not_in;
pub mod predicate_names;
pub mod row_in;
pub mod values;
