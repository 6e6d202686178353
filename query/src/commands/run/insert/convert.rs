//! Casts of the values of a query to the types of the columns that they are written to.
//!
//! A string is parsed, as PostgreSQL parses a literal. A number is never rounded to an integer: if
//! it does not fit, the write path applies its rules for schema conflicts.

use datafusion::arrow::array::{Array, ArrayRef, AsArray, BooleanArray, RecordBatch};
use datafusion::arrow::compute::{
    CastOptions, cast_with_options, filter_record_batch, is_not_null, or,
};
use datafusion::arrow::datatypes::{DataType, Float64Type, Int64Type, TimeUnit};
use datafusion::arrow::error::ArrowError;
use datafusion::common::DataFusionError;
use model::declared_type::DATE_RANGE;
use model::schema::MAX_EXACT_INTEGER;
use model::{ColumnType, DeclaredType};

use crate::Result;
use crate::commands::columns::{ColumnDef, Role};
use crate::error::Error;

/// Returns `batch` with the names and the stored types of `columns`.
pub(crate) fn convert_batch(batch: &RecordBatch, columns: &[ColumnDef]) -> Result<RecordBatch> {
    let mut converted = Vec::with_capacity(columns.len());
    for (values, column) in batch.columns().iter().zip(columns) {
        let invalid = |reason: String| {
            let name = &column.name;
            let type_name = column.role.name();
            Error::sql(format!(
                "invalid value for column '{name}' of type {type_name}: {reason}"
            ))
        };

        let values = match convert(values, column.role) {
            Ok(Some(values)) => values,
            Ok(None) => {
                let found = values.data_type();
                let remedy = match column.role {
                    Role::Declared(DeclaredType::Timestamp) if found.is_numeric() => {
                        "name its unit with to_timestamp (seconds), to_timestamp_millis or \
                         to_timestamp_nanos"
                    }
                    Role::Declared(DeclaredType::Date) if found.is_numeric() => {
                        "write a date such as '2026-01-31', or to_timestamp(seconds)::DATE"
                    }
                    _ => "cast it",
                };
                return Err(invalid(format!("the value has type {found}; {remedy}")));
            }
            Err(error) => return Err(invalid(error.to_string())),
        };
        if column.role == Role::Time && values.null_count() > 0 {
            return Err(invalid("it must not be NULL".to_owned()));
        }
        converted.push((&column.name, values));
    }

    Ok(RecordBatch::try_from_iter(converted).map_err(DataFusionError::from)?)
}

/// Removes the rows whose fields are all NULL, which are not points.
pub(super) fn remove_empty_rows(batch: &RecordBatch, columns: &[ColumnDef]) -> Result<RecordBatch> {
    let remove = || -> Result<RecordBatch, ArrowError> {
        let mut has_field = BooleanArray::from(vec![false; batch.num_rows()]);
        for (values, column) in batch.columns().iter().zip(columns) {
            if column.is_field() {
                has_field = or(&has_field, &is_not_null(values.as_ref())?)?;
            }
        }
        filter_record_batch(batch, &has_field)
    };
    Ok(remove().map_err(DataFusionError::from)?)
}

/// Returns `None` if values of this type cannot be assigned to the column.
pub(super) fn convert(values: &ArrayRef, role: Role) -> Result<Option<ArrayRef>, ArrowError> {
    let source = values.data_type();
    let target = role.data_type();
    let converted = match (source, role) {
        (DataType::Dictionary(_, plain), _) => return convert(&cast(values, plain)?, role),
        (_, Role::Declared(declared)) => return convert_declared(values, declared),
        // Only the cast from seconds checks for overflow.
        (DataType::Date32 | DataType::Date64, Role::Time) => {
            let seconds = cast(values, &DataType::Timestamp(TimeUnit::Second, None))?;
            cast(&seconds, &target)?
        }
        (DataType::Null | DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View, _)
        | (DataType::Timestamp(..), Role::Time)
        | (DataType::Boolean, Role::Field(ColumnType::Bool)) => cast(values, &target)?,
        (_, Role::Time) if source.is_integer() => cast(values, &target)?,
        (_, Role::Tag | Role::Field(ColumnType::Str)) if !source.is_nested() => {
            cast(values, &target)?
        }
        _ if source.is_numeric() && target.is_numeric() => convert_numbers(values, &target)?,
        _ => return Ok(None),
    };
    Ok(Some(converted))
}

/// Like [`convert`], for a field with a declared type. Times and dates become integers, but an
/// integer is neither, because it has no unit.
fn convert_declared(
    values: &ArrayRef,
    declared: DeclaredType,
) -> Result<Option<ArrayRef>, ArrowError> {
    let source = values.data_type();
    let is_date = source.is_string()
        || matches!(
            source,
            DataType::Null | DataType::Timestamp(..) | DataType::Date32 | DataType::Date64
        );
    let days = match declared {
        DeclaredType::Integer | DeclaredType::Real => {
            return convert(values, Role::Field(declared.stored()));
        }
        _ if !is_date => return Ok(None),
        DeclaredType::Timestamp => {
            let times = convert(values, Role::Time)?;
            return times
                .map(|times| cast(&times, &DataType::Int64))
                .transpose();
        }
        DeclaredType::Date => cast(&cast(values, &DataType::Date32)?, &DataType::Int64)?,
    };

    let mut present = days.as_primitive::<Int64Type>().iter().flatten();
    if present.any(|days| !DATE_RANGE.contains(&days)) {
        let reason = "a date must be in the years 1 to 9999".to_owned();
        return Err(ArrowError::CastError(reason));
    }
    Ok(Some(days))
}

/// Casts numbers to `target` if that changes none of them. Otherwise they keep their kind.
fn convert_numbers(values: &ArrayRef, target: &DataType) -> Result<ArrayRef, ArrowError> {
    let source = values.data_type();
    // One float in `VALUES` makes the whole column float, which may have rounded its integers.
    if source.is_floating() && target.is_integer() {
        let floats = cast(values, &DataType::Float64)?;
        let mut numbers = floats.as_primitive::<Float64Type>().iter().flatten();
        if let Some(large) = numbers.find(|number| number.abs() >= MAX_EXACT_INTEGER as f64) {
            return Err(ArrowError::CastError(format!(
                "the float {large:?} is 2^53 or more in magnitude and may have been rounded; \
                 write all values of the column as integers"
            )));
        }
    }

    if let Ok(converted) = cast(values, target)
        && cast(&converted, source).is_ok_and(|back| back.to_data() == values.to_data())
    {
        return Ok(converted);
    }

    match source {
        // The common type of signed and unsigned integers.
        DataType::Decimal128(_, 0) if target.is_integer() => cast(values, target),
        _ if source.is_decimal() => cast(values, &DataType::Float64),
        _ => Ok(values.clone()),
    }
}

/// Casts `values`, and fails if one of them is invalid.
pub(crate) fn cast(values: &ArrayRef, target: &DataType) -> Result<ArrayRef, ArrowError> {
    let strict = CastOptions {
        safe: false,
        ..CastOptions::default()
    };
    cast_with_options(values, target, &strict)
}
