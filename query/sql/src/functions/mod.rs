//! The functions available to SQL, and limits on their resource use.
//!
//! A scalar function allocates its result without consulting the memory pool, sometimes during
//! planning. Functions that build a large value from a small number are removed: `range` and
//! `generate_series` as scalars, `array_repeat`, `array_resize` and `arrays_zip`. The table
//! functions `generate_series` and `range` stream their rows and remain available.
//!
//! Functions whose output can exceed their input are wrapped in `LimitedUdf`, which estimates the
//! cost of a call from its arguments first. Even doubling counts, because a statement can repeat it
//! thirty times. The same applies to the type of `struct(x, x)`, which the planner traverses field
//! by field.
//!
//! | Module | Contents |
//! |---|---|
//! | `time_bucket`, `buckets` | The `time_bucket` function, intervals and bucket boundaries |
//! | `time_series` | Aggregate and window functions for time series |
//! | `geo` | Distances, polygons and geohashes |
//! | `json` | The operators `->` and `->>` |
//! | `age`, `width_bucket` | PostgreSQL's functions of these names |
//! | `hash_bucket` | A stable hash of text, for samples and the parts of an export |
//! | `try_time_zone` | NULL in place of an invalid time zone |
//! | `operators` | Limits for `\|\|`, `~` and `[a, b]` |
//! | `pattern_checks` | Limits on the patterns of `~` and `LIKE` |
//! | `regex`, `percentiles`, `casts` | Limits on regular expressions, centroids and cast types |
//! | `call_budget` | Cancellation and memory checks between large expressions |
//! | `identity` | Functions that hide or inspect a value without changing it |

mod age;
pub mod buckets;
pub mod call_budget;
pub mod casts;
mod geo;
mod hash_bucket;
pub(crate) mod identity;
mod json;
pub mod numeric_order;
pub mod operators;
pub mod pattern_checks;
mod percentiles;
mod regex;
pub mod time_bucket;
pub mod time_series;
mod try_time_zone;
mod width_bucket;

use std::any::Any;
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, make_array};
use datafusion::arrow::compute::{cast, concat, kernels::length::length};
use datafusion::arrow::datatypes::{DataType, FieldRef, Int64Type};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DataFusionError, Result, ScalarValue};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::simplify::{ExprSimplifyResult, SimplifyContext};
use datafusion::logical_expr::{
    ColumnarValue, Documentation, Expr, PartitionEvaluator, ReturnFieldArgs, ScalarFunctionArgs,
    ScalarUDF, ScalarUDFImpl, Signature,
};

use self::operators::CONCAT_NAME;
use crate::arrays::row_size::dictionary_sizes;
use crate::error::Error;
use crate::runtime::cancel::check_current;

/// Maximum output size of one call on one batch.
const MAX_OUTPUT_BYTES: u64 = 64 << 20;
/// Maximum output size of one call when only a worst-case estimate is available.
const MAX_WORST_CASE_BYTES: u64 = 512 << 20;
/// Maximum output size of a call with constant arguments, whose result may be repeated for every
/// row of a batch.
const MAX_CONSTANT_BYTES: u64 = 128 << 10;
/// Maximum number of character pairs that one call may compare. This takes about a second.
const MAX_PAIRS: u64 = 512 << 20;
/// Maximum number of pairs for functions that usually compare far fewer than the worst case. The
/// worst case takes a few seconds.
const MAX_WORST_CASE_PAIRS: u64 = 16 << 30;
/// Maximum size of one padding character.
const CHARACTER_BYTES: u64 = 4;
/// Estimated size of a non-string value, in a list or formatted as a string.
const VALUE_BYTES: u64 = 32;
/// Estimated overhead of one list element.
const LIST_SLOT_BYTES: u64 = 16;
/// Constants up to this size are not counted. They may be literals, whose number is limited by the
/// statement length.
const MAX_LITERAL_BYTES: u64 = 64;
/// Maximum number of fields and lists in the type of one value.
const MAX_FIELDS: usize = 500;
/// Removed functions, which telemetry queries do not need.
const REMOVED_FUNCTIONS: [&str; 5] = [
    "range",
    "generate_series",
    "array_repeat",
    "array_resize",
    "arrays_zip",
];

