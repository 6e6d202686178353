//! Rows are not taken to be in the order of their `row_number` or `rank`.
//!
//! They are, in each partition, beside the order of the window. DataFusion takes both to hold behind a merge by one of them, and no merge
//! can make that true (see `finer_merges`).

use std::sync::Arc;

use datafusion::arrow::datatypes::FieldRef;
use datafusion::common::Result;
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{PartitionEvaluatorArgs, WindowUDFFieldArgs};
use datafusion::logical_expr::{Documentation, LimitEffect, PartitionEvaluator, Signature, WindowUDF, WindowUDFImpl};
use datafusion::physical_plan::PhysicalExpr;

/// Takes the place of DataFusion's functions in a session.
pub(crate) fn register(session: &mut SessionState) {
    for name in ["row_number", "rank", "dense_rank", "percent_rank"] {
        let inner = session.udwf(name).expect("DataFusion has this function");
        session.register_udwf(Arc::new(WindowUDF::new_from_impl(Unordered(inner)))).expect("a session takes functions");
    }
}

/// The same function without `sort_options`.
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
        self.0.inner().partition_evaluator(args)
    }

    fn field(&self, args: WindowUDFFieldArgs) -> Result<FieldRef> {
        self.0.inner().field(args)
    }

    fn limit_effect(&self, args: &[Arc<dyn PhysicalExpr>]) -> LimitEffect {
        self.0.inner().limit_effect(args)
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.0.inner().documentation()
    }
}
