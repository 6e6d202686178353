//! `system.alerts`: a view of the pending and firing instances in the history of each database, and
//! of the alerts whose last run failed.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster::ListedTask;
use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::catalog::view::ViewTable;
use datafusion::catalog::{MemTable, TableProvider};
use datafusion::common::Result;
use datafusion::datasource::provider_as_source;
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder, Union, cast, ident, lit};
use model::schema::ALERT_HISTORY_TABLE;
use model::{Catalog, DatabaseSchema};

use crate::catalog::alert::{AlertState, has_history, history_column};
use crate::scan::table_provider::{ScanKind, ShardedTable};

/// Builds the view of `alerts`. `errors` has its rows with the state `error`.
pub(super) fn view(
    catalog: &Catalog,
    alerts: &[ListedTask],
    errors: MemTable,
) -> Result<Arc<dyn TableProvider>> {
    let mut ids: BTreeMap<&str, Vec<Expr>> = BTreeMap::new();
    for alert in alerts {
        ids.entry(&alert.database)
            .or_default()
            .push(lit(alert.task.id.to_string()));
    }

    let mut inputs = Vec::new();
    for (name, ids) in ids {
        if let Some(database) = catalog
            .database(name)
            .filter(|database| has_history(database))
        {
            inputs.push(Arc::new(active_instances(database, ids)?));
        }
    }
    if inputs.is_empty() {
        return Ok(Arc::new(errors));
    }

    let errors = LogicalPlanBuilder::scan("errors", provider_as_source(Arc::new(errors)), None)?;
    inputs.push(Arc::new(errors.build()?));
    Ok(Arc::new(ViewTable::new(
        LogicalPlan::Union(Union::try_new(inputs)?),
        None,
    )))
}

/// Returns the plan for the instances of the alerts with these `ids`.
fn active_instances(database: &Arc<DatabaseSchema>, ids: Vec<Expr>) -> Result<LogicalPlan> {
    let column = |name: &str| ident(history_column(database, name));
    let text = |name: &str| cast(column(name), DataType::Utf8).alias(name);
    let states = [AlertState::Pending, AlertState::Firing].map(|state| lit(state.name()));
    let since = cast(
        column("since_us") * lit(1_000_i64),
        DataType::Timestamp(TimeUnit::Nanosecond, None),
    );

    let table = database.tables[ALERT_HISTORY_TABLE].clone();
    let latest = ShardedTable::new(database.clone(), table, ScanKind::Latest);
    LogicalPlanBuilder::scan(
        format!("history{}", database.id.0),
        provider_as_source(Arc::new(latest)),
        None,
    )?
    .filter(column("alert_id").in_list(ids, false))?
    .filter(column("state").in_list(states.into(), false))?
    .project([
        lit(&*database.name).alias("database"),
        text("name"),
        text("labels"),
        text("state"),
        since.alias("since"),
        text("device"),
        text("annotations"),
    ])?
    .build()
}
