//! The times of one file: infers their format, and resolves their zone.
//!
//! A reader passes each time to [`Times::observe`] before it resolves it. While
//! [`Times::is_ambiguous`], it also passes the times of later rows. It then calls
//! [`Times::decide`], and [`Times::resolve`] for each row in order.
//!
//! ISO 8601 and dates with the name of a month have one meaning. Digits can be a Unix time or a
//! compact date, and other dates can have three orders. Each is decided once per file.

mod dates;
mod day_numbers;
#[cfg(test)]
mod tests;

use std::cell::RefCell;

use chrono::{DateTime, Datelike, NaiveDate, Timelike};
use ingest::mapping::{Mapping, ParsedTime, RepeatedHour, TimeError, TimeParser, TimeZone};
use ingest::rows::Precision;
use model::Timestamp;
use model::time::DAY;

use self::dates::{ClockText, DateText, Order, with_plain_half_day};
use self::day_numbers::DayNumber;
use crate::error::{Error, Result};
use crate::item::{Decimal, ReadOptions};
use crate::text::trim;

/// The start of 1973. A smaller number is more likely an elapsed time or a spreadsheet's day.
const EARLIEST_UNIX_TIME: Timestamp = Timestamp(1_096 * DAY);
/// The start of 2000. An earlier time in milliseconds or microseconds is more likely an uptime.
const EARLIEST_FINE_UNIX_TIME: Timestamp = Timestamp(10_957 * DAY);
/// Maximum time by which a Unix time of an inferred unit may lie in the future.
const MAX_LEAD_NS: i64 = 15 * 365 * DAY;

/// The ways to read digits, as indexes of a [`Choice`].
const UNIX: usize = 0;
const COMPACT: usize = 1;

/// The kind of time that a text seems to be. Dates with a time of day sort before those without.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TimeKind {
    /// A date with a time of day.
    Instant,
    Date,
    /// A time of day, or a duration that looks like one.
    Clock,
    /// Digits such as `2026030112`.
    CompactInstant,
    /// Digits such as `20260301`.
    CompactDate,
    /// A number that is a Unix time between 2000 and tomorrow.
    Unix,
}

/// The ways to read a kind of text that no row has ruled out.
#[derive(Default)]
struct Choice {
    is_excluded: [bool; 3],
    /// For each pair of ways, the first text to which they give different meanings.
    differences: [Option<String>; 3],
}

impl Choice {
    const PAIRS: [(usize, usize); 3] = [(0, 1), (0, 2), (1, 2)];

    /// Rules out the ways in which `text` has no meaning, unless none would remain.
    fn narrow<T: PartialEq>(&mut self, text: &str, meanings: &[Option<T>; 3]) {
        if self.remaining().all(|way| meanings[way].is_none()) {
            return;
        }

        for (is_excluded, meaning) in self.is_excluded.iter_mut().zip(meanings) {
            *is_excluded |= meaning.is_none();
        }
        for (difference, (a, b)) in self.differences.iter_mut().zip(Choice::PAIRS) {
            if difference.is_none() && meanings[a] != meanings[b] {
                *difference = Some(text.to_owned());
            }
        }
    }

    fn remaining(&self) -> impl Iterator<Item = usize> {
        (0..3).filter(|way| !self.is_excluded[*way])
    }

    fn is_final(&self) -> bool {
        self.remaining().count() == 1
    }

    /// Returns a text whose meaning differs between two remaining ways, of those that are `wanted`.
    fn ambiguous_text(&self, wanted: impl Fn(usize) -> bool) -> Option<&str> {
        let is_open = |way: usize| !self.is_excluded[way] && wanted(way);
        let pairs = self.differences.iter().zip(Choice::PAIRS);
        let mut open = pairs.filter(|(_, (a, b))| is_open(*a) && is_open(*b));
        open.find_map(|(text, _)| text.as_deref())
    }
}

/// The reason why a text has no time.
enum Failure {
    Invalid(TimeError),
    /// It is a time, but not in the format of the other rows.
    Contradiction,
    /// It is a number whose inferred unit gives this unlikely time.
    Implausible(Timestamp),
    /// It is not a number, or too large for one that counts from `--start-time`.
    NotElapsed,
}

