//! Finds the labels and the device among the columns of an alert's query.

use datafusion::common::Column;
use datafusion::logical_expr::{Expr, LogicalPlan, Volatility};
use sql::walk::WalkTree;

use super::insert::lineage::{Tags, computed_from, trace_tags};

/// The aggregates that return one of the values of their first argument.
const SELECTORS: [&str; 10] = [
    "min",
    "max",
    "first",
    "last",
    "first_value",
    "last_value",
    "arg_min",
    "arg_max",
    "mode",
    "percentile_disc",
];

/// The roles of the columns of a query.
#[derive(PartialEq, Eq)]
pub(super) struct AlertColumns {
    /// The default for `BY`.
    pub labels: Vec<String>,
    /// The column with the values of the device tag.
    pub device: Option<String>,
    /// The columns that can show an id which the device tag of the history does not have.
    pub beyond_erasure: Vec<String>,
}

impl AlertColumns {
    /// Classifies the columns of `plan`, which have these `names`.
    pub(super) fn of(plan: &LogicalPlan, names: &[String], device_tag: &str) -> AlertColumns {
        // A column of a system table has no lineage, but can still name the device.
        let traced = trace_tags(plan, Tags::Device, copied_from);
        let device_name = (!traced.contains(&true)).then_some(device_tag);
        let select = |flags: Vec<bool>| -> Vec<String> {
            let selected = names
                .iter()
                .zip(flags)
                .filter(|(name, flag)| *flag || Some(name.as_str()) == device_name);
            selected.map(|(name, _)| name.clone()).collect()
        };
        let mut devices = select(traced);
        let mut labels = select(trace_tags(plan, Tags::All, constantly_computed_from));

        if devices.iter().any(|name| labels.contains(name)) {
            // Other text that is built from the id is a message, and tells no rows apart.
            let without_id = select(trace_tags(
                plan,
                Tags::WithoutDevice,
                constantly_computed_from,
            ));
            labels.retain(|name| devices.contains(name) || without_id.contains(name));
        }

        let device = (!devices.is_empty()).then(|| devices.remove(0));
        let beyond_erasure = match device {
            Some(_) => devices,
            None => {
                let fields = plan.schema().fields().iter();
                let derived = trace_tags(plan, Tags::Device, text_sources)
                    .into_iter()
                    .zip(fields);
                // A test or a length shows no id.
                select(Vec::from_iter(derived.map(|(is_derived, field)| {
                    is_derived && (field.data_type().is_string() || field.data_type().is_nested())
                })))
            }
        };
        AlertColumns {
            labels,
            device,
            beyond_erasure,
        }
    }
}

/// Returns the columns whose values `expr` passes on unchanged.
fn copied_from(expr: &Expr) -> Vec<&Column> {
    match expr {
        Expr::Column(column) => vec![column],
        Expr::Alias(alias) => copied_from(&alias.expr),
        Expr::Cast(cast) => copied_from(&cast.expr),
        Expr::ScalarFunction(call) if call.name() == "coalesce" => {
            call.args.iter().flat_map(copied_from).collect()
        }
        Expr::AggregateFunction(call) if SELECTORS.contains(&call.func.name()) => call
            .params
            .args
            .iter()
            .take(1)
            .flat_map(copied_from)
            .collect(),
        _ => Vec::new(),
    }
}

/// Like [`computed_from`], but has no columns if `expr` can change from one run to the next.
fn constantly_computed_from(expr: &Expr) -> Vec<&Column> {
    let can_change = expr.exists_dyn(|part| {
        Ok(match part {
            Expr::ScalarFunction(call) => call.func.signature().volatility != Volatility::Immutable,
            other => matches!(other, Expr::ScalarSubquery(_)),
        })
    });
    if can_change.unwrap_or(true) {
        Vec::new()
    } else {
        computed_from(expr)
    }
}

/// Like [`computed_from`], but also follows the aggregates that list their input.
fn text_sources(expr: &Expr) -> Vec<&Column> {
    match expr {
        Expr::AggregateFunction(call) if call.func.name().ends_with("_agg") => {
            call.params.args.iter().flat_map(computed_from).collect()
        }
        _ => computed_from(expr),
    }
}
