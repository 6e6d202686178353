//! Populates the last-value cache: incrementally on flush, and from files after a restart.
//!
//! A load reads the table's last-value file and the files after it. Without one, it searches all files.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arrow::array::Array;
use model::{Catalog, TableId};

use super::state::SealedMemtable;
use super::{MAINTENANCE_BATCH_ROWS, Shard, full_scan_request, unexpired_scan_request};
use crate::Result;
use crate::file_meta::FileMeta;
use crate::last_cache::TableLastCache;
use crate::merge::{SeriesRuns, merge};
use crate::scan::{BatchIter, ReadView, ScanRequest, TagFilter};
use crate::scan_request::layout;
use crate::series_keys::KeyColumns;

/// Maximum number of rows in the files that a load reads. For most rows only the tags are read, but
/// compactions wait for the load. A larger table is loaded once it has a last-value file.
const MAX_TABLE_ROWS: u64 = 1_000_000_000;
/// Maximum number of rows read with all columns during a load. More are needed when many series
/// have been inactive for a long time.
const MAX_FULL_ROWS: u64 = 50_000_000;
/// Length of the first time range, which ends at the newest row. Each further range is
/// `RANGE_GROWTH_FACTOR` times longer.
const FIRST_RANGE_NS: i64 = 15 * 60 * 1_000_000_000;
const RANGE_GROWTH_FACTOR: i64 = 4;
/// Limits on the number and total name length of devices that are read with a tag filter. Above
/// them, the entire range is read.
const MAX_FILTER_DEVICES: usize = 1_000;
const MAX_FILTER_BYTES: usize = 1 << 20;

impl Shard {
    /// Loads the last-value cache of uncached tables from their files. Returns soon after
    /// `cancelled` is set, such as when the shard is closing.
    ///
    /// A table that is unreadable or too large stays uncached. Queries then read its files, which
    /// is slower but correct.
    pub fn load_last_cache(&self, catalog: &Catalog, cancelled: &Arc<AtomicBool>) {
        let tables = self.state.lock().take_pending_cache_loads();
        for (id, stale_loads) in tables {
            let view = self.capture_files(&self.state.lock());
            let stored = view.last_value_file(id);
            let files = view.files_after(id, stored.map(|file| file.to));
            let rows: u64 = files.iter().map(|f| f.rows).sum();

            let Some((_, schema)) = catalog.table(id) else {
                continue;
            };
            // The state of a materialized view has no latest rows.
            if schema.view_source.is_some() {
                continue;
            }

            // A table without local files receives no writes and is not worth a download at every
            // start. Its next flush schedules another load, as it does after an outage.
            let tiered = files.iter().filter(|file| file.is_tiered()).count();
            let is_store_available = self.parquet.tier().is_some_and(|tier| tier.is_available());
            if rows > MAX_TABLE_ROWS
                || (tiered > 0 && (tiered == files.len() || !is_store_available))
            {
                continue;
            }

            let full_request = ScanRequest {
                cancelled: cancelled.clone(),
                ..full_scan_request(schema)
            };
            let newest = match stored {
                Some(file) if file.rows > self.max_cached_series() as u64 => Ok(None),
                Some(_) => self.read_stored_latest_rows(&view, &full_request),
                None => self.read_latest_rows(&view, files, &full_request, MAX_FULL_ROWS),
            };
            if cancelled.load(Ordering::Relaxed) {
                return;
            }

            match newest {
                Ok(newest) => self.state.lock().finish_cache_load(
                    id,
                    &view,
                    newest.map(Arc::new),
                    self.last_cache_share.bytes(),
                    stale_loads,
                ),
                Err(error) => {
                    tracing::warn!(
                        shard = %self.options.shard,
                        table = %id,
                        %error,
                        "failed to load last-value cache"
                    )
                }
            }
        }
    }

    fn max_cached_series(&self) -> usize {
        self.options.memory.max_cached_series()
    }

    /// Builds the cache of a table that has a last-value file. Returns `None` if the result exceeds
    /// the cache limit, or if the file is unusable.
    fn read_stored_latest_rows(
        &self,
        view: &ReadView,
        full_request: &ScanRequest,
    ) -> Result<Option<TableLastCache>> {
        // With a schema older than a later file, the cache would lack that file's new columns.
        let request = view.prepare_request(full_request)?;
        let Some(sources) = view.flushed_latest_sources(&request)? else {
            return Ok(None);
        };
        let table = &request.table;
        let columns = &request.projection;
        let merged = merge(table, columns, columns, sources, MAINTENANCE_BATCH_ROWS);
        TableLastCache::from_sorted_rows(
            table,
            merged,
            self.last_cache_share.bytes(),
            self.max_cached_series(),
        )
    }

