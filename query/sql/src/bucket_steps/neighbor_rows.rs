//! The input rows that hold the points next to the time range (see [`super::neighbors`]).

use std::sync::Arc;

use arrow_util::steps::for_each_step;
use datafusion::arrow::array::{Array, AsArray, BooleanArray, RecordBatch};
use datafusion::arrow::compute::{cast, filter_record_batch};
use datafusion::arrow::datatypes::{Field, Schema};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::StreamExt;

use super::divide::{Division, SummaryColumn};
use super::states::Period;
use super::timelines::{Timelines, decode_summaries};

/// The operator's second input. A union in the plan would cost a small query several tasks.
#[derive(Clone, Debug)]
pub(super) struct NeighborSource {
    pub(super) input: Arc<dyn ExecutionPlan>,
    /// The source of each column of the first input.
    pub(super) columns: Arc<[NeighborColumn]>,
}

#[derive(Debug)]
pub(super) enum NeighborColumn {
    Input(usize),
    Constant(ScalarValue),
}

impl NeighborSource {
    /// Returns the rows of both inputs with the columns of `groups`.
    pub(super) fn append_to(
        &self,
        groups: SendableRecordBatchStream,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let original = groups.schema();
        let fields = original.fields().iter();
        let fields = fields.map(|field| Field::clone(field).with_nullable(true));
        let schema = Arc::new(Schema::new(Vec::from_iter(fields)));

        let target = schema.clone();
        let groups = groups.map(move |batch| -> Result<RecordBatch> {
            Ok(RecordBatch::try_new(
                target.clone(),
                batch?.columns().to_vec(),
            )?)
        });
        let target = schema.clone();
        let sources = self.columns.clone();
        let neighbors = self.input.execute(0, context)?;
        let neighbors = neighbors.map(move |batch| -> Result<RecordBatch> {
            let batch = batch?;
            let mut columns = Vec::new();
            for (source, field) in sources.iter().zip(target.fields()) {
                let column = match source {
                    NeighborColumn::Input(index) => batch.column(*index).clone(),
                    NeighborColumn::Constant(value) => value.to_array_of_size(batch.num_rows())?,
                };
                columns.push(cast(&column, field.data_type())?);
            }
            Ok(RecordBatch::try_new(target.clone(), columns)?)
        });

        let rows = groups.chain(neighbors);
        Ok(Box::pin(RecordBatchStreamAdapter::new(schema, rows)))
    }
}

impl Division {
    /// Returns whether each row holds points from beyond the range.
    pub(super) fn neighbor_rows(&self, input: &RecordBatch) -> Vec<bool> {
        let flags = self.has_rows.map(|index| input.column(index).as_boolean());
        let is_neighbor = |row| flags.is_some_and(|flags| flags.is_valid(row) && !flags.value(row));
        (0..input.num_rows()).map(is_neighbor).collect()
    }

    /// Returns `input` without the series that have only such rows, unless a step of theirs passes
    /// over the range. Without gap filling, they have no bucket for that either.
    pub(super) fn without_absent_series(&self, input: RecordBatch) -> Result<RecordBatch> {
        let is_neighbor = self.neighbor_rows(&input);
        if !is_neighbor.contains(&true) {
            return Ok(input);
        }
        let mut silent = self.series_ranges(&input)?;
        silent.retain(|rows| rows.clone().all(|row| is_neighbor[row]));
        if silent.is_empty() {
            return Ok(input);
        }

        let mut has_share = vec![false; silent.len()];
        let can_add_rows = self.buckets.is_empty() || self.grid.is_some();
        for column in self.summaries.iter().filter(|_| can_add_rows) {
            let timelines = Timelines::new(&decode_summaries(&input, column.index), &silent)?;
            for (timeline, has_share) in timelines.iter().zip(&mut has_share) {
                for_each_step(column.statistic, timeline.points, column.encoding, |step| {
                    let (start, end) = self.range.clip(step.start, step.end);
                    *has_share |= start < end;
                });
            }
        }

        let mut is_kept = vec![true; input.num_rows()];
        for (rows, has_share) in silent.into_iter().zip(has_share) {
            is_kept[rows].fill(has_share);
        }
        Ok(filter_record_batch(&input, &BooleanArray::from(is_kept))?)
    }

    /// Returns the time that the steps of a column can cover.
    pub(super) fn period_of(&self, column: &SummaryColumn) -> Period {
        match self.states_of(column) {
            Some(states) => states.period,
            None if column.has_neighbors => self.range,
            None => Period::default(),
        }
    }
}

impl Period {
    /// Returns the part of the time from `start` to `end` that lies within the period.
    pub(super) fn clip(self, start: i64, end: i64) -> (i64, i64) {
        let start = self.start.map_or(start, |bound| bound.max(start));
        (start, self.end.map_or(end, |bound| bound.min(end)))
    }
}
