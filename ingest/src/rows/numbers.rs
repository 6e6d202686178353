//! Number parsing for line protocol and JSON, and the scanning of eight bytes at a time.
//!
//! ```text
//! float    = [-] digits [. digits] [(e|E) [+|-] digits]     finite; underflow becomes 0
//! integer  = [-] digits i                                   -2^63 .. 2^63 - 1
//! unsigned = digits u                                       0 .. 2^64 - 1
//! time     = [-] digits                                     -2^63 .. 2^63 - 1, then scaled
//! ```
//!
//! The digits on one side of the decimal point may be missing, as in InfluxDB 1. A leading `+`,
//! hexadecimal, `inf` and `nan` are not accepted. Floats are correctly
//! rounded. A small mantissa is divided by a power of ten, which involves two exact doubles and a
//! single rounding. All other floats are parsed by `fast-float2`.

use model::text::short_word;

/// The reason why a token is not a number of the expected type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NumberError {
    /// The syntax is invalid.
    Malformed,
    /// The value does not fit the type.
    OutOfRange,
}

use NumberError::{Malformed, OutOfRange};

const POWERS: [f64; 23] = [
    1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16,
    1e17, 1e18, 1e19, 1e20, 1e21, 1e22,
];

/// Parses a float. Floats have no type suffix.
pub(crate) fn parse_float(token: &[u8]) -> Result<f64, NumberError> {
    // The padding ends the number like a delimiter.
    if let Some(word) = short_word(token)
        && let Some((value, len)) = scan_short_float(&u128::from(word).to_le_bytes())
        && len == token.len()
    {
        return Ok(value);
    }

    let (negative, digits) = split_sign(token);
    let integer_digits = digits.iter().take_while(|b| b.is_ascii_digit()).count();
    let mut rest = &digits[integer_digits..];
    let mut fraction: &[u8] = &[];
    if let [b'.', after @ ..] = rest {
        let n = after.iter().take_while(|b| b.is_ascii_digit()).count();
        (fraction, rest) = after.split_at(n);
    }
    if integer_digits + fraction.len() == 0 {
        return Err(Malformed);
    }

    if let [b'e' | b'E', after @ ..] = rest {
        let after = match after {
            [b'+' | b'-', after @ ..] => after,
            _ => after,
        };
        if after.is_empty() || !after.iter().all(u8::is_ascii_digit) {
            return Err(Malformed);
        }
    } else if !rest.is_empty() {
        return Err(Malformed);
    } else if integer_digits + fraction.len() <= 15 {
        // Up to 15 digits fit in 53 bits and 10^15 is exact, so the division is the only rounding
        // step.
        let mantissa = digits[..integer_digits]
            .iter()
            .chain(fraction)
            .fold(0u64, |m, b| m * 10 + u64::from(b - b'0'));
        let value = mantissa as f64 / POWERS[fraction.len()];
        return Ok(if negative { -value } else { value });
    }

    let value: f64 = fast_float2::parse(token).map_err(|_| Malformed)?;
    if value.is_finite() {
        Ok(value)
    } else {
        Err(OutOfRange)
    }
}

/// Parses a timestamp, or an integer without its `i` suffix.
pub(crate) fn parse_integer(token: &[u8]) -> Result<i64, NumberError> {
    let (negative, digits) = split_sign(token);
    let value = parse_unsigned(digits)?;
    if negative {
        0i64.checked_sub_unsigned(value).ok_or(OutOfRange)
    } else {
        i64::try_from(value).map_err(|_| OutOfRange)
    }
}

/// Parses an unsigned integer without its `u` suffix.
pub(crate) fn parse_unsigned(digits: &[u8]) -> Result<u64, NumberError> {
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return Err(Malformed);
    }
    if digits.len() <= 19 {
        return Ok(digits.iter().fold(0, |n, b| n * 10 + u64::from(b - b'0')));
    }
    digits
        .iter()
        .try_fold(0u64, |n, b| {
            n.checked_mul(10)?.checked_add(u64::from(b - b'0'))
        })
        .ok_or(OutOfRange)
}

