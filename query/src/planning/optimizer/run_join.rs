//! A hash join that looks up each run of its probe key once.
//!
//! Telemetry is mostly joined with one row per device or site, and a scan returns such a tag in runs.
//! DataFusion hashes and compares it for every row. This algorithm serves joins on one string whose
//! build side is shared by all partitions. If that side repeats a key, the regular operator takes over.

use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, BooleanBufferBuilder, RecordBatch, RecordBatchOptions,
    StringViewArray, UInt32Array, new_null_array,
};
use datafusion::arrow::buffer::{BooleanBuffer, NullBuffer};
use datafusion::arrow::compute::{concat_batches, filter, take};
use datafusion::arrow::datatypes::{DataType, SchemaRef};
use datafusion::common::cast::as_boolean_array;
use datafusion::common::{DataFusionError, JoinSide, JoinType, NullEquality, Result};
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::coop::{CooperativeExec, cooperative};
use datafusion::physical_plan::joins::HashJoinExec;
use datafusion::physical_plan::joins::utils::JoinFilter;
use datafusion::physical_plan::metrics::{BaselineMetrics, ExecutionPlanMetricsSet};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::future::{BoxFuture, Shared};
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};
use hashbrown::HashTable;
use parking_lot::Mutex;
use sql::arrays::compact::compact_batch;
use sql::runtime::cancel::check_current;
use sql::runtime::started_stream::plan_of_stream;
use storage::RunColumns;
use xxhash_rust::xxh3::xxh3_64;

use super::device_order::keeps_probe_order;
use super::run_aggregate::{RunBatch, decode, split_into_runs};
use super::substitute::{Algorithm, Plan, substitute};
use crate::scan::exec::ShardScanExec;

/// Bytes that the hash table takes per row at most, with its spare capacity.
const TABLE_BYTES_PER_ROW: usize = 12;

/// Returns `operator` with this algorithm, if it is an eligible join. The result serves one execution.
pub(super) fn join_by_runs(operator: &Plan) -> Option<Plan> {
    let join = operator.downcast_ref::<HashJoinExec>()?;
    let [(build_key, probe_key)] = join.on() else {
        return None;
    };
    let is_eligible = keeps_probe_order(join)
        && join.null_equality() == NullEquality::NullEqualsNothing
        && !join.null_aware
        && join.fetch().is_none()
        && probe_key.is::<Column>()
        && build_key.data_type(&join.left().schema()).ok()? == DataType::Utf8View
        && probe_key.data_type(&join.right().schema()).ok()? == DataType::Utf8View;
    is_eligible.then(|| substitute(operator.clone(), Arc::new(RunJoin::default())))
}

type BuildResult = std::result::Result<Arc<BuildSide>, Arc<DataFusionError>>;

#[derive(Debug, Default)]
struct RunJoin {
    /// The first partition starts the build, which any of them continues.
    build: Mutex<Option<Shared<BoxFuture<'static, BuildResult>>>>,
}

enum BuildSide {
    Unique(KeyTable),
    /// The regular join, whose build side is the rows that have been read.
    Repeated(Plan),
}

/// The rows of the build side by their keys.
struct KeyTable {
    rows: RecordBatch,
    keys: StringViewArray,
    table: HashTable<u32>,
    _memory: MemoryReservation,
}

impl Algorithm for RunJoin {
    fn label(&self) -> &'static str {
        "by runs"
    }

    fn has_state(&self) -> bool {
        true
    }

    fn execute(
        &self,
        operator: &Plan,
        partition: usize,
        context: Arc<TaskContext>,
        metrics: &ExecutionPlanMetricsSet,
    ) -> Result<SendableRecordBatchStream> {
        let start = || {
            let build = build(operator.clone(), context.clone());
            build
                .map(|side| side.map(Arc::new).map_err(Arc::new))
                .boxed()
                .shared()
        };
        let build = self.build.lock().get_or_insert_with(start).clone();
        let baseline = BaselineMetrics::new(metrics, partition);
        let join = operator.clone();
        let rows = async move {
            let side = build.await.map_err(DataFusionError::Shared)?;
            match &*side {
                BuildSide::Repeated(regular) => Ok(regular.execute(partition, context)?.boxed()),
                BuildSide::Unique(_) => probe(as_join(&join), side, partition, context, baseline),
            }
        };
        let rows = stream::once(rows).try_flatten();
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            operator.schema(),
            rows,
        )))
    }
}

fn as_join(operator: &Plan) -> &HashJoinExec {
    let join = operator.downcast_ref();
    join.expect("the algorithm is given to hash joins only")
}

