//! Model-based test of a shard against a `BTreeMap`. After any sequence of writes, seals, flushes,
//! compactions, deletes, updates, erasures, schema changes, drops, splits, replays and queries, both
//! must return the same rows. One of the tables is an attribute table.
//!
//! A failure prints its seed. `ALLUVIUM_SEED=… cargo test -p storage against_model` runs
//! only that case. With `ALLUVIUM_SECONDS=600`, consecutive seeds run for ten minutes.

mod by_device;
mod latest;
mod lifecycle;
mod parallel;
mod predicates;
mod starts;
mod states;
mod unmerged;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{Array, AsArray, RecordBatch};
use arrow::datatypes::{DataType, Float64Type, Int64Type, TimestampNanosecondType, UInt64Type};
use model::schema::{ATTRIBUTE_TIME, NewColumn};
use model::time::DAY;
use model::{
    Bitmap, Catalog, ColumnId, ColumnKind, ColumnType, DatabaseId, DatabaseSchema, Epoch,
    FieldColumn, FieldValue, LogIndex, PointBatch, ReplicaId, SeriesKey, ShardId, TableId,
    TableSchema, Term, Timestamp, Values, routing_hash,
};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use storage::compaction::CompactionMode;
use storage::fs::LocalFileSystem;
use storage::log_entry::RetryWindow;
use storage::manifest::ManifestEdit;
use storage::{
    ApplyOutcome, Entry, HashRange, ReadView, ScanColumn, ScanRequest, Shard, ShardOptions,
    ShardWrite, Split, TagFilter,
};

const CASES: u64 = 10;
const STEPS: usize = 120;
const DATABASE: DatabaseId = DatabaseId(1);
const TAGS: usize = 4;
const FULL: CompactionMode = CompactionMode::Full {
    up_to: LogIndex(u64::MAX),
};
const HOUR: i64 = 3_600_000_000_000;
/// 36 hours before the start of day 19,700.
const START: i64 = 19_700 * DAY - 36 * HOUR;

/// Tag values by position in the series key.
type Tags = Vec<Option<String>>;
type Row = BTreeMap<ColumnId, FieldValue>;

/// The expected contents of the shard, in scan order.
#[derive(Clone, Default)]
struct Model {
    rows: BTreeMap<TableId, BTreeMap<(Tags, i64), Row>>,
    cutoff: Option<i64>,
    /// The cutoffs of the tables that do not follow the database.
    table_cutoffs: BTreeMap<TableId, i64>,
}

struct Harness {
    rng: StdRng,
    dir: tempfile::TempDir,
    catalog: Catalog,
    shard: Shard,
    log: Vec<Entry>,
    model: Model,
    parts: Vec<(ShardWrite, ApplyOutcome)>,
    deletes: Vec<storage::Delete>,
    open_views: Vec<(ReadView, Model, Catalog)>,
    /// The shard's hash range.
    range: HashRange,
    splits: u32,
    sequence: u64,
    next_table: u32,
    last_cache_bytes: usize,
    /// Number of different timestamps per hour. With many, most sources share no row.
    times_per_hour: i64,
    /// Hours over which the rare timestamps are spread. With few, their days are merged.
    scattered_hours: i64,
    /// Whether most series never have some fields, and have others rarely.
    has_optional_fields: bool,
    /// The log length from which last-value files get field masks. Earlier ones are those of 0.2.
    masks_from: usize,
    /// Number of queries run, and how many of them the last-value cache could serve.
    queries: usize,
    cache_hits: usize,
}

fn open(dir: &tempfile::TempDir, last_cache_bytes: usize) -> Shard {
    open_as(dir, last_cache_bytes, ReplicaId(7))
}

fn open_as(dir: &tempfile::TempDir, last_cache_bytes: usize, replica: ReplicaId) -> Shard {
    let options = ShardOptions {
        fs: Arc::new(LocalFileSystem),
        dir: dir.path().join("shard"),
        shard: ShardId(0),
        replica,
        memory: storage::ShardMemory::with_last_cache(last_cache_bytes),
        compaction_budget: Default::default(),
        tier: None,
    };
    let shard = Shard::open(options).unwrap();
    shard.enable_last_values();
    shard
}

