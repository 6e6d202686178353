//! The meaning of text where a number may be expected.

/// The texts that devices and exports send in place of a reading.
const PLACEHOLDERS: [&str; 15] = [
    "",
    "--",
    "NA",
    "N/A",
    "None",
    "null",
    "unavailable",
    "unknown",
    "NaN",
    "-NaN",
    "Infinity",
    "-Infinity",
    "+Infinity",
    "inf",
    "-inf",
];

/// Maximum number of digits that a float reproduces.
const MAX_EXACT_DIGITS: usize = 15;

/// Returns whether `text` stands for a missing number. Letter case and padding are ignored.
pub fn is_placeholder(text: &str) -> bool {
    let text = text.trim_ascii();
    PLACEHOLDERS
        .iter()
        .any(|word| text.eq_ignore_ascii_case(word))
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
