//! Decodes the parameter values of a Bind message, in text or binary format.
//!
//! The binary formats are those of PostgreSQL's `*_recv` functions.

use arrow::datatypes::{DataType, IntervalUnit, TimeUnit};
use arrow::temporal_conversions::timestamp_us_to_datetime;
use arrow_pg::datatypes::into_pg_type;
use bytes::{Buf, Bytes};
use ingest::formats::copy::binary_numeric;
use pgwire::api::Type;
use query::Parameter;
use query::client_session::{Value, split_array};
use query::session_zone::{NaiveDateTime, parse_timestamp, wall_clock_type};

use super::error::{PgError, Result};
use super::rows::{UTC, wire_type};
use super::wire::{get_value, to_text};

/// Microseconds from the Unix epoch to PostgreSQL's, 2000-01-01.
const EPOCH_MICROS: i64 = 946_684_800_000_000;
const DAY_MICROS: i64 = 86_400_000_000;

/// Returns the type to report for a parameter that was inferred as `data_type`.
pub(super) fn pg_type(data_type: &DataType) -> Type {
    match data_type {
        DataType::UInt32 => Type::OID,
        _ if data_type.is_integer() => Type::INT8,
        DataType::List(element) => match pg_type(element.data_type()) {
            Type::BOOL => Type::BOOL_ARRAY,
            Type::OID => Type::OID_ARRAY,
            Type::INT8 => Type::INT8_ARRAY,
            Type::FLOAT4 | Type::FLOAT8 | Type::NUMERIC => Type::FLOAT8_ARRAY,
            Type::DATE => Type::DATE_ARRAY,
            Type::TIMESTAMP => Type::TIMESTAMP_ARRAY,
            Type::TIMESTAMPTZ => Type::TIMESTAMPTZ_ARRAY,
            Type::INTERVAL => Type::INTERVAL_ARRAY,
            _ => Type::TEXT_ARRAY,
        },
        _ => into_pg_type(&wire_type(data_type)).unwrap_or(Type::TEXT),
    }
}

/// Returns the Arrow type for a parameter that the client declared as `declared`.
pub(super) fn arrow_type(declared: &Type) -> DataType {
    if let Some(element) = element_type(declared) {
        return DataType::new_list(arrow_type(&element), true);
    }
    match declared.name() {
        "bool" => DataType::Boolean,
        "int2" | "int4" | "int8" | "oid" => DataType::Int64,
        "float4" | "float8" | "numeric" => DataType::Float64,
        "timestamptz" => DataType::Timestamp(TimeUnit::Nanosecond, Some(UTC.into())),
        "timestamp" => wall_clock_type(),
        "date" => DataType::Date32,
        "interval" => DataType::Interval(IntervalUnit::MonthDayNano),
        _ => DataType::Utf8,
    }
}

fn element_type(array: &Type) -> Option<Type> {
    match array.kind() {
        postgres_types::Kind::Array(element) => Some(element.clone()),
        _ => None,
    }
}

/// Decodes the parameter at `position`, counted from 0. `bytes` is `None` for NULL.
pub(super) fn decode(
    position: usize,
    bytes: Option<Bytes>,
    pg_type: &Type,
    is_binary: bool,
) -> Result<Value> {
    let value = match bytes {
        None => Some(Value::Plain(Parameter::Null)),
        Some(bytes) if is_binary => from_binary(bytes, pg_type),
        Some(bytes) => from_text(to_text(&bytes)?, pg_type),
    };
    let (code, format) = if is_binary {
        ("22P03", "binary")
    } else {
        ("22P02", "text")
    };
    value.ok_or_else(|| {
        let number = position + 1;
        PgError::new(
            code,
            format!(
                "parameter ${number} is not a valid or supported {format} value of type {pg_type}"
            ),
        )
    })
}

fn from_text(text: &str, pg_type: &Type) -> Option<Value> {
    if let Some(element) = element_type(pg_type) {
        let elements = split_array(text)?.into_iter().map(|text| match text {
            Some(text) => from_text(&text, &element),
            None => Some(Value::Plain(Parameter::Null)),
        });
        return elements.collect::<Option<_>>().map(Value::List);
    }
    Some(match pg_type.name() {
        "bool" => Value::Plain(Parameter::Bool(
            match text.trim().to_ascii_lowercase().as_str() {
                "t" | "true" | "y" | "yes" | "on" | "1" => true,
                "f" | "false" | "n" | "no" | "off" | "0" => false,
                _ => return None,
            },
        )),
        "int2" | "int4" | "int8" | "oid" | "numeric" => parse_number(text.trim())?,
        "float4" | "float8" => Value::float(text.trim().parse().ok()?),
        "timestamptz" => Value::Timestamp(text.to_owned()),
        // These ignore an offset, which JDBC appends even to a date.
        "timestamp" => Value::LocalTimestamp(parse_timestamp(text)?.local.to_string()),
        "date" => Value::Date(parse_timestamp(text)?.local.date().to_string()),
        "interval" => Value::Interval(
            text.split_whitespace()
                .map(spell_out_time)
                .collect::<Vec<_>>()
                .join(" "),
        ),
        "bytea" => return None,
        _ => Value::Plain(Parameter::Text(text.to_owned())),
    })
}