/// The state of the times of one file.
pub(crate) struct Times<'a> {
    parser: TimeParser<'a>,
    /// The zone that the file names. It applies only without `--time-zone`.
    file_zone: Option<TimeZone>,
    /// The reason why a time without an offset stops the import.
    local_time_refusal: Option<String>,
    has_precision: bool,
    /// Whether numbers count days, as `--time-format excel` says.
    has_day_numbers: bool,
    /// The value of `--start-time`. All times are then numbers that count from it.
    start: Option<Timestamp>,
    has_decimal_comma: bool,
    /// The latest year that two digits can stand for.
    latest_year: i32,

    digits: Choice,
    /// The order of dates, by the index in [`Order::ALL`].
    order: Choice,
    /// The separator of the dates whose order is inferred.
    separator: Option<char>,
    /// Whether times are like `12:00-12:15`. The first time decides.
    is_interval: bool,
    /// Whether the last part of each time comes from a column of zones.
    has_zone_column: bool,
    has_readable: bool,
    first_unreadable: Option<String>,

    repeated_hour: RepeatedHour,
    /// Whether the first resolved time has no offset.
    is_local: Option<bool>,
    scratch: RefCell<String>,
}

impl<'a> Times<'a> {
    pub(crate) fn new(options: &'a ReadOptions) -> Times<'a> {
        let precision = options
            .precision
            .as_deref()
            .and_then(Precision::from_name)
            .unwrap_or(Precision::Auto);
        Times {
            parser: TimeParser::new(&options.mapping, precision, options.now),
            file_zone: None,
            local_time_refusal: None,
            has_precision: options.precision.is_some(),
            has_day_numbers: options.has_day_numbers,
            start: options.start_time,
            has_decimal_comma: options.decimal == Some(Decimal::Comma),
            latest_year: DateTime::from_timestamp_nanos(options.now.0).year() + 1,
            digits: Choice::default(),
            order: Choice::default(),
            separator: None,
            is_interval: false,
            has_zone_column: false,
            has_readable: false,
            first_unreadable: None,
            repeated_hour: RepeatedHour::default(),
            is_local: None,
            scratch: RefCell::default(),
        }
    }

    /// Sets the zone of the times that have no offset.
    pub(crate) fn set_zone(&mut self, zone: TimeZone) {
        self.file_zone = Some(zone);
    }

    /// Makes the import stop with `reason` if its first time has no offset.
    pub(crate) fn refuse_local_times(&mut self, reason: String) {
        self.local_time_refusal = Some(reason);
    }

    /// Declares that each time ends with its zone, so that `04:30 -05:00` is not an interval.
    pub(crate) fn expect_offsets(&mut self) {
        self.has_zone_column = true;
    }

    /// Returns the parser with the zone of the file.
    #[inline]
    fn zoned_parser(&self) -> TimeParser<'_> {
        TimeParser {
            zone: self.parser.zone.or(self.file_zone.as_ref()),
            ..self.parser
        }
    }

    /// Returns the value of a `TIMESTAMP` field in UTC, because the requests have neither the zone
    /// nor the precision of the file.
    pub(crate) fn field_text(&self, text: &str) -> Result<String> {
        let parser = TimeParser {
            format: None,
            ..self.zoned_parser()
        };
        let time = match self.day_number(text.trim()) {
            Some(day) => parse_day_number(&day, parser),
            None => parser.parse(text),
        };
        let time = time.map_err(|error| {
            Error::invalid_input(format!("invalid TIMESTAMP '{text:.64}': {error}"))
        })?;
        Ok(time.earliest().to_rfc3339())
    }

    /// Returns the kind of time that `text` can be, whatever the other rows are.
    pub(crate) fn kind(&self, text: &str) -> Option<TimeKind> {
        let text = text.trim();
        match self.day_number(text).filter(DayNumber::is_likely) {
            Some(day) if day.has_time_of_day() => return Some(TimeKind::Instant),
            Some(_) => return Some(TimeKind::Date),
            None => {}
        }

        match self.default_kind(text) {
            date @ Some(TimeKind::Date | TimeKind::CompactDate) => date,
            _ if self.parser.format.is_some() && parse_pattern(text, self.parser).is_ok() => {
                Some(TimeKind::Instant)
            }
            kind => kind,
        }
    }

