//! The last pass over the part of a plan that runs on this node.
//!
//! It runs after the values of the slots are bound, and its result serves one execution. No other
//! pass, no cache and no other node therefore has to know its operators.

use datafusion::common::Result;

use super::run_join::join_by_runs;
use super::scan_filters::push_into_scan;
use super::substitute::Plan;
use crate::options::Optimizations;
use crate::planning::local_operators::rewrite_local_operators;

/// Moves filters into their scans, and lets joins work by runs.
pub(crate) fn optimize_local_plan(plan: Plan, optimizations: Optimizations) -> Result<Plan> {
    let filters_in_scans = optimizations.enables("scan_filters");
    let joins_by_runs = optimizations.enables("run_joins");
    rewrite_local_operators(plan, |operator| {
        let mut replacement = joins_by_runs.then(|| join_by_runs(&operator)).flatten();
        if replacement.is_none() && filters_in_scans {
            replacement = push_into_scan(&operator)?;
        }
        Ok(replacement.unwrap_or(operator))
    })
}
