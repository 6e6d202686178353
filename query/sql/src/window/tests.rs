//! Compares the evaluator with the definition of each function, on random rows, frames and batches.

use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, BooleanArray, Float64Array, Int64Array, RecordBatch};
use datafusion::arrow::compute::{SortOptions, cast, concat_batches, filter_record_batch};
use datafusion::arrow::datatypes::{DataType, Schema, SchemaRef};
use datafusion::common::ScalarValue;
use datafusion::execution::FunctionRegistry;
use datafusion::execution::memory_pool::{
    MemoryConsumer, MemoryPool, MemoryReservation, UnboundedMemoryPool,
};
use datafusion::execution::session_state::{SessionState, SessionStateBuilder};
use datafusion::logical_expr::{
    WindowFrame, WindowFrameBound, WindowFrameUnits, WindowFunctionDefinition,
};
use datafusion::physical_expr::aggregate::AggregateExprBuilder;
use datafusion::physical_expr::expressions::{col, lit};
use datafusion::physical_expr::window::WindowExpr;
use datafusion::physical_expr::{PhysicalExpr, PhysicalSortExpr};
use datafusion::physical_plan::windows::create_window_expr;
use xxhash_rust::xxh3::xxh3_64;

use super::call::{HAS_FILTER, IGNORES_NULLS, IS_AGGREGATE, IS_DISTINCT};
use super::{WindowEvaluator, decode_call};
use crate::functions::time_series::APPROX_DISTINCT;

/// Each function, its options, and its arguments: names of columns, or numbers.
const CALLS: [(&str, u8, &[&str]); 34] = [
    ("row_number", 0, &[]),
    ("rank", 0, &[]),
    ("dense_rank", 0, &[]),
    ("cume_dist", 0, &[]),
    ("state_number", 0, &["text"]),
    ("lag", 0, &["text", "2"]),
    ("lag", IGNORES_NULLS, &["int", "2"]),
    ("lead", 0, &["int", "3"]),
    ("lead", IGNORES_NULLS, &["text", "2"]),
    ("first_value", 0, &["text"]),
    ("first_value", IGNORES_NULLS, &["int"]),
    ("last_value", IGNORES_NULLS, &["text"]),
    ("nth_value", IGNORES_NULLS, &["int", "3"]),
    ("nth_value", 0, &["int", "-2"]),
    ("count", IS_AGGREGATE | HAS_FILTER, &["int"]),
    ("count", IS_AGGREGATE | IS_DISTINCT, &["text"]),
    ("sum", IS_AGGREGATE, &["int"]),
    ("sum", IS_AGGREGATE | HAS_FILTER, &["float"]),
    ("avg", IS_AGGREGATE, &["float"]),
    ("min", IS_AGGREGATE, &["float"]),
    ("max", IS_AGGREGATE | HAS_FILTER, &["int"]),
    ("max", IS_AGGREGATE | HAS_FILTER, &["text"]),
    ("bool_and", IS_AGGREGATE, &["flag"]),
    ("bit_xor", IS_AGGREGATE, &["int"]),
    ("var", IS_AGGREGATE, &["float"]),
    ("covar_pop", IS_AGGREGATE, &["float", "float"]),
    ("median", IS_AGGREGATE, &["float"]),
    ("percentile_cont", IS_AGGREGATE, &["float", "0.3"]),
    ("array_agg", IS_AGGREGATE | HAS_FILTER, &["int"]),
    ("mode", IS_AGGREGATE, &["text"]),
    ("percentile_disc", IS_AGGREGATE, &["int", "0.3"]),
    ("approx_percentile", IS_AGGREGATE, &["float", "0.3"]),
    (APPROX_DISTINCT, IS_AGGREGATE, &["text"]),
    ("regr_count", IS_AGGREGATE, &["float", "float"]),
];

/// The functions that refuse a sliding frame.
const GROWING_ONLY: [&str; 4] = [
    "mode",
    "percentile_disc",
    "approx_percentile",
    APPROX_DISTINCT,
];

struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = xxh3_64(&self.0.to_le_bytes());
        self.0 as usize % limit
    }

    fn optional(&mut self, limit: usize) -> Option<i64> {
        (self.below(4) > 0).then(|| self.below(limit) as i64 - 3)
    }
}

/// A frame. An offset is negative for `PRECEDING`, and `None` for `UNBOUNDED`.
#[derive(Clone, Copy, Debug)]
struct Frame {
    units: WindowFrameUnits,
    start: Option<i64>,
    end: Option<i64>,
}

