//! Which of DataFusion's functions a statement may call.
//!
//! A function allocates what it gives before any memory pool is asked, some while the plan is made. Those that make a large
//! value from a small number are not there (`range`, `generate_series` as a value, `array_repeat`, `array_resize`, `arrays_zip`).
//! Those that give more than they get are bounded here ([`Bounded`]): what a call needs is told from its arguments first. Twice
//! as much is more, too: a statement can say it thirty times. The same goes for the type of `struct(x, x)`, which the planner looks
//! at field by field. In FROM, `generate_series` and `range` give their rows one batch after the other and stay.
//!
//! | file | has |
//! |---|---|
//! | `time_bucket` | what DataFusion does not have |
//! | `operators` | the functions that it makes of `\|\|`, `~` and `[a, b]` |
//! | `matching`, `percentiles`, `casts` | bounds for regular expressions, for centroids, for types that are told as text |
//! | `unchanged` | how a value goes through a function that only hides it, or looks at it |

pub(crate) mod casts;
mod matching;
pub(crate) mod operators;
mod percentiles;
pub(crate) mod time_bucket;
pub(crate) mod unchanged;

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
    ColumnarValue, Documentation, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
};

use self::operators::JOINED;
use crate::error::Error;
use crate::{corrections, stop, wide_rows};

/// Bytes that one call may give, of one batch of rows.
const MAX_BYTES: u64 = 64 << 20;
/// The same where only the worst case can be told.
const MAX_WORST_BYTES: u64 = 512 << 20;
/// Bytes that a call may give whose arguments are no columns: it may be repeated for each row of a batch.
const MAX_CONSTANT_BYTES: u64 = 128 << 10;
/// Pairs of letters that one call may compare: a second's work.
const MAX_PAIRS: u64 = 512 << 20;
/// The same where most texts take far fewer than the worst case, which is then some seconds' work.
const MAX_WORST_PAIRS: u64 = 16 << 30;
/// Bytes of the longest character that a text may be filled up with.
const CHARACTER_BYTES: u64 = 4;
/// Bytes of a value that is no text, in a list or as text.
const VALUE_BYTES: u64 = 32;
/// Bytes of a value's place in a list.
const PLACE_BYTES: u64 = 16;
/// A constant of so many bytes may stand in the statement itself, whose length bounds how many there are.
const WRITTEN_BYTES: u64 = 64;
/// Fields and lists in the type of one value.
const MAX_FIELDS: usize = 500;
/// Functions that nobody needs for telemetry.
const LEFT_OUT: [&str; 5] = ["range", "generate_series", "array_repeat", "array_resize", "arrays_zip"];

/// Gives a session our functions and bounds DataFusion's.
pub(crate) fn register(session: &mut SessionState) {
    time_bucket::register(session);
    casts::register(session);
    operators::register(session);
    percentiles::register(session);
    wide_rows::calls::register(session);
    corrections::register(session);
    for name in LEFT_OUT {
        session.deregister_udf(name).expect("a session forgets functions");
    }
    for (name, growth) in BOUNDED {
        let Ok(inner) = session.udf(name) else { continue };
        session.register_udf(bounded(inner, growth)).expect("a session takes functions");
    }
}

/// How the bytes that a function gives, or its time, follow from those that it gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Growth {
    /// The first argument, as often as the second says.
    Times,
    /// As many characters as the second argument says.
    Characters,
    /// The first argument, and the third wherever the second stands in it.
    Replaced,
    /// The same where the second is a pattern.
    Matched,
    /// All arguments together, so many times or twice that.
    Sum(u64),
    /// The same, and the first before each of the others.
    Between,
    /// The first, a list, and the others with each of its values.
    Each,
    /// A number; but it takes time for each pair of letters of the two arguments.
    Pairs,
    /// No more than it gets; but at worst it takes time for each such pair, or for each pair of values of two lists.
    Search,
    /// What a pattern finds; but reading patterns takes room, and finding every match may take long. So it is where matches are replaced.
    Found,
}

