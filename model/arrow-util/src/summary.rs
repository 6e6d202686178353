//! The summary of a bucket: as much of its points as is needed to join it to its neighbors.
//!
//! ```text
//! points   16 bytes each: the time and the value's sort key, both `i64`
//! summary  flags, points
//!          flags, amount (`f64`), nanoseconds (`u64`), points
//! stored   1 or, if incomplete, 2, encoding (0 signed, 1 unsigned, 2 float), summary
//! ```
//!
//! Numbers are little-endian. A view stores the last form, so that is a file format.

use std::ops::Range;

use model::view::Statistic;

use crate::sort_keys::SortKeyEncoding;
use crate::steps::{Point, Totals, counter_ends, sum_steps};
use crate::stored::{INCOMPLETE_FORMAT, InvalidState};

/// The flag of a summary with an amount and nanoseconds.
const HAS_TOTALS: u8 = 1;
/// The flag of a summary that has no statistic, and only the right ends for its neighbors.
const IS_INCOMPLETE: u8 = 2;
const STORED_FORMAT: u8 = 1;
/// Maximum number of points in a stored summary. A day with a value every second always fits.
const MAX_STORED_POINTS: usize = 1 << 17;
const ENCODINGS: [SortKeyEncoding; 3] = [
    SortKeyEncoding::Signed,
    SortKeyEncoding::Unsigned,
    SortKeyEncoding::Float,
];

/// Decodes a sequence of [`Point::to_bytes`].
#[inline]
pub fn decode_points(bytes: &[u8]) -> impl ExactSizeIterator<Item = Point> {
    let (words, _) = bytes.as_chunks::<8>();
    let (pairs, _) = words.as_chunks::<2>();
    pairs.iter().map(|pair| {
        let [time, key] = pair.map(i64::from_le_bytes);
        Point { time, key }
    })
}

/// Appends the summary of a bucket's sorted points to `bytes`, or nothing if there are none. With a
/// statistic, it keeps only the points that this needs, so no other bucket may have points in
/// between.
pub fn summarize(
    points: &[Point],
    statistic: Option<Statistic>,
    encoding: SortKeyEncoding,
    bytes: &mut Vec<u8>,
) {
    let (Some(&first), Some(&last)) = (points.first(), points.last()) else {
        return;
    };
    match statistic.map(Statistic::summarized) {
        None => encode_summary(0, None, points.iter().copied(), bytes),
        Some(Statistic::Increase(_)) => encode_summary(0, None, turning_points(points), bytes),
        Some(statistic) => {
            let totals = has_totals(statistic).then(|| sum_steps(statistic, points, encoding));
            encode_summary(0, totals, [first, last].into_iter(), bytes);
        }
    }
}

fn encode_summary(
    flags: u8,
    totals: Option<Totals>,
    points: impl Iterator<Item = Point>,
    bytes: &mut Vec<u8>,
) {
    if let Some(totals) = totals {
        bytes.push(flags | HAS_TOTALS);
        bytes.extend_from_slice(&totals.amount.to_le_bytes());
        bytes.extend_from_slice(&totals.nanoseconds.to_le_bytes());
    } else {
        bytes.push(flags);
    }
    points.for_each(|point| bytes.extend_from_slice(&point.to_bytes()));
}

/// Returns whether the summary of `statistic` has the sum of its steps.
fn has_totals(statistic: Statistic) -> bool {
    !matches!(statistic, Statistic::Delta | Statistic::Increase(_))
}

/// Builds the summary of a bucket from consecutive parts of it.
#[derive(Debug)]
pub struct SummaryBuilder {
    /// A [summarized](Statistic::summarized) statistic.
    statistic: Statistic,
    encoding: SortKeyEncoding,
    /// The turning points of each part of a counter. Otherwise the first and the last point.
    points: Vec<Point>,
    totals: Totals,
    is_incomplete: bool,
}

impl SummaryBuilder {
    /// Creates a builder for points whose keys have this `encoding`.
    pub fn new(statistic: Statistic, encoding: SortKeyEncoding) -> SummaryBuilder {
        SummaryBuilder {
            statistic: statistic.summarized(),
            encoding,
            points: Vec::new(),
            totals: Totals::default(),
            is_incomplete: false,
        }
    }