/// Loads eight bytes at `at` as a little-endian word, padded with zeros past the end.
#[inline]
pub(crate) fn load_word(bytes: &[u8], at: usize) -> u64 {
    match bytes.get(at..at + 8) {
        Some(eight) => u64::from_le_bytes(eight.try_into().expect("eight bytes")),
        None => load_partial_word(bytes, at),
    }
}

#[cold]
fn load_partial_word(bytes: &[u8], at: usize) -> u64 {
    bytes
        .iter()
        .skip(at)
        .take(8)
        .rev()
        .fold(0, |word, &b| word << 8 | u64::from(b))
}

const ZEROS: u64 = u64::from_le_bytes([b'0'; 8]);
const HIGH_BITS: u64 = 0x8080_8080_8080_8080;
const LOW_BITS: u64 = 0x0101_0101_0101_0101;

/// Sets the high bit of each byte of `x` that is not in `0..=9`. The result is exact up to the
/// first such byte.
#[inline]
fn non_digit_mask(x: u64) -> u64 {
    // Adding 0x76 carries into the high bit for values of 10 and above.
    (x.wrapping_add(0x7676_7676_7676_7676) | x) & HIGH_BITS
}

/// Sets the high bit of each byte of `w` that is below `-` (a comma, space or line end). The result
/// is exact up to the first such byte.
#[inline]
fn delimiter_mask(w: u64) -> u64 {
    w.wrapping_sub(LOW_BITS * b'-' as u64) & !w & HIGH_BITS
}

/// Returns the offset of the first quote, backslash or control character from `at` on, or else the
/// length of `bytes`. `at` must not exceed that.
#[inline]
pub(crate) fn find_string_special(bytes: &[u8], mut at: usize) -> usize {
    let below = |w: u64, byte: u8| w.wrapping_sub(LOW_BITS * u64::from(byte)) & !w & HIGH_BITS;
    let equal = |w: u64, byte: u8| below(w ^ (LOW_BITS * u64::from(byte)), 1);
    loop {
        let w = load_word(bytes, at);
        let special = equal(w, b'"') | equal(w, b'\\') | below(w, b' ');
        if special != 0 {
            return at + special.trailing_zeros() as usize / 8;
        }
        at += 8;
    }
}

/// Returns the number of consecutive digits at `at`.
#[inline(always)]
pub(crate) fn count_digits(bytes: &[u8], at: usize) -> usize {
    let mut count = 0;
    loop {
        let others = non_digit_mask(load_word(bytes, at + count) ^ ZEROS);
        if others != 0 {
            return count + others.trailing_zeros() as usize / 8;
        }
        count += 8;
    }
}

/// Scans the digits at `at`. Returns their count, and `value` with the digits appended. The value
/// is correct for up to 19 digits.
#[inline(always)]
pub(crate) fn scan_digits(bytes: &[u8], mut at: usize, mut value: u64) -> (usize, u64) {
    const POWERS: [u64; 8] = [1, 10, 100, 1_000, 10_000, 100_000, 1_000_000, 10_000_000];
    let start = at;
    loop {
        let x = load_word(bytes, at) ^ ZEROS;
        let n = non_digit_mask(x).trailing_zeros() as usize / 8;
        // Advance by a constant so that the next load does not depend on this one.
        if n == 8 {
            value = value
                .wrapping_mul(100_000_000)
                .wrapping_add(eight_digits(x));
            at += 8;
            continue;
        }
        if n > 0 {
            value = value
                .wrapping_mul(POWERS[n])
                .wrapping_add(eight_digits(x << (64 - 8 * n)));
        }
        return (at + n - start, value);
    }
}

