//! Workarounds for integer overflow, float precision and non-canonical floats in DataFusion 55.2.
//!
//! | Module | Problem |
//! |---|---|
//! | `checked_arithmetic` | Integer `+`, `-` and `*` wrap on overflow |
//! | `floats` | `FLOAT` has only 32 bits |
//! | `canonical_nan`, `negative_zero` | The sign of NaN and of zero affects comparisons |
//! | `decimals` | A float is rounded when it is compared with a decimal |
//! | `logarithms` | `log` is inexact at powers of the base |

pub mod canonical_nan;
pub mod checked_arithmetic;
pub mod decimals;
pub mod floats;
pub mod logarithms;
pub mod negative_zero;