    /// Creates the summary of several stored ones, in any order. Two that overlap in time cannot be
    /// joined. The result is then incomplete, as it is if one of them is.
    ///
    /// # Errors
    ///
    /// Fails if a summary is invalid.
    pub fn from_stored<'a>(
        statistic: Statistic,
        encoding: SortKeyEncoding,
        stored: impl Iterator<Item = &'a [u8]>,
    ) -> Result<SummaryBuilder, InvalidState> {
        let mut has_incomplete_part = false;
        let mut points: Vec<Point> = Vec::new();
        let mut parts: Vec<(Range<usize>, Totals)> = Vec::new();
        for bytes in stored {
            let (stored_encoding, summary) =
                decode_stored(bytes, encoding).ok_or(InvalidState("summary"))?;
            has_incomplete_part |= summary.is_incomplete;

            let start = points.len();
            points.extend(summary.points());
            if stored_encoding != encoding {
                for point in &mut points[start..] {
                    point.key = stored_encoding.widen(point.key);
                }
            }
            parts.push((start..points.len(), summary.inner.unwrap_or_default()));
        }
        parts.sort_unstable_by_key(|(part, _)| points[part.start]);

        let mut builder = SummaryBuilder::new(statistic, encoding);
        let mut neighbors = parts.windows(2).map(|pair| (&pair[0].0, &pair[1].0));
        let is_overlapping = neighbors.any(|(a, b)| points[a.end - 1].time >= points[b.start].time);
        builder.is_incomplete = is_overlapping || has_incomplete_part;
        if is_overlapping {
            points.sort_unstable();
            builder.add_points(&points);
        } else {
            for (part, totals) in parts {
                builder.add_part(&points[part], totals);
            }
        }
        Ok(builder)
    }

    /// Returns whether the summary has no statistic.
    pub fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    /// Makes the summary incomplete if it has more points than a view stores.
    pub fn apply_stored_limit(&mut self) {
        if self.points.len() > MAX_STORED_POINTS {
            // The result must not depend on how the points were divided into parts.
            self.points = turning_points(&self.points).collect();
            self.is_incomplete |= self.points.len() > MAX_STORED_POINTS;
        }
        if self.is_incomplete {
            self.points = counter_ends(&self.points, self.encoding);
        }
    }

    /// Adds sorted points that follow all earlier ones.
    pub fn add_points(&mut self, points: &[Point]) {
        let totals = if has_totals(self.statistic) {
            sum_steps(self.statistic, points, self.encoding)
        } else {
            Totals::default()
        };
        self.add_part(points, totals);
    }

    /// Adds a later part, given the `totals` of its steps and at least its first and last point.
    fn add_part(&mut self, points: &[Point], totals: Totals) {
        let (Some(&first), Some(&last)) = (points.first(), points.last()) else {
            return;
        };
        if let Statistic::Increase(_) = self.statistic {
            return self.points.extend(turning_points(points));
        }

        if let [_, end] = &mut self.points[..] {
            self.totals += sum_steps(self.statistic, &[*end, first], self.encoding);
            *end = last;
        } else {
            self.points = vec![first, last];
        }
        self.totals += totals;
    }

    /// Returns the sum of all steps for `statistic`, whose summary this is.
    pub fn totals(&self, statistic: Statistic) -> Totals {
        if has_totals(self.statistic) {
            self.totals
        } else {
            sum_steps(statistic, &self.points, self.encoding)
        }
    }

    /// Returns the summary, or `None` if there were no points. The builder is then empty again.
    pub fn finish(&mut self) -> Option<Vec<u8>> {
        let done = std::mem::replace(self, SummaryBuilder::new(self.statistic, self.encoding));
        let flags = if done.is_incomplete { IS_INCOMPLETE } else { 0 };
        let totals = has_totals(done.statistic).then_some(done.totals);
        let mut bytes = Vec::new();
        encode_summary(flags, totals, turning_points(&done.points), &mut bytes);
        (!done.points.is_empty()).then_some(bytes)
    }

    /// Like [`finish`](Self::finish), in the stored form.
    pub fn finish_stored(&mut self) -> Option<Vec<u8>> {
        let encoding = ENCODINGS.iter().position(|other| *other == self.encoding)?;
        let format = stored_format(self.is_incomplete);
        Some([&[format, encoding as u8], &*self.finish()?].concat())
    }
}

