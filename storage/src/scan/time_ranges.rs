//! Splits a scan into time ranges, for callers that read the newest (or oldest) rows first and stop
//! early.
//!
//! The ranges are ordered in the scan direction, are disjoint, and together cover every row of the
//! request. Each is scanned and merged separately, so its rows are final
//! (docs/design/guarantees.md#1).
//!
//! Ranges end at day boundaries, matching the partitioning of files. Gaps between sources are
//! skipped. Consecutive days without their own file form one range, because a device with a wrong
//! clock can make the data span decades.
//!
//! The first ranges are shorter. They are sized by the row density of the sources, for a few hundred
//! rows at first and geometrically more afterwards. A gap has no density, so the rows behind it start
//! with a short range too.

use std::ops::RangeInclusive;

use model::time::DAY;

use super::{ReadView, ScanRequest};
use crate::Result;

/// Number of rows that the first range is sized for, and the factor by which that number grows.
const FIRST_RANGE_ROWS: u64 = 512;
const RANGE_GROWTH: u64 = 4;
/// The assumed time between two rows of one device, in nanoseconds. Sources have no statistics by
/// device.
const DEVICE_INTERVAL_NS: i128 = 2_000_000_000;
/// The minimum time that the rows of a source are assumed to span, in nanoseconds.
const MIN_SPAN_NS: i128 = 10_000_000;
/// Maximum number of ranges that are sized by density.
const MAX_CUTS: usize = 20;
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
    /// direction. Each is computed on demand, because most scans stop within the first few.
    pub fn time_ranges(
        &self,
        request: &ScanRequest,
        direction: ScanDirection,
    ) -> Result<impl Iterator<Item = RangeInclusive<i64>> + Send + use<>> {
        let request = self.prepare_request(request)?;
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
        let sources: Vec<(i64, i64)> = files.chain(memtables).collect();
        let days = split_time_range(&request.times, sources, direction);

        let devices = request.estimate_matching_series(usize::MAX).max(1);
        let min_interval = DEVICE_INTERVAL_NS / devices as i128;
        let start = direction.positions(&request.times).0;
        let cuts = cuts_by_density(self.extents(&request, direction), start, min_interval);
        Ok(cut_ranges(days, cuts, direction))
    }

    /// Returns the extents of the files and memtable chunks that may have rows for `request`.
    fn extents(&self, request: &ScanRequest, direction: ScanDirection) -> Vec<Extent> {
        let files = self
            .matching_files(request)
            .map(|file| (file.min_time..=file.max_time, file.rows));
        let chunks = self
            .memtable_rows(request.table.id)
            .flat_map(|rows| rows.chunk_extents())
            .filter(|(times, _)| request.overlaps_time(*times.start(), *times.end()))
            .map(|(times, rows)| (times, rows as u64));
        let extent = |(times, rows)| {
            let (near, far) = direction.positions(&times);
            Extent { near, far, rows }
        };

        let mut extents: Vec<Extent> = files.chain(chunks).map(extent).collect();
        extents.sort_by_key(|extent| extent.near);
        extents
    }
}

impl ScanDirection {
    /// Returns the positions of the first and the last of `times` that the scan reaches. Positions
    /// increase in the direction of the scan.
    fn positions(self, times: &RangeInclusive<i64>) -> (i128, i128) {
        let start = i128::from(*times.start());
        let end = i128::from(*times.end());
        match self {
            ScanDirection::Newest => (-end, -start),
            ScanDirection::Oldest => (start, end),
        }
    }

    /// The inverse of [`positions`](ScanDirection::positions).
    fn times(self, near: i128, far: i128) -> RangeInclusive<i64> {
        match self {
            ScanDirection::Newest => (-far) as i64..=(-near) as i64,
            ScanDirection::Oldest => near as i64..=far as i64,
        }
    }
}

/// The first and the last [position](ScanDirection::positions) of a source, and its row count.
#[derive(Clone, Copy, Debug)]
struct Extent {
    near: i128,
    far: i128,
    rows: u64,
}

