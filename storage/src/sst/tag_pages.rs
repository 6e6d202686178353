//! The distribution of a tag in a file, from its page index.

use model::ColumnId;
use parquet::file::page_index::column_index::ColumnIndexMetaData;

use super::ParquetFiles;
use crate::Result;
use crate::file_meta::FileMeta;
use crate::scan_request::ScanColumn;

impl ParquetFiles {
    /// Returns a lower bound on the values of each page of `tag` that has one, with the page's number
    /// of rows. Records any corruption it encounters.
    pub(crate) fn tag_pages(&self, meta: &FileMeta, tag: ColumnId) -> Result<Vec<(String, usize)>> {
        let file = self
            .open(meta)
            .map_err(|error| self.record_error(meta, error))?;
        let metadata = file.arrow.metadata();
        let indexes = metadata.column_index().zip(metadata.offset_index());
        let (Some(leaf), Some((columns, offsets))) =
            (file.leaf_index(ScanColumn::Column(tag)), indexes)
        else {
            return Ok(Vec::new());
        };

        let mut pages = Vec::new();
        for ((group, columns), offsets) in metadata.row_groups().iter().zip(columns).zip(offsets) {
            let (Some(ColumnIndexMetaData::BYTE_ARRAY(index)), Some(offsets)) =
                (columns.get(leaf), offsets.get(leaf))
            else {
                continue;
            };
            let rows = group.num_rows() as usize / offsets.page_locations().len().max(1);
            let bounds = index.min_values_iter().flatten();
            pages.extend(bounds.map(|min| (String::from_utf8_lossy(min).into_owned(), rows)));
        }
        Ok(pages)
    }
}
