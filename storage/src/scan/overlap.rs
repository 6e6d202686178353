//! Divides the rows of a scan into groups that can be read separately, so that nearly all need no
//! merge (docs/design/reasons.md#scans).
//!
//! A row of a memtable that is newer than all earlier rows of its series cannot be in an older
//! source, and the last-value cache knows those times. The few other rows are looked up there. A
//! file records the times at which its memtable had such rows, so that most files need no lookup.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Catalog, ColumnId, LogIndex, TableId, TableSchema};

use super::comparison::SourceRef;
use super::live_files::LiveFiles;
use super::{BatchIter, ParallelScan, ReadView, RunColumns, ScanColumn, ScanRequest};
use crate::Result;
use crate::file_meta::FileMeta;
use crate::memtable::TableRows;
use crate::overlap::Overlap;
use crate::row_set::RowSet;
use crate::shared_rows::{FieldSet, SharedRows, SourceLink, select_versions};

/// A flush may read the keys of this many file rows per row of the memtable, which costs a small
/// part of what writing that row did. It may always read [`MIN_LOOKUP_ROWS`].
const LOOKUP_ROWS_PER_ROW: u64 = 8;
const MIN_LOOKUP_ROWS: u64 = 4 << 20;
/// Estimated number of rows that a lookup reads per device and file.
const ROWS_PER_DEVICE: u64 = 32 << 10;

/// Rows of a request that have no version outside the group, apart from replaced ones.
#[derive(Clone, Debug)]
pub(crate) struct SourceGroup {
    /// The sources in write order, each with its rows that are not in the group.
    pub(crate) sources: Vec<(SourceRef, RowSet)>,
    /// Whether there is only one source, and none of the rows has two versions in the group.
    pub(crate) is_unique: bool,
}

/// The shared rows of each pair of sources that has some, by the newer and then the older source's
/// index. A memtable with duplicate rows is paired with itself.
type Links = BTreeMap<(usize, usize), SharedRows>;

impl ReadView {
    /// Reads the same rows as [`scan`](ReadView::scan) in no particular order, merging only rows
    /// that have several versions. Blocks while it examines new rows.
    pub fn scan_unordered(&self, request: &ScanRequest) -> Result<BatchIter> {
        let options = ParallelScan {
            max_streams: 1,
            skips_sorting: true,
            runs: RunColumns::None,
        };
        Ok(self.scan_parallel(request, options)?.swap_remove(0))
    }

    /// Returns the rows of a [prepared](ReadView::prepare_request) request in groups that can be
    /// read separately, with its projection. Blocks while it examines new rows.
    pub(crate) fn independent_groups(&self, request: &ScanRequest) -> Result<Vec<SourceGroup>> {
        self.independent_groups_except(request, |_| false)
    }

    /// Like [`independent_groups`](ReadView::independent_groups), but passes each file whose times
    /// no other source has to `consume`, and leaves it out if that returns `true`. Such a file costs
    /// no allocation.
    pub(super) fn independent_groups_except(
        &self,
        request: &ScanRequest,
        mut consume: impl FnMut(&FileMeta) -> bool,
    ) -> Result<Vec<SourceGroup>> {
        if request.times.is_empty() {
            return Ok(Vec::new());
        }

        let files = Vec::from_iter(self.matching_files(request));
        let memtables = Vec::from_iter(self.matching_memtables(request, self.memtables.len()));
        let spans = files.iter().map(|file| (file.min_time, file.max_time));
        let spans = Vec::from_iter(spans.chain(memtables.iter().map(SourceRef::time_range)));
        let files = files.into_iter().zip(find_isolated(&spans));
        let sources: Vec<SourceRef> = files
            .filter(|(file, is_isolated)| !(*is_isolated && consume(file)))
            .map(|(file, _)| SourceRef::File(file.clone()))
            .chain(memtables)
            .collect();

        let mut links = self.find_links(&sources, request)?;
        let labels = label_groups(sources.len(), links.keys().copied());

        // Where the shared rows are not known, all connected sources are merged entirely.
        let mut is_merged = vec![false; sources.len()];
        for (&(newer, _), shared) in &links {
            is_merged[labels[newer]] |= shared.known().is_none();
        }
        links.retain(|&(newer, _), _| !is_merged[labels[newer]]);

        let links = links.iter().map(|(&(newer, older), shared)| SourceLink {
            older,
            newer,
            rows: shared.known().unwrap_or_default(),
            newer_end: sources[newer].end_position(),
        });
        let fields = FieldSet::required(fields_read(request));
        let selections = select_versions(sources.len(), &Vec::from_iter(links), fields);

        let mut unique = Vec::new();
        let mut merges: BTreeMap<usize, Vec<(SourceRef, RowSet)>> = BTreeMap::new();
        for ((source, label), selection) in sources.into_iter().zip(labels).zip(selections) {
            if is_merged[label] {
                merges
                    .entry(label)
                    .or_default()
                    .push((source, RowSet::default()));
                continue;
            }
            if !selection.merged.is_empty() {
                let others = selection.merged.complement();
                merges
                    .entry(label)
                    .or_default()
                    .push((source.clone(), others));
            }
            unique.push(SourceGroup {
                sources: vec![(source, selection.skipped)],
                is_unique: true,
            });
        }

        // A merge is one task, so it starts first.
        let merges = merges.into_values().map(|sources| SourceGroup {
            sources,
            is_unique: false,
        });
        Ok(merges.chain(unique).collect())
    }

