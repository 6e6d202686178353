//! DataFusion's two kinds of accumulator, implemented once for any [`Aggregation`].

use std::fmt::Debug;
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, BooleanArray, NullArray};
use datafusion::arrow::buffer::NullBuffer;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::utils::format_state_name;
use datafusion::logical_expr::{Accumulator, EmitTo, GroupsAccumulator};

use crate::runs::{RunAccumulator, Runs, by_runs};

/// The state of one group.
pub(super) trait GroupState: Debug + Default + Send + Sync + 'static {
    /// Returns the size of the state's allocations in bytes.
    fn heap_bytes(&self) -> usize;
}

/// The computation of an aggregate whose arguments start with a value and a time.
///
/// In `update` and `merge`, `rows` yields pairs of a row and its group. It omits the rows that are
/// NULL in one of the first two columns.
pub(super) trait Aggregation: Debug + Send + Sync + 'static {
    type State: GroupState;

    /// Adds rows of the function's arguments.
    fn update(
        &self,
        groups: &mut Groups<Self::State>,
        arguments: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()>;

    /// Returns whether [`Aggregation::update_runs`] reads the argument at `position`, which is at
    /// least 2. Otherwise it receives a placeholder, which costs nothing to filter.
    fn reads_argument(&self, _position: usize) -> bool {
        true
    }

    /// See [`RunAccumulator::accepts_encoded`].
    fn accepts_encoded(&self, _position: usize) -> bool {
        false
    }

    /// Adds whole runs of the function's arguments. The first two have no NULL.
    fn update_runs(
        &self,
        groups: &mut Groups<Self::State>,
        arguments: &[ArrayRef],
        runs: &Runs,
    ) -> Result<()> {
        let rows = runs.row_groups().iter().copied().enumerate();
        self.update(groups, arguments, rows)
    }

    /// Adds rows that [`Aggregation::export`] has produced.
    fn merge(
        &self,
        groups: &mut Groups<Self::State>,
        exported: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()>;

    /// Returns the intermediate state, with one row per group.
    fn export(&self, states: &[Self::State]) -> Result<Vec<ArrayRef>>;

    /// Returns the result of each group. More rows may be added afterwards.
    fn evaluate(&self, states: &mut [Self::State]) -> Result<ArrayRef>;
}

/// Returns the fields of the call `name`, whose intermediate state is one binary value.
pub(super) fn binary_state_field(name: &str) -> Vec<FieldRef> {
    let name = format_state_name(name, "state");
    vec![Arc::new(Field::new(name, DataType::LargeBinary, true))]
}

/// The states of all groups, and their total size.
#[derive(Debug, Default)]
pub(super) struct Groups<S> {
    states: Vec<S>,
    heap_bytes: usize,
}

impl<S: GroupState> Groups<S> {
    /// Changes the state of one group.
    pub(super) fn modify(&mut self, group: usize, change: impl FnOnce(&mut S)) {
        let state = &mut self.states[group];
        self.heap_bytes -= state.heap_bytes();
        change(state);
        self.heap_bytes += state.heap_bytes();
    }

    /// Calls `change` with the state of each of `rows`, and the row. It is faster than
    /// [`modify`](Self::modify) if consecutive rows mostly have the same group.
    pub(super) fn modify_each(
        &mut self,
        rows: impl Iterator<Item = (usize, usize)>,
        mut change: impl FnMut(&mut S, usize),
    ) {
        let mut rows = rows.peekable();
        while let Some(&(_, group)) = rows.peek() {
            self.modify(group, |state| {
                while let Some((row, _)) = rows.next_if(|(_, other)| *other == group) {
                    change(state, row);
                }
            });
        }
    }

    fn resize(&mut self, groups: usize) {
        self.states.resize_with(groups, S::default);
    }

    fn take(&mut self, emit_to: EmitTo) -> Vec<S> {
        let states = emit_to.take_needed(&mut self.states);
        self.heap_bytes -= states.iter().map(S::heap_bytes).sum::<usize>();
        states
    }
}

/// Returns each row that passes `filter` and has no NULL in its first two columns, with its group.
fn select_rows(
    columns: &[ArrayRef],
    group_indices: &[usize],
    filter: Option<&BooleanArray>,
) -> impl Iterator<Item = (usize, usize)> {
    let mut nulls: Option<NullBuffer> = None;
    for column in columns.iter().take(2) {
        nulls = NullBuffer::union(nulls.as_ref(), column.logical_nulls().as_ref());
    }
    let rows = group_indices.iter().copied().enumerate();
    rows.filter(move |&(row, _)| {
        nulls.as_ref().is_none_or(|nulls| nulls.is_valid(row))
            && filter.is_none_or(|filter| filter.is_valid(row) && filter.value(row))
    })
}

/// The accumulator for `GROUP BY`.
#[derive(Debug)]
pub(super) struct GroupedAccumulator<A: Aggregation> {
    aggregation: A,
    groups: Groups<A::State>,
}

impl<A: Aggregation> GroupedAccumulator<A> {
    pub(super) fn new(aggregation: A) -> GroupedAccumulator<A> {
        GroupedAccumulator {
            aggregation,
            groups: Groups::default(),
        }
    }

    /// Returns the accumulator for `create_groups_accumulator`.
    pub(super) fn boxed(aggregation: A) -> Box<dyn GroupsAccumulator> {
        by_runs(GroupedAccumulator::new(aggregation))
    }
}

impl<A: Aggregation> RunAccumulator for GroupedAccumulator<A> {
    fn accepts_encoded(&self, position: usize) -> bool {
        self.aggregation.accepts_encoded(position)
    }

    fn update_runs(
        &mut self,
        arguments: &[ArrayRef],
        runs: &Runs,
        filter: Option<&BooleanArray>,
    ) -> Result<()> {
        self.groups.resize(runs.total_groups());
        let mut arguments = arguments.to_vec();
        for (position, argument) in arguments.iter_mut().enumerate().skip(2) {
            if !self.aggregation.reads_argument(position) {
                *argument = Arc::new(NullArray::new(runs.rows()));
            }
        }
        let (arguments, runs) = runs.select(&arguments, arguments.len().min(2), filter)?;
        self.aggregation
            .update_runs(&mut self.groups, &arguments, &runs)
    }
}

impl<A: Aggregation> GroupsAccumulator for GroupedAccumulator<A> {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        group_indices: &[usize],
        filter: Option<&BooleanArray>,
        total_groups: usize,
    ) -> Result<()> {
        self.groups.resize(total_groups);
        let rows = select_rows(values, group_indices, filter);
        self.aggregation.update(&mut self.groups, values, rows)
    }

    fn merge_batch(
        &mut self,
        values: &[ArrayRef],
        group_indices: &[usize],
        total_groups: usize,
    ) -> Result<()> {
        self.groups.resize(total_groups);
        let rows = select_rows(values, group_indices, None);
        self.aggregation.merge(&mut self.groups, values, rows)
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        self.aggregation.evaluate(&mut self.groups.take(emit_to))
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        self.aggregation.export(&self.groups.take(emit_to))
    }

    fn convert_to_state(
        &self,
        values: &[ArrayRef],
        filter: Option<&BooleanArray>,
    ) -> Result<Vec<ArrayRef>> {
        let group_indices: Vec<usize> = (0..values[0].len()).collect();
        let mut groups = Groups::<A::State>::default();
        groups.resize(group_indices.len());
        let rows = select_rows(values, &group_indices, filter);
        self.aggregation.update(&mut groups, values, rows)?;
        self.aggregation.export(&groups.states)
    }

    fn size(&self) -> usize {
        self.groups.heap_bytes + self.groups.states.capacity() * size_of::<A::State>()
    }
}

