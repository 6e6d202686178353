//! The logical plan node that divides steps, and its conversion to a [`BucketStepsExec`].

use std::cmp::Ordering;
use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field};
use datafusion::common::{Column, DFSchema, DFSchemaRef, Result};
use datafusion::logical_expr::{Expr, LogicalPlan, UserDefinedLogicalNodeCore};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::ExecutionPlan;

use super::boundaries::BucketColumn;
use super::divide::{Division, SummaryColumn};
use super::exec::BucketStepsExec;
use super::keys::time_schema;
use crate::arrays::sort_keys::SortKeyEncoding;
use crate::functions::time_series::Statistic;

/// A `GROUP BY` key that depends only on the time.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct BucketKey {
    pub(super) column: Column,
    /// The key as an expression over [`time_schema`].
    pub(super) function: Expr,
}

/// The keys of an aggregate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Grouping {
    pub(super) series: Vec<Column>,
    pub(super) buckets: Vec<BucketKey>,
}

/// A column that holds summaries in the input, and a statistic in the output.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Call {
    pub(super) column: Column,
    pub(super) statistic: Statistic,
    pub(super) encoding: SortKeyEncoding,
}

/// Replaces the summaries of buckets with their statistics.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct BucketSteps {
    input: LogicalPlan,
    grouping: Grouping,
    calls: Vec<Call>,
    schema: DFSchemaRef,
}

impl BucketSteps {
    pub(super) fn try_new(
        input: LogicalPlan,
        grouping: Grouping,
        calls: Vec<Call>,
    ) -> Result<BucketSteps> {
        let mut fields: Vec<_> = input
            .schema()
            .iter()
            .map(|(table, field)| (table.cloned(), field.clone()))
            .collect();
        for call in &calls {
            let index = input.schema().index_of_column(&call.column)?;
            fields[index].1 = Arc::new(Field::new(&call.column.name, DataType::Float64, true));
        }

        let schema = DFSchema::new_with_metadata(fields, input.schema().metadata().clone())?;
        Ok(BucketSteps {
            input,
            grouping,
            calls,
            schema: Arc::new(schema),
        })
    }
}

impl PartialOrd for BucketSteps {
    fn partial_cmp(&self, other: &BucketSteps) -> Option<Ordering> {
        (self == other).then_some(Ordering::Equal)
    }
}

impl UserDefinedLogicalNodeCore for BucketSteps {
    fn name(&self) -> &str {
        "BucketSteps"
    }

    fn inputs(&self) -> Vec<&LogicalPlan> {
        vec![&self.input]
    }

    fn schema(&self) -> &DFSchemaRef {
        &self.schema
    }

    fn expressions(&self) -> Vec<Expr> {
        Vec::new()
    }

    /// Lets only conditions that select whole series pass.
    fn prevent_predicate_push_down_columns(&self) -> HashSet<String> {
        self.schema
            .columns()
            .into_iter()
            .filter(|column| !self.grouping.series.contains(column))
            .map(|column| column.name)
            .collect()
    }

    fn fmt_for_explain(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let series = self
            .grouping
            .series
            .iter()
            .map(Column::flat_name)
            .collect::<Vec<_>>()
            .join(", ");
        let buckets: Vec<String> = self
            .grouping
            .buckets
            .iter()
            .map(|key| key.column.flat_name())
            .collect();
        let buckets = buckets.join(", ");
        write!(f, "BucketSteps: series=[{series}], buckets=[{buckets}]")
    }

    fn with_exprs_and_inputs(
        &self,
        _exprs: Vec<Expr>,
        mut inputs: Vec<LogicalPlan>,
    ) -> Result<BucketSteps> {
        let input = inputs.swap_remove(0);
        BucketSteps::try_new(input, self.grouping.clone(), self.calls.clone())
    }
}

impl BucketSteps {
    /// Creates the operator. `plan_expr` creates a physical expression.
    pub(crate) fn plan(
        &self,
        input: &Arc<dyn ExecutionPlan>,
        plan_expr: impl Fn(&Expr, &DFSchema) -> Result<Arc<dyn PhysicalExpr>>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let index_of = |column: &Column| self.input.schema().index_of_column(column);

        let time_schema = DFSchema::try_from(time_schema())?;
        let mut buckets = Vec::new();
        for BucketKey { column, function } in &self.grouping.buckets {
            buckets.push(BucketColumn {
                index: index_of(column)?,
                function: plan_expr(function, &time_schema)?,
            });
        }

        let mut summaries = Vec::new();
        for call in &self.calls {
            summaries.push(SummaryColumn {
                index: index_of(&call.column)?,
                statistic: call.statistic,
                encoding: call.encoding,
            });
        }

        let series = self.grouping.series.iter().map(index_of);
        let division = Division {
            series: series.collect::<Result<_>>()?,
            buckets,
            summaries,
        };
        let exec = BucketStepsExec::new(input.clone(), Arc::new(division));
        Ok(Arc::new(exec))
    }
}
