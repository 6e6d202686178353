//! The last pass over the part of a plan that runs on this node.
//!
//! It runs after the values of the slots are bound, and its result serves one execution. No other
//! pass, no cache and no other node therefore has to know its operators.

use datafusion::common::Result;

use super::run_join::join_by_runs;
use super::scan_filters::push_into_scan;
use super::substitute::Plan;
use super::time_sort::sort_by_time;
use crate::options::Optimizations;
use crate::planning::local_operators::rewrite_local_operators;

/// Moves filters into their scans, lets joins work by runs, and sorts by time in one step.
pub(crate) fn optimize_local_plan(plan: Plan, optimizations: Optimizations) -> Result<Plan> {
    let filters_in_scans = optimizations.enables("scan_filters");
    let joins_by_runs = optimizations.enables("run_joins");
    let sorts_by_time = optimizations.enables("time_sorts");
    rewrite_local_operators(plan, |operator| {
        let mut replacement = joins_by_runs.then(|| join_by_runs(&operator)).flatten();
        if replacement.is_none() && filters_in_scans {
            replacement = push_into_scan(&operator)?;
        }
        if replacement.is_none() && sorts_by_time {
            replacement = sort_by_time(&operator)?;
        }
        Ok(replacement.unwrap_or(operator))
    })
}