    /// Returns those of the first `count` memtables that may have rows of `request`, in write order.
    fn matching_memtables(
        &self,
        request: &ScanRequest,
        count: usize,
    ) -> impl Iterator<Item = SourceRef> {
        let memtables = self.memtables[..count].iter().enumerate();
        memtables.filter_map(move |(index, memtable)| {
            let rows = memtable.tables.get(&request.table.id)?;
            rows.may_match(request)
                .then(|| SourceRef::Memtable(index, rows.clone()))
        })
    }

    /// Compares the sources that may share a row in the time range of `request`.
    fn find_links(&self, sources: &[SourceRef], request: &ScanRequest) -> Result<Links> {
        let mut links = Links::new();
        for (index, source) in sources.iter().enumerate() {
            if let SourceRef::Memtable(_, rows) = source {
                rows.charge_duplicate_check()?;
                links.insert((index, index), rows.duplicates());
            }
        }

        let start = *request.times.start();
        let end = *request.times.end();
        let spans = sources.iter().map(SourceRef::time_range);
        let spans = Vec::from_iter(spans.map(|(first, last)| (first.max(start), last.min(end))));
        let mut overlaps: Vec<Option<Overlap>> = vec![None; sources.len()];
        for (older, newer) in intersecting_pairs(&spans) {
            let overlap = match (overlaps[newer], &sources[newer]) {
                (Some(overlap), _) => overlap,
                (None, SourceRef::File(file)) => file.overlap,
                (None, SourceRef::Memtable(index, rows)) => {
                    rows.charge_late_row_check()?;
                    self.late_times(*index, rows, &request.table)
                }
            };
            overlaps[newer] = Some(overlap);

            let (first, last) = spans[older];
            if let Some(late) = overlap.times()
                && first.max(*late.start()) <= last.min(*late.end())
            {
                let shared = self.shared_rows(&sources[older], &sources[newer], &late, request)?;
                links.insert((newer, older), shared);
            }
        }

        links.retain(|_, shared| !shared.is_empty());
        Ok(links)
    }

    /// Reads one of the [independent groups](ReadView::independent_groups) of `request`.
    pub(crate) fn read_source_group(
        &self,
        group: &SourceGroup,
        request: &ScanRequest,
    ) -> Result<BatchIter> {
        self.restricted_to(group, request.table.id)
            .scan_by_time(request)
    }

    /// Returns a view that has only the rows of `group`, which are in `table`.
    pub(super) fn restricted_to(&self, group: &SourceGroup, table: TableId) -> ReadView {
        let mut files = Vec::new();
        let mut memtables = Vec::new();
        for (source, _) in &group.sources {
            match source {
                SourceRef::File(file) => files.push(file.clone()),
                SourceRef::Memtable(index, _) => memtables.push(self.memtables[*index].clone()),
            }
        }
        let sources = group.sources.iter();
        ReadView {
            files: LiveFiles::new([(table, files.into())].into()),
            memtables,
            skipped_rows: sources.map(|(s, rows)| (s.id(), rows.clone())).collect(),
            ..self.clone()
        }
    }

    /// Sets the overlap of `files`, which were flushed from the memtable sealed at `sealed_at`.
    pub(crate) fn record_overlap(
        &self,
        sealed_at: LogIndex,
        catalog: &Catalog,
        files: &mut [FileMeta],
    ) {
        let Some(index) = self
            .memtables
            .iter()
            .position(|memtable| memtable.sealed_at == Some(sealed_at))
        else {
            return;
        };
        for files in files.chunk_by_mut(|a, b| a.table == b.table) {
            // Series keys can only be read with a schema that has all their tags.
            if let Some((_, table)) = catalog.table(files[0].table)
                && let Some(rows) = self.memtables[index].tables.get(&table.id)
                && self
                    .prepare_request(&ScanRequest::full_table(table, 1))
                    .is_ok()
            {
                let overlap = self.sealed_overlap(index, rows, table);
                files.iter_mut().for_each(|file| file.overlap = overlap);
            }
        }
    }

    /// Returns the overlap of `rows`, which are in the sealed memtable at `index`. If looking up its
    /// late rows would delay the flush, they all count as shared.
    fn sealed_overlap(
        &self,
        index: usize,
        rows: &Arc<TableRows>,
        table: &Arc<TableSchema>,
    ) -> Overlap {
        let assumed = self.late_times(index, rows, table);
        let Some(late) = assumed.times() else {
            return assumed;
        };

        let request = ScanRequest {
            times: late.clone(),
            cancelled: self.parquet.closing().clone(),
            ..ScanRequest::full_table(table, 1)
        };
        // Older views may still show expired rows that this one has lost.
        let has_expired = *late.start() < self.cutoffs.of(table.database, table.id).0;
        if has_expired || !self.is_lookup_affordable(&request, rows) {
            return assumed;
        }

        let newer = SourceRef::Memtable(index, rows.clone());
        let mut overlap = Overlap::Disjoint;
        let files = self.matching_files(&request).cloned().map(SourceRef::File);
        for older in files.chain(self.matching_memtables(&request, index)) {
            let shared = self.shared_rows(&older, &newer, &late, &request);
            let Some(shared) = shared.as_ref().ok().and_then(SharedRows::known) else {
                return assumed;
            };
            let times = shared.iter().filter_map(|row| rows.time_at(row.newer));
            overlap = times.fold(overlap, |all, time| all.union(Overlap::Within(time, time)));
        }
        overlap
    }