/// The accumulator for a single group or a window.
#[derive(Debug)]
pub(super) struct SingleAccumulator<A: Aggregation> {
    inner: GroupedAccumulator<A>,
}

impl<A: Aggregation> SingleAccumulator<A> {
    pub(super) fn new(aggregation: A) -> SingleAccumulator<A> {
        let mut inner = GroupedAccumulator::new(aggregation);
        inner.groups.resize(1);
        SingleAccumulator { inner }
    }
}

impl<A: Aggregation> Accumulator for SingleAccumulator<A> {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        match values[0].len() {
            // A window adds its rows one by one.
            1 => self.inner.update_batch(values, &[0], None, 1),
            rows => self.inner.update_runs(values, &Runs::single(rows), None),
        }
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        let group_indices = vec![0; states[0].len()];
        self.inner.merge_batch(states, &group_indices, 1)
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let states = &mut self.inner.groups.states;
        ScalarValue::try_from_array(&self.inner.aggregation.evaluate(states)?, 0)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let columns = self.inner.aggregation.export(&self.inner.groups.states)?;
        columns
            .iter()
            .map(|column| ScalarValue::try_from_array(column, 0))
            .collect()
    }

    fn size(&self) -> usize {
        size_of::<Self>() + self.inner.size()
    }
}
