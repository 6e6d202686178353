//! The values of the constants in a `VALUES` list, as the planner would compute them.
//!
//! Only the cases in which no rule of the analyzer applies, except those for times, are covered. A
//! function returns `None` for the others and for an invalid value, which the planner then reports.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::mem::discriminant;
use std::sync::Arc;

use datafusion::arrow::array::{
    ArrayRef, BooleanArray, Date32Array, Float64Array, Int64Array, StringArray,
    TimestampNanosecondArray, UInt64Array, new_null_array,
};
use datafusion::arrow::compute::kernels::cast_utils::string_to_timestamp_nanos;
use datafusion::arrow::datatypes::{DataType, Date32Type};
use model::{ColumnType, DeclaredType};
use sql::session_zone::{INSTANT, TimeZone, parse_timestamp};
use sql::workarounds::temporal::literal_without_seconds::with_seconds;

use super::convert::cast;
use crate::commands::columns::Role;
use crate::commands::syntax::values::{CastType, Constant, Operand};
use crate::options::Parameter;
use crate::options::value::Value;

/// The values of the parameters of one execution.
#[derive(Clone, Copy)]
pub(super) enum Arguments<'a> {
    Named(&'a BTreeMap<String, Parameter>),
    /// The values of `$1`, `$2` and so on.
    Positional(&'a [Value]),
}

enum Literal<'a> {
    Null,
    Bool(bool),
    Int(i64),
    UInt(u64),
    Float(f64),
    Text(Cow<'a, str>),
}

/// A constant whose parameter has been replaced, and whose column has given it a type.
pub(super) struct TypedLiteral<'a> {
    literal: Literal<'a>,
    cast: Option<CastType>,
}

/// Literals of one kind that are cast to the same type. Never empty.
pub(super) struct LiteralGroup<'a> {
    literals: Vec<Literal<'a>>,
    cast: Option<CastType>,
}

impl<'a> Literal<'a> {
    fn from_unsigned(number: u64) -> Literal<'a> {
        i64::try_from(number).map_or(Literal::UInt(number), Literal::Int)
    }

    fn from_digits(digits: &str, is_negative: bool) -> Option<Literal<'a>> {
        match digits.parse::<u64>() {
            Ok(number) if !is_negative => Some(Literal::from_unsigned(number)),
            Ok(number) if let Some(negated) = 0_i64.checked_sub_unsigned(number) => {
                Some(Literal::Int(negated))
            }
            _ => {
                let number: f64 = digits.parse().ok()?;
                Some(Literal::Float(if is_negative { -number } else { number }))
            }
        }
    }

    /// With `spells_numbers`, a number without a sign becomes its text.
    fn from_parameter(parameter: &'a Parameter, spells_numbers: bool) -> Literal<'a> {
        match *parameter {
            Parameter::Int(number @ 0..) if spells_numbers => {
                Literal::Text(number.to_string().into())
            }
            Parameter::UInt(number) if spells_numbers => Literal::Text(number.to_string().into()),
            Parameter::Float(number) if spells_numbers && number.is_sign_positive() => {
                Literal::Text(format!("{number:?}").into())
            }
            Parameter::Null => Literal::Null,
            Parameter::Bool(flag) => Literal::Bool(flag),
            Parameter::Int(number) => Literal::Int(number),
            Parameter::UInt(number) => Literal::from_unsigned(number),
            Parameter::Float(number) => Literal::Float(number),
            Parameter::Text(ref text) => Literal::Text(text.into()),
        }
    }

    fn as_text(&self) -> Option<&str> {
        match self {
            Literal::Text(text) => Some(text),
            _ => None,
        }
    }
}

impl<'a> Arguments<'a> {
    /// Returns the value of `placeholder`, with the cast that binding would put around it.
    fn find(self, placeholder: &str, spells_numbers: bool) -> Option<TypedLiteral<'a>> {
        let name = placeholder.get(1..)?;
        let plain = |parameter| TypedLiteral {
            literal: Literal::from_parameter(parameter, spells_numbers),
            cast: None,
        };
        let value = match self {
            Arguments::Named(parameters) => return parameters.get(name).map(plain),
            Arguments::Positional(values) => {
                values.get(name.parse::<usize>().ok()?.checked_sub(1)?)?
            }
        };

