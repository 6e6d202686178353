//! Resolves the records of a SenML pack (RFC 8428, section 4.6).
//!
//! A record becomes a row with the tags `name` and `unit`. The unit is a tag because the RFC allows
//! one name to have readings in several units at one time.

use model::Timestamp;
use model::time::SECOND;

use super::rows::{Role, Row, ValueKind};
use crate::mapping::scale_decimal;
use crate::rows::line_error::LineError;
use crate::rows::numbers::parse_float;

/// The tags of a resolved record.
pub(super) const SENML_TAGS: [&str; 2] = ["name", "unit"];

/// Earlier times are relative to the present.
const MIN_ABSOLUTE_NS: i64 = (1 << 28) * SECOND;

/// The time of a SenML record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SenmlTime {
    /// An instant.
    Absolute(Timestamp),
    /// Nanoseconds after the arrival of the pack.
    Relative(i64),
}

/// The base fields, which apply to all later records of a pack.
#[derive(Default)]
pub(super) struct Pack {
    name: String,
    unit: String,
    time_ns: i64,
    value: Option<f64>,
    sum: Option<f64>,
    rows: usize,
    /// Whether a record that may have changed the base fields was invalid.
    is_broken: bool,
}

impl Pack {
    /// Replaces the labels of `row` with their resolved values. `flattened` is the result of
    /// reading it. Returns `false` if it holds only base fields.
    pub(super) fn resolve(
        &mut self,
        row: &mut Row<'_>,
        flattened: Result<(), LineError>,
    ) -> Result<bool, LineError> {
        if self.is_broken {
            return Err(invalid("an earlier record of the pack is invalid"));
        }
        let has_base = flattened.and_then(|()| self.take_base_fields(row));
        self.is_broken = has_base.is_err();
        if has_base? && row.leaves.is_empty() {
            return Ok(false);
        }

        row.index = self.rows;
        self.rows += 1;
        row.shared_bytes += self.name.len() + self.unit.len();
        if let Some(label) = row.values().find(|value| value.name.ends_with('_')) {
            let name = label.name;
            return Err(invalid(&format!("the label '{name:.64}' is not supported")));
        }

        let name = take(row, "n").map_or(String::new(), |label| label.text);
        let unit = take(row, "u").map_or_else(|| self.unit.clone(), |label| label.text);
        let time = take(row, "t").map_or(Ok(0), |label| label.nanoseconds())?;
        let time = self.time_ns.checked_add(time).filter(|ns| *ns != i64::MAX);
        row.senml_time = Some(match time.ok_or_else(invalid_time)? {
            time @ MIN_ABSOLUTE_NS.. => SenmlTime::Absolute(Timestamp(time)),
            time => SenmlTime::Relative(time),
        });

        let mut has_value = false;
        for (label, column, base) in [
            ("v", "value", self.value),
            ("s", "sum", self.sum),
            ("vs", "value_string", None),
            ("vb", "value_boolean", None),
            ("vd", "data_string", None),
        ] {
            if let Some(label) = take(row, label) {
                let label = label.add(base);
                row.push(column, &label.text, label.kind, Role::Field);
                has_value = true;
            }
        }

        let name = format!("{}{name}", self.name);
        if !has_value || name.is_empty() {
            return Err(invalid(
                "a record needs a name (n or bn) and a value (v, vs, vb, vd or s)",
            ));
        }
        for (tag, value) in SENML_TAGS.into_iter().zip([name, unit]) {
            row.push(tag, &value, ValueKind::Text, Role::Tag);
        }
        Ok(true)
    }

    /// Moves the base fields of `row` into the pack. Returns whether it had any.
    fn take_base_fields(&mut self, row: &mut Row<'_>) -> Result<bool, LineError> {
        let before = row.leaves.len();
        if let Some(label) = take(row, "bn") {
            self.name = label.text;
        }
        if let Some(label) = take(row, "bu") {
            self.unit = label.text;
        }
        if let Some(label) = take(row, "bt") {
            self.time_ns = label.nanoseconds()?;
        }
        for (name, base) in [("bv", &mut self.value), ("bs", &mut self.sum)] {
            if let Some(label) = take(row, name) {
                let number = label.number();
                *base = Some(number.ok_or_else(|| invalid("bv and bs must be numbers"))?);
            }
        }
        take(row, "bver");
        Ok(row.leaves.len() < before)
    }
}

/// The value of a label.
struct Label {
    text: String,
    kind: ValueKind,
}

impl Label {
    fn number(&self) -> Option<f64> {
        parse_float(self.text.as_bytes()).ok()
    }

    fn nanoseconds(&self) -> Result<i64, LineError> {
        let scaled = self
            .number()
            .and_then(|_| scale_decimal(&self.text, SECOND));
        scaled.ok_or_else(invalid_time)
    }

    /// Adds `base` to a number.
    fn add(self, base: Option<f64>) -> Label {
        match base.zip(self.number()).map(|(base, number)| base + number) {
            Some(sum) if sum.is_finite() => Label {
                text: format!("{sum:?}"),
                kind: ValueKind::Number { is_integer: false },
            },
            Some(_) => Label {
                text: "Infinity".to_owned(),
                kind: ValueKind::Placeholder,
            },
            None => self,
        }
    }
}

/// Removes the label `name` from `row`.
fn take(row: &mut Row<'_>, name: &str) -> Option<Label> {
    let index = row.values().position(|value| value.name == name)?;
    let leaf = row.leaves.swap_remove(index);
    let is_value = matches!(name, "v" | "s" | "vs" | "vb" | "vd");
    (is_value || leaf.kind != ValueKind::Null).then(|| Label {
        text: row.text(leaf.value).to_owned(),
        kind: leaf.kind,
    })
}

fn invalid_time() -> LineError {
    invalid("t and bt must be seconds, before the year 2262")
}

fn invalid(reason: &str) -> LineError {
    LineError::parse(format!("invalid SenML: {reason}"))
}
