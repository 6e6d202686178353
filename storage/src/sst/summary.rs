//! Counts, minima and maxima of a whole file, from the statistics in its footer.

use arrow::array::{ArrayRef, AsArray, new_null_array};
use arrow::compute::concat;
use arrow::datatypes::{DataType, Float64Type, Schema};
use parquet::arrow::arrow_reader::statistics::StatisticsConverter;

use super::reader::count_chunk_values;
use super::{ParquetFile, ParquetFiles, time_unit};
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

        if let Statistic::Count(_) = statistic {
            return self.count_values(leaf).map(count_array);
        }
        let mut bounds = time_unit::unpack(self.bounds(statistic, leaf)?);
        if let Some(packing) = self.packing(leaf) {
            let exceptions = self.bounds(statistic, packing.exceptions)?;
            bounds = concat(&[&packing.form.unpack(&bounds), &exceptions]).ok()?;
        }
        let bounds = widen_to(bounds, data_type);
        if bounds.data_type() != data_type {
            return None;
        }

        let extreme = statistic.of(&bounds);
        // Parquet records a zero as -0.0 in a minimum and as 0.0 in a maximum, whatever its sign.
        let floats = extreme.as_primitive_opt::<Float64Type>();
        let is_zero = floats.is_some_and(|floats| floats.iter().any(|value| value == Some(0.0)));
        (!is_zero).then_some(extreme)
    }

    /// Returns the minimum or maximum of each chunk of `leaf`, unless one with values lacks it.
    fn bounds(&self, statistic: Statistic, leaf: usize) -> Option<ArrayRef> {
        let groups = self.arrow.metadata().row_groups();
        let field = self.arrow.schema().field(leaf);
        let converter =
            StatisticsConverter::from_column_index(leaf, field, self.arrow.parquet_schema())
                .ok()?;
        let bounds = match statistic {
            Statistic::Min(_) => converter.row_group_mins(groups),
            _ => converter.row_group_maxes(groups),
        };

        let bounds = bounds.ok()?;
        let mut groups = groups.iter().enumerate();
        groups
            .all(|(index, group)| {
                bounds.is_valid(index) || count_chunk_values(group, leaf) == Some(0)
            })
            .then_some(bounds)
    }
}
