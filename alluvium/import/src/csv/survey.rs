//! Infers the type and the decimal separator of a column from its values.

use ingest::mapping::TextKind;
use model::ColumnType;

use super::numbers::{Form, Number, is_absent};
use crate::item::Decimal;

/// The kinds of values that have been seen in one column.
#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) numbers: u64,
    /// Number of values that are neither numbers nor placeholders.
    pub(super) words: u64,
    pub(super) first_word: String,
    pub(super) has_placeholder: bool,
    /// Whether a number is in quotes, and `--quoted-numbers text` is given.
    pub(super) is_quoted_text: bool,
    /// The unit of the first number that has one.
    pub(super) unit: String,
    /// The first number that is valid only with a decimal point.
    pub(super) with_point: Option<String>,
    /// The first number that is valid only with a decimal comma.
    pub(super) with_comma: Option<String>,
    /// The first number like `1.234`.
    pub(super) ambiguous_point: Option<String>,
    /// The first number like `1,234`.
    pub(super) ambiguous_comma: Option<String>,
    /// The first integer that a float would round.
    pub(super) large_integer: Option<String>,
    /// Whether a number is like `26011E34`.
    pub(super) has_code: bool,

    booleans: u64,
    has_several_words: bool,
    has_fraction: bool,
    has_negative: bool,
    has_identifier: bool,
    exceeds_signed: bool,
}

impl Survey {
    /// Adds a value without its padding. Returns it if it is a number.
    #[inline]
    pub(super) fn add<'a>(&mut self, text: &'a str) -> Option<Number<'a>> {
        let number = Number::parse(text);
        match &number {
            Some(number) => self.add_number(text, number),
            None if !is_boolean(text) && is_absent(text) => {
                self.has_placeholder |= !text.is_empty()
            }
            None => self.add_word(text),
        }
        number
    }

    /// Returns the type of a new column, or `None` if it has no values yet. The type of numbers is
    /// the narrowest that holds them without loss.
    pub(super) fn column_type(&self, decimal: Decimal) -> Option<ColumnType> {
        // A single word among numbers, however frequent, is a status such as `error`.
        let is_numeric = self.numbers > self.words || (self.numbers > 1 && !self.has_several_words);
        let has_fraction = self.has_fraction
            || self.has_code
            || match decimal {
                Decimal::Point => self.ambiguous_point.is_some(),
                Decimal::Comma => self.ambiguous_comma.is_some(),
            };

        Some(match (self.numbers, self.words) {
            (0, 0) => return None,
            (0, words) if words == self.booleans => ColumnType::Bool,
            _ if !is_numeric || self.has_identifiers() => ColumnType::Str,
            _ if has_fraction || (self.exceeds_signed && self.has_negative) => ColumnType::F64,
            _ if self.exceeds_signed => ColumnType::U64,
            _ => ColumnType::I64,
        })
    }

    /// Returns whether the numbers are quoted text, or digits that no number reproduces, such as `007`.
    pub(super) fn has_identifiers(&self) -> bool {
        let is_integer = !self.has_fraction && !self.has_negative && self.ambiguous().is_none();
        self.is_quoted_text || ((self.has_identifier || self.has_code) && is_integer)
    }

    /// Returns a number whose value depends on the decimal separator.
    pub(super) fn ambiguous(&self) -> Option<&str> {
        self.ambiguous_comma
            .as_ref()
            .or(self.ambiguous_point.as_ref())
            .map(String::as_str)
    }

    #[inline]
    fn add_number(&mut self, text: &str, number: &Number<'_>) {
        self.numbers += 1;
        self.has_negative |= number.is_negative;
        self.has_code |= number.is_code();
        self.has_fraction |= !number.is_code()
            && number.has_fraction(Decimal::Point)
            && number.has_fraction(Decimal::Comma);
        if self.large_integer.is_none()
            && number.is_rounded_by_float(Decimal::Point)
            && number.form == Form::Neutral
        {
            self.large_integer = Some(format!("{text:.64}"));
        }
        if self.unit.is_empty() {
            self.unit.push_str(number.unit);
        }

        let example = match number.form {
            Form::Only(Decimal::Point) => &mut self.with_point,
            Form::Only(Decimal::Comma) => &mut self.with_comma,
            Form::Either(Decimal::Point) => &mut self.ambiguous_point,
            Form::Either(Decimal::Comma) => &mut self.ambiguous_comma,
            Form::Neutral => return self.add_integer(text, number.digits),
        };
        example.get_or_insert_with(|| format!("{text:.64}"));
    }

    #[inline]
    fn add_integer(&mut self, text: &str, digits: &str) {
        let kind = match TextKind::of(text) {
            // It has a unit or thousands separators.
            TextKind::Word => {
                let sign = text.chars().take(1).filter(|c| matches!(c, '+' | '-'));
                let digits = digits.chars().filter(char::is_ascii_digit);
                TextKind::of(&sign.chain(digits).collect::<String>())
            }
            kind => kind,
        };
        self.has_identifier |= kind == TextKind::Identifier;
        if digits.len() > 18 {
            self.exceeds_signed |= text.parse::<i64>().is_err();
        }
    }

    fn add_word(&mut self, text: &str) {
        if self.words == 0 {
            self.first_word = text.to_owned();
        }
        self.words += 1;
        self.booleans += u64::from(is_boolean(text));
        self.has_several_words |= text != self.first_word;
    }
}

/// Parses a value of a boolean column. The spellings are those of PostgreSQL.
pub(super) fn parse_bool(text: &str) -> Option<bool> {
    if is_one_of(text, &["true", "t", "yes", "y", "on", "1"]) {
        Some(true)
    } else {
        is_one_of(text, &["false", "f", "no", "n", "off", "0"]).then_some(false)
    }
}

/// Returns whether `text` has a spelling from which a boolean column is inferred.
#[inline]
fn is_boolean(text: &str) -> bool {
    text.eq_ignore_ascii_case("true") || text.eq_ignore_ascii_case("false")
}

#[inline(always)]
fn is_one_of(text: &str, words: &[&str]) -> bool {
    words.iter().any(|word| text.eq_ignore_ascii_case(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inferred_type_loses_no_value() {
        for (cells, expected) in [
            ("1,-2,0,", Some(ColumnType::I64)),
            ("1,18446744073709551615", Some(ColumnType::U64)),
            ("1,2.0,1e-7", Some(ColumnType::F64)),
            ("true,False", Some(ColumnType::Bool)),
            ("1,007", Some(ColumnType::Str)),
            ("007,008.5", Some(ColumnType::F64)),
            ("+4930", Some(ColumnType::Str)),
            ("+5,+12", Some(ColumnType::I64)),
            ("89490200001234567890", Some(ColumnType::Str)),
            ("1,true", Some(ColumnType::Str)),
            ("20.5,N/A,null,-,--", Some(ColumnType::F64)),
            ("1,2,warm", Some(ColumnType::I64)),
            ("err,err,err,1,2", Some(ColumnType::I64)),
            ("NA,NA", None),
        ] {
            let mut survey = Survey::default();
            for cell in cells.split(',') {
                survey.add(cell);
            }
            assert_eq!(survey.column_type(Decimal::Point), expected, "{cells}");
        }
    }
}
