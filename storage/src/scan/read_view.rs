//! The read view: a consistent capture of a shard's memtables and files, and source selection for
//! scans.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::record_batch::RecordBatch;
use model::time::DAY;
use model::{ColumnKind, ColumnType, Cutoffs, DatabaseId, Epoch, LogIndex, TableId, Timestamp};
use parking_lot::Mutex;

use super::live_files::{LiveFiles, retain_database};
use super::sources::{
    MERGE_INPUT_BATCHES, ScanSource, SourceData, coalesce_unless_filtered, group_overlapping,
    merge_input_rows, merge_request, project_batches, read_groups,
};
use super::{BatchIter, RunColumns, ScanColumn, ScanRequest};
use crate::file_meta::FileMeta;
use crate::hash_range::HashRange;
use crate::last_cache::LastCache;
use crate::materialized::Views;
use crate::memtable::{MemtableSnapshot, TableRows};
use crate::merge::projection_indices;
use crate::replication::Cursors;
use crate::row_set::RowSet;
use crate::scan_request::{KeyFilter, chain_streams};
use crate::schema_fence::SchemaFences;
use crate::shared_rows::SourceId;
use crate::sst::{FilePart, ParquetFiles};
use crate::tombstone::{TombstoneFilter, TombstoneList, updates_of};
use crate::{Error, Result, nonblocking};

/// Maximum number of day files that a scan by time merges at once, unless a single day has more.
/// The next constant limits their total columns, each of which needs a decoder.
pub(super) const MAX_FILES_PER_RANGE: usize = 32;
const MAX_DECODERS_PER_RANGE: usize = 1_024;

/// A memtable as captured by a read view.
#[derive(Clone)]
pub(crate) struct MemtableView {
    pub(crate) tables: MemtableSnapshot,
    /// The version of the shard's hash range under which its rows were written.
    pub(crate) range_version: Epoch,
    /// The log index of its seal; `None` for the active memtable.
    pub(crate) sealed_at: Option<LogIndex>,
}

/// The memtables and files of a shard as of one log index. The files stay on disk until the view is
/// dropped.
#[derive(Clone)]
pub struct ReadView {
    pub(crate) applied: Option<LogIndex>,
    /// The last log index covered by the files.
    pub(crate) flushed: Option<LogIndex>,
    pub(crate) files: LiveFiles,
    /// Sealed memtables, oldest first, then the active one.
    pub(crate) memtables: Vec<MemtableView>,
    /// The shard's hash range. Rows outside it belong to other shards.
    pub(crate) range: HashRange,
    pub(crate) cutoffs: Arc<Cutoffs>,
    pub(crate) views: Views,
    pub(crate) cursors: Cursors,
    /// The index of the last delete that this process has applied.
    pub(crate) last_delete: Option<LogIndex>,
    /// Number of edits that `views` reflects but `files` does not.
    pub(crate) edits_behind: u64,
    /// The log index at which each dropped table was dropped.
    pub(crate) dropped_tables: Arc<BTreeMap<u32, u64>>,
    pub(crate) schema_fences: SchemaFences,
    /// The pending deletes, oldest first. Those up to `flushed` are the manifest's.
    pub(crate) tombstones: Arc<TombstoneList>,
    pub(crate) last_cache: LastCache,
    /// The last-value files, which are not among `files`.
    pub(crate) last_values: LiveFiles,
    /// The tables whose latest rows were read from files since their last-value file was written.
    /// All views of a shard share the set.
    pub(crate) latest_readers: Arc<Mutex<BTreeSet<TableId>>>,
    pub(crate) parquet: Arc<ParquetFiles>,
    /// The rows that scans leave out. Only a view that was derived for one scan has any.
    pub(crate) skipped_rows: Vec<(SourceId, RowSet)>,
}

impl fmt::Debug for ReadView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let files: usize = self.files.values().map(|files| files.len()).sum();
        f.debug_struct("ReadView")
            .field("applied", &self.applied)
            .field("files", &files)
            .field("memtables", &self.memtables.len())
            .finish()
    }
}

