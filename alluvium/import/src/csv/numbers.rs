//! Numbers as exports write them: with a decimal comma, thousands separators or a unit.

use ingest::mapping::TextKind;
use model::text::short_word;

use crate::item::Decimal;
use crate::types::{MAX_FLOAT_DIGITS, is_rounded_by_float};

/// The units that may follow a number, alone or as a quotient such as `km/h`.
const UNITS: &str = "% ° °C °F ℃ ℉ C F K W kW MW Wh kWh KWh kwh MWh VA kVA var kvar kvarh V mV A \
    mA Ah mAh Hz Pa hPa kPa bar mbar mb psi inHg mmHg mm cm m km in ft mi m² m2 m³ m3 l L ml dL gal \
    mg µg μg g kg lb lbs mmol ms s min h hr mph kph kn ppm ppb lx lux dB dBm bpm rpm cal kcal kJ MJ \
    GJ therms $ € £ EUR USD GBP CHF kr ct";

/// The other spellings of units, each with the one that a column records.
const UNIT_SYNONYMS: [(&str, &str); 17] = [
    ("C", "°C"),
    ("℃", "°C"),
    ("F", "°F"),
    ("℉", "°F"),
    ("KWh", "kWh"),
    ("kwh", "kWh"),
    ("mb", "mbar"),
    ("m2", "m²"),
    ("m3", "m³"),
    ("l", "L"),
    ("μg", "µg"),
    ("lbs", "lb"),
    ("hr", "h"),
    ("kph", "km/h"),
    ("lux", "lx"),
    ("EUR", "€"),
    ("GBP", "£"),
];
/// Maximum length of a unit in bytes.
const MAX_UNIT_BYTES: usize = 32;

/// The characters that separate thousands whatever the decimal separator is.
const GROUP_SEPARATORS: [char; 5] = [' ', '\u{a0}', '\u{202f}', '\'', '’'];

/// The evidence that a number gives about its decimal separator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// It has neither a point nor a comma.
    Neutral,
    /// It is valid only with this decimal separator.
    Only(Decimal),
    /// It is like `1,234`: a fraction with this decimal separator, and an integer with the other.
    Either(Decimal),
}

/// The parts of a number.
#[derive(Debug)]
pub(crate) struct Number<'a> {
    pub(super) is_negative: bool,
    /// The digits and their separators.
    pub(super) digits: &'a str,
    /// The exponent with its letter, or nothing.
    pub(super) exponent: &'a str,
    pub(super) unit: &'a str,
    pub(super) form: Form,
    /// Whether `digits` has thousands separators in any reading.
    is_grouped: bool,
}

impl Decimal {
    pub(super) fn separator(self) -> char {
        match self {
            Decimal::Point => '.',
            Decimal::Comma => ',',
        }
    }

    fn other(self) -> Decimal {
        match self {
            Decimal::Point => Decimal::Comma,
            Decimal::Comma => Decimal::Point,
        }
    }
}

