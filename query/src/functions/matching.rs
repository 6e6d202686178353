//! Functions that look for regular expressions, called for some rows of a batch after the others.
//!
//! Whoever wants every match searches again after each, and may read the text to its end each time: `.*[^A-Z]|[A-Z]` does where all letters
//! are capital, and takes time by the square of the text's length. Most patterns read a text once, so that nobody knows before what a call
//! takes: it is asked between the parts.
//!
//! Patterns that come from rows are all kept until a call ends, and one may take 25 MB once it is read: those of a part are few.

use std::ops::Range;
use std::time::{Duration, Instant};

use datafusion::arrow::array::{Array, ArrayRef, UInt32Array};
use datafusion::arrow::compute::{SortColumn, concat, lexsort_to_indices, partition, sort_to_indices, take};
use datafusion::common::{DataFusionError, Result};
use datafusion::logical_expr::{ColumnarValue, ScalarFunctionArgs, ScalarUDF};

use super::lengths;

/// Bytes of a text in which every match is looked for: half a minute's work at worst.
const MAX_TEXT_BYTES: u64 = 256 << 10;
/// Squares of such texts' bytes in one part: some seconds' work at worst.
const PART_SQUARES: u64 = 8 << 30;
/// Patterns of one part.
const PART_PATTERNS: usize = 16;
/// How long one call may take; ordinary ones take far less than a second.
const MAX_CALL: Duration = Duration::from_secs(60);

/// Whether flags may ask for every match.
pub(crate) fn everywhere(flags: Option<&ColumnarValue>) -> bool {
    flags.is_some_and(|flags| !matches!(flags, ColumnarValue::Scalar(flags) if !flags.to_string().contains('g')))
}

fn finds_all(function: &str, args: &[ColumnarValue]) -> bool {
    match function {
        "regexp_count" => true,
        // The fourth says which match is meant.
        "regexp_instr" => args.len() > 3,
        "regexp_replace" => everywhere(args.get(3)),
        _ => false,
    }
}

/// Patterns and their flags, as far as they come from rows.
fn patterns(function: &str, args: &[ColumnarValue]) -> Vec<SortColumn> {
    let flags_at = match function {
        "regexp_like" | "regexp_match" => 2,
        "regexp_instr" => 4,
        _ => 3,
    };
    let of_rows = [1, flags_at].into_iter().filter_map(|at| match args.get(at) {
        Some(ColumnarValue::Array(texts)) => Some(SortColumn { values: texts.clone(), options: None }),
        _ => None,
    });
    of_rows.collect()
}

/// Calls a function that takes a text and a pattern.
pub(crate) fn in_parts(function: &ScalarUDF, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
    let patterns = patterns(function.name(), &args.args);
    if patterns.is_empty() {
        return in_order(function, args, &[]);
    }
    let (order, others) = by_pattern(&patterns)?;
    if others.is_empty() {
        return in_order(function, args, &[]);
    }
    let sorted = args.args.iter().map(|arg| match arg {
        ColumnarValue::Array(values) => Ok(ColumnarValue::Array(take(values, &order, None)?)),
        constant => Ok(constant.clone()),
    });
    let sorted = sorted.collect::<Result<Vec<ColumnarValue>>>()?;
    let given = in_order(function, ScalarFunctionArgs { args: sorted, ..args }, &others)?.into_array(order.len())?;
    Ok(ColumnarValue::Array(take(&given, &sort_to_indices(&order, None, None)?, None)?))
}

/// An order in which rows of one pattern stand together, so that it is read once; and where in it a part has as many patterns as it may.
fn by_pattern(patterns: &[SortColumn]) -> Result<(UInt32Array, Vec<usize>)> {
    let order = lexsort_to_indices(patterns, None)?;
    let sorted = patterns.iter().map(|column| Ok(take(&column.values, &order, None)?)).collect::<Result<Vec<ArrayRef>>>()?;
    let others = partition(&sorted)?.ranges().iter().step_by(PART_PATTERNS).skip(1).map(|rows| rows.start).collect();
    Ok((order, others))
}

/// Calls it for the rows as they stand; at `others` a part begins in any case.
fn in_order(function: &ScalarUDF, args: ScalarFunctionArgs, others: &[usize]) -> Result<ColumnarValue> {
    let is_constant = args.args.iter().all(|arg| matches!(arg, ColumnarValue::Scalar(_)));
    let rows = if is_constant { 1 } else { args.number_rows };
    let texts = if finds_all(function.name(), &args.args) { lengths(&args.args[0], rows)? } else { vec![0; rows] };
    if let Some(bytes) = texts.iter().find(|bytes| **bytes > MAX_TEXT_BYTES) {
        let message = format!("{} looks for every match in texts of up to {MAX_TEXT_BYTES} bytes, and one has {bytes}", function.name());
        return Err(DataFusionError::Execution(message));
    }
    let parts = parts(&texts, others);
    if parts.len() == 1 {
        return function.invoke_with_args(args);
    }
    let started = Instant::now();
    let mut given = Vec::with_capacity(parts.len());
    for part in parts {
        if started.elapsed() > MAX_CALL {
            let (name, seconds) = (function.name(), MAX_CALL.as_secs());
            let message = format!("one call of {name} takes longer than {seconds} s: it has many patterns, or reads texts again and again");
            return Err(DataFusionError::Execution(message));
        }
        given.push(function.invoke_with_args(of_rows(&args, part.clone()))?.into_array(part.len())?);
    }
    let given: Vec<&dyn Array> = given.iter().map(|some| some.as_ref()).collect();
    Ok(ColumnarValue::Array(concat(&given)?))
}

/// The arguments of some rows of a call.
pub(crate) fn of_rows(args: &ScalarFunctionArgs, rows: Range<usize>) -> ScalarFunctionArgs {
    let some = |arg: &ColumnarValue| match arg {
        ColumnarValue::Array(values) => ColumnarValue::Array(values.slice(rows.start, rows.len())),
        constant => constant.clone(),
    };
    ScalarFunctionArgs { args: args.args.iter().map(some).collect(), number_rows: rows.len(), ..args.clone() }
}

/// The rows of texts with so many bytes, in parts.
fn parts(texts: &[u64], others: &[usize]) -> Vec<Range<usize>> {
    let mut parts = Vec::new();
    let (mut first, mut squares) = (0, 0);
    for (row, bytes) in texts.iter().enumerate() {
        if row > first && (squares + bytes * bytes > PART_SQUARES || others.binary_search(&row).is_ok()) {
            parts.push(first..row);
            (first, squares) = (row, 0);
        }
        squares += bytes * bytes;
    }
    parts.push(first..texts.len());
    parts
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::array::StringArray;

    use super::*;

    #[test]
    fn a_part_has_few_long_texts_or_many_short_ones() {
        assert_eq!(parts(&[1, 50_000, 90_000, 60_000, 1], &[]), [0..2, 2..3, 3..5]);
        assert_eq!(parts(&[1_000; 8_192], &[]).len(), 1);
        assert_eq!(parts(&[], &[]).len(), 1);
    }

    #[test]
    fn a_part_has_few_patterns_and_all_rows_of_each() {
        let patterns = StringArray::from_iter_values((0..400).map(|row| (100 + row % 40).to_string()));
        let (order, others) = by_pattern(&[SortColumn { values: Arc::new(patterns), options: None }]).unwrap();
        assert_eq!(others, [160, 320]);
        assert!(order.values().iter().enumerate().all(|(place, row)| *row as usize % 40 == place / 10), "{order:?}");
        assert_eq!(parts(&[0; 400], &others), [0..160, 160..320, 320..400]);
    }
}
