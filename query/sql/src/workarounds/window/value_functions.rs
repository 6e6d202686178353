//! Wraps the window functions that return a value from another row, to fix `IGNORE NULLS` and to
//! make them cancellable while they copy large values.
//!
//! The streaming evaluation of `lead` and `lag` with `IGNORE NULLS` in DataFusion 55.2 loses values
//! when the following rows are NULL (`WindowShiftEvaluator::evaluate`):
//!
//! ```sql
//! -- https://github.com/apache/datafusion/issues/25471
//! SELECT lead(nullif(value % 3, 0), 2) IGNORE NULLS OVER (ORDER BY value) FROM range(8)
//! -- correct: 2; 1; 2; 2; 1; NULL; NULL; NULL
//! -- stock: 2; 1; 2; 2; NULL; NULL; NULL; NULL
//! ```
//!
//! Here these calls are evaluated over the whole partition.

use std::sync::Arc;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::Result;
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{
    ExpressionArgs, PartitionEvaluatorArgs, WindowUDFFieldArgs,
};
use datafusion::logical_expr::{
    Documentation, PartitionEvaluator, ReversedUDWF, Signature, WindowUDF, WindowUDFImpl,
};
use datafusion::physical_plan::PhysicalExpr;

use crate::functions::cancellable_window::cancellable_evaluator;

/// Replaces DataFusion's versions of these window functions.
pub(crate) fn register(session: &mut SessionState) {
    for name in ["lead", "lag", "first_value", "last_value", "nth_value"] {
        let inner = session
            .udwf(name)
            .expect("built-in function should be registered");
        session
            .register_udwf(Arc::new(WindowUDF::new_from_impl(ValueFunctionUdwf(inner))))
            .expect("registering a function cannot fail");
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct ValueFunctionUdwf(Arc<WindowUDF>);

impl WindowUDFImpl for ValueFunctionUdwf {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn expressions(&self, args: ExpressionArgs) -> Vec<Arc<dyn PhysicalExpr>> {
        self.0.inner().expressions(args)
    }

    fn partition_evaluator(
        &self,
        args: PartitionEvaluatorArgs,
    ) -> Result<Box<dyn PartitionEvaluator>> {
        let skips_nulls = args.ignore_nulls() && matches!(self.name(), "lead" | "lag");
        let inner = self.0.inner().partition_evaluator(args)?;
        Ok(if skips_nulls {
            Box::new(WholePartitionEvaluator(inner))
        } else {
            cancellable_evaluator(inner)
        })
    }

    fn field(&self, args: WindowUDFFieldArgs) -> Result<FieldRef> {
        self.0.inner().field(args)
    }

    fn coerce_types(&self, arg_types: &[DataType]) -> Result<Vec<DataType>> {
        self.0.inner().coerce_types(arg_types)
    }

    fn reverse_expr(&self) -> ReversedUDWF {
        match self.0.inner().reverse_expr() {
            ReversedUDWF::Reversed(inner) => {
                ReversedUDWF::Reversed(Arc::new(WindowUDF::new_from_impl(ValueFunctionUdwf(inner))))
            }
            other => other,
        }
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.0.inner().documentation()
    }
}

#[derive(Debug)]
struct WholePartitionEvaluator(Box<dyn PartitionEvaluator>);

impl PartitionEvaluator for WholePartitionEvaluator {
    fn evaluate_all(&mut self, values: &[ArrayRef], rows: usize) -> Result<ArrayRef> {
        self.0.evaluate_all(values, rows)
    }

    fn supports_bounded_execution(&self) -> bool {
        false
    }
}
