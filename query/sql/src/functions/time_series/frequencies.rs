//! `mode` and `percentile_disc`, which select a value from the frequencies of all values.
//!
//! Values are counted in Arrow's row format, so the result has the type and the precision of the
//! input. The intermediate state is a list of the distinct values and a list of their counts.

use std::cmp::Reverse;
use std::sync::Arc;

use arrow_util::sort_keys::canonical_floats;
use datafusion::arrow::array::{ArrayRef, AsArray, LargeListArray, UInt64Array};
use datafusion::arrow::buffer::OffsetBuffer;
use datafusion::arrow::datatypes::{Field, UInt64Type};
use datafusion::common::{Result, exec_err};
use hashbrown::HashMap;

use super::accumulator::{Aggregation, GroupState, Groups};
use crate::arrays::row_format::{EncodedRow, RowFormat};
use crate::runs::Runs;
use crate::runtime::cancel::check_current;

/// The number of occurrences of each value of a group.
#[derive(Debug, Default)]
pub(super) struct Counts {
    by_value: HashMap<EncodedRow, u64>,
    /// The size of the values that do not fit inline.
    value_bytes: usize,
}

impl Counts {
    fn add(&mut self, value: &[u8], count: u64) {
        if let Some(total) = self.by_value.get_mut(value) {
            *total += count;
        } else {
            let value = EncodedRow::from(value);
            self.value_bytes += value.heap_bytes();
            self.by_value.insert(value, count);
        }
    }
}

impl GroupState for Counts {
    fn heap_bytes(&self) -> usize {
        self.by_value.allocation_size() + self.value_bytes
    }
}

/// Selects one of the values of each group.
#[derive(Debug)]
pub(super) struct Frequencies {
    pub(super) format: RowFormat,
    /// The fraction of `percentile_disc`, or `None` for `mode`.
    pub(super) fraction: Option<f64>,
}

impl Frequencies {
    fn select<'a>(&self, counts: &'a Counts) -> Option<&'a [u8]> {
        let entries = counts.by_value.iter();
        let Some(fraction) = self.fraction else {
            let mode = entries.min_by_key(|(value, count)| (Reverse(*count), *value));
            return mode.map(|(value, _)| value.as_slice());
        };

        let mut sorted: Vec<(&EncodedRow, &u64)> = entries.collect();
        sorted.sort_unstable();
        let total: u64 = counts.by_value.values().sum();
        let rank = (fraction * total as f64).ceil() as u64;
        let mut seen = 0;
        sorted.into_iter().find_map(|(value, count)| {
            seen += count;
            (seen >= rank).then_some(value.as_slice())
        })
    }
}

impl Aggregation for Frequencies {
    type State = Counts;

    fn update(
        &self,
        groups: &mut Groups<Counts>,
        arguments: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        let values = self.format.encode(&[canonical_floats(&arguments[0])])?;
        for (row, group) in rows {
            groups.modify(group, |counts| counts.add(values.row(row).data(), 1));
        }
        Ok(())
    }

    fn update_runs(
        &self,
        groups: &mut Groups<Counts>,
        arguments: &[ArrayRef],
        runs: &Runs,
    ) -> Result<()> {
        let (values, parts) = runs.split_at_changes(&arguments[0])?;
        let values = self.format.encode(&[canonical_floats(&values)])?;
        let lengths: Vec<u64> = parts.ranges().map(|rows| rows.len() as u64).collect();
        groups.modify_each(
            parts.groups().iter().copied().enumerate(),
            |counts, part| {
                counts.add(values.row(part).data(), lengths[part]);
            },
        );
        Ok(())
    }

    fn merge(
        &self,
        groups: &mut Groups<Counts>,
        exported: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        for (row, group) in rows {
            let [values, counts] = [0, 1].map(|index| exported[index].as_list::<i64>().value(row));
            if values.len() != counts.len() {
                return exec_err!("invalid partial state of mode or percentile_disc");
            }
            let values = self.format.encode(&[values])?;
            let counts = counts.as_primitive::<UInt64Type>().values();
            groups.modify(group, |totals| {
                for (value, count) in values.iter().zip(counts) {
                    totals.add(value.data(), *count);
                }
            });
        }
        Ok(())
    }

    fn export(&self, states: &[Counts]) -> Result<Vec<ArrayRef>> {
        let entries = || states.iter().flat_map(|counts| &counts.by_value);
        let values = entries().map(|(value, _)| Some(value.as_slice()));
        let values = self.format.decode(values)?.swap_remove(0);
        let counts = UInt64Array::from_iter_values(entries().map(|(_, count)| *count));

        let offsets = OffsetBuffer::from_lengths(states.iter().map(|counts| counts.by_value.len()));
        let lists = |items: ArrayRef| -> Result<ArrayRef> {
            let item = Arc::new(Field::new_list_field(items.data_type().clone(), true));
            let lists = LargeListArray::try_new(item, offsets.clone(), items, None)?;
            Ok(Arc::new(lists))
        };
        Ok(vec![lists(values)?, lists(Arc::new(counts))?])
    }

    fn evaluate(&self, states: &mut [Counts]) -> Result<ArrayRef> {
        let mut selected = Vec::with_capacity(states.len());
        for counts in states.iter() {
            check_current()?;
            selected.push(self.select(counts));
        }
        Ok(self.format.decode(selected.into_iter())?.swap_remove(0))
    }
}
