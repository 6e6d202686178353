//! Conditions that DataFusion makes others of, or asks of the wrong rows.
//!
//! | file | what is corrected |
//! |---|---|
//! | `lists` | `IN` with columns in its list; two lists for one value |
//! | `patterns`, `sides` | rows that `~` and `5 = x` would miss |
//! | `lossy_casts` | casts that cut something off, which it leaves out of a comparison |
//! | `may_fail` | what may be an error, computed for rows that nobody asks for |

pub(super) mod lists;
pub(super) mod lossy_casts;
pub(crate) mod may_fail;
pub(super) mod patterns;
pub(super) mod sides;
