//! Window functions and their frames.
//!
//! | file | what is corrected |
//! |---|---|
//! | `named_windows` | what a window adds to one with a name, which it reads over |
//! | `ranges`, `null_keys` | `RANGE` by a number without a unit, over what it cannot count with, or where the order is NULL |
//! | `moving` | what has left a frame and still counts; functions that it does not have for a frame that moves |
//! | `other_rows` | `lead` and `lag` with `IGNORE NULLS` |
//! | `window_limits` | rows that a `LIMIT` would keep from a window |

pub(crate) mod moving;
pub(crate) mod named_windows;
pub(super) mod null_keys;
pub(super) mod other_rows;
pub(super) mod ranges;
pub(super) mod window_limits;
