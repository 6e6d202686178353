//! Workarounds for orderings that DataFusion 55.2 wrongly infers, loses or fails on. For example:
//!
//! `SELECT x FROM (VALUES (3), (2)) t(x) WHERE x / 2 = 1 ORDER BY x`
//!
//! Stock DataFusion returns 3, 2.
//!
//! | Module | Problem |
//! |---|---|
//! | `ordering_barrier`, `merge_keys`, `invalid_orderings` | Inferred orderings that do not hold |
//! | `ranks` | The same for ranking functions, whose results are also unsigned |
//! | `duplicate_keys` | Duplicate or irrelevant sort keys in aggregates |
//! | `offset_sort` | `OFFSET` in a subquery skips the wrong rows |
//! | `computed_keys` | Sorting by a comparison of computed values fails |

pub(crate) mod computed_keys;
pub(crate) mod duplicate_keys;
pub(crate) mod invalid_orderings;
pub(crate) mod merge_keys;
pub(crate) mod offset_sort;
pub(crate) mod ordering_barrier;
pub(crate) mod ranks;
