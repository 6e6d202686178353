//! Steps between consecutive points, and the statistics that are sums over them: `delta`,
//! `increase`, `rate`, `integral`, `time_weighted_avg` and `time_in_state`.

use std::ops::{AddAssign, Range};

use model::view::{ResetRule, Statistic};

use crate::sort_keys::SortKeyEncoding;

/// One second in nanoseconds.
const SECOND: u64 = 1_000_000_000;
/// A counter that shows at least this fraction of its maximum has not been reset.
pub const JITTER_THRESHOLD: f64 = 0.99;

/// A non-NULL value and its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Point {
    /// Nanoseconds since the Unix epoch.
    pub time: i64,
    /// The value's sort key, which is exact for all numeric types.
    pub key: i64,
}

impl Point {
    /// Returns the time and the key in little-endian order.
    #[inline]
    pub fn to_bytes(self) -> [u8; 16] {
        (u128::from(self.time as u64) | (u128::from(self.key as u64) << 64)).to_le_bytes()
    }

    /// Returns the point at which the last value of a state stops holding. Its value has no effect.
    pub fn end_of_state(time: i64) -> Point {
        Point { time, key: 0 }
    }
}

/// Visits the steps of sorted points in order.
pub fn for_each_step(
    statistic: Statistic,
    points: &[Point],
    encoding: SortKeyEncoding,
    visit: impl FnMut(Step),
) {
    StepCursor::default().advance(statistic, points, points.len(), encoding, visit);
}

/// Returns the sum of all steps of sorted points.
pub fn sum_steps(statistic: Statistic, points: &[Point], encoding: SortKeyEncoding) -> Totals {
    RunningSum::default().sum(statistic, points, encoding)
}

/// The sum of the steps of sorted points, to which later points may be appended.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunningSum {
    cursor: StepCursor,
    totals: Totals,
}

impl RunningSum {
    /// Returns the sum of all steps of `points`, which must start with those of the previous call.
    /// It visits only the new ones.
    pub fn sum(
        &mut self,
        statistic: Statistic,
        points: &[Point],
        encoding: SortKeyEncoding,
    ) -> Totals {
        let advance = |sum: &mut RunningSum, end: usize| {
            let mut totals = sum.totals;
            let add = |step: Step| totals += step.whole();
            sum.cursor.advance(statistic, points, end, encoding, add);
            sum.totals = totals;
        };
        // A later point may still show that the last one is a reboot.
        advance(self, points.len().saturating_sub(1));
        let mut provisional = *self;
        advance(&mut provisional, points.len());
        provisional.totals
    }
}

/// Returns the statistic of a sum of steps, or `None` if it is undefined.
pub fn finish(statistic: Statistic, totals: Totals) -> Option<f64> {
    let covered = (totals.nanoseconds > 0).then_some(totals.nanoseconds as f64);
    Some(match statistic {
        Statistic::Delta | Statistic::Increase(_) => totals.amount,
        Statistic::Rate(_) => totals.amount / (covered? / SECOND as f64),
        Statistic::Integral { unit, .. } => totals.amount / unit as f64,
        Statistic::TimeInState { .. } => totals.amount / SECOND as f64,
        Statistic::LinearAverage | Statistic::LocfAverage { .. } => totals.amount / covered?,
    })
}

/// A position in the steps of sorted points, as indexes of points.
#[derive(Clone, Copy, Debug, Default)]
struct StepCursor {
    /// The last point that has been examined.
    examined: usize,
    /// The start of a counter's next step, and its maximum since the last reset.
    from: usize,
    maximum: usize,
}

impl StepCursor {
    /// Visits the further steps that lead to the points before `end`.
    fn advance(
        &mut self,
        statistic: Statistic,
        points: &[Point],
        end: usize,
        encoding: SortKeyEncoding,
        mut visit: impl FnMut(Step),
    ) {
        let targets = self.examined + 1..end;
        if targets.is_empty() {
            return;
        }
        self.examined = end - 1;
        if let Statistic::Increase(rule) | Statistic::Rate(rule) = statistic {
            return self.advance_counter(points, targets, encoding, rule, visit);
        }

        let max_hold = statistic.max_hold();
        for to in targets {
            let earlier = points[to - 1];
            let later = points[to];
            let first = encoding.decode(earlier.key);
            let elapsed = later.time.abs_diff(earlier.time);
            let shape = match statistic {
                Statistic::Delta => Shape::Growth(encoding.difference(earlier.key, later.key)),
                Statistic::Integral { max_gap, .. } if elapsed > max_gap => continue,
                Statistic::LocfAverage { .. } | Statistic::TimeInState { .. } => {
                    Shape::Level(first)
                }
                _ => Shape::Area {
                    first,
                    last: encoding.decode(later.key),
                },
            };

            let mut step = Step::new(points, to - 1, to, shape);
            if let Some(max_gap) = max_hold {
                step.end = step.end.min(step.start.saturating_add_unsigned(max_gap));
            }
            visit(step);
        }
    }

