//! `approx_percentile` and `approx_distinct` over growing frames.
//!
//! The results equal those of their accumulators, which would read their whole state for each row.

use std::sync::Arc;

use arrow_util::distinct::{CanonicalValues, SmallestHashes};
use arrow_util::percentiles::Rounding;
use datafusion::arrow::array::{ArrayRef, Float64Array, UInt64Array};
use datafusion::common::Result;

use super::aggregates::to_floats;
use super::multiset::{Multiset, MultisetKernel, Statistic};
use super::sorted_values::SortedValues;
use super::{Frames, Kernel};

pub(in crate::window) fn approx_percentile(fraction: f64, digits: u8) -> Box<dyn Kernel> {
    let rounding = Rounding::new(digits);
    MultisetKernel::boxed(RoundedPercentile { fraction, rounding })
}

struct RoundedPercentile {
    fraction: f64,
    rounding: Rounding,
}

impl Statistic for RoundedPercentile {
    type Set = SortedValues<i32>;
    type Summary = Option<f64>;

    fn decode(&self, values: &[ArrayRef]) -> Result<Vec<i32>> {
        let mut rounding = self.rounding.clone();
        let values = to_floats(&values[0])?;
        Ok(values.iter().map(|value| rounding.key(*value)).collect())
    }

    fn summarize(&self, keys: &mut SortedValues<i32>) -> Option<f64> {
        Some(self.rounding.value(*keys.percentile(self.fraction)?))
    }

    fn finish(&self, results: Vec<Option<f64>>, _frames: Frames<'_>) -> Result<ArrayRef> {
        Ok(Arc::new(Float64Array::from(results)))
    }
}

pub(in crate::window) fn approx_distinct() -> Box<dyn Kernel> {
    MultisetKernel::boxed(DistinctEstimate)
}

struct DistinctEstimate;

impl Multiset for SmallestHashes {
    type Value = u64;

    fn clear(&mut self) {
        *self = SmallestHashes::default();
    }

    fn insert(&mut self, hash: &u64) {
        self.add(*hash);
    }

    fn remove(&mut self, _hash: &u64) {
        unreachable!("no value leaves a growing frame");
    }

    fn size(&self) -> usize {
        self.heap_bytes()
    }
}

impl Statistic for DistinctEstimate {
    type Set = SmallestHashes;
    type Summary = u64;

    fn decode(&self, values: &[ArrayRef]) -> Result<Vec<u64>> {
        Ok(CanonicalValues::new(&values[0])?.hashes())
    }

    fn summarize(&self, hashes: &mut SmallestHashes) -> u64 {
        hashes.estimate()
    }

    fn finish(&self, counts: Vec<u64>, _frames: Frames<'_>) -> Result<ArrayRef> {
        Ok(Arc::new(UInt64Array::from(counts)))
    }
}
