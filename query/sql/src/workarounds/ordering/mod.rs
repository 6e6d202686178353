//! Workarounds for orderings that DataFusion 55.2 wrongly infers, loses or fails on.
//!
//! | Module | Problem |
//! |---|---|
//! | `ordering_barrier`, `merge_keys`, `invalid_orderings` | Inferred orderings that do not hold |
//! | `ranks` | Ranks are unsigned |
//! | `duplicate_keys` | Duplicate or irrelevant sort keys in aggregates |
//! | `offset_sort` | `OFFSET` in a subquery skips the wrong rows |
//! | `computed_keys` | Sorting by a comparison of computed values fails |

pub mod computed_keys;
pub mod duplicate_keys;
pub mod invalid_orderings;
pub mod merge_keys;
pub mod offset_sort;
pub mod ordering_barrier;
pub(crate) mod ranks;