impl ReadView {
    /// Returns the version of the shard's hash range in this view.
    pub fn range_version(&self) -> Epoch {
        self.range.version
    }

    /// Releases the files of all other databases, which must not be scanned afterwards.
    pub fn limit_to_database(&mut self, database: DatabaseId) {
        retain_database(&mut self.files, database);
        retain_database(&mut self.last_values, database);
    }

    /// Returns the range to filter by, if data written under `version` may contain rows of other
    /// shards.
    fn hash_filter_for(&self, version: Epoch) -> Option<HashRange> {
        self.range.is_narrower_than(version).then_some(self.range)
    }

    /// Returns the deletes and updates that may change rows of `request` in `file`.
    pub(super) fn file_tombstones(
        &self,
        file: &FileMeta,
        request: &ScanRequest,
    ) -> TombstoneFilter {
        TombstoneFilter::for_file(&self.tombstones, file).restrict_to(request)
    }

    /// Returns the deletes and updates that may change rows of `request` in the memtable sealed at `sealed_at`.
    pub(crate) fn memtable_tombstones(
        &self,
        sealed_at: Option<LogIndex>,
        request: &ScanRequest,
    ) -> TombstoneFilter {
        sealed_at.map_or_else(TombstoneFilter::default, |sealed_at| {
            TombstoneFilter::for_memtable(&self.tombstones, &request.table, sealed_at)
                .restrict_to(request)
        })
    }

    /// Returns the index of the last entry reflected in the view.
    pub fn applied(&self) -> Option<LogIndex> {
        self.applied
    }

    /// Reads the matching rows, sorted by (series key, time).
    ///
    /// # Errors
    ///
    /// [`Error::StaleSchema`] if the table was dropped or has rows with a newer schema than the
    /// request.
    pub fn scan(&self, request: &ScanRequest) -> Result<BatchIter> {
        self.scan_in_key_order(request, FilePart::SORTED)
    }

    /// Like [`scan`](ReadView::scan), but reads a file that needs no merge as `part` says.
    pub(super) fn scan_in_key_order(
        &self,
        request: &ScanRequest,
        part: FilePart,
    ) -> Result<BatchIter> {
        let request = self.prepare_request(request)?;
        let groups = group_overlapping(self.collect_sources(&request)?, ScanSource::key_range);
        Ok(read_groups(groups, self.parquet.clone(), request, part))
    }

    /// Reads the same rows as [`scan`](ReadView::scan), for callers that do not need series order.
    /// Older days come first, and a day stored in a single file is not merged. The rows of each
    /// series are in time order.
    pub fn scan_by_time(&self, request: &ScanRequest) -> Result<BatchIter> {
        self.scan_by_time_with(request, RunColumns::None)
    }

    /// Like [`scan_by_time`](ReadView::scan_by_time), but a batch may have some columns as `runs`.
    pub(super) fn scan_by_time_with(
        &self,
        request: &ScanRequest,
        runs: RunColumns,
    ) -> Result<BatchIter> {
        let request = self.prepare_request(request)?;
        let ranges = self.split_by_file_count(&request);
        if ranges.len() == 1 {
            let rows = self.scan_range_by_time(request.clone(), runs)?;
            return Ok(coalesce_unless_filtered(rows, &request));
        }
        let view = self.clone();
        let whole = request.clone();
        let rows = ranges.into_iter().map(move |times| {
            let request = ScanRequest {
                times,
                ..whole.clone()
            };
            view.scan_range_by_time(request, runs)
        });
        Ok(coalesce_unless_filtered(chain_streams(rows), &request))
    }

    /// Splits the request's time range at day boundaries to limit the files per merge. Otherwise,
    /// one row from 1970 in a memtable or `late/` file would overlap all later days and force a
    /// single merge of all of them. The cost is that such a source's timestamps are read once per
    /// range in which it has rows.
    fn split_by_file_count(&self, request: &ScanRequest) -> Vec<RangeInclusive<i64>> {
        let limit = (MAX_DECODERS_PER_RANGE / merge_request(request).projection.len())
            .min(MAX_FILES_PER_RANGE);
        self.split_at_days(request, limit)
    }