/// Functions that give more than they get, or take long.
const BOUNDED: [(&str, Growth); 41] = [
    ("repeat", Growth::Times),
    ("lpad", Growth::Characters),
    ("rpad", Growth::Characters),
    ("replace", Growth::Replaced),
    ("regexp_replace", Growth::Matched),
    ("translate", Growth::Sum(1)),
    // These give no more than they get; but texts that are repeated are one text until something is made of them.
    ("upper", Growth::Sum(1)),
    ("lower", Growth::Sum(1)),
    ("initcap", Growth::Sum(1)),
    ("reverse", Growth::Sum(1)),
    ("split_part", Growth::Sum(1)),
    // A view of each part.
    ("string_to_array", Growth::Sum(16)),
    ("overlay", Growth::Sum(1)),
    ("concat", Growth::Sum(1)),
    (JOINED, Growth::Sum(1)),
    ("concat_ws", Growth::Between),
    ("encode", Growth::Sum(1)),
    // `%+` becomes 35 characters.
    ("to_char", Growth::Sum(18)),
    ("make_array", Growth::Sum(1)),
    ("array_append", Growth::Sum(1)),
    ("array_prepend", Growth::Sum(1)),
    ("array_concat", Growth::Sum(1)),
    ("array_union", Growth::Sum(1)),
    ("array_to_string", Growth::Each),
    ("array_replace", Growth::Each),
    ("array_replace_n", Growth::Each),
    ("array_replace_all", Growth::Each),
    ("struct", Growth::Sum(1)),
    ("named_struct", Growth::Sum(1)),
    ("map", Growth::Sum(1)),
    ("levenshtein", Growth::Pairs),
    ("strpos", Growth::Search),
    ("btrim", Growth::Search),
    ("ltrim", Growth::Search),
    ("rtrim", Growth::Search),
    ("array_has_any", Growth::Search),
    ("array_has_all", Growth::Search),
    ("regexp_count", Growth::Found),
    ("regexp_instr", Growth::Found),
    ("regexp_like", Growth::Found),
    ("regexp_match", Growth::Found),
];

fn bounded(inner: Arc<ScalarUDF>, growth: Growth) -> Arc<ScalarUDF> {
    Arc::new(ScalarUDF::new_from_impl(Bounded { inner, growth }))
}

/// The call, bounded if it is one that may give more than it gets.
pub(crate) fn bound(call: ScalarFunction) -> Transformed<Expr> {
    let is_bounded = (call.func.inner().as_ref() as &dyn Any).is::<Bounded>();
    let growth = BOUNDED.iter().find(|(name, _)| !is_bounded && *name == call.func.name()).map(|(_, growth)| *growth);
    let func = growth.map_or_else(|| call.func.clone(), |growth| bounded(call.func.clone(), growth));
    Transformed::new_transformed(Expr::ScalarFunction(ScalarFunction { func, ..call }), growth.is_some())
}

/// A function that refuses to give too much.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Bounded {
    inner: Arc<ScalarUDF>,
    growth: Growth,
}

impl Bounded {
    /// Calls it for each half of the rows: the query can be stopped in between.
    fn in_halves(&self, args: &ScalarFunctionArgs) -> Result<ColumnarValue> {
        let of = |rows| self.invoke_with_args(matching::of_rows(args, rows));
        let (half, all) = (args.number_rows / 2, args.number_rows);
        Ok(ColumnarValue::Array(concat(&[&of(0..half)?.into_array(half)?, &of(half..all)?.into_array(all - half)?])?))
    }

