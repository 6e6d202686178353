//! The queries that a token without `read` may run: PostgreSQL's catalog queries, and the statements
//! with which drivers start or test a connection.
//!
//! The syntax tree is checked first, because planning already evaluates the arguments of table
//! functions. The plan is checked too, because only there are names resolved and CTEs expanded.

use std::collections::HashMap;
use std::ops::ControlFlow;

use cluster::Permission;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, Function, FunctionArguments, Query, SetExpr, TableFactor, Visitor,
};
use sql::walk::{WalkPlan, WalkSyntax};

use super::QueryExecution;
use crate::Result;
use crate::catalog::compat;
use crate::catalog::parser::{SqlText, sql_statement};
use crate::catalog::postgres::PG_CATALOG;
use crate::catalog::postgres::rewrite::reads_catalog;
use crate::options::Dialect;
use crate::runtime::context::QueryContext;

/// Maximum length of a catalog query in bytes. A list of table names can make it long.
const MAX_CATALOG_QUERY_BYTES: usize = 64 << 10;
/// Maximum length of a query without tables, in bytes.
const MAX_STARTUP_QUERY_BYTES: usize = 2 << 10;
/// Maximum number of times that a plan scans one catalog relation.
const MAX_SCANS_PER_RELATION: usize = 4;
/// Functions that generate data or compute for long, which no catalog query needs.
const GENERATING_FUNCTIONS: [&str; 6] = [
    "forecast",
    "levenshtein",
    "lpad",
    "repeat",
    "rpad",
    "unnest",
];

impl QueryExecution {
    /// Checks that the client may run the query `text`.
    pub(crate) fn authorize_query(
        &self,
        query_ctx: &QueryContext,
        text: &SqlText<'_>,
    ) -> Result<()> {
        let access = &self.options.access;
        let Err(forbidden) = access.check(Permission::Read, Some(&self.database)) else {
            return Ok(());
        };
        if self.options.dialect == Dialect::Postgres
            && access.allows(Permission::Write, Some(&self.database))
            && is_driver_query(text, query_ctx)?
        {
            Ok(())
        } else {
            Err(forbidden.into())
        }
    }

    /// Rejects a plan that reads or generates rows, unless the client may read. PostgreSQL's catalog
    /// and the rows of `VALUES` are exempt. A scoped token may not see plans, which count all rows.
    pub(super) fn authorize_plan(&self, plan: &LogicalPlan) -> Result<()> {
        let access = &self.options.access;
        if matches!(plan, LogicalPlan::Explain(_) | LogicalPlan::Analyze(_)) {
            access.check_unscoped("run EXPLAIN")?;
        }

        let Err(forbidden) = access.check(Permission::Read, Some(&self.database)) else {
            return Ok(());
        };

        let has_catalog = self.options.dialect == Dialect::Postgres;
        let mut scans: HashMap<String, usize> = HashMap::new();
        let mut needs_read = false;
        let mut has_values = false;
        let mut has_join = false;
        plan.apply_with_subqueries_dyn(|node| {
            match node {
                LogicalPlan::TableScan(scan) => {
                    let count = scans.entry(scan.table_name.table().to_owned()).or_default();
                    *count += 1;
                    needs_read |= !has_catalog
                        || scan.table_name.schema() != Some(PG_CATALOG)
                        || *count > MAX_SCANS_PER_RELATION;
                }
                LogicalPlan::RecursiveQuery(_) | LogicalPlan::Unnest(_) => needs_read = true,
                LogicalPlan::Values(_) => has_values = true,
                LogicalPlan::Join(_) => has_join = true,
                _ => {}
            }
            Ok(TreeNodeRecursion::Continue)
        })?;

        if needs_read || (has_values && has_join) {
            Err(forbidden.into())
        } else {
            Ok(())
        }
    }
}

/// Returns whether a query in PostgreSQL's dialect has the form of one that drivers send.
fn is_driver_query(text: &SqlText<'_>, query_ctx: &QueryContext) -> Result<bool> {
    let is_catalog_query = reads_catalog(&text.tokens);
    let max_bytes = if is_catalog_query {
        MAX_CATALOG_QUERY_BYTES
    } else {
        MAX_STARTUP_QUERY_BYTES
    };
    if text.sql.len() > max_bytes {
        return Ok(false);
    }

    let mut statement = text.parse(&query_ctx.catalog, &query_ctx.database, Dialect::Postgres)?;
    let Some(ast) = sql_statement(&mut statement) else {
        return Ok(false);
    };

    // This replaces session functions with constants, and removes queries on empty relations.
    compat::rewrite_statement(Dialect::Postgres, ast, &text.tokens, query_ctx)?;
    let mut finder = ComputationFinder { is_catalog_query };
    Ok(ast.visit_dyn(&mut finder).is_continue())
}

/// Breaks at the first part of a statement that drivers do not use.
struct ComputationFinder {
    is_catalog_query: bool,
}

impl Visitor for ComputationFinder {
    type Break = ();

    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
        let is_recursive = query.with.as_ref().is_some_and(|with| with.recursive);
        let is_select = matches!(*query.body, SetExpr::Select(_));
        allow_if(!is_recursive && (self.is_catalog_query || is_select))
    }

    fn pre_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<()> {
        let is_relation = matches!(
            table,
            TableFactor::Table { args: None, .. }
                | TableFactor::Derived { .. }
                | TableFactor::NestedJoin { .. }
        );
        allow_if(self.is_catalog_query && is_relation)
    }

    fn pre_visit_expr(&mut self, expr: &Expr) -> ControlFlow<()> {
        use BinaryOperator::{PGRegexIMatch, PGRegexMatch, PGRegexNotIMatch, PGRegexNotMatch};

        allow_if(match expr {
            Expr::Function(call) if self.is_catalog_query => !is_generating(call),
            Expr::Function(call) => !has_arguments(call),
            Expr::Like { .. }
            | Expr::ILike { .. }
            | Expr::BinaryOp {
                op: PGRegexMatch | PGRegexIMatch | PGRegexNotMatch | PGRegexNotIMatch,
                ..
            } => self.is_catalog_query,
            _ => true,
        })
    }
}

fn allow_if(is_allowed: bool) -> ControlFlow<()> {
    if is_allowed {
        ControlFlow::Continue(())
    } else {
        ControlFlow::Break(())
    }
}

fn is_generating(call: &Function) -> bool {
    let name = call.name.0.last().and_then(|name| name.as_ident());
    name.is_some_and(|name| GENERATING_FUNCTIONS.contains(&&*name.value.to_ascii_lowercase()))
}

fn has_arguments(call: &Function) -> bool {
    match &call.args {
        FunctionArguments::None => false,
        FunctionArguments::Subquery(_) => true,
        FunctionArguments::List(list) => !list.args.is_empty(),
    }
}
