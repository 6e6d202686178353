//! Writes floats with the fewest digits that read back as the same number.
//!
//! Most readings have few decimals, and are written as fixed-point numbers. `zmij` computes the
//! digits of the others. A [`FloatStyle`] decides where the point and the exponent go.

use std::io::Write;
use std::ops::Range;

/// The magnitudes that `zmij` writes without an exponent.
const ZMIJ_POSITIONAL: Range<f64> = 1e-5..1e16;
/// The number one in the fixed-point form.
const UNITS: u64 = 10_000_000;

/// The four decimal digits of each number, one in each byte, with the first in the lowest.
static FOUR_DIGITS: [u32; 10_000] = {
    let mut digits = [0; 10_000];
    let mut n = 0;
    while n < 10_000 {
        digits[n as usize] =
            (n / 1_000) | ((n / 100 % 10) << 8) | ((n / 10 % 10) << 16) | ((n % 10) << 24);
        n += 1;
    }
    digits
};

/// The spelling of a float.
#[derive(Debug)]
pub(super) struct FloatStyle {
    /// The magnitudes, besides zero, that have no exponent.
    pub positional: Range<f64>,
    /// Whether 72 is `72.0`.
    pub marks_whole_numbers: bool,
    /// Whether 10^30 is `1.0e30`.
    pub marks_whole_significands: bool,
    /// Whether the last digit is rounded away from zero, as by Rust's `Display`, if two are equally
    /// close. Otherwise it is even.
    pub rounds_ties_up: bool,
    /// The words for NaN, infinity and negative infinity.
    pub non_finite: [&'static str; 3],
}

impl FloatStyle {
    /// Appends `value`.
    #[inline]
    pub(super) fn push(&self, out: &mut Vec<u8>, value: f64) {
        let magnitude = value.abs();
        let is_positional = self.positional.contains(&magnitude) || magnitude == 0.0;
        match to_fixed_point(magnitude) {
            Some(units) if is_positional => {
                self.push_fixed_point(out, value.is_sign_negative(), units);
            }
            _ => self.push_shortest(out, value),
        }
    }

    /// Appends a number in units of 10^-7. Its text is built in a register.
    #[inline]
    fn push_fixed_point(&self, out: &mut Vec<u8>, is_negative: bool, units: u64) {
        let whole = eight_digits(units / UNITS);
        let fraction = eight_digits(units % UNITS);
        let leading_zeros = (whole.trailing_zeros() / 8).min(7) as usize;
        let fraction_bytes = match fraction {
            0 => 2 * usize::from(self.marks_whole_numbers),
            _ => 8 - (fraction.leading_zeros() / 8) as usize,
        };

        if is_negative {
            out.push(b'-');
        }
        let digits = u128::from(whole) | (u128::from(fraction) << 64);
        let text = (digits | u128::from_le_bytes(*b"00000000.0000000")) >> (8 * leading_zeros);
        let end = out.len() + 8 - leading_zeros + fraction_bytes;
        out.extend_from_slice(&text.to_le_bytes());
        out.truncate(end);
    }

    /// Appends any `value` but zero.
    fn push_shortest(&self, out: &mut Vec<u8>, value: f64) {
        let magnitude = value.abs();
        let needs_display = self.rounds_ties_up && may_be_tie(magnitude);
        if ZMIJ_POSITIONAL.contains(&magnitude)
            && self.positional.contains(&magnitude)
            && !needs_display
        {
            let mut buffer = zmij::Buffer::new();
            let mut text = buffer.format_finite(value).as_bytes();
            if !self.marks_whole_numbers {
                text = text.strip_suffix(b".0").unwrap_or(text);
            }
            return out.extend_from_slice(text);
        }
        if !value.is_finite() {
            let word = usize::from(value.is_infinite()) + usize::from(value < 0.0);
            return out.extend_from_slice(self.non_finite[word].as_bytes());
        }

        if value < 0.0 {
            out.push(b'-');
        }
        let start = out.len();
        if needs_display {
            write!(out, "{magnitude:e}").expect("writing to a vector cannot fail");
        } else {
            out.extend_from_slice(zmij::Buffer::new().format_finite(magnitude).as_bytes());
        }
        let exponent = keep_significant_digits(out, start);
        if self.positional.contains(&magnitude) {
            self.place_point(out, start, exponent);
        } else {
            self.add_exponent(out, start, exponent);
        }
    }