/// Reads the left input of the join.
async fn build(operator: Plan, context: Arc<TaskContext>) -> Result<BuildSide> {
    let join = as_join(&operator);
    let memory = MemoryConsumer::new("HashJoinInput").register(context.memory_pool());
    let schema = join.left().schema();
    let mut input = join.left().execute(0, context)?;
    let mut batches = Vec::new();
    while let Some(batch) = input.try_next().await? {
        let batch = compact_batch(batch);
        let columns = batch.columns().iter();
        let bytes = columns.map(|column| column.to_data().get_slice_memory_size());
        let bytes = bytes.sum::<std::result::Result<usize, _>>()?;
        memory.try_grow(bytes + batch.num_rows() * TABLE_BYTES_PER_ROW)?;
        batches.push(batch);
    }
    let rows = concat_batches(&schema, &batches)?;
    drop(batches);

    let keys = join.on()[0]
        .0
        .evaluate(&rows)?
        .into_array(rows.num_rows())?;
    let keys = keys.as_string_view().clone();
    if let Some(table) = index_keys(&keys) {
        return Ok(BuildSide::Unique(KeyTable {
            rows,
            keys,
            table,
            _memory: memory,
        }));
    }

    let rows = RecordBatchStreamAdapter::new(schema, stream::iter([Ok(rows)]));
    let inputs = vec![plan_of_stream(Box::pin(rows))?, join.right().clone()];
    let regular = join.builder().reset_state().with_new_children(inputs)?;
    regular.build_exec().map(BuildSide::Repeated)
}

/// Returns the row of each key that is not NULL, unless one is repeated.
fn index_keys(keys: &StringViewArray) -> Option<HashTable<u32>> {
    let hash_of = |row: &u32| xxh3_64(keys.value(*row as usize).as_bytes());
    let mut table = HashTable::with_capacity(keys.len());
    for row in (0..u32::try_from(keys.len()).ok()?).filter(|row| keys.is_valid(*row as usize)) {
        let hash = hash_of(&row);
        let is_equal = |other: &u32| keys.value(*other as usize) == keys.value(row as usize);
        if table.find(hash, is_equal).is_some() {
            return None;
        }
        table.insert_unique(hash, row, hash_of);
    }
    Some(table)
}

/// Joins one partition of the right input.
fn probe(
    join: &HashJoinExec,
    side: Arc<BuildSide>,
    partition: usize,
    context: Arc<TaskContext>,
    baseline: BaselineMetrics,
) -> Result<BoxStream<'static, Result<RecordBatch>>> {
    let probe = Probe::new(join);
    let is_empty = matches!(&*side, BuildSide::Unique(table) if table.table.is_empty());
    if is_empty && matches!(probe.join_type, JoinType::Inner | JoinType::RightSemi) {
        return Ok(stream::empty().boxed());
    }

    let mut input = join.right();
    while let Some(operator) = input.downcast_ref::<CooperativeExec>() {
        input = operator.input();
    }
    let rows = match input.downcast_ref::<ShardScanExec>() {
        Some(scan) => scan.scan_partition(partition, &context, RunColumns::Tags)?,
        None => join.right().execute(partition, context)?.boxed(),
    };

    let join_batch = move |batch: RecordBatch| {
        let _timer = baseline.elapsed_compute().timer();
        let BuildSide::Unique(table) = &*side else {
            unreachable!("the regular operator joins repeated keys")
        };
        check_current()?;
        let joined = RunBatch::new(batch).map(|batch| probe.join(table, &batch));
        let joined = joined.transpose()?.flatten();
        baseline.record_output(joined.as_ref().map_or(0, RecordBatch::num_rows));
        Ok(joined)
    };
    let rows = cooperative(RecordBatchStreamAdapter::new(input.schema(), rows));
    Ok(rows
        .try_filter_map(move |batch| std::future::ready(join_batch(batch)))
        .boxed())
}

/// The parameters of the join of one batch.
struct Probe {
    join_type: JoinType,
    key: usize,
    filter: Option<JoinFilter>,
    /// The side and the index of each output column.
    outputs: Vec<(JoinSide, usize)>,
    schema: SchemaRef,
}

impl Probe {
    fn new(join: &HashJoinExec) -> Probe {
        let left_columns = match join.join_type() {
            JoinType::RightSemi | JoinType::RightAnti => 0,
            _ => join.left().schema().fields().len(),
        };
        let source_of = |index: usize| match index.checked_sub(left_columns) {
            Some(index) => (JoinSide::Right, index),
            None => (JoinSide::Left, index),
        };
        let outputs = match &join.projection {
            Some(projection) => projection.iter().copied().map(source_of).collect(),
            None => (0..join.schema().fields().len()).map(source_of).collect(),
        };
        let key = join.on()[0].1.downcast_ref::<Column>();
        Probe {
            join_type: *join.join_type(),
            key: key.expect("the probe key is a column").index(),
            filter: join.filter().cloned(),
            outputs,
            schema: join.schema(),
        }
    }

