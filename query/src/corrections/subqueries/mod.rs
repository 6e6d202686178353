//! Subqueries, which DataFusion makes joins of.
//!
//! | file | what is corrected |
//! |---|---|
//! | `not_in` | `IN`, `EXISTS`, `ANY` and `ALL` where there is NULL |
//! | `row_of_nothing` | the row that an aggregate has of no rows, in a subquery of each row |
//! | `first_rows` | `LIMIT` in such a subquery, which it refuses |
//! | `keys_once` | all pairs of rows with one key, which it goes through for `IN` and `EXISTS` |

pub(crate) mod first_rows;
pub(super) mod keys_once;
pub(crate) mod not_in;
pub(super) mod row_of_nothing;
