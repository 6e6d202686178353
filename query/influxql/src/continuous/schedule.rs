//! The times at which a continuous query runs, and the buckets that each run computes. Pure.

use query::{Error, Result};

use crate::plan::{Grid, TimeRange, own_grid};
use crate::syntax::{Definition, Expr, format_duration};

/// The schedule of a continuous query. Times are nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Schedule {
    /// The buckets of `GROUP BY time()`.
    buckets: Grid,
    /// The scheduled times. They have the offset and the time zone of the buckets.
    pub runs: Grid,
    /// The duration of `FOR`.
    lookback: i64,
}

impl Schedule {
    /// Derives the schedule from `GROUP BY time()`, `tz()` and `RESAMPLE`.
    pub(super) fn new(definition: &Definition) -> Result<Schedule> {
        let select = &definition.select;
        let buckets = own_grid(select)?.filter(|_| !select.dimensions.iter().any(uses_now));
        let Some(buckets) = buckets else {
            return Err(Error::sql(
                "a continuous query must aggregate with GROUP BY time(duration[, offset]), whose \
                 arguments do not use now()",
            ));
        };

        let every = definition.every_ns.unwrap_or(buckets.width);
        let minimum = buckets.width.max(every);
        let lookback = definition.for_ns.unwrap_or(minimum);
        if lookback < minimum {
            return Err(Error::sql(format!(
                "FOR duration must be >= GROUP BY time duration: must be a minimum of {}, got {}",
                format_duration(minimum),
                format_duration(lookback)
            )));
        }

        Ok(Schedule {
            buckets,
            runs: Grid {
                width: every,
                offset: buckets.offset % every,
                zone: buckets.zone,
            },
            lookback,
        })
    }

    /// Returns the times whose buckets the runs from `first` to `last` compute. It may be empty.
    pub(super) fn range(&self, first: i64, last: i64) -> TimeRange {
        let buckets = &self.buckets;
        let before_first = first.saturating_sub(1);
        let oldest = before_first.saturating_sub(self.lookback - buckets.width);
        // `FOR` alone leaves out a bucket if a day has 25 hours or `EVERY` is no multiple of it.
        let previous_run = self.runs.bucket(before_first);
        let start = buckets.bucket(oldest.min(previous_run));

        // A query that runs several times per bucket also computes the incomplete one.
        let end = if self.runs.width < buckets.width {
            let current = buckets.bucket(last.saturating_sub(1));
            buckets.next_bucket(current).unwrap_or(i64::MAX)
        } else {
            buckets.bucket(last)
        };
        TimeRange {
            start,
            end: end.saturating_sub(1),
        }
    }
}

/// Returns whether `expr` calls `now()`.
pub(super) fn uses_now(expr: &Expr) -> bool {
    expr.any(&|expr| matches!(expr, Expr::Call(name, _) if name == "now"))
}

#[cfg(test)]
mod tests {
    use model::time::MINUTE;

    use super::*;

    fn schedule(resample: &str, grouping: &str) -> Schedule {
        let text = format!("{resample} BEGIN SELECT sum(v) INTO t FROM m GROUP BY {grouping} END");
        Schedule::new(&Definition::parse(&text).unwrap().0).unwrap()
    }

    /// The examples of InfluxDB's documentation, in minutes since midnight.
    #[test]
    fn runs_cover_the_ranges_that_influxdb_documents() {
        for (resample, grouping, run, expected) in [
            ("", "time(1h)", 480, [420, 480]),
            ("", "time(1h, 15m)", 495, [435, 495]),
            ("RESAMPLE EVERY 30m", "time(1h)", 480, [420, 480]),
            ("RESAMPLE EVERY 30m", "time(1h)", 510, [480, 540]),
            ("RESAMPLE FOR 1h", "time(30m)", 510, [450, 510]),
            ("RESAMPLE EVERY 1h FOR 90m", "time(30m)", 540, [450, 540]),
            ("RESAMPLE EVERY 10m", "time(5m)", 480, [470, 480]),
        ] {
            let schedule = schedule(resample, grouping);
            assert_eq!(schedule.runs.bucket(run * MINUTE + 1), run * MINUTE);
            let range = schedule.range(run * MINUTE, run * MINUTE);
            let actual = [range.start / MINUTE, (range.end + 1) / MINUTE];
            assert_eq!(actual, expected, "{resample} {grouping}");
        }
    }

    #[test]
    fn every_bucket_is_computed_after_it_has_ended() {
        let zone = "tz('Europe/Berlin')";
        for (resample, width) in [
            ("", "1d"),
            ("", "1d, 6h"),
            ("", "7h"),
            ("RESAMPLE EVERY 2d", "1d"),
            ("RESAMPLE EVERY 5h", "1d"),
            ("RESAMPLE EVERY 5h", "2h, -30m"),
        ] {
            let schedule = schedule(resample, &format!("time({width}) {zone}"));
            // Two years from 2024.
            let mut run = schedule.runs.bucket(1_704_067_200_000_000_000);
            let mut complete_until = schedule.buckets.bucket(run);
            while run < 1_767_225_600_000_000_000 {
                run = schedule.runs.next_bucket(run).unwrap();
                let range = schedule.range(run, run);
                assert!(range.start <= complete_until, "{resample} {width} {run}");
                complete_until = schedule.buckets.bucket(run);
                assert!(range.end + 1 >= complete_until, "{resample} {width} {run}");
            }
        }
    }
}
