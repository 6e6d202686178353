//! `first(x, time)` and `last(x, time)`: the earliest and the latest non-NULL value.
//! `arg_min(x, key)` and `arg_max(x, key)` select by any other key.
//!
//! Values of any type are held in Arrow's row format, whose bytes compare like the values. The
//! intermediate state is the selected value and its time or key.

use std::cmp::Ordering;
use std::sync::Arc;

use arrow_util::sort_keys::{SortKeyEncoding, canonical_floats};
use datafusion::arrow::array::{ArrayRef, AsArray, TimestampNanosecondArray};
use datafusion::arrow::compute::SortOptions;
use datafusion::arrow::datatypes::{DataType, TimestampNanosecondType};
use datafusion::common::Result;

use super::accumulator::{Aggregation, GroupState, Groups};
use crate::arrays::row_format::{EncodedRow, RowFormat, allocated_bytes};
use crate::runs::Runs;

impl GroupState for EncodedRow {
    fn heap_bytes(&self) -> usize {
        allocated_bytes(self)
    }
}

/// The row that a group has selected so far.
#[derive(Debug, Default)]
pub(super) struct SelectedRow {
    /// `None` until the group has a value.
    time: Option<i64>,
    value: EncodedRow,
}

impl GroupState for SelectedRow {
    fn heap_bytes(&self) -> usize {
        self.value.heap_bytes()
    }
}

/// Selects the value with the smallest or the largest time.
#[derive(Debug)]
pub(super) struct Selector {
    /// A row replaces the selected one if it compares like this.
    preference: Ordering,
    format: RowFormat,
}

impl Selector {
    /// Creates `first` for [`Ordering::Less`] and `last` for [`Ordering::Greater`].
    pub(super) fn new(preference: Ordering, data_type: &DataType) -> Result<Selector> {
        Ok(Selector {
            preference,
            format: RowFormat::new(&[(data_type.clone(), SortOptions::default())])?,
        })
    }

    fn values(&self, states: &[SelectedRow]) -> Result<ArrayRef> {
        let rows = states
            .iter()
            .map(|state| state.time.map(|_| state.value.as_slice()));
        Ok(self.format.decode(rows)?.swap_remove(0))
    }
}

impl Aggregation for Selector {
    type State = SelectedRow;

    fn update(
        &self,
        groups: &mut Groups<SelectedRow>,
        arguments: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        let values = self.format.encode(&arguments[..1])?;
        let times = arguments[1].as_primitive::<TimestampNanosecondType>();
        for (row, group) in rows {
            let time = times.value(row);
            let value = values.row(row).data();
            groups.modify(group, |selected| {
                let is_preferred = selected.time.is_none_or(|selected_time| {
                    (time, value).cmp(&(selected_time, &selected.value[..])) == self.preference
                });
                if is_preferred {
                    selected.time = Some(time);
                    selected.value.clear();
                    selected.value.extend_from_slice_copy(value);
                }
            });
        }
        Ok(())
    }

    fn update_runs(
        &self,
        groups: &mut Groups<SelectedRow>,
        arguments: &[ArrayRef],
        runs: &Runs,
    ) -> Result<()> {
        let times = arguments[1].as_primitive::<TimestampNanosecondType>();
        let (candidates, indices) =
            runs.extreme_rows(arguments, times.values(), self.preference.is_gt())?;
        self.update(groups, &candidates, indices.into_iter().enumerate())
    }

    fn merge(
        &self,
        groups: &mut Groups<SelectedRow>,
        exported: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        self.update(groups, exported, rows)
    }

    fn export(&self, states: &[SelectedRow]) -> Result<Vec<ArrayRef>> {
        let times: TimestampNanosecondArray = states.iter().map(|state| state.time).collect();
        Ok(vec![self.values(states)?, Arc::new(times)])
    }

    fn evaluate(&self, states: &mut [SelectedRow]) -> Result<ArrayRef> {
        self.values(states)
    }
}

/// Selects the value of the first row in the order of a key, and then of the value.
#[derive(Debug)]
pub(super) struct KeySelector {
    /// The format of the key, followed by the value.
    pub(super) format: RowFormat,
    /// Whether the key is descending in that format.
    pub(super) is_descending: bool,
}

impl Aggregation for KeySelector {
    /// The selected row, which is empty until the group has one.
    type State = EncodedRow;

    fn update(
        &self,
        groups: &mut Groups<EncodedRow>,
        arguments: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        let columns = [canonical_floats(&arguments[1]), arguments[0].clone()];
        let candidates = self.format.encode(&columns)?;
        for (row, group) in rows {
            let candidate = candidates.row(row).data();
            groups.modify(group, |selected| {
                if selected.is_empty() || candidate < selected.as_slice() {
                    selected.clear();
                    selected.extend_from_slice_copy(candidate);
                }
            });
        }
        Ok(())
    }

    fn update_runs(
        &self,
        groups: &mut Groups<EncodedRow>,
        arguments: &[ArrayRef],
        runs: &Runs,
    ) -> Result<()> {
        let Some(encoding) = SortKeyEncoding::for_type(arguments[1].data_type()) else {
            let rows = runs.row_groups().iter().copied().enumerate();
            return self.update(groups, arguments, rows);
        };
        let keys = encoding.encode(&canonical_floats(&arguments[1]))?;
        let (candidates, indices) =
            runs.extreme_rows(arguments, keys.values(), self.is_descending)?;
        self.update(groups, &candidates, indices.into_iter().enumerate())
    }

    fn merge(
        &self,
        groups: &mut Groups<EncodedRow>,
        exported: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        self.update(groups, exported, rows)
    }

    fn export(&self, states: &[EncodedRow]) -> Result<Vec<ArrayRef>> {
        let rows = states
            .iter()
            .map(|row| (!row.is_empty()).then_some(row.as_slice()));
        let mut columns = self.format.decode(rows)?;
        columns.reverse();
        Ok(columns)
    }

    fn evaluate(&self, states: &mut [EncodedRow]) -> Result<ArrayRef> {
        Ok(self.export(states)?.swap_remove(0))
    }
}
