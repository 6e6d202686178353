//! Model-based test of a view into which an archive is loaded, among writes, flushes, compactions,
//! delayed refreshes, retention and replays. No replaced state may return, and no loaded one be lost.

use model::view::{AggregateKind, FieldAggregate, ViewDefinition, ViewOutput, bucket_start};
use model::{Expiries, Expiry};
use storage::materialized::{Evaluator, ViewSpec};
use storage::scan::{ArchiveStates, BatchIter, BucketScope};

use super::*;

const SOURCE: TableId = TableId(1);
const ARCHIVE: TableId = TableId(2);
const VIEW: TableId = TableId(3);
/// A bucket of the view consists of two stored ones.
const BUCKET: i64 = 2 * DAY;
const DAYS: i64 = 60;

/// The value of each device and time.
type Points = BTreeMap<(String, i64), Option<i64>>;
/// The number of rows and the greatest value of each device and bucket of the view.
type Buckets = BTreeMap<(String, i64), (i64, Option<i64>)>;

struct ViewHarness {
    rng: StdRng,
    dir: tempfile::TempDir,
    catalog: Catalog,
    shard: Shard,
    log: Vec<Entry>,
    /// The rows that the view summarizes, whether they have expired or were loaded.
    history: Points,
    archive: Points,
    cutoff: i64,
    /// A refresh that is built and not proposed yet.
    refresh: Option<ManifestEdit>,
    loaded_states: usize,
}

fn view_catalog() -> Catalog {
    let mut database = DatabaseSchema::empty(DATABASE, "fleet", "device_id");
    // The columns have other ids in the archive.
    let columns = [("device_id", None), ("v", Some(ColumnType::I64))];
    let reversed = [columns[1], columns[0]];
    for (id, name, columns) in [(SOURCE, "source", columns), (ARCHIVE, "archive", reversed)] {
        let mut table = TableSchema::new(id, DATABASE, name.into());
        for (name, field) in columns {
            let name = name.into();
            let column = NewColumn { name, field };
            table.add(&column, "device_id", 100).unwrap();
        }
        if id == SOURCE {
            let definition = view_definition(table.column("v").unwrap().id);
            table.add_view(VIEW, definition).unwrap();
        }
        database.tables.insert(name.into(), Arc::new(table));
    }
    database.view_names.insert("peaks".into());

    Catalog {
        version: 1,
        databases: [(database.name.clone(), Arc::new(database))].into(),
        next_table: 4,
        ..Catalog::default()
    }
}

fn view_definition(field: ColumnId) -> ViewDefinition {
    let peak = FieldAggregate {
        kind: AggregateKind::Max,
        field: Some(field),
        expression: None,
        filter: None,
        tag_filter: None,
        condition: None,
    };
    ViewDefinition {
        name: "peaks".into(),
        interval: "2d".into(),
        zone: None,
        width_ns: DAY,
        retention_ns: None,
        columns: vec![
            ("time".into(), ViewOutput::Bucket),
            ("peak".into(), ViewOutput::Aggregate(peak)),
        ],
    }
}

fn add_to_bucket(buckets: &mut Buckets, device: &str, time: i64, rows: i64, peak: Option<i64>) {
    let key = (device.to_owned(), bucket_start(time, BUCKET));
    let bucket = buckets.entry(key).or_default();
    *bucket = (bucket.0 + rows, bucket.1.max(peak));
}

/// Combines states, whose columns are the time, the device, the count and the maximum.
fn buckets_of(states: BatchIter) -> Buckets {
    let mut buckets = Buckets::new();
    for batch in states {
        let batch = batch.unwrap();
        let times = batch.column(0).as_primitive::<TimestampNanosecondType>();
        let counts = batch.column(2).as_primitive::<Int64Type>();
        let peaks = batch.column(3).as_primitive::<Int64Type>();
        for (row, peak) in peaks.iter().enumerate() {
            let device = batch.column(1).as_string_view().value(row);
            let time = times.value(row);
            add_to_bucket(&mut buckets, device, time, counts.value(row), peak);
        }
    }
    buckets
}

