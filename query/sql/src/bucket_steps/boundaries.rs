//! Finds the boundaries of a bucket, by evaluating its `GROUP BY` keys between two rows.
//!
//! A search needs no knowledge of widths, origins, months or zones, so it cannot disagree with the
//! function that has formed the groups.

use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, RecordBatch, TimestampNanosecondArray, UInt64Array, make_comparator,
    new_null_array,
};
use datafusion::arrow::compute::{SortOptions, partition, take};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::physical_expr::PhysicalExpr;

use super::keys::time_schema;
use crate::runtime::cancel::check_current;

/// An hour, a minute, a second and a nanosecond. Most boundaries are at round times.
const UNITS: [i64; 4] = [3_600_000_000_000, 60_000_000_000, 1_000_000_000, 1];
/// Minimum number of crossings for which it pays to look for those of the same bucket.
const MIN_SHARED_CROSSINGS: usize = 64;

/// A bucket key of the input.
#[derive(Clone, Debug)]
pub(super) struct BucketColumn {
    pub(super) index: usize,
    /// Computes the key from a batch of [`time_schema`].
    pub(super) function: Arc<dyn PhysicalExpr>,
    /// The index of the column with the zone, if `function` needs one.
    pub(super) zone: Option<usize>,
    /// Whether the key may return to an earlier value.
    pub(super) may_recur: bool,
    /// Whether the key is known never to do so, not even when a clock is set back.
    pub(super) is_monotonic: bool,
}

/// A span of time that contains a boundary of a bucket.
#[derive(Clone, Copy, Debug)]
pub(super) struct Crossing {
    /// The input rows of the bucket and of its neighbor, if it has one.
    pub(super) rows: [usize; 2],
    /// A time in the bucket.
    pub(super) inside: i64,
    /// An earlier or later time that counts as not in the bucket.
    pub(super) outside: i64,
}

impl Crossing {
    /// Returns the later of the two times, which is the boundary once the search has ended.
    fn boundary(&self) -> i64 {
        self.inside.max(self.outside)
    }

    /// Returns the next time to test, or `None` if the boundary has been found.
    fn next_probe(&self) -> Option<i64> {
        let earlier = self.inside.min(self.outside);
        let later = self.boundary();
        if later <= earlier.saturating_add(1) {
            return None;
        }
        UNITS.into_iter().find_map(|unit| {
            let first = earlier.div_euclid(unit) + 1;
            let last = (later - 1).div_euclid(unit);
            if first <= last {
                Some(first.midpoint(last) * unit)
            } else {
                (later % unit == 0).then_some(later - 1)
            }
        })
    }
}

/// Returns the boundary within each crossing. All must lead in the same direction.
pub(super) fn find_boundaries(
    mut crossings: Vec<Crossing>,
    keys: &[BucketColumn],
    input: &RecordBatch,
) -> Result<Vec<i64>> {
    let is_common = |key: &BucketColumn| {
        let column = input.column(key.index);
        let is_grouped = |crossing: &Crossing| column.is_valid(crossing.rows[0]);
        key.is_monotonic && key.zone.is_none() && crossings.iter().all(is_grouped)
    };
    if crossings.len() >= MIN_SHARED_CROSSINGS && keys.iter().all(is_common) {
        return find_once_per_bucket(&crossings, keys, input);
    }
    narrow(&mut crossings, keys, input)?;
    Ok(crossings.iter().map(Crossing::boundary).collect())
}

/// Like [`find_boundaries`], if each bucket is one interval, which is the same for all series.
fn find_once_per_bucket(
    crossings: &[Crossing],
    keys: &[BucketColumn],
    input: &RecordBatch,
) -> Result<Vec<i64>> {
    let open = crossings.iter().zip(0..);
    let open = open.filter(|(crossing, _)| crossing.inside.abs_diff(crossing.outside) > 1);
    let mut open: Vec<(i64, usize)> = open.map(|(crossing, i)| (crossing.inside, i)).collect();
    open.sort_unstable_by_key(|(inside, _)| *inside);

    let insides = Vec::from_iter(open.iter().map(|(inside, _)| *inside));
    let zones = new_null_array(&DataType::Utf8, insides.len());
    let values = keys.iter().map(|key| evaluate(key, &insides, &zones));
    let buckets = partition(&values.collect::<Result<Vec<_>>>()?)?.ranges();

    // The search of a bucket starts nearest to its boundary, and reaches as far as any other.
    let combine = |a: Crossing, b: Crossing| {
        let is_forwards = a.inside < a.outside;
        debug_assert_eq!(is_forwards, b.inside < b.outside);
        let further = if is_forwards { i64::max } else { i64::min };
        Crossing {
            rows: a.rows,
            inside: further(a.inside, b.inside),
            outside: further(a.outside, b.outside),
        }
    };
    let combined = buckets.iter().filter_map(|bucket| {
        let members = open[bucket.clone()].iter();
        members.map(|(_, index)| crossings[*index]).reduce(combine)
    });
    let mut combined = Vec::from_iter(combined);
    narrow(&mut combined, keys, input)?;

    let mut boundaries = Vec::from_iter(crossings.iter().map(Crossing::boundary));
    for (bucket, found) in buckets.into_iter().zip(combined) {
        for &(inside, index) in &open[bucket] {
            let earliest = inside.min(crossings[index].outside) + 1;
            boundaries[index] = found.boundary().clamp(earliest, boundaries[index]);
        }
    }
    Ok(boundaries)
}

