//! The logical plan node that divides steps, and its conversion to a [`BucketStepsExec`].

use std::cmp::Ordering;
use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use arrow_util::sort_keys::SortKeyEncoding;
use datafusion::arrow::datatypes::{DataType, Field, IntervalMonthDayNano};
use datafusion::common::{Column, DFSchema, DFSchemaRef, Result, ScalarValue};
use datafusion::logical_expr::{Expr, LogicalPlan, UserDefinedLogicalNodeCore};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::ExecutionPlan;
use model::view::Statistic;

use super::boundaries::BucketColumn;
use super::divide::{Division, StateColumns, SummaryColumn};
use super::exec::{BucketStepsExec, RangeConstants};
use super::grids::{Grid, constant_calendar};
use super::inputs::StateRows;
use super::keys::{ZONE, is_monotonic, may_recur, time_schema};
use super::neighbor_rows::{NeighborColumn, NeighborSource};
use super::neighbors::TimeBound;
use super::one_counter::CounterCheck;
use super::states::{ALL_POINTS, HAS_ROWS, Period};
use crate::gap_fill::FilledBuckets;

/// A `GROUP BY` key that depends only on the time.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct BucketKey {
    pub(super) column: Column,
    /// The key as an expression over [`time_schema`].
    pub(super) function: Expr,
    /// The value of the zone in `function`, if it has one.
    pub(super) zone: Option<Expr>,
}

/// The keys of an aggregate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Grouping {
    pub(super) series: Vec<Column>,
    pub(super) buckets: Vec<BucketKey>,
    /// The buckets of gap filling, if that is the only bucket key.
    pub(super) filled: Option<FilledBuckets>,
    /// The width of the only bucket key, if each series gets all buckets of its own zone.
    pub(super) zoned_width: Option<IntervalMonthDayNano>,
    /// Whether each series gets the buckets of a view in which a condition of `time_in_state` holds.
    pub(super) has_held_buckets: bool,
}

impl Grouping {
    /// Returns whether a series also gets the buckets in which it has no rows.
    pub(super) fn adds_buckets(&self) -> bool {
        self.filled.is_some() || self.zoned_width.is_some() || self.has_held_buckets
    }
}

/// A column that holds summaries in the input, and a statistic in the output.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Call {
    pub(super) column: Column,
    pub(super) statistic: Statistic,
    pub(super) encoding: SortKeyEncoding,
    /// The rows that count, if the statistic is for a state.
    pub(super) rows: StateRows,
    /// Whether it joins the summaries of a view.
    pub(super) is_stored: bool,
    /// Whether the input has its values next to the time range.
    pub(super) has_neighbors: bool,
    /// The check that each series of the aggregate is one counter, unless the keys ensure that.
    pub(super) check: Option<CounterCheck>,
}

impl Call {
    /// Returns whether the call is `time_in_state`.
    pub(super) fn is_duration(&self) -> bool {
        matches!(self.statistic, Statistic::TimeInState { .. })
    }
}

/// The second input of the node (see [`super::neighbors`]).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct NeighborGroups {
    pub(super) plan: LogicalPlan,
    /// The bounds of the time range.
    pub(super) bounds: Vec<TimeBound>,
    /// The value of each column of the first input, for those that `plan` lacks.
    pub(super) defaults: Vec<ScalarValue>,
}

/// Replaces the summaries of buckets with their statistics. With gap filling, it adds the buckets
/// that have a share of a step but no rows.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct BucketSteps {
    input: LogicalPlan,
    grouping: Grouping,
    calls: Vec<Call>,
    /// The time for which states hold, if a call is for one. The input then has the additional rows
    /// and columns that [`super::states`] describes.
    period: Option<Period>,
    neighbors: Option<NeighborGroups>,
    schema: DFSchemaRef,
}

