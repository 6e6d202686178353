//! Internal aggregates that find the series of a group, and the time that each covers.
//!
//! ```text
//! alluvium.series_spans(value or stored summary, time, CounterSeries as JSON, tags…)
//! span: length of the key (`u32`), key, first time (`i64`), last time (`i64`)
//! ```
//!
//! The intermediate state is a sequence of spans, whose numbers are little-endian.

use std::ops::Range;
use std::sync::Arc;

use arrow_util::stored;
use arrow_util::summary::Summary;
use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, LargeBinaryBuilder, UInt32Array,
};
use datafusion::arrow::compute::{cast, partition, take};
use datafusion::arrow::datatypes::{
    DataType, FieldRef, Int32Type, TimeUnit, TimestampNanosecondType,
};
use datafusion::common::{Result, ScalarValue, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Expr, GroupsAccumulator, Signature, Volatility,
    lit,
};

use super::accumulator::{
    Aggregation, GroupState, GroupedAccumulator, Groups, SingleAccumulator, binary_state_field,
};
use super::counter_series::{CounterSeries, SeriesSpan, SeriesSpans};
use super::{constant, invalid_arguments, invalid_state};
use crate::runs::Runs;

/// The name of the aggregate that returns the spans.
pub const SERIES_SPANS: &str = "alluvium.series_spans";
/// The name of the aggregate whose spans have only the last time of each series.
pub const LAST_SERIES_TIMES: &str = "alluvium.last_series_times";
/// The name of the aggregate that returns true if its rows are one counter, and otherwise fails.
pub(crate) const IS_ONE_COUNTER: &str = "alluvium.is_one_counter";
/// The position of the first tag among the arguments.
const FIRST_TAG: usize = 3;
/// Number of recent spans of a group in which a row looks for its series.
const SEARCHED_SPANS: usize = 8;

/// Registers the aggregates.
pub(super) fn register(session: &mut SessionState) {
    for name in [SERIES_SPANS, LAST_SERIES_TIMES, IS_ONE_COUNTER] {
        session
            .register_udaf(series_udaf(name))
            .expect("registering a function cannot fail");
    }
}

/// Returns the aggregate with one of the names of this module.
pub(crate) fn series_udaf(name: &'static str) -> Arc<AggregateUDF> {
    let signature = Signature::user_defined(Volatility::Immutable);
    Arc::new(AggregateUDF::new_from_impl(SeriesUdaf { name, signature }))
}

impl CounterSeries {
    /// Returns the argument that follows the time.
    pub(crate) fn to_argument(&self) -> Expr {
        // An aggregate receives a constant once per row, and views share their text.
        let json = serde_json::to_string(self).expect("names serialize to JSON");
        lit(ScalarValue::Utf8View(Some(json)))
    }

    /// Reads the argument that follows the time.
    pub fn from_argument(argument: &ScalarValue) -> Option<CounterSeries> {
        serde_json::from_str(argument.try_as_str()??).ok()
    }
}