/// The evaluator that DataFusion requires of a window function during planning. `crate::window`
/// computes the results.
#[derive(Debug)]
pub(crate) struct PlaceholderEvaluator;

impl PartitionEvaluator for PlaceholderEvaluator {}

/// Registers alluvium's functions.
pub fn register(session: &mut SessionState) {
    time_bucket::register(session);
    time_series::register(session);
    geo::register(session);
    json::register(session);
    age::register(session);
    width_bucket::register(session);
    hash_bucket::register(session);
    try_time_zone::register(session);
    casts::register(session);
    numeric_order::register(session);
    operators::register(session);
    pattern_checks::register(session);
    percentiles::register(session);
    call_budget::register(session);
}

/// Removes or limits the functions whose cost is unbounded. Call it after all are registered.
pub fn apply_limits(session: &mut SessionState) {
    for name in REMOVED_FUNCTIONS {
        session
            .deregister_udf(name)
            .expect("deregistering a function cannot fail");
    }
    for (name, cost_model) in LIMITED_FUNCTIONS {
        let Ok(inner) = session.udf(name) else {
            continue;
        };
        session
            .register_udf(limited_udf(inner, cost_model))
            .expect("registering a function cannot fail");
    }
}

/// Describes how the output size or running time of a function depends on its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum CostModel {
    /// The first argument, repeated as many times as the second specifies.
    Repeat,
    /// As many characters as the second argument specifies.
    Pad,
    /// The first argument, plus the third for each occurrence of the second.
    Replace,
    /// Like `Replace`, but the second argument is a regular expression.
    RegexReplace,
    /// The total size of the arguments times this factor, or up to twice that.
    Linear(u64),
    /// The total size of the arguments, plus the first once for each of the others.
    Separator,
    /// The first argument, a list, plus the other arguments once per element.
    PerElement,
    /// A small result, but the time is proportional to the product of the two string lengths.
    Quadratic,
    /// No larger than the input, but the worst-case time is proportional to the product of two
    /// string or list lengths.
    WorstCaseQuadratic,
    /// A small result, but compiling patterns takes memory and finding all matches may be slow.
    /// This also applies to `RegexReplace`.
    RegexSearch,
}

/// Functions whose output can exceed their input, or that can be slow.
const LIMITED_FUNCTIONS: [(&str, CostModel); 43] = [
    ("repeat", CostModel::Repeat),
    ("lpad", CostModel::Pad),
    ("rpad", CostModel::Pad),
    ("replace", CostModel::Replace),
    ("regexp_replace", CostModel::RegexReplace),
    ("translate", CostModel::Linear(1)),
    // These do not grow their input, but they materialize strings that views had shared.
    ("upper", CostModel::Linear(1)),
    ("lower", CostModel::Linear(1)),
    ("initcap", CostModel::Linear(1)),
    ("reverse", CostModel::Linear(1)),
    ("split_part", CostModel::Linear(1)),
    (json::AS_JSON, CostModel::Linear(1)),
    (json::AS_TEXT, CostModel::Linear(1)),
    // Each part needs a 16-byte view.
    ("string_to_array", CostModel::Linear(16)),
    ("overlay", CostModel::Linear(1)),
    ("concat", CostModel::Linear(1)),
    (CONCAT_NAME, CostModel::Linear(1)),
    ("concat_ws", CostModel::Separator),
    ("encode", CostModel::Linear(1)),
    // `%+` expands to 35 characters.
    ("to_char", CostModel::Linear(18)),
    ("make_array", CostModel::Linear(1)),
    ("array_append", CostModel::Linear(1)),
    ("array_prepend", CostModel::Linear(1)),
    ("array_concat", CostModel::Linear(1)),
    ("array_union", CostModel::Linear(1)),
    ("array_to_string", CostModel::PerElement),
    ("array_replace", CostModel::PerElement),
    ("array_replace_n", CostModel::PerElement),
    ("array_replace_all", CostModel::PerElement),
    ("struct", CostModel::Linear(1)),
    ("named_struct", CostModel::Linear(1)),
    ("map", CostModel::Linear(1)),
    ("levenshtein", CostModel::Quadratic),
    ("strpos", CostModel::WorstCaseQuadratic),
    ("btrim", CostModel::WorstCaseQuadratic),
    ("ltrim", CostModel::WorstCaseQuadratic),
    ("rtrim", CostModel::WorstCaseQuadratic),
    ("array_has_any", CostModel::WorstCaseQuadratic),
    ("array_has_all", CostModel::WorstCaseQuadratic),
    ("regexp_count", CostModel::RegexSearch),
    ("regexp_instr", CostModel::RegexSearch),
    ("regexp_like", CostModel::RegexSearch),
    ("regexp_match", CostModel::RegexSearch),
];

