//! Decides the types and the decimal separators of the fields of plain CSV.
//!
//! A field has the type of the server's column, or that of `--type`. Another gets its type once it
//! has a value, and stops the import if later rows contradict that. The decimal separator is decided
//! before the first number whose value depends on it.

use ingest::mapping::QuotedNumbers;
use ingest::rows::describe_unit_conflict;
use model::ColumnType;
use model::text::quote_identifier;

use super::convert::{Column, Role};
use super::numbers::{is_respelled, standard_unit};
use super::recent_numbers::RecentNumbers;
use super::records::{Cell, Record, trimmed};
use super::spellings::{Spellings, refuse_clashes};
use super::survey::Survey;
use crate::error::{Error, Result};
use crate::item::{Decimal, ReadContext};
use crate::types::{describe_rounding, is_number, is_same_family, type_flag};

/// Number of numbers from which a new text column, whose values are mostly numbers by then, stops
/// the import.
const MAX_NUMBERS_AS_TEXT: u64 = 100;
/// Number of rows whose values set the expectation for the later ones.
const FIRST_ROWS: u64 = 5_000;
/// Number of later words that only reject their rows, in a new column that started without any.
const MAX_STRAY_WORDS: u64 = 10;
/// Number of values from which the type of a mostly empty column is inferred without the later rows.
const MIN_SPARSE_VALUES: u64 = 100;

/// The evidence about the fields of one file, by the index of their columns.
pub(super) struct Fields {
    fields: Vec<Field>,
    /// The value of `--decimal`.
    requested: Option<Decimal>,
    /// Whether a number in quotes makes a new column text.
    keeps_quoted_text: bool,
    /// Whether `1.234` is a fraction unless the file shows otherwise.
    pub(super) assumes_point: bool,
    /// Number of observed rows, and the position of the last.
    rows: u64,
    position: u64,
}

/// The state of a new column after its first rows.
#[derive(Clone, Copy)]
struct FirstValues {
    kind: ColumnType,
    has_words: bool,
}

struct Field {
    survey: Survey,
    /// Whether its type is inferred.
    is_new: bool,
    first: Option<FirstValues>,
    spellings: Spellings,
    recent_numbers: RecentNumbers,
    /// Whether its spellings are compared, because this file or an earlier one adds it.
    compares_spellings: bool,
    /// Whether it is a new attribute, whose digits may be a version or a code as well as a quantity.
    must_round_trip: bool,
    /// The first value of such a field that a number does not reproduce.
    respelled: Option<String>,
    /// The separator with which an ambiguous number has been read.
    applied: Option<Decimal>,
}

impl Fields {
    /// Applies `--type` to `columns`, and starts their surveys.
    pub(super) fn new(columns: &mut [Column], context: &ReadContext) -> Result<Fields> {
        let names: Vec<&str> = columns.iter().map(|column| column.name.as_str()).collect();
        context.check_stated_types(&names)?;

        let count = columns.len();
        let shared = context.shared_spellings.as_deref();
        let fields = columns.iter_mut().map(|column| {
            if column.role == Role::Field(None) {
                let requested = context.stated_type(&column.name);
                column.role = Role::Field(requested);
                column.has_requested_type = requested.is_some();
            }

            let is_new = column.role == Role::Field(None);
            Field {
                survey: Survey::default(),
                is_new,
                first: None,
                spellings: Spellings::new(count),
                recent_numbers: RecentNumbers::new(count),
                compares_spellings: is_new || shared.is_some_and(|all| all.contains(&column.name)),
                must_round_trip: is_new && context.existing.is_attribute_table,
                respelled: None,
                applied: None,
            }
        });
        Ok(Fields {
            fields: fields.collect(),
            requested: context.options.decimal,
            keeps_quoted_text: context.options.mapping.quoted_numbers == Some(QuotedNumbers::Text),
            assumes_point: false,
            rows: 0,
            position: 0,
        })
    }

    pub(super) fn survey(&self, index: usize) -> &Survey {
        &self.fields[index].survey
    }

