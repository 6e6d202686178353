//! Evaluates regular expression functions in chunks of rows, to limit the time and memory of one
//! call.
//!
//! Finding all matches restarts the search after each match and may scan to the end of the string
//! every time. For example, `.*[^A-Z]|[A-Z]` takes quadratic time on an upper-case string. Most
//! patterns take linear time, so the cost cannot be predicted and the elapsed time is checked
//! between chunks.
//!
//! Patterns read from a column stay compiled until the call ends, and each may take 25 MB. A chunk
//! therefore contains few distinct patterns. Each is checked against `limits::patterns` first.

use std::ops::Range;
use std::time::{Duration, Instant};

use datafusion::arrow::array::{Array, ArrayRef, AsArray, UInt32Array};
use datafusion::arrow::compute::{
    SortColumn, concat, lexsort_to_indices, partition, sort_to_indices, take,
};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{DataFusionError, Result, exec_err};
use datafusion::logical_expr::{ColumnarValue, ScalarFunctionArgs, ScalarUDF};

use super::value_sizes;
use crate::limits::patterns::regex_cost;
use crate::runtime::cancel::check_current;

/// Maximum length of a string that is searched for all matches. The worst case takes about 30
/// seconds.
const MAX_STRING_BYTES: u64 = 256 << 10;
/// Maximum sum of the squared string lengths in one chunk. The worst case takes a few seconds.
const MAX_CHUNK_COST: u64 = 8 << 30;
/// Maximum number of distinct patterns in one chunk.
const MAX_CHUNK_PATTERNS: usize = 16;
/// Maximum duration of one call. Typical calls take far less than a second.
const MAX_CALL_DURATION: Duration = Duration::from_secs(60);

/// Returns whether `flags` may contain the global flag `g`.
pub(crate) fn may_be_global(flags: Option<&ColumnarValue>) -> bool {
    flags.is_some_and(
        |flags| !matches!(flags, ColumnarValue::Scalar(flags) if !flags.to_string().contains('g')),
    )
}

fn finds_all_matches(function: &str, args: &[ColumnarValue]) -> bool {
    match function {
        "regexp_count" => true,
        // The fourth argument selects the n-th match.
        "regexp_instr" => args.len() > 3,
        "regexp_replace" => may_be_global(args.get(3)),
        _ => false,
    }
}

/// Returns the position of a function's flags among its arguments.
fn flags_index(function: &str) -> usize {
    match function {
        "regexp_like" | "regexp_match" => 2,
        "regexp_instr" => 4,
        _ => 3,
    }
}

/// Returns the pattern and flags arguments that are columns rather than constants.
fn pattern_columns(function: &str, args: &[ColumnarValue]) -> Vec<SortColumn> {
    let columns =
        [1, flags_index(function)]
            .into_iter()
            .filter_map(|index| match args.get(index) {
                Some(ColumnarValue::Array(values)) => Some(SortColumn {
                    values: values.clone(),
                    options: None,
                }),
                _ => None,
            });
    columns.collect()
}

/// Invokes a regular expression function chunk by chunk.
pub(crate) fn invoke_in_chunks(
    function: &ScalarUDF,
    args: ScalarFunctionArgs,
) -> Result<ColumnarValue> {
    let patterns = pattern_columns(function.name(), &args.args);
    if patterns.is_empty() {
        return invoke_chunks(function, args, &[]);
    }
    let (order, boundaries) = sort_by_pattern(&patterns)?;
    if boundaries.is_empty() {
        return invoke_chunks(function, args, &[]);
    }

    let sorted = args
        .args
        .iter()
        .map(|arg| match arg {
            ColumnarValue::Array(values) => Ok(ColumnarValue::Array(take(values, &order, None)?)),
            constant => Ok(constant.clone()),
        })
        .collect::<Result<Vec<ColumnarValue>>>()?;
    let results = invoke_chunks(
        function,
        ScalarFunctionArgs {
            args: sorted,
            ..args
        },
        &boundaries,
    )?
    .into_array(order.len())?;

    Ok(ColumnarValue::Array(take(
        &results,
        &sort_to_indices(&order, None, None)?,
        None,
    )?))
}

/// Returns a permutation that groups rows by pattern, so that each pattern is compiled once, and
/// the positions in it at which a chunk reaches its pattern limit.
fn sort_by_pattern(patterns: &[SortColumn]) -> Result<(UInt32Array, Vec<usize>)> {
    let order = lexsort_to_indices(patterns, None)?;
    let sorted = patterns
        .iter()
        .map(|column| Ok(take(&column.values, &order, None)?))
        .collect::<Result<Vec<ArrayRef>>>()?;
    let boundaries = partition(&sorted)?
        .ranges()
        .iter()
        .step_by(MAX_CHUNK_PATTERNS)
        .skip(1)
        .map(|rows| rows.start)
        .collect();
    Ok((order, boundaries))
}

