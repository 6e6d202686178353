//! Finds the rows that a source shares with an older one, by looking up its late rows there.
//!
//! The result is kept with the newer source, so each row is looked up once per older source.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use hashbrown::HashMap;
use model::ColumnKind;
use model::point::KeyTags;

use super::{ReadView, ScanRequest, TagFilter, layout};
use crate::file_meta::FileMeta;
use crate::memtable::TableRows;
use crate::row_set::SeriesRows;
use crate::shared_rows::{Comparison, FieldSet, SharedRow, SharedRows, SourceId};
use crate::{Error, Result, nonblocking};

/// Maximum numbers of rows, and of values of the first tag, that one pass over a source looks up.
const MAX_PASS_ROWS: usize = 128 << 10;
const MAX_PASS_DEVICES: usize = 2 << 10;
/// Maximum number of rows that one comparison looks up. A short query must not wait for the keys of
/// two large files.
const MAX_LOOKUP_ROWS: usize = 8 << 20;
const LOOKUP_BATCH_ROWS: usize = 8 << 10;

/// Runs of rows, in batches.
type Runs<'a> = Box<dyn Iterator<Item = Result<Vec<SeriesRows>>> + 'a>;

/// A file or memtable of a read view.
#[derive(Clone, Debug)]
pub(crate) enum SourceRef {
    File(Arc<FileMeta>),
    /// An index into the view's memtables, and the rows of the scanned table there.
    Memtable(usize, Arc<TableRows>),
}

impl SourceRef {
    pub(super) fn id(&self) -> SourceId {
        match self {
            SourceRef::File(file) => SourceId::of_file(file),
            SourceRef::Memtable(_, rows) => rows.id(),
        }
    }

    /// Returns the first and the last time of its rows.
    pub(super) fn time_range(&self) -> (i64, i64) {
        match self {
            SourceRef::File(file) => (file.min_time, file.max_time),
            SourceRef::Memtable(_, rows) => rows.time_range(),
        }
    }

    /// Returns a position after all its rows.
    pub(super) fn end_position(&self) -> usize {
        match self {
            SourceRef::File(file) => file.rows as usize,
            SourceRef::Memtable(_, rows) => rows.end_position(),
        }
    }
}

impl ReadView {
    /// Returns the rows that `newer` shares with `older`. `late_times` is the overlap of `newer`. Of
    /// `request`, only the table, the cancellation flag and the page cache are used.
    ///
    /// If the lookup fails, any row may be shared. The merge that follows reports the cause. The
    /// only error is [`Error::WouldBlock`].
    pub(super) fn shared_rows(
        &self,
        older: &SourceRef,
        newer: &SourceRef,
        late_times: &RangeInclusive<i64>,
        request: &ScanRequest,
    ) -> Result<SharedRows> {
        let (first, last) = older.time_range();
        let times = first.max(*late_times.start())..=last.min(*late_times.end());
        match self.compare(older, newer, times, request) {
            Err(error) if !matches!(error, Error::WouldBlock) => {
                tracing::debug!(table = %request.table.id, %error, "overlap lookup failed; sources will be merged");
                let mut unknown = SharedRows::default();
                unknown.abandon();
                Ok(unknown)
            }
            result => result,
        }
    }

    fn compare(
        &self,
        older: &SourceRef,
        newer: &SourceRef,
        times: RangeInclusive<i64>,
        request: &ScanRequest,
    ) -> Result<SharedRows> {
        let table = &request.table;
        let files = self.files.get(&table.id).into_iter().flatten();
        let live = files
            .map(|file| SourceId::of_file(file))
            .chain(self.memtable_rows(table.id).map(|rows| rows.id()));
        let keys = || ScanRequest {
            projection: layout(table, []),
            times: times.clone(),
            cancelled: request.cancelled.clone(),
            page_cache: request.page_cache.clone(),
            ..ScanRequest::full_table(table, LOOKUP_BATCH_ROWS)
        };

        match newer {
            SourceRef::File(meta) => {
                let file = self.parquet.open(meta)?;
                let entry = file.comparisons.with(older.id(), live);
                let mut comparison = nonblocking::lock(&entry)?;
                if comparison.end > 0 {
                    return Ok(comparison.shared.clone());
                }

                nonblocking::ensure_may_block()?;
                let keys = keys();
                let fields = FieldSet::present(file.columns_without_nulls());
                let late_rows = self.read_keys(newer, &keys)?;
                let shared = self.look_up(older, newer, late_rows, &keys, |_| fields)?;
                *comparison = Comparison {
                    end: usize::MAX,
                    shared: shared.clone(),
                };
                drop(comparison);
                self.parquet.update_cached_bytes(meta, &file);
                Ok(shared)
            }
            SourceRef::Memtable(_, rows) => {
                let entry = rows.comparisons().with(older.id(), live);
                let mut comparison = nonblocking::lock(&entry)?;
                let late_rows = rows.late_rows_from(comparison.end);
                if !late_rows.is_empty() && comparison.shared.known().is_some() {
                    nonblocking::ensure_may_block()?;
                    let keys = keys();
                    let sorted = rows.sorted_at(&keys, late_rows);
                    let late_rows = Box::new(sorted.into_series_rows().map(|run| Ok(vec![run])));
                    let fields = |position| rows.fields_at(position);
                    match self
                        .look_up(older, newer, late_rows, &keys, fields)?
                        .known()
                    {
                        Some(found) => comparison.shared.extend(found.to_vec()),
                        None => comparison.shared.abandon(),
                    }
                }
                comparison.end = comparison.end.max(rows.end_position());
                Ok(comparison.shared.clone())
            }
        }
    }

