//! What a compaction learns from its inputs before it writes, because first rows cannot tell it.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray};
use arrow::datatypes::{Float64Type, TimestampNanosecondType};
use model::ColumnId;

use super::ParquetFiles;
use super::time_unit::TimeUnit;
use crate::Result;
use crate::file_meta::FileMeta;
use crate::scan_request::{ScanColumn, ScanRequest};

/// Minimum number of values in the sample of a field, if it has as many rows.
const SAMPLE_ROWS: usize = 16 << 10;

/// Facts about all rows that a writer will get. The default assumes nothing.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// Values from throughout the rows, for the float fields whose first rows have misled before.
    pub(super) floats: BTreeMap<ColumnId, Vec<f64>>,
    /// A unit in which every time is a whole number.
    pub(super) time_unit: TimeUnit,
}

impl ParquetFiles {
    /// Surveys the rows that `request` selects from `files`. Records any corruption it encounters.
    pub(crate) fn survey(
        self: &Arc<Self>,
        files: &[FileMeta],
        request: &ScanRequest,
    ) -> Result<Survey> {
        let mut survey = Survey::default();
        if !self.packs_columns() {
            return Ok(survey);
        }

        survey.time_unit = TimeUnit::Millisecond;
        for meta in files {
            let file = self.open(meta).map_err(|e| self.record_error(meta, e))?;
            let misfits = file.misfit_fields();
            let misfits = misfits.filter(|id| request.table.column_by_id(*id).is_some());
            survey.floats.extend(misfits.map(|id| (id, Vec::new())));

            let mut columns = self.scan_column(meta, ScanColumn::Time, request)?;
            while file.time_unit() < survey.time_unit
                && let Some(column) = columns.next().transpose()?
            {
                let times = column.as_primitive::<TimestampNanosecondType>().values();
                survey.time_unit = survey.time_unit.min(TimeUnit::of_times(times));
            }
        }

        let rows: u64 = files.iter().map(|file| file.rows).sum();
        let step = (rows as usize / SAMPLE_ROWS) | 1;
        for (id, sample) in &mut survey.floats {
            for meta in files {
                for column in self.scan_column(meta, ScanColumn::Column(*id), request)? {
                    let column = column?;
                    let floats = column.as_primitive_opt::<Float64Type>();
                    sample.extend(floats.into_iter().flatten().flatten().step_by(step));
                }
            }
        }
        Ok(survey)
    }

    fn scan_column(
        self: &Arc<Self>,
        meta: &FileMeta,
        column: ScanColumn,
        request: &ScanRequest,
    ) -> Result<impl Iterator<Item = Result<ArrayRef>> + use<>> {
        let request = ScanRequest {
            projection: vec![column],
            ..request.clone()
        };
        let batches = self.scan(meta, &request)?;
        Ok(batches.map(|batch| Ok(batch?.column(0).clone())))
    }
}
