//! Decides the types and the decimal separators of the fields of plain CSV.
//!
//! A field has the type of the server's column. A new field gets its type once it has a value. The
//! decimal separator is decided before the first number whose value depends on it.

use ingest::mapping::QuotedNumbers;
use model::ColumnType;
use model::text::quote_identifier;

use super::convert::{Column, Role};
use super::numbers::{Number, is_respelled};
use super::records::{Cell, trimmed};
use super::survey::Survey;
use crate::error::{Error, Result};
use crate::item::{Decimal, ReadContext};

/// Number of numbers from which a new text column, whose values are mostly numbers by then, stops
/// the import.
const MAX_NUMBERS_AS_TEXT: u64 = 100;

/// The evidence about the fields of one file, by the index of their columns.
pub(super) struct Fields {
    fields: Vec<Field>,
    /// The value of `--decimal`.
    requested: Option<Decimal>,
    /// Whether a number in quotes makes a new column text.
    keeps_quoted_text: bool,
    /// Whether `1.234` is a fraction unless the file shows otherwise.
    pub(super) assumes_point: bool,
}

struct Field {
    survey: Survey,
    is_new: bool,
    /// Whether it is a new attribute, whose digits may be a version or a code as well as a quantity.
    must_round_trip: bool,
    /// The first value of such a field that a number does not reproduce.
    respelled: Option<String>,
    /// The separator with which an ambiguous number has been read.
    applied: Option<Decimal>,
}

impl Fields {
    pub(super) fn new(columns: &[Column], context: &ReadContext) -> Fields {
        let fields = columns.iter().map(|column| {
            let is_new = column.role == Role::Field(None);
            Field {
                survey: Survey::default(),
                is_new,
                must_round_trip: is_new && context.existing.is_attribute_table,
                respelled: None,
                applied: None,
            }
        });
        Fields {
            fields: fields.collect(),
            requested: context.options.decimal,
            keeps_quoted_text: context.options.mapping.quoted_numbers == Some(QuotedNumbers::Text),
            assumes_point: false,
        }
    }

    pub(super) fn survey(&self, index: usize) -> &Survey {
        &self.fields[index].survey
    }

