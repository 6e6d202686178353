//! The state of `approx_percentile`: the count of each value, rounded to a few significant digits.
//!
//! Counts only add up, so the state does not depend on the order or the grouping of rows. A value is
//! rounded as it is written in decimal, with halves away from zero. Only IEEE 754 arithmetic is
//! used, and no logarithm, so all platforms agree.
//!
//! The *key* of a rounded value numbers all such values in order, from 0 for zero.
//!
//! ```text
//! state  1, digits, and for each key in ascending order: its distance from the previous one, its count
//! ```
//!
//! The first distance is the key itself in zigzag encoding. All numbers are LEB128 varints.

use std::ops::{Range, RangeInclusive};

use crate::stored::InvalidState;

/// The numbers of significant digits that are supported.
pub const DIGITS: RangeInclusive<u8> = 2..=5;
/// The numbers of digits with which a view's state can be [too large](Histogram::is_too_large).
/// With fewer, all keys together take under 3 MiB.
pub const LIMITED_DIGITS: RangeInclusive<u8> = 4..=5;
/// Number of keys that the state of a view can always have.
const MAX_STORED_KEYS: usize = 500_000;
const FORMAT: u8 = 1;

/// The decimal exponent of the smallest positive float.
const MIN_EXPONENT: i32 = -324;
/// The exponents that stand for infinity and NaN, which SQL orders last.
const INFINITY_EXPONENT: i32 = 309;
const NAN_EXPONENT: i32 = 310;
/// The powers of ten that a float holds exactly.
const POWERS_OF_TEN: [f64; 23] = [
    1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16,
    1e17, 1e18, 1e19, 1e20, 1e21, 1e22,
];
/// The exponents of the values that are rounded with these powers. The others are printed.
const COMMON_EXPONENTS: RangeInclusive<i32> = -17..=17;
/// A scaled value this close to a half may be on the wrong side of it.
const TIE_MARGIN: f64 = 1e-6;

/// Number of consecutive keys that a large state counts in an array.
const WINDOW_KEYS: usize = 4096;
/// Number of entries from which a state gets that array before it is merged with another.
const MIN_MERGED_ENTRIES: usize = 256;
/// Number of entries that are sorted at once, at least.
const MIN_UNSORTED: usize = 64;

/// Returns the nearest float to `value` × 10^`exponent`, for an exponent from -22 to 22.
fn scale(value: f64, exponent: i32) -> f64 {
    let power = POWERS_OF_TEN[exponent.unsigned_abs() as usize];
    if exponent < 0 {
        value / power
    } else {
        value * power
    }
}

/// Converts between values and keys.
#[derive(Clone, Debug)]
pub struct Rounding {
    digits: u8,
    /// The magnitudes that have the exponent of the last value. Most values follow one like them.
    decade: Range<f64>,
    exponent: i32,
    /// The factor that moves their significant digits before the point.
    factor: f64,
    /// The key of such a value, minus those digits.
    offset: i32,
}

impl Rounding {
    /// Creates the conversion for a number of digits in [`DIGITS`].
    pub fn new(digits: u8) -> Rounding {
        assert!(DIGITS.contains(&digits), "unsupported number of digits");
        Rounding {
            digits,
            decade: 0.0..0.0,
            exponent: 0,
            factor: 0.0,
            offset: 0,
        }
    }

    /// Returns the key of `value`.
    #[inline]
    pub fn key(&mut self, value: f64) -> i32 {
        let magnitude = value.abs();
        let key = if self.decade.contains(&magnitude) || self.find_decade(magnitude) {
            self.offset + self.significand(magnitude)
        } else {
            self.uncommon_key(magnitude)
        };
        if value < 0.0 { -key } else { key }
    }

    /// Returns the rounded digits of a magnitude in the decade.
    #[inline]
    fn significand(&self, magnitude: f64) -> i32 {
        let scaled = magnitude * self.factor + 0.5 + TIE_MARGIN;
        let rounded = scaled as i32;
        if scaled - f64::from(rounded) > 2.0 * TIE_MARGIN {
            return rounded;
        }
        let half = scale(
            f64::from(rounded) - 0.5,
            self.exponent + 1 - i32::from(self.digits),
        );
        rounded - i32::from(magnitude < half)
    }