fn initial_catalog() -> Catalog {
    let mut database = DatabaseSchema {
        id: DATABASE,
        name: "fleet".into(),
        routing_tag: "device_id".into(),
        retention_ns: None,
        options: Default::default(),
        view_names: Default::default(),
        plain_views: Default::default(),
        hidden_tables: Default::default(),
        tables: BTreeMap::new(),
    };

    // One table begins without the routing tag.
    for (id, name, first) in [(1, "phone", 0), (2, "watch", 1), (3, "owners", 0)] {
        let mut table = TableSchema::new(TableId(id), DATABASE, name.into());
        table.is_attribute_table = name == "owners";
        let columns = [
            ("device_id", None),
            ("os", None),
            ("a", Some(ColumnType::F64)),
            ("b", Some(ColumnType::I64)),
            ("c", Some(ColumnType::Str)),
        ];
        for &(name, field) in &columns[first..] {
            table
                .add(
                    &NewColumn {
                        name: name.into(),
                        field,
                    },
                    "device_id",
                    100,
                )
                .unwrap();
        }
        database.tables.insert(name.into(), Arc::new(table));
    }

    Catalog {
        version: 1,
        databases: [(database.name.clone(), Arc::new(database))].into(),
        next_table: 10_000,
        ..Catalog::default()
    }
}

impl Harness {
    fn new(seed: u64) -> Harness {
        let dir = tempfile::tempdir().unwrap();
        let mut rng = StdRng::seed_from_u64(seed);
        // Vary the last-value cache size: disabled, too small for all series, or ample.
        let last_cache_bytes = *[0, 4_000, 1 << 20].choose(&mut rng).unwrap();
        Harness {
            shard: open(&dir, last_cache_bytes),
            dir,
            catalog: initial_catalog(),
            log: Vec::new(),
            model: Model::default(),
            parts: Vec::new(),
            deletes: Vec::new(),
            open_views: Vec::new(),
            range: HashRange::default(),
            splits: 0,
            sequence: 0,
            next_table: 4,
            last_cache_bytes,
            times_per_hour: [1, 300][seed as usize % 2],
            scattered_hours: [4_000, 600, 900][seed as usize % 3],
            has_optional_fields: seed % 5 < 3,
            masks_from: *[0, 0, 60].choose(&mut rng).unwrap(),
            queries: 0,
            cache_hits: 0,
            rng,
        }
    }

    fn propose(&mut self, entry: Entry) -> Vec<ApplyOutcome> {
        let outcomes = self
            .shard
            .apply(Term(1), LogIndex(self.log.len() as u64), &entry);
        self.log.push(entry);
        if self.log.len() >= self.masks_from {
            self.shard.enable_field_masks();
            self.shard.enable_packed_columns();
        }
        outcomes
    }

    fn any_table(&mut self) -> Arc<TableSchema> {
        let catalog = self.catalog.clone();
        self.any_table_in(&catalog)
    }

    fn any_table_in(&mut self, catalog: &Catalog) -> Arc<TableSchema> {
        let tables: Vec<_> = catalog
            .database("fleet")
            .unwrap()
            .tables
            .values()
            .cloned()
            .collect();
        tables.choose(&mut self.rng).unwrap().clone()
    }

    /// Returns random tags of a series within the shard's hash range.
    fn tags_in_range(&mut self, table: &TableSchema) -> Tags {
        let range = self.range;
        let tags = (0..1_000)
            .map(|_| self.any_tags(table))
            .find(|tags| range.contains(hash_of(tags)));
        tags.expect("the shard's range contains some series")
    }

    fn any_tags(&mut self, table: &TableSchema) -> Tags {
        let mut tags = vec![None; TAGS];
        for position in table
            .tags()
            .iter()
            .map(|tag| position(table, tag.id).expect("a tag has a position"))
        {
            let values: &[Option<&str>] = match position {
                0 => &[
                    Some("d1"),
                    Some("d1\0"),
                    Some("d10"),
                    Some("d2"),
                    Some("a-device-with-a-long-name"),
                    None,
                ],
                1 => &[Some("ios"), Some("an operating system"), None, None],
                _ => &[Some("x"), None, None],
            };
            tags[position] = values.choose(&mut self.rng).unwrap().map(str::to_owned);
        }
        tags
    }

    /// Returns a random timestamp: usually near one midnight, so that writes overlap, and rarely
    /// near the limits of `i64`.
    fn any_time(&mut self) -> i64 {
        match self.rng.random_range(0..200) {
            0 => i64::MIN + self.rng.random_range(0..3),
            1 => i64::MAX - self.rng.random_range(0..3),
            2..20 => START + self.rng.random_range(0..self.scattered_hours) * HOUR,
            _ => {
                let steps = self.rng.random_range(0..60 * self.times_per_hour);
                START + steps * (HOUR / self.times_per_hour)
            }
        }
    }

