//! Workarounds for window functions and frames in DataFusion 55.2. For example:
//!
//! `SELECT sum(x) OVER (ROWS 1 PRECEDING) FROM (VALUES (1e17), (1.0), (2.0)) t(x)`
//!
//! Stock DataFusion returns 0 for the last row instead of 3.
//!
//! | Module | Problem |
//! |---|---|
//! | `named_windows` | References to named windows are ignored |
//! | `ranges`, `null_keys` | `RANGE` frames with unitless offsets, unsupported types or NULL keys |
//! | `sliding` | Values that have left a sliding frame still affect the result |
//! | `value_functions` | `lead` and `lag` with `IGNORE NULLS` lose values |
//! | `window_limits` | `LIMIT` is pushed below a window function |

pub(crate) mod named_windows;
pub(crate) mod null_keys;
pub(crate) mod ranges;
pub(crate) mod sliding;
pub(crate) mod value_functions;
pub(crate) mod window_limits;
