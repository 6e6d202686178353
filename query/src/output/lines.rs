//! Arrow rows as line protocol, for the format `lp` and for replication.

use arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, StringViewArray, TimestampNanosecondArray,
};
use arrow::buffer::NullBuffer;
use arrow::datatypes::{DataType, Float64Type, Int64Type, UInt64Type};
use model::escape::{EscapeError, push_name, push_string, push_table};

/// The reason why line protocol cannot express a row.
#[derive(Debug, thiserror::Error)]
pub enum LineError {
    /// A name or a tag value has no escaped form.
    #[error(transparent)]
    Name(#[from] EscapeError),
    /// The field with this key, which ends in `=`, has this NaN or infinity.
    #[error("{0}{1} is not a finite number")]
    NotFinite(String, f64),
}

/// The spellings in which the readers of line protocol differ.
#[derive(Clone, Copy, Debug)]
pub struct Spelling {
    /// The words for false and true.
    pub booleans: [&'static str; 2],
    /// The letter after an unsigned integer.
    pub unsigned_suffix: char,
}

enum Values<'a> {
    Float(&'a [f64]),
    Integer(&'a [i64]),
    Unsigned(&'a [u64]),
    Boolean(&'a BooleanArray),
    Text(&'a StringViewArray),
}

struct Field<'a> {
    /// The escaped name and `=`.
    key: Result<String, EscapeError>,
    nulls: Option<&'a NullBuffer>,
    values: Values<'a>,
}

impl<'a> Field<'a> {
    fn new((name, array): (&str, &'a ArrayRef)) -> Field<'a> {
        let mut key = String::new();
        Field {
            key: push_name(&mut key, name).map(|()| key + "="),
            nulls: array.nulls(),
            values: match array.data_type() {
                DataType::Float64 => Values::Float(array.as_primitive::<Float64Type>().values()),
                DataType::Int64 => Values::Integer(array.as_primitive::<Int64Type>().values()),
                DataType::UInt64 => Values::Unsigned(array.as_primitive::<UInt64Type>().values()),
                DataType::Boolean => Values::Boolean(array.as_boolean()),
                _ => Values::Text(array.as_string_view()),
            },
        }
    }

    #[inline]
    fn has_value(&self, row: usize) -> bool {
        self.nulls.is_none_or(|nulls| nulls.is_valid(row))
    }
}

/// Writes the rows of one batch as lines.
pub struct LineWriter<'a> {
    table: &'a str,
    tags: Vec<(&'a str, &'a StringViewArray)>,
    fields: Vec<Field<'a>>,
    times: Option<&'a TimestampNanosecondArray>,
    spelling: Spelling,
    /// The escaped table and tags of `series_row`, which the following rows often share.
    series: String,
    series_row: Option<usize>,
}

impl<'a> LineWriter<'a> {
    /// Creates a writer for the named `columns`, of which the first `tag_count` are tags.
    ///
    /// # Panics
    ///
    /// Panics unless each array has the Arrow type in which a table stores such a column.
    pub fn new(
        table: &'a str,
        mut columns: impl Iterator<Item = (&'a str, &'a ArrayRef)>,
        tag_count: usize,
        times: Option<&'a ArrayRef>,
        spelling: Spelling,
    ) -> LineWriter<'a> {
        let tags = columns.by_ref().take(tag_count);
        let tags = Vec::from_iter(tags.map(|(name, array)| (name, array.as_string_view())));
        let fields = columns.filter(|(_, array)| array.null_count() < array.len());
        LineWriter {
            table,
            tags,
            fields: fields.map(Field::new).collect(),
            times: times.map(AsArray::as_primitive),
            spelling,
            series: String::new(),
            series_row: None,
        }
    }

    /// Appends `row`, and returns its number of line breaks, which is 0 if it has no field.
    ///
    /// # Errors
    ///
    /// After an error, `out` may end with a part of the line.
    #[inline]
    pub fn push_row(&mut self, out: &mut String, row: usize) -> Result<usize, LineError> {
        if !self.fields.iter().any(|field| field.has_value(row)) {
            return Ok(0);
        }
        self.update_series(row)?;
        out.push_str(&self.series);
        let inner_breaks = self.push_fields(out, row)?;
        if let Some(times) = self.times.filter(|times| times.is_valid(row)) {
            out.push(' ');
            out.push_str(itoa::Buffer::new().format(times.value(row)));
        }
        out.push('\n');
        Ok(inner_breaks + 1)
    }

    /// Returns the escaped table and tags of the last line.
    pub fn series(&self) -> &str {
        &self.series
    }

    #[inline]
    fn update_series(&mut self, row: usize) -> Result<(), EscapeError> {
        let value = |tags: &'a StringViewArray, row| tags.is_valid(row).then(|| tags.value(row));
        let is_unchanged = self.series_row.take().is_some_and(|last| {
            let mut tags = self.tags.iter();
            tags.all(|(_, tags)| value(tags, row) == value(tags, last))
        });
        if !is_unchanged {
            self.series.clear();
            push_table(&mut self.series, self.table)?;
            for &(name, tags) in &self.tags {
                if let Some(value) = value(tags, row).filter(|value| !value.is_empty()) {
                    self.series.push(',');
                    push_name(&mut self.series, name)?;
                    self.series.push('=');
                    push_name(&mut self.series, value)?;
                }
            }
        }
        self.series_row = Some(row);
        Ok(())
    }

    /// Appends the fields of `row`, and returns the number of line breaks in its strings.
    #[inline]
    fn push_fields(&self, out: &mut String, row: usize) -> Result<usize, LineError> {
        let mut breaks = 0;
        let mut integers = itoa::Buffer::new();
        let mut separator = ' ';
        for field in self.fields.iter().filter(|field| field.has_value(row)) {
            let key = field.key.as_ref().map_err(EscapeError::clone)?;
            out.push(std::mem::replace(&mut separator, ','));
            out.push_str(key);
            match field.values {
                Values::Float(values) if !values[row].is_finite() => {
                    return Err(LineError::NotFinite(key.clone(), values[row]));
                }
                Values::Float(values) => {
                    out.push_str(zmij::Buffer::new().format_finite(values[row]));
                }
                Values::Integer(values) => {
                    out.push_str(integers.format(values[row]));
                    out.push('i');
                }
                Values::Unsigned(values) => {
                    out.push_str(integers.format(values[row]));
                    out.push(self.spelling.unsigned_suffix);
                }
                Values::Boolean(values) => {
                    out.push_str(self.spelling.booleans[usize::from(values.value(row))]);
                }
                Values::Text(values) => {
                    let text = values.value(row);
                    breaks += text.bytes().filter(|&byte| byte == b'\n').count();
                    push_string(out, text);
                }
            }
        }
        Ok(breaks)
    }
}
