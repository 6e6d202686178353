//! The summary of a bucket: as much of its points as is needed to join it to its neighbors.
//!
//! ```text
//! points   16 bytes each: the time and the value's sort key, both `i64`
//! summary  0, points
//!          1, amount (`f64`), nanoseconds (`u64`), points
//! ```
//!
//! Numbers are little-endian.

use super::steps::{Point, Statistic, Totals};
use crate::arrays::sort_keys::SortKeyEncoding;

/// Appends the encoding of `points` to `bytes`.
pub(super) fn encode_points(points: &[Point], bytes: &mut Vec<u8>) {
    bytes.reserve(size_of_val(points));
    for point in points {
        bytes.extend_from_slice(&point.time.to_le_bytes());
        bytes.extend_from_slice(&point.key.to_le_bytes());
    }
}

/// Decodes the output of [`encode_points`].
pub(super) fn decode_points(bytes: &[u8]) -> impl Iterator<Item = Point> {
    let (words, _) = bytes.as_chunks::<8>();
    let (pairs, _) = words.as_chunks::<2>();
    pairs.iter().map(|pair| {
        let [time, key] = pair.map(i64::from_le_bytes);
        Point { time, key }
    })
}

/// Returns the summary of a bucket's sorted points, or `None` if there are none. With a statistic,
/// it keeps only the points that this needs, so no other bucket may have points in between.
pub(super) fn summarize(
    points: &[Point],
    statistic: Option<Statistic>,
    encoding: SortKeyEncoding,
) -> Option<Vec<u8>> {
    let ends = [*points.first()?, *points.last()?];
    let mut bytes = vec![0];
    match statistic {
        None => encode_points(points, &mut bytes),
        Some(Statistic::Delta) => encode_points(&ends, &mut bytes),
        Some(Statistic::Increase(_) | Statistic::Rate(_)) => {
            encode_points(&turning_points(points), &mut bytes);
        }
        Some(area) => {
            let totals = area.sum_steps(points, encoding);
            bytes[0] = 1;
            bytes.extend_from_slice(&totals.amount.to_le_bytes());
            bytes.extend_from_slice(&totals.nanoseconds.to_le_bytes());
            encode_points(&ends, &mut bytes);
        }
    }
    Some(bytes)
}

/// Returns the first two points and the last point of each run that does not decrease.
///
/// The growth of a counter depends on its maximum before the bucket, which is not known yet.
/// Whatever that is, the first two points of a run decide between jitter, a reboot and a reset, and
/// the others only raise the maximum.
fn turning_points(points: &[Point]) -> Vec<Point> {
    let mut kept = Vec::new();
    for run in points.chunk_by(|a, b| a.key <= b.key) {
        match run {
            [first, second, .., last] => kept.extend([first, second, last]),
            short => kept.extend(short),
        }
    }
    kept
}

/// A decoded summary.
pub(crate) struct Summary<'a> {
    /// The sum of the steps within the bucket, if the points do not determine them.
    pub(crate) inner: Option<Totals>,
    points: &'a [u8],
}

impl Summary<'_> {
    /// Decodes a summary. Returns `None` if it is truncated.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Summary<'_>> {
        let (has_totals, points) = bytes.split_first()?;
        if *has_totals == 0 {
            return Some(Summary {
                inner: None,
                points,
            });
        }

        let (amount, rest) = points.split_first_chunk()?;
        let (nanoseconds, points) = rest.split_first_chunk()?;
        let inner = Some(Totals {
            amount: f64::from_le_bytes(*amount),
            nanoseconds: u64::from_le_bytes(*nanoseconds),
        });
        Some(Summary { inner, points })
    }

    /// Returns the points that the summary has kept.
    pub(crate) fn points(&self) -> impl Iterator<Item = Point> {
        decode_points(self.points)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::steps::ResetRule;
    use super::*;

    proptest! {
        #[test]
        fn turning_points_preserve_the_increase(
            keys in prop::collection::vec(prop_oneof![0i64..4, 985i64..1015], 0..40),
            bucket_points in 1usize..15,
        ) {
            let points: Vec<Point> = (0..).zip(keys).map(|(time, key)| Point { time, key }).collect();
            let kept: Vec<Point> = points.chunks(bucket_points).flat_map(turning_points).collect();
            for rule in [ResetRule::Tolerant, ResetRule::Strict] {
                let sum = |points| Statistic::Increase(rule).sum_steps(points, SortKeyEncoding::Signed);
                prop_assert_eq!(sum(&kept), sum(&points));
            }
        }
    }
}