/// Returns the increasing positions after `start` at which a new range begins, such that no source
/// is expected to have more rows in a range than it is sized for. `extents` are sorted by `near`.
/// Rows are assumed to be at least `min_interval` apart.
fn cuts_by_density(
    extents: Vec<Extent>,
    start: i128,
    min_interval: i128,
) -> impl Iterator<Item = i128> {
    let mut position = start;
    let mut rows = FIRST_RANGE_ROWS;
    let next_cut = move || {
        let mut nearest: Option<(i128, u64)> = None;
        for extent in extents.iter().filter(|extent| extent.far >= position) {
            // The cut of a source lies after its start.
            if nearest.is_some_and(|(cut, _)| cut <= extent.near) {
                break;
            }
            let span = dense_span(extent, &extents);
            let length = span * i128::from(rows) / i128::from(extent.rows.max(1));
            let length = length.max(min_interval * i128::from(rows)).max(1);
            let cut = (position.max(extent.near) + length, extent.rows);
            nearest = Some(nearest.map_or(cut, |nearest| nearest.min(cut)));
        }

        let (cut, source_rows) = nearest?;
        position = cut;
        // A few stray rows do not show that the consumer needs more.
        if source_rows >= FIRST_RANGE_ROWS {
            rows *= RANGE_GROWTH;
        }
        Some(cut)
    };

    // The last cut is beyond all rows, unless the limit was reached.
    let mut cuts = std::iter::from_fn(next_cut).take(MAX_CUTS).peekable();
    std::iter::from_fn(move || cuts.next().filter(|_| cuts.peek().is_some()))
}

/// Returns the time in nanoseconds that the rows of one of `extents` are assumed to span. One late
/// row stretches a source, so its rows end where the next source of a similar size begins.
fn dense_span(extent: &Extent, extents: &[Extent]) -> i128 {
    let next = extents
        .get(extents.partition_point(|other| other.near <= extent.near))
        .filter(|next| 2 * next.rows >= extent.rows);
    let far = next.map_or(extent.far, |next| next.near.min(extent.far));
    (far - extent.near).max(MIN_SPAN_NS)
}

/// Divides `ranges` at the increasing positions `cuts`.
fn cut_ranges(
    ranges: impl Iterator<Item = RangeInclusive<i64>>,
    cuts: impl Iterator<Item = i128>,
    direction: ScanDirection,
) -> impl Iterator<Item = RangeInclusive<i64>> {
    let mut ranges = ranges.map(move |range| direction.positions(&range));
    let mut cuts = cuts.peekable();
    let mut rest = None;
    std::iter::from_fn(move || {
        let (near, far) = rest.take().or_else(|| ranges.next())?;
        while let Some(cut) = cuts.next_if(|&cut| cut <= far) {
            if near < cut {
                rest = Some((cut, far));
                return Some(direction.times(near, cut - 1));
            }
        }
        Some(direction.times(near, far))
    })
}

/// Splits `times` so that every timestamp covered by a source is in exactly one range.
fn split_time_range(
    times: &RangeInclusive<i64>,
    sources: Vec<(i64, i64)>,
    direction: ScanDirection,
) -> impl Iterator<Item = RangeInclusive<i64>> + use<> {
    let mut remaining = Some(times.clone());
    (0..MAX_RANGES).map_while(move |index| {
        let (first, last) = remaining
            .take()
            .filter(|times| !times.is_empty())?
            .into_inner();
        let overlapping = sources
            .iter()
            .filter(|(min, max)| *min <= last && *max >= first);
        let midnight = |time: i64| time.div_euclid(DAY).saturating_mul(DAY);
        let range = match direction {
            ScanDirection::Newest => {
                let end = overlapping.map(|(_, max)| *max).max()?.min(last);
                first.max(midnight(end))..=end
            }
            ScanDirection::Oldest => {
                let start = overlapping.map(|(min, _)| *min).min()?.max(first);
                start..=last.min(midnight(start).saturating_add(DAY - 1))
            }
        };

        let range = if index < SHORT_RANGES {
            range
        } else if index + 1 < MAX_RANGES {
            extend_to_next_day_file(range, first..=last, &sources, direction)
        } else {
            first..=last
        };

        remaining = match direction {
            ScanDirection::Newest => range.start().checked_sub(1).map(|end| first..=end),
            ScanDirection::Oldest => range.end().checked_add(1).map(|start| start..=last),
        };
        Some(range)
    })
}