impl Frame {
    fn random(random: &mut Random) -> Frame {
        use WindowFrameUnits::{Groups, Range, Rows};
        let start = random.optional(6);
        let end = random.optional(8);
        Frame {
            units: [Rows, Range, Groups][random.below(3)],
            start,
            end: end.map(|end| start.map_or(end, |start| start.max(end))),
        }
    }

    fn to_datafusion(self) -> WindowFrame {
        let scalar = |offset: Option<i64>| match self.units {
            WindowFrameUnits::Range => ScalarValue::Int64(offset.map(i64::abs)),
            _ => ScalarValue::UInt64(offset.map(i64::unsigned_abs)),
        };
        let bound = |offset: Option<i64>, if_unbounded: i64| match offset.unwrap_or(if_unbounded) {
            ..0 => WindowFrameBound::Preceding(scalar(offset)),
            0 => WindowFrameBound::CurrentRow,
            1.. => WindowFrameBound::Following(scalar(offset)),
        };
        WindowFrame::new_bounds(self.units, bound(self.start, -1), bound(self.end, 1))
    }

    /// Returns the frame of `row` among the keys of its partition.
    fn of(self, row: usize, keys: &[Option<i64>], order: SortOptions) -> Range<usize> {
        let place = |row: usize| match (self.units, keys[row]) {
            (WindowFrameUnits::Rows, _) => row as i64,
            (WindowFrameUnits::Groups, _) => keys[..=row].chunk_by(Option::eq).count() as i64,
            (_, None) if order.nulls_first => -1_000,
            (_, None) => 1_000,
            (_, Some(key)) if order.descending => -key,
            (_, Some(key)) => key,
        };
        let current = place(row);
        let is_null = self.units == WindowFrameUnits::Range && keys[row].is_none();
        let rows_before = |offset: i64, margin: i64| {
            let target = current + if is_null { 0 } else { offset } + margin;
            (0..keys.len()).filter(|row| place(*row) < target).count()
        };
        let start = self.start.map_or(0, |offset| rows_before(offset, 0));
        start..self.end.map_or(keys.len(), |offset| rows_before(offset, 1))
    }
}

fn new_session() -> SessionState {
    let mut session = SessionStateBuilder::new().with_default_features().build();
    crate::functions::register(&mut session);
    crate::workarounds::register(&mut session);
    session
}

fn new_reservation() -> MemoryReservation {
    let pool: Arc<dyn MemoryPool> = Arc::new(UnboundedMemoryPool::default());
    MemoryConsumer::new("test").register(&pool)
}

fn random_rows(random: &mut Random, keys: &[Option<i64>]) -> RecordBatch {
    let mut numbers = || Vec::from_iter(keys.iter().map(|_| random.optional(9)));
    let floats = Float64Array::from_iter(numbers().into_iter().map(|n| Some(n? as f64 / 4.0)));
    let flags = BooleanArray::from_iter(numbers().into_iter().map(|n| Some(n? > -2)));
    let text = cast(&Int64Array::from(numbers()), &DataType::Utf8View).unwrap();
    let columns: [(&str, ArrayRef); 5] = [
        ("key", Arc::new(Int64Array::from(keys.to_vec()))),
        ("int", Arc::new(Int64Array::from(numbers()))),
        ("float", Arc::new(floats)),
        ("flag", Arc::new(flags)),
        ("text", text),
    ];
    RecordBatch::try_from_iter_with_nullable(columns.map(|(name, column)| (name, column, true)))
        .unwrap()
}

fn parse_arguments(arguments: &[&str], schema: &Schema) -> Vec<Arc<dyn PhysicalExpr>> {
    let parse = |text: &&str| match (text.parse::<i64>(), text.parse::<f64>()) {
        (Ok(integer), _) => lit(integer),
        (_, Ok(float)) => lit(float),
        _ => col(text, schema).unwrap(),
    };
    arguments.iter().map(parse).collect()
}

/// A call of a function over a frame.
#[derive(Clone, Copy, Debug)]
struct Call {
    name: &'static str,
    options: u8,
    arguments: &'static [&'static str],
    frame: Frame,
    order: SortOptions,
}

impl Call {
    fn to_expr(self, session: &SessionState, schema: &SchemaRef) -> Arc<dyn WindowExpr> {
        let mut arguments = parse_arguments(self.arguments, schema);
        if self.options & HAS_FILTER != 0 {
            arguments.push(col("flag", schema).unwrap());
        }
        let function = decode_call(self.name, self.options, session).unwrap();
        create_window_expr(
            &WindowFunctionDefinition::WindowUDF(function),
            self.name.to_owned(),
            &arguments,
            &[],
            &[PhysicalSortExpr::new(
                col("key", schema).unwrap(),
                self.order,
            )],
            Arc::new(self.frame.to_datafusion()),
            schema.clone(),
            false,
            false,
            None,
        )
        .unwrap()
    }