        let (text, cast) = match value {
            Value::Plain(parameter) => return Some(plain(parameter)),
            Value::Double(text) => (text, CastType::Double),
            Value::Timestamp(text) => (text, CastType::TimestampTz),
            Value::LocalTimestamp(text) => (text, CastType::Timestamp),
            Value::Date(text) => (text, CastType::Date),
            Value::Interval(_) | Value::List(_) => return None,
        };
        Some(TypedLiteral {
            literal: Literal::Text(text.into()),
            cast: Some(cast),
        })
    }
}

impl<'a> TypedLiteral<'a> {
    /// Resolves `constant` for a column with `role`, like `target::assign_literal_type`.
    pub(super) fn new(
        constant: Constant<'a>,
        role: Role,
        arguments: Arguments<'a>,
    ) -> Option<TypedLiteral<'a>> {
        let takes_type = constant.is_bare && constant.cast.is_none();
        let spells_numbers = takes_type && matches!(role, Role::Tag | Role::Field(ColumnType::Str));
        let untyped = |literal| TypedLiteral {
            literal,
            cast: None,
        };
        let TypedLiteral { literal, cast } = match constant.operand {
            Operand::Null => untyped(Literal::Null),
            Operand::Bool(flag) => untyped(Literal::Bool(flag)),
            Operand::Text(text) => untyped(Literal::Text(text.into())),
            Operand::Number { digits, .. } if spells_numbers => {
                untyped(Literal::Text(digits.into()))
            }
            Operand::Number {
                digits,
                is_negative,
            } => untyped(Literal::from_digits(digits, is_negative)?),
            Operand::Placeholder(name) => arguments.find(name, spells_numbers)?,
        };

        let cast = match (cast, constant.cast) {
            (Some(inner), Some(outer)) if inner != outer => return None,
            (None, Some(CastType::Varchar(length))) => {
                let fits = literal.as_text().is_none_or(|text| text.len() <= length);
                Some(fits.then_some(CastType::Text)?)
            }
            (None, None) if takes_type && literal.as_text().is_some() => column_cast(role),
            (inner, outer) => inner.or(outer),
        };
        let typed = TypedLiteral { literal, cast };
        (typed.has_plain_cast() && typed.fits(role, constant.is_bare)).then_some(typed)
    }

    /// Returns the size of a text in bytes, and 0 for any other value.
    pub(super) fn text_bytes(&self) -> usize {
        self.literal.as_text().map_or(0, str::len)
    }

    /// Returns whether the cast neither rounds nor formats a number.
    fn has_plain_cast(&self) -> bool {
        let Some(target) = self.cast.map(arrow_type) else {
            return true;
        };
        match self.literal {
            Literal::Null | Literal::Text(_) => true,
            Literal::Bool(_) => target == DataType::Boolean,
            Literal::Int(_) | Literal::UInt(_) => target.is_numeric(),
            Literal::Float(_) => target.is_floating(),
        }
    }

    /// Returns whether the value is assigned to `role` without a further conversion between zones.
    fn fits(&self, role: Role, is_bare: bool) -> bool {
        match self.cast {
            Some(CastType::Timestamp) => role.is_instant() && is_bare,
            Some(CastType::TimestampTz) => role.is_instant(),
            Some(CastType::Date) => role == Role::Declared(DeclaredType::Date),
            Some(_) => !role.is_instant() || self.cast == Some(CastType::BigInt),
            None => !role.is_instant() || self.literal.as_text().is_none(),
        }
    }
}

