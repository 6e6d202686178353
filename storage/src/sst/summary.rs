//! Counts, minima and maxima of a whole file, from the statistics in its footer.

use arrow::array::{ArrayRef, AsArray, new_null_array};
use arrow::datatypes::{DataType, Float64Type, Schema};
use parquet::arrow::arrow_reader::statistics::StatisticsConverter;

use super::{ParquetFile, ParquetFiles};
use crate::Result;
use crate::file_meta::FileMeta;
use crate::scan_request::{Statistic, count_array, widen_to};

impl ParquetFiles {
    /// Returns one value for each of `statistics`, with the types of `schema`, or `None` if the
    /// footer does not determine all of them. Records any corruption it encounters.
    pub(crate) fn summarize(
        &self,
        meta: &FileMeta,
        statistics: &[Statistic],
        schema: &Schema,
    ) -> Result<Option<Vec<ArrayRef>>> {
        let file = self
            .open(meta)
            .map_err(|error| self.record_error(meta, error))?;
        let columns = statistics.iter().zip(schema.fields());
        Ok(columns
            .map(|(statistic, field)| file.statistic(*statistic, field.data_type()))
            .collect())
    }
}

impl ParquetFile {
    fn statistic(&self, statistic: Statistic, data_type: &DataType) -> Option<ArrayRef> {
        let Some(leaf) = self.leaf_index(statistic.column()) else {
            return Some(match statistic {
                Statistic::Count(_) => count_array(0),
                _ => new_null_array(data_type, 1),
            });
        };

        let groups = self.arrow.metadata().row_groups();
        let mut counts = Vec::with_capacity(groups.len());
        for group in groups {
            let nulls = group.column(leaf).statistics()?.null_count_opt()?;
            counts.push((group.num_rows() as u64).checked_sub(nulls)?);
        }

        let field = self.arrow.schema().field(leaf);
        let converter =
            StatisticsConverter::from_column_index(leaf, field, self.arrow.parquet_schema())
                .ok()?;
        let bounds = match statistic {
            Statistic::Count(_) => return Some(count_array(counts.iter().sum())),
            Statistic::Min(_) => converter.row_group_mins(groups),
            Statistic::Max(_) => converter.row_group_maxes(groups),
        };
        let bounds = widen_to(bounds.ok()?, data_type);

        let is_complete =
            (0..groups.len()).all(|group| counts[group] == 0 || bounds.is_valid(group));
        if !is_complete || bounds.data_type() != data_type {
            return None;
        }

        let extreme = statistic.of(&bounds);
        // Parquet records a zero as -0.0 in a minimum and as 0.0 in a maximum, whatever its sign.
        let floats = extreme.as_primitive_opt::<Float64Type>();
        let is_zero = floats.is_some_and(|floats| floats.iter().any(|value| value == Some(0.0)));
        (!is_zero).then_some(extreme)
    }
}
