//! Checks that each accumulator returns the same for runs as for single rows.

use datafusion::arrow::array::{
    Float64Array, Int64Array, RecordBatch, StringViewArray, TimestampNanosecondArray,
};
use datafusion::arrow::compute::SortOptions;
use datafusion::common::ScalarValue;
use datafusion::execution::{FunctionRegistry, SessionState, SessionStateBuilder};
use datafusion::physical_expr::PhysicalSortExpr;
use datafusion::physical_expr::aggregate::AggregateExprBuilder;
use datafusion::physical_expr::expressions::{col, lit};

use super::*;

const GROUPS: usize = 9;

/// A function and its arguments. `↑` and `↓` mark the keys of `ORDER BY`, and `!` is `IGNORE NULLS`.
const CALLS: [&str; 37] = [
    "count x",
    "sum x",
    "sum n",
    "avg x",
    "min x",
    "max x",
    "max n",
    "min time",
    "max text",
    "min tag",
    "bool_and flag",
    "bool_or flag",
    "stddev x",
    "corr x y",
    "regr_avgx y x",
    "median y",
    "percentile_cont y 0.25",
    "percentile_disc n 0.25",
    "mode x",
    "mode text",
    "approx_percentile x 0.25",
    "approx_distinct text",
    "first x time",
    "last text time",
    "arg_max time x",
    "arg_min text n",
    "arg_max n text",
    "first_value n ↑time",
    "first_value n ↓x",
    "first_value ! x ↓time",
    "last_value text ↑time ↓n",
    "last_value ! n ↑text",
    "last_value n ↓y",
    "first_value n",
    "last_value ! text",
    "any_value x",
    "bit_or n",
];

struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % limit
    }

    /// Returns few different values, so that there are ties. Of ten, `nulls` are NULL.
    fn column<T: Copy>(&mut self, rows: usize, nulls: usize, values: &[T]) -> Vec<Option<T>> {
        let value = |_| (self.below(10) >= nulls).then(|| values[self.below(values.len())]);
        (0..rows).map(value).collect()
    }
}

fn random_batch(random: &mut Random, seed: usize) -> (RecordBatch, Runs, Option<BooleanArray>) {
    let max_rows = [3, 20, 150][seed % 3];
    let mut bounds = vec![0];
    // The first runs create the groups, as in the operator.
    let groups: Vec<usize> = (0..12).map(|run| run % GROUPS).collect();
    for _ in &groups {
        bounds.push(bounds[bounds.len() - 1] + 1 + random.below(max_rows) as u32);
    }
    let runs = Runs::new(bounds, groups, GROUPS);

    let rows = runs.rows();
    let nulls = [0, 1, 9, 0][seed % 4];
    let ordinary = [0.25, -3.5, 7.0, 0.0, 1e3];
    let special = [0.25, -0.0, 0.0, 7.0, f64::NAN, f64::INFINITY];
    let floats = if seed.is_multiple_of(5) {
        &special[..]
    } else {
        &ordinary[..]
    };
    let texts = ["", "idle", "a text that is not stored inline"];
    let tags = runs.row_groups().iter().map(|group| texts[group % 3]);
    let times = random.column(rows, 0, &[i64::MIN, -4, 0, 1, 2, 3, 5, i64::MAX]);
    let booleans =
        |random: &mut Random| BooleanArray::from(random.column(rows, nulls, &[true, false]));
    let columns: [(&str, ArrayRef); 7] = [
        (
            "x",
            Arc::new(Float64Array::from(random.column(rows, nulls, floats))),
        ),
        (
            "y",
            Arc::new(Float64Array::from(random.column(rows, nulls, &ordinary))),
        ),
        (
            "n",
            Arc::new(Int64Array::from(random.column(
                rows,
                nulls,
                &[-9, 0, 1, 4, 77],
            ))),
        ),
        (
            "text",
            Arc::new(StringViewArray::from(random.column(rows, nulls, &texts))),
        ),
        ("tag", Arc::new(StringViewArray::from_iter_values(tags))),
        ("time", Arc::new(TimestampNanosecondArray::from(times))),
        ("flag", Arc::new(booleans(random))),
    ];
    let columns = columns.map(|(name, column)| (name, column, true));
    let batch = RecordBatch::try_from_iter_with_nullable(columns).unwrap();
    (batch, runs, (seed % 7 < 3).then(|| booleans(random)))
}