impl<'a> LiteralGroup<'a> {
    pub(super) fn new(first: TypedLiteral<'a>) -> LiteralGroup<'a> {
        LiteralGroup {
            literals: vec![first.literal],
            cast: first.cast,
        }
    }

    pub(super) fn accepts(&self, typed: &TypedLiteral<'a>) -> bool {
        self.cast == typed.cast && discriminant(&self.literals[0]) == discriminant(&typed.literal)
    }

    /// Adds a literal that the group [accepts](Self::accepts), and returns its position.
    pub(super) fn push(&mut self, typed: TypedLiteral<'a>) -> usize {
        self.literals.push(typed.literal);
        self.literals.len() - 1
    }

    /// Returns the values after their cast. Only a PostgreSQL session has a `zone`.
    pub(super) fn evaluate(&self, zone: Option<&TimeZone>) -> Option<ArrayRef> {
        macro_rules! collect {
            ($array:ty, $variant:path) => {
                Arc::new(<$array>::from_iter(self.literals.iter().map(
                    |literal| match literal {
                        $variant(value) => Some(*value),
                        _ => None,
                    },
                )))
            };
        }

        let target = self.cast.map(arrow_type);
        let texts = self.literals.iter().filter_map(Literal::as_text);
        let values: ArrayRef = match (&self.literals[0], self.cast) {
            (Literal::Null, _) => {
                let data_type = target.as_ref().unwrap_or(&DataType::Null);
                new_null_array(data_type, self.literals.len())
            }
            (Literal::Bool(_), _) => collect!(BooleanArray, Literal::Bool),
            (Literal::Int(_), _) => collect!(Int64Array, Literal::Int),
            (Literal::UInt(_), _) => collect!(UInt64Array, Literal::UInt),
            (Literal::Float(_), _) => collect!(Float64Array, Literal::Float),
            (Literal::Text(_), Some(cast @ (CastType::Timestamp | CastType::TimestampTz))) => {
                let times = texts.map(|text| parse_instant(text, cast, zone));
                let times: Vec<i64> = times.collect::<Option<_>>()?;
                Arc::new(TimestampNanosecondArray::from(times))
            }
            (Literal::Text(_), Some(CastType::Date)) if zone.is_some() => {
                let dates = texts.map(|text| Some(parse_timestamp(text)?.local.date()));
                let days = dates.map(|date| date.map(Date32Type::from_naive_date));
                Arc::new(Date32Array::from(days.collect::<Option<Vec<i32>>>()?))
            }
            (Literal::Text(_), _) => Arc::new(StringArray::from(Vec::from_iter(texts))),
        };

        match target {
            Some(target) => cast(&values, &target).ok(),
            None => Some(values),
        }
    }
}

/// Returns the type as which a column with `role` parses a string.
fn column_cast(role: Role) -> Option<CastType> {
    Some(match role {
        Role::Time | Role::Declared(DeclaredType::Timestamp) => CastType::TimestampTz,
        Role::Declared(DeclaredType::Date) => CastType::Date,
        Role::Field(ColumnType::F64) | Role::Declared(DeclaredType::Real) => CastType::Double,
        Role::Field(ColumnType::I64) | Role::Declared(DeclaredType::Integer) => CastType::BigInt,
        Role::Field(ColumnType::U64) => CastType::UnsignedBigInt,
        Role::Field(ColumnType::Bool) => CastType::Boolean,
        Role::Tag | Role::Field(ColumnType::Str) => return None,
    })
}

/// Returns the type of a cast's result. A wall-clock time has become an instant in its column.
fn arrow_type(cast: CastType) -> DataType {
    match cast {
        CastType::SmallInt => DataType::Int16,
        CastType::Integer => DataType::Int32,
        CastType::BigInt => DataType::Int64,
        CastType::UnsignedBigInt => DataType::UInt64,
        CastType::Real => DataType::Float32,
        CastType::Double => DataType::Float64,
        CastType::Boolean => DataType::Boolean,
        CastType::Text | CastType::Varchar(_) => DataType::Utf8,
        CastType::Date => DataType::Date32,
        CastType::Timestamp | CastType::TimestampTz => INSTANT,
    }
}

/// Returns the time that `text` has as a value of the type `cast`, in nanoseconds.
fn parse_instant(text: &str, cast: CastType, zone: Option<&TimeZone>) -> Option<i64> {
    let Some(zone) = zone else {
        return string_to_timestamp_nanos(with_seconds(text).as_deref().unwrap_or(text)).ok();
    };
    let mut written = parse_timestamp(text)?;
    if cast == CastType::Timestamp {
        written.zone = None;
    }
    zone.instant_of(written)?.and_utc().timestamp_nanos_opt()
}