    #[inline]
    fn day_number<'t>(&self, text: &'t str) -> Option<DayNumber<'t>> {
        self.has_day_numbers.then(|| DayNumber::split(text))?
    }

    fn default_kind(&self, text: &str) -> Option<TimeKind> {
        let parser = TimeParser {
            format: None,
            zone: None,
            ..self.parser
        };
        if let Some(digits) = compact_digits(text)
            && parser.parse(&compact_to_iso(digits)).is_ok()
        {
            return Some(match digits.len() {
                8 => TimeKind::CompactDate,
                _ => TimeKind::CompactInstant,
            });
        }
        if is_number(text) {
            let time = parser.parse(text).ok()?.earliest();
            return parser.is_plausible(time).then_some(TimeKind::Unix);
        }

        match DateText::split(text).filter(|date| self.dates(date) != [None; 3]) {
            Some(date) if date.clock.is_none() || without_midnight(text) != text => {
                Some(TimeKind::Date)
            }
            Some(_) => Some(TimeKind::Instant),
            None if parser.parse(text).is_ok() => Some(TimeKind::Instant),
            None => {
                let clock = ClockText::split(text).filter(|_| text.len() <= 24)?;
                let has_colon = text.bytes().take(3).any(|byte| byte == b':');
                let is_address = text.matches(':').count() > 4;
                let is_clock = (has_colon && !is_address) || clock.is_short_interval();
                is_clock.then_some(TimeKind::Clock)
            }
        }
    }

    /// Narrows the format by the time of one row. Rows may be observed more than once.
    #[inline]
    pub(crate) fn observe(&mut self, text: &str) {
        if self.start.is_some() {
            return;
        }

        let text = trim(text);
        if !self.has_readable && !text.is_empty() {
            self.observe_first(text);
        }
        if self.parser.format.is_some() || starts_with_year(text) || text.is_empty() {
            return;
        }

        if is_number(text) {
            if !self.digits.is_final() && self.parser.precision == Precision::Auto {
                let meanings = self.digit_meanings(text);
                self.digits.narrow(text, &meanings);
            }
        } else if !self.order.is_final()
            && let Some(date) = DateText::split(text).filter(|date| !date.has_own_order())
        {
            self.observe_date(text, &date);
        }
    }

    /// Returns whether an observed time has several meanings, so that later rows must decide.
    pub(crate) fn is_ambiguous(&self) -> bool {
        self.digits.ambiguous_text(|_| true).is_some()
            || self
                .order
                .ambiguous_text(|way| self.is_usual(way))
                .is_some()
    }

    /// Returns whether [`decide`](Times::decide) would succeed, and change nothing.
    #[inline]
    pub(crate) fn is_decided(&self) -> bool {
        (self.has_readable || self.first_unreadable.is_none())
            && self.digits.ambiguous_text(|_| true).is_none()
            && self.order.ambiguous_text(|_| true).is_none()
    }

    /// Fixes the format of the times that have been observed.
    ///
    /// # Errors
    ///
    /// Names `--time-format` if they are ambiguous, or if none of them is readable.
    pub(crate) fn decide(&mut self) -> Result<()> {
        if let Some(text) = self
            .first_unreadable
            .as_ref()
            .filter(|_| !self.has_readable)
        {
            let problem = match self.parser.format {
                Some(_) => "it does not match --time-format; correct the pattern",
                None if is_day_number(text) => {
                    "specify --time-format excel if it is the day number of a spreadsheet"
                }
                None => "specify its pattern with --time-format, such as '%d.%m.%Y %H:%M'",
            };
            return Err(Error::refused(format!(
                "invalid time '{text:.64}': {problem}, or name other columns with --time-column"
            )));
        }
        if let Some(text) = self.digits.ambiguous_text(|_| true) {
            let length = compact_digits(text).map_or(8, str::len).min(14);
            let pattern = &"%Y%m%d%H%M%S"[..length - 2];
            return Err(Error::refused(format!(
                "ambiguous time '{text:.64}': specify --time-format '{pattern}' if it is a date, \
                 or --precision if it is a Unix time"
            )));
        }
        if let Some(text) = self.order.ambiguous_text(|way| self.is_usual(way)) {
            let usual = self.order.remaining().filter(|way| self.is_usual(*way));
            let orders = usual.map(|way| Order::ALL[way]);
            let flags = orders.map(|order| format!("--time-format '{}'", pattern(text, order)));
            return Err(Error::refused(format!(
                "ambiguous date '{text:.64}': no row shows which part is the day; specify {}",
                flags.collect::<Vec<_>>().join(" or ")
            )));
        }

        if self.order.ambiguous_text(|_| true).is_some() {
            let chosen = self.order.remaining().next();
            self.order.is_excluded = [0, 1, 2].map(|way| Some(way) != chosen);
        }
        Ok(())
    }

    /// Returns the instant of the next row, which is at `position`. `series` is a hash of its tags.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] ends the import. Any other error rejects only this row.
    #[inline]
    pub(crate) fn resolve(&mut self, position: u64, text: &str, series: u64) -> Result<Timestamp> {
        let text = trim(text);
        let time = self
            .parse(text, self.zoned_parser())
            .map_err(|failure| failure.into_error(position, text))?;

        if self.is_local.is_none() {
            let zones = ["+01:00", "+02:00"].map(|name| name.parse::<TimeZone>().ok());
            let [a, b] = zones.each_ref().map(|zone| {
                let zone = zone.as_ref();
                self.parse(
                    text,
                    TimeParser {
                        zone,
                        ..self.parser
                    },
                )
                .ok()
            });
            self.set_is_local(a != b)?;
        }
        Ok(self.repeated_hour.resolve_in_order(time, || series))
    }

    /// Like [`resolve`](Times::resolve), for a date and time without a zone, which is `as_utc` in UTC.
    #[inline]
    pub(crate) fn resolve_local(
        &mut self,
        position: u64,
        as_utc: Timestamp,
        series: u64,
    ) -> Result<Timestamp> {
        self.set_is_local(true)?;
        let mut time = ParsedTime::Unique(as_utc);
        if !self.assumes_utc() {
            let local = DateTime::from_timestamp_nanos(as_utc.0).naive_utc();
            time = self.zoned_parser().resolve_local(local).map_err(|error| {
                Failure::Invalid(error).into_error(position, &local.to_string())
            })?;
        }
        Ok(self.repeated_hour.resolve_in_order(time, || series))
    }

    #[inline]
    fn set_is_local(&mut self, is_local: bool) -> Result<()> {
        self.is_local = Some(is_local);
        match &self.local_time_refusal {
            Some(reason) if is_local => Err(Error::refused(reason)),
            _ => Ok(()),
        }
    }

    /// Returns whether times without an offset are read as UTC because no zone is given.
    pub(crate) fn assumes_utc(&self) -> bool {
        self.zoned_parser().zone.is_none() && self.is_local == Some(true)
    }

    /// Returns whether `time` was assumed to be UTC, and is an hour that Europe, North America,
    /// Australia or New Zealand repeats in autumn.
    #[inline]
    pub(crate) fn may_be_repeated_hour(&self, time: Timestamp) -> bool {
        // The epoch is on a Thursday.
        let is_sunday = time.0.div_euclid(DAY).rem_euclid(7) == 3;
        if !is_sunday || !self.assumes_utc() {
            return false;
        }

        let time = DateTime::from_timestamp_nanos(time.0).naive_utc();
        matches!(time.hour(), 1..=4)
            && matches!((time.month(), time.day()), (10, 25..) | (4 | 11, ..=7))
    }

    /// Returns whether dates are written like `25.03.2026`, as they are where commas are decimal.
    pub(crate) fn has_dotted_dates(&self) -> bool {
        self.separator == Some('.')
    }

    fn observe_first(&mut self, text: &str) {
        self.has_readable = match self.parser.format {
            Some(_) => parse_pattern(text, self.parser) != Err(TimeError::Mismatch),
            None if self.day_number(text).is_some() => true,
            None => is_number(text) || self.kind(text).is_some_and(|k| k != TimeKind::Clock),
        };

        let clock = DateText::split(text).and_then(|date| date.clock);
        self.is_interval = clock.is_some_and(|c| c.is_short_interval())
            && !text.contains('T')
            && !self.has_zone_column;
        self.first_unreadable.get_or_insert_with(|| text.to_owned());
    }

    fn observe_date(&mut self, text: &str, date: &DateText<'_>) {
        self.separator.get_or_insert(date.separator);
        let dates = self.dates(date);
        self.order.narrow(text, &dates);
    }

    /// Returns whether dates with this file's separator are written in an order. With points, the
    /// month does not come first.
    fn is_usual(&self, way: usize) -> bool {
        !self.has_dotted_dates() || Order::ALL[way] != Order::MonthDayYear
    }

    fn dates(&self, date: &DateText<'_>) -> [Option<NaiveDate>; 3] {
        Order::ALL.map(|order| date.date(order, self.latest_year))
    }

    /// Returns the times that a number can be. If only one of them is plausible, it is the only one.
    fn digit_meanings(&self, text: &str) -> [Option<Timestamp>; 3] {
        let parser = TimeParser {
            zone: None,
            ..self.parser
        };
        let compact = compact_digits(text)
            .and_then(|d| parser.parse(&compact_to_iso(d)).ok())
            .map(ParsedTime::earliest);
        let unix = parse_unix(text, parser).ok().map(ParsedTime::earliest);

        let is_plausible = |time: Option<Timestamp>| time.is_some_and(|t| parser.is_plausible(t));
        let mut meanings = [None; 3];
        meanings[UNIX] = unix.filter(|_| is_plausible(unix) || !is_plausible(compact));
        meanings[COMPACT] = compact.filter(|_| is_plausible(compact) || !is_plausible(unix));
        meanings
    }

    #[inline]
    fn parse(&self, text: &str, parser: TimeParser<'_>) -> Result<ParsedTime, Failure> {
        if let Some(start) = self.start {
            return self.parse_elapsed(text, start);
        }
        if let Some(day) = self.day_number(text) {
            return parse_day_number(&day, parser).map_err(Failure::Invalid);
        }
        if self.has_day_numbers && is_number(text) {
            return Err(Failure::Invalid(TimeError::Mismatch));
        }
        if parser.format.is_some() {
            return parse_pattern(text, parser).map_err(|error| {
                let is_date = matches!(self.kind(text), Some(TimeKind::Instant | TimeKind::Date));
                if error == TimeError::Mismatch && is_date {
                    Failure::Contradiction
                } else {
                    Failure::Invalid(error)
                }
            });
        }
        if starts_with_year(text) && !self.is_interval {
            match parser.parse(text) {
                Err(TimeError::Unrecognized) => {}
                result => return result.map_err(Failure::Invalid),
            }
        } else if is_number(text) {
            return self.parse_number(text, parser);
        }

        let Some(written) = DateText::split(text) else {
            return parser.parse(text).map_err(Failure::Invalid);
        };
        let dates = self.dates(&written);
        let any_date = dates
            .into_iter()
            .flatten()
            .next()
            .ok_or(Failure::Invalid(TimeError::Unrecognized))?;
        let date = if written.has_own_order() {
            any_date
        } else {
            let chosen = self.order.remaining().find_map(|way| dates[way]);
            chosen.ok_or(Failure::Contradiction)?
        };

        let mut iso = self.scratch.borrow_mut();
        iso.clear();
        written.push_iso(&mut iso, date, self.is_interval);
        parser.parse(&iso).map_err(Failure::Invalid)
    }

    /// Returns the time that is `text` units after `start`.
    fn parse_elapsed(&self, text: &str, start: Timestamp) -> Result<ParsedTime, Failure> {
        let number = if self.has_decimal_comma {
            text.replace(',', ".")
        } else {
            text.to_owned()
        };
        if !is_number(&number) {
            return Err(Failure::NotElapsed);
        }

        let precision = match self.parser.precision {
            Precision::Auto => Precision::Second,
            given => given,
        };
        let parser = TimeParser {
            precision,
            ..self.parser
        };
        let elapsed = parser.parse(&number).ok().map(ParsedTime::earliest);
        // No recording lasts for decades, so that is a Unix time.
        let elapsed = elapsed.filter(|elapsed| *elapsed < EARLIEST_FINE_UNIX_TIME);
        let time = elapsed.and_then(|elapsed| start.0.checked_add(elapsed.0));
        time.map(|time| ParsedTime::Unique(Timestamp(time)))
            .ok_or(Failure::NotElapsed)
    }

    fn parse_number(&self, text: &str, parser: TimeParser<'_>) -> Result<ParsedTime, Failure> {
        if parser.precision != Precision::Auto {
            return parser.parse(text).map_err(Failure::Invalid);
        }

        let digits = compact_digits(text);
        if self.digits.is_excluded[UNIX] {
            let digits = digits.ok_or(Failure::Contradiction)?;
            return parser
                .parse(&compact_to_iso(digits))
                .map_err(Failure::Invalid);
        }
        if digits.is_some() && self.digit_meanings(text)[UNIX].is_none() {
            return Err(Failure::Contradiction);
        }

        let parsed = parse_unix(text, parser).map_err(Failure::Invalid)?;
        let time = parsed.earliest();
        let earliest = match text.find('.').unwrap_or(text.len()) {
            11..=16 => EARLIEST_FINE_UNIX_TIME,
            _ => EARLIEST_UNIX_TIME,
        };
        let is_likely = time >= earliest && time.0 <= parser.now.0.saturating_add(MAX_LEAD_NS);
        if is_likely || self.has_precision {
            Ok(parsed)
        } else {
            Err(Failure::Implausible(time))
        }
    }
}