impl ViewHarness {
    fn new(seed: u64) -> ViewHarness {
        let dir = tempfile::tempdir().unwrap();
        let mut harness = ViewHarness {
            rng: StdRng::seed_from_u64(seed),
            shard: open(&dir, 1 << 20),
            dir,
            catalog: view_catalog(),
            log: Vec::new(),
            history: Points::new(),
            archive: Points::new(),
            cutoff: 0,
            refresh: None,
            loaded_states: 0,
        };
        let source = harness.table(SOURCE);
        let spec = ViewSpec::new(&source, &source.views[0]);
        harness.propose(Entry::Manifest(ManifestEdit::AddView(spec)));
        for table in [SOURCE, SOURCE, SOURCE, ARCHIVE] {
            harness.write(table);
        }
        harness.cutoff = DAYS / 3 * DAY;
        harness.expire();
        harness.flush();
        harness.continue_refresh();
        harness
    }

    fn table(&self, id: TableId) -> Arc<TableSchema> {
        self.catalog.table(id).unwrap().1.clone()
    }

    fn propose(&mut self, entry: Entry) {
        let index = LogIndex(self.log.len() as u64);
        self.shard.apply(Term(1), index, &entry);
        self.log.push(entry);
    }

    fn store(&mut self, batches: Vec<PointBatch>) {
        self.propose(Entry::Write(vec![ShardWrite {
            producer_id: 1,
            sequence: self.log.len() as u64,
            arrived_at: Timestamp(0),
            range_version: HashRange::default().version,
            erasure_generation: 0,
            retry_window: RetryWindow::Recent,
            batches,
        }]));
    }

    fn write(&mut self, id: TableId) {
        let table = self.table(id);
        let (points, first) = if id == SOURCE {
            (&mut self.history, self.cutoff)
        } else {
            (&mut self.archive, 0)
        };

        let mut batches = Vec::new();
        for _ in 0..self.rng.random_range(1..30) {
            let device = format!("d{}", self.rng.random_range(0..3));
            let time = self.rng.random_range(first / HOUR..DAYS * 24) * HOUR;
            let value = Some(self.rng.random_range(-20..20_i64)).filter(|&value| value >= 0);

            let mut batch = PointBatch::new(id, table.version);
            let series = batch.push_series(SeriesKey::new([Some(&*device)]).as_bytes());
            batch.row_series.push(series);
            batch.times.push(time);
            batch.columns.extend(value.map(|value| FieldColumn {
                id: table.column("v").unwrap().id,
                values: Values::I64(vec![value].into()),
                valid: None,
            }));
            batches.push(batch);

            let stored = points.entry((device, time)).or_default();
            *stored = value.or(*stored);
        }
        self.store(batches);
    }

    fn expire(&mut self) {
        let later = self.cutoff + self.rng.random_range(0..72) * HOUR;
        self.cutoff = later.min((DAYS - 1) * DAY);
        let mut expiries = Expiries::default();
        expiries.advance(DATABASE, Some(SOURCE), Expiry::at(Timestamp(self.cutoff)));
        self.propose(Entry::Retention(expiries));
    }

    fn flush(&mut self) {
        self.propose(Entry::Seal);
        while let Some(edit) = self.shard.flush(&self.catalog).unwrap() {
            self.propose(Entry::Manifest(edit));
        }
    }

    fn compact(&mut self) {
        let since = LogIndex(u64::MAX);
        let idle = CompactionMode::IncludeIdleDays { since };
        let modes = [FULL, idle, CompactionMode::Incremental];
        let mode = *modes.choose(&mut self.rng).unwrap();
        for _ in 0..self.rng.random_range(1..6) {
            if let Some(edit) = self.shard.compact(&self.catalog, Some(VIEW), mode).unwrap() {
                self.propose(Entry::Manifest(edit));
            }
        }
    }