/// Converts the part `01:02:03` of an interval into words, which Arrow's parser requires.
fn spell_out_time(part: &str) -> String {
    let sign = if part.starts_with('-') { "-" } else { "" };
    match part.split(':').collect::<Vec<_>>()[..] {
        [hours, minutes, seconds] => {
            format!("{hours} hours {sign}{minutes} minutes {sign}{seconds} seconds")
        }
        _ => part.to_owned(),
    }
}

fn parse_number(text: &str) -> Option<Value> {
    let integer = text
        .parse()
        .map(Parameter::Int)
        .or_else(|_| text.parse().map(Parameter::UInt));
    integer
        .ok()
        .map(Value::Plain)
        .or_else(|| text.parse().ok().map(Value::float))
}

fn from_binary(mut bytes: Bytes, pg_type: &Type) -> Option<Value> {
    let integer = |number: i64| Value::Plain(Parameter::Int(number));
    let value = match pg_type.name() {
        _ if let Some(element) = element_type(pg_type) => binary_array(&mut bytes, &element)?,
        "bool" => Value::Plain(Parameter::Bool(bytes.try_get_u8().ok()? != 0)),
        "int2" => integer(bytes.try_get_i16().ok()?.into()),
        "int4" => integer(bytes.try_get_i32().ok()?.into()),
        "int8" => integer(bytes.try_get_i64().ok()?),
        "oid" => integer(bytes.try_get_u32().ok()?.into()),
        "float4" => Value::float(bytes.try_get_f32().ok()?.into()),
        "float8" => Value::float(bytes.try_get_f64().ok()?),
        "numeric" => return parse_number(&binary_numeric(&bytes)?),
        "timestamptz" => Value::Timestamp(format!("{}Z", timestamp(bytes.try_get_i64().ok()?)?)),
        "timestamp" => Value::LocalTimestamp(timestamp(bytes.try_get_i64().ok()?)?.to_string()),
        "date" => {
            let micros = i64::from(bytes.try_get_i32().ok()?).checked_mul(DAY_MICROS)?;
            Value::Date(timestamp(micros)?.date().to_string())
        }
        "interval" => {
            let micros = bytes.try_get_i64().ok()?;
            let days = bytes.try_get_i32().ok()?;
            let months = bytes.try_get_i32().ok()?;
            Value::Interval(format!("{months} months {days} days {micros} microseconds"))
        }
        "uuid" => {
            let hex = format!("{:032x}", bytes.try_get_u128().ok()?);
            let groups = [0..8, 8..12, 12..16, 16..20, 20..32].map(|digits| &hex[digits]);
            Value::Plain(Parameter::Text(groups.join("-")))
        }
        "text" | "varchar" | "bpchar" | "name" | "char" => {
            return from_text(to_text(&bytes).ok()?, pg_type);
        }
        _ => return None,
    };

    bytes.is_empty().then_some(value)
}

fn timestamp(micros_since_2000: i64) -> Option<NaiveDateTime> {
    timestamp_us_to_datetime(micros_since_2000.checked_add(EPOCH_MICROS)?)
}

/// Layout: dimensions, NULL flag and element type; length and lower bound per dimension; values.
fn binary_array(bytes: &mut Bytes, element: &Type) -> Option<Value> {
    let dimensions = bytes.try_get_i32().ok()?;
    bytes.try_get_u64().ok()?;
    let count = match dimensions {
        0 => 0,
        1 => bytes.try_get_u64().ok()? >> 32,
        _ => return None,
    };
    let mut elements = Vec::new();
    for _ in 0..count {
        elements.push(match get_value(bytes).ok()? {
            Some(value) => from_binary(value, element)?,
            None => Value::Plain(Parameter::Null),
        });
    }
    Some(Value::List(elements))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn array_literals_are_split() {
        let elements = split_array(r#"{a b, "c,\"d" ,NULL,"NULL",""}"#).unwrap();
        let elements: Vec<Option<&str>> = elements.iter().map(Option::as_deref).collect();
        assert_eq!(
            elements,
            [Some("a b"), Some("c,\"d"), None, Some("NULL"), Some("")]
        );
        for malformed in ["a", "{\"a}", "{{a}}", "{a\\}"] {
            assert_eq!(split_array(malformed), None, "{malformed}");
        }
    }
}
