//! Limits on the target type of `arrow_cast` and `arrow_try_cast`.
//!
//! The type is given as a string, so it bypasses the checks on SQL types. Parsing it recurses once
//! per nesting level, and a fixed-size value takes its full size even when NULL. Types that not
//! every operator supports are rejected too.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::{Result, ScalarValue, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::simplify::{ExprSimplifyResult, SimplifyContext};
use datafusion::logical_expr::{
    ColumnarValue, Documentation, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF,
    ScalarUDFImpl, Signature,
};

/// Maximum nesting depth of a type.
pub const MAX_TYPE_DEPTH: usize = 50;
/// Maximum number of opening parentheses in a type. A quoted field name can hide their depth.
const MAX_PARENTHESES: usize = 500;
/// Maximum size of a fixed-size value, which is allocated for every row of a batch.
const MAX_FIXED_BYTES: usize = 16 << 10;

/// Replaces DataFusion's cast functions with checked versions.
pub(crate) fn register(session: &mut SessionState) {
    for name in ["arrow_cast", "arrow_try_cast"] {
        let inner = session
            .udf(name)
            .expect("built-in function should be registered");
        session
            .register_udf(Arc::new(ScalarUDF::new_from_impl(LimitedCastUdf { inner })))
            .expect("registering a function cannot fail");
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct LimitedCastUdf {
    inner: Arc<ScalarUDF>,
}

impl ScalarUDFImpl for LimitedCastUdf {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn signature(&self) -> &Signature {
        self.inner.signature()
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        self.inner.return_type(arg_types)
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        validate_type(args.scalar_arguments.get(1).copied().flatten())?;
        self.inner.return_field_from_args(args)
    }

    fn simplify(&self, args: Vec<Expr>, info: &SimplifyContext) -> Result<ExprSimplifyResult> {
        // `return_field_from_args` may not have been called, or its error may have been ignored.
        validate_type(args.get(1).and_then(Expr::as_literal))?;
        self.inner.simplify(args, info)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        self.inner.invoke_with_args(args)
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.inner.documentation()
    }
}

/// Rejects a type string that is too deeply nested, too wide or unsupported. Invalid strings are
/// left to the wrapped function.
fn validate_type(text: Option<&ScalarValue>) -> Result<()> {
    let Some(text) = text.and_then(ScalarValue::try_as_str).flatten() else {
        return Ok(());
    };
    match parse_type(text)? {
        Some(ref data_type) if let Some(unsupported) = find_unsupported_type(data_type) => {
            plan_err!(
                "cast to {unsupported} is not supported; use a scalar type, a list, a struct or \
                 a dictionary of Utf8"
            )
        }
        Some(data_type) if fixed_bytes(&data_type) > MAX_FIXED_BYTES => {
            plan_err!(
                "type {data_type} is too large: each value takes more than {MAX_FIXED_BYTES} bytes"
            )
        }
        _ => Ok(()),
    }
}

/// Parses the name of an Arrow type. Returns `None` if it is invalid, and fails if it is too deep.
pub(crate) fn parse_type(text: &str) -> Result<Option<DataType>> {
    if nesting_depth(text) > MAX_TYPE_DEPTH || text.matches('(').count() > MAX_PARENTHESES {
        return plan_err!("cast target type is nested too deeply, the limit is {MAX_TYPE_DEPTH}");
    }
    Ok(text.parse().ok())
}

/// Returns a component of the type that Arrow can parse but not always construct, or that an output
/// format cannot write.
fn find_unsupported_type(data_type: &DataType) -> Option<&DataType> {
    use DataType as T;
    match data_type {
        T::FixedSizeBinary(..=0) | T::FixedSizeList(_, ..=0) => Some(data_type),
        T::Decimal32(_, ..0)
        | T::Decimal64(_, ..0)
        | T::Decimal128(_, ..0)
        | T::Decimal256(_, ..0) => Some(data_type),
        T::List(field) | T::LargeList(field) | T::FixedSizeList(field, _) => {
            find_unsupported_type(field.data_type())
        }
        T::Struct(fields) => fields
            .iter()
            .find_map(|field| find_unsupported_type(field.data_type())),
        T::Dictionary(key, value)
            if key.is_dictionary_key_type() && matches!(**value, T::Utf8 | T::LargeUtf8) =>
        {
            None
        }
        T::Dictionary(..)
        | T::Map(..)
        | T::Union(..)
        | T::RunEndEncoded(..)
        | T::ListView(_)
        | T::LargeListView(_) => Some(data_type),
        _ => None,
    }
}

/// Returns the maximum nesting depth of parentheses.
fn nesting_depth(text: &str) -> usize {
    let depths = text.chars().scan(0_usize, |open, c| {
        match c {
            '(' => *open += 1,
            ')' => *open = open.saturating_sub(1),
            _ => {}
        }
        Some(*open)
    });
    depths.max().unwrap_or(0)
}

/// Returns the number of bytes that each value of the type takes regardless of its content.
fn fixed_bytes(data_type: &DataType) -> usize {
    match data_type {
        DataType::FixedSizeBinary(bytes) => *bytes as usize,
        DataType::FixedSizeList(field, length) => fixed_bytes(field.data_type())
            .max(1)
            .saturating_mul(*length as usize),
        DataType::Struct(fields) => fields.iter().fold(0, |sum, field| {
            sum.saturating_add(fixed_bytes(field.data_type()))
        }),
        // A NULL list has no elements, but assume one.
        DataType::List(field) | DataType::LargeList(field) => fixed_bytes(field.data_type()),
        data_type => data_type.primitive_width().unwrap_or(size_of::<u128>()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computes_fixed_size_and_nesting_depth() {
        for (text, bytes) in [
            ("FixedSizeBinary(16)", 16),
            ("FixedSizeList(2147483647 x Int64)", 8 * 2_147_483_647),
            ("List(FixedSizeList(3 x FixedSizeBinary(5)))", 15),
            ("Int64", 8),
        ] {
            assert_eq!(fixed_bytes(&text.parse().unwrap()), bytes, "{text}");
        }
        assert_eq!(nesting_depth("Struct(\"a\": List(Int64), \"b\": Int8)"), 2);
    }
}
