//! Finds the fields from which a state is computed, and the rows that report them
//! (docs/design/reasons.md#time-series).
//!
//! Devices may send their fields in separate rows. A row with none of the fields of a state is left
//! out, whatever value the expression has for it. A row with only some of them is an error, and so are
//! several devices in one series of `time_in_state`. Additional aggregates detect both.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{AsArray, RecordBatch};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Column, Result, plan_err};
use datafusion::functions_aggregate::bool_and_or::bool_or_udaf;
use datafusion::functions_aggregate::min_max::{max_udaf, min_udaf};
use datafusion::logical_expr::expr::{AggregateFunction, AggregateFunctionParams};
use datafusion::logical_expr::utils::{conjunction, disjunction};
use datafusion::logical_expr::{Aggregate, AggregateUDF, Expr, LogicalPlan, Projection, cast};
use model::schema::TIME_COLUMN;
use model::view::Statistic;

use super::keys::{trace, without_conversions};
use super::rewrite::PlanBucketSteps;
use crate::functions::time_series::last_udaf;
use crate::walk::WalkTree;

const PARTIAL: &str = "partial";
const MIN_DEVICE: &str = "min_device";
const MAX_DEVICE: &str = "max_device";

/// An additional aggregate that verifies the rows of a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateCheck {
    /// Whether a row has only some of the fields.
    Fields,
    /// The least or the greatest name of a device.
    Device,
}

impl StateCheck {
    /// Returns the check that `call` is, and the position of its state among the aggregate's calls.
    pub fn of(call: &Expr) -> Option<(StateCheck, usize)> {
        let Expr::Alias(alias) = call else {
            return None;
        };
        let name = alias.name.strip_prefix("alluvium.")?.strip_suffix('\t')?;
        let (check, position) = name.split_once('.')?;
        let check = match check {
            PARTIAL => StateCheck::Fields,
            MIN_DEVICE | MAX_DEVICE => StateCheck::Device,
            _ => return None,
        };
        Some((check, position.parse().ok()?))
    }
}

/// Returns the columns of the state `value`, and whether it reads each or only tests it for NULL.
pub fn state_columns(value: &Expr) -> Result<BTreeMap<Column, bool>> {
    let mut uses = Uses::default();
    uses.add_value(value, true)?;
    Ok(uses.value)
}

/// The rows that a state consists of, as expressions over the input of its aggregate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct StateRows {
    /// The position of the call in the aggregate.
    position: usize,
    /// The names of the fields, as errors show them.
    fields: String,
    has_any_field: Option<Expr>,
    lacks_a_field: Option<Expr>,
    /// The device, if it must be the same within a series and is not a key.
    device: Option<Expr>,
}

impl StateRows {
    /// Examines the call at `position`, and adds the columns that it needs to the aggregate's input.
    ///
    /// # Errors
    ///
    /// Fails if the state depends on the time.
    pub(super) fn new(
        rule: &PlanBucketSteps,
        aggregate: &mut Aggregate,
        position: usize,
        statistic: Statistic,
        call: &AggregateFunction,
    ) -> Result<StateRows> {
        let value = &call.params.args[0];
        let time = without_conversions(&call.params.args[1], aggregate.input.schema());
        if time.any_column_refs() && value.exists_dyn(|expr| Ok(expr == time))? {
            return depends_on_time();
        }

        let mut uses = Uses {
            needs_device: matches!(statistic, Statistic::TimeInState { .. }),
            ..Uses::default()
        };
        uses.time.extend(time.column_refs().into_iter().cloned());
        uses.add_value(value, true)?;
        let (input, mut fields) = expose(rule, &aggregate.input, &uses)?;
        aggregate.input = Arc::new(input);

        let device = fields.pop_if(|source| source.role == Role::Device);
        let device = device.map(|device| device.value());
        // A state such as `error IS NULL` is about the absence of a field, so every row reports it.
        if !fields.iter().any(|field| field.is_read) {
            fields.clear();
        }

        let is_required = |field: &&Source| field.role == Role::Field && fields.len() > 1;
        let required = fields.iter().filter(is_required);
        let names: Vec<String> = fields.iter().map(|f| format!("'{}'", f.name)).collect();
        Ok(StateRows {
            position,
            fields: names.join(", "),
            has_any_field: disjunction(fields.iter().map(|field| field.value().is_not_null())),
            lacks_a_field: disjunction(required.map(|field| field.value().is_null())),
            device: device
                .filter(|device| !aggregate.group_expr.contains(device))
                .map(|device| cast(device, DataType::Utf8)),
        })
    }