    /// Returns the joined rows of `batch`, if there are any.
    fn join(&self, table: &KeyTable, batch: &RunBatch) -> Result<Option<RecordBatch>> {
        let (partners, mut has_partner) = table.look_up(&batch.columns[self.key])?;
        if let Some(filter) = &self.filter {
            let pairs = Pairs::new(table, batch, &partners, None, Some(&has_partner))?;
            if pairs.rows > 0 {
                let columns = filter.column_indices().iter().map(|c| (c.side, c.index));
                let passes = filter
                    .expression()
                    .evaluate(&pairs.gather(columns, filter.schema())?)?;
                let passes = passes.into_array(pairs.rows)?;
                has_partner = scatter(as_boolean_array(&passes)?, &has_partner);
            }
        }

        let (nulls, kept) = match self.join_type {
            JoinType::Right => (Some(NullBuffer::new(has_partner)), None),
            JoinType::RightAnti => (None, Some(!&has_partner)),
            _ => (None, Some(has_partner)),
        };
        let pairs = Pairs::new(table, batch, &partners, nulls, kept.as_ref())?;
        let columns = self.outputs.iter().copied();
        (pairs.rows > 0)
            .then(|| pairs.gather(columns, &self.schema))
            .transpose()
    }
}

impl KeyTable {
    /// Returns the row that has the key of each row of `column`, and whether there is one.
    fn look_up(&self, column: &ArrayRef) -> Result<(UInt32Array, BooleanBuffer)> {
        let (bounds, keys) = split_into_runs(column)?;
        let mut partners = Vec::with_capacity(column.len());
        let mut is_found = BooleanBufferBuilder::new(column.len());
        for (key, end) in keys.as_string_view().iter().zip(&bounds[1..]) {
            let partner = key.and_then(|key| {
                let is_equal = |row: &u32| self.keys.value(*row as usize) == key;
                self.table.find(xxh3_64(key.as_bytes()), is_equal).copied()
            });
            if partner.is_none() {
                is_found.append_n(partners.len() - is_found.len(), true);
                is_found.advance(*end as usize - partners.len());
            }
            partners.resize(*end as usize, partner.unwrap_or(0));
        }
        is_found.append_n(partners.len() - is_found.len(), true);
        Ok((partners.into(), is_found.finish()))
    }
}

/// Some rows of a probe batch, each with its row of the build side.
struct Pairs<'a> {
    table: &'a KeyTable,
    batch: &'a RunBatch,
    /// `None` stands for all rows.
    probe_rows: Option<UInt32Array>,
    build_rows: ArrayRef,
    rows: usize,
}

impl<'a> Pairs<'a> {
    /// Pairs the rows that are `kept` with their `partners`, or with NULLs where `nulls` says so.
    fn new(
        table: &'a KeyTable,
        batch: &'a RunBatch,
        partners: &UInt32Array,
        nulls: Option<NullBuffer>,
        kept: Option<&BooleanBuffer>,
    ) -> Result<Pairs<'a>> {
        let partners = UInt32Array::new(partners.values().clone(), nulls);
        let kept = kept.filter(|kept| kept.count_set_bits() < batch.rows);
        let (probe_rows, build_rows): (_, ArrayRef) = match kept {
            Some(kept) => {
                let mut rows = Vec::with_capacity(kept.count_set_bits());
                for (start, end) in kept.set_slices() {
                    rows.extend(start as u32..end as u32);
                }
                let partners = filter(&partners, &BooleanArray::new(kept.clone(), None))?;
                (Some(rows.into()), partners)
            }
            None => (None, Arc::new(partners)),
        };
        Ok(Pairs {
            table,
            batch,
            probe_rows,
            rows: build_rows.len(),
            build_rows,
        })
    }

    fn gather(
        &self,
        columns: impl Iterator<Item = (JoinSide, usize)>,
        schema: &SchemaRef,
    ) -> Result<RecordBatch> {
        let columns = columns.map(|(side, index)| match side {
            JoinSide::Left if self.table.rows.num_rows() == 0 => Ok(new_null_array(
                self.table.rows.column(index).data_type(),
                self.rows,
            )),
            JoinSide::Left => Ok(take(self.table.rows.column(index), &self.build_rows, None)?),
            _ => decode(&self.batch.columns[index], self.probe_rows.as_ref()),
        });
        let columns = columns.collect::<Result<_>>()?;
        let options = RecordBatchOptions::new().with_row_count(Some(self.rows));
        Ok(RecordBatch::try_new_with_options(
            schema.clone(),
            columns,
            &options,
        )?)
    }
}

/// Returns the bits of `rows` for which `passes`, which has a value for each of them, is true.
fn scatter(passes: &BooleanArray, rows: &BooleanBuffer) -> BooleanBuffer {
    let passes = match passes.nulls() {
        Some(nulls) => passes.values() & nulls.inner(),
        None => passes.values().clone(),
    };
    let mut scattered = BooleanBufferBuilder::new(rows.len());
    let mut position = 0;
    for (start, end) in rows.set_slices() {
        scattered.advance(start - scattered.len());
        scattered.append_buffer(&passes.slice(position, end - start));
        position += end - start;
    }
    scattered.advance(rows.len() - scattered.len());
    scattered.finish()
}
