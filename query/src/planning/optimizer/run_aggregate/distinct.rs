//! Removes repeated values from the input of a `DISTINCT` call before its accumulator hashes them.

use datafusion::arrow::array::{Array, ArrayRef, BooleanArray, UInt32Array};
use datafusion::common::Result;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use sql::runs::Runs;

use super::classes::Classes;
use super::row_numbers::RowNumbers;

/// Returns whether repeated rows are known not to affect `call`. Some other functions accept
/// `DISTINCT` and ignore it.
pub(super) fn ignores_repeats(call: &AggregateFunctionExpr) -> bool {
    let name = call.fun().name();
    call.is_distinct() && matches!(name, "count" | "sum" | "avg" | "array_agg" | "string_agg")
}

/// Returns the rows that pass `filter`, and their runs, without most of those that repeat the group
/// and the `arguments` of an earlier one. The arguments may be encoded. No run may be empty.
pub(super) fn distinct_rows(
    arguments: &[ArrayRef],
    filter: Option<&BooleanArray>,
    runs: &Runs,
) -> Result<(UInt32Array, Runs)> {
    let starts = runs.ranges().map(|rows| rows.start as u32);
    let bounds: Vec<u32> = starts.chain([runs.rows() as u32]).collect();
    let groups: Vec<u32> = runs.groups().iter().map(|group| *group as u32).collect();

    let mut classes = Classes::of_keys(Some(bounds.clone()), groups.iter().copied());
    let mask = filter.map(|filter| Array::slice(filter, 0, filter.len()));
    for column in arguments.iter().chain(&mask) {
        classes = classes.intersect(&Classes::of_column(column)?);
    }

    let passes = |row: &u32| {
        filter.is_none_or(|filter| filter.is_valid(*row as usize) && filter.value(*row as usize))
    };
    let rows = classes.first_rows.values().iter().copied().filter(passes);
    let rows = UInt32Array::from(rows.collect::<Vec<u32>>());
    let groups = RowNumbers::new(Some(bounds), groups).at(rows.values());
    let runs = RowNumbers::new(None, groups).into_runs(runs.total_groups());
    Ok((rows, runs))
}