fn stored_format(is_incomplete: bool) -> u8 {
    if is_incomplete {
        INCOMPLETE_FORMAT
    } else {
        STORED_FORMAT
    }
}

/// Returns the summary within a stored one, if that is valid and complete, and has keys in `encoding`.
/// Otherwise it needs [`SummaryBuilder::from_stored`].
pub fn borrow_stored(bytes: &[u8], encoding: SortKeyEncoding) -> Option<&[u8]> {
    let (stored_encoding, summary) = decode_stored(bytes, encoding)?;
    let is_usable = stored_encoding == encoding && !summary.is_incomplete;
    bytes.get(2..).filter(|_| is_usable)
}

/// Returns the encoding of a stored summary's keys, and the summary, which has at least one point.
/// The field has `encoding` now, because it may have been widened to a float.
fn decode_stored(
    bytes: &[u8],
    encoding: SortKeyEncoding,
) -> Option<(SortKeyEncoding, Summary<'_>)> {
    let [format, stored_encoding, summary @ ..] = bytes else {
        return None;
    };
    let stored_encoding = *ENCODINGS.get(usize::from(*stored_encoding))?;
    let summary = Summary::decode(summary)?;

    let is_valid = *format == stored_format(summary.is_incomplete)
        && [stored_encoding, SortKeyEncoding::Float].contains(&encoding)
        && !summary.points.is_empty()
        && summary.points.len().is_multiple_of(size_of::<Point>())
        && summary.points().is_sorted_by_key(|point| point.time);
    is_valid.then_some((stored_encoding, summary))
}

/// Returns the first two points and the last point of each run that does not decrease.
///
/// The growth of a counter depends on its maximum before the bucket, which is not known yet.
/// Whatever that is, the first two points of a run decide between jitter, a reboot and a reset, and
/// the others only raise the maximum.
fn turning_points(points: &[Point]) -> impl Iterator<Item = Point> {
    points.chunk_by(|a, b| a.key <= b.key).flat_map(|run| {
        let (start, rest) = run.split_at(run.len().min(2));
        start.iter().chain(rest.last()).copied()
    })
}

/// A decoded summary.
pub struct Summary<'a> {
    /// The sum of the steps within the bucket, if the points do not determine them.
    pub inner: Option<Totals>,
    /// Whether it has no statistic, because its series overlap in time or it had too many points.
    pub is_incomplete: bool,
    points: &'a [u8],
}

impl Summary<'_> {
    /// Decodes a summary. Returns `None` if it is truncated.
    #[inline]
    pub fn decode(bytes: &[u8]) -> Option<Summary<'_>> {
        let (flags, points) = bytes.split_first()?;
        let is_incomplete = flags & IS_INCOMPLETE != 0;
        if flags & HAS_TOTALS == 0 {
            return Some(Summary {
                inner: None,
                is_incomplete,
                points,
            });
        }

        let (amount, rest) = points.split_first_chunk()?;
        let (nanoseconds, points) = rest.split_first_chunk()?;
        let inner = Some(Totals {
            amount: f64::from_le_bytes(*amount),
            nanoseconds: u64::from_le_bytes(*nanoseconds),
        });
        Some(Summary {
            inner,
            is_incomplete,
            points,
        })
    }

    /// Returns the points that the summary has kept.
    #[inline]
    pub fn points(&self) -> impl ExactSizeIterator<Item = Point> {
        decode_points(self.points)
    }
}

#[cfg(test)]
mod tests {
    use model::view::ResetRule;
    use proptest::prelude::*;

    use super::*;
    use crate::steps::{RunningSum, for_each_step};

