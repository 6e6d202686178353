//! Correct `DISTINCT` handling for `bit_xor`, `array_agg` and `string_agg`.
//!
//! DataFusion 55.2 has two code paths for each of them, and one path mishandles `DISTINCT`
//! (datafusion-functions-aggregate):
//!
//! - The groups accumulator of `bit_xor` ignores `DISTINCT`.
//! - To avoid a sort, `array_agg` and `string_agg` may request the reverse order and then reverse
//!   the list. With `DISTINCT` the list is not reversed.
//!
//! ```sql
//! SELECT bit_xor(DISTINCT x), count(x) FROM (VALUES (1, 5), (1, 5)) t(g, x) GROUP BY g
//! -- correct: 5, 2
//! -- stock: error: column types must match schema types
//! ```
//!
//! A further case:
//!
//! ```sql
//! -- The list is not reversed.
//! SELECT array_agg(DISTINCT x ORDER BY x DESC)
//! FROM (SELECT * FROM (VALUES (1), (2)) t(x) ORDER BY x LIMIT 9)
//! -- correct: [2, 1]
//! -- stock: [1, 2]
//! ```

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::Result;
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Documentation, GroupsAccumulator, ReversedUDAF,
    Signature,
};
use datafusion::physical_expr::PhysicalSortExpr;

use super::ordered_array_agg::{OrderedList, OrderedLists};

/// Replaces DataFusion's versions of these aggregates.
pub(crate) fn register(session: &mut SessionState) {
    for name in ["bit_xor", "array_agg", "string_agg"] {
        let inner = session
            .udaf(name)
            .expect("built-in function should be registered");
        session
            .register_udaf(wrap_udaf(inner))
            .expect("registering a function cannot fail");
    }
}

fn wrap_udaf(inner: Arc<AggregateUDF>) -> Arc<AggregateUDF> {
    Arc::new(AggregateUDF::new_from_impl(DistinctAwareUdaf(inner)))
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct DistinctAwareUdaf(Arc<AggregateUDF>);

impl DistinctAwareUdaf {
    fn returns_list(&self) -> bool {
        self.0.name() != "bit_xor"
    }

    fn ordered_lists(&self, args: &AccumulatorArgs<'_>) -> Result<Option<OrderedLists>> {
        Ok(OrderedLists::new(args)?.filter(|_| self.returns_list()))
    }
}

impl AggregateUDFImpl for DistinctAwareUdaf {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        self.0.inner().return_type(arg_types)
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        self.0.inner().state_fields(args)
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        if let Some(lists) = self.ordered_lists(&args)? {
            return Ok(Box::new(OrderedList::new(lists)));
        }
        if !(args.is_distinct && args.is_reversed) {
            return self.0.inner().accumulator(args);
        }
        // The distinct accumulator sorts its values at the end, so the input order does not matter.
        let requested_order: Vec<PhysicalSortExpr> = args
            .order_bys
            .iter()
            .map(PhysicalSortExpr::reverse)
            .collect();
        self.0.inner().accumulator(AccumulatorArgs {
            order_bys: &requested_order,
            is_reversed: false,
            ..args
        })
    }

    fn groups_accumulator_supported(&self, args: AccumulatorArgs<'_>) -> bool {
        matches!(self.ordered_lists(&args), Ok(Some(_)))
            || (!args.is_distinct && self.0.inner().groups_accumulator_supported(args))
    }

    fn create_groups_accumulator(
        &self,
        args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn GroupsAccumulator>> {
        match self.ordered_lists(&args)? {
            Some(lists) => Ok(Box::new(lists)),
            None => self.0.inner().create_groups_accumulator(args),
        }
    }

    /// Each accumulator of a list sorts its values itself.
    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        if self.returns_list() {
            AggregateOrderSensitivity::Beneficial
        } else {
            self.0.inner().order_sensitivity()
        }
    }

    fn with_beneficial_ordering(
        self: Arc<Self>,
        _is_ordered: bool,
    ) -> Result<Option<Arc<dyn AggregateUDFImpl>>> {
        Ok(Some(self))
    }

    fn reverse_expr(&self) -> ReversedUDAF {
        match self.0.inner().reverse_expr() {
            ReversedUDAF::Reversed(inner) => ReversedUDAF::Reversed(wrap_udaf(inner)),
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
