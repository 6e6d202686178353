//! `arrow_cast` and `arrow_try_cast`, whose types are texts: no deeper and no wider than others, and only those that all steps know.
//!
//! Reading the text of a type recurses as deep as it is nested, and a value of fixed size takes all of that also where it is NULL.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::{Result, ScalarValue, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::simplify::{ExprSimplifyResult, SimplifyContext};
use datafusion::logical_expr::{
    ColumnarValue, Documentation, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
};

/// Types within each other.
pub(crate) const MAX_DEPTH: usize = 50;
/// Bytes of a value of fixed size: it stands in each row of a batch.
const MAX_FIXED_BYTES: usize = 16 << 10;

/// Gives a session the functions, bounded.
pub(crate) fn register(session: &mut SessionState) {
    for name in ["arrow_cast", "arrow_try_cast"] {
        let inner = session.udf(name).expect("DataFusion has this function");
        session.register_udf(Arc::new(ScalarUDF::new_from_impl(BoundedCast { inner }))).expect("a session takes functions");
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct BoundedCast {
    inner: Arc<ScalarUDF>,
}

impl ScalarUDFImpl for BoundedCast {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn signature(&self) -> &Signature {
        self.inner.signature()
    }

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        self.inner.return_type(given)
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        check(args.scalar_arguments.get(1).copied().flatten())?;
        self.inner.return_field_from_args(args)
    }

    fn simplify(&self, args: Vec<Expr>, info: &SimplifyContext) -> Result<ExprSimplifyResult> {
        // The one before may not have been asked, or not been heard.
        check(args.get(1).and_then(Expr::as_literal))?;
        self.inner.simplify(args, info)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        self.inner.invoke_with_args(args)
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.inner.documentation()
    }
}

/// Refuses the text of a type that is too deep or too wide; what is none is left to the function.
fn check(text: Option<&ScalarValue>) -> Result<()> {
    let Some(text) = text.and_then(ScalarValue::try_as_str).flatten() else { return Ok(()) };
    if depth(text) > MAX_DEPTH {
        return plan_err!("the type of a cast is nested too deeply, the limit is {MAX_DEPTH}");
    }
    match text.parse::<DataType>() {
        Ok(ref kind) if let Some(odd) = odd_part(kind) => {
            plan_err!("a cast to {odd} is not there: plain types, lists, structs and dictionaries of Utf8 are")
        }
        Ok(kind) if fixed_bytes(&kind) > MAX_FIXED_BYTES => plan_err!("a value of type {kind} takes more than {MAX_FIXED_BYTES} bytes"),
        _ => Ok(()),
    }
}

/// The part of a type that Arrow reads but cannot always make, or a format not write.
fn odd_part(kind: &DataType) -> Option<&DataType> {
    use DataType as T;
    match kind {
        T::FixedSizeBinary(..=0) | T::FixedSizeList(_, ..=0) => Some(kind),
        T::Decimal32(_, ..0) | T::Decimal64(_, ..0) | T::Decimal128(_, ..0) | T::Decimal256(_, ..0) => Some(kind),
        T::List(field) | T::LargeList(field) | T::FixedSizeList(field, _) => odd_part(field.data_type()),
        T::Struct(fields) => fields.iter().find_map(|field| odd_part(field.data_type())),
        T::Dictionary(key, value) if key.is_dictionary_key_type() && matches!(**value, T::Utf8 | T::LargeUtf8) => None,
        T::Dictionary(..) | T::Map(..) | T::Union(..) | T::RunEndEncoded(..) | T::ListView(_) | T::LargeListView(_) => Some(kind),
        _ => None,
    }
}

/// Parentheses that are open at once.
fn depth(text: &str) -> usize {
    let steps = text.chars().scan(0_usize, |open, c| {
        match c {
            '(' => *open += 1,
            ')' => *open = open.saturating_sub(1),
            _ => {}
        }
        Some(*open)
    });
    steps.max().unwrap_or(0)
}

/// Bytes that each value takes, whatever it is.
fn fixed_bytes(kind: &DataType) -> usize {
    match kind {
        DataType::FixedSizeBinary(bytes) => *bytes as usize,
        DataType::FixedSizeList(field, length) => fixed_bytes(field.data_type()).max(1).saturating_mul(*length as usize),
        DataType::Struct(fields) => fields.iter().fold(0, |sum, field| sum.saturating_add(fixed_bytes(field.data_type()))),
        // A list has no values where it is NULL, but may have one.
        DataType::List(field) | DataType::LargeList(field) => fixed_bytes(field.data_type()),
        kind => kind.primitive_width().unwrap_or(size_of::<u128>()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_are_measured() {
        for (text, bytes) in [
            ("FixedSizeBinary(16)", 16),
            ("FixedSizeList(2147483647 x Int64)", 8 * 2_147_483_647),
            ("List(FixedSizeList(3 x FixedSizeBinary(5)))", 15),
            ("Int64", 8),
        ] {
            assert_eq!(fixed_bytes(&text.parse().unwrap()), bytes, "{text}");
        }
        assert_eq!(depth("Struct(\"a\": List(Int64), \"b\": Int8)"), 2);
    }
}