/// Decodes a result of [`SERIES_SPANS`] or [`LAST_SERIES_TIMES`].
pub(crate) fn decode_spans(mut bytes: &[u8]) -> impl Iterator<Item = SeriesSpan> {
    std::iter::from_fn(move || {
        let (length, rest) = bytes.split_first_chunk()?;
        let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        let (first, rest) = rest.split_first_chunk()?;
        let (last, rest) = rest.split_first_chunk()?;
        bytes = rest;
        Some(SeriesSpan {
            key: key.into(),
            first: i64::from_le_bytes(*first),
            last: i64::from_le_bytes(*last),
        })
    })
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct SeriesUdaf {
    name: &'static str,
    signature: Signature,
}

impl SeriesUdaf {
    fn aggregation(&self, args: &AccumulatorArgs<'_>) -> Result<SpanAggregation> {
        let name = self.name;
        match CounterSeries::from_argument(constant(name, &args.exprs[2])?) {
            Some(series) if FIRST_TAG + series.tags.len() == args.exprs.len() => {
                Ok(SpanAggregation { name, series })
            }
            _ => plan_err!("{name} is internal: use increase or a similar aggregate"),
        }
    }
}

impl AggregateUDFImpl for SeriesUdaf {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, arg_types: &[DataType]) -> Result<Vec<DataType>> {
        match arg_types {
            [_, DataType::Timestamp(TimeUnit::Nanosecond, _), _, _, ..] => Ok(arg_types.to_vec()),
            _ => invalid_arguments(self.name, arg_types, "value, time, names, tags"),
        }
    }

    fn return_type(&self, _arg_types: &[DataType]) -> Result<DataType> {
        Ok(match self.name {
            IS_ONE_COUNTER => DataType::Boolean,
            _ => DataType::LargeBinary,
        })
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        Ok(binary_state_field(args.name))
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        AggregateOrderSensitivity::Insensitive
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        Ok(Box::new(SingleAccumulator::new(self.aggregation(&args)?)))
    }

    fn groups_accumulator_supported(&self, _args: AccumulatorArgs<'_>) -> bool {
        true
    }

    fn create_groups_accumulator(
        &self,
        args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn GroupsAccumulator>> {
        Ok(GroupedAccumulator::boxed(self.aggregation(&args)?))
    }
}

/// The spans of one group. A series may have several.
#[derive(Debug, Default)]
struct GroupSpans {
    spans: SeriesSpans,
    key_bytes: usize,
}

impl GroupState for GroupSpans {
    fn heap_bytes(&self) -> usize {
        usize::from(self.spans.spilled()) * self.spans.capacity() * size_of::<SeriesSpan>()
            + self.key_bytes
    }
}

#[derive(Debug)]
struct SpanAggregation {
    name: &'static str,
    series: CounterSeries,
}

impl SpanAggregation {
    fn add(&self, group: &mut GroupSpans, key: &[u8], first: i64, last: i64) {
        let spans = &mut group.spans;
        let mut recent = spans.iter_mut().rev().take(SEARCHED_SPANS);
        if let Some(span) = recent.find(|span| span.key[..] == *key) {
            span.first = span.first.min(first);
            span.last = span.last.max(last);
            return;
        }

        if spans.len() == spans.capacity() {
            self.series.compact(spans);
            spans.reserve_exact(spans.len().max(1));
            group.key_bytes = spans.iter().map(|span| span.key.len()).sum();
        }
        group.key_bytes += key.len();
        let key = key.into();
        spans.push(SeriesSpan { key, first, last });
    }
}

/// The runs of rows with equal tags in a batch, so that a key is built once for each.
struct SeriesRuns {
    /// The row after the last one of each run.
    ends: Vec<u32>,
    keys: Vec<u8>,
    key_ranges: Vec<Range<usize>>,
    /// The run that was found last.
    current: usize,
}

impl SeriesRuns {
    /// Takes one or more `tags`, each of which may be run-end encoded.
    fn new(tags: &[ArrayRef]) -> Result<SeriesRuns> {
        let mut ends = Vec::new();
        let mut plain = Vec::new();
        for tag in tags.iter().filter(|tag| !tag.is_empty()) {
            match tag.as_run_opt::<Int32Type>() {
                Some(runs) => ends.extend(runs.run_ends().sliced_values().map(|end| end as u32)),
                None => plain.push(tag.clone()),
            }
        }
        if !plain.is_empty() {
            let ranges = partition(&plain)?.ranges();
            ends.extend(ranges.iter().map(|rows| rows.end as u32));
        }
        ends.sort();
        ends.dedup();

        let last_rows = UInt32Array::from_iter_values(ends.iter().map(|end| end - 1));
        let mut values = Vec::new();
        for tag in tags {
            let of_runs = match tag.as_run_opt::<Int32Type>() {
                Some(runs) => {
                    let indexes = runs.get_physical_indices(last_rows.values())?;
                    let indexes = indexes.into_iter().map(|index| index as u32);
                    take(runs.values(), &UInt32Array::from_iter_values(indexes), None)?
                }
                None => take(tag, &last_rows, None)?,
            };
            let texts = cast(&of_runs, &DataType::Utf8View)?;
            values.push(texts.as_string_view().clone());
        }

        let mut keys = Vec::new();
        let mut key_ranges = Vec::with_capacity(ends.len());
        for run in 0..ends.len() {
            let start = keys.len();
            for tag in &values {
                SeriesSpan::encode_tag(tag.is_valid(run).then(|| tag.value(run)), &mut keys);
            }
            key_ranges.push(start..keys.len());
        }
        Ok(SeriesRuns {
            ends,
            keys,
            key_ranges,
            current: 0,
        })
    }

    /// Returns the key and the end of the run with `row`. Rows must be requested in order.
    fn find(&mut self, row: usize) -> (&[u8], usize) {
        while self.ends[self.current] as usize <= row {
            self.current += 1;
        }
        let key = &self.keys[self.key_ranges[self.current].clone()];
        (key, self.ends[self.current] as usize)
    }
}

impl Aggregation for SpanAggregation {
    type State = GroupSpans;

    fn reads_argument(&self, position: usize) -> bool {
        position != FIRST_TAG - 1
    }

    fn accepts_encoded(&self, position: usize) -> bool {
        position >= FIRST_TAG
    }

    fn update(
        &self,
        groups: &mut Groups<GroupSpans>,
        arguments: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        let mut series = SeriesRuns::new(&arguments[FIRST_TAG..])?;
        let Some(summaries) = arguments[0].as_string_view_opt() else {
            let times = arguments[1].as_primitive::<TimestampNanosecondType>();
            groups.modify_each(rows, |group, row| {
                let (key, _) = series.find(row);
                self.add(group, key, times.value(row), times.value(row));
            });
            return Ok(());
        };

        let mut bytes = Vec::new();
        for (row, group) in rows {
            stored::from_text(summaries.value(row), &mut bytes).map_err(invalid_state)?;
            // The summary follows the format and the encoding, which the statistic's own call checks.
            let summary = bytes.get(2..).and_then(Summary::decode);
            let mut times = summary.iter().flat_map(Summary::points).map(|p| p.time);
            if let Some(first) = times.next() {
                let last = times.last().unwrap_or(first);
                let (key, _) = series.find(row);
                groups.modify(group, |group| self.add(group, key, first, last));
            }
        }
        Ok(())
    }

    fn update_runs(
        &self,
        groups: &mut Groups<GroupSpans>,
        arguments: &[ArrayRef],
        runs: &Runs,
    ) -> Result<()> {
        if arguments[0].as_string_view_opt().is_some() {
            let rows = runs.row_groups().iter().copied().enumerate();
            return self.update(groups, arguments, rows);
        }

        let mut series = SeriesRuns::new(&arguments[FIRST_TAG..])?;
        let times = arguments[1].as_primitive::<TimestampNanosecondType>();
        for (mut rows, group) in runs.iter() {
            while !rows.is_empty() {
                let (key, end) = series.find(rows.start);
                let times = &times.values()[rows.start..end.min(rows.end)];
                let widen = |(first, last): (i64, i64), &time| (first.min(time), last.max(time));
                let (first, last) = times.iter().fold((i64::MAX, i64::MIN), widen);
                groups.modify(group, |group| self.add(group, key, first, last));
                rows.start += times.len();
            }
        }
        Ok(())
    }

    fn merge(
        &self,
        groups: &mut Groups<GroupSpans>,
        exported: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        let exported = exported[0].as_binary::<i64>();
        groups.modify_each(rows, |group, row| {
            for span in decode_spans(exported.value(row)) {
                self.add(group, &span.key, span.first, span.last);
            }
        });
        Ok(())
    }

    fn export(&self, states: &[GroupSpans]) -> Result<Vec<ArrayRef>> {
        let mut encoded = LargeBinaryBuilder::with_capacity(states.len(), 0);
        let mut bytes = Vec::new();
        for group in states {
            bytes.clear();
            for span in &group.spans {
                bytes.extend_from_slice(&(span.key.len() as u32).to_le_bytes());
                bytes.extend_from_slice(&span.key);
                bytes.extend_from_slice(&span.first.to_le_bytes());
                bytes.extend_from_slice(&span.last.to_le_bytes());
            }
            encoded.append_value(&bytes);
        }
        Ok(vec![Arc::new(encoded.finish())])
    }

    fn evaluate(&self, states: &mut [GroupSpans]) -> Result<ArrayRef> {
        for group in states.iter_mut() {
            self.series.compact(&mut group.spans);
            match self.name {
                IS_ONE_COUNTER => self.series.ensure_one_counter(group.spans.clone())?,
                LAST_SERIES_TIMES => group.spans.iter_mut().for_each(|s| s.first = s.last),
                _ => {}
            }
        }
        Ok(match self.name {
            IS_ONE_COUNTER => Arc::new(BooleanArray::from(vec![true; states.len()])),
            _ => self.export(states)?.swap_remove(0),
        })
    }
}
