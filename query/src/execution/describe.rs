//! Describes a statement without running it: the types of its result and of its parameters.
//!
//! Planning stops after the analyzer, because the later stages evaluate subqueries and read shards.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::arrow::datatypes::{Field, FieldRef, Schema, SchemaRef};
use datafusion::common::tree_node::{TreeNode, TreeNodeRecursion};
use datafusion::execution::SendableRecordBatchStream;
use datafusion::logical_expr::{Expr, LogicalPlan};
use datafusion::physical_plan::stream::EmptyRecordBatchStream;

use super::QueryExecution;
use super::output::PlanOutput;
use crate::context::QueryContext;
use crate::sql::read_only;
use crate::{Result, limits};

/// The metadata key that marks a field of a description as a parameter. Its name is the
/// placeholder, such as `$1`.
pub(crate) const PARAMETER_KEY: &str = "alluvium.parameter";

impl QueryExecution {
    /// Returns a result without rows. Its schema has the query's columns, followed by the
    /// parameters whose types could be inferred.
    pub(super) async fn describe(
        &self,
        query_ctx: &Arc<QueryContext>,
        sql: &str,
    ) -> Result<PlanOutput> {
        let session = self.new_session(query_ctx);
        let plan = self.logical_plan(&session, sql).await?;
        limits::check_plan(&plan)?;
        read_only::ensure_read_only(&plan)?;
        let parameters = parameter_fields(&plan)?;
        // Some rules need the values of parameters. Execution reports any other failure.
        let analyzed =
            session
                .analyzer()
                .execute_and_check(plan.clone(), session.config_options(), |_, _| {});
        let plan = analyzed.unwrap_or(plan);
        let fields: Vec<FieldRef> = plan
            .schema()
            .fields()
            .iter()
            .cloned()
            .chain(parameters)
            .collect();
        Ok(without_rows(Arc::new(Schema::new(fields))))
    }
}

/// Returns an output with `schema` and no rows.
pub(super) fn without_rows(schema: SchemaRef) -> PlanOutput {
    let stream: SendableRecordBatchStream = Box::pin(EmptyRecordBatchStream::new(schema));
    stream.into()
}

fn parameter_fields(plan: &LogicalPlan) -> Result<Vec<FieldRef>> {
    let mut types = BTreeMap::new();
    plan.apply_with_subqueries(|node| {
        node.apply_expressions(|expr| {
            expr.apply(|part| {
                if let Expr::Placeholder(placeholder) = part
                    && let Some(field) = &placeholder.field
                    && !field.data_type().is_null()
                {
                    types.insert(placeholder.id.clone(), field.data_type().clone());
                }
                Ok(TreeNodeRecursion::Continue)
            })
        })
    })?;
    let fields = types.into_iter().map(|(name, data_type)| {
        let metadata = std::collections::HashMap::from([(PARAMETER_KEY.to_owned(), String::new())]);
        Arc::new(Field::new(name, data_type, true).with_metadata(metadata))
    });
    Ok(fields.collect())
}
