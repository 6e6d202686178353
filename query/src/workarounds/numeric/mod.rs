//! Workarounds for integer overflow, float precision and non-canonical floats in DataFusion 55.2.
//! For example:
//!
//! `SELECT 9223372036854775807 + 1`
//!
//! Stock DataFusion returns -9223372036854775808.
//!
//! | Module | Problem |
//! |---|---|
//! | `checked_arithmetic` | Integer `+`, `-` and `*` wrap on overflow |
//! | `floats` | `FLOAT` has only 32 bits |
//! | `canonical_nan`, `negative_zero` | The sign of NaN and of zero affects comparisons |
//! | `decimals` | A float is rounded when it is compared with a decimal |
//! | `logarithms` | `log` is inexact at powers of the base |

pub(crate) mod canonical_nan;
pub(crate) mod checked_arithmetic;
pub(crate) mod decimals;
pub(crate) mod floats;
pub(crate) mod logarithms;
pub(crate) mod negative_zero;
