//! The aggregates that metadata can answer, and their computation from arrays.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int64Array, PrimitiveArray};
use arrow::compute::{max, min};
use arrow::datatypes::{
    ArrowPrimitiveType, DataType, Field, Float64Type, Int64Type, Schema, SchemaRef,
    TimestampNanosecondType, UInt64Type,
};
use model::{ColumnKind, ColumnType, TableSchema};
use serde::{Deserialize, Serialize};

use super::{ScanColumn, arrow_field};

/// An aggregate of one column that can be combined from the aggregates of disjoint sets of rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Statistic {
    /// The number of values that are not null, as `Int64`. For the time, the number of rows.
    Count(ScanColumn),
    /// The smallest time or number, or null if there is none.
    Min(ScanColumn),
    /// The largest time or number, or null if there is none.
    Max(ScanColumn),
}

impl Statistic {
    /// Returns the aggregated column.
    pub fn column(self) -> ScanColumn {
        let (Statistic::Count(column) | Statistic::Min(column) | Statistic::Max(column)) = self;
        column
    }

    /// Returns whether `table` has the column, and its type suits the aggregate.
    pub fn is_valid_for(self, table: &TableSchema) -> bool {
        use ColumnType::{F64, I64, U64};
        let ScanColumn::Column(id) = self.column() else {
            return true;
        };
        table.column_by_id(id).is_some_and(|column| {
            matches!(self, Statistic::Count(_))
                || matches!(column.kind, ColumnKind::Field(F64 | I64 | U64))
        })
    }

    /// Returns the aggregate of `values` as an array of one row.
    pub(crate) fn of(self, values: &ArrayRef) -> ArrayRef {
        match values.data_type() {
            _ if matches!(self, Statistic::Count(_)) => {
                count_array((values.len() - values.null_count()) as u64)
            }
            DataType::Float64 => self.extreme::<Float64Type>(values),
            DataType::Int64 => self.extreme::<Int64Type>(values),
            DataType::UInt64 => self.extreme::<UInt64Type>(values),
            _ => self.extreme::<TimestampNanosecondType>(values),
        }
    }

    fn extreme<T: ArrowPrimitiveType>(self, values: &ArrayRef) -> ArrayRef {
        let values = values.as_primitive::<T>();
        let extreme = match self {
            Statistic::Min(_) => min(values),
            _ => max(values),
        };
        Arc::new(std::iter::once(extreme).collect::<PrimitiveArray<T>>())
    }
}

/// Returns the value of a [`Statistic::Count`] as an array of one row.
pub(crate) fn count_array(count: u64) -> ArrayRef {
    Arc::new(Int64Array::from(vec![count as i64]))
}

/// Returns the Arrow schema with one column for each of `statistics`, which must be
/// [valid](Statistic::is_valid_for).
pub fn summary_schema(table: &TableSchema, statistics: &[Statistic]) -> SchemaRef {
    let field = |statistic: &Statistic| {
        let column = arrow_field(table, statistic.column());
        let (function, data_type) = match statistic {
            Statistic::Count(_) => ("count", DataType::Int64),
            Statistic::Min(_) => ("min", column.data_type().clone()),
            Statistic::Max(_) => ("max", column.data_type().clone()),
        };
        Field::new(format!("{function}({})", column.name()), data_type, true)
    };
    Arc::new(Schema::new(
        statistics.iter().map(field).collect::<Vec<_>>(),
    ))
}