    #[inline]
    pub(super) fn observe(&mut self, columns: &[Column], row: &[Cell<'_>], is_quoted: &[bool]) {
        for (index, (field, column)) in self.fields.iter_mut().zip(columns).enumerate() {
            if matches!(column.role, Role::Field(_)) {
                let text = trimmed(row, index);
                field.observe(text);
                field.survey.is_quoted_text |= self.keeps_quoted_text
                    && is_quoted.get(index) == Some(&true)
                    && Number::parse(text).is_some();
            }
        }
    }

    /// Returns whether the file adds a column to an attribute table.
    pub(super) fn has_new_attribute(&self, columns: &[Column]) -> bool {
        let mut fields = self.fields.iter().zip(columns);
        fields.any(|(field, column)| field.must_round_trip && column.role != Role::Tag)
    }

    /// Returns whether a column has a number that only later rows can decide.
    pub(super) fn is_ambiguous(&self, columns: &[Column]) -> bool {
        let shown = self.shown_by_file(columns);
        let mut numeric = self.numeric(columns);
        self.requested.is_none()
            && numeric
                .any(|field| field.shown().is_empty() && self.fallback(field, &shown).is_none())
    }

    /// Sets the types, separators and units of `columns` for the rows that have been observed.
    pub(super) fn decide(&mut self, columns: &mut [Column], context: &ReadContext) -> Result<()> {
        let shown = self.shown_by_file(columns);
        for (index, column) in columns.iter_mut().enumerate() {
            let Role::Field(known_type) = column.role else {
                continue;
            };

            let field = &self.fields[index];
            let mut decimal = Decimal::Point;
            if field.is_numeric(column) {
                decimal = self.decimal(field, &shown, &column.name)?;
                if decimal == Decimal::Point {
                    field.check_round_trip(&column.name, context)?;
                }
                column.decimal = Some(decimal);
                if column.unit != field.survey.unit {
                    column.unit.clone_from(&field.survey.unit);
                    let Column { name, unit, .. } = column;
                    context.note(format!("'{name}' is stored without its unit, {unit}"))?;
                }
            }

            match known_type {
                None => column.role = Role::Field(field.survey.column_type(decimal)),
                Some(ColumnType::Str) if field.is_new => field.check_is_text(&column.name)?,
                Some(_) => {}
            }
            if field.survey.ambiguous().is_some() {
                self.fields[index].applied = column.decimal;
            }
        }
        Ok(())
    }

    /// Emits a note about each new text field that has numbers, and each numeric field that has
    /// rejected words.
    pub(super) fn note_mixed_columns(
        &self,
        columns: &[Column],
        context: &ReadContext,
    ) -> Result<()> {
        for (field, column) in self.fields.iter().zip(columns) {
            let survey = &field.survey;
            let name = &column.name;
            if field.is_numeric(column) && survey.words > 0 && column.words.is_none() {
                context.note(format!(
                    "to store the words of '{name}' too, add the TEXT column '{name}_string' to the \
                     table and import the file again"
                ))?;
            }
            if field.is_new
                && column.role == Role::Field(Some(ColumnType::Str))
                && survey.numbers > 0
                && !survey.is_quoted_text
            {
                let reason = if survey.has_identifiers() {
                    "its digits look like identifiers, such as 007"
                } else {
                    "only some of its values are numbers"
                };
                context.note(format!(
                    "'{}' is text, because {reason}; to store numbers, create the table first",
                    column.name
                ))?;
            }
        }
        Ok(())
    }

    fn numeric<'a>(&'a self, columns: &'a [Column]) -> impl Iterator<Item = &'a Field> {
        let fields = self.fields.iter().zip(columns);
        fields.filter_map(|(field, column)| field.is_numeric(column).then_some(field))
    }

    /// Returns the separators that any numeric column shows.
    fn shown_by_file(&self, columns: &[Column]) -> Vec<Decimal> {
        let mut shown = vec![Decimal::Point, Decimal::Comma];
        shown.retain(|decimal| self.numeric(columns).any(|f| f.shown().contains(decimal)));
        shown
    }

    /// Returns the separator of a column that does not show one itself.
    fn fallback(&self, field: &Field, shown_by_file: &[Decimal]) -> Option<Decimal> {
        let survey = &field.survey;
        let is_usually_point = self.assumes_point && survey.ambiguous_comma.is_none();
        field.applied.or(self.requested).or(match shown_by_file {
            _ if survey.ambiguous().is_none() => Some(Decimal::Point),
            [] if is_usually_point => Some(Decimal::Point),
            [Decimal::Comma] if is_usually_point => None,
            [only] => Some(*only),
            _ => None,
        })
    }

    fn decimal(&self, field: &Field, shown_by_file: &[Decimal], name: &str) -> Result<Decimal> {
        let survey = &field.survey;
        let decimal = match field.shown()[..] {
            [] => self.fallback(field, shown_by_file),
            [shown] if field.applied.is_none_or(|applied| applied == shown) => Some(shown),
            _ => self.requested,
        };

        decimal.ok_or_else(|| {
            let examples = [survey.with_point.as_deref(), survey.with_comma.as_deref()]
                .into_iter()
                .chain([survey.ambiguous()])
                .flatten();
            Error::refused(format!(
                "ambiguous number '{}' in column '{name}': specify its decimal separator with \
                 --decimal point or --decimal comma",
                examples.take(2).collect::<Vec<_>>().join("' beside '")
            ))
        })
    }
}

impl Field {
    #[inline]
    fn observe(&mut self, text: &str) {
        self.survey.add(text);
        if self.must_round_trip && self.respelled.is_none() && is_respelled(text) {
            self.respelled = Some(format!("{text:.64}"));
        }
    }

    fn is_numeric(&self, column: &Column) -> bool {
        let Role::Field(known_type) = column.role else {
            return false;
        };
        let field = known_type.or_else(|| self.survey.column_type(Decimal::Point));
        field.is_some_and(|field| field == ColumnType::F64 || field.is_integer())
    }

    /// Returns the separators that the numbers of this column show.
    fn shown(&self) -> Vec<Decimal> {
        let point = self.survey.with_point.as_ref().map(|_| Decimal::Point);
        let comma = self.survey.with_comma.as_ref().map(|_| Decimal::Comma);
        point.into_iter().chain(comma).collect()
    }

    /// Fails if storing a new attribute as numbers would change the text of a value.
    fn check_round_trip(&self, name: &str, context: &ReadContext) -> Result<()> {
        let Some(text) = &self.respelled else {
            return Ok(());
        };
        let table = context.options.table.as_deref().unwrap_or_default();
        Err(Error::refused(format!(
            "ambiguous type of the new column '{name}': a number would not keep '{text}' as it is \
             written. Declare it with ALTER TABLE {} ADD COLUMN {} TEXT, or DOUBLE for a quantity",
            quote_identifier(table),
            quote_identifier(name)
        )))
    }

    /// Fails if a column that started as text has turned out to be numeric.
    fn check_is_text(&self, name: &str) -> Result<()> {
        let survey = &self.survey;
        if survey.numbers > survey.words.max(MAX_NUMBERS_AS_TEXT) && !survey.has_identifiers() {
            return Err(Error::refused(format!(
                "column '{name}' starts with text, but most of its values are numbers: create a \
                 table in which it has the right type, and name that with --table"
            )));
        }
        Ok(())
    }
}