    /// Splits the request's time range so that at most `limit` day files begin in each part, unless
    /// a single day has more.
    pub(crate) fn split_at_days(
        &self,
        request: &ScanRequest,
        limit: usize,
    ) -> Vec<RangeInclusive<i64>> {
        // A file of merged days may begin before the request, where no range must start.
        let first_day = Timestamp(*request.times.start()).day();
        let mut days: Vec<i32> = self
            .matching_files(request)
            .filter(|file| file.day.is_some() || file.has_merged_days())
            .map(|file| file.first_day().max(first_day))
            .collect();
        days.sort_unstable();

        let mut ranges = Vec::new();
        let mut start = *request.times.start();
        let mut files = 0;
        for same_day in days.chunk_by(i32::eq) {
            if files > 0 && files + same_day.len() > limit {
                // This is not the first day, so its midnight does not overflow.
                let midnight = i64::from(same_day[0]) * DAY;
                ranges.push(start..=midnight - 1);
                (start, files) = (midnight, 0);
            }
            files += same_day.len();
        }

        ranges.push(start..=*request.times.end());
        ranges
    }

    fn scan_range_by_time(&self, request: ScanRequest, runs: RunColumns) -> Result<BatchIter> {
        let mut sources = self.collect_sources(&request)?;
        let first_tag = request.table.tags().first().map(|tag| tag.id);
        if sources.len() > 1 && request.tags.iter().any(|tag| Some(tag.column) == first_tag) {
            sources.retain(|source| self.may_have_rows(source, &request));
        }
        // Sources with disjoint time ranges cannot contain the same row.
        let ranges = group_overlapping(sources, ScanSource::time_range);
        let groups = ranges
            .into_iter()
            .flat_map(|group| group_overlapping(group, ScanSource::key_range))
            .collect();
        Ok(read_groups(
            groups,
            self.parquet.clone(),
            request,
            FilePart {
                runs,
                ..FilePart::STORED
            },
        ))
    }

    /// Returns whether a source may have rows for the requested devices. A `late/` file is probed,
    /// because it forces a merge of the many days it spans but has no rows for most devices.
    fn may_have_rows(&self, source: &ScanSource, request: &ScanRequest) -> bool {
        match &source.data {
            SourceData::File(file, _) if file.day.is_none() && !file.has_merged_days() => {
                let times = ScanRequest {
                    projection: vec![ScanColumn::Time],
                    fields: Vec::new(),
                    predicates: Vec::new(),
                    ..request.clone()
                };
                // An error is reported later, when the file is read.
                !matches!(
                    self.parquet.scan(file, &times).map(|mut rows| rows.next()),
                    Ok(None)
                )
            }
            _ => true,
        }
    }

    /// Collects the result of [`latest_rows`](ReadView::latest_rows).
    pub fn latest(&self, request: &ScanRequest) -> Result<Option<Vec<RecordBatch>>> {
        match self.latest_rows(request)? {
            Some(rows) => rows.collect::<Result<_>>().map(Some),
            None => Ok(None),
        }
    }

    /// Reads the latest fully merged row of each series that matches the tag filters, unless it is
    /// before the start of `request.times`. The end time is ignored.
    ///
    /// Returns `None` if the table is neither in the last-value cache nor has a usable last-value
    /// file, in which case the caller must scan (docs/design/guarantees.md#11).
    pub fn latest_rows(&self, request: &ScanRequest) -> Result<Option<BatchIter>> {
        let input_request = merge_request(request);
        let columns = projection_indices(&input_request.projection, &request.projection);
        let rows = self.latest_rows_in_layout(&input_request)?;
        Ok(rows.map(|rows| project_batches(rows, columns)))
    }