    /// Restricts a call to the rows that report the state and satisfy `condition`.
    pub(super) fn restrict(&self, params: &mut AggregateFunctionParams, condition: Option<&Expr>) {
        let terms = [
            params.filter.as_deref(),
            condition,
            self.has_any_field.as_ref(),
        ];
        params.filter = conjunction(terms.into_iter().flatten().cloned()).map(Box::new);
    }

    /// Returns the aggregates for [`StateRows::verify`], over the rows of a restricted call. Before
    /// the range, only the last row needs all fields.
    pub(super) fn checks(&self, params: &AggregateFunctionParams, is_look_back: bool) -> Vec<Expr> {
        let check = |name: &str, func: Arc<AggregateUDF>, args: Vec<Expr>| {
            let filter = params.filter.clone();
            let call = AggregateFunction::new_udf(func, args, false, filter, Vec::new(), None);
            Expr::AggregateFunction(call).alias(self.column_name(name))
        };

        let mut checks = Vec::new();
        if let Some(is_partial) = self.lacks_a_field.clone() {
            checks.push(if is_look_back {
                let time = params.args[1].clone();
                check(PARTIAL, last_udaf(), vec![is_partial, time])
            } else {
                check(PARTIAL, bool_or_udaf(), vec![is_partial])
            });
        }
        if let Some(device) = &self.device {
            checks.push(check(MIN_DEVICE, min_udaf(), vec![device.clone()]));
            checks.push(check(MAX_DEVICE, max_udaf(), vec![device.clone()]));
        }
        checks
    }

    /// Fails if a row had only some of the fields, or if one of the `series` has several devices.
    pub(super) fn verify(&self, input: &RecordBatch, series: &[Range<usize>]) -> Result<()> {
        let column = |name: &str| input.column_by_name(&self.column_name(name));
        if column(PARTIAL).is_some_and(|flags| flags.as_boolean().true_count() > 0) {
            return plan_err!(
                "a state is computed from the fields {}, but a row has only some of them: carry each \
                 field forward in a subquery, with last_value(x) IGNORE NULLS OVER (PARTITION BY \
                 device_id ORDER BY time) AS x, and keep the time range in the outer query",
                self.fields
            );
        }

        let (Some(min), Some(max)) = (column(MIN_DEVICE), column(MAX_DEVICE)) else {
            return Ok(());
        };
        let min = min.as_string::<i32>();
        let max = max.as_string::<i32>();
        for rows in series {
            let [min, max] = [min, max].map(|names| names.slice(rows.start, rows.len()));
            let mut devices = min.iter().chain(max.iter()).flatten();
            if let Some(first) = devices.next()
                && let Some(other) = devices.find(|device| *device != first)
            {
                return plan_err!(
                    "time_in_state has several devices in one group, such as '{first}' and \
                     '{other}', whose rows would end each other's states: group by device, and sum \
                     in an outer query"
                );
            }
        }
        Ok(())
    }

    fn column_name(&self, check: &str) -> String {
        format!("alluvium.{check}.{}\t", self.position)
    }
}

/// The columns of one node's output on which a call depends.
#[derive(Default)]
struct Uses {
    time: HashSet<Column>,
    /// The columns of the state, and whether it reads their values or only tests them for NULL.
    value: BTreeMap<Column, bool>,
    needs_device: bool,
}

impl Uses {
    fn add_value(&mut self, value: &Expr, is_read: bool) -> Result<()> {
        for column in value.column_refs() {
            self.value.entry(column.clone()).or_insert(false);
        }
        value.apply_dyn(|expr| {
            match expr {
                Expr::IsNull(_) | Expr::IsNotNull(_) => return Ok(TreeNodeRecursion::Jump),
                Expr::Column(column) if is_read => {
                    self.value.insert(column.clone(), true);
                }
                _ => {}
            }
            Ok(TreeNodeRecursion::Continue)
        })?;
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// A value that is NULL in the rows that do not report it.
    Field,
    /// A value that a window function, gap filling or `ASOF JOIN` has taken from other rows.
    Carried,
    Device,
}

/// A column that cannot be followed further down the plan.
struct Source {
    /// The name where it originates.
    name: String,
    column: Column,
    role: Role,
    is_read: bool,
}

impl Source {
    fn new(column: &Column, role: Role, is_read: bool) -> Source {
        Source {
            name: column.name.clone(),
            column: column.clone(),
            role,
            is_read,
        }
    }