    /// Bytes that a call gives at most, and may give.
    fn bytes(&self, args: &ScalarFunctionArgs) -> Result<(u64, u64)> {
        let constant = args.args.iter().all(|arg| matches!(arg, ColumnarValue::Scalar(_)));
        let rows = if constant { 1 } else { args.number_rows };
        let limit = match (constant, self.growth) {
            (_, Growth::Pairs) => MAX_PAIRS,
            (_, Growth::Search) => MAX_WORST_PAIRS,
            (true, _) => MAX_CONSTANT_BYTES,
            (false, Growth::Times | Growth::Characters | Growth::Replaced) => MAX_BYTES,
            (false, _) => MAX_WORST_BYTES,
        };
        let written = if constant { WRITTEN_BYTES } else { 0 };
        let all = |args: &[ColumnarValue]| -> Result<u64> {
            let all = args.iter().map(|arg| Ok(sum(lengths(arg, rows)?)));
            Ok(sum(all.collect::<Result<Vec<u64>>>()?.into_iter().filter(|bytes| *bytes > written)))
        };
        let bytes = match (self.growth, args.args.as_slice()) {
            (Growth::Times, [text, count, ..]) => {
                let (texts, counts) = (lengths(text, rows)?, numbers(count, rows)?);
                texts.iter().zip(&counts).map(|(text, count)| text.saturating_mul(*count)).fold(0, u64::saturating_add)
            }
            (Growth::Pairs | Growth::Search, [a, b, ..]) => {
                sum(parts(a, rows)?.iter().zip(parts(b, rows)?).map(|(a, b)| a.saturating_mul(b)))
            }
            (Growth::Characters, [_, count, ..]) => {
                numbers(count, rows)?.iter().map(|count| count.saturating_mul(CHARACTER_BYTES)).fold(0, u64::saturating_add)
            }
            (Growth::Replaced, [text, what, with, ..]) => {
                let (texts, whats, withs) = (text.to_array(rows)?, what.to_array(rows)?, lengths(with, rows)?);
                let (texts, whats) = (cast(&texts, &DataType::LargeUtf8)?, cast(&whats, &DataType::LargeUtf8)?);
                let given = || texts.as_string::<i64>().iter().zip(whats.as_string::<i64>().iter()).zip(&withs);
                let most = given().map(|((text, what), with)| replaced(text, what, *with, at_most)).fold(0, u64::saturating_add);
                match most <= limit {
                    true => most,
                    false => given().map(|((text, what), with)| replaced(text, what, *with, places)).fold(0, u64::saturating_add),
                }
            }
            (Growth::Matched, [text, _, with, rest @ ..]) => {
                let everywhere = matching::everywhere(rest.first());
                let (texts, withs) = (lengths(text, rows)?, lengths(with, rows)?);
                // A reference to what was matched gives no more than that again, and is two signs long at least.
                let refers = !matches!(with, ColumnarValue::Scalar(with) if !with.to_string().contains(['\\', '$']));
                let of = |(text, with): (&u64, &u64)| {
                    let places = if everywhere { text + 1 } else { 1 };
                    let matched = if refers { text.saturating_mul(with / 2) } else { 0 };
                    text.saturating_add(places.saturating_mul(*with)).saturating_add(matched)
                };
                texts.iter().zip(&withs).map(of).fold(0, u64::saturating_add)
            }
            (Growth::Sum(times), args) => all(args)?.saturating_mul(times),
            (Growth::Between, [between, others @ ..]) => {
                all(args.args.as_slice())?.saturating_add(sum(lengths(between, rows)?).saturating_mul(others.len() as u64))
            }
            (Growth::Each, [list, others @ ..]) => {
                let most = others.iter().map(|other| Ok(lengths(other, rows)?.into_iter().max().unwrap_or(0)));
                let (list, most) = (sum(lengths(list, rows)?), sum(most.collect::<Result<Vec<u64>>>()?));
                list.saturating_add((list / PLACE_BYTES).saturating_mul(most))
            }
            _ => 0,
        };
        Ok((bytes, limit))
    }
}

/// Fields and lists in a type; more than `most` are not counted to their end.
fn fields_of(kind: &DataType, most: usize) -> usize {
    let within = |field: &FieldRef, most| 1 + fields_of(field.data_type(), most);
    match kind {
        DataType::Struct(fields) => fields.iter().fold(0, |sum, field| if sum > most { sum } else { sum + within(field, most - sum) }),
        DataType::List(field) | DataType::Map(field, _) => within(field, most),
        _ => 0,
    }
}

fn sum(bytes: impl IntoIterator<Item = u64>) -> u64 {
    bytes.into_iter().fold(0, u64::saturating_add)
}

/// Bytes of each row's value.
pub(crate) fn lengths(values: &ColumnarValue, rows: usize) -> Result<Vec<u64>> {
    match values {
        ColumnarValue::Array(array) => lengths_of(array),
        ColumnarValue::Scalar(_) => Ok(vec![lengths_of(&values.to_array(1)?)?.first().copied().unwrap_or(0); rows]),
    }
}

/// The same; of lists and structs the first is told to have those of all. A text counts wherever it stands, although several
/// places may share its bytes: what is made of them next may not.
fn lengths_of(array: &ArrayRef) -> Result<Vec<u64>> {
    if let Some(texts) = array.as_string_view_opt() {
        // The low half of a view is its text's length.
        return Ok(texts.views().iter().map(|&view| (view as u32).into()).collect());
    }
    let texts = |array: &ArrayRef| -> Result<Vec<u64>> {
        let lengths = cast(&length(array)?, &DataType::Int64)?;
        Ok(lengths.as_primitive::<Int64Type>().iter().map(|length| length.unwrap_or(0).unsigned_abs()).collect())
    };
    let within = match array.data_type() {
        DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View | DataType::Binary | DataType::LargeBinary | DataType::BinaryView => {
            return texts(array);
        }
        DataType::Dictionary(_, kind) => return lengths_of(&cast(array, kind)?),
        DataType::List(_) => {
            let list = array.as_list::<i32>();
            let (first, last) = (list.offsets()[0] as usize, list.offsets()[list.len()] as usize);
            vec![list.values().slice(first, last - first)]
        }
        kind if kind.is_nested() => array.to_data().child_data().iter().map(|child| make_array(child.clone())).collect(),
        _ => return Ok(vec![VALUE_BYTES; array.len()]),
    };
    let mut each = vec![0; array.len()];
    if let Some(first) = each.first_mut() {
        for values in &within {
            *first += sum(lengths_of(values)?) + PLACE_BYTES * values.len() as u64;
        }
    }
    Ok(each)
}

