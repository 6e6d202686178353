//! The view: what was captured together, and how a question finds its sources in it.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::record_batch::RecordBatch;
use model::{ColumnKind, ColumnType, Epoch, LogIndex, TableId, Timestamp};

use super::parts::{Part, Source, WHOLE_BATCHES, few_together, for_merge, one_after_the_other, overlapping, read_groups, rows_of_each};
use super::{KeyFilter, Rows, ScanColumn, ScanRequest};
use crate::batch_bytes::trimmed;
use crate::last_rows::{self, LastRows};
use crate::manifest::FileMeta;
use crate::memtable::{Captured, TableRows};
use crate::merge::{merge, places};
use crate::parquet_file::ParquetFiles;
use crate::range::HashRange;
use crate::{Error, Result};

/// Files of days that a scan by time merges at once, unless one day has more; and their columns, each of which takes a decoder.
const SPAN_FILES: usize = 32;
const SPAN_DECODERS: usize = 1_024;

/// The live files of each table in their order of writes. A file stays on disk while somebody holds its `Arc`.
pub(crate) type LiveFiles = Arc<HashMap<TableId, Vec<Arc<FileMeta>>>>;

/// A memtable as a view holds it.
#[derive(Clone)]
pub(crate) struct InMemory {
    pub(crate) tables: Captured,
    /// The version of the shard's range under which its rows were written.
    pub(crate) range_version: Epoch,
}

/// Memtable and files of one shard as of one log index; files stay on disk until it is dropped.
#[derive(Clone)]
pub struct View {
    pub(crate) applied: Option<LogIndex>,
    /// The index that the files reach.
    pub(crate) flushed: Option<LogIndex>,
    pub(crate) files: LiveFiles,
    /// Sealed memtables, oldest first, then the active one.
    pub(crate) memtables: Vec<InMemory>,
    /// Rows outside are other shards'.
    pub(crate) range: HashRange,
    pub(crate) cutoffs: Arc<BTreeMap<u32, i64>>,
    /// Tables that were dropped.
    pub(crate) dropped: Arc<BTreeMap<u32, u64>>,
    pub(crate) last_rows: LastRows,
    pub(crate) parquet: Arc<ParquetFiles>,
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let files: usize = self.files.values().map(Vec::len).sum();
        f.debug_struct("View").field("applied", &self.applied).field("files", &files).field("memtables", &self.memtables.len()).finish()
    }
}

impl View {
    /// The version of the shard's range that it shows.
    pub fn range_version(&self) -> Epoch {
        self.range.version
    }

    /// The shard's range, if what was written under this version may hold rows of others.
    fn within(&self, version: Epoch) -> Option<HashRange> {
        self.range.is_narrower_than(version).then_some(self.range)
    }

    /// The last entry that the view shows.
    pub fn applied(&self) -> Option<LogIndex> {
        self.applied
    }

    /// Reads the request's rows in order of (series key, time).
    pub fn scan(&self, request: &ScanRequest) -> Result<Rows> {
        let request = self.visible(request)?;
        let groups = overlapping(self.parts(&request), Part::keys);
        Ok(read_groups(groups, self.parquet.clone(), request))
    }

    /// The same rows for a reader who does not need the series in order: older days come first, and a day that is in one
    /// file is not merged. The rows of each series are in order of time.
    pub fn scan_by_time(&self, request: &ScanRequest) -> Result<Rows> {
        let request = self.visible(request)?;
        let (spans, batch_rows) = (self.few_files_each(&request), request.batch_rows);
        if spans.len() == 1 {
            return Ok(few_together(self.span_by_time(request), batch_rows));
        }
        let view = self.clone();
        let rows = spans.into_iter().map(move |times| Ok(view.span_by_time(ScanRequest { times, ..request.clone() })));
        Ok(few_together(one_after_the_other(rows), batch_rows))
    }

    /// Cuts a request's time between days. One row of 1970 in a memtable or a `late/` file makes it overlap with all days since, which
    /// would be merged with it at once. The price: its times are gone through for each span that it has rows of.
    fn few_files_each(&self, request: &ScanRequest) -> Vec<RangeInclusive<i64>> {
        let most = (SPAN_DECODERS / for_merge(request).projection.len()).min(SPAN_FILES);
        let mut days: Vec<i32> = self.files_for(request).filter_map(|file| file.day).collect();
        days.sort_unstable();
        let (mut spans, mut start, mut files) = (Vec::new(), *request.times.start(), 0);
        for of_day in days.chunk_by(i32::eq) {
            if files > 0 && files + of_day.len() > most {
                // It is not the first day, so its midnight is a time.
                let midnight = i64::from(of_day[0]) * Timestamp::DAY;
                spans.push(start..=midnight - 1);
                (start, files) = (midnight, 0);
            }
            files += of_day.len();
        }
        spans.push(start..=*request.times.end());
        spans
    }