fn limited_udf(inner: Arc<ScalarUDF>, cost_model: CostModel) -> Arc<ScalarUDF> {
    Arc::new(ScalarUDF::new_from_impl(LimitedUdf { inner, cost_model }))
}

/// Wraps the called function in `LimitedUdf` if it has a cost model and is not wrapped yet.
pub(crate) fn limit_call(call: ScalarFunction) -> Transformed<Expr> {
    let is_limited = (call.func.inner().as_ref() as &dyn Any).is::<LimitedUdf>();
    let cost_model = LIMITED_FUNCTIONS
        .iter()
        .find(|(name, _)| !is_limited && *name == call.func.name())
        .map(|(_, cost_model)| *cost_model);
    let func = cost_model.map_or_else(
        || call.func.clone(),
        |cost_model| limited_udf(call.func.clone(), cost_model),
    );
    Transformed::new_transformed(
        Expr::ScalarFunction(ScalarFunction { func, ..call }),
        cost_model.is_some(),
    )
}

/// Wraps a function and rejects calls whose estimated cost exceeds the limit.
#[derive(Debug, PartialEq, Eq, Hash)]
struct LimitedUdf {
    inner: Arc<ScalarUDF>,
    cost_model: CostModel,
}

impl LimitedUdf {
    /// Invokes the function on each half of the rows, so that the query can be cancelled in
    /// between.
    fn invoke_in_halves(&self, args: &ScalarFunctionArgs) -> Result<ColumnarValue> {
        let invoke = |rows| self.invoke_with_args(regex::slice_args(args, rows));
        let half = args.number_rows / 2;
        let num_rows = args.number_rows;
        Ok(ColumnarValue::Array(concat(&[
            &invoke(0..half)?.into_array(half)?,
            &invoke(half..num_rows)?.into_array(num_rows - half)?,
        ])?))
    }

