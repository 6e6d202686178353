//! The table function `device_state(TABLE [, tag …] [, none])`: the last value of each field, per device.
//!
//! It is a shorthand for the following query, which `optimizer::last_value` answers from the latest
//! rows. The filter is on the calls, so that a device whose clock has always been wrong is listed.
//!
//! ```sql
//! SELECT max(time) FILTER (WHERE time <= now() + INTERVAL '24 hours') AS time, device_id,
//!        last(soc, time) FILTER (WHERE time <= now() + INTERVAL '24 hours') AS soc, …
//! FROM car WHERE device_id IS NOT NULL GROUP BY device_id
//! ```
//!
//! Optimizing takes quadratic time in the number of calls. For a wide table, they are therefore added
//! only once the statement's plan shows which fields it uses (`used_fields`). Those that it only
//! returns bypass the optimizer (`planning::wide_plans`).

mod calls;
mod used_fields;

use std::sync::Arc;

use datafusion::catalog::view::ViewTable;
use datafusion::catalog::{TableFunctionArgs, TableFunctionImpl, TableProvider};
use datafusion::common::{Column, DFSchema, Result, ScalarValue, TableReference, plan_err};
use datafusion::datasource::provider_as_source;
use datafusion::logical_expr::utils::exprlist_to_fields;
use datafusion::logical_expr::{
    Aggregate, Expr, ExprFunctionExt, LogicalPlan, LogicalPlanBuilder, Projection, ident, lit,
};
use model::schema::{TIME_COLUMN, sql_name};
use model::text::quote_literal;
use model::time::{DAY, MINUTE};
use model::view::bucket_last;
use model::{DatabaseSchema, TableSchema};

pub(crate) use self::calls::{StateCall, find_state_calls};
use self::used_fields::UnexpandedState;
pub(crate) use self::used_fields::expand_device_states;
use super::materialized_view::merge::aggregate_call;
use crate::runtime::context::QueryContext;
use crate::scan::latest::resolve_table;
use crate::scan::table_provider::{ScanKind, ShardedTable};

const USAGE: &str = "device_state() expects a table name and optionally tags, as in \
                     device_state(car) or device_state(freezer, sensor)";

/// The last argument that says that the series of each group are one sensor. It changes no result,
/// but an alert may need it. A tag of this name takes precedence.
pub(crate) const ONE_SENSOR: &str = "none";

/// Maximum number of fields that are expanded without regard to their use.
const MAX_EXPANDED_FIELDS: usize = 32;

/// The `device_state` table function.
#[derive(Debug)]
pub(crate) struct DeviceStateFunction;

impl TableFunctionImpl for DeviceStateFunction {
    fn call_with_args(&self, args: TableFunctionArgs<'_, '_>) -> Result<Arc<dyn TableProvider>> {
        let names: Option<Vec<&Column>> = args.exprs().iter().map(Expr::try_as_col).collect();
        let Some([name, tags @ ..]) = names.as_deref() else {
            return plan_err!("{USAGE}");
        };
        let query_ctx = QueryContext::from_config(args.session().config())?;
        let (database, table) = resolve_table(&query_ctx, args.session(), name)?;
        let keys = group_keys(database, table, tags)?;

        let state = DeviceState {
            keys: keys.into_iter().map(str::to_owned).collect(),
            time_limit: latest_plausible_time(&query_ctx),
            rows: ShardedTable::new(database.clone(), table.clone(), ScanKind::All)
                .with_exact_filters(query_ctx.optimizations),
        };
        Ok(if table.fields().count() > MAX_EXPANDED_FIELDS {
            Arc::new(UnexpandedState::new(state)?)
        } else {
            Arc::new(ViewTable::new(state.plan(&|_| true)?, None))
        })
    }
}

/// One call of the function.
#[derive(Debug)]
struct DeviceState {
    rows: ShardedTable,
    /// The names of the device tag and of the other tags to group by.
    keys: Vec<String>,
    /// See [`latest_plausible_time`].
    time_limit: Expr,
}

