//! `sum` and `avg` of spans of time, such as `avg(now() - time)`.
//!
//! DataFusion adds them in 64 bits and goes on from the other end: 292 years are 15,000 rows that are a week old. Here they are added
//! in 128 bits. A mean always fits into 64 again; a sum that does not is an error.

use datafusion::arrow::array::{ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType, Decimal128Type, Field, FieldRef, Int64Type};
use datafusion::common::{Result, ScalarValue, exec_err};
use datafusion::logical_expr::Accumulator;

/// The spans of one group or frame.
#[derive(Debug)]
pub(super) struct SpanSum {
    kind: DataType,
    is_mean: bool,
    count: i64,
    sum: i128,
}

impl SpanSum {
    /// Whether a sum or mean of this type is made here.
    pub(super) fn suits(kind: &DataType, is_distinct: bool) -> bool {
        matches!(kind, DataType::Duration(_)) && !is_distinct
    }

    pub(super) fn new(kind: &DataType, is_mean: bool) -> SpanSum {
        SpanSum { kind: kind.clone(), is_mean, count: 0, sum: 0 }
    }

    /// The columns in which parts of the sum called `name` travel.
    pub(super) fn state_fields(name: &str) -> Vec<FieldRef> {
        let parts = [("count", DataType::Int64), ("sum", DataType::Decimal128(DECIMAL128_MAX_PRECISION, 0))];
        parts.map(|(part, kind)| Field::new(format!("{name}[{part}]"), kind, true).into()).into()
    }

    fn add(&mut self, spans: &ArrayRef, sign: i64) -> Result<()> {
        for span in cast(spans, &DataType::Int64)?.as_primitive::<Int64Type>().iter().flatten() {
            self.count += sign;
            self.sum += i128::from(sign) * i128::from(span);
        }
        Ok(())
    }
}

impl Accumulator for SpanSum {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.add(&values[0], 1)
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.add(&values[0], -1)
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        Ok(vec![ScalarValue::Int64(Some(self.count)), ScalarValue::Decimal128(Some(self.sum), DECIMAL128_MAX_PRECISION, 0)])
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.count += states[0].as_primitive::<Int64Type>().iter().flatten().sum::<i64>();
        self.sum += states[1].as_primitive::<Decimal128Type>().iter().flatten().sum::<i128>();
        Ok(())
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        if self.count == 0 {
            return ScalarValue::try_from(&self.kind);
        }
        match i64::try_from(if self.is_mean { self.sum / i128::from(self.count) } else { self.sum }) {
            Ok(span) => ScalarValue::Int64(Some(span)).cast_to(&self.kind),
            Err(_) => exec_err!("the sum of these spans of time does not fit into 64 bits: sum(extract(epoch FROM …)) gives its seconds"),
        }
    }

    fn size(&self) -> usize {
        size_of::<SpanSum>()
    }
}
