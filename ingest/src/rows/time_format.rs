//! Times in a strftime pattern.
//!
//! chrono parses most specifiers. It would read `%f` as a count of nanoseconds, ignore `%Z` and
//! reject 24:00, so those are read here, as Python's `strptime` and meter exports mean them.

use std::str::FromStr;

use chrono::format::{Fixed, Item, Numeric, Parsed, StrftimeItems, parse_and_remainder};
use chrono::{DateTime, FixedOffset};
use model::time::{CivilTime, Clock, Cursor, Zone, ZoneNames};

/// Maximum length of a pattern in bytes.
const MAX_PATTERN_BYTES: usize = 128;

/// A strftime pattern that includes a date, such as `%d.%m.%Y %H:%M`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimeFormat {
    pattern: String,
    items: Vec<Item<'static>>,
}

impl TimeFormat {
    /// Returns the pattern.
    pub fn as_str(&self) -> &str {
        &self.pattern
    }

    /// Parses all of `text`. The parts that the pattern ends before are zero, or the first day.
    pub(super) fn parse(&self, text: &str) -> Option<CivilTime> {
        let mut cursor = Cursor(text);
        let mut parsed = Parsed::new();
        let mut hour = None;
        let mut zone = None;
        for item in &self.items {
            match item {
                Item::Numeric(Numeric::Hour, _) => {
                    cursor.0 = cursor.0.trim_ascii_start();
                    hour = Some(cursor.digits(1, 2)?);
                }
                Item::Numeric(Numeric::Nanosecond, _) => {
                    parsed.set_nanosecond(cursor.fraction()?.into()).ok()?;
                }
                Item::Fixed(
                    Fixed::TimezoneName | Fixed::TimezoneOffset | Fixed::TimezoneOffsetColon,
                ) => {
                    // An offset outranks a name, whichever comes first.
                    let next = cursor.zone(ZoneNames::Common)?;
                    zone = zone
                        .filter(|_| matches!(next, Zone::Named(_)))
                        .or(Some(next));
                }
                _ => {
                    let item = std::iter::once(item);
                    cursor.0 = parse_and_remainder(&mut parsed, cursor.0, item).ok()?;
                }
            }
        }
        if !cursor.0.is_empty() {
            return None;
        }

        let nanosecond = parsed.nanosecond().unwrap_or(0);
        if let Some(seconds) = parsed.timestamp() {
            return Some(CivilTime {
                local: DateTime::from_timestamp(seconds, nanosecond)?.naive_utc(),
                zone: FixedOffset::east_opt(0).map(Zone::Offset),
            });
        }

        if parsed.month().is_some() && parsed.day().is_none() {
            parsed.set_day(1).ok()?;
        }
        let hour = match (hour, parsed.hour_mod_12()) {
            (Some(hour), _) => hour,
            (None, Some(hour)) => hour + 12 * parsed.hour_div_12()?,
            (None, None) => 0,
        };
        let clock = Clock {
            hour,
            minute: parsed.minute().unwrap_or(0),
            second: parsed.second().unwrap_or(0),
            nanosecond,
        };
        let offset = parsed.offset().and_then(FixedOffset::east_opt);
        Some(CivilTime {
            local: clock.on(parsed.to_naive_date().ok()?)?,
            zone: zone.or(offset.map(Zone::Offset)),
        })
    }
}

impl FromStr for TimeFormat {
    type Err = String;

    fn from_str(pattern: &str) -> Result<TimeFormat, String> {
        let items = (pattern.len() <= MAX_PATTERN_BYTES)
            .then(|| {
                StrftimeItems::new(pattern.trim_ascii())
                    .parse_to_owned()
                    .ok()
            })
            .flatten()
            .ok_or("use a strftime pattern, such as %d.%m.%Y %H:%M:%S")?;

        let has = |wanted: &[Numeric]| {
            items
                .iter()
                .any(|item| matches!(item, Item::Numeric(part, _) if wanted.contains(part)))
        };
        let has_fixed = |wanted: Fixed| items.contains(&Item::Fixed(wanted));
        let has_half_day = has_fixed(Fixed::UpperAmPm) || has_fixed(Fixed::LowerAmPm);
        let years = [
            Numeric::Year,
            Numeric::YearMod100,
            Numeric::IsoYear,
            Numeric::Timestamp,
        ];
        if !has(&years) && !has_fixed(Fixed::RFC3339) {
            return Err("the pattern needs a date with a year (%Y or %y)".to_owned());
        }
        if has(&[Numeric::Hour12]) != has_half_day {
            return Err("use %I together with %p, or %H without it".to_owned());
        }

        Ok(TimeFormat {
            pattern: pattern.to_owned(),
            items,
        })
    }
}
