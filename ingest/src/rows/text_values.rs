//! The meaning of text where a number may be expected.

use std::str::FromStr;

/// The type of a new column whose first value is a number in quotes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotedNumbers {
    /// `DOUBLE`, for readings.
    Number,
    /// `TEXT`, for versions and ids.
    Text,
}

impl QuotedNumbers {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            QuotedNumbers::Number => "number",
            QuotedNumbers::Text => "text",
        }
    }
}

impl FromStr for QuotedNumbers {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<QuotedNumbers, &'static str> {
        match text.to_ascii_lowercase().as_str() {
            "number" => Ok(QuotedNumbers::Number),
            "text" => Ok(QuotedNumbers::Text),
            _ => Err("use number or text"),
        }
    }
}

/// The texts that devices and exports send in place of a reading.
const PLACEHOLDERS: [&str; 8] = [
    "",
    "--",
    "NA",
    "N/A",
    "None",
    "null",
    "unavailable",
    "unknown",
];

/// The spellings of infinity and NaN, without a sign.
const NON_FINITE: [&str; 6] = ["NaN", "inf", "Infinity", "∞", "nan(ind)", "nan(snan)"];
/// Their spellings in older C libraries of Windows, which write them as the fraction of `1.#INF00`.
const NON_FINITE_FRACTIONS: [&str; 4] = ["#INF", "#IND", "#QNAN", "#SNAN"];

/// Maximum number of digits that a float reproduces.
const MAX_EXACT_DIGITS: usize = 15;

/// Returns whether `text` stands for a missing number. Letter case and padding are ignored.
pub fn is_placeholder(text: &str) -> bool {
    let text = text.trim_ascii();
    is_one_of(text, &PLACEHOLDERS) || is_non_finite(text)
}

fn is_non_finite(text: &str) -> bool {
    let text = text.strip_prefix(['+', '-', '−']).unwrap_or(text);
    match text.strip_prefix("1.").or_else(|| text.strip_prefix("1,")) {
        Some(fraction) => is_one_of(fraction.trim_end_matches('0'), &NON_FINITE_FRACTIONS),
        None => is_one_of(text, &NON_FINITE),
    }
}

fn is_one_of(text: &str, words: &[&str]) -> bool {
    words.iter().any(|word| text.eq_ignore_ascii_case(word))
}

/// Returns whether a new column for the JSON string `text` is numeric.
pub fn starts_numeric_column(text: &str, option: Option<QuotedNumbers>) -> bool {
    option != Some(QuotedNumbers::Text) && is_plain_number(text)
}

/// Returns whether `text` is a number rather than an identifier: a decimal literal without leading
/// zeros or an exponent, with at most 15 digits.
pub fn is_plain_number(text: &str) -> bool {
    let unsigned = text.strip_prefix('-').unwrap_or(text);
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());

    is_digits(whole)
        && is_digits(fraction)
        && (whole == "0" || !whole.starts_with('0'))
        && unsigned.bytes().filter(u8::is_ascii_digit).count() <= MAX_EXACT_DIGITS
}

/// Returns whether a query would show the plain number `text` without its last zero. It shows `1.0`.
pub(super) fn loses_digit(text: &str) -> bool {
    text.contains('.') && text.ends_with('0') && !text.ends_with(".0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identifiers_are_not_plain_numbers() {
        for text in ["0", "-18", "21.5", "0.5", "-0.25", "123456789012345"] {
            assert!(is_plain_number(text), "{text}");
        }
        for text in "007 +49301 1e5 12E3 1. .5 1.2.3 - 1234567890123456 0x10".split(' ') {
            assert!(!is_plain_number(text), "{text}");
        }
    }
}