/// Narrows each crossing until its two times are adjacent.
fn narrow(crossings: &mut [Crossing], keys: &[BucketColumn], input: &RecordBatch) -> Result<()> {
    let mut open: Vec<&mut Crossing> = crossings.iter_mut().collect();
    loop {
        check_current()?;
        let mut probes = Vec::with_capacity(open.len());
        open.retain(|crossing| {
            let probe = crossing.next_probe();
            probes.extend(probe);
            probe.is_some()
        });
        if open.is_empty() {
            return Ok(());
        }

        let insides: Vec<i64> = open.iter().map(|crossing| crossing.inside).collect();
        let mut is_outside = vec![false; open.len()];
        for key in keys {
            let rows = open.iter().map(|crossing| crossing.rows[0] as u64);
            let zones = match key.zone {
                Some(zone) => take(
                    input.column(zone),
                    &UInt64Array::from_iter_values(rows),
                    None,
                )?,
                None => new_null_array(&DataType::Utf8, open.len()),
            };
            let compare = make_comparator(
                &evaluate(key, &insides, &zones)?,
                &evaluate(key, &probes, &zones)?,
                SortOptions::default(),
            )?;
            // A key that is not in the grouping set is NULL in both rows.
            let column = input.column(key.index);
            for (index, crossing) in open.iter().enumerate() {
                let is_grouped = crossing.rows.iter().any(|row| column.is_valid(*row));
                is_outside[index] |= is_grouped && compare(index, index).is_ne();
            }
        }

        for ((crossing, probe), is_outside) in open.iter_mut().zip(probes).zip(is_outside) {
            if is_outside {
                crossing.outside = probe;
            } else {
                crossing.inside = probe;
            }
        }
    }
}

/// Returns the value of `key` at each time, in the zone at the same position.
pub(super) fn evaluate(key: &BucketColumn, times: &[i64], zones: &ArrayRef) -> Result<ArrayRef> {
    evaluate_function(&*key.function, times, zones)
}

/// Like [`evaluate`], for any function of time.
pub(super) fn evaluate_function(
    function: &dyn PhysicalExpr,
    times: &[i64],
    zones: &ArrayRef,
) -> Result<ArrayRef> {
    let schema = Arc::new(time_schema());
    let column = TimestampNanosecondArray::from(times.to_vec())
        .with_data_type(schema.field(0).data_type().clone());
    let batch = RecordBatch::try_new(schema, vec![Arc::new(column), zones.clone()])?;
    function.evaluate(&batch)?.into_array(times.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of probes that find `boundary`.
    fn count_probes(inside: i64, boundary: i64, outside: i64) -> usize {
        let mut crossing = Crossing {
            rows: [0, 1],
            inside,
            outside,
        };
        let mut probes = 0;
        while let Some(probe) = crossing.next_probe() {
            probes += 1;
            if probe < boundary {
                crossing.inside = probe;
            } else {
                crossing.outside = probe;
            }
        }
        assert_eq!(crossing.outside, boundary);
        probes
    }

    #[test]
    fn whole_hour_takes_two_probes() {
        let [hour, minute, ..] = UNITS;
        assert_eq!(count_probes(hour - 7 * minute - 3, hour, hour + minute), 2);
    }

    #[test]
    fn any_boundary_is_found() {
        for boundary in [i64::MIN + 1, -UNITS[1], -1, 0, 123_456_789, i64::MAX] {
            assert!(count_probes(i64::MIN, boundary, i64::MAX) < 75);
        }
    }
}
