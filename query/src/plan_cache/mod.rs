//! Plans of questions about one device, kept by their form: planning costs more than looking one device up.
//!
//! The form of a statement is its tokens without the values that tags and the time are compared with (`device_id = '…'`,
//! `time >= '…'`), so that a plan made for one device and one day serves the next: the values are put into its filter and into
//! what its scan prunes by. That is done only once it was seen to give what planning gives: when a form comes with other values,
//! it is planned once more, and the two plans must be the same. Two examples do not prove it for a third value where planning
//! decides by the value, as for `device_id = '…' AND device_id != 'p3'`; so nothing else may be said about the tag that it is
//! compared with, nor about the time in the filter, and several instants must lie between the first time and the last.
//!
//! A plan is kept only if it says the same whenever it runs: no function that reads the clock, but for `time >= now() - INTERVAL
//! '…'`, whose time is a value like others; no parameter, no system table, and only steps that forget an earlier run. It holds no
//! view: read points are taken when it runs. It is good for one catalog version and one shard map; the pruned time span and shards
//! in it depend on nothing else.
//!
//! | file | answers |
//! |---|---|
//! | `form` | the form of a statement, and its values |
//! | `repeatable` | which plans may serve again, and with which other values |
//! | `put_in` | a plan with other values |

mod form;
mod put_in;
mod repeatable;

use std::collections::HashMap;
use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::logical_expr::LogicalPlan;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_optimizer::filter_pushdown::FilterPushdown;
use datafusion::physical_plan::execution_plan::reset_plan_states;
use datafusion::physical_plan::{ExecutionPlan, displayable};
use model::Epoch;
use parking_lot::Mutex;

use crate::scope::Scope;

pub(crate) use self::form::{Form, MAX_TEXT_BYTES, Value, Values};
use self::put_in::{are_apart, with_values};
use self::repeatable::{compared_once, has_small_constants, runs_again, timeless};

/// Plans kept; beyond that all are forgotten, which costs each one planning.
const KEPT: usize = 1_024;
/// The same for the columns of all their steps, each of which takes some hundred bytes.
const KEPT_COLUMNS: usize = 128 << 10;

/// The plans.
#[derive(Default)]
pub(crate) struct PlanCache {
    plans: Mutex<HashMap<Form, Kept>>,
    options: ConfigOptions,
}

impl PlanCache {
    /// The plan of a form with these values, for one run, if it still holds.
    pub(crate) fn get(&self, scope: &Scope, form: &Form, values: &Values) -> Option<Arc<dyn ExecutionPlan>> {
        let (plan, from) = {
            let plans = self.plans.lock();
            let kept = plans.get(form).filter(|kept| kept.holds(scope))?;
            if kept.values.iter().zip(values).zip(&kept.proven).any(|((from, to), proven)| from != to && !proven) {
                return None;
            }
            (kept.plan.clone(), kept.values.clone())
        };
        let plan = if from == *values { plan } else { with_values(scope, plan, &from, values)? };
        self.anew(plan).ok()
    }

    /// The plan for one run. A sort with a limit tells the scans below it which rows it can still use; what it has told in one run would
    /// lose rows in another, so each has its own sorts, and scans that listen to them.
    fn anew(&self, plan: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
        FilterPushdown::new_post_optimization().optimize(reset_plan_states(plan)?, &self.options)
    }

    /// Keeps a plan that has yet to run, if it is one that can be run again.
    pub(crate) fn keep(&self, scope: &Scope, form: Form, values: Values, logical: &LogicalPlan, plan: &Arc<dyn ExecutionPlan>) {
        if !timeless(logical, &values) || !runs_again(plan) || !has_small_constants(plan) {
            return;
        }
        let Ok(plan) = reset_plan_states(plan.clone()) else { return };
        let columns = columns_of(&plan);
        let mut plans = self.plans.lock();
        if plans.len() >= KEPT || plans.values().map(|kept| kept.columns).sum::<usize>() >= KEPT_COLUMNS {
            plans.clear();
        }
        let proven = match plans.get(&form).filter(|kept| kept.holds(scope)) {
            // Several have planned it at once, or it is of no use to others.
            Some(kept) if kept.values == values || !are_apart(&values) => return,
            Some(kept) => kept.proven_by(scope, &values, logical, &plan),
            None => vec![false; values.len()],
        };
        plans.insert(form, Kept { plan, columns, values, proven, catalog: scope.catalog.version, shard_map: scope.map.epoch });
    }
}

struct Kept {
    /// As it was before it ran.
    plan: Arc<dyn ExecutionPlan>,
    /// Of all its steps.
    columns: usize,
    values: Values,
    /// Of each value, whether the plan of another was found to be this one with that put in.
    proven: Vec<bool>,
    catalog: u64,
    shard_map: Epoch,
}

impl Kept {
    fn holds(&self, scope: &Scope) -> bool {
        self.catalog == scope.catalog.version && self.shard_map == scope.map.epoch
    }

    /// Of each value, whether it may be another one, now that the same form was planned with these.
    fn proven_by(&self, scope: &Scope, values: &Values, logical: &LogicalPlan, plan: &Arc<dyn ExecutionPlan>) -> Vec<bool> {
        let others: Vec<bool> = self.values.iter().zip(values).map(|(from, to)| from != to).collect();
        let has_other_times = values.iter().zip(&others).any(|(value, other)| *other && value.is_time());
        let compared = values.iter().zip(&others).filter(|(value, other)| **other || (has_other_times && value.is_time()));
        let is_same = compared_once(logical, &compared.map(|(value, _)| value).collect::<Vec<_>>())
            && with_values(scope, self.plan.clone(), &self.values, values).is_some_and(|put_in| shown(&put_in) == shown(plan));
        match is_same {
            true => others.iter().zip(&self.proven).map(|(other, proven)| *other || *proven).collect(),
            false => vec![false; values.len()],
        }
    }
}

fn columns_of(plan: &Arc<dyn ExecutionPlan>) -> usize {
    plan.schema().fields().len() + plan.children().into_iter().map(columns_of).sum::<usize>()
}

fn shown(plan: &Arc<dyn ExecutionPlan>) -> String {
    displayable(plan.as_ref()).indent(true).to_string()
}
