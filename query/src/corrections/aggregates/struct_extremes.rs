//! `max(struct(battery, time))`, where some rows have no battery.
//!
//! DataFusion reads over a field that is NULL in either of two structs (datafusion-common 55.2, `partial_cmp_struct`). That is no order, so the answer
//! hung on that of the rows. Here they are compared as in ORDER BY: NULL is above all.

use std::collections::VecDeque;
use std::slice;

use datafusion::arrow::array::{Array, ArrayRef, BooleanArray, new_null_array};
use datafusion::arrow::compute::{SortOptions, cast, nullif};
use datafusion::arrow::datatypes::DataType;
use datafusion::arrow::row::{OwnedRow, RowConverter, Rows, SortField};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{Accumulator, EmitTo, GroupsAccumulator};

/// Structs as bytes, of which the least are those of the one that is looked for.
#[derive(Debug)]
pub(super) struct Order {
    converter: RowConverter,
    kind: DataType,
}

impl Order {
    /// `None`: it is no struct, or one that has no order.
    pub(super) fn of(kind: &DataType, wants_greatest: bool) -> Option<Order> {
        let DataType::Struct(_) = kind else { return None };
        let options = SortOptions { descending: wants_greatest, nulls_first: wants_greatest };
        let converter = RowConverter::new(vec![SortField::new_with_options(kind.clone(), options)]).ok()?;
        Some(Order { converter, kind: kind.clone() })
    }

    fn rows(&self, values: &ArrayRef) -> Result<Rows> {
        Ok(self.converter.convert_columns(slice::from_ref(values))?)
    }

    fn values<'a>(&self, rows: impl Iterator<Item = Option<&'a OwnedRow>>) -> Result<ArrayRef> {
        let null = self.rows(&new_null_array(&self.kind, 1))?.row(0).owned();
        let rows: Vec<_> = rows.map(|row| row.unwrap_or(&null).row()).collect();
        // A dictionary comes back as its values.
        Ok(cast(&self.converter.convert_rows(rows)?[0], &self.kind)?)
    }
}

/// The first by that order of each group.
pub(super) struct OfGroups {
    order: Order,
    first: Vec<Option<OwnedRow>>,
    /// Of those rows.
    bytes: usize,
}

impl OfGroups {
    pub(super) fn new(order: Order) -> OfGroups {
        OfGroups { order, first: Vec::new(), bytes: 0 }
    }
}

fn bytes_of(row: &OwnedRow) -> usize {
    row.as_ref().len()
}

impl GroupsAccumulator for OfGroups {
    fn update_batch(&mut self, values: &[ArrayRef], group_of: &[usize], filter: Option<&BooleanArray>, groups: usize) -> Result<()> {
        self.first.resize(groups, None);
        let counts = |at: usize| values[0].is_valid(at) && filter.is_none_or(|filter| filter.is_valid(at) && filter.value(at));
        for (at, row) in self.order.rows(&values[0])?.iter().enumerate() {
            let first = &mut self.first[group_of[at]];
            if counts(at) && first.as_ref().is_none_or(|first| row < first.row()) {
                self.bytes += row.as_ref().len();
                self.bytes -= first.replace(row.owned()).as_ref().map_or(0, bytes_of);
            }
        }
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef], group_of: &[usize], groups: usize) -> Result<()> {
        self.update_batch(states, group_of, None, groups)
    }

    fn evaluate(&mut self, groups: EmitTo) -> Result<ArrayRef> {
        let given = groups.take_needed(&mut self.first);
        self.bytes -= given.iter().flatten().map(bytes_of).sum::<usize>();
        self.order.values(given.iter().map(Option::as_ref))
    }

    fn state(&mut self, groups: EmitTo) -> Result<Vec<ArrayRef>> {
        Ok(vec![self.evaluate(groups)?])
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let Some(filter) = filter else { return Ok(vec![values[0].clone()]) };
        let left_out: BooleanArray = filter.iter().map(|counts| counts != Some(true)).collect();
        Ok(vec![nullif(&values[0], &left_out)?])
    }

    fn size(&self) -> usize {
        self.bytes + self.first.capacity() * size_of::<Option<OwnedRow>>()
    }
}

/// The same of all rows, or of a frame that moves.
#[derive(Debug)]
pub(super) struct OfAll {
    order: Order,
    /// In the order of both the rows and their values: those that may be the first once all before them have left.
    candidates: VecDeque<OwnedRow>,
    /// Whether rows ever leave.
    moves: bool,
}

impl OfAll {
    pub(super) fn new(order: Order, moves: bool) -> OfAll {
        OfAll { order, candidates: VecDeque::new(), moves }
    }
}

impl Accumulator for OfAll {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for (_, row) in self.order.rows(&values[0])?.iter().enumerate().filter(|(at, _)| values[0].is_valid(*at)) {
            while self.candidates.pop_back_if(|last| row < last.row()).is_some() {}
            if self.moves || self.candidates.is_empty() {
                self.candidates.push_back(row.owned());
            }
        }
        Ok(())
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for row in &self.order.rows(&values[0])? {
            self.candidates.pop_front_if(|first| row == first.row());
        }
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        self.moves
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.update_batch(states)
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        ScalarValue::try_from_array(&self.order.values([self.candidates.front()].into_iter())?, 0)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        Ok(vec![self.evaluate()?])
    }

    fn size(&self) -> usize {
        size_of::<OfAll>() + self.order.converter.size() + self.candidates.iter().map(bytes_of).sum::<usize>()
    }
}
