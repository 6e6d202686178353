//! Rows are not taken to be in the order of their `row_number` or `rank`.
//!
//! They are, in each partition, beside the order of the window. DataFusion takes both to hold behind a merge by one of them, and no merge
//! can make that true (see `finer_merges`).
//!
//! These numbers, and those of `ntile`, have a sign here. DataFusion's have none: one less another would be an error, and
//! `(row_number() OVER (…) - 1) / 10` a decimal with places.

use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{PartitionEvaluatorArgs, WindowUDFFieldArgs};
use datafusion::logical_expr::{Documentation, LimitEffect, PartitionEvaluator, Signature, WindowUDF, WindowUDFImpl};
use datafusion::physical_plan::PhysicalExpr;

/// Takes the place of DataFusion's functions in a session.
pub(crate) fn register(session: &mut SessionState) {
    for name in ["row_number", "rank", "dense_rank", "percent_rank", "ntile"] {
        let inner = session.udwf(name).expect("DataFusion has this function");
        session.register_udwf(Arc::new(WindowUDF::new_from_impl(Unordered(inner)))).expect("a session takes functions");
    }
}

/// The same function without `sort_options`, and with a sign.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Unordered(Arc<WindowUDF>);

impl WindowUDFImpl for Unordered {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn partition_evaluator(&self, args: PartitionEvaluatorArgs) -> Result<Box<dyn PartitionEvaluator>> {
        Ok(Box::new(Signed(self.0.inner().partition_evaluator(args)?)))
    }

    fn field(&self, args: WindowUDFFieldArgs) -> Result<FieldRef> {
        let field = self.0.inner().field(args)?;
        Ok(Arc::new(field.as_ref().clone().with_data_type(signed(field.data_type()).clone())))
    }

    fn limit_effect(&self, args: &[Arc<dyn PhysicalExpr>]) -> LimitEffect {
        self.0.inner().limit_effect(args)
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.0.inner().documentation()
    }
}

fn signed(kind: &DataType) -> &DataType {
    if *kind == DataType::UInt64 { &DataType::Int64 } else { kind }
}

fn with_sign(numbers: &ArrayRef) -> Result<ArrayRef> {
    Ok(cast(numbers, signed(numbers.data_type()))?)
}

#[derive(Debug)]
struct Signed(Box<dyn PartitionEvaluator>);

impl PartitionEvaluator for Signed {
    fn evaluate(&mut self, values: &[ArrayRef], range: &Range<usize>) -> Result<ScalarValue> {
        Ok(match self.0.evaluate(values, range)? {
            ScalarValue::UInt64(number) => ScalarValue::Int64(number.map(u64::cast_signed)),
            other => other,
        })
    }

    fn evaluate_all(&mut self, values: &[ArrayRef], rows: usize) -> Result<ArrayRef> {
        with_sign(&self.0.evaluate_all(values, rows)?)
    }

    fn evaluate_all_with_rank(&self, rows: usize, peers: &[Range<usize>]) -> Result<ArrayRef> {
        with_sign(&self.0.evaluate_all_with_rank(rows, peers)?)
    }

    fn is_causal(&self) -> bool {
        self.0.is_causal()
    }

    fn supports_bounded_execution(&self) -> bool {
        self.0.supports_bounded_execution()
    }

    fn include_rank(&self) -> bool {
        self.0.include_rank()
    }
}
