//! Aggregates that DataFusion has in two ways, of which one is wrong with `DISTINCT` (datafusion-functions-aggregate 55.2).
//!
//! | function | what went wrong |
//! |---|---|
//! | `bit_xor` | for many groups at once it reads over `DISTINCT` |
//! | `array_agg`, `string_agg` | to save a sort it asks for the other order and turns the list round; with `DISTINCT` it forgets to |

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::Result;
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{Accumulator, AggregateUDF, AggregateUDFImpl, Documentation, GroupsAccumulator, ReversedUDAF, Signature};
use datafusion::physical_expr::PhysicalSortExpr;

use super::ordered_lists;

/// Takes the place of DataFusion's functions in a session.
pub(crate) fn register(session: &mut SessionState) {
    for name in ["bit_xor", "array_agg", "string_agg"] {
        let inner = session.udaf(name).expect("DataFusion has this function");
        session.register_udaf(corrected(inner)).expect("a session takes functions");
    }
}

fn corrected(inner: Arc<AggregateUDF>) -> Arc<AggregateUDF> {
    Arc::new(AggregateUDF::new_from_impl(Corrected(inner)))
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Corrected(Arc<AggregateUDF>);

impl AggregateUDFImpl for Corrected {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        self.0.inner().return_type(given)
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        self.0.inner().state_fields(args)
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        if self.name() == "array_agg"
            && let Some(list) = ordered_lists::accumulator(&args)?
        {
            return Ok(list);
        }
        if !(args.is_distinct && args.is_reversed) {
            return self.0.inner().accumulator(args);
        }
        // It sorts what it has at the end, in whatever order that came.
        let as_asked: Vec<PhysicalSortExpr> = args.order_bys.iter().map(PhysicalSortExpr::reverse).collect();
        self.0.inner().accumulator(AccumulatorArgs { order_bys: &as_asked, is_reversed: false, ..args })
    }

    fn groups_accumulator_supported(&self, args: AccumulatorArgs<'_>) -> bool {
        !args.is_distinct && self.0.inner().groups_accumulator_supported(args)
    }

    fn create_groups_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn GroupsAccumulator>> {
        self.0.inner().create_groups_accumulator(args)
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        self.0.inner().order_sensitivity()
    }

    fn with_beneficial_ordering(self: Arc<Self>, is_ordered: bool) -> Result<Option<Arc<dyn AggregateUDFImpl>>> {
        let inner = self.0.as_ref().clone().with_beneficial_ordering(is_ordered)?;
        Ok(inner.map(|inner| Arc::new(Corrected(Arc::new(inner))) as _))
    }

    fn reverse_expr(&self) -> ReversedUDAF {
        match self.0.inner().reverse_expr() {
            ReversedUDAF::Reversed(inner) => ReversedUDAF::Reversed(corrected(inner)),
            other => other,
        }
    }

    fn supports_null_handling_clause(&self) -> bool {
        self.0.inner().supports_null_handling_clause()
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.0.inner().documentation()
    }
}