impl Failure {
    #[cold]
    fn into_error(self, position: u64, text: &str) -> Error {
        let problem = match self {
            Failure::Invalid(error @ TimeError::Skipped) => format!(
                "does not exist: {error}; if the file ignores daylight saving time, specify its \
                 offset, such as --time-zone +01:00"
            ),
            Failure::Invalid(TimeError::OutOfRange) => {
                return Error::invalid_input(format!(
                    "invalid time '{text:.64}': {}; check --precision",
                    TimeError::OutOfRange
                ));
            }
            Failure::Invalid(_) if has_period_number(text) => {
                "numbers the periods of its day, which are not hours on a clock: convert them to \
                 times of day, and name those with --time-column"
                    .to_owned()
            }
            Failure::Invalid(_) => {
                return Error::invalid_input(format!(
                    "invalid time '{text:.64}': correct it, or specify --time-format"
                ));
            }
            Failure::Contradiction => "is not in the format of the other times: specify the \
                                       pattern that all of them have with --time-format"
                .to_owned(),
            Failure::Implausible(time) => format!(
                "would be {}: if it counts from the start of a recording, specify that with \
                 --start-time; if it is a Unix time, --precision; if it is a date, --time-format; \
                 if it is the day number of a spreadsheet, --time-format excel. Otherwise name \
                 another column with --time-column, or specify --arrival-time",
                time.to_rfc3339()
            ),
            Failure::NotElapsed => "does not count from --start-time: remove that, or check \
                                    --time-column, --precision and --decimal"
                .to_owned(),
        };
        Error::refused(format!(
            "the time '{text:.64}' of record {position} {problem}"
        ))
    }
}

