//! The values of one group of an exact percentile.
//!
//! Measurements repeat: millions of heart rates have about a hundred distinct values. Such values
//! can be held as counts, which makes the partial state small and the selection fast.
//!
//! The partial state is a list of floats, in one of two layouts:
//!
//! ```text
//! value…                                         without counts
//! NULL, n, n × (value, count), value…            with counts
//! ```

use std::ops::Range;

use arrow_util::simd::{BLOCK_VALUES, vectorized};
use datafusion::arrow::array::{Array, Float64Array, Float64Builder};
use hashbrown::HashMap;

/// Number of uncounted values at which they are first counted.
const MIN_VALUES_TO_COUNT: usize = 4_096;
/// Maximum number of counts. A larger table would be slower than a list.
const MAX_COUNTS: usize = 64 << 10;
/// Width of the range of whole numbers that are counted without hashing.
const HISTOGRAM_SLOTS: usize = 512;
/// Number of counters per slot, so that the increment for a value does not wait for an equal neighbor.
const HISTOGRAM_LANES: usize = 4;
/// A sum with this number is rounded to a whole one, and consecutive sums have consecutive bits.
const ROUNDING_BIAS: f64 = (3_u64 << 51) as f64;

/// A multiset of floats.
#[derive(Clone, Debug, Default)]
pub(super) struct PercentileValues {
    /// The values that are not counted, in order of arrival.
    pub(super) values: Vec<f64>,
    /// The number of further occurrences of each value, by its bits.
    counts: HashMap<u64, u64>,
}

impl PercentileValues {
    /// Returns the allocated memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.values.capacity() * size_of::<f64>() + self.counts.allocation_size()
    }

    /// Replaces values with counts once there are enough of them. Stops early if few repeat, so
    /// that the table stays a fraction of the size of the list.
    pub(super) fn count_repeated(&mut self) {
        let counted = self.counts.len();
        if self.values.len() < MIN_VALUES_TO_COUNT + 16 * counted {
            return;
        }
        let limit = MAX_COUNTS.min(counted + self.values.len() / 8);
        if counted < MAX_COUNTS {
            self.count_whole_numbers();
        }
        while self.counts.len() < limit
            && let Some(value) = self.values.pop()
        {
            *self.counts.entry(value.to_bits()).or_default() += 1;
        }
    }

    /// Replaces the whole numbers near the last value with counts, if that is a whole number.
    fn count_whole_numbers(&mut self) {
        let Some(&last) = self.values.last() else {
            return;
        };
        let first = i64::from(last as i32) - HISTOGRAM_SLOTS as i64 / 2;
        let bias = ROUNDING_BIAS - first as f64;
        if histogram_slot(last, bias) == HISTOGRAM_SLOTS {
            return;
        }

        let mut histogram = [[0_u64; HISTOGRAM_SLOTS + 1]; HISTOGRAM_LANES];
        vectorized(
            #[inline(always)]
            || {
                let mut slots = [0; BLOCK_VALUES];
                for block in self.values.chunks(BLOCK_VALUES) {
                    for (slot, value) in slots.iter_mut().zip(block) {
                        *slot = histogram_slot(*value, bias);
                    }
                    for (index, slot) in slots[..block.len()].iter().enumerate() {
                        histogram[index % HISTOGRAM_LANES][*slot] += 1;
                    }
                }
            },
        );
        let count_of = |slot: usize| histogram.iter().map(|lane| lane[slot]).sum::<u64>();
        if count_of(HISTOGRAM_SLOTS) == 0 {
            self.values.clear();
        }
        self.values
            .retain(|value| histogram_slot(*value, bias) == HISTOGRAM_SLOTS);

        let counts = (first..).zip((0..HISTOGRAM_SLOTS).map(count_of));
        for (whole, count) in counts.filter(|(_, count)| *count > 0) {
            *self.counts.entry((whole as f64).to_bits()).or_default() += count;
        }
    }

    /// Appends the partial state to `items`, and returns its length.
    pub(super) fn write_state(&self, items: &mut Float64Builder) -> usize {
        let mut length = self.values.len();
        if !self.counts.is_empty() {
            items.append_null();
            items.append_value(self.counts.len() as f64);
            for (bits, count) in &self.counts {
                items.append_slice(&[f64::from_bits(*bits), *count as f64]);
            }
            length += 2 + 2 * self.counts.len();
        }
        items.append_slice(&self.values);
        length
    }

    /// Adds the counts of the partial state at `range` of `items`, and returns its other values.
    /// Returns `None` if the state is malformed.
    pub(super) fn merge_counts<'a>(
        &mut self,
        items: &'a Float64Array,
        range: Range<usize>,
    ) -> Option<&'a [f64]> {
        let state = &items.values()[range.clone()];
        if range.is_empty() || items.is_valid(range.start) {
            return Some(state);
        }
        let length = (*state.get(1)? as usize).checked_mul(2)?;
        let (pairs, values) = state[2..].split_at_checked(length)?;
        for [value, count] in pairs.as_chunks::<2>().0 {
            *self.counts.entry(value.to_bits()).or_default() += *count as u64;
        }
        Some(values)
    }

    /// Returns the two values that are nearest to `quantile`, and the weight of the upper one.
    /// Reorders the values. Returns `None` if there are none.
    pub(super) fn nearest(&mut self, quantile: f64) -> Option<(f64, f64, f64)> {
        let counted = self.counts.values().sum::<u64>() as usize;
        let last = (self.values.len() + counted).checked_sub(1)?;
        let rank = quantile * last as f64;
        let index = rank as usize;
        if counted > self.values.len() {
            let mut pairs: Vec<(f64, usize)> = self
                .counts
                .iter()
                .map(|(bits, count)| (f64::from_bits(*bits), *count as usize))
                .chain(self.values.iter().map(|value| (*value, 1)))
                .collect();
            let lower = select_weighted(&mut pairs, index);
            let upper = select_weighted(&mut pairs, last.min(index + 1));
            return Some((lower, upper, rank.fract()));
        }
        for (bits, count) in self.counts.drain() {
            let repeated = std::iter::repeat_n(f64::from_bits(bits), count as usize);
            self.values.extend(repeated);
        }
        let (_, &mut lower, above) = self.values.select_nth_unstable_by(index, f64::total_cmp);
        let upper = above.iter().copied().min_by(f64::total_cmp);
        Some((lower, upper.unwrap_or(lower), rank.fract()))
    }
}

