//! Window functions that give the value of another row: they can be stopped, whatever they copy.
//!
//! `lead` and `lag` with `IGNORE NULLS` get all rows of a partition at once. DataFusion can also do with the few rows between; it then loses values where the next ones are NULL (`WindowShiftEvaluator::evaluate`).

use std::sync::Arc;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::Result;
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{ExpressionArgs, PartitionEvaluatorArgs, WindowUDFFieldArgs};
use datafusion::logical_expr::{Documentation, PartitionEvaluator, ReversedUDWF, Signature, WindowUDF, WindowUDFImpl};
use datafusion::physical_plan::PhysicalExpr;

use crate::stop::stoppable_values;

/// Takes the place of DataFusion's functions in a session.
pub(crate) fn register(session: &mut SessionState) {
    for name in ["lead", "lag", "first_value", "last_value", "nth_value"] {
        let inner = session.udwf(name).expect("DataFusion has this function");
        session.register_udwf(Arc::new(WindowUDF::new_from_impl(OfOtherRow(inner)))).expect("a session takes functions");
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct OfOtherRow(Arc<WindowUDF>);

impl WindowUDFImpl for OfOtherRow {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn expressions(&self, args: ExpressionArgs) -> Vec<Arc<dyn PhysicalExpr>> {
        self.0.inner().expressions(args)
    }

    fn partition_evaluator(&self, args: PartitionEvaluatorArgs) -> Result<Box<dyn PartitionEvaluator>> {
        let skips = args.ignore_nulls() && matches!(self.name(), "lead" | "lag");
        let inner = self.0.inner().partition_evaluator(args)?;
        Ok(if skips { Box::new(AtOnce(inner)) } else { stoppable_values(inner) })
    }

    fn field(&self, args: WindowUDFFieldArgs) -> Result<FieldRef> {
        self.0.inner().field(args)
    }

    fn coerce_types(&self, given: &[DataType]) -> Result<Vec<DataType>> {
        self.0.inner().coerce_types(given)
    }

    fn reverse_expr(&self) -> ReversedUDWF {
        match self.0.inner().reverse_expr() {
            ReversedUDWF::Reversed(inner) => ReversedUDWF::Reversed(Arc::new(WindowUDF::new_from_impl(OfOtherRow(inner)))),
            other => other,
        }
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.0.inner().documentation()
    }
}

#[derive(Debug)]
struct AtOnce(Box<dyn PartitionEvaluator>);

impl PartitionEvaluator for AtOnce {
    fn evaluate_all(&mut self, values: &[ArrayRef], rows: usize) -> Result<ArrayRef> {
        self.0.evaluate_all(values, rows)
    }

    fn supports_bounded_execution(&self) -> bool {
        false
    }
}
