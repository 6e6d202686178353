//! `first`, `last`, `arg_min` and `arg_max` over growing frames.

use arrow_util::sort_keys::canonical_floats;
use datafusion::arrow::array::ArrayRef;
use datafusion::common::Result;

use super::multiset::{HeapSize, Multiset, MultisetKernel, Statistic};
use super::{Frames, Kernel};
use crate::arrays::row_format::{EncodedRow, RowFormat};

/// Returns the kernel that selects the value of the least row in `format`. Both that and the
/// arguments have the key and then the value.
pub(in crate::window) fn least(format: RowFormat) -> Box<dyn Kernel> {
    MultisetKernel::boxed(Selector(format))
}

struct Selector(RowFormat);

/// The least row of a growing frame.
#[derive(Default)]
struct LeastRow(Option<EncodedRow>);

impl Multiset for LeastRow {
    type Value = EncodedRow;

    fn clear(&mut self) {
        self.0 = None;
    }

    fn insert(&mut self, row: &EncodedRow) {
        if self.0.as_ref().is_none_or(|least| row < least) {
            self.0 = Some(row.clone());
        }
    }

    fn remove(&mut self, _row: &EncodedRow) {
        unreachable!("no value leaves a growing frame");
    }

    fn size(&self) -> usize {
        self.0.heap_bytes()
    }
}

impl Statistic for Selector {
    type Set = LeastRow;
    type Summary = Option<EncodedRow>;

    fn decode(&self, columns: &[ArrayRef]) -> Result<Vec<EncodedRow>> {
        let rows = self
            .0
            .encode(&[canonical_floats(&columns[0]), columns[1].clone()])?;
        Ok(rows.iter().map(|row| row.data().into()).collect())
    }

    fn summarize(&self, least: &mut LeastRow) -> Option<EncodedRow> {
        least.0.clone()
    }

    fn finish(&self, rows: Vec<Option<EncodedRow>>, _frames: Frames<'_>) -> Result<ArrayRef> {
        let mut columns = self.0.decode(rows.iter().map(Option::as_deref))?;
        Ok(columns.swap_remove(1))
    }
}
