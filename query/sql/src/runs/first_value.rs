//! `first_value`, `last_value` and `any_value` by runs.
//!
//! DataFusion's accumulators box the keys of each group, and visit all groups for each batch. This
//! one has the same state: the value, its keys, and whether the group has a row. Of rows with equal
//! keys it keeps the first, as they do.

use std::sync::Arc;

use arrow_util::sort_keys::SortKeyEncoding;
use datafusion::arrow::array::{Array, ArrayRef, AsArray, BooleanArray, UInt32Array};
use datafusion::arrow::compute::{SortOptions, take_arrays};
use datafusion::common::Result;
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;

use super::slices::selected_rows;
use super::{RunAccumulator, Runs};
use crate::arrays::row_format::{EncodedRow, RowFormat, allocated_bytes};

/// The row that a group has selected so far.
#[derive(Clone, Debug, Default)]
struct Selection {
    /// Empty until the group has a row.
    value: EncodedRow,
    keys: EncodedRow,
}

impl Selection {
    fn heap_bytes(&self) -> usize {
        allocated_bytes(&self.value) + allocated_bytes(&self.keys)
    }
}

/// Selects the first or the last row of each group.
#[derive(Debug)]
pub(super) struct FirstValueAccumulator {
    is_last: bool,
    ignores_nulls: bool,
    value_format: RowFormat,
    /// The format in which the selected keys are the smallest, and whether the first of them is
    /// descending in it. `None` without `ORDER BY`.
    key_format: Option<(RowFormat, bool)>,
    groups: Vec<Selection>,
    /// The size of the allocations of `groups`.
    heap_bytes: usize,
}

impl FirstValueAccumulator {
    /// Returns the accumulator of `call`, or `None` if it reads lists or structs.
    pub(super) fn new(
        call: &AggregateFunctionExpr,
        is_last: bool,
        ignores_nulls: bool,
    ) -> Result<Option<FirstValueAccumulator>> {
        let fields = call.state_fields()?;
        if fields.iter().any(|field| field.data_type().is_nested()) {
            return Ok(None);
        }

        let keys = fields[1..].iter().zip(call.order_bys());
        let keys = keys.map(|(field, key)| {
            let order = if is_last { !key.options } else { key.options };
            (field.data_type().clone(), order)
        });
        let keys: Vec<_> = keys.collect();
        let key_format = match keys.first() {
            Some((_, order)) => Some((RowFormat::new(&keys)?, order.descending)),
            None => None,
        };

        let value = (fields[0].data_type().clone(), SortOptions::default());
        Ok(Some(FirstValueAccumulator {
            is_last,
            ignores_nulls,
            value_format: RowFormat::new(&[value])?,
            key_format,
            groups: Vec::new(),
            heap_bytes: 0,
        }))
    }

    fn take(&mut self, emit_to: EmitTo) -> Vec<Selection> {
        let emitted = emit_to.take_needed(&mut self.groups);
        self.heap_bytes -= emitted.iter().map(Selection::heap_bytes).sum::<usize>();
        emitted
    }

    fn values(&self, groups: &[Selection]) -> Result<Vec<ArrayRef>> {
        let rows = groups.iter().map(|group| non_empty(&group.value));
        self.value_format.decode(rows)
    }
}

fn non_empty(row: &EncodedRow) -> Option<&[u8]> {
    (!row.is_empty()).then_some(row.as_slice())
}

impl RunAccumulator for FirstValueAccumulator {
    fn update_runs(
        &mut self,
        arguments: &[ArrayRef],
        runs: &Runs,
        filter: Option<&BooleanArray>,
    ) -> Result<()> {
        let total = runs.total_groups();
        let (columns, runs) = runs.select(arguments, usize::from(self.ignores_nulls), filter)?;
        let Some((_, is_descending)) = self.key_format else {
            let end = |(rows, group): (std::ops::Range<usize>, usize)| {
                let row = if self.is_last {
                    rows.end - 1
                } else {
                    rows.start
                };
                (row as u32, group)
            };
            let (rows, groups): (Vec<u32>, Vec<usize>) = runs.iter().map(end).unzip();
            let ends = take_arrays(&columns, &UInt32Array::from(rows), None)?;
            return self.update_batch(&ends, &groups, None, total);
        };

        match SortKeyEncoding::for_type(columns[1].data_type()) {
            Some(encoding) if columns[1].null_count() == 0 => {
                let keys = encoding.encode(&columns[1])?;
                let (rows, groups) = runs.extreme_rows(&columns, keys.values(), is_descending)?;
                self.update_batch(&rows, &groups, None, total)
            }
            _ => self.update_batch(&columns, runs.row_groups(), None, total),
        }
    }
}

impl GroupsAccumulator for FirstValueAccumulator {
    fn update_batch(
        &mut self,
        arguments: &[ArrayRef],
        group_indices: &[usize],
        filter: Option<&BooleanArray>,
        total_groups: usize,
    ) -> Result<()> {
        self.groups.resize_with(total_groups, Selection::default);
        let selected = selected_rows(&arguments[..usize::from(self.ignores_nulls)], filter);
        let values = self.value_format.encode(&arguments[..1])?;
        let keys = match &self.key_format {
            Some((format, _)) => Some(format.encode(&arguments[1..])?),
            None => None,
        };

        for (row, group) in group_indices.iter().enumerate() {
            let group = &mut self.groups[*group];
            let keys = keys.as_ref().map(|keys| keys.row(row).data());
            let is_preferred = group.value.is_empty()
                || keys.map_or(self.is_last, |keys| keys < group.keys.as_slice());
            if is_preferred && selected.as_ref().is_none_or(|rows| rows.value(row)) {
                self.heap_bytes -= group.heap_bytes();
                *group = Selection {
                    value: EncodedRow::from(values.row(row).data()),
                    keys: EncodedRow::from(keys.unwrap_or_default()),
                };
                self.heap_bytes += group.heap_bytes();
            }
        }
        Ok(())
    }

    fn merge_batch(
        &mut self,
        states: &[ArrayRef],
        group_indices: &[usize],
        total_groups: usize,
    ) -> Result<()> {
        let (has_row, rows) = states.split_last().expect("the state has columns");
        self.update_batch(
            rows,
            group_indices,
            Some(has_row.as_boolean()),
            total_groups,
        )
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        let groups = self.take(emit_to);
        Ok(self.values(&groups)?.swap_remove(0))
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        let groups = self.take(emit_to);
        let mut columns = self.values(&groups)?;
        if let Some((format, _)) = &self.key_format {
            columns.extend(format.decode(groups.iter().map(|group| non_empty(&group.keys)))?);
        }
        let has_row = groups.iter().map(|group| !group.value.is_empty());
        columns.push(Arc::new(BooleanArray::new(has_row.collect(), None)));
        Ok(columns)
    }

    fn convert_to_state(
        &self,
        arguments: &[ArrayRef],
        filter: Option<&BooleanArray>,
    ) -> Result<Vec<ArrayRef>> {
        let has_row = match selected_rows(&arguments[..usize::from(self.ignores_nulls)], filter) {
            Some(selected) => BooleanArray::new(selected, None),
            None => BooleanArray::from(vec![true; arguments[0].len()]),
        };
        Ok([arguments, &[Arc::new(has_row) as ArrayRef]].concat())
    }

    fn size(&self) -> usize {
        self.heap_bytes + self.groups.capacity() * size_of::<Selection>()
    }
}
