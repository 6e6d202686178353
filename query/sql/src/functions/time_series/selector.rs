//! `first(x, time)` and `last(x, time)`: the earliest and the latest non-NULL value.
//! `arg_min(x, key)` and `arg_max(x, key)` select by any other key.
//!
//! Values of any type are held in Arrow's row format, whose bytes compare like the values. The
//! intermediate state is the selected value and its time or key.

use std::cmp::Ordering;
use std::sync::Arc;

use arrow_util::sort_keys::canonical_floats;
use datafusion::arrow::array::{ArrayRef, AsArray, TimestampNanosecondArray, new_null_array};
use datafusion::arrow::compute::{SortOptions, cast};
use datafusion::arrow::datatypes::{DataType, TimestampNanosecondType};
use datafusion::arrow::row::{RowConverter, Rows, SortField};
use datafusion::common::Result;
use smallvec::SmallVec;

use super::accumulator::{Aggregation, GroupState, Groups};

/// A row in Arrow's row format. A number fits inline, which saves an allocation for each device of a
/// fleet.
pub(super) type EncodedRow = SmallVec<u8, 16>;

impl GroupState for EncodedRow {
    fn heap_bytes(&self) -> usize {
        if self.spilled() { self.capacity() } else { 0 }
    }
}

/// Converts columns to rows and back.
#[derive(Debug)]
pub(super) struct RowFormat {
    data_types: Vec<DataType>,
    converter: RowConverter,
}

impl RowFormat {
    /// Takes the type of each column, and whether its order is descending.
    pub(super) fn new(columns: &[(DataType, bool)]) -> Result<RowFormat> {
        let fields = columns.iter().map(|(data_type, is_descending)| {
            SortField::new_with_options(data_type.clone(), SortOptions::new(*is_descending, true))
        });
        Ok(RowFormat {
            data_types: columns.iter().map(|column| column.0.clone()).collect(),
            converter: RowConverter::new(fields.collect())?,
        })
    }

    pub(super) fn encode(&self, columns: &[ArrayRef]) -> Result<Rows> {
        Ok(self.converter.convert_columns(columns)?)
    }

    /// Returns the columns of `rows`. A missing row is NULL in each.
    pub(super) fn decode<'a>(
        &self,
        rows: impl Iterator<Item = Option<&'a [u8]>>,
    ) -> Result<Vec<ArrayRef>> {
        let types = self.data_types.iter();
        let nulls: Vec<ArrayRef> = types.clone().map(|kind| new_null_array(kind, 1)).collect();
        let nulls = self.encode(&nulls)?;
        let parser = self.converter.parser();
        let rows = rows.map(|row| match row {
            Some(bytes) => parser.parse(bytes),
            None => nulls.row(0),
        });
        let columns = self.converter.convert_rows(rows)?;
        // The row format does not preserve dictionary encoding.
        let typed = columns.iter().zip(types);
        typed
            .map(|(column, kind)| Ok(cast(column, kind)?))
            .collect()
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
            format: RowFormat::new(&[(data_type.clone(), false)])?,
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
                    selected.value.extend(value);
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

/// Selects the value of the first row in the order of a key, and then of the value.
#[derive(Debug)]
pub(super) struct KeySelector {
    /// The format of the key, followed by the value.
    pub(super) format: RowFormat,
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
                    selected.extend(candidate);
                }
            });
        }
        Ok(())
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
