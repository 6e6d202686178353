//! Ranking window functions that return signed integers.
//!
//! In DataFusion 55.2 `row_number`, `rank`, `dense_rank` and `ntile` are unsigned. Subtracting two
//! ranks can then overflow, and mixing one with a signed integer yields a decimal:
//!
//! ```sql
//! SELECT (row_number() OVER () - 1) / 10 FROM generate_series(1, 2)
//! -- correct: 0; 0
//! -- stock: 0.0000; 0.1000
//! ```

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::Result;
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{PartitionEvaluatorArgs, WindowUDFFieldArgs};
use datafusion::logical_expr::{
    Documentation, PartitionEvaluator, Signature, WindowUDF, WindowUDFImpl,
};

/// Replaces DataFusion's ranking functions.
pub(crate) fn register(session: &mut SessionState) {
    for name in ["row_number", "rank", "dense_rank", "ntile"] {
        let inner = session
            .udwf(name)
            .expect("built-in function should be registered");
        session
            .register_udwf(Arc::new(WindowUDF::new_from_impl(RankingUdwf(inner))))
            .expect("registering a function cannot fail");
    }
}

/// Wraps a ranking function to declare a signed result, which `crate::window` computes.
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
        self.0.inner().partition_evaluator(args)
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