    fn any_value(&mut self, kind: ColumnType) -> FieldValue {
        match kind {
            ColumnType::F64 => FieldValue::F64(self.rng.random_range(-9..9) as f64 / 4.0),
            ColumnType::I64 => FieldValue::I64(self.rng.random()),
            ColumnType::U64 => FieldValue::U64(self.rng.random_range(0..300)),
            ColumnType::Bool => FieldValue::Bool(self.rng.random()),
            ColumnType::Str => {
                let n = self.rng.random_range(0..20);
                FieldValue::Str("é".repeat(n))
            }
        }
    }

    /// Returns random rows of one table, both as a batch and individually for the model.
    fn any_batch(&mut self) -> (PointBatch, Vec<(Tags, i64, Row)>) {
        let table = self.any_table();
        let fields: Vec<(ColumnId, ColumnType)> =
            table.fields().map(|c| (c.id, field_type(c.kind))).collect();
        let series: Vec<Tags> = (0..self.rng.random_range(1..6))
            .map(|_| self.tags_in_range(&table))
            .collect();
        let all_fields = self.rng.random_bool(0.3);
        let mut rows = Vec::new();
        for _ in 0..self.rng.random_range(1..40) {
            let mut row = Row::new();
            let tags = series.choose(&mut self.rng).unwrap().clone();
            for &(id, kind) in &fields {
                let share = match (hash_of(&tags) >> (2 * (id.0 % 32))) % 4 {
                    0 if self.has_optional_fields => 0.0,
                    1 if self.has_optional_fields => 0.05,
                    _ if all_fields => 1.0,
                    _ => 0.5,
                };
                if self.rng.random_bool(share) {
                    let value = self.any_value(kind);
                    row.insert(id, value);
                }
            }
            if table.is_attribute_table {
                rows.push((tags, ATTRIBUTE_TIME.0, row));
            } else if !row.is_empty() {
                rows.push((tags, self.any_time(), row));
            }
        }
        if rows.is_empty() {
            return self.any_batch();
        }
        (batch_of(&table, &fields, &rows), rows)
    }

    fn write(&mut self) {
        let mut parts = Vec::new();
        let mut all = Vec::new();
        for _ in 0..self.rng.random_range(1..4) {
            let generated: Vec<_> = (0..self.rng.random_range(1..3))
                .map(|_| self.any_batch())
                .collect();
            self.sequence += 1;
            let retry_window = if self.rng.random_bool(0.5) {
                RetryWindow::Recent
            } else {
                RetryWindow::Day
            };

            parts.push(ShardWrite {
                producer_id: 5,
                sequence: self.sequence,
                arrived_at: Timestamp(self.sequence as i64),
                range_version: self.range.version,
                erasure_generation: 0,
                retry_window,
                batches: generated.iter().map(|(batch, _)| batch.clone()).collect(),
            });
            for (batch, rows) in generated {
                all.extend(rows.into_iter().map(|row| (batch.table, row)));
            }
        }

        for (table, (tags, time, row)) in all {
            let rows = self.model.rows.entry(table).or_default();
            let stored = rows.entry((tags, time)).or_default();
            if self.catalog.table(table).unwrap().1.is_attribute_table {
                stored.clear();
            }
            stored.extend(row);
        }

        let outcomes = self.propose(Entry::Write(parts.clone()));
        for (part, outcome) in parts.into_iter().zip(outcomes) {
            assert_eq!(
                outcome,
                ApplyOutcome::Stored {
                    rows: part.batches.iter().map(|b| b.rows() as u32).sum()
                }
            );
            self.parts.push((part, outcome));
        }
    }

    /// Retries an earlier write, possibly after newer writes to its rows. Nothing may change.
    fn retry_write(&mut self) {
        if let Some((part, outcome)) = self.parts.choose(&mut self.rng).cloned() {
            assert_eq!(self.propose(Entry::Write(vec![part])), [outcome]);
        }
    }

    fn write_with_wrong_range_version(&mut self) {
        let (batch, _) = self.any_batch();
        self.sequence += 1;
        let part = ShardWrite {
            producer_id: 5,
            sequence: self.sequence,
            arrived_at: Timestamp(self.sequence as i64),
            range_version: Epoch(self.range.version.0 + 1),
            erasure_generation: 0,
            retry_window: RetryWindow::Day,
            batches: vec![batch],
        };
        assert_eq!(
            self.propose(Entry::Write(vec![part])),
            [ApplyOutcome::WrongRange {
                current: self.range.version
            }]
        );
    }