    /// Proposes the pending refresh, or builds one that other steps may overtake.
    fn continue_refresh(&mut self) {
        if let Some(edit) = self.refresh.take() {
            return self.propose(Entry::Manifest(edit));
        }
        let cutoff = Timestamp(self.cutoff);
        self.refresh = self
            .shard
            .refresh_view(&self.catalog, VIEW, i64::MIN, cutoff, true, Evaluator::NONE)
            .unwrap();
    }

    /// Replaces random frozen buckets with those of the archive.
    fn load(&mut self) {
        let views = self.shard.views();
        let frozen = views.get(VIEW).unwrap().frozen_before.max(0) / BUCKET;
        if frozen == 0 {
            return;
        }
        let first = self.rng.random_range(0..frozen) * BUCKET;
        let last = if self.rng.random_bool(0.5) {
            frozen * BUCKET - 1
        } else {
            first + BUCKET - 1
        };

        let (states, archive) = (self.table(VIEW), self.table(ARCHIVE));
        let stored = self.shard.view();
        let times = stored.archive_window(&states, &archive, first..=last);
        let columns = ArchiveStates::All;
        let chunks =
            stored.summarize_archive(&states, &archive, times.clone(), columns, Evaluator::NONE);
        for chunk in chunks.unwrap() {
            let chunk = chunk.unwrap();
            self.loaded_states += chunk.rows();
            let current = self.shard.view();
            let mut batches = current
                .find_states(&states, &chunk, Evaluator::NONE)
                .unwrap();
            batches.push(chunk);
            self.store(batches);
        }

        let mut loaded = self.archive.clone();
        loaded.retain(|(_, time), _| times.contains(time));
        for (device, time) in loaded.keys() {
            let bucket = bucket_start(*time, BUCKET);
            self.history.retain(|(other, time), _| {
                other != device || bucket_start(*time, BUCKET) != bucket
            });
        }
        self.history.extend(loaded);
    }

    fn reopen(&mut self) {
        self.refresh = None;
        self.shard = open(&self.dir, 1 << 20);
        let first = self.shard.flushed().0.map_or(0, |(_, index)| index.0 + 1);
        for index in first..self.log.len() as u64 {
            self.shard
                .apply(Term(1), LogIndex(index), &self.log[index as usize]);
        }
    }

    fn step(&mut self) {
        match self.rng.random_range(0..16) {
            0 => self.write(SOURCE),
            1..3 => self.write(ARCHIVE),
            3..6 => self.flush(),
            6 => self.compact(),
            7..10 => self.continue_refresh(),
            10 => self.expire(),
            11 => self.reopen(),
            _ => self.load(),
        }
    }

    fn check(&self, context: &str) {
        let mut expected = Buckets::new();
        for ((device, time), &value) in &self.history {
            add_to_bucket(&mut expected, device, *time, 1, value);
        }

        let stored = self.shard.view();
        let states = self.table(VIEW);
        let request = ScanRequest::full_table(&states, 1_000);
        let all = stored.scan_buckets(&request, BucketScope::History, None, Evaluator::NONE);
        assert_eq!(buckets_of(all.unwrap()), expected, "{context}");

        let before = bucket_start(stored.first_live_bucket(&states), BUCKET);
        expected.retain(|(_, time), _| *time < before);
        let frozen = stored.scan_states(&states, before, Evaluator::NONE);
        assert_eq!(buckets_of(frozen.unwrap()), expected, "{context}");
    }
}

#[test]
fn view_with_loaded_states_matches_the_model() {
    let chosen = std::env::var("ALLUVIUM_SEED").map(|seed| seed.parse::<u64>().unwrap());
    let mut loaded_states = 0;
    for seed in chosen.map_or(0..=3, |seed| seed..=seed) {
        let mut harness = ViewHarness::new(seed);
        for step in 0..80 {
            harness.step();
            harness.check(&format!("ALLUVIUM_SEED={seed}, step {step}"));
        }
        loaded_states += harness.loaded_states;
    }
    assert!(loaded_states > 0);
}