/// Each row's letters, or the values of its list.
fn parts(values: &ColumnarValue, rows: usize) -> Result<Vec<u64>> {
    match values {
        ColumnarValue::Scalar(value) => Ok(vec![sum(parts(&ColumnarValue::Array(value.to_array()?), 1)?); rows]),
        ColumnarValue::Array(lists) if lists.data_type().is_list() => numbers(&ColumnarValue::Array(length(lists)?), rows),
        ColumnarValue::Array(texts) => lengths_of(texts),
    }
}

/// Each row's number; less than nothing is nothing.
fn numbers(values: &ColumnarValue, rows: usize) -> Result<Vec<u64>> {
    let numbers = cast(&values.to_array(rows)?, &DataType::Int64)?;
    Ok(numbers.as_primitive::<Int64Type>().iter().map(|n| n.unwrap_or(0).max(0).unsigned_abs()).collect())
}

/// The same for a function that takes less than nothing for very much.
fn nothing_at_least(count: &ColumnarValue) -> ColumnarValue {
    match count {
        ColumnarValue::Scalar(ScalarValue::Int64(Some(count))) => ColumnarValue::Scalar(ScalarValue::Int64(Some(0.max(*count)))),
        ColumnarValue::Array(counts) if let Some(counts) = counts.as_primitive_opt::<Int64Type>() => {
            ColumnarValue::Array(Arc::new(counts.unary::<_, Int64Type>(|count| count.max(0))))
        }
        other => other.clone(),
    }
}

/// Bytes of a text in which something is replaced by so many bytes, wherever `places` says.
fn replaced(text: Option<&str>, what: Option<&str>, with: u64, places: impl Fn(&str, &str) -> u64) -> u64 {
    match (text, what) {
        (Some(text), Some(what)) if !what.is_empty() => (text.len() as u64).saturating_add(places(text, what).saturating_mul(with)),
        (Some(text), _) => text.len() as u64,
        (None, _) => 0,
    }
}

fn at_most(text: &str, what: &str) -> u64 {
    (text.len() / what.len()) as u64
}

fn places(text: &str, what: &str) -> u64 {
    text.matches(what).count() as u64
}

impl ScalarUDFImpl for Bounded {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn aliases(&self) -> &[String] {
        self.inner.aliases()
    }

    fn signature(&self) -> &Signature {
        self.inner.signature()
    }

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        self.inner.return_type(given)
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        let field = self.inner.return_field_from_args(args)?;
        match fields_of(field.data_type(), MAX_FIELDS) > MAX_FIELDS {
            true => Err(Error::TooLarge { what: "a value has too many fields".to_owned(), limit: MAX_FIELDS, setting: "" }.inside()),
            false => Ok(field),
        }
    }

    fn coerce_types(&self, given: &[DataType]) -> Result<Vec<DataType>> {
        self.inner.coerce_types(given)
    }

    fn simplify(&self, args: Vec<Expr>, info: &SimplifyContext) -> Result<ExprSimplifyResult> {
        match self.growth {
            // `regexp_like` is an operator, and that may be LIKE.
            Growth::Found => self.inner.simplify(args, info),
            _ => Ok(ExprSimplifyResult::Original(args)),
        }
    }

    fn invoke_with_args(&self, mut args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        // Many calls add up, on one batch or while constants are computed.
        stop::check_current()?;
        let (bytes, limit) = self.bytes(&args)?;
        if bytes > limit && self.growth == Growth::Search && args.number_rows > 1 {
            return self.in_halves(&args);
        }
        if bytes > limit && matches!(self.growth, Growth::Pairs | Growth::Search) {
            let message = format!("one call of {} might compare {bytes} pairs of letters or values, the limit is {limit}", self.name());
            return Err(DataFusionError::Execution(message));
        }
        if bytes > limit {
            let message = format!("one call of {} might give {bytes} bytes, the limit is {limit}", self.name());
            // As what it is also where another node hears of it.
            return Err(DataFusionError::ResourcesExhausted(message));
        }
        if self.growth == Growth::Characters {
            args.args[1] = nothing_at_least(&args.args[1]);
        }
        match self.growth {
            Growth::Matched | Growth::Found => matching::in_parts(&self.inner, args),
            _ => self.inner.invoke_with_args(args),
        }
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.inner.documentation()
    }
}
