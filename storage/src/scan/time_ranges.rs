//! Splits a scan into time ranges, for callers that read the newest (or oldest) rows first and stop
//! early.
//!
//! The ranges are ordered in the scan direction, are disjoint, and together cover every row of the
//! request. Each is scanned and merged separately, so its rows are final
//! (docs/design/guarantees.md#1).
//!
//! Most ranges are one day, matching the partitioning of files. The first is short, because the
//! newest rows are in memory, where a short range is cheap. Gaps between sources are skipped.
//! Consecutive days without their own file form one range, because a device with a wrong clock can
//! make the data span decades.

use std::ops::RangeInclusive;

use model::Timestamp;

use super::{ReadView, ScanRequest};
use crate::Result;

/// Maximum length of the first range in nanoseconds.
const FIRST_RANGE_NS: i64 = 15 * 60 * 1_000_000_000;
/// Number of initial ranges that never extend past their day. Most scans stop within them.
const SHORT_RANGES: usize = 2;
/// Maximum number of ranges. The last one covers the remainder.
const MAX_RANGES: usize = 1_000;

/// The direction of a time-ordered scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ScanDirection {
    /// Newest rows first.
    Newest,
    /// Oldest rows first.
    Oldest,
}

impl ReadView {
    /// Returns the time ranges to scan, in order, to read the request's rows in the given
    /// direction.
    pub fn time_ranges(
        &self,
        request: &ScanRequest,
        direction: ScanDirection,
    ) -> Result<Vec<RangeInclusive<i64>>> {
        let request = self.prepare_request(request)?;
        if request.times.is_empty() {
            return Ok(Vec::new());
        }
        let files = self.matching_files(&request).flat_map(|f| {
            // Ranges end at single-day sources, so these keep files of merged days apart.
            let ends = [(f.min_time, f.min_time), (f.max_time, f.max_time)];
            let ends = f.has_merged_days().then_some(ends).into_iter().flatten();
            ends.chain([(f.min_time, f.max_time)])
        });
        let memtables = self
            .memtable_rows(request.table.id)
            .filter(|rows| rows.may_match(&request))
            .map(|rows| rows.time_range());
        Ok(split_time_range(
            &request.times,
            &files.chain(memtables).collect::<Vec<_>>(),
            direction,
        ))
    }
}

/// Splits `times` so that every timestamp covered by a source is in exactly one range.
fn split_time_range(
    times: &RangeInclusive<i64>,
    sources: &[(i64, i64)],
    direction: ScanDirection,
) -> Vec<RangeInclusive<i64>> {
    let mut ranges = Vec::new();
    let mut first = *times.start();
    let mut last = *times.end();
    while first <= last {
        let overlapping = sources
            .iter()
            .filter(|(min, max)| *min <= last && *max >= first);
        let range = match direction {
            ScanDirection::Newest => {
                let Some(end) = overlapping
                    .map(|(_, max)| *max)
                    .max()
                    .map(|max| max.min(last))
                else {
                    break;
                };

                let day = end
                    .div_euclid(Timestamp::DAY)
                    .saturating_mul(Timestamp::DAY);
                let first_range_limit = if ranges.is_empty() {
                    end.saturating_sub(FIRST_RANGE_NS)
                } else {
                    i64::MIN
                };
                first.max(day).max(first_range_limit)..=end
            }
            ScanDirection::Oldest => {
                let Some(start) = overlapping
                    .map(|(min, _)| *min)
                    .min()
                    .map(|min| min.max(first))
                else {
                    break;
                };

                let day = start
                    .div_euclid(Timestamp::DAY)
                    .saturating_mul(Timestamp::DAY)
                    .saturating_add(Timestamp::DAY - 1);
                let first_range_limit = if ranges.is_empty() {
                    start.saturating_add(FIRST_RANGE_NS)
                } else {
                    i64::MAX
                };
                start..=last.min(day).min(first_range_limit)
            }
        };

        let range = if ranges.len() < SHORT_RANGES {
            range
        } else {
            extend_to_next_day_file(range, first..=last, sources, direction)
        };

        if ranges.len() + 1 == MAX_RANGES {
            ranges.push(first..=last);
            break;
        }

        let is_exhausted = match direction {
            ScanDirection::Newest => range.start().checked_sub(1).map(|end| last = end).is_none(),
            ScanDirection::Oldest => range
                .end()
                .checked_add(1)
                .map(|start| first = start)
                .is_none(),
        };
        ranges.push(range);
        if is_exhausted {
            break;
        }
    }

    ranges
}