    fn span_by_time(&self, request: ScanRequest) -> Rows {
        let mut parts = self.parts(&request);
        let device = request.table.tags().first().map(|tag| tag.id);
        if parts.len() > 1 && request.tags.iter().any(|tag| Some(tag.column) == device) {
            parts.retain(|part| self.may_have_rows(part, &request));
        }
        // Sources that have no time in common have no row in common.
        let spans = overlapping(parts, Part::times);
        let groups = spans.into_iter().flat_map(|span| overlapping(span, Part::keys)).collect();
        read_groups(groups, self.parquet.clone(), request)
    }

    /// Whether a part may have rows of the wanted devices. A `late/` file is asked: it reaches over many days, which are all
    /// merged with it, and has no row of most devices.
    fn may_have_rows(&self, part: &Part, request: &ScanRequest) -> bool {
        match &part.source {
            Source::File(file) if file.day.is_none() => {
                let times = ScanRequest { projection: vec![ScanColumn::Time], ..request.clone() };
                // An error is told when the file is read.
                !matches!(self.parquet.scan(file, &times).map(|mut rows| rows.next()), Ok(None))
            }
            _ => true,
        }
    }

    /// The newest row of each series that passes the tag filters, if it is not before `request.times` (where these end is ignored),
    /// whole rows only; `None` where only the files can tell (docs/rules.md#11).
    pub fn latest(&self, request: &ScanRequest) -> Result<Option<Vec<RecordBatch>>> {
        let request = self.visible(&ScanRequest { times: *request.times.start()..=i64::MAX, ..request.clone() })?;
        if !self.knows_newest(request.table.id) {
            return Ok(None);
        }
        let whole = for_merge(&request);
        let mut sources: Vec<Rows> = self.last_rows.get(request.table.id).map(|known| known.read(&whole)).into_iter().collect();
        for memtable in &self.memtables {
            if let Some(rows) = memtable.tables.get(&request.table.id).filter(|rows| rows.may_match(&request)) {
                let part = Part { source: Source::Memory(rows.newest(&whole)), within: self.within(memtable.range_version) };
                sources.push(part.read(&self.parquet, &whole)?);
            }
        }
        let merged = merge(&whole.table, &whole.projection, &whole.projection, sources, whole.batch_rows);
        let places = places(&whole.projection, &request.projection);
        let newest = last_rows::last_of_each_series(&whole.table, merged);
        let batches = newest.map(|batch| match request.stopped.load(Ordering::Relaxed) {
            true => Err(Error::Closed { what: format!("a search for the newest rows of {}", request.table.name) }),
            false => Ok(trimmed(batch?.project(&places).expect("the places are in the batch"))),
        });
        batches.collect::<Result<_>>().map(Some)
    }

    /// Whether the newest rows of a table's files are at hand, or there are no files; otherwise only the files can tell.
    pub(crate) fn knows_newest(&self, table: TableId) -> bool {
        self.last_rows.get(table).is_some() || self.files.get(&table).is_none_or(Vec::is_empty)
    }

    /// An upper bound of the rows that [`scan`](View::scan) would give, from statistics alone.
    pub fn estimate(&self, request: &ScanRequest) -> u64 {
        let Ok(request) = self.visible(request) else { return u64::MAX };
        let files: u64 = self.files_for(&request).map(|f| f.rows).sum();
        let in_memory = self.in_memory(request.table.id);
        files + in_memory.filter(|rows| rows.may_match(&request)).map(|rows| rows.rows() as u64).sum::<u64>()
    }

    /// How many columns of files [`scan`](View::scan) decodes at once at most: each holds a page and a decompressor, some hundred KB.
    pub fn decoders(&self, request: &ScanRequest) -> usize {
        self.visible(request).map_or(0, |request| self.files_for(&request).count() * for_merge(&request).projection.len())
    }

