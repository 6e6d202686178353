//! Divides the sources of a scan into groups that share no row, so that most need no merge
//! (decision 0037).
//!
//! A memtable is compared with the older sources when a scan or its flush first needs the result.
//! A row that is newer than all earlier rows of its series cannot be in any of them, and the
//! last-value cache knows those times. The few other rows are looked up, so that rows which merely
//! arrived out of order cause no merge. A file inherits the result from its memtable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arrow::array::AsArray;
use arrow::datatypes::TimestampNanosecondType;
use hashbrown::HashMap;
use model::point::KeyTags;
use model::{Catalog, ColumnKind, LogIndex, TableId, TableSchema};

use super::live_files::LiveFiles;
use super::{BatchIter, ParallelScan, ReadView, ScanRequest, TagFilter, layout};
use crate::Result;
use crate::manifest::FileMeta;
use crate::memtable::TableRows;
use crate::merge::SeriesRuns;
use crate::overlap::Overlap;
use crate::series_keys::KeyColumns;

/// A lookup may read the keys of this many file rows per row of the memtable, which costs a small
/// part of what writing that row did. It may always read [`MIN_LOOKUP_ROWS`].
const LOOKUP_ROWS_PER_ROW: u64 = 8;
const MIN_LOOKUP_ROWS: u64 = 4 << 20;
/// Maximum number of devices for which a lookup uses a tag filter.
const MAX_LOOKUP_DEVICES: usize = 32;
/// Estimated number of rows that a lookup with a tag filter reads per device and file.
const ROWS_PER_DEVICE: u64 = 32 << 10;
const LOOKUP_BATCH_ROWS: usize = 8 << 10;

/// The times of the memtable rows that an older source may have too, by series key.
type Candidates<'a> = HashMap<&'a [u8], Vec<i64>>;

/// A file or memtable of a read view.
#[derive(Clone, Debug)]
pub(crate) enum SourceRef {
    File(Arc<FileMeta>),
    /// An index into the view's memtables.
    Memtable(usize),
}

/// Sources that share no row of a request with any source outside the group.
#[derive(Clone, Debug)]
pub(crate) struct SourceGroup {
    /// The sources in write order.
    pub(crate) sources: Vec<SourceRef>,
    /// Whether there is only one source, and none of its rows has two versions.
    pub(crate) is_unique: bool,
}

impl ReadView {
    /// Reads the same rows as [`scan`](ReadView::scan) in no particular order, merging only sources
    /// that may share a row. Blocks while it examines new memtable rows.
    pub fn scan_unordered(&self, request: &ScanRequest) -> Result<BatchIter> {
        let options = ParallelScan {
            max_streams: 1,
            skips_sorting: true,
        };
        Ok(self.scan_parallel(request, options)?.swap_remove(0))
    }

    /// Returns the sources that may have rows of a [prepared](ReadView::prepare_request) request,
    /// in groups that can be read separately. Blocks while it examines new memtable rows.
    pub(crate) fn independent_groups(&self, request: &ScanRequest) -> Vec<SourceGroup> {
        if request.times.is_empty() {
            return Vec::new();
        }

        let table = &request.table;
        let start = *request.times.start();
        let end = *request.times.end();
        let mut sources = Vec::new();
        let mut spans = Vec::new();
        for file in self.matching_files(request) {
            sources.push(SourceRef::File(file.clone()));
            spans.push((file.min_time.max(start), file.max_time.min(end)));
        }

        for (index, memtable) in self.memtables.iter().enumerate() {
            if let Some(rows) = memtable.tables.get(&table.id)
                && rows.may_match(request)
            {
                let (first, last) = rows.time_range();
                sources.push(SourceRef::Memtable(index));
                spans.push((first.max(start), last.min(end)));
            }
        }

        let labels = label_groups(&spans, |source| match &sources[source] {
            SourceRef::File(file) => file.overlap,
            SourceRef::Memtable(index) => self.memtable_overlap(*index, table),
        });
        let mut groups: BTreeMap<usize, Vec<SourceRef>> = BTreeMap::new();
        for (label, source) in labels.into_iter().zip(sources) {
            groups.entry(label).or_default().push(source);
        }

        let group = |sources: Vec<SourceRef>| SourceGroup {
            is_unique: match &sources[..] {
                [SourceRef::File(_)] => true,
                [SourceRef::Memtable(index)] => {
                    !self.memtables[*index].tables[&table.id].may_have_duplicates(table)
                }
                _ => false,
            },
            sources,
        };
        groups.into_values().map(group).collect()
    }

