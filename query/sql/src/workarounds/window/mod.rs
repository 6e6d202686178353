//! Workarounds for window functions and frames in DataFusion 55.2.
//!
//! | Module | Problem |
//! |---|---|
//! | `named_windows` | References to named windows are ignored |
//! | `ranges`, `null_keys` | `RANGE` frames with unitless offsets, unsupported types or NULL keys |
//! | `sliding` | Values that have left a sliding frame still affect the result |
//! | `value_functions` | `lead`, `lag` and their relatives cannot be cancelled |
//! | `window_limits` | `LIMIT` is pushed below a window function |

pub mod named_windows;
pub mod null_keys;
pub mod ranges;
pub(crate) mod sliding;
pub(crate) mod value_functions;
pub mod window_limits;