/// Converts eight digit values, the most significant in the lowest byte, to a number.
#[inline]
fn eight_digits(x: u64) -> u64 {
    let pairs = x.wrapping_mul(10).wrapping_add(x >> 8) & 0x00ff_00ff_00ff_00ff;
    let fours = pairs.wrapping_mul(100).wrapping_add(pairs >> 16) & 0x0000_ffff_0000_ffff;
    fours.wrapping_mul(10_000).wrapping_add(fours >> 32) & 0xffff_ffff
}

/// Parses the float at `at` in place. Returns the value and its end offset, or `None` if it is
/// malformed or not finite.
#[inline]
pub(crate) fn scan_float(bytes: &[u8], at: usize) -> Option<(f64, usize)> {
    let window = bytes.get(at..).and_then(<[u8]>::first_chunk::<16>);
    if let Some((value, len)) = window.and_then(scan_short_float) {
        return Some((value, at + len));
    }
    // Unpack the result, so that the short case does not share its slot in memory.
    let (value, end) = scan_wide_float(bytes, at)?;
    Some((value, end))
}

/// Parses a float of at most eight digits, which most are, and returns it with its length. There is
/// no branch on the sign, the length or the position of the decimal point.
///
/// The length comes from the delimiter alone and not from the digits. The CPU can therefore start
/// on the next field after one load, and converts the digits of several fields in parallel.
#[inline(always)]
fn scan_short_float(window: &[u8; 16]) -> Option<(f64, usize)> {
    let delimiters = u128::from(delimiter_mask(load_word(window, 0)))
        | u128::from(delimiter_mask(load_word(window, 8))) << 64;
    let len = delimiters.trailing_zeros() as usize / 8;
    let sign = usize::from(window[0] == b'-');
    let first = load_word(window, sign) ^ ZEROS;
    let non_digits = non_digit_mask(first);
    let integer_digits = non_digits.trailing_zeros() as usize / 8;
    let has_point = window[sign + integer_digits] == b'.';
    let count = len - sign - usize::from(has_point);
    if integer_digits == 0 || count > 8 {
        return None;
    }

    // Remove the byte after the integer digits by shifting the following ones down. If it is not a
    // decimal point, it must be the delimiter.
    let before = (non_digits.isolate_lowest_one() >> 7).wrapping_sub(1);
    let after = load_word(window, sign + 1) ^ ZEROS;
    let digits = ((first & before) | (after & !before)) << (64 - 8 * count);
    let fraction_digits = count - integer_digits;
    if (non_digit_mask(digits) != 0) | (has_point != (fraction_digits > 0)) {
        return None;
    }

    let value = eight_digits(digits) as f64 / POWERS[fraction_digits];
    Some((f64::from_bits(value.to_bits() | (sign as u64) << 63), len))
}

/// Fallback of [`scan_float`] for floats of any length.
#[inline(never)]
fn scan_wide_float(bytes: &[u8], at: usize) -> Option<(f64, usize)> {
    let negative = bytes.get(at) == Some(&b'-');
    let from = at + usize::from(negative);
    let (integer_digits, mut mantissa) = scan_digits(bytes, from, 0);
    let mut end = from + integer_digits;
    let mut fraction = 0;
    if bytes.get(end) == Some(&b'.') {
        (fraction, mantissa) = scan_digits(bytes, end + 1, mantissa);
        if fraction == 0 {
            return scan_long_float(bytes, at);
        }
        end += 1 + fraction;
    }
    if integer_digits == 0
        || integer_digits + fraction > 15
        || matches!(bytes.get(end), Some(b'e' | b'E'))
    {
        return scan_long_float(bytes, at);
    }
    let value = mantissa as f64 / POWERS[fraction];
    Some((if negative { -value } else { value }, end))
}

