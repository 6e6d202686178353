//! Traces the result of a query back to the tables that it reads.

use std::any::Any;
use std::collections::BTreeSet;

use datafusion::common::Column;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::{Distinct, Expr, LogicalPlan};
use model::{DatabaseId, TableId, TableSchema};
use sql::walk::WalkPlan;

use crate::scan::table_provider::ShardedTable;

/// The tags of a table that are traced.
#[derive(Clone, Copy)]
pub(crate) enum Tags {
    All,
    Device,
    WithoutDevice,
}

impl Tags {
    fn contains(self, table: &TableSchema, column: &model::Column) -> bool {
        let is_device = || table.device_column() == Some(column);
        match self {
            Tags::All => column.is_tag(),
            Tags::Device => is_device(),
            Tags::WithoutDevice => column.is_tag() && !is_device(),
        }
    }
}

/// Applies `inspect` to the user table that `plan` scans. Returns `None` for any other node.
fn with_table<T>(plan: &LogicalPlan, inspect: impl FnOnce(&TableSchema) -> T) -> Option<T> {
    let LogicalPlan::TableScan(scan) = plan else {
        return None;
    };
    let provider = source_as_provider(&scan.source).ok()?;
    let table = (provider.as_ref() as &dyn Any).downcast_ref::<ShardedTable>()?;
    Some(inspect(table.table()))
}

/// Returns whether `plan` or one of its subqueries scans the table `id`.
pub(crate) fn reads_table(plan: &LogicalPlan, id: TableId) -> bool {
    // A scan of a materialized view also reads its source table.
    let source_id = |table: &TableSchema| {
        table
            .view_source
            .as_ref()
            .map_or(table.id, |source| source.id)
    };
    let search = plan.apply_with_subqueries_dyn(|node| {
        Ok(if with_table(node, source_id) == Some(id) {
            TreeNodeRecursion::Stop
        } else {
            TreeNodeRecursion::Continue
        })
    });
    !matches!(search, Ok(TreeNodeRecursion::Continue))
}

/// Returns the databases whose tables `plan` and its subqueries scan.
pub(super) fn read_databases(plan: &LogicalPlan) -> crate::Result<BTreeSet<DatabaseId>> {
    let mut databases = BTreeSet::new();
    plan.apply_with_subqueries_dyn(|node| {
        databases.extend(with_table(node, |table| table.database));
        Ok(TreeNodeRecursion::Continue)
    })?;
    Ok(databases)
}

/// Returns for each column of `plan` whether it is a tag or is computed from tags alone. The result
/// of an aggregate or a window function is not.
pub(super) fn tag_columns(plan: &LogicalPlan) -> Vec<bool> {
    trace_tags(plan, Tags::All, computed_from)
}

/// Returns the columns from which `expr` is computed within one row. An aggregate has none.
pub(crate) fn computed_from(expr: &Expr) -> Vec<&Column> {
    match expr {
        Expr::Alias(alias) => computed_from(&alias.expr),
        Expr::AggregateFunction(_) => Vec::new(),
        _ => expr.column_refs().into_iter().collect(),
    }
}

/// Returns for each column of `plan` whether it comes only from these `tags`. An expression is
/// followed to its `sources`, unless it has none.
pub(crate) fn trace_tags(
    plan: &LogicalPlan,
    tags: Tags,
    sources: fn(&Expr) -> Vec<&Column>,
) -> Vec<bool> {
    let columns = plan.schema().columns();
    let scanned: Option<Vec<bool>> = with_table(plan, |table| {
        let stored = columns.iter().map(|column| table.column(&column.name));
        stored
            .map(|column| column.is_some_and(|column| tags.contains(table, column)))
            .collect()
    });
    if let Some(flags) = scanned {
        return flags;
    }

    let inputs: Vec<(&LogicalPlan, Vec<bool>)> = plan
        .inputs()
        .into_iter()
        .map(|input| (input, trace_tags(input, tags, sources)))
        .collect();
    let is_tag = |column: &Column| {
        inputs.iter().any(|(input, flags)| {
            let index = input.schema().maybe_index_of_column(column);
            index.is_some_and(|index| flags[index])
        })
    };

    let computed: Vec<&Expr> = match plan {
        LogicalPlan::Projection(projection) => projection.expr.iter().collect(),
        LogicalPlan::Distinct(Distinct::On(distinct)) => distinct.select_expr.iter().collect(),
        // The keys of a grouping set are matched by name instead.
        LogicalPlan::Aggregate(aggregate)
            if !matches!(aggregate.group_expr[..], [Expr::GroupingSet(_)]) =>
        {
            aggregate
                .group_expr
                .iter()
                .chain(&aggregate.aggr_expr)
                .collect()
        }
        _ => Vec::new(),
    };

    let is_positional = matches!(plan, LogicalPlan::SubqueryAlias(_) | LogicalPlan::Union(_));
    let flags = columns.iter().enumerate().map(|(index, column)| {
        if is_positional {
            return inputs
                .iter()
                .any(|(_, flags)| flags.get(index) == Some(&true));
        }
        match computed.get(index).copied().map(sources) {
            Some(sources) => !sources.is_empty() && sources.into_iter().all(is_tag),
            None => is_tag(column),
        }
    });
    flags.collect()
}
