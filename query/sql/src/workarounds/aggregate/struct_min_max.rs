//! `min` and `max` of structs with NULL fields, as in `max(struct(battery, time))`.
//!
//! DataFusion 55.2 skips a field that is NULL in either struct (datafusion-common,
//! `partial_cmp_struct`). That is not a total order, so the result depends on row order:
//!
//! ```sql
//! SELECT max(struct(a, b)) FROM (VALUES (1, 9), (NULL, 0)) t(a, b)
//! -- correct: {c0: NULL, c1: 0}
//! -- stock: {c0: 1, c1: 9}
//! ```
//!
//! Here structs compare as in `ORDER BY`: NULL is the greatest value.

use std::collections::VecDeque;
use std::slice;

use datafusion::arrow::array::{Array, ArrayRef, BooleanArray, new_null_array};
use datafusion::arrow::compute::{SortOptions, cast, nullif};
use datafusion::arrow::datatypes::DataType;
use datafusion::arrow::row::{OwnedRow, RowConverter, Rows, SortField};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{Accumulator, EmitTo, GroupsAccumulator};

/// Encodes structs in Arrow's row format so that the requested extreme sorts first.
#[derive(Debug)]
pub(super) struct StructOrdering {
    converter: RowConverter,
    data_type: DataType,
}

impl StructOrdering {
    /// Returns `None` if the type is not a struct or cannot be ordered.
    pub(super) fn try_new(data_type: &DataType, is_max: bool) -> Option<StructOrdering> {
        let DataType::Struct(_) = data_type else {
            return None;
        };
        let options = SortOptions {
            descending: is_max,
            nulls_first: is_max,
        };
        let converter = RowConverter::new(vec![SortField::new_with_options(
            data_type.clone(),
            options,
        )])
        .ok()?;
        Some(StructOrdering {
            converter,
            data_type: data_type.clone(),
        })
    }

    fn encode(&self, values: &ArrayRef) -> Result<Rows> {
        Ok(self.converter.convert_columns(slice::from_ref(values))?)
    }

    fn decode<'a>(&self, rows: impl Iterator<Item = Option<&'a OwnedRow>>) -> Result<ArrayRef> {
        let null = self
            .encode(&new_null_array(&self.data_type, 1))?
            .row(0)
            .owned();
        let rows: Vec<_> = rows.map(|row| row.unwrap_or(&null).row()).collect();
        // The row converter decodes a dictionary to its value type.
        Ok(cast(
            &self.converter.convert_rows(rows)?[0],
            &self.data_type,
        )?)
    }
}

/// Tracks the minimum or maximum struct of each group.
pub(super) struct StructMinMaxGroupsAccumulator {
    order: StructOrdering,
    best: Vec<Option<OwnedRow>>,
    /// Total size of the rows in `best`.
    bytes: usize,
}

impl StructMinMaxGroupsAccumulator {
    pub(super) fn new(order: StructOrdering) -> StructMinMaxGroupsAccumulator {
        StructMinMaxGroupsAccumulator {
            order,
            best: Vec::new(),
            bytes: 0,
        }
    }
}

fn row_size(row: &OwnedRow) -> usize {
    row.as_ref().len()
}

impl GroupsAccumulator for StructMinMaxGroupsAccumulator {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        group_indices: &[usize],
        filter: Option<&BooleanArray>,
        num_groups: usize,
    ) -> Result<()> {
        self.best.resize(num_groups, None);
        let is_selected = |index: usize| {
            values[0].is_valid(index)
                && filter.is_none_or(|filter| filter.is_valid(index) && filter.value(index))
        };
        for (index, row) in self.order.encode(&values[0])?.iter().enumerate() {
            let best = &mut self.best[group_indices[index]];
            if is_selected(index) && best.as_ref().is_none_or(|first| row < first.row()) {
                self.bytes += row.as_ref().len();
                self.bytes -= best.replace(row.owned()).as_ref().map_or(0, row_size);
            }
        }
        Ok(())
    }

    fn merge_batch(
        &mut self,
        states: &[ArrayRef],
        group_indices: &[usize],
        num_groups: usize,
    ) -> Result<()> {
        self.update_batch(states, group_indices, None, num_groups)
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        let emitted = emit_to.take_needed(&mut self.best);
        self.bytes -= emitted.iter().flatten().map(row_size).sum::<usize>();
        self.order.decode(emitted.iter().map(Option::as_ref))
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        Ok(vec![self.evaluate(emit_to)?])
    }

    fn convert_to_state(
        &self,
        values: &[ArrayRef],
        filter: Option<&BooleanArray>,
    ) -> Result<Vec<ArrayRef>> {
        let Some(filter) = filter else {
            return Ok(vec![values[0].clone()]);
        };
        let excluded: BooleanArray = filter
            .iter()
            .map(|is_selected| is_selected != Some(true))
            .collect();
        Ok(vec![nullif(&values[0], &excluded)?])
    }

    fn size(&self) -> usize {
        self.bytes + self.best.capacity() * size_of::<Option<OwnedRow>>()
    }
}

/// Tracks the minimum or maximum struct of all rows or of a sliding window frame.
#[derive(Debug)]
pub(super) struct StructMinMaxAccumulator {
    order: StructOrdering,
    /// Monotonic queue, sorted by both arrival and value, of the rows that may become the extreme
    /// once all earlier rows are retracted.
    candidates: VecDeque<OwnedRow>,
    /// Whether rows can be retracted.
    is_sliding: bool,
}

impl StructMinMaxAccumulator {
    pub(super) fn new(order: StructOrdering, is_sliding: bool) -> StructMinMaxAccumulator {
        StructMinMaxAccumulator {
            order,
            candidates: VecDeque::new(),
            is_sliding,
        }
    }
}

impl Accumulator for StructMinMaxAccumulator {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for (_, row) in self
            .order
            .encode(&values[0])?
            .iter()
            .enumerate()
            .filter(|(index, _)| values[0].is_valid(*index))
        {
            while self
                .candidates
                .pop_back_if(|last| row < last.row())
                .is_some()
            {}
            if self.is_sliding || self.candidates.is_empty() {
                self.candidates.push_back(row.owned());
            }
        }
        Ok(())
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for row in &self.order.encode(&values[0])? {
            self.candidates.pop_front_if(|first| row == first.row());
        }
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        self.is_sliding
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.update_batch(states)
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        ScalarValue::try_from_array(
            &self.order.decode([self.candidates.front()].into_iter())?,
            0,
        )
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        Ok(vec![self.evaluate()?])
    }

    fn size(&self) -> usize {
        size_of::<StructMinMaxAccumulator>()
            + self.order.converter.size()
            + self.candidates.iter().map(row_size).sum::<usize>()
    }
}