    /// Returns an upper bound on the cost of a call and the applicable limit, both in bytes or
    /// compared pairs.
    fn estimate_cost(&self, args: &ScalarFunctionArgs) -> Result<(u64, u64)> {
        let is_constant = args
            .args
            .iter()
            .all(|arg| matches!(arg, ColumnarValue::Scalar(_)));
        let rows = if is_constant { 1 } else { args.number_rows };

        let limit = match (is_constant, self.cost_model) {
            (_, CostModel::Quadratic) => MAX_PAIRS,
            (_, CostModel::WorstCaseQuadratic) => MAX_WORST_CASE_PAIRS,
            (true, _) => MAX_CONSTANT_BYTES,
            (false, CostModel::Repeat | CostModel::Pad | CostModel::Replace) => MAX_OUTPUT_BYTES,
            (false, _) => MAX_WORST_CASE_BYTES,
        };

        let literal_threshold = if is_constant { MAX_LITERAL_BYTES } else { 0 };
        let total_size = |args: &[ColumnarValue]| -> Result<u64> {
            let arg_sizes = args
                .iter()
                .map(|arg| Ok(saturating_sum(value_sizes(arg, rows)?)));
            Ok(saturating_sum(
                arg_sizes
                    .collect::<Result<Vec<u64>>>()?
                    .into_iter()
                    .filter(|bytes| *bytes > literal_threshold),
            ))
        };

        let cost = match (self.cost_model, args.args.as_slice()) {
            (CostModel::Repeat, [text, count, ..]) => {
                let texts = value_sizes(text, rows)?;
                let counts = non_negative_values(count, rows)?;
                texts
                    .iter()
                    .zip(&counts)
                    .map(|(text, count)| text.saturating_mul(*count))
                    .fold(0, u64::saturating_add)
            }
            (CostModel::Quadratic | CostModel::WorstCaseQuadratic, [a, b, ..]) => saturating_sum(
                element_counts(a, rows)?
                    .iter()
                    .zip(element_counts(b, rows)?)
                    .map(|(a, b)| a.saturating_mul(b)),
            ),
            (CostModel::Pad, [_, count, ..]) => non_negative_values(count, rows)?
                .iter()
                .map(|count| count.saturating_mul(CHARACTER_BYTES))
                .fold(0, u64::saturating_add),
            (CostModel::Replace, [text, pattern, replacement, ..]) => {
                let texts = text.to_array(rows)?;
                let patterns = pattern.to_array(rows)?;
                let replacements = value_sizes(replacement, rows)?;
                let texts = cast(&texts, &DataType::Utf8View)?;
                let patterns = cast(&patterns, &DataType::Utf8View)?;

                let inputs = || {
                    texts
                        .as_string_view()
                        .iter()
                        .zip(patterns.as_string_view().iter())
                        .zip(&replacements)
                };

                let upper_bound = inputs()
                    .map(|((text, pattern), replacement)| {
                        replaced_size(text, pattern, *replacement, max_occurrences)
                    })
                    .fold(0, u64::saturating_add);
                if upper_bound <= limit || total_size(std::slice::from_ref(text))? > limit {
                    upper_bound
                } else {
                    inputs()
                        .map(|((text, pattern), replacement)| {
                            replaced_size(text, pattern, *replacement, count_occurrences)
                        })
                        .fold(0, u64::saturating_add)
                }
            }
            (CostModel::RegexReplace, [text, _, replacement, rest @ ..]) => {
                let is_global = regex::may_be_global(rest.first());
                let texts = value_sizes(text, rows)?;
                let replacements = value_sizes(replacement, rows)?;

                // A backreference takes at least two characters and expands to at most the match.
                let has_backreference = !matches!(replacement, ColumnarValue::Scalar(replacement) if !replacement.to_string().contains(['\\', '$']));
                let row_cost = |(text, replacement): (&u64, &u64)| {
                    let matches = if is_global { text + 1 } else { 1 };
                    let matched = if has_backreference {
                        text.saturating_mul(replacement / 2)
                    } else {
                        0
                    };
                    text.saturating_add(matches.saturating_mul(*replacement))
                        .saturating_add(matched)
                };

                texts
                    .iter()
                    .zip(&replacements)
                    .map(row_cost)
                    .fold(0, u64::saturating_add)
            }
            (CostModel::Linear(factor), args) => total_size(args)?.saturating_mul(factor),
            (CostModel::Separator, [separator, others @ ..]) => total_size(args.args.as_slice())?
                .saturating_add(
                    saturating_sum(value_sizes(separator, rows)?)
                        .saturating_mul(others.len() as u64),
                ),
            (CostModel::PerElement, [list, others @ ..]) => {
                let upper_bound = others
                    .iter()
                    .map(|other| Ok(value_sizes(other, rows)?.into_iter().max().unwrap_or(0)));
                let list = saturating_sum(value_sizes(list, rows)?);
                let upper_bound = saturating_sum(upper_bound.collect::<Result<Vec<u64>>>()?);
                list.saturating_add((list / LIST_SLOT_BYTES).saturating_mul(upper_bound))
            }
            _ => 0,
        };

        // Only this estimate is close enough to be compared with the memory that is left.
        if self.cost_model == CostModel::Linear(1) {
            return Ok((
                cost,
                limit.min(call_budget::copy_limit(cost as usize) as u64),
            ));
        }
        Ok((cost, limit))
    }
}