/// Invokes the function on the rows in their current order. A new chunk starts at least at each of
/// `boundaries`.
fn invoke_chunks(
    function: &ScalarUDF,
    args: ScalarFunctionArgs,
    boundaries: &[usize],
) -> Result<ColumnarValue> {
    let is_constant = args
        .args
        .iter()
        .all(|arg| matches!(arg, ColumnarValue::Scalar(_)));
    let rows = if is_constant { 1 } else { args.number_rows };
    let string_lengths = if finds_all_matches(function.name(), &args.args) {
        value_sizes(&args.args[0], rows)?
    } else {
        vec![0; rows]
    };

    if let Some(bytes) = string_lengths
        .iter()
        .find(|bytes| **bytes > MAX_STRING_BYTES)
    {
        let message = format!(
            "string too long: {} finds all matches only in strings of up to {MAX_STRING_BYTES} \
             bytes, got {bytes}",
            function.name()
        );
        return Err(DataFusionError::Execution(message));
    }

    let chunks = split_into_chunks(&string_lengths, boundaries);
    if chunks.len() == 1 {
        return invoke_checked(function, args);
    }

    let started = Instant::now();
    let mut results = Vec::with_capacity(chunks.len());
    for chunk in chunks {
        if started.elapsed() > MAX_CALL_DURATION {
            let name = function.name();
            let seconds = MAX_CALL_DURATION.as_secs();
            let message = format!(
                "a call of {name} took longer than {seconds} s; use fewer distinct patterns or a \
                 pattern that does not rescan the string"
            );
            return Err(DataFusionError::Execution(message));
        }
        let result = invoke_checked(function, slice_args(&args, chunk.clone()))?;
        results.push(result.into_array(chunk.len())?);
    }

    let results: Vec<&dyn Array> = results.iter().map(|array| array.as_ref()).collect();
    Ok(ColumnarValue::Array(concat(&results)?))
}

/// Invokes the function on rows that are grouped by pattern, if all patterns are within the limits.
fn invoke_checked(function: &ScalarUDF, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
    let arguments = [1, flags_index(function.name())]
        .into_iter()
        .filter_map(|index| args.args.get(index))
        .map(|argument| argument.cast_to(&DataType::Utf8View, None))
        .collect::<Result<Vec<ColumnarValue>>>()?;
    let columns = ColumnarValue::values_to_arrays(&arguments)?;
    let flags = columns.get(1).map(|flags| flags.as_string_view());

    let mut previous = None;
    for (row, pattern) in columns[0].as_string_view().iter().enumerate() {
        let flags = flags
            .filter(|flags| flags.is_valid(row))
            .map_or("", |flags| flags.value(row));
        if let Some(pattern) = pattern
            && previous.replace((pattern, flags)) != Some((pattern, flags))
        {
            check_current()?;
            check_pattern(pattern, flags)?;
        }
    }

    function.invoke_with_args(args)
}

fn check_pattern(pattern: &str, flags: &str) -> Result<()> {
    // DataFusion inserts the flags into the pattern without checking them.
    if !flags.chars().all(|c| c.is_ascii_alphabetic() || c == '-') {
        return exec_err!("invalid regular expression flags '{flags:.40}': use letters such as i");
    }
    let cost = match flags.replace('g', "").as_str() {
        "" => regex_cost(pattern, false),
        flags => regex_cost(&format!("(?{flags}){pattern}"), false),
    };
    cost.map(drop).map_err(DataFusionError::Execution)
}

/// Returns the arguments for a range of rows.
pub(crate) fn slice_args(args: &ScalarFunctionArgs, rows: Range<usize>) -> ScalarFunctionArgs {
    let slice = |arg: &ColumnarValue| match arg {
        ColumnarValue::Array(values) => ColumnarValue::Array(values.slice(rows.start, rows.len())),
        constant => constant.clone(),
    };
    ScalarFunctionArgs {
        args: args.args.iter().map(slice).collect(),
        number_rows: rows.len(),
        ..args.clone()
    }
}

/// Splits rows with the given string lengths into chunks.
fn split_into_chunks(string_lengths: &[u64], boundaries: &[usize]) -> Vec<Range<usize>> {
    let mut chunks = Vec::new();
    let mut first = 0;
    let mut cost = 0;
    for (row, bytes) in string_lengths.iter().enumerate() {
        if row > first
            && (cost + bytes * bytes > MAX_CHUNK_COST || boundaries.binary_search(&row).is_ok())
        {
            chunks.push(first..row);
            (first, cost) = (row, 0);
        }
        cost += bytes * bytes;
    }
    chunks.push(first..string_lengths.len());
    chunks
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::array::StringArray;

    use super::*;

    #[test]
    fn chunk_holds_few_long_strings_or_many_short_ones() {
        assert_eq!(
            split_into_chunks(&[1, 50_000, 90_000, 60_000, 1], &[]),
            [0..2, 2..3, 3..5]
        );
        assert_eq!(split_into_chunks(&[1_000; 8_192], &[]).len(), 1);
        assert_eq!(split_into_chunks(&[], &[]).len(), 1);
    }

    #[test]
    fn chunk_holds_few_patterns_with_all_their_rows() {
        let patterns =
            StringArray::from_iter_values((0..400).map(|row| (100 + row % 40).to_string()));
        let (order, boundaries) = sort_by_pattern(&[SortColumn {
            values: Arc::new(patterns),
            options: None,
        }])
        .unwrap();
        assert_eq!(boundaries, [160, 320]);
        assert!(
            order
                .values()
                .iter()
                .enumerate()
                .all(|(index, row)| *row as usize % 40 == index / 10),
            "{order:?}"
        );
        assert_eq!(
            split_into_chunks(&[0; 400], &boundaries),
            [0..160, 160..320, 320..400]
        );
    }
}
