//! Checks that run aggregation produces the same groups as DataFusion's aggregate on a variety of
//! inputs.

use datafusion::arrow::array::{
    ArrayRef, Float64Array, Int64Array, RecordBatch, StringViewArray, StringViewBuilder,
};
use datafusion::arrow::compute::SortOptions;
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::arrow::util::pretty::pretty_format_batches;
use datafusion::datasource::memory::MemorySourceConfig;
use datafusion::datasource::source::DataSourceExec;
use datafusion::execution::config::SessionConfig;
use datafusion::execution::memory_pool::GreedyMemoryPool;
use datafusion::execution::runtime_env::RuntimeEnvBuilder;
use datafusion::execution::{FunctionRegistry, SessionStateBuilder};
use datafusion::physical_expr::aggregate::{AggregateExprBuilder, AggregateFunctionExpr};
use datafusion::physical_expr::expressions::{col, lit};
use datafusion::physical_expr::{LexOrdering, PhysicalSortExpr};
use datafusion::physical_plan::aggregates::PhysicalGroupBy;
use datafusion::physical_plan::collect;
use futures::TryStreamExt;
use sql::workarounds;

use super::*;

/// Number of rows after which the algorithm decides whether it suits the input.
const PROBE_ROWS: usize = 4_096;
const KEYS: [&str; 2] = ["device", "hour"];
const CALLS: [(&str, &str); 10] = [
    ("count", "*"),
    ("count", "x"),
    ("avg", "x"),
    ("sum", "x"),
    ("min", "x"),
    ("max", "x"),
    ("sum", "n"),
    ("min", "n"),
    ("max", "n"),
    ("max", "device"),
];

/// The shape of the input and the expected behaviour.
#[derive(Clone, Copy, Debug)]
struct Case {
    /// Number of group keys, and how many of them the input is sorted by.
    keys: usize,
    sorted_by: usize,
    hours: u64,
    max_run_rows: u64,
    has_special_floats: bool,
    /// Memory limit in bytes.
    memory_limit: usize,
    /// Whether some groups are emitted in several parts, which the final aggregate merges.
    emits_early: bool,
}

const DEFAULT_CASE: Case = Case {
    keys: 2,
    sorted_by: 0,
    hours: 40,
    max_run_rows: 200,
    has_special_floats: false,
    memory_limit: usize::MAX,
    emits_early: false,
};

/// Nearly every row has another key, so the regular operator takes over.
const FALLBACK_CASE: Case = Case {
    hours: 5_000,
    max_run_rows: 1,
    emits_early: true,
    ..DEFAULT_CASE
};

const CASES: [Case; 9] = [
    DEFAULT_CASE,
    Case {
        has_special_floats: true,
        ..DEFAULT_CASE
    },
    Case {
        keys: 1,
        has_special_floats: true,
        ..DEFAULT_CASE
    },
    Case {
        sorted_by: 1,
        max_run_rows: 20,
        ..DEFAULT_CASE
    },
    Case {
        sorted_by: 2,
        max_run_rows: 20,
        ..DEFAULT_CASE
    },
    // Not all groups fit into memory.
    Case {
        hours: 500,
        max_run_rows: 20,
        memory_limit: 64 << 10,
        emits_early: true,
        ..DEFAULT_CASE
    },
    // Runs are short, as in a memtable.
    Case {
        max_run_rows: 1,
        ..DEFAULT_CASE
    },
    Case {
        max_run_rows: 5,
        ..DEFAULT_CASE
    },
    FALLBACK_CASE,
];

fn schema() -> SchemaRef {
    let fields = [
        ("device", DataType::Utf8View),
        ("hour", DataType::Int64),
        ("x", DataType::Float64),
        ("n", DataType::Int64),
    ];
    Arc::new(Schema::new(
        fields
            .map(|(name, kind)| Field::new(name, kind, true))
            .to_vec(),
    ))
}

/// Returns a column in which equal strings have equal views if runs are short, as in a memtable.
fn device_column(devices: &[Option<String>], case: &Case) -> StringViewArray {
    let mut builder = match case.max_run_rows {
        ..=5 => StringViewBuilder::new().with_deduplicate_strings(),
        _ => StringViewBuilder::new(),
    };
    builder.extend(devices.iter().map(Option::as_deref));
    builder.finish()
}

fn rows(case: &Case) -> Vec<RecordBatch> {
    let mut seed = 7_u64;
    let mut random_below = |n: u64| {
        seed = seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) % n
    };

    let mut runs = 0;
    let mut batch = || {
        let mut devices = Vec::new();
        let mut hours = Vec::new();
        let mut floats = Vec::new();
        let mut integers = Vec::new();
        while devices.len() < 1_024 {
            runs += 1;
            let (device, hour) = match case.sorted_by {
                0 => (random_below(5), random_below(case.hours)),
                _ => (runs / 10, runs % 10),
            };
            let device = (device > 0).then(|| format!("phone with number {device:03}"));
            let hour = (hour > 0).then_some(hour as i64);

            for _ in 0..1 + random_below(case.max_run_rows) {
                devices.push(device.clone());
                hours.push(hour);
                floats.push(match random_below(20) {
                    0 => None,
                    1 if case.has_special_floats => Some(f64::NAN),
                    2 if case.has_special_floats => Some(-0.0),
                    // Sums of multiples of 0.25 are exact in any order.
                    quarters => Some((quarters as f64 - 5.0) / 4.0),
                });
                integers.push(Some(random_below(100) as i64 - 50).filter(|n| *n != 7));
            }
        }

        let columns: Vec<ArrayRef> = vec![
            Arc::new(device_column(&devices, case)),
            Arc::new(Int64Array::from(hours)),
            Arc::new(Float64Array::from(floats)),
            Arc::new(Int64Array::from(integers)),
        ];
        RecordBatch::try_new(schema(), columns).unwrap()
    };

    (0..12).map(|_| batch()).collect()
}

