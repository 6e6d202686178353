//! Workarounds for window functions and frames in DataFusion 55.2.
//!
//! | Module | Problem |
//! |---|---|
//! | `named_windows` | References to named windows are ignored |
//! | `ranges` | `RANGE` frames with unitless offsets or unsupported types |

pub mod named_windows;
pub mod ranges;