    /// Like [`latest_rows`](ReadView::latest_rows), for a request in the merge layout. It may have
    /// masks if the view [has them](ReadView::has_field_masks).
    pub(super) fn latest_rows_in_layout(&self, request: &ScanRequest) -> Result<Option<BatchIter>> {
        let request = self.prepare_request(&ScanRequest {
            times: *request.times.start()..=i64::MAX,
            ..request.clone()
        })?;
        if !self.has_cached_latest(request.table.id) && !request.selects_devices() {
            self.latest_readers.lock().insert(request.table.id);
        }

        let Some(mut sources) = self.flushed_latest_sources(&request)? else {
            return Ok(None);
        };

        for memtable in &self.memtables {
            if let Some(rows) = memtable
                .tables
                .get(&request.table.id)
                .filter(|rows| rows.may_match(&request))
            {
                let tombstones = self.memtable_tombstones(memtable.sealed_at, &request);
                // If the last row of a series is deleted, any earlier one may take its place.
                let candidates = if tombstones.is_empty() {
                    nonblocking::charge_rows(|| rows.search_cost(&request))?;
                    rows.last_rows(&request)
                } else {
                    nonblocking::charge_rows(|| rows.sort_cost(&request))?;
                    rows.sorted(&request)
                };
                let source = ScanSource {
                    data: SourceData::Memory(candidates),
                    hash_filter: self.hash_filter_for(memtable.range_version),
                    tombstones,
                };
                sources.rows.push(source.read(&self.parquet, &request)?);
            }
        }

        let batches = sources.last_rows(&request).map(move |batch| {
            if request.cancelled.load(Ordering::Relaxed) {
                Err(Error::Closed {
                    resource: format!("the latest-row lookup in {}", request.table.name),
                })
            } else {
                batch
            }
        });
        Ok(Some(Box::new(batches)))
    }

    /// Returns whether the table may have rows without the routing tag. Unlike the rows of a device,
    /// those can be in several shards. Based on statistics only.
    pub fn may_lack_routing_tag(&self, table: TableId) -> bool {
        // Keys without the routing tag sort first.
        let mut files = self.files.get(&table).into_iter().flatten();
        files.any(|file| file.min_key.first() != Some(&1))
            || self
                .memtable_rows(table)
                .any(|rows| rows.lacks_routing_tag())
    }

