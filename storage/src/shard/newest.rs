//! The newest row of each series, kept at hand: what a flush leaves of them, and what is read from files after a start.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arrow::array::Array;
use model::{Catalog, TableId};

use super::state::Sealed;
use super::{Shard, UPKEEP_BATCH_ROWS, kept, whole};
use crate::Result;
use crate::key_columns::KeyColumns;
use crate::last_rows::TableLastRows;
use crate::manifest::FileMeta;
use crate::merge::{Runs, layout, merge};
use crate::scan::{Rows, ScanRequest, TagFilter, View};

/// Rows in files up to which a table's newest rows are looked for there after a start, of most by their tags alone; compactions wait for
/// it. A larger table is asked from its files.
const RECALL_ROWS: u64 = 1_000_000_000;
/// And how many of them are read whole at most: there are more to read where many series have been silent for long.
const RECALL_WHOLE_ROWS: u64 = 50_000_000;
/// The span of time that is looked at first, back from the newest row of all, and how many times longer each further one is.
const FIRST_NS: i64 = 15 * 60 * 1_000_000_000;
const TIMES_LONGER: i64 = 4;
/// So many devices, with names of so many bytes together, are read apart from the others; of more, the whole span is.
const FEW_DEVICES: usize = 1_000;
const FEW_NAMES_BYTES: usize = 1 << 20;

impl Shard {
    /// Reads the newest rows of tables whose files hold rows from before this process, so that they are at hand again. Ends soon once
    /// `stopped` is true: for a shard that is about to be closed.
    ///
    /// A table that cannot be read or is too large is asked from its files: slower, never wrong.
    pub fn recall(&self, catalog: &Catalog, stopped: &Arc<AtomicBool>) {
        let tables = self.state.lock().take_unsure();
        for (id, late) in tables {
            let view = self.capture_files(&self.state.lock());
            let files = view.files.get(&id).map_or(&[] as &[Arc<FileMeta>], Vec::as_slice);
            let rows: u64 = files.iter().map(|f| f.rows).sum();
            let Some((_, schema)) = catalog.table(id) else { continue };
            if rows > RECALL_ROWS {
                continue;
            }
            let all = ScanRequest { stopped: stopped.clone(), ..whole(schema) };
            let newest = self.newest_in_files(&view, files, &all, RECALL_WHOLE_ROWS);
            if stopped.load(Ordering::Relaxed) {
                return;
            }
            match newest {
                Ok(newest) => self.state.lock().recalled(id, &view, newest.map(Arc::new), self.options.last_rows_bytes, late),
                Err(error) => {
                    tracing::warn!(shard = %self.options.shard, table = %id, %error, "the newest rows of a table could not be read")
                }
            }
        }
    }

    /// The newest row of each series in a table's files; `None`: they take more than may be kept, or more than `most` whole rows would be
    /// read for them. From the newest time back: of each span the tags are read, and whole rows where a series was not met yet.
    fn newest_in_files(&self, view: &View, files: &[Arc<FileMeta>], all: &ScanRequest, most: u64) -> Result<Option<TableLastRows>> {
        let newest_of = |sources: Vec<Rows>| {
            let merged = merge(&all.table, &all.projection, &all.projection, sources, UPKEEP_BATCH_ROWS);
            TableLastRows::of(&all.table, merged, self.options.last_rows_bytes)
        };
        let Some(mut known) = newest_of(Vec::new())? else { return Ok(None) };
        // Where no file has rows, time is leapt over.
        let newest_until = |time: i64| files.iter().filter(|file| file.min_time <= time).map(|file| file.max_time.min(time)).max();
        let read = Arc::new(AtomicU64::new(0));
        let (mut next, mut length) = (newest_until(i64::MAX), FIRST_NS);
        while let Some(end) = next.filter(|_| self.state.lock().is_flushed_as(view)) {
            let start = end.saturating_sub(length);
            let span = ScanRequest { times: start..=end, ..all.clone() };
            if let Some(tags) = self.missing(view, &span, &known)? {
                if tags.is_empty() && length > FIRST_NS {
                    // All of it would be read, and its last part may have most of them.
                    length = FIRST_NS;
                    continue;
                }
                let (rows, counted) = (self.rows_until_flushed(view, &ScanRequest { tags, ..span })?, read.clone());
                let rows: Rows = Box::new(rows.take_while(move |batch| {
                    let rows = batch.as_ref().map_or(0, |batch| batch.num_rows() as u64);
                    counted.fetch_add(rows, Ordering::Relaxed) + rows <= most
                }));
                let more = newest_of(vec![rows, known.read(all)])?;
                let Some(more) = more.filter(|_| read.load(Ordering::Relaxed) <= most) else { return Ok(None) };
                known = more;
            }
            next = start.checked_sub(1).and_then(newest_until);
            length = length.saturating_mul(TIMES_LONGER);
        }
        Ok(Some(known))
    }