    fn flush(&mut self) {
        if let Some(edit) = self.shard.flush(&self.catalog).unwrap()
            // Sometimes the edit is lost. The memtable then remains and is flushed again.
            && self.rng.random_bool(0.9)
        {
            // Sometimes a write, a drop or a delete is applied first.
            match self.rng.random_range(0..10) {
                0 => self.write(),
                1 => self.drop_table(),
                2 => self.delete_or_update(),
                _ => {}
            }
            assert_eq!(
                self.propose(Entry::Manifest(edit.clone())),
                [ApplyOutcome::Applied]
            );
            assert_eq!(self.propose(Entry::Manifest(edit)), [ApplyOutcome::Ignored]);
        }
    }

    fn compact(&mut self) {
        self.shard.set_tiling(parallel::tiling_at(self.log.len()));
        let full = self.rng.random_bool(0.5);
        let automatic_modes = [
            CompactionMode::Incremental,
            CompactionMode::IncludeIdleDays {
                since: LogIndex(u64::MAX),
            },
        ];
        let mode = if full {
            FULL
        } else {
            *automatic_modes.choose(&mut self.rng).unwrap()
        };

        self.shard.load_last_cache(&self.catalog, &Arc::default());
        while let Some(edit) = self.shard.compact(&self.catalog, None, mode).unwrap() {
            if matches!(edit, ManifestEdit::LastValues { .. }) {
                self.propose_last_values(edit);
                continue;
            }

            let ManifestEdit::Compact { inputs, .. } = &edit else {
                panic!("expected a compaction edit")
            };
            let live: Vec<String> = self.shard.files().into_iter().map(|f| f.path).collect();
            assert!(inputs.iter().all(|i| live.contains(i)));
            match self.rng.random_range(0..10) {
                0 => self.drop_table(),
                1 => self.delete_or_update(),
                _ => {}
            }

            let still_live: Vec<String> = self.shard.files().into_iter().map(|f| f.path).collect();
            let ManifestEdit::Compact { inputs, .. } = &edit else {
                panic!("expected a compaction edit")
            };
            let expected = if inputs.iter().all(|i| still_live.contains(i)) {
                ApplyOutcome::Applied
            } else {
                ApplyOutcome::Ignored
            };
            assert_eq!(self.propose(Entry::Manifest(edit)), [expected]);
        }

        let pending = self.shard.pending_tombstones();
        let flushed = self.shard.stats().flushed;
        assert!(
            !full || pending.iter().all(|t| Some(t.index) > flushed),
            "a full compaction applies every flushed delete"
        );

        let is_flushed = pending.is_empty() && !self.shard.has_unflushed(None);
        if full && self.model.cutoff.is_none() && is_flushed {
            let rows: usize = self.model.rows.values().map(BTreeMap::len).sum();
            assert_eq!(
                self.shard.stats().file_rows,
                rows as u64,
                "a full compaction leaves no duplicate or deleted rows"
            );
        }
    }

    fn reopen(&mut self) {
        // Read views do not survive a restart, so nothing pins their files.
        self.open_views.clear();
        self.shard = open(&self.dir, self.last_cache_bytes);
        let first = self.shard.flushed().0.map_or(0, |(_, index)| index.0 + 1);
        for index in first..self.log.len() as u64 {
            self.shard
                .apply(Term(1), LogIndex(index), &self.log[index as usize]);
        }
    }