/// Extends a range that contains no single-day source up to the day of the next such source,
/// staying within `remaining`.
fn extend_to_next_day_file(
    range: RangeInclusive<i64>,
    remaining: RangeInclusive<i64>,
    sources: &[(i64, i64)],
    direction: ScanDirection,
) -> RangeInclusive<i64> {
    let day = |time: i64| time.div_euclid(DAY);
    let single_day_sources = sources.iter().filter(|(min, max)| {
        min <= remaining.end() && max >= remaining.start() && day(*min) == day(*max)
    });
    let days = single_day_sources.map(|(min, _)| day(*min));
    let (start, end) = range.into_inner();
    match direction {
        ScanDirection::Newest => {
            days.max().map_or(*remaining.start(), |next| {
                start.min((next + 1).saturating_mul(DAY))
            })..=end
        }
        ScanDirection::Oldest => {
            start..=days.min().map_or(*remaining.end(), |next| {
                end.max(next.saturating_mul(DAY).saturating_sub(1))
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const H: i64 = 3_600_000_000_000;

    fn split(
        times: &RangeInclusive<i64>,
        sources: &[(i64, i64)],
        direction: ScanDirection,
    ) -> Vec<RangeInclusive<i64>> {
        split_time_range(times, sources.to_vec(), direction).collect()
    }

    fn cut(
        ranges: Vec<RangeInclusive<i64>>,
        cuts: &[i128],
        direction: ScanDirection,
    ) -> Vec<RangeInclusive<i64>> {
        cut_ranges(ranges.into_iter(), cuts.iter().copied(), direction).collect()
    }

    #[test]
    fn ranges_cover_sources_day_by_day() {
        let sources = [(H, 5 * H), (3 * H, 30 * H), (100 * H, 100 * H)];
        let newest = split(&(i64::MIN..=i64::MAX), &sources, ScanDirection::Newest);
        let expected = [96 * H..=100 * H, 24 * H..=30 * H, 0..=24 * H - 1];
        assert_eq!(newest, expected);
        let oldest = split(&(i64::MIN..=i64::MAX), &sources, ScanDirection::Oldest);
        assert_eq!(
            oldest,
            [H..=24 * H - 1, 24 * H..=48 * H - 1, 100 * H..=120 * H - 1]
        );
    }

    #[test]
    fn ranges_grow_with_the_rows_behind_a_gap() {
        const SECOND: i128 = 1_000_000_000;
        let stray = Extent {
            near: -1_000_000 * SECOND,
            far: -1_000_000 * SECOND,
            rows: 1,
        };
        // Each chunk has a second's rows, and a late one that stretches it over a day.
        let chunks = (0..100).map(|second| Extent {
            near: second * SECOND,
            far: 86_400 * SECOND,
            rows: FIRST_RANGE_ROWS,
        });
        let extents: Vec<Extent> = std::iter::once(stray).chain(chunks).collect();

        let cuts = Vec::from_iter(cuts_by_density(extents, i64::MIN.into(), 0));
        assert_eq!(cuts[1..4], [SECOND, 5 * SECOND, 21 * SECOND]);
    }

    #[test]
    fn cuts_divide_ranges_in_scan_order() {
        let newest = cut(
            vec![10..=20, 0..=5],
            &[-20, -15, -7, 0],
            ScanDirection::Newest,
        );
        assert_eq!(newest, [16..=20, 10..=15, 1..=5, 0..=0]);
        let oldest = cut(vec![i64::MIN..=i64::MAX], &[3], ScanDirection::Oldest);
        assert_eq!(oldest, [i64::MIN..=2, 3..=i64::MAX]);
    }

    #[test]
    fn decades_spanned_by_a_wrong_clock_are_one_range() {
        let days = (20_000..20_010).map(|day| (day * DAY, day * DAY + H));
        let sources: Vec<_> = days.clone().chain([(5, 30_000 * DAY + H)]).collect();
        for direction in [ScanDirection::Newest, ScanDirection::Oldest] {
            let ranges = split(&(i64::MIN..=i64::MAX), &sources, direction);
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
                    let ranges = split(&(i64::MIN..=i64::MAX), &[(min, max)], direction);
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
        assert!(split(&(0..=10), &[(20, 30)], ScanDirection::Newest).is_empty());
    }
}
