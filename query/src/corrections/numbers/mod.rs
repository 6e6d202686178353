//! Integers that wrap, and floats that lose digits or have two forms of one value.
//!
//! | file | what is corrected |
//! |---|---|
//! | `whole_numbers` | `+`, `-` and `*` of integers |
//! | `floats`, `decimals` | `FLOAT`, which it gives 32 bits; floats beside decimals |
//! | `one_nan`, `zeros` | NaN and 0 with a sign |
//! | `logarithms` | the last digit of `log` |

pub(super) mod decimals;
pub(crate) mod floats;
pub(super) mod logarithms;
pub(super) mod one_nan;
pub(super) mod whole_numbers;
pub(super) mod zeros;