    /// About how many bytes [`scan`](View::scan) holds besides the batches that it has given, from statistics alone: the order
    /// of what is in memory, and a batch of each source of the largest group that is merged. Nothing for a request that a
    /// scan refuses.
    pub fn scan_bytes(&self, request: &ScanRequest) -> usize {
        let Ok(request) = self.visible(request) else { return 0 };
        let width = row_bytes(&for_merge(&request));
        let mut files: Vec<&Arc<FileMeta>> = self.files_for(&request).collect();
        files.sort_by(|a, b| a.min_key.cmp(&b.min_key));
        let (mut group, mut reach): (Vec<usize>, &[u8]) = (Vec::new(), &[]);
        let held = |group: &[usize]| {
            // `scan_by_time` may merge fewer at once, in larger batches.
            let most = rows_of_each(request.batch_rows, group.len()) * group.len().max(WHOLE_BATCHES);
            group.iter().map(|rows| request.batch_rows.min(*rows)).sum::<usize>().min(most).saturating_mul(width)
        };
        let mut largest = 0;
        for file in files {
            if *file.min_key > *reach {
                largest = largest.max(held(&group));
                group.clear();
            }
            group.push(file.rows as usize);
            reach = reach.max(&file.max_key);
        }
        let in_memory = self.in_memory(request.table.id).filter(|rows| rows.may_match(&request));
        let of_memory = |rows: &Arc<TableRows>| rows.order_bytes(&request) + held(&[rows.rows()]);
        largest.max(held(&group)) + in_memory.map(of_memory).sum::<usize>()
    }

    /// About how many bytes [`latest`](View::latest) takes and gives. The rows that are kept at hand are the shard's, whoever asks.
    pub fn latest_bytes(&self, request: &ScanRequest) -> usize {
        if !self.knows_newest(request.table.id) {
            return self.scan_bytes(request);
        }
        let known = self.last_rows.get(request.table.id).map_or(0, |known| known.len());
        let row_bytes = row_bytes(&for_merge(request));
        let in_memory = self.in_memory(request.table.id).map(|rows| rows.newest_bytes(request, row_bytes));
        request.series_among(known) * row_bytes + in_memory.sum::<usize>()
    }

    /// The request without the rows that retention hides. Refused if rows may have columns that its schema does not know: of
    /// a tag, it would take two series for one; of a field, `SELECT *` would lack what was acknowledged before it was asked. Refused
    /// too if the table was dropped: there may be another of its name by now.
    pub(super) fn visible(&self, request: &ScanRequest) -> Result<ScanRequest> {
        let table = &request.table;
        let in_files = self.files.get(&table.id).into_iter().flatten().map(|f| f.schema_version);
        let in_memory = self.in_memory(table.id).map(|rows| rows.schema_version());
        let newest = in_files.chain(in_memory).max().unwrap_or(0);
        let is_dropped = self.dropped.contains_key(&table.id.0);
        if is_dropped || newest > table.version {
            let newest = (!is_dropped).then_some(newest);
            return Err(Error::StaleSchema { table: table.name.clone(), asked: table.version, newest });
        }
        let mut request = request.clone();
        if let Some(&cutoff) = self.cutoffs.get(&table.database.0) {
            request.times = cutoff.max(*request.times.start())..=*request.times.end();
        }
        Ok(request)
    }

    /// A table's rows in each memtable.
    pub(super) fn in_memory(&self, table: TableId) -> impl Iterator<Item = &Arc<TableRows>> {
        self.memtables.iter().filter_map(move |memtable| memtable.tables.get(&table))
    }

    pub(super) fn files_for<'a>(&'a self, request: &'a ScanRequest) -> impl Iterator<Item = &'a Arc<FileMeta>> {
        let filter = KeyFilter::new(request);
        let may_match = move |file: &&Arc<FileMeta>| file.may_have(&request.times) && filter.may_lie_in(&file.min_key, &file.max_key);
        self.files.get(&request.table.id).into_iter().flatten().filter(may_match)
    }

    /// Everything that may have rows for the request, in order of writes.
    fn parts(&self, request: &ScanRequest) -> Vec<Part> {
        if request.times.is_empty() {
            return Vec::new();
        }
        let file = |file: &Arc<FileMeta>| Part { source: Source::File(file.clone()), within: self.within(file.range_version) };
        let mut parts: Vec<Part> = self.files_for(request).map(file).collect();
        for memtable in &self.memtables {
            if let Some(rows) = memtable.tables.get(&request.table.id).filter(|rows| rows.may_match(request)) {
                let sorted = rows.sorted(request);
                if sorted.len() > 0 {
                    parts.push(Part { source: Source::Memory(sorted), within: self.within(memtable.range_version) });
                }
            }
        }
        parts
    }
}

/// About how many bytes a row of these columns takes.
fn row_bytes(request: &ScanRequest) -> usize {
    const NUMBER_BYTES: usize = 8;
    const TEXT_BYTES: usize = 32;
    let bytes = |column: &ScanColumn| match column {
        ScanColumn::Time => NUMBER_BYTES,
        ScanColumn::Column(id) => match request.table.column_by_id(*id).map(|column| column.kind) {
            Some(ColumnKind::Field(kind)) if kind != ColumnType::Str => NUMBER_BYTES,
            _ => TEXT_BYTES,
        },
    };
    request.projection.iter().map(bytes).sum()
}