/// Parses the value of `--start-time`, in the zone of `mapping` unless it has an offset.
///
/// # Errors
///
/// Fails if `text` is neither ISO 8601 nor a Unix time.
pub fn parse_start_time(
    text: &str,
    mapping: &Mapping,
    now: Timestamp,
) -> Result<Timestamp, TimeError> {
    let parsed = TimeParser::new(mapping, Precision::Auto, now).parse(text);
    parsed.map(ParsedTime::earliest)
}

/// Returns whether `text` looks like the day number of a spreadsheet.
pub(crate) fn is_day_number(text: &str) -> bool {
    DayNumber::split(text).is_some_and(|day| day.is_likely())
}

fn parse_day_number(day: &DayNumber<'_>, parser: TimeParser<'_>) -> Result<ParsedTime, TimeError> {
    let Some(clock) = day.clock else {
        return parser.resolve_local(day.local());
    };
    let date = day.local().date();
    let text = format!("{date} {clock}");
    let written = DateText::split(&text).ok_or(TimeError::Unrecognized)?;

    let mut iso = String::new();
    written.push_iso(&mut iso, date, false);
    parser.parse(&iso)
}

/// Parses `text` by the pattern of `parser`, whose `%p` also takes spellings such as `p. m.`.
#[inline]
fn parse_pattern(text: &str, parser: TimeParser<'_>) -> Result<ParsedTime, TimeError> {
    let result = parser.parse(text);
    if result == Err(TimeError::Mismatch)
        && let Some(plain) = with_plain_half_day(text)
    {
        return parser.parse(&plain);
    }
    result
}