    /// By which tags to read a span of time for the series in it of which no row is known, by none if these are many; `None`: there are
    /// no such series.
    fn missing(&self, view: &View, span: &ScanRequest, known: &TableLastRows) -> Result<Option<Vec<TagFilter>>> {
        let tags = KeyColumns::of(&span.table);
        let mut devices: BTreeSet<Option<String>> = BTreeSet::new();
        for batch in self.rows_until_flushed(view, &ScanRequest { projection: layout(&span.table, []), ..span.clone() })? {
            let batch = batch?;
            let (columns, runs) = (tags.in_batch(&batch), Runs::with_keys(&batch, tags));
            for run in (0..runs.len()).filter(|&run| !known.has(runs.key(run))) {
                let row = runs.start(run);
                // The only series of a table without tags has none.
                let device = columns.first().filter(|device| device.is_valid(row));
                devices.insert(device.map(|device| device.value(row).to_owned()));
            }
            if devices.len() > FEW_DEVICES || devices.iter().flatten().map(String::len).sum::<usize>() > FEW_NAMES_BYTES {
                return Ok(Some(Vec::new()));
            }
        }
        if devices.is_empty() {
            return Ok(None);
        }
        let first = span.table.tags().first().map(|tag| tag.id);
        Ok(Some(first.map(|column| TagFilter { column, values: devices.into_iter().collect() }).into_iter().collect()))
    }

    /// A view's rows until another flush has come: what is left would be read in vain.
    fn rows_until_flushed(&self, view: &View, request: &ScanRequest) -> Result<Rows> {
        let (state, then) = (self.state.clone(), view.clone());
        Ok(Box::new(view.scan(request)?.take_while(move |_| state.lock().is_flushed_as(&then))))
    }

    /// What the newest rows of the sealed memtable's tables will be once it is flushed; `None` where that is not sure.
    pub(super) fn last_rows_after(
        &self,
        view: &View,
        sealed: &Sealed,
        catalog: &Catalog,
    ) -> Result<HashMap<TableId, Option<Arc<TableLastRows>>>> {
        let (mut after, mut room) = (HashMap::new(), self.options.last_rows_bytes);
        for (&id, rows) in sealed.tables.iter() {
            let Some((_, schema)) = catalog.table(id) else { continue };
            let has_others_series = view.range.is_narrower_than(sealed.range_version);
            if has_others_series || !view.knows_newest(id) {
                after.insert(id, None);
                continue;
            }
            // Series that have expired leave: where devices come and go they would soon be all that fits.
            let request = kept(view, schema);
            let known = view.last_rows.get(id).map(|known| known.read(&request));
            let sources = known.into_iter().chain([rows.newest(&request).read(&request)]).collect();
            let merged = merge(schema, &request.projection, &request.projection, sources, UPKEEP_BATCH_ROWS);
            let newest = TableLastRows::of(schema, merged, room)?;
            room = room.saturating_sub(newest.as_ref().map_or(0, TableLastRows::bytes));
            after.insert(id, newest.map(Arc::new));
        }
        Ok(after)
    }
}

#[cfg(test)]
mod tests {
    use model::schema::NewColumn;
    use model::{
        ColumnType, DatabaseId, DatabaseSchema, Epoch, FieldColumn, LogIndex, PointBatch, ReplicaId, SeriesKey, ShardId, TableSchema, Term,
        Timestamp, Values,
    };

    use super::*;
    use crate::disk::FaultyDisk;
    use crate::entry::{Entry, RetryWindow, WritePart};
    use crate::shard::ShardOptions;

    const ROWS: u64 = 10;

    fn table() -> Arc<TableSchema> {
        let mut table = TableSchema::new(TableId(1), DatabaseId(1), "phone".into());
        for (name, field) in [("device_id", None), ("v", Some(ColumnType::I64))] {
            table.add(&NewColumn { name: name.into(), field }, "device_id", 10).unwrap();
        }
        Arc::new(table)
    }

    /// A shard with a file of some rows of one device.
    fn with_a_file(table: &Arc<TableSchema>) -> Shard {
        let tables = [(table.name.clone(), table.clone())].into();
        let database =
            DatabaseSchema { id: table.database, name: "fleet".into(), routing_tag: "device_id".into(), retention_ns: None, tables };
        let catalog = Catalog { databases: [(database.name.clone(), Arc::new(database))].into(), ..Catalog::default() };
        let options = ShardOptions {
            disk: Arc::new(FaultyDisk::new(1)),
            dir: "shard".into(),
            shard: ShardId(1),
            replica: ReplicaId(1),
            last_rows_bytes: 1 << 20,
            merge_room: Default::default(),
        };
        let shard = Shard::open(options).unwrap();
        let mut batch = PointBatch::new(table.id, table.version);
        batch.push_series(SeriesKey::new([Some("d1")]).as_bytes());
        batch.times = (0..ROWS as i64).collect();
        batch.row_series = batch.times.iter().map(|_| 0).collect();
        let column = table.fields().next().unwrap().id;
        batch.columns.push(FieldColumn { id: column, values: Values::I64(batch.times.clone()), valid: None });
        let part = WritePart {
            origin: 1,
            sequence: 1,
            arrived: Timestamp(1),
            range_version: Epoch(1),
            retry_window: RetryWindow::Recent,
            batches: vec![batch],
        };
        shard.apply(Term(1), LogIndex(0), &Entry::Write(vec![part]));
        shard.apply(Term(1), LogIndex(1), &Entry::Seal);
        let edit = shard.flush(&catalog).unwrap().unwrap();
        shard.apply(Term(1), LogIndex(2), &Entry::Manifest(edit));
        shard
    }

    #[test]
    fn newest_rows_for_which_too_many_would_be_read_whole_are_left_to_the_files() {
        let table = table();
        let shard = with_a_file(&table);
        let view = shard.view();
        let newest = |most| shard.newest_in_files(&view, &view.files[&table.id], &whole(&table), most).unwrap();
        assert_eq!(newest(ROWS).map(|rows| rows.len()), Some(1));
        assert!(newest(ROWS - 1).is_none());
    }
}