    /// Splits off the device with the highest hash, with all its history, into a new shard.
    fn split(&mut self) {
        let devices = ["d1", "d1\0", "d10", "d2", "a-device-with-a-long-name"]
            .map(|d| hash_of(&vec![Some(d.to_owned())]));
        let Some(at) = devices
            .into_iter()
            .filter(|hash| self.range.contains(*hash))
            .max()
        else {
            return;
        };
        if self.splits == 2 {
            return;
        }

        self.splits += 1;
        let split = Split {
            child: ShardId(self.splits),
            start: self.range.start,
            at,
            last: self.range.last,
            version: self.range.version,
        };

        let before_split = self.model.clone();
        assert_eq!(self.propose(Entry::Split(split)), [ApplyOutcome::Applied]);
        assert_eq!(
            self.propose(Entry::Split(split)),
            [ApplyOutcome::Ignored],
            "the range has already changed"
        );

        let index = LogIndex(self.log.len() as u64 - 2);
        self.range = split.lower();
        self.model = before_split.within(&split.lower());
        // Earlier writes carry the old range version, so they can no longer be retried.
        self.parts.clear();
        for _ in 0..self.rng.random_range(0..4) {
            self.step_during_split();
        }

        assert!(self.shard.range() == split.lower());
        while self.shard.pending_split().is_none() {
            let edit = self
                .shard
                .flush(&self.catalog)
                .unwrap()
                .expect("the split has sealed the memtable");
            assert_eq!(self.propose(Entry::Manifest(edit)), [ApplyOutcome::Applied]);
        }
        for _ in 0..self.rng.random_range(0..4) {
            self.step_during_split();
        }

        let pending_split = self
            .shard
            .pending_split()
            .expect("the split is pending until SplitDone");
        assert_eq!(
            (
                pending_split.child,
                pending_split.index(),
                pending_split.range()
            ),
            (split.child, index, split.upper())
        );

        let dir = tempfile::tempdir_in(self.dir.path()).unwrap();
        self.shard
            .create_child_shard(
                &pending_split,
                &dir.path().join("shard"),
                ReplicaId(8),
                b"members".to_vec(),
            )
            .unwrap();
        let child = open_as(&dir, self.last_cache_bytes, ReplicaId(8));
        assert_eq!(
            child.flushed(),
            (Some((Term(0), index)), b"members".to_vec())
        );
        assert_eq!(child.range(), split.upper());
        if self.log.len() >= self.masks_from {
            child.enable_field_masks();
            child.enable_packed_columns();
        }

        assert_eq!(
            self.propose(Entry::SplitDone { child: split.child }),
            [ApplyOutcome::Applied]
        );
        assert_eq!(
            self.propose(Entry::SplitDone { child: split.child }),
            [ApplyOutcome::Ignored]
        );

        // A file that one half compacts or drops remains readable in the other.
        let catalog = self.catalog.clone();
        self.compact();
        let mut upper = before_split.within(&split.upper());
        upper.cutoff = self.model.cutoff;
        for _ in 0..5 {
            self.check_view(&child.view(), &upper, &catalog);
        }

        child.load_last_cache(&catalog, &Arc::default());
        let mut next = index;
        while let Some(edit) = child.compact(&catalog, None, FULL).unwrap() {
            next = next.next();
            assert_eq!(
                child.apply(Term(1), next, &Entry::Manifest(edit)),
                [ApplyOutcome::Applied]
            );
        }
        for _ in 0..5 {
            self.check_view(&child.view(), &upper, &catalog);
        }

        assert_eq!(child.stats().tombstones, 0);
        if upper.cutoff.is_none() {
            let rows: usize = upper.rows.values().map(BTreeMap::len).sum();
            assert_eq!(
                child.stats().file_rows,
                rows as u64,
                "a full compaction leaves each row exactly once, in its own shard"
            );
        }
    }

    fn step_during_split(&mut self) {
        match self.rng.random_range(0..6) {
            0 => self.write(),
            1 => self.reopen(),
            2 => {
                self.propose(Entry::Seal);
            }
            3 => self.delete_or_update(),
            4 => self.erase(),
            _ => self.query(),
        }
    }

    fn apply_retention(&mut self) {
        let cutoff = START + self.rng.random_range(-10..40) * HOUR;
        self.model.cutoff = Some(self.model.cutoff.map_or(cutoff, |c| c.max(cutoff)));
        self.propose(Entry::Retention(model::Expiries::for_database(
            DATABASE,
            model::Expiry::at(Timestamp(cutoff)),
        )));
    }

    /// Drops a table and creates another with the same name. A stale write to the old table is
    /// rejected.
    fn drop_table(&mut self) {
        let (stale_batch, _) = self.any_batch();
        let table = stale_batch.table;
        self.model.rows.remove(&table);
        self.propose(Entry::DropTables(vec![table]));

        let mut database = (**self.catalog.database("fleet").unwrap()).clone();
        let dropped = database
            .tables
            .values()
            .find(|t| t.id == table)
            .unwrap()
            .clone();
        let mut new = TableSchema::new(TableId(self.next_table), DATABASE, dropped.name.clone());
        new.is_attribute_table = dropped.is_attribute_table;
        self.next_table += 1;

        for column in dropped.columns() {
            let field = (!dropped.tags().iter().any(|tag| tag.id == column.id))
                .then(|| field_type(column.kind));
            new.add(
                &NewColumn {
                    name: column.name.clone(),
                    field,
                },
                "device_id",
                100,
            )
            .unwrap();
        }

        database.tables.insert(new.name.clone(), Arc::new(new));
        self.catalog
            .databases
            .insert(database.name.clone(), Arc::new(database));

        self.sequence += 1;
        let part = ShardWrite {
            producer_id: 5,
            sequence: self.sequence,
            arrived_at: Timestamp(self.sequence as i64),
            range_version: self.range.version,
            erasure_generation: 0,
            retry_window: RetryWindow::Recent,
            batches: vec![stale_batch],
        };
        assert_eq!(
            self.propose(Entry::Write(vec![part])),
            [ApplyOutcome::TableDropped]
        );
    }