    /// Visits the steps of a counter. A step to jitter has no growth. A step passes over the reading
    /// of a reboot, which says nothing about the counter.
    fn advance_counter(
        &mut self,
        points: &[Point],
        targets: Range<usize>,
        encoding: SortKeyEncoding,
        rule: ResetRule,
        mut visit: impl FnMut(Step),
    ) {
        let is_tolerant = rule == ResetRule::Tolerant;
        for to in targets {
            let point = &points[to];
            let maximum = points[self.maximum].key;
            let is_continued = |point: &Point| {
                point.key >= maximum
                    || (is_tolerant
                        && encoding.decode(point.key)
                            >= JITTER_THRESHOLD * encoding.decode(maximum))
            };

            let growth = if is_continued(point) {
                if point.key >= maximum {
                    self.maximum = to;
                }
                encoding.difference(maximum, maximum.max(point.key))
            } else if is_tolerant && points.get(to + 1).is_some_and(is_continued) {
                continue;
            } else {
                self.maximum = to;
                encoding.decode(point.key)
            };

            visit(Step::new(points, self.from, to, Shape::Growth(growth)));
            self.from = to;
        }
    }
}

/// Returns the few points of a counter on which the steps before and after them depend: the first
/// two, the last reset with the maxima before and after it, and the end.
pub(crate) fn counter_ends(points: &[Point], encoding: SortKeyEncoding) -> Vec<Point> {
    let mut maximum = 0;
    let mut last_reset = [0; 3];
    let mut last_counted = 0;
    let statistic = Statistic::Increase(ResetRule::Tolerant);
    for_each_step(statistic, points, encoding, |step| {
        // A later point may still show that the last one is a reboot.
        if step.to + 1 == points.len() {
            return;
        }
        let key = points[step.to].key;
        let highest = points[maximum].key;
        if key >= highest {
            maximum = step.to;
        } else if encoding.decode(key) < JITTER_THRESHOLD * encoding.decode(highest) {
            last_reset = [maximum, step.to, step.to + 1];
            maximum = step.to;
        }
        last_counted = step.to;
    });

    let is_kept = |index: &usize| {
        *index < 2 || *index >= last_counted || *index == maximum || last_reset.contains(index)
    };
    let kept = (0..points.len()).filter(is_kept);
    kept.map(|index| points[index]).collect()
}

/// A sum of steps, or of parts of steps.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Totals {
    /// The growth, or the area with time in nanoseconds.
    pub(crate) amount: f64,
    /// The time that the steps cover.
    pub(crate) nanoseconds: u64,
}

impl AddAssign for Totals {
    fn add_assign(&mut self, other: Totals) {
        self.amount += other.amount;
        self.nanoseconds = self.nanoseconds.saturating_add(other.nanoseconds);
    }
}

/// The way in which a step's amount is spread over its time.
#[derive(Clone, Copy, Debug)]
enum Shape {
    /// This amount, at a constant rate.
    Growth(f64),
    /// The area under the line between two values.
    Area { first: f64, last: f64 },
    /// The area under one value.
    Level(f64),
}

/// The change from one point to a later one.
#[derive(Clone, Copy, Debug)]
pub struct Step {
    /// The index of the earlier point.
    pub from: usize,
    /// The index of the later point.
    pub to: usize,
    /// The time of the earlier point.
    pub start: i64,
    /// The time of the later point, or the time at which a value stops holding.
    pub end: i64,
    shape: Shape,
}

impl Step {
    #[inline]
    fn new(points: &[Point], from: usize, to: usize, shape: Shape) -> Step {
        Step {
            from,
            to,
            start: points[from].time,
            end: points[to].time,
            shape,
        }
    }

    #[inline]
    fn whole(&self) -> Totals {
        self.part(self.start, self.end)
    }

    /// Returns the part of the step between two times within it.
    #[inline]
    pub fn part(&self, start: i64, end: i64) -> Totals {
        // The ends are exact, also those of a step without duration.
        let interpolate = |first: f64, last: f64| {
            let at = |time: i64| {
                let elapsed = time.abs_diff(self.start) as f64;
                first + (last - first) * elapsed / self.end.abs_diff(self.start) as f64
            };
            let at_start = if start == self.start {
                first
            } else {
                at(start)
            };
            let at_end = if end == self.end { last } else { at(end) };
            (at_start, at_end)
        };

        let nanoseconds = end.abs_diff(start);
        let amount = match self.shape {
            _ if nanoseconds == 0 && self.start < self.end => 0.0,
            Shape::Growth(growth) => {
                let (at_start, at_end) = interpolate(0.0, growth);
                at_end - at_start
            }
            Shape::Area { first, last } => {
                let (at_start, at_end) = interpolate(first, last);
                at_start.midpoint(at_end) * nanoseconds as f64
            }
            Shape::Level(value) => value * nanoseconds as f64,
        };
        Totals {
            amount,
            nanoseconds,
        }
    }
}
