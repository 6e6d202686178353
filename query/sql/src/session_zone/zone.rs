//! Time zones under PostgreSQL's names, and conversions between instants and local times.
//!
//! PostgreSQL has two sign conventions. A plain number of hours or an interval in `SET TIME ZONE` is
//! positive east of Greenwich. Any other offset in a zone's name, such as `UTC+2` or `+02:00`,
//! follows POSIX and is positive west of it.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use chrono::{DateTime, LocalResult, Months, NaiveDateTime, Offset, TimeDelta, TimeZone as _};
use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::compute::kernels::cast_utils::parse_interval_month_day_nano;
use datafusion::arrow::datatypes::IntervalMonthDayNano;
use model::time::{CivilTime, TimeStyle, Zone, ZoneNames, parse_hours};

/// A time zone. Two zones are equal if their names are.
#[derive(Clone, Debug)]
pub struct TimeZone {
    name: Arc<str>,
    rules: Tz,
    is_utc: bool,
}

impl PartialEq for TimeZone {
    fn eq(&self, other: &TimeZone) -> bool {
        self.name == other.name
    }
}

impl Eq for TimeZone {}

impl Hash for TimeZone {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.name.hash(state);
    }
}

impl TimeZone {
    /// Returns UTC.
    pub fn utc() -> TimeZone {
        TimeZone::new("UTC", "+00:00").expect("UTC is a valid offset")
    }

    fn new(name: &str, arrow_name: &str) -> Option<TimeZone> {
        let rules = arrow_name.parse().ok()?;
        let is_utc = matches!(
            arrow_name.trim_start_matches("Etc/"),
            "+00:00" | "UTC" | "GMT"
        );
        Some(TimeZone {
            name: name.into(),
            rules,
            is_utc,
        })
    }

    /// Returns the zone of a fixed offset, which must be whole minutes and less than a day.
    fn fixed(name: &str, seconds_east: i32) -> Option<TimeZone> {
        let sign = if seconds_east < 0 { '-' } else { '+' };
        let minutes = seconds_east.unsigned_abs() / 60;
        let arrow_name = format!("{sign}{:02}:{:02}", minutes / 60, minutes % 60);
        TimeZone::new(name, &arrow_name).filter(|_| seconds_east % 60 == 0)
    }

    /// Returns the zone of an interval east of Greenwich, under a name such as `<+02>-02`.
    pub(super) fn from_interval(interval: IntervalMonthDayNano) -> Option<TimeZone> {
        let seconds = i32::try_from(interval.nanoseconds / 1_000_000_000).ok()?;
        let mut east = Vec::new();
        TimeStyle::Postgres.push_offset(&mut east, seconds);
        let east = String::from_utf8(east).ok()?;
        let west = if seconds < 0 { '+' } else { '-' };
        TimeZone::fixed(&format!("<{east}>{west}{}", &east[1..]), seconds)
            .filter(|_| interval.months == 0 && interval.days == 0)
    }

    /// Parses the name of a zone as `AT TIME ZONE` does, in any letter case: `Europe/Vienna`, `CEST`
    /// or a POSIX offset such as `UTC-2`.
    pub fn from_name(name: &str) -> Option<TimeZone> {
        match Zone::from_name(name, ZoneNames::Postgres)? {
            Zone::Named(rules) => TimeZone::new(rules.name(), rules.name()),
            Zone::Offset(offset) => {
                TimeZone::fixed(&name.to_ascii_uppercase(), offset.local_minus_utc())
            }
        }
    }

    /// Parses a value of the setting `TimeZone`: a name, a number of hours or `INTERVAL '…'`.
    pub fn from_setting(value: &str) -> Option<TimeZone> {
        let from_seconds = |seconds: i32| {
            let nanoseconds = i64::from(seconds) * 1_000_000_000;
            TimeZone::from_interval(IntervalMonthDayNano::new(0, 0, nanoseconds))
        };

        if let Ok(hours) = value.parse::<f64>() {
            return from_seconds((hours * 3_600.0).round() as i32).filter(|_| hours.is_finite());
        }
        match value.to_ascii_lowercase().strip_prefix("interval") {
            Some(quoted) => {
                let text = quoted.trim().trim_matches('\'');
                match parse_hours(text) {
                    Some(seconds) => from_seconds(seconds),
                    None => TimeZone::from_interval(parse_interval_month_day_nano(text).ok()?),
                }
            }
            None => TimeZone::from_name(value),
        }
    }

