//! PostgreSQL's two timestamp types and the time zone of a session (docs/design/reasons.md#sql).
//!
//! Every timestamp is an instant (`timestamptz`), as it is without a session. The exception is the
//! type [`wall_clock_type`], which is PostgreSQL's `timestamp`. Stored columns therefore keep their
//! type, and a plan changes only where its result depends on the zone. The zone is then a literal
//! in the plan, so other nodes need no session to run it.
//!
//! | Module | Contents |
//! |---|---|
//! | `syntax` | the type `TIMESTAMP`, `AT TIME ZONE` and `current_date` |
//! | `operands` | the common type of instants and wall-clock times |
//! | `conversions` | applies the zone to casts, functions and interval arithmetic |
//! | `view_rules` | the analyzer rules, which leave a view the rules of its own protocol |
//! | `zoned_casts` | the cast that only PostgreSQL's rules allow |
//! | `functions` | the functions that those rewrites call |
//! | `text` | timestamps as text |
//! | `zone` | names and offsets of zones |

mod conversions;
mod functions;
mod operands;
mod syntax;
mod text;
mod view_rules;
mod zone;
mod zoned_casts;

pub use chrono::NaiveDateTime;
use datafusion::arrow::datatypes::{DataType, TimeUnit};

pub use self::conversions::ApplyTimeZone;
pub(crate) use self::functions::{LOCAL_DATE, LOCAL_TIME};
pub use self::functions::{has_time_zone, register};
pub use self::syntax::{WallClockTypes, rewrite_syntax};
pub use self::text::parse_timestamp;
pub use self::view_rules::{ZoneRule, check_casts, keep_rules, session_rules};
pub use self::zone::TimeZone;
pub(crate) use self::zoned_casts::check_argument;

/// The zone that marks a wall-clock time: RFC 3339's "unknown local offset". Arrow computes with it
/// as with UTC, which has no clock changes.
pub const WALL_CLOCK_ZONE: &str = "-00:00";

/// The type of an instant, and of the column `time`.
pub const INSTANT: DataType = DataType::Timestamp(TimeUnit::Nanosecond, None);

/// Returns the type of a timestamp without a time zone.
pub fn wall_clock_type() -> DataType {
    DataType::Timestamp(TimeUnit::Nanosecond, Some(WALL_CLOCK_ZONE.into()))
}

/// Returns whether `data_type` is PostgreSQL's `timestamp`.
pub fn is_wall_clock(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Timestamp(_, Some(zone)) if **zone == *WALL_CLOCK_ZONE)
}

/// Returns whether `data_type` is PostgreSQL's `timestamptz`.
fn is_instant(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Timestamp(..)) && !is_wall_clock(data_type)
}

fn is_date(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Date32 | DataType::Date64)
}