/// Returns the slot that counts `value`, or [`HISTOGRAM_SLOTS`] if there is none, as for -0. `bias` is
/// [`ROUNDING_BIAS`] minus the number of the first slot. Unlike a cast, this is vectorized.
#[inline(always)]
fn histogram_slot(value: f64, bias: f64) -> usize {
    let sum = value + bias;
    let slot = sum.to_bits().wrapping_sub(ROUNDING_BIAS.to_bits());
    let is_whole = (sum - bias).to_bits() == value.to_bits();
    if is_whole & (slot < HISTOGRAM_SLOTS as u64) {
        slot as usize
    } else {
        HISTOGRAM_SLOTS
    }
}

/// Returns the value at `index` of the sorted values, where each occurs as often as its count says
/// (quickselect). The index must be less than the sum of the counts.
fn select_weighted(pairs: &mut [(f64, usize)], mut index: usize) -> f64 {
    let mut range = 0..pairs.len();
    loop {
        let middle = range.len() / 2;
        let (below, &mut (value, count), _) =
            pairs[range.clone()].select_nth_unstable_by(middle, |a, b| a.0.total_cmp(&b.0));
        let count_below: usize = below.iter().map(|(_, count)| count).sum();
        if index < count_below {
            range.end = range.start + middle;
        } else if index < count_below + count {
            return value;
        } else {
            index -= count_below + count;
            range.start += middle + 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_takes_only_whole_numbers_near_the_last_value() {
        let others = [
            -0.0,
            0.5,
            1e-300,
            -247.0,
            266.0,
            1e300,
            f64::NAN,
            f64::NEG_INFINITY,
        ];
        let mut group = PercentileValues::default();
        group.values.extend(others);
        group.values.extend([-246.0, 265.0, 0.0, 10.0].repeat(50));
        group.count_whole_numbers();

        let remaining = group.values.iter().map(|value| value.to_bits());
        assert!(remaining.eq(others.map(f64::to_bits)));
        let counts = [-246.0_f64, 265.0, 0.0, 10.0].map(|value| (value.to_bits(), 50_u64));
        assert_eq!(group.counts, counts.into_iter().collect::<HashMap<_, _>>());
    }

    #[test]
    fn counted_and_merged_values_match_the_sorted_list() {
        // All values repeat, some do, and none does.
        for distinct in [7, 3_000, 1_000_003] {
            let mut sorted: Vec<f64> = (0..50_000_u64)
                .map(|n| (n * 7_919 % distinct) as f64 - 3.0)
                .collect();
            let mut merged = PercentileValues::default();
            for shard in sorted.chunks(30_000) {
                let mut partial = PercentileValues::default();
                for batch in shard.chunks(1_000) {
                    partial.values.extend_from_slice(batch);
                    partial.count_repeated();
                }
                let mut items = Float64Builder::new();
                let length = partial.write_state(&mut items);
                assert!(distinct > 7 || length < 5_000, "{length} items");
                let items = items.finish();
                let values = merged.merge_counts(&items, 0..length).unwrap();
                merged.values.extend_from_slice(values);
            }
            sorted.sort_by(f64::total_cmp);
            for quantile in [0.0, 0.142_86, 0.5, 0.95, 1.0] {
                let rank: f64 = quantile * 49_999.0;
                let index = rank as usize;
                assert_eq!(
                    merged.clone().nearest(quantile),
                    Some((sorted[index], sorted[49_999.min(index + 1)], rank.fract())),
                    "quantile {quantile} of {distinct} distinct values"
                );
            }
        }
    }
}
