//! Intervals that end in the form of a clock, such as `1 day 01:30:00`. Arrow reads only units.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::Regex;

/// Matches the clock, alone or after a unit. PostgreSQL reads a fraction only after seconds, and a
/// number without a unit before a clock as days.
static CLOCK: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(
        r"(^|[a-zA-Z] ) *(?:\+|(-))?([0-9]+):([0-5]?[0-9])(?::([0-5]?[0-9](?:\.[0-9]+)?))? *$",
    )
    .expect("the pattern is valid")
});

/// Returns `text` with units in place of its clock.
pub(super) fn spell_out_clock(text: &str) -> Cow<'_, str> {
    CLOCK.replace(
        text,
        "${1}${2}${3} hours ${2}${4} minutes ${2}0${5} seconds",
    )
}