    /// Returns a view whose scans also have the expired rows that are still stored.
    pub fn with_expired_rows(&self) -> ReadView {
        ReadView {
            cutoffs: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns whether the table is in the last-value cache or has no files, so that its latest
    /// rows can be found without reading files.
    pub(crate) fn has_cached_latest(&self, table: TableId) -> bool {
        self.last_cache.get(table).is_some()
            || self.files.get(&table).is_none_or(|files| files.is_empty())
    }

    /// Returns an upper bound on the rows that [`scan`](ReadView::scan) returns, based on
    /// statistics only.
    pub fn estimate_rows(&self, request: &ScanRequest) -> u64 {
        let Ok(request) = self.prepare_request(request) else {
            return u64::MAX;
        };
        let files: u64 = self.matching_files(&request).map(|f| f.rows).sum();
        let in_memory = self.memtable_rows(request.table.id);
        files
            + in_memory
                .filter(|rows| rows.may_match(&request))
                .map(|rows| rows.rows() as u64)
                .sum::<u64>()
    }

    /// Returns the maximum number of file columns that [`scan`](ReadView::scan) decodes
    /// concurrently. Each holds a decoded page or band and a decompressor, a few hundred KB.
    pub fn max_decoders(&self, request: &ScanRequest) -> usize {
        self.prepare_request(request).map_or(0, |request| {
            self.matching_files(&request).count() * merge_request(&request).projection.len()
        })
    }

    /// Estimates the memory in bytes that [`scan`](ReadView::scan) uses, excluding the batches it
    /// returns: the sort order of the memtables, and one batch per source of the largest merge.
    /// Based on statistics only. Returns 0 for a request that a scan would reject.
    pub fn estimate_scan_bytes(&self, request: &ScanRequest) -> usize {
        self.estimate_merge_bytes(request, |file| (&file.min_key, &file.max_key))
    }

    /// Like [`estimate_scan_bytes`](ReadView::estimate_scan_bytes), for a scan of one of the
    /// [`time_ranges`](ReadView::time_ranges) at a time. It merges only files that share a day.
    pub fn estimate_time_range_bytes(&self, request: &ScanRequest) -> usize {
        self.estimate_merge_bytes(request, |file| (file.first_day(), file.last_day()))
    }

    /// Estimates the memory of a scan that merges the files whose ranges overlap.
    fn estimate_merge_bytes<'a, T: Ord + Copy>(
        &'a self,
        request: &ScanRequest,
        range_of: impl Fn(&'a FileMeta) -> (T, T),
    ) -> usize {
        let Ok(request) = self.prepare_request(request) else {
            return 0;
        };

        let width = row_bytes(&merge_request(&request));
        let mut files: Vec<((T, T), u64)> = self
            .matching_files(&request)
            .map(|file| (range_of(file), file.rows))
            .collect();
        files.sort_by_key(|((start, _), _)| *start);
        let mut group: Vec<usize> = Vec::new();
        let mut group_end: Option<T> = None;

        let merge_bytes = |group: &[usize]| {
            // `scan_by_time` may merge fewer sources at once, in larger batches.
            let limit = merge_input_rows(request.batch_rows, group.len())
                * group.len().max(MERGE_INPUT_BATCHES);
            group
                .iter()
                .map(|rows| request.batch_rows.min(*rows))
                .sum::<usize>()
                .min(limit)
                .saturating_mul(width)
        };

        let mut largest = 0;
        for ((start, end), rows) in files {
            if Some(start) > group_end {
                largest = largest.max(merge_bytes(&group));
                group.clear();
            }
            group.push(rows as usize);
            group_end = group_end.max(Some(end));
        }

        let in_memory = self
            .memtable_rows(request.table.id)
            .filter(|rows| rows.may_match(&request));
        let memtable_bytes =
            |rows: &Arc<TableRows>| rows.sort_index_bytes(&request) + merge_bytes(&[rows.rows()]);
        largest.max(merge_bytes(&group)) + in_memory.map(memtable_bytes).sum::<usize>()
    }

    /// Estimates the memory in bytes that [`latest`](ReadView::latest) uses, including its result.
    /// The last-value cache itself belongs to the shard and is not counted.
    pub fn estimate_latest_bytes(&self, request: &ScanRequest) -> usize {
        if !self.has_cached_latest(request.table.id) {
            return self.estimate_scan_bytes(request);
        }
        let cached = self
            .last_cache
            .get(request.table.id)
            .map_or(0, |cached| cached.len());
        let row_bytes = row_bytes(&merge_request(request));
        let has_unflushed_delete = self.tombstones.last().map(|last| last.index) > self.flushed;
        let in_memory = self.memtable_rows(request.table.id).map(|rows| {
            if has_unflushed_delete {
                rows.last_rows_bytes(request, row_bytes) + rows.sort_index_bytes(request)
            } else {
                rows.last_rows_bytes(request, row_bytes)
            }
        });
        request.estimate_matching_series(cached) * row_bytes + in_memory.sum::<usize>()
    }

    /// Validates the request's schema and applies the retention cutoff to its time range.
    ///
    /// Fails if rows may have columns that the schema does not know. An unknown tag would merge
    /// distinct series, and an unknown field would make `SELECT *` omit acknowledged data. Also
    /// fails if the table was dropped or altered, because its names may now have another meaning.
    pub(crate) fn prepare_request(&self, request: &ScanRequest) -> Result<ScanRequest> {
        let table = &request.table;
        let in_files = self
            .files
            .get(&table.id)
            .into_iter()
            .flatten()
            .map(|f| f.schema_version);
        let in_memory = self
            .memtable_rows(table.id)
            .map(|rows| rows.schema_version());
        let fence = self.schema_fences.min_version(table.id);
        let updates = updates_of(&self.tombstones, table.id).map(|update| update.schema_version);
        let newest = in_files
            .chain(in_memory)
            .chain(updates)
            .fold(fence, u32::max);

        let is_dropped = self.dropped_tables.contains_key(&table.id.0);
        if is_dropped || newest > table.version {
            let newest = (!is_dropped).then_some(newest);
            return Err(Error::StaleSchema {
                table: table.name.clone(),
                planned: table.version,
                newest,
            });
        }

        let mut request = request.clone();
        let cutoff = self.cutoffs.of(table.database, table.id).0;
        request.times = cutoff.max(*request.times.start())..=*request.times.end();
        Ok(request)
    }

    /// Returns the table's rows in each memtable.
    pub(crate) fn memtable_rows(&self, table: TableId) -> impl Iterator<Item = &Arc<TableRows>> {
        self.memtables
            .iter()
            .filter_map(move |memtable| memtable.tables.get(&table))
    }

    pub(crate) fn matching_files<'a>(
        &'a self,
        request: &ScanRequest,
    ) -> impl Iterator<Item = &'a Arc<FileMeta>> {
        let filter = KeyFilter::new(request);
        let may_match = move |file: &&Arc<FileMeta>| {
            file.may_overlap(&request.times) && filter.may_match_range(&file.min_key, &file.max_key)
        };
        self.files
            .get(&request.table.id)
            .into_iter()
            .flatten()
            .filter(may_match)
    }