impl BucketSteps {
    pub(super) fn try_new(
        input: LogicalPlan,
        grouping: Grouping,
        calls: Vec<Call>,
        period: Option<Period>,
        neighbors: Option<NeighborGroups>,
    ) -> Result<BucketSteps> {
        let mut fields = Vec::new();
        for (table, field) in input.schema().iter() {
            let is_nullable = field.is_nullable() || grouping.adds_buckets() || neighbors.is_some();
            let field = Field::clone(field).with_nullable(is_nullable);
            fields.push((table.cloned(), Arc::new(field)));
        }
        for call in &calls {
            let index = input.schema().index_of_column(&call.column)?;
            fields[index].1 = Arc::new(Field::new(&call.column.name, DataType::Float64, true));
        }

        let schema = DFSchema::new_with_metadata(fields, input.schema().metadata().clone())?;
        Ok(BucketSteps {
            input,
            grouping,
            calls,
            period,
            neighbors,
            schema: Arc::new(schema),
        })
    }
}

impl BucketSteps {
    /// Returns whether the node removes no rows, and adds only those of a view's `time_in_state`.
    fn can_drop_calls(&self) -> bool {
        self.calls.iter().all(|call| call.is_stored)
            && (self.grouping.has_held_buckets || !self.grouping.adds_buckets())
            && self.period.is_none_or(|period| period.start.is_none())
    }

    /// Returns the input, if no statistic is used. A filter on the time can then move below.
    pub(super) fn input_if_unused(&self) -> Option<&LogicalPlan> {
        self.calls.is_empty().then_some(&self.input)
    }
}

impl PartialOrd for BucketSteps {
    fn partial_cmp(&self, other: &BucketSteps) -> Option<Ordering> {
        (self == other).then_some(Ordering::Equal)
    }
}

impl UserDefinedLogicalNodeCore for BucketSteps {
    fn name(&self) -> &str {
        "BucketSteps"
    }

    fn inputs(&self) -> Vec<&LogicalPlan> {
        let neighbors = self.neighbors.iter().map(|neighbors| &neighbors.plan);
        [&self.input].into_iter().chain(neighbors).collect()
    }

    fn schema(&self) -> &DFSchemaRef {
        &self.schema
    }

    /// Returns the constants, which may have the slots of a cached plan.
    fn expressions(&self) -> Vec<Expr> {
        let bounds = self.neighbors.iter().flat_map(|n| &n.bounds);
        let bounds = bounds.map(|(_, bound)| bound);
        let filled = self.grouping.filled.iter().flat_map(|f| &f.constants);
        bounds.chain(filled).cloned().collect()
    }

    /// Lets only conditions that select whole series pass.
    fn prevent_predicate_push_down_columns(&self) -> HashSet<String> {
        self.schema
            .columns()
            .into_iter()
            .filter(|column| !self.grouping.series.contains(column))
            .map(|column| column.name)
            .collect()
    }

    /// Lets a read of a view drop the statistics that it does not use.
    fn necessary_children_exprs(&self, outputs: &[usize]) -> Option<Vec<Vec<usize>>> {
        if !self.can_drop_calls() {
            return None;
        }
        let columns = self.input.schema().columns();
        let is_used = |call: &&Call| {
            call.is_duration() || outputs.iter().any(|index| columns[*index] == call.column)
        };
        let has_state = self
            .calls
            .iter()
            .filter(is_used)
            .any(|c| c.statistic.max_hold().is_some());
        let checks = self.calls.iter().filter(is_used).flat_map(|c| &c.check);
        let is_needed = |index: &usize| {
            let column = &columns[*index];
            outputs.contains(index)
                || self
                    .calls
                    .iter()
                    .filter(is_used)
                    .any(|c| c.column == *column)
                || self.grouping.series.contains(column)
                || self
                    .grouping
                    .buckets
                    .iter()
                    .any(|key| key.column == *column)
                || checks.clone().any(|check| check.name == column.name)
                || (has_state && [HAS_ROWS, ALL_POINTS].contains(&&*column.name))
        };
        Some(vec![(0..columns.len()).filter(is_needed).collect()])
    }

    fn fmt_for_explain(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let series = self
            .grouping
            .series
            .iter()
            .map(Column::flat_name)
            .collect::<Vec<_>>()
            .join(", ");
        let buckets: Vec<String> = self
            .grouping
            .buckets
            .iter()
            .map(|key| key.column.flat_name())
            .collect();
        let buckets = buckets.join(", ");
        write!(f, "BucketSteps: series=[{series}], buckets=[{buckets}]")
    }