/// Returns whether a date is followed by a number that no hour has, such as the 48th half hour, or
/// the 25th hour in autumn. The smaller numbers of such a file would be stored at wrong times.
fn has_period_number(text: &str) -> bool {
    text.rsplit_once(' ').is_some_and(|(date, number)| {
        DateText::split(date).is_some_and(|date| date.clock.is_none())
            && matches!(number.parse::<u8>(), Ok(25..=99))
    })
}

/// Appends the text of a column to a time that is joined from several. A time of day replaces the
/// midnight of the date before it.
pub(crate) fn push_time_part(joined: &mut String, part: &str) {
    if part.starts_with(|c: char| c.is_ascii_digit()) {
        joined.truncate(without_midnight(joined).len());
    }
    if !joined.is_empty() {
        joined.push(' ');
    }
    joined.push_str(part);
}

/// Removes the midnight that spreadsheets and data frames add to a date.
pub(crate) fn without_midnight(text: &str) -> &str {
    let suffixes = ["T00:00:00", " 00:00:00", " 00:00", " 0:00"];
    let date = suffixes.iter().find_map(|suffix| text.strip_suffix(suffix));
    date.filter(|date| !date.contains(':')).unwrap_or(text)
}

#[inline]
fn starts_with_year(text: &str) -> bool {
    let is_year = |year: &[u8]| year.iter().all(u8::is_ascii_digit);
    matches!(text.as_bytes().get(..5), Some([year @ .., b'-' | b'/']) if is_year(year))
}