    /// Completes the digits from `start` on, of which the first counts in 10^`exponent`.
    fn place_point(&self, out: &mut Vec<u8>, start: usize, exponent: i32) {
        let places = exponent.unsigned_abs() as usize;
        let point = start + places + 1;
        if exponent < 0 {
            out.resize(out.len() + places, b'0');
            out[start..].rotate_right(places);
            out.insert(start + 1, b'.');
        } else if point < out.len() {
            out.insert(point, b'.');
        } else {
            out.resize(point, b'0');
            if self.marks_whole_numbers {
                out.extend_from_slice(b".0");
            }
        }
    }

    /// Like [`place_point`](Self::place_point), in scientific notation.
    fn add_exponent(&self, out: &mut Vec<u8>, start: usize, exponent: i32) {
        if out.len() > start + 1 {
            out.insert(start + 1, b'.');
        } else if self.marks_whole_significands {
            out.extend_from_slice(b".0");
        }
        out.push(b'e');
        out.extend_from_slice(itoa::Buffer::new().format(exponent).as_bytes());
    }
}

/// Returns `magnitude` in units of 10^-7, if that number has at most 15 digits and reads back as
/// `magnitude`. No other number of 15 digits does, so it is the shortest.
#[inline]
fn to_fixed_point(magnitude: f64) -> Option<u64> {
    let units = (magnitude * UNITS as f64 + 0.5) as i64;
    (magnitude < 1e8 && units as f64 / UNITS as f64 == magnitude).then_some(units as u64)
}

/// Like [`FOUR_DIGITS`], for a number below 10^8.
#[inline]
fn eight_digits(number: u64) -> u64 {
    let high = FOUR_DIGITS[(number / 10_000) as usize];
    let low = FOUR_DIGITS[(number % 10_000) as usize];
    u64::from(high) | (u64::from(low) << 32)
}

/// Replaces the positive number at the end of `out` with its digits, without leading and trailing
/// zeros. Returns the power of ten of the first one.
fn keep_significant_digits(out: &mut Vec<u8>, start: usize) -> i32 {
    let mut exponent = 0;
    if let Some(position) = out[start..].iter().position(|&byte| byte == b'e') {
        let text = str::from_utf8(&out[start + position + 1..]).expect("a number is ASCII");
        exponent = text.parse().expect("an exponent is an integer");
        out.truncate(start + position);
    }

    let point = out[start..].iter().position(|&byte| byte == b'.');
    let whole_digits = point.unwrap_or(out.len() - start);
    if let Some(point) = point {
        out.remove(start + point);
    }
    let zeros = out[start..]
        .iter()
        .take_while(|&&byte| byte == b'0')
        .count();
    out.drain(start..start + zeros);
    while out.last() == Some(&b'0') {
        out.pop();
    }
    exponent + whole_digits as i32 - zeros as i32 - 1
}

/// Returns whether `magnitude` may lie exactly between its two shortest texts. Its exact decimal
/// form then has a fraction, and 17 or 18 digits. Numbers that were 32-bit floats often do.
#[inline]
fn may_be_tie(magnitude: f64) -> bool {
    const FRACTION_BITS: u32 = f64::MANTISSA_DIGITS - 1;
    /// The biased exponent at which the significand counts in ones.
    const UNIT_EXPONENT: i32 = 1_075;

    let bits = magnitude.to_bits();
    let significand = (bits & ((1 << FRACTION_BITS) - 1)) | (1 << FRACTION_BITS);
    let zeros = significand.trailing_zeros();
    // An odd number over 2^places is that number times 5^places over 10^places.
    let places = UNIT_EXPONENT - (bits >> FRACTION_BITS) as i32 - zeros as i32;
    (1..=25).contains(&places)
        && (significand >> zeros)
            .checked_mul(5_u64.pow(places as u32))
            .is_some_and(|digits| (10_u64.pow(16)..10_u64.pow(18)).contains(&digits))
}