/// Extends a range that contains no single-day source up to the day of the next such source,
/// staying within `remaining`.
fn extend_to_next_day_file(
    range: RangeInclusive<i64>,
    remaining: RangeInclusive<i64>,
    sources: &[(i64, i64)],
    direction: ScanDirection,
) -> RangeInclusive<i64> {
    let day = |time: i64| time.div_euclid(Timestamp::DAY);
    let single_day_sources = sources.iter().filter(|(min, max)| {
        min <= remaining.end() && max >= remaining.start() && day(*min) == day(*max)
    });
    let days = single_day_sources.map(|(min, _)| day(*min));
    let (start, end) = range.into_inner();
    match direction {
        ScanDirection::Newest => {
            days.max().map_or(*remaining.start(), |next| {
                start.min((next + 1).saturating_mul(Timestamp::DAY))
            })..=end
        }
        ScanDirection::Oldest => {
            start..=days.min().map_or(*remaining.end(), |next| {
                end.max(next.saturating_mul(Timestamp::DAY).saturating_sub(1))
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const H: i64 = 3_600_000_000_000;

    #[test]
    fn ranges_cover_sources_day_by_day() {
        let sources = [(H, 5 * H), (3 * H, 30 * H), (100 * H, 100 * H)];
        let newest = split_time_range(&(i64::MIN..=i64::MAX), &sources, ScanDirection::Newest);
        let expected = [
            100 * H - FIRST_RANGE_NS..=100 * H,
            24 * H..=30 * H,
            0..=24 * H - 1,
        ];
        assert_eq!(newest, expected);
        let oldest = split_time_range(&(i64::MIN..=i64::MAX), &sources, ScanDirection::Oldest);
        assert_eq!(
            oldest[..3],
            [
                H..=H + FIRST_RANGE_NS,
                H + FIRST_RANGE_NS + 1..=24 * H - 1,
                24 * H..=96 * H - 1
            ]
        );
        assert_eq!(oldest.last().unwrap(), &(100 * H..=120 * H - 1));
    }

    #[test]
    fn decades_spanned_by_a_wrong_clock_are_one_range() {
        let days = (20_000..20_010).map(|day| (day * Timestamp::DAY, day * Timestamp::DAY + H));
        let sources: Vec<_> = days
            .clone()
            .chain([(5, 30_000 * Timestamp::DAY + H)])
            .collect();
        for direction in [ScanDirection::Newest, ScanDirection::Oldest] {
            let ranges = split_time_range(&(i64::MIN..=i64::MAX), &sources, direction);
            assert_eq!(ranges.len(), SHORT_RANGES + 1 + 10 + 1, "{ranges:?}");
            assert!(
                ranges.iter().all(|range| days
                    .clone()
                    .filter(|(min, _)| range.contains(min))
                    .count()
                    <= 1),
                "{ranges:?}"
            );
        }
    }

    #[test]
    fn every_source_timestamp_is_in_exactly_one_range() {
        let boundaries = [
            i64::MIN,
            i64::MIN + 1,
            -25 * H,
            -1,
            0,
            1,
            49 * H,
            i64::MAX - 1,
            i64::MAX,
        ];
        for (i, &min) in boundaries.iter().enumerate() {
            for &max in &boundaries[i..] {
                for direction in [ScanDirection::Newest, ScanDirection::Oldest] {
                    let ranges = split_time_range(&(i64::MIN..=i64::MAX), &[(min, max)], direction);
                    for at in boundaries.into_iter().filter(|t| (min..=max).contains(t)) {
                        assert_eq!(
                            ranges.iter().filter(|s| s.contains(&at)).count(),
                            1,
                            "{at} of {min}..={max}, {direction:?}"
                        );
                    }
                    assert!(ranges.len() <= MAX_RANGES);
                }
            }
        }
        assert!(split_time_range(&(0..=10), &[(20, 30)], ScanDirection::Newest).is_empty());
    }
}