    /// Moves to the decade of `magnitude`. Returns `false` if it is not a common one.
    fn find_decade(&mut self, magnitude: f64) -> bool {
        // The logarithm of 2 is about 1233 / 4096, so the estimate is off by at most one.
        let binary_exponent = (magnitude.to_bits() >> 52) as i32 - 1023;
        let estimate = (binary_exponent * 1233) >> 12;
        if !COMMON_EXPONENTS.contains(&estimate) {
            return false;
        }

        self.exponent = estimate + i32::from(magnitude >= scale(1.0, estimate + 1))
            - i32::from(magnitude < scale(1.0, estimate));
        self.decade = scale(1.0, self.exponent)..scale(1.0, self.exponent + 1);
        self.factor = scale(1.0, i32::from(self.digits) - 1 - self.exponent);
        self.offset = self.offset_of(self.exponent);
        true
    }

    fn uncommon_key(&self, magnitude: f64) -> i32 {
        if magnitude == 0.0 {
            return 0;
        }
        if !magnitude.is_finite() {
            let exponent = if magnitude.is_nan() {
                NAN_EXPONENT
            } else {
                INFINITY_EXPONENT
            };
            return self.offset_of(exponent) + self.smallest_significand();
        }

        let text = format!("{magnitude:e}");
        let (digits, exponent) = text.split_once('e').expect("the format has an exponent");
        let digits = digits
            .bytes()
            .filter(u8::is_ascii_digit)
            .map(|digit| digit - b'0');
        let digits = digits
            .chain(std::iter::repeat(0))
            .take(usize::from(self.digits) + 1);
        let with_next_digit = digits.fold(0, |number, digit| number * 10 + i32::from(digit));
        self.offset_of(exponent.parse().expect("it is a number")) + (with_next_digit + 5) / 10
    }

    fn smallest_significand(&self) -> i32 {
        10i32.pow(u32::from(self.digits) - 1)
    }

    fn offset_of(&self, exponent: i32) -> i32 {
        let smallest = self.smallest_significand();
        (exponent - MIN_EXPONENT) * 9 * smallest - smallest + 1
    }

    /// Returns the rounded value that `key` stands for.
    pub fn value(&self, key: i32) -> f64 {
        let Some(index) = key.unsigned_abs().checked_sub(1) else {
            return 0.0;
        };
        let smallest = self.smallest_significand();
        let exponent = index as i32 / (9 * smallest) + MIN_EXPONENT;
        let significand = index as i32 % (9 * smallest) + smallest;

        let power = exponent + 1 - i32::from(self.digits);
        let magnitude = match exponent {
            INFINITY_EXPONENT => f64::INFINITY,
            NAN_EXPONENT.. => return f64::NAN,
            _ if COMMON_EXPONENTS.contains(&exponent) => scale(f64::from(significand), power),
            _ => {
                let parsed = format!("{significand}e{power}").parse::<f64>();
                parsed.expect("it is a number").min(f64::MAX)
            }
        };
        magnitude.copysign(f64::from(key))
    }
}

/// The count of each key.
#[derive(Clone, Debug, Default)]
pub struct Histogram {
    /// Keys outside of the window with their counts. Only the first `sorted` are sorted and distinct.
    entries: Vec<(i32, u64)>,
    sorted: usize,
    /// Number of entries that have been added. A state gets a window once that pays for it.
    additions: usize,
    /// The counts of the keys from `window_start` on.
    window: Vec<u64>,
    window_start: i32,
}

impl Histogram {
    /// Adds `count` occurrences of `key`.
    #[inline]
    pub fn add(&mut self, key: i32, count: u64) {
        match self
            .window
            .get_mut(key.wrapping_sub(self.window_start) as u32 as usize)
        {
            Some(total) => *total = total.wrapping_add(count),
            None => self.add_entry(key, count),
        }
    }

    fn add_entry(&mut self, key: i32, count: u64) {
        self.additions += 1;
        match self.entries.last_mut() {
            Some((last, total)) if *last == key => *total = total.wrapping_add(count),
            _ => self.entries.push((key, count)),
        }

        if self.additions == WINDOW_KEYS / 2 && self.window.is_empty() {
            self.open_window();
        } else if self.entries.len() >= 2 * self.sorted + MIN_UNSORTED {
            self.sort();
        }
    }