    /// Returns the result for `row` of one partition, or `None` for a NULL without a type.
    fn expected(
        self,
        session: &SessionState,
        partition: &RecordBatch,
        keys: &[Option<i64>],
        row: usize,
    ) -> Option<ScalarValue> {
        let frame = self.frame.of(row, keys, self.order);
        if self.options & IS_AGGREGATE != 0 {
            return Some(self.aggregate(session, &partition.slice(frame.start, frame.len())));
        }

        let value = |row| ScalarValue::try_from_array(&partition[self.arguments[0]], row).unwrap();
        let values = |rows: Range<usize>| {
            let is_kept = move |value: &ScalarValue| self.options == 0 || !value.is_null();
            rows.map(value).filter(is_kept)
        };
        let n: i64 = self.arguments.get(1).map_or(1, |n| n.parse().unwrap());
        let skipped = n.unsigned_abs() as usize - 1;
        let first_peer = keys.iter().position(|key| *key == keys[row]).unwrap();
        let last_peer = keys.iter().rposition(|key| *key == keys[row]).unwrap();
        let number = |number: usize| Some(ScalarValue::from(number as i64));
        match self.name {
            "row_number" => number(row + 1),
            "rank" => number(first_peer + 1),
            "dense_rank" => number(keys[..=row].chunk_by(Option::eq).count()),
            "cume_dist" => Some(((last_peer + 1) as f64 / keys.len() as f64).into()),
            "state_number" => number(1 + (0..row).filter(|i| value(*i) != value(i + 1)).count()),
            "lag" => values(0..row).nth_back(skipped),
            "lead" => values(row + 1..keys.len()).nth(skipped),
            _ if self.name == "last_value" || n < 0 => values(frame).nth_back(skipped),
            _ => values(frame).nth(skipped),
        }
    }

    fn aggregate(self, session: &SessionState, rows: &RecordBatch) -> ScalarValue {
        let flags = rows["flag"].as_any().downcast_ref().unwrap();
        let rows = match self.options & HAS_FILTER {
            0 => rows.clone(),
            _ => filter_record_batch(rows, flags).unwrap(),
        };
        let arguments = parse_arguments(self.arguments, &rows.schema());
        let values = arguments.iter().map(|argument| {
            let value = argument.evaluate(&rows).unwrap();
            value.into_array(rows.num_rows()).unwrap()
        });
        let values: Vec<ArrayRef> = values.collect();

        let mut accumulator =
            AggregateExprBuilder::new(session.udaf(self.name).unwrap(), arguments)
                .schema(rows.schema())
                .alias(self.name)
                .with_distinct(self.options & IS_DISTINCT != 0)
                .build()
                .and_then(|aggregate| aggregate.create_accumulator())
                .unwrap();
        accumulator.update_batch(&values).unwrap();
        accumulator.evaluate().unwrap()
    }
}

fn new_evaluator(
    session: &SessionState,
    calls: &[Call],
    input: &SchemaRef,
    batch_rows: usize,
) -> WindowEvaluator {
    let functions = Vec::from_iter(calls.iter().map(|call| call.to_expr(session, input)));
    let results = functions.iter().map(|function| function.field().unwrap());
    let fields = Vec::from_iter(input.fields().iter().cloned().chain(results));
    let output = Arc::new(Schema::new(fields));
    WindowEvaluator::try_new(&functions, input.clone(), output, batch_rows).unwrap()
}

/// Evaluates one call over `rows`, which it pushes in random batches.
fn evaluate(
    session: &SessionState,
    call: Call,
    rows: &RecordBatch,
    starts: &[usize],
    random: &mut Random,
) -> ArrayRef {
    let mut evaluator = new_evaluator(session, &[call], &rows.schema(), 1 + random.below(20));
    let reservation = new_reservation();
    let mut batches = Vec::new();
    let mut first = 0;
    while first < rows.num_rows() {
        let end = rows.num_rows().min(first + random.below(12));
        let starts_here = starts.iter().filter(|start| (first..end).contains(*start));
        let starts_here = Vec::from_iter(starts_here.map(|start| start - first));
        let batch = rows.slice(first, end - first);
        evaluator.push(batch, &starts_here).unwrap();
        if end == rows.num_rows() || (starts.contains(&end) && random.below(2) == 0) {
            evaluator.finish();
        }
        batches.extend(std::iter::from_fn(|| {
            evaluator.next_batch(&reservation).unwrap()
        }));
        first = end;
    }

    let output = concat_batches(&batches[0].schema(), &batches).unwrap();
    assert_eq!(output.columns()[..rows.num_columns()], *rows.columns());
    output.column(rows.num_columns()).clone()
}

