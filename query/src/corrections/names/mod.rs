//! Names that DataFusion takes for the wrong column, or does not find.
//!
//! | file | what is corrected |
//! |---|---|
//! | `using`, `natural` | columns that joins share |
//! | `same_names` | two columns of one name in a subquery of each row |
//! | `aliases` | a column of the answer that has the name of one of the table |
//! | `named_casts` | `x` and `x::DOUBLE`, which it gives one name |
//! | `wildcards` | `t.*` of a table that FROM names with its database |

pub(crate) mod aliases;
pub(crate) mod named_casts;
pub(crate) mod natural;
pub(super) mod same_names;
pub(crate) mod using;
pub(crate) mod wildcards;
