//! Workarounds for subquery decorrelation in DataFusion 55.2. For example:
//!
//! `SELECT x FROM (VALUES (1)) t(x) WHERE x NOT IN (SELECT y FROM (VALUES (2), (NULL)) u(y)) OR x =
//! 5`
//!
//! Stock DataFusion returns one row instead of none.
//!
//! | Module | Problem |
//! |---|---|
//! | `not_in` | NULL handling in `IN`, `EXISTS`, `ANY` and `ALL` |
//! | `count_bug` | The row that a correlated aggregate produces for empty input |
//! | `correlated_limit` | `LIMIT` in a correlated subquery is unsupported |
//! | `distinct_keys` | `IN` and `EXISTS` take quadratic time on duplicate keys |

pub(crate) mod correlated_limit;
pub(crate) mod count_bug;
pub(crate) mod distinct_keys;
pub(crate) mod not_in;