#[test]
fn results_match_the_definitions_in_any_batches() {
    let session = new_session();
    for seed in 0..40 {
        let mut random = Random(seed);
        let order = SortOptions::new(random.below(2) == 0, random.below(2) == 0);
        let mut keys = Vec::new();
        let mut starts = vec![0];
        for longest in [25, 2, 10] {
            let mut partition =
                Vec::from_iter((0..=random.below(longest)).map(|_| random.optional(14)));
            let sign = if order.descending { -1 } else { 1 };
            partition
                .sort_by_key(|key| (key.is_none() != order.nulls_first, key.map(|n| n * sign)));
            keys.extend(partition);
            starts.push(keys.len());
        }
        let rows = random_rows(&mut random, &keys);

        for (name, options, arguments) in CALLS {
            let mut frame = Frame::random(&mut random);
            frame.start = frame.start.filter(|_| !GROWING_ONLY.contains(&name));
            let call = Call {
                name,
                options,
                arguments,
                frame,
                order,
            };
            let results = evaluate(&session, call, &rows, &starts, &mut random);
            for &[start, end] in starts.array_windows() {
                let partition = rows.slice(start, end - start);
                for row in start..end {
                    let actual = ScalarValue::try_from_array(&results, row).unwrap();
                    let expected =
                        call.expected(&session, &partition, &keys[start..end], row - start);
                    let is_equal = match (&actual, &expected) {
                        (ScalarValue::Float64(Some(a)), Some(ScalarValue::Float64(Some(b)))) => {
                            (a - b).abs() < 1e-9
                        }
                        (_, Some(expected)) => actual == *expected,
                        (_, None) => actual.is_null(),
                    };
                    assert!(
                        is_equal,
                        "seed {seed}, row {row}, {call:?}: {actual:?} instead of {expected:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn memory_does_not_grow_with_the_partition() {
    let session = new_session();
    let mut random = Random(1);
    let rows = random_rows(&mut random, &[None; 500]);
    let calls = CALLS.map(|(name, options, arguments)| Call {
        name,
        options,
        arguments,
        frame: Frame {
            units: WindowFrameUnits::Range,
            start: (name != "first_value" && name != "sum").then_some(-5),
            end: Some(2),
        },
        order: SortOptions::default(),
    });
    // `cume_dist` needs the whole partition, and the accumulators are slow without optimization.
    let is_tested = |call: &Call| {
        !matches!(call.name, "cume_dist" | "array_agg" | "max")
            && !GROWING_ONLY.contains(&call.name)
    };
    let calls = Vec::from_iter(calls.into_iter().filter(is_tested));

    let mut evaluator = new_evaluator(&session, &calls, &rows.schema(), 500);
    let reservation = new_reservation();
    let mut sizes = Vec::new();
    for first in (0..20_000).step_by(500) {
        let mut columns = rows.columns().to_vec();
        columns[0] = Arc::new(Int64Array::from_iter_values(first..first + 500));
        let batch = RecordBatch::try_new(rows.schema(), columns).unwrap();
        evaluator.push(batch, &[]).unwrap();
        while evaluator.next_batch(&reservation).unwrap().is_some() {}
        sizes.push(reservation.size());
    }
    assert!(sizes[39] < sizes[9] * 3 / 2, "{sizes:?}");
}

#[test]
fn running_approx_distinct_matches_the_sketch_beyond_its_size() {
    let session = new_session();
    let values: ArrayRef = Arc::new(Int64Array::from_iter_values(0..10_000));
    let flags: ArrayRef = Arc::new(BooleanArray::new_null(10_000));
    let rows = RecordBatch::try_from_iter([("key", values), ("flag", flags)]).unwrap();
    let call = Call {
        name: APPROX_DISTINCT,
        options: IS_AGGREGATE,
        arguments: &["key"],
        frame: Frame {
            units: WindowFrameUnits::Rows,
            start: None,
            end: Some(0),
        },
        order: SortOptions::default(),
    };

    let results = evaluate(&session, call, &rows, &[0], &mut Random(1));
    for count in [4_096, 4_097, 10_000] {
        let actual = ScalarValue::try_from_array(&results, count - 1).unwrap();
        assert_eq!(actual, call.aggregate(&session, &rows.slice(0, count)));
    }
}