    fn add_column(&mut self) {
        let table = self.any_table();
        self.sequence += 1;
        let name = format!("column{}", self.sequence);
        let others = table
            .tags()
            .iter()
            .filter(|tag| &*tag.name != "device_id")
            .count();
        let (name, field) = match self.rng.random_range(0..4) {
            0 if table.column("device_id").is_none() => ("device_id".to_owned(), None),
            0 if others + 1 < TAGS => (name, None),
            1 => (name, Some(ColumnType::U64)),
            2 => (name, Some(ColumnType::Bool)),
            _ => (name, Some(ColumnType::F64)),
        };
        let mut table = (*table).clone();
        table
            .add(
                &NewColumn {
                    name: name.into(),
                    field,
                },
                "device_id",
                100,
            )
            .unwrap();
        let mut database = (**self.catalog.database("fleet").unwrap()).clone();
        database.tables.insert(table.name.clone(), Arc::new(table));
        self.catalog
            .databases
            .insert(database.name.clone(), Arc::new(database));
    }

    fn query(&mut self) {
        let view = self.shard.view();
        let model = self.model.clone();
        let catalog = self.catalog.clone();
        self.check_view(&view, &model, &catalog);
        if self.rng.random_bool(0.1) && self.open_views.len() < 4 {
            self.open_views.push((view, model, catalog));
        }
    }

    /// Checks that an earlier read view still returns the same rows, whatever has happened to its
    /// files since.
    fn query_open_view(&mut self) {
        if !self.open_views.is_empty() {
            let i = self.rng.random_range(0..self.open_views.len());
            let (view, model, catalog) = self.open_views.swap_remove(i);
            self.check_view(&view, &model, &catalog);
            if self.rng.random_bool(0.5) {
                self.open_views.push((view, model, catalog));
            }
        }
    }

    fn check_view(&mut self, view: &ReadView, model: &Model, catalog: &Catalog) {
        let table = self.any_table_in(catalog);
        let request = self.any_request(table);
        let expected = model.scan(&request);
        assert_eq!(
            read(view.scan(&request).unwrap(), &request),
            expected,
            "{request:?}"
        );
        let sorted = |mut rows: Vec<Vec<Option<FieldValue>>>| {
            rows.sort_by_cached_key(|row| format!("{row:?}"));
            rows
        };
        assert_eq!(
            sorted(read(view.scan_by_time(&request).unwrap(), &request)),
            sorted(expected.clone()),
            "by time {request:?}"
        );
        self.check_unmerged_reads(view, model, &request);
        parallel::check_parallel_scans(view, model.scan(&request), &request);
        self.check_predicates(view, model, &request);
        by_device::check_scans_by_device(view, model, &request);
        self.check_starts(view, model, &request);
        latest::check_latest_in_range(view, model, &request);
        latest::check_latest_until(view, model, &request);
        assert!(view.estimate_rows(&request) >= expected.len() as u64);
        if let Some(batches) = view.latest(&request).unwrap() {
            assert_eq!(
                read(batches.into_iter().map(Ok), &request),
                model.latest(&request),
                "latest {request:?}"
            );
            self.cache_hits += 1;
        }
        self.queries += 1;
    }

    fn any_request(&mut self, table: Arc<TableSchema>) -> ScanRequest {
        let all: Vec<ScanColumn> = std::iter::once(ScanColumn::Time)
            .chain(table.columns().iter().map(|c| ScanColumn::Column(c.id)))
            .collect();
        let projection = (0..self.rng.random_range(0..8))
            .map(|_| *all.choose(&mut self.rng).unwrap())
            .collect();

        let times = match self.rng.random_range(0..3) {
            0 => i64::MIN..=i64::MAX,
            1 => {
                let start = self.any_time();
                start..=start.saturating_add(self.rng.random_range(0..30) * HOUR)
            }
            _ => self.any_time()..=self.any_time(),
        };

        let mut tags = Vec::new();
        for column in table.tags() {
            let position = position(&table, column.id).expect("a tag has a position");
            if self.rng.random_bool(0.3) {
                let values = (0..self.rng.random_range(1..3))
                    .map(|_| self.any_tags(&table)[position].clone())
                    .collect();
                tags.push(TagFilter {
                    column: column.id,
                    values,
                });
            }
        }

        ScanRequest {
            table,
            projection,
            times,
            tags,
            fields: Vec::new(),
            batch_rows: self.rng.random_range(1..200),
            cancelled: Arc::default(),
            starts: None,
            key_range: None,
            predicates: Vec::new(),
            page_cache: (!self.queries.is_multiple_of(3)).then(parallel::page_cache),
        }
    }

