//! Workarounds for window functions and frames in DataFusion 55.2.
//!
//! | Module | Problem |
//! |---|---|
//! | `named_windows` | References to named windows are ignored |
//! | `ranges`, `null_keys` | `RANGE` frames with unitless offsets, unsupported types or NULL keys |
//! | `window_limits` | `LIMIT` is pushed below a window function |

pub mod named_windows;
pub mod null_keys;
pub mod ranges;
pub mod window_limits;