    /// Finds the latest row of each series in a table's files. Returns `None` if the result exceeds
    /// the cache limit, or if more than `max_rows` full rows would have to be read.
    ///
    /// Proceeds backwards in time. For each range it reads the tags, and then full rows only for
    /// series not seen yet.
    fn read_latest_rows(
        &self,
        view: &ReadView,
        files: &[Arc<FileMeta>],
        full_request: &ScanRequest,
        max_rows: u64,
    ) -> Result<Option<TableLastCache>> {
        let build_cache = |sources: Vec<BatchIter>| {
            let merged = merge(
                &full_request.table,
                &full_request.projection,
                &full_request.projection,
                sources,
                MAINTENANCE_BATCH_ROWS,
            );
            TableLastCache::from_sorted_rows(
                &full_request.table,
                merged,
                self.last_cache_share.bytes(),
                self.max_cached_series(),
            )
        };
        let Some(mut cached) = build_cache(Vec::new())? else {
            return Ok(None);
        };

        // Skip time ranges that no file covers.
        let newest_until = |time: i64| {
            files
                .iter()
                .filter(|file| file.min_time <= time)
                .map(|file| file.max_time.min(time))
                .max()
        };

        let rows_read = Arc::new(AtomicU64::new(0));
        let mut next = newest_until(i64::MAX);
        let mut length = FIRST_RANGE_NS;
        while let Some(end) = next.filter(|_| self.state.lock().has_same_flushed_state(view)) {
            let start = end.saturating_sub(length);
            let range_request = ScanRequest {
                times: start..=end,
                ..full_request.clone()
            };
            if let Some(tags) = self.filters_for_uncached_series(view, &range_request, &cached)? {
                if tags.is_empty() && length > FIRST_RANGE_NS {
                    // The entire range would be read. Shrink it, since its newest part may contain
                    // most of the series.
                    length = FIRST_RANGE_NS;
                    continue;
                }

                let rows = self.scan_until_stale(
                    view,
                    &ScanRequest {
                        tags,
                        ..range_request
                    },
                )?;
                let counter = rows_read.clone();
                let rows: BatchIter = Box::new(rows.take_while(move |batch| {
                    let rows = batch.as_ref().map_or(0, |batch| batch.num_rows() as u64);
                    counter.fetch_add(rows, Ordering::Relaxed) + rows <= max_rows
                }));

                let Some(extended) = build_cache(vec![rows, cached.read(full_request)])?
                    .filter(|_| rows_read.load(Ordering::Relaxed) <= max_rows)
                else {
                    return Ok(None);
                };
                cached = extended;
            }

            next = start.checked_sub(1).and_then(newest_until);
            length = length.saturating_mul(RANGE_GROWTH_FACTOR);
        }
        Ok(Some(cached))
    }

    /// Returns tag filters that select the series in `range_request` that are not cached yet, or no
    /// filters if there are many. Returns `None` if there are no such series.
    fn filters_for_uncached_series(
        &self,
        view: &ReadView,
        range_request: &ScanRequest,
        cached: &TableLastCache,
    ) -> Result<Option<Vec<TagFilter>>> {
        let tags = KeyColumns::for_table(&range_request.table);
        let mut devices: BTreeSet<Option<String>> = BTreeSet::new();
        for batch in self.scan_until_stale(
            view,
            &ScanRequest {
                projection: layout(&range_request.table, []),
                ..range_request.clone()
            },
        )? {
            let batch = batch?;
            let columns = tags.tag_arrays(&batch);
            let runs = SeriesRuns::with_keys(&batch, tags);
            for run in (0..runs.len()).filter(|&run| !cached.contains(runs.key(run))) {
                let row = runs.start(run);
                // The only series of a table without tags has no device.
                let device = columns.first().filter(|device| device.is_valid(row));
                devices.insert(device.map(|device| device.value(row).to_owned()));
            }

            if devices.len() > MAX_FILTER_DEVICES
                || devices.iter().flatten().map(String::len).sum::<usize>() > MAX_FILTER_BYTES
            {
                return Ok(Some(Vec::new()));
            }
        }

        if devices.is_empty() {
            return Ok(None);
        }
        let first = range_request.table.tags().first().map(|tag| tag.id);
        Ok(Some(
            first
                .map(|column| TagFilter {
                    column,
                    values: devices.into_iter().collect(),
                })
                .into_iter()
                .collect(),
        ))
    }

    /// Scans a view, but stops once a flush, split or delete has made the result obsolete.
    fn scan_until_stale(&self, view: &ReadView, request: &ScanRequest) -> Result<BatchIter> {
        let state = self.state.clone();
        let captured = view.clone();
        Ok(Box::new(view.scan(request)?.take_while(move |_| {
            state.lock().has_same_flushed_state(&captured)
        })))
    }