    fn step(&mut self) {
        match self.rng.random_range(0..100) {
            0..30 => self.write(),
            30..34 => self.retry_write(),
            34..36 => self.write_with_wrong_range_version(),
            36..42 => assert_eq!(self.propose(Entry::Seal), [ApplyOutcome::Applied]),
            42..52 => {
                self.propose(Entry::Seal);
                self.flush();
            }
            52..56 => self.flush(),
            56..61 => self.compact(),
            61..65 => self.reopen(),
            65 => self.apply_retention(),
            66 => self.drop_table(),
            67 => self.split(),
            68 => self.add_column(),
            69..72 => self.query_open_view(),
            72..76 | 83..87 => self.delete_or_update(),
            76..78 => self.retry_delete(),
            78 => self.erase(),
            79..82 => self.alter_table(),
            82 if self.rng.random_bool(0.5) => self.apply_table_retention(),
            _ => self.query(),
        }
    }
}

fn hash_of(tags: &Tags) -> u64 {
    routing_hash(
        DATABASE,
        SeriesKey::new(tags.iter().map(|t| t.as_deref())).as_bytes(),
    )
}

impl Model {
    fn within(&self, range: &HashRange) -> Model {
        let mut model = self.clone();
        model
            .rows
            .values_mut()
            .for_each(|rows| rows.retain(|(tags, _), _| range.contains(hash_of(tags))));
        model
    }

    fn matching_rows<'a>(
        &'a self,
        request: &'a ScanRequest,
    ) -> impl Iterator<Item = (&'a (Tags, i64), &'a Row)> {
        let positions: Vec<(usize, &TagFilter)> = request
            .tags
            .iter()
            .map(|f| (position(&request.table, f.column).unwrap(), f))
            .collect();
        self.rows
            .get(&request.table.id)
            .into_iter()
            .flatten()
            .filter(move |((tags, time), _)| {
                *time >= self.cutoff_of(request.table.id)
                    && positions.iter().all(|(p, f)| f.values.contains(&tags[*p]))
            })
    }

    fn scan(&self, request: &ScanRequest) -> Vec<Vec<Option<FieldValue>>> {
        let times: &RangeInclusive<i64> = &request.times;
        self.matching_rows(request)
            .filter(|((_, time), _)| times.contains(time))
            .filter(|((tags, time), _)| Model::has_started(request, tags, *time))
            .map(|(key, row)| project(key, row, request))
            .collect()
    }

    fn latest(&self, request: &ScanRequest) -> Vec<Vec<Option<FieldValue>>> {
        let mut latest: BTreeMap<&Tags, (&(Tags, i64), &Row)> = BTreeMap::new();
        for (key, row) in self
            .matching_rows(request)
            .filter(|((_, time), _)| time >= request.times.start())
        {
            latest.insert(&key.0, (key, row));
        }
        latest
            .into_values()
            .map(|(key, row)| project(key, row, request))
            .collect()
    }
}

fn field_type(kind: ColumnKind) -> ColumnType {
    match kind {
        ColumnKind::Field(kind) => kind,
        ColumnKind::Tag { .. } => panic!("expected a field column"),
    }
}

fn position(table: &TableSchema, id: ColumnId) -> Option<usize> {
    match table.column_by_id(id).unwrap().kind {
        ColumnKind::Tag { position } => Some(position as usize),
        ColumnKind::Field(_) => None,
    }
}

fn project(
    (tags, time): &(Tags, i64),
    row: &Row,
    request: &ScanRequest,
) -> Vec<Option<FieldValue>> {
    let value = |column: &ScanColumn| match column {
        ScanColumn::Time => Some(FieldValue::I64(*time)),
        ScanColumn::Column(id) => match position(&request.table, *id) {
            Some(position) => tags[position].clone().map(FieldValue::Str),
            None => row.get(id).cloned(),
        },
    };
    request.projection.iter().map(value).collect()
}

