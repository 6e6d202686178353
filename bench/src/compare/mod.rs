//! Comparisons of several servers under the same load.

mod builds;

pub(crate) use builds::compare;
