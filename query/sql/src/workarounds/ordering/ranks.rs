//! Ranking window functions that return signed integers and declare no output ordering.
//!
//! In DataFusion 55.2 `row_number`, `rank`, `dense_rank` and `ntile` are unsigned. Subtracting two
//! ranks can then overflow, and mixing one with a signed integer yields a decimal:
//!
//! ```sql
//! SELECT (row_number() OVER () - 1) / 10 FROM generate_series(1, 2)
//! -- correct: 0; 0
//! -- stock: 0.0000; 0.1000
//! ```
//!
//! DataFusion also declares each partition ordered by the rank, in addition to the window's
//! ordering. It assumes that both still hold after merging by one of them, which no merge can
//! guarantee (see `merge_keys`).
//!
//! A further case:
//!
//! ```sql
//! -- The ordering by rank after a merge.
//! SELECT n FROM (SELECT value, row_number() OVER (ORDER BY value) AS n FROM range(2)
//! UNION ALL SELECT value, row_number() OVER (ORDER BY value) FROM range(5, 7)
//! ORDER BY value LIMIT 9) ORDER BY n
//! -- correct: 1; 1; 2; 2
//! -- stock: 1; 2; 1; 2
//! ```

use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{PartitionEvaluatorArgs, WindowUDFFieldArgs};
use datafusion::logical_expr::{
    Documentation, LimitEffect, PartitionEvaluator, Signature, WindowUDF, WindowUDFImpl,
};
use datafusion::physical_plan::PhysicalExpr;

/// Replaces DataFusion's ranking functions.
pub(crate) fn register(session: &mut SessionState) {
    for name in ["row_number", "rank", "dense_rank", "percent_rank", "ntile"] {
        let inner = session
            .udwf(name)
            .expect("built-in function should be registered");
        session
            .register_udwf(Arc::new(WindowUDF::new_from_impl(RankingUdwf(inner))))
            .expect("registering a function cannot fail");
    }
}

/// Wraps a ranking function to omit `sort_options` and return a signed integer.
#[derive(Debug, PartialEq, Eq, Hash)]
struct RankingUdwf(Arc<WindowUDF>);

impl WindowUDFImpl for RankingUdwf {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn partition_evaluator(
        &self,
        args: PartitionEvaluatorArgs,
    ) -> Result<Box<dyn PartitionEvaluator>> {
        Ok(Box::new(SignedEvaluator(
            self.0.inner().partition_evaluator(args)?,
        )))
    }

    fn field(&self, args: WindowUDFFieldArgs) -> Result<FieldRef> {
        let field = self.0.inner().field(args)?;
        Ok(Arc::new(
            field
                .as_ref()
                .clone()
                .with_data_type(signed_type(field.data_type()).clone()),
        ))
    }

    fn limit_effect(&self, args: &[Arc<dyn PhysicalExpr>]) -> LimitEffect {
        self.0.inner().limit_effect(args)
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.0.inner().documentation()
    }
}

fn signed_type(data_type: &DataType) -> &DataType {
    if *data_type == DataType::UInt64 {
        &DataType::Int64
    } else {
        data_type
    }
}

fn cast_to_signed(numbers: &ArrayRef) -> Result<ArrayRef> {
    Ok(cast(numbers, signed_type(numbers.data_type()))?)
}

#[derive(Debug)]
struct SignedEvaluator(Box<dyn PartitionEvaluator>);

impl PartitionEvaluator for SignedEvaluator {
    fn evaluate(&mut self, values: &[ArrayRef], range: &Range<usize>) -> Result<ScalarValue> {
        Ok(match self.0.evaluate(values, range)? {
            ScalarValue::UInt64(number) => ScalarValue::Int64(number.map(u64::cast_signed)),
            other => other,
        })
    }

    fn evaluate_all(&mut self, values: &[ArrayRef], rows: usize) -> Result<ArrayRef> {
        cast_to_signed(&self.0.evaluate_all(values, rows)?)
    }

    fn evaluate_all_with_rank(&self, rows: usize, peers: &[Range<usize>]) -> Result<ArrayRef> {
        cast_to_signed(&self.0.evaluate_all_with_rank(rows, peers)?)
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
