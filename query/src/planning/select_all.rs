//! Plans a statement of the form `SELECT * FROM table …` without its select list.
//!
//! DataFusion's SQL planner compares the name of each selected column with those of all earlier ones,
//! and formats both each time (datafusion-sql 55.3, `push_projection_dedupl`). It therefore receives
//! only the sort keys, and the projection of its plan is then replaced.

use std::sync::Arc;

use datafusion::logical_expr::{LogicalPlan, Projection, Statement as PlanStatement};
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{
    self, GroupByExpr, OrderByKind, Query, Select, SelectItem, SetExpr, TableFactor,
    WildcardAdditionalOptions,
};

/// Replaces the `*` of such a statement with its sort keys. Returns whether it is one.
pub(crate) fn remove_wildcard(statement: &mut Statement) -> bool {
    let Statement::Statement(statement) = statement else {
        return false;
    };
    let statement = match &mut **statement {
        ast::Statement::Prepare { statement, .. } => &mut **statement,
        statement => statement,
    };
    if let ast::Statement::Query(query) = statement
        && query.pipe_operators.is_empty()
        && let Some(keys) = sort_columns(query)
        && let SetExpr::Select(select) = &mut *query.body
        && selects_whole_rows(select)
    {
        select.projection = keys;
        return true;
    }
    false
}

/// Returns the sort keys of `query`, if all are names.
fn sort_columns(query: &Query) -> Option<Vec<SelectItem>> {
    let keys: &[ast::OrderByExpr] = match query.order_by.as_ref().map(|order| &order.kind) {
        None => &[],
        Some(OrderByKind::Expressions(keys)) => keys,
        Some(OrderByKind::All(_)) => return None,
    };
    let to_item = |key: &ast::OrderByExpr| match &key.expr {
        name @ (ast::Expr::Identifier(_) | ast::Expr::CompoundIdentifier(_)) => {
            Some(SelectItem::UnnamedExpr(name.clone()))
        }
        _ => None,
    };
    keys.iter().map(to_item).collect()
}

/// Returns whether `select` is `SELECT * FROM table [WHERE …]`. The table may be a view or a function.
fn selects_whole_rows(select: &Select) -> bool {
    let is_plain_wildcard = matches!(&select.projection[..], [SelectItem::Wildcard(options)]
        if *options == WildcardAdditionalOptions::default());
    let has_one_table = matches!(&select.from[..], [table]
        if table.joins.is_empty() && matches!(table.relation, TableFactor::Table { .. }));
    is_plain_wildcard
        && has_one_table
        && matches!(&select.group_by, GroupByExpr::Expressions(keys, _) if keys.is_empty())
        && select.distinct.is_none()
        && select.into.is_none()
        && select.having.is_none()
        && select.qualify.is_none()
        && select.distribute_by.is_empty()
}

/// Turns the plan of a statement after [`remove_wildcard`] into that of the original. Returns whether
/// it could. It cannot if a sort key was not a column, as in `ORDER BY current_date`.
pub(crate) fn restore_wildcard(plan: &mut LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Statement(PlanStatement::Prepare(prepare)) => {
            restore_wildcard(Arc::make_mut(&mut prepare.input))
        }
        LogicalPlan::Limit(limit) => restore_wildcard(Arc::make_mut(&mut limit.input)),
        LogicalPlan::Sort(sort) => restore_wildcard(Arc::make_mut(&mut sort.input)),
        LogicalPlan::Projection(projection) if can_widen(projection) => {
            let rows = projection.input.clone();
            let schema = rows.schema().clone();
            *projection = Projection::new_from_schema(rows, schema);
            true
        }
        _ => false,
    }
}

/// Returns whether `projection` selects columns directly from the filtered table, and whether `*`
/// would select all of them. It omits one of each pair that `USING` joins.
fn can_widen(projection: &Projection) -> bool {
    let rows = &*projection.input;
    let is_table = matches!(
        rows,
        LogicalPlan::TableScan(_) | LogicalPlan::SubqueryAlias(_) | LogicalPlan::Filter(_)
    );
    is_table
        && projection.expr.iter().all(|key| key.try_as_col().is_some())
        && rows.using_columns().is_ok_and(|pairs| pairs.is_empty())
}