    fn value(&self) -> Expr {
        Expr::Column(self.column.clone())
    }
}

/// Returns the sources of `uses`, with the device last, and `plan` with a column for each.
fn expose(
    rule: &PlanBucketSteps,
    plan: &LogicalPlan,
    uses: &Uses,
) -> Result<(LogicalPlan, Vec<Source>)> {
    let Some(side) = input_with_time(plan, uses) else {
        return Ok((plan.clone(), sources_in(rule, plan, uses)?));
    };
    let input = plan.inputs()[side];
    let definition = |column: &Column| trace(&Expr::Column(column.clone()), plan, input);

    let mut below = Uses {
        needs_device: uses.needs_device,
        ..Uses::default()
    };
    for column in &uses.time {
        if let Some(time) = definition(column)? {
            below.time.extend(time.column_refs().into_iter().cloned());
        }
    }
    let mut sources = Vec::new();
    for (column, &is_read) in &uses.value {
        // The other input of a join is constant within a series.
        if let Some(value) = definition(column)? {
            below.add_value(&value, is_read)?;
        } else if matches!(plan, LogicalPlan::Window(_)) {
            sources.push(Source::new(column, Role::Carried, is_read));
        }
    }

    let (input, mut lower) = expose(rule, input, &below)?;
    let plan = pass_through(plan, side, &input, &mut lower)?;
    sources.extend(lower);
    Ok((plan, sources))
}

/// Returns the index of the input whose rows `plan` passes on, if it can pass on further columns.
fn input_with_time(plan: &LogicalPlan, uses: &Uses) -> Option<usize> {
    match plan {
        LogicalPlan::Projection(_)
        | LogicalPlan::SubqueryAlias(_)
        | LogicalPlan::Filter(_)
        | LogicalPlan::Sort(_)
        | LogicalPlan::Window(_) => Some(0),
        LogicalPlan::Join(_) => plan.inputs().iter().position(|input| {
            let mut times = uses.time.iter();
            !uses.time.is_empty() && times.all(|time| input.schema().has_column(time))
        }),
        _ => None,
    }
}

/// Returns the sources of `uses` among the columns of `plan` itself.
fn sources_in(rule: &PlanBucketSteps, plan: &LogicalPlan, uses: &Uses) -> Result<Vec<Source>> {
    let history = match plan {
        LogicalPlan::TableScan(scan) if (rule.varies_in_series)(scan, TIME_COLUMN) => Some(scan),
        _ => None,
    };

    let mut sources = Vec::new();
    for (column, &is_read) in &uses.value {
        if let Some(scan) = history {
            if !(rule.varies_in_series)(scan, &column.name) {
                continue;
            }
            if column.name == TIME_COLUMN && uses.time.contains(column) {
                return depends_on_time();
            }
        }
        let is_carried = matches!(plan, LogicalPlan::Extension(_))
            && !matches!(plan.inputs()[..], [left, _] if left.schema().has_column(column));
        let role = if is_carried {
            Role::Carried
        } else {
            Role::Field
        };
        sources.push(Source::new(column, role, is_read));
    }

    if let Some(scan) = history.filter(|_| uses.needs_device)
        && let Some(tag) = (rule.device_tag)(scan)
        && let Some(column) = plan.schema().columns().iter().find(|c| c.name == tag)
    {
        sources.push(Source::new(column, Role::Device, false));
    }
    Ok(sources)
}

/// Returns `plan` with `input` at index `side`, and moves `sources` from that input to its output.
fn pass_through(
    plan: &LogicalPlan,
    side: usize,
    input: &LogicalPlan,
    sources: &mut [Source],
) -> Result<LogicalPlan> {
    if let LogicalPlan::Projection(projection) = plan {
        let mut values = projection.expr.clone();
        let mut columns = plan.schema().columns();
        for source in sources {
            let value = source.value();
            if let Some(position) = values.iter().position(|other| *other == value) {
                source.column = columns[position].clone();
            } else {
                source.column =
                    Column::new_unqualified(format!("alluvium.input.{}\t", values.len()));
                values.push(value.alias(&source.column.name));
                columns.push(source.column.clone());
            }
        }
        return Projection::try_new(values, Arc::new(input.clone())).map(LogicalPlan::Projection);
    }

    let mut indexes = 0..;
    let plan = plan.clone().map_children_dyn(|child| {
        Ok(if indexes.next() == Some(side) {
            Transformed::yes(input.clone())
        } else {
            Transformed::no(child)
        })
    })?;
    let plan = plan.data.recompute_schema()?;
    if matches!(plan, LogicalPlan::SubqueryAlias(_)) {
        for source in sources {
            let index = input.schema().index_of_column(&source.column)?;
            source.column = plan.schema().qualified_field(index).into();
        }
    }
    Ok(plan)
}

fn depends_on_time<T>() -> Result<T> {
    plan_err!(
        "a state cannot depend on the time, because it changes only at rows: compute it without the \
         time per time_bucket_gapfill('1h', time) in a subquery, and select or group the buckets in \
         an outer query"
    )
}
