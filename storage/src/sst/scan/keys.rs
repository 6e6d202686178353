//! The series, times and positions of the rows of a file, for comparing it with other sources.

use std::sync::Arc;

use arrow::array::AsArray;
use arrow::datatypes::TimestampNanosecondType;

use super::row_group::RowGroupScan;
use super::{FilePart, RowOrder};
use crate::Result;
use crate::merge::SeriesRuns;
use crate::row_set::SeriesRows;
use crate::scan_request::ScanRequest;
use crate::series_keys::KeyColumns;
use crate::sst::ParquetFile;

impl ParquetFile {
    /// Returns the rows that match `request`, in stored order and in batches of runs. The request
    /// must project the time and all tags, and the file must have fewer than 2^32 rows. The caller
    /// must stop at the first error.
    pub(in crate::sst) fn scan_keys(
        self: &Arc<Self>,
        request: &ScanRequest,
    ) -> Result<impl Iterator<Item = Result<Vec<SeriesRows>>> + use<>> {
        let tags = KeyColumns::for_table(&request.table);
        let scan = self.prepare_scan(request, FilePart::STORED)?;
        let mut groups = scan.into_iter().flat_map(|(context, groups)| {
            let open =
                move |group| RowGroupScan::new(context.clone(), group, &[], RowOrder::Stored);
            groups.into_iter().map(open)
        });
        let mut current: Option<RowGroupScan> = None;
        Ok(std::iter::from_fn(move || {
            loop {
                if let Some(group) = &mut current
                    && let Some(runs) = next_runs(group, tags).transpose()
                {
                    return Some(runs);
                }
                match groups.next()? {
                    Ok(group) => current = Some(group),
                    Err(error) => return Some(Err(error)),
                }
            }
        }))
    }
}

fn next_runs(group: &mut RowGroupScan, tags: KeyColumns) -> Result<Option<Vec<SeriesRows>>> {
    let Some((batch, selection)) = group.next_batch()? else {
        return Ok(None);
    };
    let times = batch.column(0).as_primitive::<TimestampNanosecondType>();
    let mut positions = selection
        .ranges
        .into_iter()
        .flat_map(|rows| group.mask.ranges(rows))
        .flatten()
        .map(|row| (group.first_row + row) as u32);

    let runs = SeriesRuns::with_keys(&batch, tags);
    let rows_of = |run: usize| {
        let rows = runs.start(run)..runs.end(run);
        SeriesRows {
            key: runs.key(run).to_vec(),
            positions: positions.by_ref().take(rows.len()).collect(),
            times: times.values()[rows].to_vec(),
        }
    };
    Ok(Some((0..runs.len()).map(rows_of).collect()))
}