    /// Computes the last-value cache of the sealed memtable's tables as of its flush. A table maps
    /// to `None` if it cannot be cached.
    pub(super) fn last_cache_after_flush(
        &self,
        view: &ReadView,
        sealed: &SealedMemtable,
        catalog: &Catalog,
    ) -> Result<HashMap<TableId, Option<Arc<TableLastCache>>>> {
        let mut caches = HashMap::new();
        let mut remaining_bytes = self.last_cache_share.bytes();
        for (&id, rows) in sealed.tables.iter() {
            let Some((_, schema)) = catalog.table(id) else {
                continue;
            };
            if rows.series() > self.max_cached_series() {
                // Otherwise the flush would be followed by a load that cannot succeed.
                self.state.lock().exclude_from_cache(id);
                caches.insert(id, None);
                continue;
            }

            let has_foreign_series = view.range.is_narrower_than(sealed.range_version);
            // Drop expired series. With high device churn they would soon fill the cache.
            let request = unexpired_scan_request(view, schema);
            let (oldest, newest) = rows.time_range();
            let flushed_rows = ScanRequest {
                times: oldest.max(*request.times.start())..=newest,
                ..request.clone()
            };
            let tombstones = view.memtable_tombstones(Some(sealed.end.1), &flushed_rows);
            // If the last row of a series is deleted, an earlier one takes its place.
            if has_foreign_series || !tombstones.has_only_erasures() || !view.has_cached_latest(id)
            {
                caches.insert(id, None);
                continue;
            }

            let cached = view.last_cache.get(id).map(|cached| cached.read(&request));
            let last_rows = tombstones.apply(schema, rows.last_rows(&request).read(&request));
            let sources = cached.into_iter().chain([last_rows]).collect();
            let merged = merge(
                schema,
                &request.projection,
                &request.projection,
                sources,
                MAINTENANCE_BATCH_ROWS,
            );

            let newest = TableLastCache::from_sorted_rows(
                schema,
                merged,
                remaining_bytes,
                self.max_cached_series(),
            )?;
            remaining_bytes =
                remaining_bytes.saturating_sub(newest.as_ref().map_or(0, TableLastCache::bytes));
            caches.insert(id, newest.map(Arc::new));
        }

        Ok(caches)
    }
}

#[cfg(test)]
mod tests {
    use model::schema::NewColumn;
    use model::{
        ColumnType, DatabaseId, DatabaseSchema, Epoch, FieldColumn, LogIndex, PointBatch,
        ReplicaId, SeriesKey, ShardId, TableSchema, Term, Timestamp, Values,
    };

    use super::*;
    use crate::fs::FaultInjectionFileSystem;
    use crate::log_entry::{Entry, RetryWindow, ShardWrite};
    use crate::shard::ShardOptions;

    const ROWS: u64 = 10;

    fn table() -> Arc<TableSchema> {
        let mut table = TableSchema::new(TableId(1), DatabaseId(1), "phone".into());
        for (name, field) in [("device_id", None), ("v", Some(ColumnType::I64))] {
            table
                .add(
                    &NewColumn {
                        name: name.into(),
                        field,
                    },
                    "device_id",
                    10,
                )
                .unwrap();
        }
        Arc::new(table)
    }

    /// Returns a shard with one file that holds a few rows of one device.
    fn shard_with_one_file(table: &Arc<TableSchema>) -> Shard {
        let tables = [(table.name.clone(), table.clone())].into();
        let database = DatabaseSchema {
            id: table.database,
            name: "fleet".into(),
            routing_tag: "device_id".into(),
            retention_ns: None,
            options: Default::default(),
            view_names: Default::default(),
            plain_views: Default::default(),
            hidden_tables: Default::default(),
            tables,
        };
        let catalog = Catalog {
            databases: [(database.name.clone(), Arc::new(database))].into(),
            ..Catalog::default()
        };

        let options = ShardOptions {
            fs: Arc::new(FaultInjectionFileSystem::new(1)),
            dir: "shard".into(),
            shard: ShardId(1),
            replica: ReplicaId(1),
            memory: crate::ShardMemory::with_last_cache(1 << 20),
            compaction_budget: Default::default(),
            tier: None,
        };
        let shard = Shard::open(options).unwrap();

        let mut batch = PointBatch::new(table.id, table.version);
        batch.push_series(SeriesKey::new([Some("d1")]).as_bytes());
        batch.times = (0..ROWS as i64).collect();
        batch.row_series = batch.times.iter().map(|_| 0).collect();
        let column = table.fields().next().unwrap().id;
        batch.columns.push(FieldColumn {
            id: column,
            values: Values::I64(batch.times.clone()),
            valid: None,
        });

        let write = ShardWrite {
            producer_id: 1,
            sequence: 1,
            arrived_at: Timestamp(1),
            range_version: Epoch(1),
            erasure_generation: 0,
            retry_window: RetryWindow::Recent,
            batches: vec![batch],
        };

        shard.apply(Term(1), LogIndex(0), &Entry::Write(vec![write]));
        shard.apply(Term(1), LogIndex(1), &Entry::Seal);
        let edit = shard.flush(&catalog).unwrap().unwrap();
        shard.apply(Term(1), LogIndex(2), &Entry::Manifest(edit));
        shard
    }

    #[test]
    fn load_is_abandoned_above_the_full_row_limit() {
        let table = table();
        let shard = shard_with_one_file(&table);
        let view = shard.view();
        let newest = |max_rows| {
            shard
                .read_latest_rows(
                    &view,
                    &view.files[&table.id],
                    &full_scan_request(&table),
                    max_rows,
                )
                .unwrap()
        };
        assert_eq!(newest(ROWS).map(|rows| rows.len()), Some(1));
        assert!(newest(ROWS - 1).is_none());
    }
}