/// Parses the integer at `at` in place, if it has at most 18 digits. Returns the value and the
/// offset after its `i` suffix.
#[inline]
pub(crate) fn scan_integer(bytes: &[u8], at: usize) -> Option<(i64, usize)> {
    let w = load_word(bytes, at);
    let len = delimiter_mask(w).trailing_zeros() as usize / 8;
    let negative = w as u8 == b'-';

    let (value, end) = if len < 8 {
        let count = len
            .checked_sub(1 + usize::from(negative))
            .filter(|&n| n > 0)?;
        let x = ((w >> (8 * u32::from(negative))) ^ ZEROS) << (64 - 8 * count);
        if (w >> (8 * (len - 1))) as u8 != b'i' || non_digit_mask(x) != 0 {
            return None;
        }
        (eight_digits(x), at + len)
    } else {
        let from = at + usize::from(negative);
        let (count, value) = scan_digits(bytes, from, 0);
        if count == 0 || count > 18 || bytes.get(from + count) != Some(&b'i') {
            return None;
        }
        (value, from + count + 1)
    };

    let sign = -i64::from(negative);
    Some(((value as i64 ^ sign) - sign, end))
}

/// Returns a mask of the low `n` bytes of a word. `n` saturates at eight.
#[inline]
pub(crate) fn low_bytes_mask(n: usize) -> u64 {
    if n >= 8 { u64::MAX } else { (1 << (8 * n)) - 1 }
}

#[cold]
fn scan_long_float(bytes: &[u8], at: usize) -> Option<(f64, usize)> {
    let len = bytes[at..]
        .iter()
        .position(|b| matches!(b, b',' | b' ' | b'\r' | b'\n'))
        .unwrap_or(bytes.len() - at);
    parse_float(&bytes[at..at + len])
        .ok()
        .map(|value| (value, at + len))
}