    /// Returns the name that PostgreSQL reports, which [`TimeZone::from_name`] accepts.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the name for Arrow's types and for `time_bucket`.
    pub(super) fn arrow_name(&self) -> String {
        self.rules.to_string()
    }

    /// Returns the offsets of the zone.
    pub fn rules(&self) -> Tz {
        self.rules
    }

    /// Returns whether the zone is known to be UTC.
    pub fn is_utc(&self) -> bool {
        self.is_utc
    }

    /// Returns the offset in seconds east of Greenwich at the UTC time `instant`.
    pub(super) fn offset_at(&self, instant: NaiveDateTime) -> i32 {
        let offset = self.rules.offset_from_utc_datetime(&instant);
        offset.fix().local_minus_utc()
    }

    /// Returns the local time at the UTC time `instant`, or `None` on overflow.
    pub(super) fn to_local(&self, instant: NaiveDateTime) -> Option<NaiveDateTime> {
        instant.checked_add_signed(TimeDelta::seconds(self.offset_at(instant).into()))
    }

    /// Returns the UTC time at which clocks show `local`, or `None` on overflow.
    ///
    /// As in PostgreSQL, a repeated time is the later one, and a skipped time has the offset from
    /// before the change.
    pub fn to_instant(&self, local: NaiveDateTime) -> Option<NaiveDateTime> {
        let offset = match self.rules.offset_from_local_datetime(&local) {
            LocalResult::Single(offset) | LocalResult::Ambiguous(_, offset) => {
                offset.fix().local_minus_utc()
            }
            LocalResult::None => self.offset_at(local.checked_sub_signed(TimeDelta::days(1))?),
        };
        local.checked_sub_signed(TimeDelta::seconds(offset.into()))
    }

    /// Returns the UTC time of `written`, which is the value of a `timestamptz`. This zone applies
    /// unless the text has its own.
    pub fn instant_of(&self, written: CivilTime) -> Option<NaiveDateTime> {
        match written.zone {
            None => self.to_instant(written.local),
            Some(Zone::Offset(offset)) => written.local.checked_sub_offset(offset),
            Some(Zone::Named(rules)) => {
                TimeZone::new(rules.name(), rules.name())?.to_instant(written.local)
            }
        }
    }

    /// Adds `interval` to an instant in nanoseconds: first its months and then its days on the local
    /// calendar, and then the rest. Returns `None` on overflow.
    pub fn add_interval(&self, instant: i64, interval: IntervalMonthDayNano) -> Option<i64> {
        let mut time = from_nanos(instant);
        if interval.months != 0 {
            let local = self.to_local(time)?;
            let months = Months::new(interval.months.unsigned_abs());
            let shifted = if interval.months < 0 {
                local.checked_sub_months(months)
            } else {
                local.checked_add_months(months)
            };
            time = self.to_instant(shifted?)?;
        }
        if interval.days != 0 {
            let days = TimeDelta::days(interval.days.into());
            time = self.to_instant(self.to_local(time)?.checked_add_signed(days)?)?;
        }
        to_nanos(time)?.checked_add(interval.nanoseconds)
    }
}

pub(super) fn from_nanos(nanoseconds: i64) -> NaiveDateTime {
    DateTime::from_timestamp_nanos(nanoseconds).naive_utc()
}

pub(super) fn to_nanos(time: NaiveDateTime) -> Option<i64> {
    time.and_utc().timestamp_nanos_opt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_name_selects_the_same_offset() {
        for (setting, name, hours_east) in [
            ("europe/vienna", "Europe/Vienna", 1.0),
            ("+02", "<+02>-02", 2.0),
            ("-3.5", "<-03:30>+03:30", -3.5),
            ("INTERVAL '+05:45'", "<+05:45>-05:45", 5.75),
            ("utc+2", "UTC+2", -2.0),
            ("+02:00", "+02:00", -2.0),
        ] {
            let zone = TimeZone::from_setting(setting).unwrap();
            assert_eq!(zone.name(), name);
            for zone in [zone, TimeZone::from_name(name).unwrap()] {
                let offset = f64::from(zone.offset_at(from_nanos(0)));
                assert_eq!(offset, hours_east * 3_600.0, "{setting}");
            }
        }
        for invalid in [
            "",
            "Mars/Olympus",
            "NaN",
            "1e9",
            "-1e99",
            "UTC+24",
            "<",
            "é",
        ] {
            assert_eq!(TimeZone::from_setting(invalid), None, "{invalid}");
        }
    }
}