    /// Returns the rows of `source` that match `request`, including deleted ones and those of other
    /// shards. The runs of each series are in time order.
    fn read_keys(&self, source: &SourceRef, request: &ScanRequest) -> Result<Runs<'static>> {
        Ok(match source {
            SourceRef::File(file) if !file.may_overlap(&request.times) => {
                Box::new(std::iter::empty())
            }
            SourceRef::File(file) => Box::new(self.parquet.scan_keys(file, request)?),
            SourceRef::Memtable(_, rows) => {
                let runs = rows.sorted(request).into_series_rows();
                Box::new(runs.map(|run| Ok(vec![run])))
            }
        })
    }

    /// Looks up `late_rows`, which are rows of `newer`, in `older`. They come about in key order, so
    /// each pass reads other pages.
    fn look_up(
        &self,
        older: &SourceRef,
        newer: &SourceRef,
        late_rows: Runs<'_>,
        request: &ScanRequest,
        fields_at: impl Fn(u32) -> FieldSet,
    ) -> Result<SharedRows> {
        let mut shared = SharedRows::default();
        if u32::try_from(older.end_position().max(newer.end_position())).is_err() {
            shared.abandon();
            return Ok(shared);
        }

        let mut late_rows = late_rows.fuse();
        let mut total_rows = 0;
        while shared.known().is_some() {
            let mut pass = LookupPass::default();
            while !pass.is_full()
                && let Some(runs) = late_rows.next()
            {
                runs?.into_iter().for_each(|run| pass.add(run, request));
            }
            total_rows += pass.rows;
            if pass.rows == 0 {
                break;
            } else if total_rows > MAX_LOOKUP_ROWS {
                shared.abandon();
                break;
            }

            for runs in self.read_keys(older, &pass.narrow(request))? {
                let mut found = Vec::new();
                for run in runs? {
                    found.extend(pass.matches(&run).map(|(older, newer)| SharedRow {
                        older,
                        newer,
                        fields: fields_at(newer),
                    }));
                }
                shared.extend(found);
            }
        }
        Ok(shared)
    }
}

/// The rows that one pass over an older source looks up.
#[derive(Default)]
struct LookupPass {
    /// The time and position of the rows of each series, in time order.
    wanted: HashMap<Vec<u8>, Vec<(i64, u32)>>,
    /// The values of their first tag.
    devices: BTreeSet<Option<String>>,
    rows: usize,
}

impl LookupPass {
    fn add(&mut self, run: SeriesRows, request: &ScanRequest) {
        let first_tag = request.table.tags().first().map(|tag| tag.kind);
        if let Some(ColumnKind::Tag { position }) = first_tag {
            let value = KeyTags::new(&run.key)
                .nth(usize::from(position))
                .and_then(|tag| tag.expect("series keys are well-formed"));
            self.devices.insert(value.map(String::from));
        }
        self.rows += run.times.len();
        let rows = run.times.into_iter().zip(run.positions);
        self.wanted.entry(run.key).or_default().extend(rows);
    }

    fn is_full(&self) -> bool {
        self.rows >= MAX_PASS_ROWS || self.devices.len() >= MAX_PASS_DEVICES
    }

    /// Restricts `request` to the times and devices of the pass.
    fn narrow(&self, request: &ScanRequest) -> ScanRequest {
        let times = self.wanted.values().flatten().map(|&(time, _)| time);
        let first = times.clone().fold(i64::MAX, i64::min);
        let last = times.fold(i64::MIN, i64::max);
        let filter = request.table.tags().first().map(|tag| TagFilter {
            column: tag.id,
            values: self.devices.iter().cloned().collect(),
        });
        ScanRequest {
            times: first..=last,
            tags: Vec::from_iter(filter),
            ..request.clone()
        }
    }

    /// Returns the older and the newer position of each wanted row that `run` has. If it has several
    /// versions, the last one counts.
    fn matches(&self, run: &SeriesRows) -> impl Iterator<Item = (u32, u32)> {
        let wanted = self.wanted.get(&run.key).map_or(&[][..], Vec::as_slice);
        let first = wanted.partition_point(|&(time, _)| time < run.times[0]);
        wanted[first..]
            .iter()
            .take_while(|&&(time, _)| time <= run.times[run.times.len() - 1])
            .filter_map(|&(time, newer)| {
                let row = run.times.partition_point(|&other| other <= time) - 1;
                (run.times[row] == time).then(|| (run.positions[row], newer))
            })
    }
}