#[inline]
fn is_number(text: &str) -> bool {
    let is_numeric = |byte: u8| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-');
    let is_digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    is_digits || (text.bytes().all(is_numeric) && text.parse::<f64>().is_ok())
}

/// Returns the digits of a number that has the length and the century of a compact date.
#[inline]
fn compact_digits(text: &str) -> Option<&str> {
    let digits = text.strip_suffix(".0").unwrap_or(text);
    let is_compact = matches!(
        digits.as_bytes(),
        [b'1', b'8' | b'9', ..] | [b'2', b'0', ..]
    ) && matches!(digits.len(), 8 | 10 | 12 | 14 | 17)
        && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_compact.then_some(digits)
}

fn compact_to_iso(digits: &str) -> String {
    [&digits[..8], "T", &digits[8..]].concat()
}

/// Parses a number as a Unix time of an inferred unit, even if it can be a compact date.
#[inline]
fn parse_unix(text: &str, parser: TimeParser<'_>) -> Result<ParsedTime, TimeError> {
    let precision = match compact_digits(text).map(str::len) {
        None => Precision::Auto,
        Some(..=10) => Precision::Second,
        Some(12) => Precision::Millisecond,
        Some(14) => Precision::Microsecond,
        Some(_) => Precision::Nanosecond,
    };
    TimeParser {
        precision,
        ..parser
    }
    .parse(text)
}

/// Returns the strftime pattern of a numeric date in `order`, with its time of day.
fn pattern(text: &str, order: Order) -> String {
    let plain = with_plain_half_day(text);
    let hour = if plain.is_some() { "%I" } else { "%H" };
    let text = plain.as_deref().unwrap_or(text);
    let date = match order {
        Order::DayMonthYear => ["%d", "%m", "%y"],
        Order::MonthDayYear => ["%m", "%d", "%y"],
        Order::YearMonthDay => ["%y", "%m", "%d"],
    };
    let mut specifiers = date.into_iter().chain([hour, "%M", "%S", "%f"]);

    let mut pattern = String::new();
    let mut rest = text;
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let (literal, number) = rest.split_at(start);
        let is_offset = pattern.contains("%M") && literal.ends_with(['+', '-']);
        if is_offset {
            pattern.push_str(&literal[..start - 1]);
            rest = "%z";
            break;
        }

        rest = number.trim_start_matches(|c: char| c.is_ascii_digit());
        pattern.push_str(literal);
        pattern.push_str(match specifiers.next() {
            Some("%y") if number.len() - rest.len() == 4 => "%Y",
            specifier => specifier.unwrap_or_default(),
        });
    }
    pattern.push_str(rest);
    match plain {
        Some(_) => pattern.replace("AM", "%p").replace("PM", "%p"),
        None => pattern,
    }
}