impl DeviceState {
    /// Returns the query, with only those fields whose name `is_used`.
    fn plan(&self, is_used: &dyn Fn(&str) -> bool) -> Result<LogicalPlan> {
        let (database, table, _) = self.rows.parts();
        let source = provider_as_source(Arc::new(self.rows.clone()));
        let reference = TableReference::partial(database.name.clone(), table.name.clone());
        let rows = LogicalPlanBuilder::scan(reference.clone(), source, None)?
            .filter(ident(&self.keys[0]).is_not_null())?
            .build()?;

        let column = |name: &str| Expr::Column(Column::new(Some(reference.clone()), name));
        let is_plausible = column(TIME_COLUMN).lt_eq(self.time_limit.clone());
        let without_wrong_clocks = |call: Expr| call.filter(is_plausible.clone()).build();
        let time = aggregate_call("max", vec![column(TIME_COLUMN)])?;
        let mut calls = vec![without_wrong_clocks(time)?.alias(TIME_COLUMN)];
        let keys = Vec::from_iter(self.keys.iter().map(|key| column(key)));

        // DataFusion would derive the schemas by searching the table's columns for each call.
        let mut fields = exprlist_to_fields(keys.iter().chain(&calls), &rows)?;
        for field in rows.schema().fields() {
            let name = field.name();
            if table.column(name).is_some_and(|c| !c.is_tag()) && is_used(name) {
                let last = aggregate_call("last", vec![column(name), column(TIME_COLUMN)])?;
                calls.push(without_wrong_clocks(last)?.alias(name));
                fields.push((None, field.clone()));
            }
        }
        let metadata = rows.schema().metadata().clone();
        let schema = Arc::new(DFSchema::new_with_metadata(
            fields.clone(),
            metadata.clone(),
        )?);
        let groups = Aggregate::try_new_with_schema(Arc::new(rows), keys, calls, schema)?;

        // The time comes first, as in the table.
        let mut order = Vec::from_iter(0..fields.len());
        order[..=self.keys.len()].rotate_right(1);
        fields[..=self.keys.len()].rotate_right(1);
        let dependencies = groups.schema.functional_dependencies();
        let dependencies = dependencies.project_functional_dependencies(&order, order.len());
        let schema = DFSchema::new_with_metadata(fields, metadata)?
            .with_functional_dependencies(dependencies)?;
        Ok(LogicalPlan::Projection(Projection::new_from_schema(
            Arc::new(LogicalPlan::Aggregate(groups)),
            Arc::new(schema),
        )))
    }
}

/// Returns the device tag of `table`, followed by the other `tags`.
fn group_keys<'a>(
    database: &DatabaseSchema,
    table: &'a TableSchema,
    tags: &[&Column],
) -> Result<Vec<&'a str>> {
    let name = sql_name(&table.name);
    if table.is_attribute_table {
        return plan_err!(
            "device_state() requires a table with a history, but {name} is an attribute table: \
             select from it directly"
        );
    }
    let Some(device_tag) = table.device_column() else {
        return plan_err!(
            "device_state() requires a device tag, and table {name} has none: {}",
            naming_advice(database, table)
        );
    };

    let mut keys = vec![&*device_tag.name];
    for (position, tag) in tags.iter().enumerate() {
        match table.column(&tag.name) {
            _ if tag.relation.is_some() => return plan_err!("{USAGE}"),
            Some(column) if keys.contains(&&*column.name) => {}
            Some(column) if column.is_tag() => keys.push(&column.name),
            _ if position + 1 == tags.len() && tag.name.eq_ignore_ascii_case(ONE_SENSOR) => {}
            _ => {
                return plan_err!(
                    "device_state() groups by tags, and table {name} has no tag '{}': its tags \
                     are {}",
                    tag.name,
                    tag_list(table)
                );
            }
        }
    }
    Ok(keys)
}

/// Returns the statement that gives a device tag to `table`, which has none, and the candidates.
pub(crate) fn naming_advice(database: &DatabaseSchema, table: &TableSchema) -> String {
    let tags = table.tags();
    let tag = match tags[..] {
        [] => return "it has no tags, so write its rows with one that names the device".to_owned(),
        [only] => &only.name,
        _ => "TAG",
    };
    let statement = if table.awaits_device_tag() {
        format!("ALTER DATABASE {}", sql_name(&database.name))
    } else {
        format!("ALTER TABLE {}", sql_name(&table.name))
    };

    let advice = format!("run {statement} SET device_tag = {}", quote_literal(tag));
    match tags.len() {
        1 => advice,
        _ => format!("{advice}, where TAG is one of {}", tag_list(table)),
    }
}

fn tag_list(table: &TableSchema) -> String {
    let names: Vec<&str> = table.tags().iter().map(|tag| &*tag.name).collect();
    names.join(", ")
}

/// Returns the time beyond which a row comes from a wrong clock: a day after the end of the current
/// minute. A device that sends its local time as UTC is up to 14 hours ahead.
///
/// The time is rounded so that the plan can be cached for the rest of that minute.
pub(crate) fn latest_plausible_time(query_ctx: &QueryContext) -> Expr {
    let end = bucket_last(query_ctx.now.0, MINUTE);
    query_ctx.plan_validity.lock().expire_at(end);
    let limit = end.saturating_add(DAY);
    lit(ScalarValue::TimestampNanosecond(Some(limit), None))
}