/// Counts the fields and lists in a type. May stop early once the count exceeds `limit`.
fn count_fields(data_type: &DataType, limit: usize) -> usize {
    let count_nested = |field: &FieldRef, limit| 1 + count_fields(field.data_type(), limit);
    match data_type {
        DataType::Struct(fields) => fields.iter().fold(0, |sum, field| {
            if sum > limit {
                sum
            } else {
                sum + count_nested(field, limit - sum)
            }
        }),
        DataType::List(field) | DataType::Map(field, _) => count_nested(field, limit),
        _ => 0,
    }
}

fn saturating_sum(bytes: impl IntoIterator<Item = u64>) -> u64 {
    bytes.into_iter().fold(0, u64::saturating_add)
}

/// Returns the size of each row's value in bytes.
pub(crate) fn value_sizes(values: &ColumnarValue, rows: usize) -> Result<Vec<u64>> {
    match values {
        ColumnarValue::Array(array) => array_value_sizes(array),
        ColumnarValue::Scalar(_) => Ok(vec![
            array_value_sizes(&values.to_array(1)?)?
                .first()
                .copied()
                .unwrap_or(0);
            rows
        ]),
    }
}

/// Returns the size of each value in bytes. For nested types the total is attributed to the first
/// row. Shared strings count once per occurrence, because the next function may copy them.
fn array_value_sizes(array: &ArrayRef) -> Result<Vec<u64>> {
    if let Some(texts) = array.as_string_view_opt() {
        // The low 32 bits of a view hold the string length.
        return Ok(texts
            .views()
            .iter()
            .map(|&view| (view as u32).into())
            .collect());
    }

    let string_sizes = |array: &ArrayRef| -> Result<Vec<u64>> {
        let lengths = cast(&length(array)?, &DataType::Int64)?;
        Ok(lengths
            .as_primitive::<Int64Type>()
            .iter()
            .map(|length| length.unwrap_or(0).unsigned_abs())
            .collect())
    };

    let children = match array.data_type() {
        DataType::Utf8
        | DataType::LargeUtf8
        | DataType::Utf8View
        | DataType::Binary
        | DataType::LargeBinary
        | DataType::BinaryView => {
            return string_sizes(array);
        }
        DataType::Dictionary(..) => {
            let sizes = dictionary_sizes(array).into_iter();
            return Ok(sizes.map(|bytes| bytes as u64).collect());
        }
        DataType::List(_) => {
            let list = array.as_list::<i32>();
            let first = list.offsets()[0] as usize;
            let last = list.offsets()[list.len()] as usize;
            vec![list.values().slice(first, last - first)]
        }
        data_type if data_type.is_nested() => array
            .to_data()
            .child_data()
            .iter()
            .map(|child| make_array(child.clone()))
            .collect(),
        _ => return Ok(vec![VALUE_BYTES; array.len()]),
    };

    let mut sizes = vec![0; array.len()];
    if let Some(first) = sizes.first_mut() {
        for values in &children {
            *first +=
                saturating_sum(array_value_sizes(values)?) + LIST_SLOT_BYTES * values.len() as u64;
        }
    }
    Ok(sizes)
}

/// Returns the string length or the number of list elements of each row.
fn element_counts(values: &ColumnarValue, rows: usize) -> Result<Vec<u64>> {
    match values {
        ColumnarValue::Scalar(value) => Ok(vec![
            saturating_sum(element_counts(
                &ColumnarValue::Array(value.to_array()?),
                1
            )?);
            rows
        ]),
        ColumnarValue::Array(lists) if lists.data_type().is_list() => {
            non_negative_values(&ColumnarValue::Array(length(lists)?), rows)
        }
        ColumnarValue::Array(texts) => array_value_sizes(texts),
    }
}

/// Returns each row's integer value, treating NULL and negative values as zero.
fn non_negative_values(values: &ColumnarValue, rows: usize) -> Result<Vec<u64>> {
    let numbers = cast(&values.to_array(rows)?, &DataType::Int64)?;
    Ok(numbers
        .as_primitive::<Int64Type>()
        .iter()
        .map(|n| n.unwrap_or(0).max(0).unsigned_abs())
        .collect())
}