    /// Returns the rows of a source that scans leave out.
    pub(crate) fn skipped_in(&self, source: SourceId) -> RowSet {
        let entry = self.skipped_rows.iter().find(|(id, _)| *id == source);
        entry.map_or_else(RowSet::default, |(_, rows)| rows.clone())
    }

    /// Returns `file` as a source of `request`.
    pub(super) fn file_source(&self, file: &Arc<FileMeta>, request: &ScanRequest) -> ScanSource {
        ScanSource {
            data: SourceData::File(file.clone(), self.skipped_in(SourceId::of_file(file))),
            hash_filter: self.hash_filter_for(file.range_version),
            tombstones: self.file_tombstones(file, request),
        }
    }

    /// Returns all sources that may have matching rows, in write order.
    pub(super) fn collect_sources(&self, request: &ScanRequest) -> Result<Vec<ScanSource>> {
        if request.times.is_empty() {
            return Ok(Vec::new());
        }

        let files = self.matching_files(request);
        let mut sources: Vec<ScanSource> = files.map(|f| self.file_source(f, request)).collect();
        for memtable in &self.memtables {
            if let Some(rows) = memtable
                .tables
                .get(&request.table.id)
                .filter(|rows| rows.may_match(request))
            {
                nonblocking::charge_rows(|| rows.sort_cost(request))?;
                let sorted = rows.sorted_except(request, &self.skipped_in(rows.id()));
                if sorted.len() > 0 {
                    sources.push(ScanSource {
                        data: SourceData::Memory(sorted),
                        hash_filter: self.hash_filter_for(memtable.range_version),
                        tombstones: self.memtable_tombstones(memtable.sealed_at, request),
                    });
                }
            }
        }

        Ok(sources)
    }
}

/// Returns the approximate size in bytes of one projected row.
pub(super) fn row_bytes(request: &ScanRequest) -> usize {
    const NUMBER_BYTES: usize = 8;
    const STRING_BYTES: usize = 32;
    let bytes = |column: &ScanColumn| match column {
        ScanColumn::Time => NUMBER_BYTES,
        ScanColumn::Column(id) => match request.table.column_by_id(*id).map(|column| column.kind) {
            Some(ColumnKind::Field(kind)) if kind != ColumnType::Str => NUMBER_BYTES,
            _ => STRING_BYTES,
        },
    };
    request.projection.iter().map(bytes).sum()
}