    /// Reads one of the [independent groups](ReadView::independent_groups) of `request`.
    pub(crate) fn read_source_group(
        &self,
        group: &SourceGroup,
        request: &ScanRequest,
    ) -> Result<BatchIter> {
        let mut files = Vec::new();
        let mut memtables = Vec::new();
        for source in &group.sources {
            match source {
                SourceRef::File(file) => files.push(file.clone()),
                SourceRef::Memtable(index) => memtables.push(self.memtables[*index].clone()),
            }
        }
        let view = ReadView {
            files: LiveFiles::new([(request.table.id, files.into())].into()),
            memtables,
            ..self.clone()
        };
        view.scan_by_time(request)
    }

    /// Sets the overlap of `files`, which were flushed from the memtable sealed at `sealed_at`.
    pub(crate) fn record_overlap(
        &self,
        sealed_at: LogIndex,
        catalog: &Catalog,
        files: &mut [FileMeta],
    ) {
        let mut memtables = self.memtables.iter();
        let Some(index) = memtables.position(|memtable| memtable.sealed_at == Some(sealed_at))
        else {
            return;
        };
        for file in files {
            // Series keys can only be read with a schema that has all their tags.
            if let Some((_, table)) = catalog.table(file.table)
                && self
                    .prepare_request(&ScanRequest::full_table(table, 1))
                    .is_ok()
            {
                file.overlap = self.memtable_overlap(index, table);
            }
        }
    }

    /// Returns the overlap of the rows of `table` in the memtable at `index`.
    fn memtable_overlap(&self, index: usize, table: &Arc<TableSchema>) -> Overlap {
        let Some(rows) = self.memtables[index].tables.get(&table.id) else {
            return Overlap::Unknown;
        };
        rows.overlap_with_older(|first_row, known| {
            // Older views may still show expired rows that this one has lost.
            let last_expired = self.cutoffs.of(table.database, table.id).0.checked_sub(1);
            let candidates = self.find_candidates(index, table.id, rows, first_row, last_expired);
            let times = candidates.values().flatten();
            let (Some(&first), Some(&last)) = (times.clone().min(), times.max()) else {
                return known;
            };

            let assumed = known.union(Overlap::Within(first, last));
            if assumed == known || Some(first) <= last_expired {
                return assumed;
            }

            let request = ScanRequest {
                projection: layout(table, []),
                times: first..=last,
                tags: Vec::from_iter(device_filter(table, &candidates)),
                cancelled: self.parquet.closing().clone(),
                ..ScanRequest::full_table(table, LOOKUP_BATCH_ROWS)
            };
            if !self.is_lookup_affordable(&request, rows) {
                return assumed;
            }

            match self.look_up(index, &request, candidates) {
                Ok(found) => known.union(found),
                Err(error) => {
                    tracing::debug!(table = %table.id, %error, "overlap lookup failed; sources will be merged");
                    assumed
                }
            }
        })
    }

    /// Returns the rows of a table in the memtables before the one at `index`.
    fn older_memtable_rows(
        &self,
        index: usize,
        table: TableId,
    ) -> impl Iterator<Item = &Arc<TableRows>> {
        let older = self.memtables[..index].iter();
        older.filter_map(move |memtable| memtable.tables.get(&table))
    }

