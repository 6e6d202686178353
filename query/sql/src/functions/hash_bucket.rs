//! `hash_bucket(text, count)`: the xxh3-64 hash of the text, modulo `count`.
//!
//! `alluvium export` assigns rows to parts with it, so its results must never change.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, Int64Array};
use datafusion::arrow::datatypes::{DataType, Int64Type};
use datafusion::common::{Result, exec_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::functions::utils::make_scalar_function;
use datafusion::logical_expr::{Volatility, create_udf};
use xxhash_rust::xxh3::xxh3_64;

/// Registers `hash_bucket`.
pub(super) fn register(session: &mut SessionState) {
    let function = create_udf(
        "hash_bucket",
        vec![DataType::Utf8View, DataType::Int64],
        DataType::Int64,
        Volatility::Immutable,
        Arc::new(make_scalar_function(hash_buckets, vec![])),
    );
    session
        .register_udf(Arc::new(function))
        .expect("registering a function cannot fail");
}

fn hash_buckets(arguments: &[ArrayRef]) -> Result<ArrayRef> {
    let texts = arguments[0].as_string_view();
    let counts = arguments[1].as_primitive::<Int64Type>();
    let buckets = texts.iter().zip(counts).map(|row| match row {
        (_, Some(count @ ..=0)) => {
            exec_err!("invalid count {count} in hash_bucket: use 1 or more")
        }
        (Some(text), Some(count)) => Ok(Some((xxh3_64(text.as_bytes()) % count as u64) as i64)),
        _ => Ok(None),
    });
    Ok(Arc::new(buckets.collect::<Result<Int64Array>>()?))
}