fn split_sign(token: &[u8]) -> (bool, &[u8]) {
    match token {
        [b'-', digits @ ..] => (true, digits),
        digits => (false, digits),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn floats_are_digits_with_optional_fraction_and_exponent() {
        for (text, value) in [
            ("0", 0.0),
            ("007", 7.0),
            ("71.5", 71.5),
            ("-71.50", -71.5),
            ("1e3", 1e3),
            ("1E3", 1e3),
            ("1e+3", 1e3),
            ("-1.25e-3", -1.25e-3),
            ("1e-400", 0.0),
            ("179769313486231570000000000000000000000e270", f64::MAX),
            ("123456789012345678901234567890", 1.2345678901234568e29),
            ("0.1", 0.1),
            (".5", 0.5),
            ("-.5", -0.5),
            ("5.", 5.0),
            ("1.e3", 1e3),
            ("9007199254740993", 9007199254740992.0),
            ("999999999999999", 999999999999999.0),
        ] {
            assert_eq!(parse_float(text.as_bytes()), Ok(value), "{text}");
        }
        assert!(parse_float(b"-0").unwrap().is_sign_negative());

        for text in [
            "", "-", "+1", ".", "-.", ".e3", "1e", "1e+", "1e1.5", "--1", "1-", "0x10", "1_000",
            "nan", "NaN", "inf", "-inf", "Infinity", "1f", "1,5", "1 ", "١",
        ] {
            assert_eq!(parse_float(text.as_bytes()), Err(Malformed), "{text}");
        }
        for text in ["1e309", "-1e309", "1e99999999999999999999"] {
            assert_eq!(parse_float(text.as_bytes()), Err(OutOfRange), "{text}");
        }
    }

    #[test]
    fn out_of_range_integers_are_rejected() {
        assert_eq!(parse_integer(b"9223372036854775807"), Ok(i64::MAX));
        assert_eq!(parse_integer(b"-9223372036854775808"), Ok(i64::MIN));
        assert_eq!(parse_integer(b"-0"), Ok(0));
        assert_eq!(parse_integer(b"00000000000000000000000042"), Ok(42));
        assert_eq!(parse_integer(b"9223372036854775808"), Err(OutOfRange));
        assert_eq!(parse_integer(b"-9223372036854775809"), Err(OutOfRange));
        assert_eq!(parse_integer(b"99999999999999999999999"), Err(OutOfRange));
        assert_eq!(parse_unsigned(b"18446744073709551615"), Ok(u64::MAX));
        assert_eq!(parse_unsigned(b"18446744073709551616"), Err(OutOfRange));
        for text in ["", "-", "+1", "1.0", "1e3", "0x1", "1i"] {
            assert_eq!(parse_integer(text.as_bytes()), Err(Malformed), "{text}");
        }
        assert_eq!(parse_unsigned(b"-1"), Err(Malformed));
    }

    proptest! {
        #[test]
        fn floats_are_correctly_rounded(text in "-?[0-9]{1,25}(\\.[0-9]{1,25})?([eE][+-]?[0-9]{1,3})?") {
            let expected: f64 = text.parse().unwrap();
            match parse_float(text.as_bytes()) {
                Ok(value) => prop_assert_eq!(value.to_bits(), expected.to_bits()),
                Err(error) => prop_assert!(error == OutOfRange && expected.is_infinite()),
            }
        }

        #[test]
        fn short_floats_are_parsed_like_std(text in "[-0-9., ]{1,9}") {
            let actual = parse_float(text.as_bytes()).ok();
            prop_assert_eq!(actual.map(f64::to_bits), text.parse::<f64>().ok().map(f64::to_bits));
        }

        #[test]
        fn scan_float_matches_parse_float(text in "-?[0-9]{0,18}(\\.[0-9]{0,18})?([eE][+-]?[0-9]{0,3})?", tail in "[, \r\n]?.{0,9}") {
            let body = format!("{text}{tail}");
            match scan_float(body.as_bytes(), 0) {
                Some((value, end)) => prop_assert_eq!(parse_float(&body.as_bytes()[..end]).map(f64::to_bits), Ok(value.to_bits())),
                None => {
                    let end = body.find([',', ' ', '\r', '\n']).unwrap_or(body.len());
                    prop_assert!(parse_float(&body.as_bytes()[..end]).is_err());
                }
            }
        }

        #[test]
        fn scan_float_matches_parse_float_mid_line(text in "-?[0-9]{0,9}[.]?[0-9]{0,5}|[-0-9.eé/:]{0,10}", stop in "[, \r\n]") {
            let read = scan_float(format!("{text}{stop}1767225600000000000").as_bytes(), 0).filter(|(_, end)| *end >= text.len());
            let expected = parse_float(text.as_bytes()).ok().map(|value| (value.to_bits(), text.len()));
            prop_assert_eq!(read.map(|(value, end)| (value.to_bits(), end)), expected);
        }

        #[test]
        fn scan_integer_matches_parse_integer(text in "-?[0-9]{0,20}i?", tail in "[, \r\n]?.{0,9}") {
            let body = format!("{text}{tail}");
            if let Some((value, end)) = scan_integer(body.as_bytes(), 0) {
                prop_assert_eq!(parse_integer(&body.as_bytes()[..end - 1]), Ok(value));
                prop_assert_eq!(body.as_bytes()[end - 1], b'i');
            } else if let Some(digits) = text.strip_suffix('i') && tail.starts_with([',', ' ', '\r', '\n']) {
                prop_assert!(parse_integer(digits.as_bytes()).is_err() || digits.len() > 18);
            }
        }

        #[test]
        fn digits_are_scanned_in_place(before in "[a-z]{0,3}", text in "[0-9]{0,19}", tail in "([^0-9].{0,9})?") {
            let body = format!("{before}{text}{tail}");
            let expected = (text.len(), text.parse().unwrap_or(0));
            prop_assert_eq!(scan_digits(body.as_bytes(), before.len(), 0), expected);
            prop_assert_eq!(count_digits(body.as_bytes(), before.len()), text.len());
        }

        #[test]
        fn integer_parsing_matches_std(text in "-?[0-9]{1,21}") {
            prop_assert_eq!(parse_integer(text.as_bytes()).ok(), text.parse().ok());
            prop_assert_eq!(parse_unsigned(text.as_bytes()).ok(), text.parse().ok());
        }
    }
}
