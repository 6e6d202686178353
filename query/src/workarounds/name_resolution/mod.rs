//! Workarounds for names that DataFusion 55.2 resolves to the wrong column or fails to resolve. For
//! example:
//!
//! `SELECT * FROM (VALUES (1)) b(x) LEFT JOIN (VALUES (2)) a(x) USING (x)`
//!
//! Stock DataFusion returns NULL instead of 1.
//!
//! | Module | Problem |
//! |---|---|
//! | `using`, `natural` | Join columns of `USING` and `NATURAL` |
//! | `duplicate_columns` | Two columns with the same name in a correlated subquery |
//! | `aliases` | Output aliases that shadow input columns |
//! | `named_casts` | `x` and `x::DOUBLE` get the same name |

pub(crate) mod aliases;
pub(crate) mod duplicate_columns;
pub(crate) mod named_casts;
pub(crate) mod natural;
pub(crate) mod using;
