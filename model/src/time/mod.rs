//! Units of time, and the text forms of durations, times and zones.

mod coarser_unit;
mod duration;
mod iso;
mod text;
mod zone;

pub use self::coarser_unit::CoarserUnit;
pub use self::duration::{DurationError, Units, format_duration, parse_duration, parse_limit};
pub use self::iso::{CivilTime, Clock, Cursor, parse_iso};
pub use self::text::{CALENDAR_SECONDS, TimeStyle, TimeWriter};
pub use self::zone::{Zone, ZoneNames, parse_hours};

/// Nanoseconds in a microsecond.
pub const MICROSECOND: i64 = 1_000;
/// Nanoseconds in a millisecond.
pub const MILLISECOND: i64 = 1_000 * MICROSECOND;
/// Nanoseconds in a second.
pub const SECOND: i64 = 1_000 * MILLISECOND;
/// Nanoseconds in a minute.
pub const MINUTE: i64 = 60 * SECOND;
/// Nanoseconds in an hour.
pub const HOUR: i64 = 60 * MINUTE;
/// Nanoseconds in a day of 24 hours.
pub const DAY: i64 = 24 * HOUR;