    /// Returns the times of those of `rows`, in the memtable at `index`, that have expired or that
    /// are not known to be newer than all rows of their series in older sources.
    fn late_times(&self, index: usize, rows: &TableRows, table: &TableSchema) -> Overlap {
        let files = self.files.get(&table.id).into_iter().flatten();
        let in_files = files.map(|file| file.max_time).max();
        let last_expired = self.cutoffs.of(table.database, table.id).0.checked_sub(1);
        let elsewhere = self.memtables[..index]
            .iter()
            .filter_map(|memtable| Some(memtable.tables.get(&table.id)?.time_range().1))
            .max()
            .max(last_expired);

        // After a later delete or split, the cache lacks rows that are still visible to an older
        // view, to the child shard or in a backup.
        let memtable = &self.memtables[index];
        let last_delete = self.tombstones.last().map(|tombstone| tombstone.index);
        let has_later_delete = memtable.sealed_at.is_some() && last_delete >= memtable.sealed_at;
        let is_complete = !has_later_delete && !self.range.is_narrower_than(memtable.range_version);
        let cache = self.last_cache.get(table.id).filter(|_| is_complete);
        rows.find_late_rows(in_files.max(elsewhere), |key| {
            cache
                .map_or(in_files, |cache| cache.newest_time(key))
                .max(elsewhere)
        })
    }

    /// Returns whether the files of a lookup for `rows` are local and small enough.
    fn is_lookup_affordable(&self, request: &ScanRequest, rows: &TableRows) -> bool {
        let devices = rows.count_late_series() as u64;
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
}

fn fields_read(request: &ScanRequest) -> impl Iterator<Item = ColumnId> {
    let fields = request.table.fields().map(|field| field.id);
    let columns = request.columns();
    fields.filter(move |id| columns.contains(&ScanColumn::Column(*id)))
}

/// Returns whether each of `spans` intersects no other.
fn find_isolated(spans: &[(i64, i64)]) -> Vec<bool> {
    let mut by_start: Vec<usize> = (0..spans.len()).collect();
    // Write order is nearly time order, and the stable sort takes linear time for that.
    by_start.sort_by_key(|&source| spans[source].0);

    let mut is_isolated = vec![false; spans.len()];
    let mut end = None;
    for (position, &source) in by_start.iter().enumerate() {
        let (first, last) = spans[source];
        let next = by_start.get(position + 1);
        is_isolated[source] = end < Some(first) && next.is_none_or(|&next| last < spans[next].0);
        end = end.max(Some(last));
    }
    is_isolated
}

/// Returns the pairs of `spans` that intersect, as the lower and the higher index.
fn intersecting_pairs(spans: &[(i64, i64)]) -> Vec<(usize, usize)> {
    let mut by_start: Vec<usize> = (0..spans.len()).collect();
    by_start.sort_unstable_by_key(|&source| spans[source]);
    let mut pairs = Vec::new();
    for (position, &a) in by_start.iter().enumerate() {
        let intersecting = by_start[position + 1..]
            .iter()
            .take_while(|&&b| spans[b].0 <= spans[a].1);
        pairs.extend(intersecting.map(|&b| (a.min(b), a.max(b))));
    }
    pairs
}

/// Labels each of `sources` sources with the first source that `links` connect it to.
fn label_groups(sources: usize, links: impl Iterator<Item = (usize, usize)>) -> Vec<usize> {
    let mut labels: Vec<usize> = (0..sources).collect();
    for (a, b) in links {
        let kept = labels[a].min(labels[b]);
        let replaced = labels[a].max(labels[b]);
        if kept != replaced {
            let members = labels.iter_mut().filter(|label| **label == replaced);
            members.for_each(|label| *label = kept);
        }
    }
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn span_is_isolated_only_if_no_other_touches_it() {
        let spans = [(0, 30), (51, 60), (5, 6), (10, 11), (30, 50), (-9, -1)];
        assert_eq!(
            find_isolated(&spans),
            [false, true, false, false, false, true]
        );
    }

    #[test]
    fn sources_are_connected_through_those_that_they_intersect() {
        let pairs = intersecting_pairs(&[(0, 10), (40, 50), (18, 30), (10, 18), (51, 60)]);
        assert_eq!(pairs, [(0, 3), (2, 3)]);
        assert_eq!(label_groups(5, pairs.into_iter()), [0, 1, 0, 0, 4]);
    }
}