    /// Adds the cells `row` of `record`, unless that has been observed.
    #[inline]
    pub(super) fn observe(&mut self, columns: &[Column], row: &[Cell<'_>], record: &Record<'_>) {
        if record.position <= self.position {
            return;
        }
        self.position = record.position;

        for (index, (field, column)) in self.fields.iter_mut().zip(columns).enumerate() {
            if matches!(column.role, Role::Field(_)) {
                let is_quoted = record.is_quoted.get(index) == Some(&true);
                field.observe(trimmed(row, index), self.keeps_quoted_text && is_quoted);
            }
        }

        self.rows += 1;
        if self.rows.is_multiple_of(FIRST_ROWS) {
            self.fields
                .iter_mut()
                .for_each(Field::remember_first_values);
        }
    }

    /// Returns whether a new column is about to get a type other than text from a few values among
    /// many empty cells.
    pub(super) fn has_sparse_column(&self, columns: &[Column]) -> bool {
        self.fields.iter().zip(columns).any(|(field, column)| {
            let survey = &field.survey;
            let values = survey.numbers + survey.words;
            column.role == Role::Field(None)
                && values < MIN_SPARSE_VALUES.min(self.rows / 10)
                && survey
                    .column_type(Decimal::Point)
                    .is_some_and(|kind| kind != ColumnType::Str)
        })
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
        let mut clashes = Vec::new();
        for (index, column) in columns.iter_mut().enumerate() {
            let Role::Field(known_type) = column.role else {
                continue;
            };

            self.fields[index].remember_first_values();
            let field = &self.fields[index];
            if column.words.is_none() {
                field.check_later_values(&column.name)?;
            }

            let mut decimal = Decimal::Point;
            if field.is_numeric(column) {
                decimal = self.decimal(field, &shown, &column.name)?;
                if decimal == Decimal::Point {
                    field.check_round_trip(&column.name, context)?;
                }
                if field.compares_spellings
                    && let Some(shared) = &context.shared_spellings
                {
                    shared.add(&column.name, self.fields.len(), &field.spellings, decimal);
                }
                if let Some(pair) = field.spellings.clash(decimal) {
                    clashes.push((column.name.clone(), pair.clone()));
                }
                if field.is_new
                    && let Some(text) = &field.survey.large_integer
                    && field.survey.column_type(decimal) == Some(ColumnType::F64)
                {
                    return Err(Error::refused(describe_rounding(&column.name, text)));
                }
                column.decimal = Some(decimal);
                field.apply_unit(column, context)?;
            } else if field.survey.has_code && field.survey.words == 0 {
                field.check_round_trip(&column.name, context)?;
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
        refuse_clashes(&clashes)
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
            {
                let reason = if survey.is_quoted_text {
                    "the file has its numbers as text"
                } else if survey.has_identifiers() {
                    "its digits look like identifiers, such as 007"
                } else {
                    "only some of its values are numbers"
                };
                context.note(format!(
                    "'{name}' is text, because {reason}; a new column of numbers needs {}",
                    type_flag(name, ColumnType::F64)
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
    fn observe(&mut self, text: &str, is_quoted_text: bool) {
        // Only the count distinguishes a repeated number from the first.
        let key = RecentNumbers::key(text);
        if key.is_some_and(|key| self.recent_numbers.contains(key)) {
            self.survey.numbers += 1;
            self.survey.is_quoted_text |= is_quoted_text;
            return;
        }

        if let Some(number) = self.survey.add(text) {
            if let Some(key) = key {
                self.recent_numbers.insert(key);
            }
            self.survey.is_quoted_text |= is_quoted_text;
            if self.compares_spellings {
                self.spellings.add(&number);
            }
        }
        if self.must_round_trip && self.respelled.is_none() && is_respelled(text) {
            self.respelled = Some(format!("{text:.64}"));
        }
    }

    /// Remembers the type of a new column, the first time that it has one.
    fn remember_first_values(&mut self) {
        if self.is_new && self.first.is_none() {
            let has_words = self.survey.words > 0;
            let kind = self.survey.column_type(Decimal::Point);
            self.first = kind.map(|kind| FirstValues { kind, has_words });
        }
    }

    fn is_numeric(&self, column: &Column) -> bool {
        let Role::Field(known_type) = column.role else {
            return false;
        };
        let field = known_type.or_else(|| self.survey.column_type(Decimal::Point));
        field.is_some_and(is_number)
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
             written. Specify {}, or {} for a quantity; or declare it with ALTER TABLE {} ADD \
             COLUMN {} TEXT",
            type_flag(name, ColumnType::Str),
            type_flag(name, ColumnType::F64),
            quote_identifier(table),
            quote_identifier(name)
        )))
    }

    /// Fails if a new column that started with numbers or booleans has turned out to hold text.
    fn check_later_values(&self, name: &str) -> Result<()> {
        let survey = &self.survey;
        let Some(first) = self.first.filter(|first| first.kind != ColumnType::Str) else {
            return Ok(());
        };
        let has_new_words = !first.has_words && survey.words > MAX_STRAY_WORDS;
        let latest = survey.column_type(Decimal::Point);
        if !has_new_words && latest.is_some_and(|latest| is_same_family(latest, first.kind)) {
            return Ok(());
        }

        let (values, kind) = match first.kind {
            ColumnType::Bool => ("booleans", ColumnType::Bool),
            _ => ("numbers", ColumnType::F64),
        };
        let later = match survey.first_word.as_str() {
            _ if kind == ColumnType::Bool => "other values".to_owned(),
            "" => "identifiers, such as 007".to_owned(),
            word => format!("text, such as '{word:.64}'"),
        };
        Err(Error::refused(format!(
            "ambiguous type of the new column '{name}': it starts with {values}, and later rows \
             have {later}. Specify {} to store every value, or {} to store only {values}",
            type_flag(name, ColumnType::Str),
            type_flag(name, kind)
        )))
    }

    /// Sets the unit of `column`. Fails if the table has recorded another.
    fn apply_unit(&self, column: &mut Column, context: &ReadContext) -> Result<()> {
        let unit = &self.survey.unit;
        if column.unit == *unit {
            return Ok(());
        }

        let name = &column.name;
        if let Some(recorded) = context.existing.units.get(name)
            && *recorded != standard_unit(unit)
        {
            let conflict = describe_unit_conflict(name, recorded, unit);
            return Err(Error::refused(format!("{conflict} with --columns")));
        }
        column.unit.clone_from(unit);
        context.note(format!("'{name}' is stored without its unit, {unit}"))
    }

    /// Fails if a column that started as text has turned out to be numeric.
    fn check_is_text(&self, name: &str) -> Result<()> {
        let survey = &self.survey;
        if survey.numbers > survey.words.max(MAX_NUMBERS_AS_TEXT) && !survey.has_identifiers() {
            return Err(Error::refused(format!(
                "column '{name}' starts with text, but most of its values are numbers: specify {} \
                 to store every value, or {} to store only numbers",
                type_flag(name, ColumnType::Str),
                type_flag(name, ColumnType::F64)
            )));
        }
        Ok(())
    }
}
