//! `width_bucket(x, low, high, count)` and `width_bucket(x, thresholds)`: the number of the bin of a
//! histogram into which `x` falls, as defined by PostgreSQL ("Mathematical Functions").

use std::sync::Arc;

use arrow_util::sort_keys::canonical_floats;
use datafusion::arrow::array::{Array, ArrayRef, AsArray, Int32Array, make_comparator};
use datafusion::arrow::compute::SortOptions;
use datafusion::arrow::datatypes::{DataType, Float64Type, Int32Type};
use datafusion::common::{Result, ScalarValue, exec_err, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::functions::utils::make_scalar_function;
use datafusion::logical_expr::function::Hint;
use datafusion::logical_expr::{
    ColumnarValue, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};

/// A type that holds every signed and unsigned integer.
const ANY_INTEGER: DataType = DataType::Decimal128(20, 0);

/// Registers `width_bucket`.
pub(super) fn register(session: &mut SessionState) {
    let function = WidthBucket {
        signature: Signature::user_defined(Volatility::Immutable),
    };
    session
        .register_udf(Arc::new(ScalarUDF::new_from_impl(function)))
        .expect("registering a function cannot fail");
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct WidthBucket {
    signature: Signature,
}

impl ScalarUDFImpl for WidthBucket {
    fn name(&self) -> &str {
        "width_bucket"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, given: &[DataType]) -> Result<Vec<DataType>> {
        use DataType::{Float64, Int32, List};
        let is_number = |given: &DataType| given.is_numeric() || given.is_null();
        let is_whole = |given: &DataType| given.is_integer() || *given == ANY_INTEGER;
        match given {
            [x, low, high, count]
                if [x, low, high].into_iter().all(is_number)
                    && (count.is_integer() || count.is_null()) =>
            {
                Ok(vec![Float64, Float64, Float64, Int32])
            }
            [x, List(threshold)] if is_number(x) && is_number(threshold.data_type()) => {
                let is_exact = is_whole(x) && is_whole(threshold.data_type());
                let common = if is_exact { ANY_INTEGER } else { Float64 };
                Ok(vec![common.clone(), DataType::new_list(common, true)])
            }
            _ => plan_err!(
                "invalid arguments: use width_bucket(x, low, high, count) with numbers and a whole \
                 count, or width_bucket(x, [10, 20, 50]); for times, use time_bucket"
            ),
        }
    }

    fn return_type(&self, _given: &[DataType]) -> Result<DataType> {
        Ok(DataType::Int32)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        if args.args.len() == 2 {
            let hints = vec![Hint::Pad, Hint::AcceptsSingular];
            make_scalar_function(listed_bins, hints)(&args.args)
        } else {
            constant_bins(&args.args)
                .unwrap_or_else(|| make_scalar_function(equal_bins, vec![])(&args.args))
        }
    }
}

/// Evaluates `width_bucket(x, low, high, count)` if all arguments but `x` are constants.
fn constant_bins(arguments: &[ColumnarValue]) -> Option<Result<ColumnarValue>> {
    let [
        ColumnarValue::Array(values),
        ColumnarValue::Scalar(ScalarValue::Float64(Some(low))),
        ColumnarValue::Scalar(ScalarValue::Float64(Some(high))),
        ColumnarValue::Scalar(ScalarValue::Int32(Some(count))),
    ] = arguments
    else {
        return None;
    };
    let values = values.as_primitive::<Float64Type>();
    let bins = values.try_unary::<_, Int32Type, _>(|x| equal_bin(x, *low, *high, *count));
    Some(bins.map(|bins| ColumnarValue::Array(Arc::new(bins))))
}

/// Evaluates `width_bucket(x, low, high, count)`.
fn equal_bins(arguments: &[ArrayRef]) -> Result<ArrayRef> {
    let [x, low, high] = [0, 1, 2].map(|index| arguments[index].as_primitive::<Float64Type>());
    let counts = arguments[3].as_primitive::<Int32Type>();
    let rows = x.iter().zip(low).zip(high).zip(counts);
    let bins = rows.map(|row| match row {
        (((Some(x), Some(low)), Some(high)), Some(count)) => {
            equal_bin(x, low, high, count).map(Some)
        }
        _ => Ok(None),
    });
    Ok(Arc::new(bins.collect::<Result<Int32Array>>()?))
}

#[inline(always)]
fn equal_bin(x: f64, low: f64, high: f64, count: i32) -> Result<i32> {
    if !(1..i32::MAX).contains(&count) {
        let limit = i32::MAX - 1;
        return exec_err!("invalid count {count} in width_bucket: use 1 to {limit}");
    }
    if low == high || !(f64::from(count) * (high - low)).is_finite() {
        return exec_err!(
            "invalid bounds {low:?} and {high:?} in width_bucket: use a finite range that is not \
             empty"
        );
    }
    if x.is_nan() {
        return exec_err!("width_bucket has no bin for NaN; exclude it with WHERE NOT isnan(x)");
    }

    // Descending bounds mirror the bins.
    let [x, low, high] = [x, low, high].map(|value| if low < high { value } else { -value });
    Ok(if x < low {
        0
    } else if x >= high {
        count + 1
    } else {
        // Rounding must not move a value below `high` out of the last bin.
        count.min((f64::from(count) * (x - low) / (high - low) + 1.0) as i32)
    })
}

/// Evaluates `width_bucket(x, thresholds)`. A constant list has a single row.
fn listed_bins(arguments: &[ArrayRef]) -> Result<ArrayRef> {
    let values = canonical_floats(&arguments[0]);
    let lists = arguments[1].as_list::<i32>();
    let thresholds = canonical_floats(lists.values());
    let compare = make_comparator(&thresholds, &values, SortOptions::default())?;
    let compare_thresholds = make_comparator(&thresholds, &thresholds, SortOptions::default())?;

    let mut bins = Vec::with_capacity(values.len());
    let mut positions: Vec<usize> = Vec::new();
    for row in 0..values.len() {
        if row < lists.len() && lists.is_valid(row) {
            let offsets = lists.value_offsets();
            positions = (offsets[row] as usize..offsets[row + 1] as usize).collect();
            let has_null = positions.iter().any(|index| thresholds.is_null(*index));
            if has_null || !positions.is_sorted_by(|a, b| compare_thresholds(*a, *b).is_le()) {
                return exec_err!(
                    "invalid thresholds in width_bucket: list them in ascending order, without NULL"
                );
            }
        }
        let is_valid = values.is_valid(row) && lists.is_valid(row.min(lists.len() - 1));
        let bin = || positions.partition_point(|index| compare(*index, row).is_le()) as i32;
        bins.push(is_valid.then(bin));
    }
    Ok(Arc::new(Int32Array::from(bins)))
}