    /// Returns those of `rows`, from number `first_row` on, that have expired or that are not known
    /// to be newer than all rows of their series in older sources.
    fn find_candidates<'a>(
        &self,
        index: usize,
        table: TableId,
        rows: &'a TableRows,
        first_row: usize,
        last_expired: Option<i64>,
    ) -> Candidates<'a> {
        let files = self.files.get(&table).into_iter().flatten();
        let in_files = files.map(|file| file.max_time).max();
        let in_memory = self.older_memtable_rows(index, table);
        let elsewhere = in_memory
            .map(|rows| rows.time_range().1)
            .max()
            .max(last_expired);

        // After a later delete or split, the cache lacks rows that are still visible to an older
        // view, to the child shard or in a backup.
        let memtable = &self.memtables[index];
        let last_delete = self.tombstones.last().map(|tombstone| tombstone.index);
        let has_later_delete = memtable.sealed_at.is_some() && last_delete >= memtable.sealed_at;
        let is_complete = !has_later_delete && !self.range.is_narrower_than(memtable.range_version);
        let cache = self.last_cache.get(table).filter(|_| is_complete);
        let limit_of = |key: &[u8]| {
            cache
                .map_or(in_files, |cache| cache.newest_time(key))
                .max(elsewhere)
        };

        match in_files.max(elsewhere) {
            Some(max_limit) => rows.times_up_to(first_row, max_limit, limit_of),
            None => Candidates::new(),
        }
    }

    /// Returns whether the files of a lookup for `rows` are local and small enough.
    fn is_lookup_affordable(&self, request: &ScanRequest, rows: &TableRows) -> bool {
        let devices = request.estimate_matching_series(usize::MAX) as u64;
        let cost = |file: &Arc<FileMeta>| {
            if file.is_tiered() {
                u64::MAX
            } else {
                file.rows.min(devices.saturating_mul(ROWS_PER_DEVICE))
            }
        };
        let costs = self.matching_files(request).map(cost);
        costs.fold(0, u64::saturating_add)
            <= MIN_LOOKUP_ROWS.max(rows.rows() as u64 * LOOKUP_ROWS_PER_ROW)
    }

    /// Returns the times of the `candidates` that a source before the memtable at `index` has.
    /// Deleted rows and those of other shards count too.
    fn look_up(
        &self,
        index: usize,
        request: &ScanRequest,
        mut candidates: Candidates<'_>,
    ) -> Result<Overlap> {
        candidates
            .values_mut()
            .for_each(|times| times.sort_unstable());

        let files = self
            .matching_files(request)
            .map(|file| self.parquet.scan(file, request));
        let memtables = self
            .older_memtable_rows(index, request.table.id)
            .filter(|rows| rows.may_match(request))
            .map(|rows| Ok(rows.sorted(request).read(request)));

        let tags = KeyColumns::for_table(&request.table);
        let mut overlap = Overlap::Disjoint;
        for source in files.chain(memtables) {
            for batch in source? {
                let batch = batch?;
                let times: &[i64] = batch
                    .column(0)
                    .as_primitive::<TimestampNanosecondType>()
                    .values();
                let runs = SeriesRuns::with_keys(&batch, tags);
                for run in 0..runs.len() {
                    let Some(wanted) = candidates.get(runs.key(run)) else {
                        continue;
                    };
                    for &time in &times[runs.start(run)..runs.end(run)] {
                        if wanted.binary_search(&time).is_ok() {
                            overlap = overlap.union(Overlap::Within(time, time));
                        }
                    }
                }
            }
        }

        Ok(overlap)
    }
}

/// Returns a filter for the devices of `candidates`, if there are few.
fn device_filter(table: &TableSchema, candidates: &Candidates<'_>) -> Option<TagFilter> {
    let tag = *table.tags().first()?;
    if tag.kind != (ColumnKind::Tag { position: 0 }) || candidates.len() > MAX_LOOKUP_DEVICES {
        return None;
    }
    let devices: BTreeSet<Option<String>> = candidates
        .keys()
        .map(|key| {
            let device = KeyTags::new(key).next()?;
            Some(device.expect("series keys are well-formed")?.into_owned())
        })
        .collect();
    Some(TagFilter {
        column: tag.id,
        values: devices.into_iter().collect(),
    })
}

/// Labels each source with the position of the first source of its group.
///
/// `spans` has the first and last time of each source, in write order. `overlap_of` is called only
/// for a source whose span intersects that of an older one.
fn label_groups(spans: &[(i64, i64)], overlap_of: impl Fn(usize) -> Overlap) -> Vec<usize> {
    let mut labels: Vec<usize> = (0..spans.len()).collect();
    let mut by_start = labels.clone();
    by_start.sort_unstable_by_key(|&source| spans[source]);
    for (position, &a) in by_start.iter().enumerate() {
        let following = by_start[position + 1..].iter();
        for &b in following.take_while(|&&b| spans[b].0 <= spans[a].1) {
            let first = spans[b].0;
            let last = spans[a].1.min(spans[b].1);
            let kept = labels[a].min(labels[b]);
            let replaced = labels[a].max(labels[b]);
            if kept != replaced
                && let Some(shared) = overlap_of(a.max(b)).times()
                && first.max(*shared.start()) <= last.min(*shared.end())
            {
                let members = labels.iter_mut().filter(|label| **label == replaced);
                members.for_each(|label| *label = kept);
            }
        }
    }
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_are_grouped_only_where_the_newer_one_may_share_rows() {
        use Overlap::{Disjoint, Unknown, Within};
        let spans = [(0, 10), (8, 20), (18, 30), (5, 25), (40, 50)];
        for (overlaps, expected) in [
            (
                [Unknown, Disjoint, Disjoint, Disjoint, Unknown],
                [0, 1, 2, 3, 4],
            ),
            (
                [Unknown, Unknown, Disjoint, Disjoint, Unknown],
                [0, 0, 2, 3, 4],
            ),
            (
                [Disjoint, Within(11, 20), Disjoint, Within(22, 23), Unknown],
                [0, 1, 2, 2, 4],
            ),
            (
                [Disjoint, Disjoint, Within(20, 20), Within(10, 10), Unknown],
                [0, 0, 0, 0, 4],
            ),
        ] {
            assert_eq!(label_groups(&spans, |source| overlaps[source]), expected);
        }
    }
}