fn parse_call(
    text: &str,
    session: &SessionState,
    batch: &RecordBatch,
) -> Arc<AggregateFunctionExpr> {
    let schema = batch.schema();
    let mut words = text.split(' ');
    let function = session.udaf(words.next().unwrap()).unwrap();
    let mut arguments = Vec::new();
    let mut keys = Vec::new();
    for word in words.filter(|word| *word != "!") {
        if let Some(name) = word.strip_prefix(['↑', '↓']) {
            let order = SortOptions::new(word.starts_with('↓'), word.starts_with('↓'));
            keys.push(PhysicalSortExpr::new(col(name, &schema).unwrap(), order));
        } else {
            arguments.push(match word.parse::<f64>() {
                Ok(number) => lit(number),
                Err(_) => col(word, &schema).unwrap(),
            });
        }
    }
    let call = AggregateExprBuilder::new(function, arguments)
        .order_by(keys)
        .with_ignore_nulls(text.contains('!'));
    Arc::new(call.schema(schema).alias(text).build().unwrap())
}

/// Returns the accumulator that DataFusion's operator uses.
fn regular_accumulator(call: &Arc<AggregateFunctionExpr>) -> Box<dyn GroupsAccumulator> {
    if call.groups_accumulator_supported() {
        return call.create_groups_accumulator().unwrap();
    }
    let call = call.clone();
    Box::new(GroupsAccumulatorAdapter::new(move || {
        call.create_accumulator()
    }))
}

/// Returns the results as text. Floats are rounded, after a scaling that makes ties unlikely.
fn results(accumulator: &mut dyn GroupsAccumulator) -> Vec<String> {
    let results = accumulator.evaluate(EmitTo::All).unwrap();
    let text = |row| match ScalarValue::try_from_array(&results, row).unwrap() {
        ScalarValue::Float64(Some(value)) if value.abs() < 1e-9 => "0".to_owned(),
        ScalarValue::Float64(Some(value)) => format!("{:.6e}", value * std::f64::consts::PI),
        other => format!("{other:?}"),
    };
    (0..results.len()).map(text).collect()
}

#[test]
fn runs_give_the_results_and_states_of_single_rows() {
    let mut session = SessionStateBuilder::new().with_default_features().build();
    crate::functions::register(&mut session);
    crate::workarounds::register(&mut session);

    for seed in 0..60 {
        let mut random = Random(seed as u64);
        let batches = [(); 2].map(|()| random_batch(&mut random, seed));
        for text in CALLS {
            // Whether a mean of infinities is NaN depends on the order of its terms.
            if text.starts_with("regr_avgx") && seed.is_multiple_of(5) {
                continue;
            }
            let call = parse_call(text, &session, &batches[0].0);
            let mut by_rows = regular_accumulator(&call);
            let mut by_runs = [(); 2].map(|()| create_accumulator(&call, true).unwrap());
            for (batch, runs, filter) in &batches {
                let keys = call.order_bys().iter().map(|key| key.expr.clone());
                let arguments: Vec<ArrayRef> = (call.expressions().into_iter().chain(keys))
                    .map(|expr| expr.evaluate(batch).unwrap())
                    .map(|values| values.into_array(runs.rows()).unwrap())
                    .collect();
                let filter = filter.as_ref();
                by_rows
                    .update_batch(&arguments, runs.row_groups(), filter, GROUPS)
                    .unwrap();
                for accumulator in &mut by_runs {
                    update(accumulator.as_mut(), &arguments, runs, filter).unwrap();
                }
            }

            let expected = results(by_rows.as_mut());
            let [finished, partial] = &mut by_runs;
            assert_eq!(results(finished.as_mut()), expected, "{text}, seed {seed}");

            let states = partial.state(EmitTo::All).unwrap();
            let mut merged = regular_accumulator(&call);
            let groups: Vec<usize> = (0..GROUPS).collect();
            merged.merge_batch(&states, &groups, GROUPS).unwrap();
            assert_eq!(results(merged.as_mut()), expected, "{text}, seed {seed}");
        }
    }
}
