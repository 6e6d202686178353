//! `first(x, time)` and `last(x, time)`: the earliest and the latest non-NULL value.
//!
//! Values of any type are held in Arrow's row format, whose bytes compare like the values. The
//! intermediate state is the selected value and its time.

use std::cmp::Ordering;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, TimestampNanosecondArray, new_null_array};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, TimestampNanosecondType};
use datafusion::arrow::row::{RowConverter, SortField};
use datafusion::common::Result;
use smallvec::SmallVec;

use super::accumulator::{Aggregation, GroupState, Groups};

/// The row that a group has selected so far.
#[derive(Debug, Default)]
pub(super) struct SelectedRow {
    /// `None` until the group has a value.
    time: Option<i64>,
    /// A number fits inline, which saves an allocation for each device of a fleet.
    value: SmallVec<[u8; 16]>,
}

impl GroupState for SelectedRow {
    fn heap_bytes(&self) -> usize {
        if self.value.spilled() {
            self.value.capacity()
        } else {
            0
        }
    }
}

/// Selects the value with the smallest or the largest time.
#[derive(Debug)]
pub(super) struct Selector {
    /// A row replaces the selected one if it compares like this.
    preference: Ordering,
    data_type: DataType,
    converter: RowConverter,
}

impl Selector {
    /// Creates `first` for [`Ordering::Less`] and `last` for [`Ordering::Greater`].
    pub(super) fn new(preference: Ordering, data_type: &DataType) -> Result<Selector> {
        Ok(Selector {
            preference,
            data_type: data_type.clone(),
            converter: RowConverter::new(vec![SortField::new(data_type.clone())])?,
        })
    }

    fn values(&self, states: &[SelectedRow]) -> Result<ArrayRef> {
        let null = new_null_array(&self.data_type, 1);
        let null = self.converter.convert_columns(&[null])?;
        let parser = self.converter.parser();
        let rows = states.iter().map(|state| match state.time {
            Some(_) => parser.parse(&state.value),
            None => null.row(0),
        });
        let values = self.converter.convert_rows(rows)?;
        // The row format does not preserve dictionary encoding.
        Ok(cast(&values[0], &self.data_type)?)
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
        let values = self.converter.convert_columns(&arguments[..1])?;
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
                    selected.value.extend_from_slice(value);
                }
            });
        }
        Ok(())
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