    proptest! {
        #[test]
        fn turning_points_preserve_the_increase(
            keys in prop::collection::vec(prop_oneof![0i64..4, 985i64..1015], 0..40),
            bucket_points in 1usize..15,
        ) {
            let points: Vec<Point> = (0..).zip(keys).map(|(time, key)| Point { time, key }).collect();
            let kept: Vec<Point> = points.chunks(bucket_points).flat_map(turning_points).collect();
            for rule in [ResetRule::Tolerant, ResetRule::Strict] {
                let sum = |points| sum_steps(Statistic::Increase(rule), points, SortKeyEncoding::Signed);
                prop_assert_eq!(sum(&kept), sum(&points));
            }
        }

        #[test]
        fn running_sum_equals_the_sum_of_each_prefix(
            keys in prop::collection::vec(prop_oneof![0i64..4, 985i64..1015], 0..40),
            added_points in 1usize..4,
        ) {
            let encoding = SortKeyEncoding::Signed;
            let points: Vec<Point> = (0..).zip(keys).map(|(time, key)| Point { time, key }).collect();
            for statistic in [Statistic::Increase(ResetRule::Tolerant), Statistic::LinearAverage] {
                let mut running = RunningSum::default();
                for end in (0..=points.len()).step_by(added_points) {
                    let prefix = &points[..end];
                    let mut expected = Totals::default();
                    for_each_step(statistic, prefix, encoding, |step| {
                        expected += step.part(step.start, step.end);
                    });
                    prop_assert_eq!(running.sum(statistic, prefix, encoding), expected);
                }
            }
        }

        #[test]
        fn counter_ends_preserve_the_later_steps(
            keys in prop::collection::vec(prop_oneof![0i64..4, 985i64..1015], 2..60),
            later_keys in prop::collection::vec(prop_oneof![0i64..4, 985i64..1015], 1..5),
            part_points in 1usize..15,
        ) {
            let encoding = SortKeyEncoding::Signed;
            let to_points = |first, keys: Vec<i64>| -> Vec<Point> {
                (first..).zip(keys).map(|(time, key)| Point { time, key }).collect()
            };
            let points = to_points(0, keys);
            let later = to_points(100, later_keys);
            let ends = points.chunks(part_points).fold(Vec::new(), |ends, part| {
                counter_ends(&[&ends, part].concat(), encoding)
            });
            prop_assert!(ends.len() <= 9);

            for rule in [ResetRule::Tolerant, ResetRule::Strict] {
                let later_steps = |points: &[Point]| {
                    let mut parts = Vec::new();
                    let points = [points, &later].concat();
                    for_each_step(Statistic::Increase(rule), &points, encoding, |step| {
                        parts.extend((step.end >= 100).then(|| step.part(step.start, step.end)));
                    });
                    parts
                };
                prop_assert_eq!(later_steps(&ends), later_steps(&points));
            }
        }
    }

    #[test]
    fn borrowed_summary_equals_the_joined_one() {
        let statistic = Statistic::TimeInState { max_gap: u64::MAX };
        let encoding = SortKeyEncoding::Signed;
        let mut builder = SummaryBuilder::new(statistic, encoding);
        builder.add_points(&[(1, 1), (5, 0), (9, 1)].map(|(time, key)| Point { time, key }));
        let stored = builder.finish_stored().unwrap();

        let joined = SummaryBuilder::from_stored(statistic, encoding, [&*stored].into_iter());
        let joined = joined.unwrap().finish().unwrap();
        assert_eq!(borrow_stored(&stored, encoding), Some(&*joined));
        assert_eq!(borrow_stored(&stored, SortKeyEncoding::Float), None);
        assert_eq!(borrow_stored(&stored[..stored.len() - 1], encoding), None);
    }

    #[test]
    fn summary_is_incomplete_only_beyond_the_limit() {
        let statistic = Statistic::Increase(ResetRule::Tolerant);
        let encoding = SortKeyEncoding::Signed;
        for (count, is_incomplete) in [(MAX_STORED_POINTS, false), (MAX_STORED_POINTS + 1, true)] {
            let alternating = (0..count as i64).map(|time| Point {
                time,
                key: time % 2,
            });
            let mut builder = SummaryBuilder::new(statistic, encoding);
            for part in Vec::from_iter(alternating).chunks(999) {
                builder.add_points(part);
                builder.apply_stored_limit();
            }

            let stored = builder.finish_stored().unwrap();
            let read = SummaryBuilder::from_stored(statistic, encoding, [&*stored].into_iter());
            assert_eq!(read.unwrap().is_incomplete(), is_incomplete);
            assert_eq!(stored.len() < 200, is_incomplete);
        }
    }
}
