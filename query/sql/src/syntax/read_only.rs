//! Read-only check for logical plans. Every node type that is not on the allowlist is rejected.
//!
//! This blocks everything that writes, changes settings or accesses the server's files (`COPY`,
//! `CREATE EXTERNAL TABLE`, `INSERT`, `SET`, `PREPARE`), including inside `EXPLAIN`. Tables cannot
//! be named by path either, because URL tables are disabled and no object store is registered.
//! `INSERT` plans only the query of its statement, so the check applies there too.

use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::logical_expr::LogicalPlan;

use crate::Result;
use crate::error::Error;
use crate::walk::WalkPlan;

/// Rejects a plan that contains a node outside the allowlist.
pub fn ensure_read_only(plan: &LogicalPlan) -> Result<()> {
    let mut rejected = None;
    plan.apply_with_subqueries_dyn(|node| {
        let statement_kind = match node {
            LogicalPlan::Projection(_)
            | LogicalPlan::Filter(_)
            | LogicalPlan::Window(_)
            | LogicalPlan::Aggregate(_)
            | LogicalPlan::Sort(_)
            | LogicalPlan::Join(_)
            | LogicalPlan::Repartition(_)
            | LogicalPlan::Union(_)
            | LogicalPlan::TableScan(_)
            | LogicalPlan::EmptyRelation(_)
            | LogicalPlan::Subquery(_)
            | LogicalPlan::SubqueryAlias(_)
            | LogicalPlan::Limit(_)
            | LogicalPlan::Values(_)
            | LogicalPlan::Explain(_)
            | LogicalPlan::Analyze(_)
            | LogicalPlan::Distinct(_)
            | LogicalPlan::DescribeTable(_)
            | LogicalPlan::Unnest(_)
            | LogicalPlan::RecursiveQuery(_) => return Ok(TreeNodeRecursion::Continue),
            LogicalPlan::Statement(statement) => statement.name().to_owned(),
            LogicalPlan::Dml(dml) => dml.op.to_string(),
            LogicalPlan::Ddl(ddl) => ddl.name().to_owned(),
            LogicalPlan::Copy(_) => "COPY".to_owned(),
            LogicalPlan::Extension(extension) => extension.node.name().to_owned(),
        };
        rejected = Some(statement_kind);
        Ok(TreeNodeRecursion::Stop)
    })?;

    match rejected {
        Some(statement_kind) => Err(not_allowed_error(&statement_kind)),
        None => Ok(()),
    }
}

/// Returns the error for a statement that is not allowed.
pub fn not_allowed_error(statement_kind: &str) -> Error {
    Error::NotAllowed {
        statement: statement_kind.to_owned(),
        hint:
            "store rows with CREATE TABLE and INSERT, or send line protocol to /write; a row with \
             the same tags and time replaces the earlier values"
                .to_owned(),
    }
}