/// Clamps negative counts to zero, for functions that would read them as huge unsigned values.
fn clamp_negative(count: &ColumnarValue) -> ColumnarValue {
    match count {
        ColumnarValue::Scalar(ScalarValue::Int64(Some(count))) => {
            ColumnarValue::Scalar(ScalarValue::Int64(Some(0.max(*count))))
        }
        ColumnarValue::Array(counts)
            if let Some(counts) = counts.as_primitive_opt::<Int64Type>() =>
        {
            ColumnarValue::Array(Arc::new(counts.unary::<_, Int64Type>(|count| count.max(0))))
        }
        other => other.clone(),
    }
}

/// Returns the size of `text` after `count_matches` replacements of `replacement` bytes each.
fn replaced_size(
    text: Option<&str>,
    pattern: Option<&str>,
    replacement: u64,
    count_matches: impl Fn(&str, &str) -> u64,
) -> u64 {
    match (text, pattern) {
        (Some(text), Some(pattern)) if !pattern.is_empty() => (text.len() as u64)
            .saturating_add(count_matches(text, pattern).saturating_mul(replacement)),
        (Some(text), _) => text.len() as u64,
        (None, _) => 0,
    }
}

fn max_occurrences(text: &str, pattern: &str) -> u64 {
    (text.len() / pattern.len()) as u64
}

fn count_occurrences(text: &str, pattern: &str) -> u64 {
    text.matches(pattern).count() as u64
}

impl ScalarUDFImpl for LimitedUdf {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn aliases(&self) -> &[String] {
        self.inner.aliases()
    }

    fn signature(&self) -> &Signature {
        self.inner.signature()
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        self.inner.return_type(arg_types)
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        let field = self.inner.return_field_from_args(args)?;
        if count_fields(field.data_type(), MAX_FIELDS) > MAX_FIELDS {
            Err(Error::TooLarge {
                description: "a value has too many fields".to_owned(),
                limit: MAX_FIELDS,
                setting: "",
            }
            .into_datafusion())
        } else {
            Ok(field)
        }
    }

    fn coerce_types(&self, arg_types: &[DataType]) -> Result<Vec<DataType>> {
        self.inner.coerce_types(arg_types)
    }

    fn simplify(&self, args: Vec<Expr>, info: &SimplifyContext) -> Result<ExprSimplifyResult> {
        match self.cost_model {
            // `regexp_like` simplifies to an operator, which may in turn become `LIKE`.
            CostModel::RegexSearch => self.inner.simplify(args, info),
            _ => Ok(ExprSimplifyResult::Original(args)),
        }
    }

    fn invoke_with_args(&self, mut args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        // Many calls can add up within one batch or during constant folding.
        check_current()?;

        let (cost, limit) = self.estimate_cost(&args)?;
        if cost > limit && self.cost_model == CostModel::WorstCaseQuadratic && args.number_rows > 1
        {
            return self.invoke_in_halves(&args);
        }
        if cost > limit
            && matches!(
                self.cost_model,
                CostModel::Quadratic | CostModel::WorstCaseQuadratic
            )
        {
            let message = format!(
                "a call of {} could compare {cost} pairs of characters or values, the limit is \
                 {limit}",
                self.name()
            );
            return Err(DataFusionError::Execution(message));
        }
        if cost > limit {
            let message = format!(
                "a call of {} could return {cost} bytes, the limit is {limit}",
                self.name()
            );
            // This variant keeps its meaning when the error is sent to another node.
            return Err(DataFusionError::ResourcesExhausted(message));
        }

        if self.cost_model == CostModel::Pad {
            args.args[1] = clamp_negative(&args.args[1]);
        }
        match self.cost_model {
            CostModel::RegexReplace | CostModel::RegexSearch => {
                regex::invoke_in_chunks(&self.inner, args)
            }
            _ => self.inner.invoke_with_args(args),
        }
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.inner.documentation()
    }
}
