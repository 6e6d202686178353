//! `system.devices`: every device of the database, when it was first and last seen, and how many rows it has over all
//! tables. It reads them all: on large databases filter by `device_id`, which then reads that device's shard only.

use std::sync::Arc;

use async_trait::async_trait;
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef, TimeUnit};
use datafusion::catalog::view::ViewTable;
use datafusion::catalog::{MemTable, Session, TableProvider};
use datafusion::common::{Column, Result, plan_err};
use datafusion::datasource::provider_as_source;
use datafusion::functions_aggregate::expr_fn::{count, max, min, sum};
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder, TableType, Union, lit};
use datafusion::physical_plan::ExecutionPlan;
use model::schema::TIME_COLUMN;

use crate::scope::Scope;
use crate::table::{Table, Which};

/// Each takes a few steps of the plan, whose number is bounded.
const MAX_TABLES: usize = 1_200;

/// The tables' devices, put together.
pub(crate) fn view(scope: &Scope) -> Result<Arc<dyn TableProvider>> {
    let Some(database) = scope.catalog.database(&scope.database) else { return empty() };
    if database.tables.len() > MAX_TABLES {
        return Ok(Arc::new(TooMany { tables: database.tables.len() }));
    }
    let named = |name: &str| Expr::Column(Column::new_unqualified(name));
    let mut all = Vec::new();
    for (i, table) in database.tables.values().enumerate() {
        if !table.column(&database.routing_tag).is_some_and(|c| matches!(c.kind, model::ColumnKind::Tag { .. })) {
            continue;
        }
        let source = provider_as_source(Arc::new(Table::new(database.clone(), table.clone(), Which::Every)));
        // Each table is counted by itself, in the order in which its rows lie, before they are put together.
        let one = LogicalPlanBuilder::scan(format!("t{i}"), source, None)?
            .aggregate(
                vec![named(&database.routing_tag).alias("device_id")],
                vec![min(named(TIME_COLUMN)).alias("first_seen"), max(named(TIME_COLUMN)).alias("last_seen"), count(lit(1)).alias("rows")],
            )?
            .project(["device_id", "first_seen", "last_seen", "rows"].map(named))?;
        all.push(Arc::new(one.build()?));
    }
    let all = match &all[..] {
        [] => return empty(),
        [one] => LogicalPlanBuilder::from(one.clone()),
        _ => LogicalPlanBuilder::from(LogicalPlan::Union(Union::try_new(all)?)),
    };
    let plan = all
        .filter(named("device_id").is_not_null())?
        .aggregate(
            vec![named("device_id")],
            vec![
                min(named("first_seen")).alias("first_seen"),
                max(named("last_seen")).alias("last_seen"),
                sum(named("rows")).alias("rows"),
            ],
        )?
        .build()?;
    Ok(Arc::new(ViewTable::new(plan, None)))
}

fn columns() -> SchemaRef {
    let time = DataType::Timestamp(TimeUnit::Nanosecond, None);
    Arc::new(Schema::new(vec![
        Field::new("device_id", DataType::Utf8View, true),
        Field::new("first_seen", time.clone(), true),
        Field::new("last_seen", time, true),
        Field::new("rows", DataType::Int64, true),
    ]))
}

fn empty() -> Result<Arc<dyn TableProvider>> {
    Ok(Arc::new(MemTable::try_new(columns(), vec![vec![]])?))
}

/// The devices of a database with too many tables: they can be described, not read.
#[derive(Debug)]
struct TooMany {
    tables: usize,
}

#[async_trait]
impl TableProvider for TooMany {
    fn schema(&self) -> SchemaRef {
        columns()
    }

    fn table_type(&self) -> TableType {
        TableType::View
    }

    async fn scan(
        &self,
        _session: &dyn Session,
        _projection: Option<&Vec<usize>>,
        _filters: &[Expr],
        _limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let count = self.tables;
        plan_err!("system.devices counts over all tables of a database, {MAX_TABLES} at most, and this one has {count}: ask its tables")
    }
}