fn batch_of(
    table: &TableSchema,
    fields: &[(ColumnId, ColumnType)],
    rows: &[(Tags, i64, Row)],
) -> PointBatch {
    let mut batch = PointBatch::new(table.id, table.version);
    let mut seen_series: Vec<&Tags> = Vec::new();
    for (tags, time, _) in rows {
        let series_index = seen_series
            .iter()
            .position(|k| *k == tags)
            .unwrap_or_else(|| {
                seen_series.push(tags);
                batch.push_series(SeriesKey::new(tags.iter().map(|t| t.as_deref())).as_bytes())
                    as usize
            });
        batch.row_series.push(series_index as u32);
        batch.times.push(*time);
    }

    for &(id, kind) in fields {
        let mut values = Values::new(kind);
        let mut valid = Bitmap::default();
        for (_, _, row) in rows {
            valid.push(row.contains_key(&id));
            match (&mut values, row.get(&id)) {
                (Values::F64(v), Some(FieldValue::F64(x))) => v.push(*x),
                (Values::I64(v), Some(FieldValue::I64(x))) => v.push(*x),
                (Values::U64(v), Some(FieldValue::U64(x))) => v.push(*x),
                (Values::Bool(v), Some(FieldValue::Bool(x))) => v.push(*x),
                (Values::Str(v), Some(FieldValue::Str(x))) => v.push(x),
                (values, None) => values.extend_empty(1),
                (values, Some(value)) => panic!("{value:?} in {values:?}"),
            }
        }

        match valid.count() {
            0 => {}
            n => batch.columns.push(FieldColumn {
                id,
                values,
                valid: (n < rows.len()).then_some(valid),
            }),
        }
    }

    batch
}

fn read(
    batches: impl IntoIterator<Item = storage::Result<RecordBatch>>,
    request: &ScanRequest,
) -> Vec<Vec<Option<FieldValue>>> {
    let mut rows = Vec::new();
    for batch in batches {
        let batch = batch.unwrap();
        assert_eq!(batch.num_columns(), request.projection.len());
        for row in 0..batch.num_rows() {
            rows.push(batch.columns().iter().map(|c| cell(c, row)).collect());
        }
    }
    rows
}

fn cell(column: &dyn Array, row: usize) -> Option<FieldValue> {
    column.is_valid(row).then(|| match column.data_type() {
        DataType::Timestamp(..) => {
            FieldValue::I64(column.as_primitive::<TimestampNanosecondType>().value(row))
        }
        DataType::Float64 => FieldValue::F64(column.as_primitive::<Float64Type>().value(row)),
        DataType::Int64 => FieldValue::I64(column.as_primitive::<Int64Type>().value(row)),
        DataType::UInt64 => FieldValue::U64(column.as_primitive::<UInt64Type>().value(row)),
        DataType::Boolean => FieldValue::Bool(column.as_boolean().value(row)),
        DataType::Utf8View => FieldValue::Str(column.as_string_view().value(row).to_owned()),
        other => panic!("unsupported type {other}"),
    })
}

#[test]
fn shard_matches_the_model() {
    let number = |name: &str| {
        let value = std::env::var(name).ok()?;
        Some(value.parse::<u64>().expect("the variable is a number"))
    };
    let first = number("ALLUVIUM_SEED");
    let min_cases = if first.is_some() { 1 } else { CASES };
    let deadline = Instant::now() + Duration::from_secs(number("ALLUVIUM_SECONDS").unwrap_or(0));

    let mut queries = 0;
    let mut cache_hits = 0;
    let mut failed = Vec::new();
    let mut cases = 0;
    while cases < min_cases || Instant::now() < deadline {
        let seed = first.unwrap_or(0) + cases;
        cases += 1;
        let result = std::panic::catch_unwind(|| {
            let mut harness = Harness::new(seed);
            (0..STEPS).for_each(|_| harness.step());
            (harness.queries, harness.cache_hits)
        });
        match result {
            Ok(counts) => (queries, cache_hits) = (queries + counts.0, cache_hits + counts.1),
            Err(_) => {
                println!("ALLUVIUM_SEED={seed} failed");
                failed.push(seed);
            }
        }
    }

    println!("ran {cases} seeds and {queries} queries");
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
    // A third of the shards have no last-value cache, so this is not meaningful for a single seed.
    assert!(
        cases == 1 || cache_hits * 4 > queries,
        "the last-value cache served only {cache_hits} of {queries} queries"
    );
}
