//! The check that restarts a query on the rows, if an expression of the view that answers it has
//! failed for one of them.

use datafusion::common::Result;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::ColumnarValue;

use crate::error::Error;
use crate::functions::identity::IdentityFunction;

/// The name of the function that returns a view's state of failures, and fails with
/// [`Error::OverlappingSeries`] unless that is NULL.
pub const CHECK_FAILURES: &str = "alluvium.check_failures";

pub(super) fn register(session: &mut SessionState) {
    CheckFailures.register(session);
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct CheckFailures;

impl IdentityFunction for CheckFailures {
    const NAME: &str = CHECK_FAILURES;

    fn inspect(&self, failures: &ColumnarValue, rows: usize) -> Result<()> {
        if failures.to_array(rows)?.logical_null_count() < rows {
            return Err(Error::OverlappingSeries.into_datafusion());
        }
        Ok(())
    }
}