impl<'a> Number<'a> {
    /// Parses `text`, which must have no padding.
    #[inline]
    pub(crate) fn parse(text: &'a str) -> Option<Number<'a>> {
        Number::parse_plain(text).or_else(|| Number::parse_decorated(text))
    }

    /// Returns whether the number is written as a float, if its decimal separator is `decimal`.
    #[inline]
    pub(super) fn has_fraction(&self, decimal: Decimal) -> bool {
        let has_separator = match self.form {
            Form::Neutral => false,
            Form::Either(own) => own == decimal,
            Form::Only(own) => !self.is_grouped || self.digits.contains(own.separator()),
        };
        has_separator || !self.exponent.is_empty()
    }

    /// Returns whether it looks more like a hexadecimal code than a float, as `26011E34` does.
    #[inline]
    pub(super) fn is_code(&self) -> bool {
        matches!(self.exponent.as_bytes(), [_, b'0'..=b'9', ..])
            && self.form == Form::Neutral
            && self.digits.len() > 1
    }

    /// Returns whether it is written as an integer, which a float would round.
    #[inline]
    pub(super) fn is_rounded_by_float(&self, decimal: Decimal) -> bool {
        self.digits.len() > MAX_FLOAT_DIGITS
            && !self.has_fraction(decimal)
            && is_rounded_by_float(&self.digits.replace(|c: char| !c.is_ascii_digit(), ""))
    }

    /// Appends the number as a plain literal, without the zeros that do not change its value.
    /// Returns `false` if it cannot have the decimal separator `decimal`.
    #[inline]
    pub(super) fn push(&self, out: &mut String, decimal: Decimal) -> bool {
        if self.form == Form::Only(decimal.other()) {
            return false;
        }

        let point = self
            .digits
            .bytes()
            .position(|byte| char::from(byte) == decimal.separator());
        let (whole, fraction) = self.digits.split_at(point.unwrap_or(self.digits.len()));
        let whole = whole.trim_start_matches('0');
        let fraction = fraction.get(1..).unwrap_or_default().trim_end_matches('0');

        if self.is_negative {
            out.push('-');
        }
        if whole.is_empty() {
            out.push('0');
        } else if self.is_grouped || self.form == Form::Either(decimal.other()) {
            out.extend(whole.chars().filter(char::is_ascii_digit));
        } else {
            out.push_str(whole);
        }
        if !fraction.is_empty() {
            out.push('.');
            out.push_str(fraction);
        }
        out.push_str(self.exponent);
        true
    }

    /// Parses the common case: an optional minus sign, and digits with at most one separator.
    #[inline]
    fn parse_plain(text: &'a str) -> Option<Number<'a>> {
        let digits = text.strip_prefix('-').unwrap_or(text);
        let whole = digits.bytes().take_while(u8::is_ascii_digit).count();
        let form = match digits.as_bytes().split_at(whole) {
            ([], []) | ([], [_]) => return None,
            (_, []) => Form::Neutral,
            (whole, [separator @ (b'.' | b','), fraction @ ..])
                if fraction.iter().all(u8::is_ascii_digit) =>
            {
                let is_point = *separator == b'.';
                let decimal = if is_point {
                    Decimal::Point
                } else {
                    Decimal::Comma
                };
                if is_first_group(whole) && fraction.len() == 3 {
                    Form::Either(decimal)
                } else {
                    Form::Only(decimal)
                }
            }
            _ => return None,
        };
        Some(Number {
            is_negative: digits.len() < text.len(),
            digits,
            exponent: "",
            unit: "",
            form,
            is_grouped: false,
        })
    }

    fn parse_decorated(text: &'a str) -> Option<Number<'a>> {
        if text.as_bytes().first().is_none_or(u8::is_ascii_alphabetic) {
            return None;
        }

        let is_prefix = |c: char| matches!(c, '-' | '−' | '+' | '$' | '€' | '£' | ' ');
        let rest = text.trim_start_matches(is_prefix);
        let prefix = &text[..text.len() - rest.len()];
        let currency = prefix.trim_matches(['-', '−', '+', ' ']);
        let signs = prefix.matches(['-', '−', '+']).count();

        let is_in_digits = |c| matches!(c, '0'..='9' | '.' | ',') || GROUP_SEPARATORS.contains(&c);
        let length = rest.find(|c| !is_in_digits(c)).unwrap_or(rest.len());
        let digits = rest[..length].trim_end();
        let (exponent, suffix) = split_exponent(&rest[digits.len()..]);

        let mut number = Number::parse_plain(digits).or_else(|| Number::parse_grouped(digits))?;
        number.is_negative = prefix.contains(['-', '−']);
        number.exponent = exponent;
        number.unit = if currency.is_empty() {
            suffix.trim_start()
        } else {
            currency
        };
        if let (Form::Either(decimal), false) = (number.form, exponent.is_empty()) {
            number.form = Form::Only(decimal);
        }

        // `12A` and `5m` are names more often than quantities.
        let is_name = number.form == Form::Neutral
            && matches!(suffix.as_bytes(), [letter] if !b"%VW$".contains(letter));
        let has_valid_unit = number.unit.is_empty() || is_unit(number.unit);
        let is_valid = signs <= 1 && (currency.is_empty() || suffix.is_empty());
        (is_valid && has_valid_unit && !is_name).then_some(number)
    }

    fn parse_grouped(digits: &'a str) -> Option<Number<'a>> {
        let is_valid = |decimal: Decimal| {
            let (whole, fraction) = digits
                .split_once(decimal.separator())
                .unwrap_or((digits, ""));
            let Some(separator) = whole.chars().find(|c| !c.is_ascii_digit()) else {
                return false;
            };
            let mut groups = whole.split(separator).map(str::as_bytes);
            groups.next().is_some_and(is_first_group)
                && groups.all(|group| group.len() == 3 && group.iter().all(u8::is_ascii_digit))
                && fraction.bytes().all(|byte| byte.is_ascii_digit())
        };

        let form = match (is_valid(Decimal::Point), is_valid(Decimal::Comma)) {
            _ if digits.parse::<std::net::Ipv4Addr>().is_ok() => return None,
            (true, true) => Form::Neutral,
            (true, false) => Form::Only(Decimal::Point),
            (false, true) => Form::Only(Decimal::Comma),
            (false, false) => return None,
        };
        Some(Number {
            is_negative: false,
            digits,
            exponent: "",
            unit: "",
            form,
            is_grouped: true,
        })
    }
}

/// Returns the literal that [`Number::push`] writes for `text` with a decimal point, if that is a part
/// of `text` and too short to be rounded. Also returns whether it has a fraction.
#[inline]
pub(super) fn find_literal(text: &str) -> Option<(&str, bool)> {
    const ONES: u128 = u128::from_le_bytes([1; 16]);

    let sign = usize::from(text.starts_with('-'));
    let digits = &text.as_bytes()[sign..];
    let has_usual_start = matches!(digits, [b'1'..=b'9', ..] | [b'0'] | [b'0', b'.', ..]);
    if !has_usual_start || digits.len() > MAX_FLOAT_DIGITS {
        return None;
    }

    // All bytes are tested at once, because the CPU would mispredict the end of a loop.
    let (head, tail) = digits.split_at(digits.len().min(8));
    let bytes = u128::from(short_word(head)?) | u128::from(short_word(tail).unwrap_or(0)) << 64;
    let values = bytes ^ (ONES * u128::from(b'0'));
    let high_bits = (ONES * 0x80) >> (8 * (16 - digits.len()));
    // The result has the high bit of each byte of `values` that exceeds `max`.
    let above = |max: u128| (((values & (ONES * 0x7f)) + ONES * (0x7f - max)) | values) & high_bits;

    let others = above(9);
    if others == 0 {
        return Some((text, false));
    }
    let point = others.trailing_zeros() as usize / 8;
    if !others.is_power_of_two() || digits[point] != b'.' {
        return None;
    }
    let last_nonzero = above(0).ilog2() as usize / 8;
    let has_fraction = last_nonzero > point;
    let end = sign + last_nonzero + usize::from(has_fraction);
    Some((&text[..end], has_fraction))
}

/// Returns whether `text`, which has no padding, stands for a missing number.
pub(super) fn is_absent(text: &str) -> bool {
    let without_unit = match text.split_once(char::is_whitespace) {
        Some((number, unit)) if is_unit(unit) => number,
        _ => text
            .strip_suffix('%')
            .filter(|number| !number.is_empty())
            .unwrap_or(text),
    };
    text == "\\N" || TextKind::of(without_unit) == TextKind::Placeholder
}

/// Returns whether `text` is a number too large for a float. SQLite writes infinity as `9.0e+999`.
pub(super) fn overflows(text: &str) -> bool {
    text.replace(',', ".").parse().is_ok_and(f64::is_infinite)
}

fn is_unit(text: &str) -> bool {
    let is_listed = |part: &str| UNITS.split(' ').any(|unit| unit == part);
    text.len() <= MAX_UNIT_BYTES && text.split('/').all(is_listed)
}

/// Returns the spelling of `unit` that a column records.
pub(super) fn standard_unit(unit: &str) -> String {
    let parts = unit.split('/').map(|part| {
        let synonym = UNIT_SYNONYMS.iter().find(|(other, _)| *other == part);
        synonym.map_or(part, |(_, standard)| standard)
    });
    parts.collect::<Vec<_>>().join("/")
}

/// Returns whether `text` is a plain number that reads back as another text, such as `1.10` or `1E3`.
pub(super) fn is_respelled(text: &str) -> bool {
    if let Ok(integer) = text.parse::<i128>() {
        return integer.to_string() != text;
    }
    let differs = |float: f64| float.to_string() != text && format!("{float:?}") != text;
    text.parse().is_ok_and(differs) && !is_absent(text)
}

#[inline]
fn is_first_group(digits: &[u8]) -> bool {
    matches!(digits, [b'1'..=b'9', rest @ ..] if rest.len() < 3)
}

/// Splits `text` after the exponent with which it starts, if there is one.
fn split_exponent(text: &str) -> (&str, &str) {
    let signed = text.strip_prefix(['e', 'E']).unwrap_or_default();
    let unsigned = signed.strip_prefix(['+', '-']).unwrap_or(signed);
    match unsigned.bytes().take_while(u8::is_ascii_digit).count() {
        digits @ 1..=3 => text.split_at(text.len() - unsigned.len() + digits),
        _ => ("", text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the literals for a decimal point and a decimal comma.
    fn literals(text: &str) -> [String; 2] {
        [Decimal::Point, Decimal::Comma].map(|decimal| {
            let mut literal = String::new();
            Number::parse(text).map(|number| number.push(&mut literal, decimal));
            literal
        })
    }

    #[test]
    fn found_literal_is_the_one_that_a_number_pushes() {
        let alphabet = ['0', '1', '.', ',', '-', 'e'];
        let mut found = 0;
        for code in 1..7_usize.pow(6) {
            let letter = |place: u32| alphabet.get(code / 7_usize.pow(place) % 7);
            let text: String = (0..6).filter_map(letter).collect();
            if let Some((literal, has_fraction)) = find_literal(&text) {
                assert_eq!(literal, literals(&text)[0], "{text}");
                assert_eq!(has_fraction, literal.contains('.'), "{text}");
                found += 1;
            }
        }
        assert!(found > 1_000);
    }

    #[test]
    fn literal_is_found_in_up_to_fifteen_bytes() {
        for (text, expected) in [
            ("-123456789012340", Some(("-123456789012340", false))),
            ("1234567.8900000", Some(("1234567.89", true))),
            ("12345678.000", Some(("12345678", false))),
            ("-0.0000000000009", Some(("-0.0000000000009", true))),
            ("1234567890123456", None),
            ("1.23456789.1", None),
            ("123456789:", None),
            ("12345678°", None),
        ] {
            assert_eq!(find_literal(text), expected, "{text}");
        }
    }

    #[test]
    fn number_has_a_value_for_each_separator_that_it_fits() {
        for (text, point, comma) in [
            ("-12", "-12", "-12"),
            ("9,50", "", "9.5"),
            (",5", "", "0.5"),
            ("0.234", "0.234", ""),
            ("1,230", "1230", "1.23"),
            ("1.000", "1", "1000"),
            ("1234,567", "", "1234.567"),
            ("1.234,5", "", "1234.5"),
            ("1,234,567", "1234567", ""),
            ("1\u{a0}234,5", "", "1234.5"),
            ("1'234", "1234", "1234"),
            ("1,234E-3", "", "1.234E-3"),
            ("−3,5 °C", "", "-3.5"),
            ("+0021.0km/h", "21", ""),
            ("-$0.15", "-0.15", ""),
            ("45%", "45", "45"),
        ] {
            assert_eq!(literals(text), [point, comma], "{text}");
        }

        for text in "1.2.3|192.168.178.101|12A|4G|3 errors|--5|.|1,23,4|1-2|e5|1 2".split('|') {
            assert!(Number::parse(text).is_none(), "{text}");
        }
    }
}