    /// Places the window around the middle key. There must be an entry.
    fn open_window(&mut self) {
        self.sort();
        let middle = self.entries[self.entries.len() / 2].0;
        self.window_start = middle.saturating_sub(WINDOW_KEYS as i32 / 2);
        self.window = vec![0; WINDOW_KEYS];
    }

    fn sort(&mut self) {
        sort_and_combine(&mut self.entries);
        self.sorted = self.entries.len();
    }

    /// Returns the keys in ascending order, with their counts.
    fn counts(&self) -> Vec<(i32, u64)> {
        let window = (self.window_start..).zip(self.window.iter().copied());
        let mut counts = self.entries.clone();
        counts.extend(window.filter(|(_, count)| *count > 0));
        sort_and_combine(&mut counts);
        counts
    }

    /// Returns whether a view must not store this state. That depends only on the order of the
    /// keys, and holds at the latest with twice the limit.
    pub fn is_too_large(&self, rounding: &Rounding) -> bool {
        self.sorted > MAX_STORED_KEYS && LIMITED_DIGITS.contains(&rounding.digits)
    }

    /// Returns the size of the allocations in bytes.
    pub fn heap_bytes(&self) -> usize {
        self.entries.capacity() * size_of::<(i32, u64)>() + size_of_val(&*self.window)
    }

    /// Returns the first key with at least `fraction` of all counts up to it, as `percentile_disc`
    /// does, or `None` if the state is empty.
    pub fn percentile(&self, fraction: f64) -> Option<i32> {
        let counts = self.counts();
        let total: u128 = counts.iter().map(|(_, count)| u128::from(*count)).sum();
        let rank = ((fraction * total as f64).ceil() as u128).min(total);
        let mut seen = 0;
        counts.into_iter().find_map(|(key, count)| {
            seen += u128::from(count);
            (seen >= rank).then_some(key)
        })
    }

    /// Returns the encoded state, or `None` if it is empty.
    pub fn encode(&self, rounding: &Rounding) -> Option<Vec<u8>> {
        let mut bytes = vec![FORMAT, rounding.digits];
        let mut previous = None;
        for (key, count) in self.counts() {
            let zigzag = ((key << 1) ^ (key >> 31)) as u32;
            let distance = previous.map_or(zigzag, |previous| key.abs_diff(previous));
            write_varint(&mut bytes, distance.into());
            write_varint(&mut bytes, count);
            previous = Some(key);
        }
        previous.map(|_| bytes)
    }

    /// Adds an encoded state.
    ///
    /// # Errors
    ///
    /// Fails if it is invalid, or has other digits than `rounding`.
    pub fn merge(&mut self, encoded: &[u8], rounding: &Rounding) -> Result<(), InvalidState> {
        const INVALID: InvalidState = InvalidState("state of approx_percentile");
        let mut rest = encoded
            .strip_prefix(&[FORMAT, rounding.digits])
            .ok_or(INVALID)?;
        let max_key = i64::from(rounding.offset_of(NAN_EXPONENT + 1));
        if self.window.is_empty() && self.entries.len() >= MIN_MERGED_ENTRIES {
            self.open_window();
        }

        let mut previous = None;
        while !rest.is_empty() {
            let distance = read_varint(&mut rest).and_then(|number| u32::try_from(number).ok());
            let distance = i64::from(distance.ok_or(INVALID)?);
            let key = previous.map_or((distance >> 1) ^ -(distance & 1), |key| key + distance);
            if key.abs() > max_key {
                return Err(INVALID);
            }
            self.add(key as i32, read_varint(&mut rest).ok_or(INVALID)?);
            previous = Some(key);
        }
        Ok(())
    }
}

fn sort_and_combine(counts: &mut Vec<(i32, u64)>) {
    // The stable sort only has to merge the runs that are already sorted.
    counts.sort_by_key(|(key, _)| *key);
    counts.dedup_by(|(key, count), (kept, total)| {
        if key == kept {
            *total = total.wrapping_add(*count);
        }
        key == kept
    });
}

fn write_varint(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

#[inline]
fn read_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}