/// Returns DataFusion's partial aggregate over the case's input.
fn partial_aggregate(case: &Case) -> AggregateExec {
    let mut session = SessionStateBuilder::new().with_default_features().build();
    workarounds::register(&mut session);

    let schema = schema();
    let key = |name: &str| col(name, &schema).unwrap();
    let call = |(function, value): (&str, &str)| {
        let argument = if value == "*" { lit(1_i64) } else { key(value) };
        let call = AggregateExprBuilder::new(session.udaf(function).unwrap(), vec![argument]);
        Arc::new(
            call.schema(schema.clone())
                .alias(format!("{function}({value})"))
                .build()
                .unwrap(),
        )
    };

    let order = KEYS[..case.sorted_by].iter().map(|name| PhysicalSortExpr {
        expr: key(name),
        options: SortOptions::default(),
    });
    let order: Vec<LexOrdering> = LexOrdering::new(order).into_iter().collect();
    let input = MemorySourceConfig::try_new(&[rows(case)], schema.clone(), None)
        .unwrap()
        .try_with_sort_information(order)
        .unwrap();

    let keys = PhysicalGroupBy::new_single(
        KEYS[..case.keys]
            .iter()
            .map(|name| (key(name), (*name).to_owned()))
            .collect(),
    );
    let calls: Vec<Arc<AggregateFunctionExpr>> = CALLS.into_iter().map(call).collect();
    let filters = vec![None; calls.len()];
    let input = DataSourceExec::from_data_source(input);
    AggregateExec::try_new(
        AggregateMode::Partial,
        keys,
        calls,
        filters,
        input,
        schema.clone(),
    )
    .unwrap()
}

fn context(memory_limit: usize) -> Arc<TaskContext> {
    let env = RuntimeEnvBuilder::new()
        .with_memory_pool(Arc::new(GreedyMemoryPool::new(memory_limit)))
        .build_arc()
        .unwrap();
    let mut config = SessionConfig::new().with_batch_size(100);
    config
        .options_mut()
        .execution
        .skip_partial_aggregation_probe_rows_threshold = PROBE_ROWS;
    Arc::new(
        TaskContext::default()
            .with_session_config(config)
            .with_runtime(env),
    )
}

/// Runs the final aggregate over partial `states` and returns one line per group.
async fn finalize(partial: &AggregateExec, states: Vec<RecordBatch>) -> Vec<String> {
    let states = MemorySourceConfig::try_new_exec(&[states], partial.schema(), None).unwrap();
    let keys = partial.group_expr().as_final();
    let calls = partial.aggr_expr().to_vec();
    let filters = partial.filter_expr().to_vec();
    let final_aggregate = AggregateExec::try_new(
        AggregateMode::Final,
        keys,
        calls,
        filters,
        states,
        partial.input_schema(),
    )
    .unwrap();
    let groups = collect(Arc::new(final_aggregate), context(usize::MAX))
        .await
        .unwrap();
    let table = pretty_format_batches(&groups).unwrap().to_string();
    let mut lines: Vec<String> = table
        .lines()
        .filter(|line| line.starts_with('|'))
        .skip(1)
        .map(str::to_owned)
        .collect();
    lines.sort();
    lines
}

#[tokio::test]
async fn groups_match_the_regular_aggregate() {
    for case in CASES {
        let partial = partial_aggregate(&case);
        let expected = collect(Arc::new(partial.clone()), context(usize::MAX))
            .await
            .unwrap();
        let expected = finalize(&partial, expected).await;
        let states = collect(by_runs(&partial), context(case.memory_limit))
            .await
            .unwrap();
        let emitted: usize = states.iter().map(RecordBatch::num_rows).sum();
        assert_eq!(finalize(&partial, states).await, expected, "{case:?}");
        assert_eq!(
            emitted > expected.len(),
            case.emits_early,
            "{case:?}: {emitted} states of {} groups",
            expected.len()
        );
    }
}

#[tokio::test]
async fn first_groups_are_emitted_as_soon_as_they_are_complete() {
    let partial = partial_aggregate(&Case {
        sorted_by: 2,
        ..DEFAULT_CASE
    });
    let states = collect(by_runs(&partial), context(usize::MAX))
        .await
        .unwrap();
    // The input has more than 100 batches, with about one group each.
    let emitted: Vec<usize> = states.iter().map(RecordBatch::num_rows).collect();
    assert!(emitted[0] < 10 && emitted.len() < 15, "{emitted:?}");
}

#[tokio::test]
async fn groups_stay_reserved_until_the_last_is_emitted() {
    // Covers both the end of the input and the fallback to the regular operator.
    let many_groups = Case {
        hours: 500,
        max_run_rows: 20,
        ..DEFAULT_CASE
    };
    for case in [many_groups, FALLBACK_CASE] {
        let context = context(usize::MAX);
        let pool = context.memory_pool().clone();
        let partial = partial_aggregate(&case);
        let mut states = by_runs(&partial).execute(0, context).unwrap();
        let first = states.try_next().await.unwrap().unwrap();
        // A slice keeps its whole batch alive.
        let batch_bytes = first.get_array_memory_size();
        assert!(
            first.num_rows() == 100 && pool.reserved() >= batch_bytes,
            "{} of {batch_bytes} bytes",
            pool.reserved()
        );
        let mut reserved = batch_bytes;
        while states.try_next().await.unwrap().is_some() {
            reserved = pool.reserved();
        }
        assert!(reserved < batch_bytes, "{reserved} of {batch_bytes} bytes");
    }
}