    fn with_exprs_and_inputs(
        &self,
        exprs: Vec<Expr>,
        mut inputs: Vec<LogicalPlan>,
    ) -> Result<BucketSteps> {
        let input = inputs.swap_remove(0);
        let mut calls = self.calls.clone();
        calls.retain(|call| !call.is_stored || input.schema().has_column(&call.column));

        let mut neighbors = self.neighbors.clone();
        if let Some((neighbors, plan)) = neighbors.as_mut().zip(inputs.pop()) {
            neighbors.plan = plan;
        }
        let mut grouping = self.grouping.clone();
        let filled = grouping.filled.iter_mut().flat_map(|f| &mut f.constants);
        let bounds = neighbors.iter_mut().flat_map(|n| &mut n.bounds);
        let constants = bounds.map(|(_, bound)| bound).chain(filled);
        for (constant, expr) in constants.zip(exprs) {
            *constant = expr;
        }
        BucketSteps::try_new(input, grouping, calls, self.period, neighbors)
    }
}

impl BucketSteps {
    /// Creates the operator. `plan_expr` creates a physical expression.
    pub(crate) fn plan(
        &self,
        inputs: &[Arc<dyn ExecutionPlan>],
        max_buckets: usize,
        plan_expr: impl Fn(&Expr, &DFSchema) -> Result<Arc<dyn PhysicalExpr>>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let index_of = |column: &Column| self.input.schema().index_of_column(column);

        let time_schema = DFSchema::try_from(time_schema())?;
        let mut buckets = Vec::new();
        for key in &self.grouping.buckets {
            let zone = key.zone.as_ref().map(|_| Column::new_unqualified(ZONE));
            buckets.push(BucketColumn {
                index: index_of(&key.column)?,
                function: plan_expr(&key.function, &time_schema)?,
                zone: zone.as_ref().map(index_of).transpose()?,
                may_recur: may_recur(&key.function),
                is_monotonic: is_monotonic(&key.function),
            });
        }

        let mut summaries = Vec::new();
        for call in &self.calls {
            summaries.push(SummaryColumn {
                index: index_of(&call.column)?,
                statistic: call.statistic,
                encoding: call.encoding,
                rows: call.rows.clone(),
                check: call.check.clone(),
                has_neighbors: call.has_neighbors,
            });
        }

        let find = |name: &str| self.input.schema().index_of_column_by_name(None, name);
        let states = self.period.map(|period| StateColumns {
            period,
            all_points: find(ALL_POINTS),
        });
        let has_outer_groups = states.is_some() || self.neighbors.is_some();

        let mut bounds = Vec::new();
        for (op, bound) in self.neighbors.iter().flat_map(|n| &n.bounds) {
            bounds.push((*op, plan_expr(bound, &DFSchema::empty())?));
        }
        let filled = self.grouping.filled.as_ref();
        let filled = filled.map(|filled| filled.plan(max_buckets, &plan_expr));
        let constants = RangeConstants {
            bounds,
            filled: filled.transpose()?,
        };

        let series = self.grouping.series.iter().map(index_of);
        let grid = if self.grouping.has_held_buckets {
            constant_calendar(&self.grouping.buckets)?.map(|calendar| Grid::Held {
                calendar,
                max_buckets,
            })
        } else {
            let zoned_width = self.grouping.zoned_width;
            zoned_width.map(|width| Grid::Zoned { width, max_buckets })
        };
        let division = Division {
            series: series.collect::<Result<_>>()?,
            buckets,
            summaries,
            grid,
            has_rows: find(HAS_ROWS).filter(|_| has_outer_groups),
            range: Period::default(),
            states,
        };
        let neighbors = self.neighbors.as_ref().zip(inputs.get(1));
        let neighbors = neighbors.map(|(groups, input)| {
            let source = |(column, default): (Column, &ScalarValue)| {
                let index = groups.plan.schema().maybe_index_of_column(&column);
                index.map_or_else(
                    || NeighborColumn::Constant(default.clone()),
                    NeighborColumn::Input,
                )
            };
            let columns = self.input.schema().columns().into_iter();
            NeighborSource {
                input: input.clone(),
                columns: columns.zip(&groups.defaults).map(source).collect(),
            }
        });
        let exec =
            BucketStepsExec::new(inputs[0].clone(), neighbors, Arc::new(division), constants);
        Ok(Arc::new(exec))
    }
}
