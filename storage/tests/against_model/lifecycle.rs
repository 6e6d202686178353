//! The steps that delete and update rows, erase devices and alter tables.

use std::ops::Bound;

use model::{Expiries, Expiry, TableChange};
use storage::sst::ParquetFiles;
use storage::tombstone::{HashedTag, TagPattern, device_hash};
use storage::{Condition, Delete, DeletePredicate, FieldUpdate};

use super::*;

/// The regular expression `^d1`, for which the model needs no regex engine.
const PATTERN_PREFIX: &str = "d1";

impl Harness {
    pub(super) fn delete_or_update(&mut self) {
        let mut predicates = Vec::new();
        for _ in 0..self.rng.random_range(1..3) {
            let table = self.any_table();
            let condition = self.any_condition(&table, 2);
            let mut update = None;
            if self.rng.random_bool(0.6) {
                update = Some(self.update_model(&table, &condition));
            } else if let Some(rows) = self.model.rows.get_mut(&table.id) {
                rows.retain(|(tags, time), _| !is_match(&condition, tags, *time));
            }
            let predicate = DeletePredicate {
                database: DATABASE,
                table: Some(table.id),
                condition,
                update,
            };
            predicates.extend(predicate.for_range(self.range));
        }
        self.propose_delete(predicates);
    }

    /// Sets or clears random fields in the matching rows of the model, and returns that update.
    fn update_model(&mut self, table: &TableSchema, condition: &Condition) -> FieldUpdate {
        let fields: Vec<_> = table.fields().collect();
        let mut values = BTreeMap::new();
        for _ in 0..self.rng.random_range(1..3) {
            let field = *fields.choose(&mut self.rng).unwrap();
            let value = self.any_value(field_type(field.kind));
            values.insert(field.id, self.rng.random_bool(0.5).then_some(value));
        }

        let rows = self.model.rows.entry(table.id).or_default().iter_mut();
        for (_, row) in rows.filter(|((tags, time), _)| is_match(condition, tags, *time)) {
            for (field, value) in &values {
                match value {
                    Some(value) => row.insert(*field, value.clone()),
                    None => row.remove(field),
                };
            }
        }
        FieldUpdate::new(table, values)
    }

    fn propose_delete(&mut self, predicates: Vec<DeletePredicate>) -> u128 {
        self.sequence += 1;
        let delete = Delete {
            id: self.sequence.into(),
            arrived_at: Timestamp(self.sequence as i64),
            range_version: self.range.version,
            erasure_generation: 0,
            scope: storage::DeleteScope::AllRows,
            predicates,
        };
        let outcomes = self.propose(Entry::Delete(delete.clone()));
        assert_eq!(outcomes, [ApplyOutcome::Applied]);
        self.deletes.push(delete);
        if self.rng.random_bool(0.7) {
            self.shard.load_last_cache(&self.catalog, &Arc::default());
        }
        self.query();
        self.sequence.into()
    }

    /// Retries an earlier delete or update, possibly after newer writes to its rows. Nothing may change.
    pub(super) fn retry_delete(&mut self) {
        let Some(mut delete) = self.deletes.choose(&mut self.rng).cloned() else {
            return;
        };
        let current = self.range.version;
        if delete.range_version != current {
            let outcomes = self.propose(Entry::Delete(delete.clone()));
            assert_eq!(outcomes, [ApplyOutcome::WrongRange { current }]);
            delete.range_version = current;
        }
        assert_eq!(self.propose(Entry::Delete(delete)), [ApplyOutcome::Applied]);
        self.query();
    }

    /// Erases a device from all tables. Sometimes also checks that background compaction alone
    /// removes it from the files.
    pub(super) fn erase(&mut self) {
        let table = self.any_table();
        let Some(device) = self.any_tags(&table).swap_remove(0) else {
            return;
        };
        for rows in self.model.rows.values_mut() {
            rows.retain(|(tags, _), _| tags[0].as_ref() != Some(&device));
        }
        // The erasures of a database mostly share their key.
        let key = if self.rng.random_bool(0.7) {
            1
        } else {
            self.rng.random()
        };
        if self.rng.random_bool(0.7) {
            let tag = HashedTag {
                database: DATABASE,
                table: None,
                position: 0,
                key,
            };
            self.shard
                .locate_devices(&self.catalog, tag, std::slice::from_ref(&device));
        }
        let hashes = [device_hash(key, &device)].into();
        let id = self.propose_delete(vec![DeletePredicate {
            database: DATABASE,
            table: None,
            condition: Condition::DeviceHashes {
                position: 0,
                key,
                hashes,
            },
            update: None,
        }]);
        assert!(self.shard.has_tombstone(id));
        if self.shard.is_splitting() || self.rng.random_bool(0.5) {
            return;
        }
        while let Some(edit) = self.shard.flush(&self.catalog).unwrap() {
            self.propose(Entry::Manifest(edit));
        }
        self.shard.advance_rewrite(self.shard.stats().applied);
        let mode = CompactionMode::Incremental;
        while let Some(edit) = self.shard.compact(&self.catalog, None, mode).unwrap() {
            self.propose(Entry::Manifest(edit));
        }
        assert_eq!(self.shard.stats().tombstones, 0);
        self.assert_in_no_file(device);
    }

    /// Reads the live files without any tombstone or hash filter.
    fn assert_in_no_file(&self, device: String) {
        let dir = self.dir.path().join("shard");
        let files = ParquetFiles::new(Arc::new(LocalFileSystem), dir, ReplicaId(0));
        let erased = Some(FieldValue::Str(device));
        for file in [self.shard.files(), self.shard.last_value_files()].concat() {
            let (_, table) = self.catalog.table(file.table).unwrap();
            let request = ScanRequest::full_table(table, 100);
            let rows = read(files.open(&file).unwrap().scan(&request).unwrap(), &request);
            let is_present = rows.iter().flatten().any(|value| *value == erased);
            assert!(!is_present, "{erased:?} is in {}", file.path);
        }
    }

    fn any_condition(&mut self, table: &TableSchema, depth: usize) -> Condition {
        let position = self.rng.random_range(0..TAGS);
        let values = [self.any_tags(table), self.any_tags(table)];
        let first = values[0][position].clone();
        let second = values[1][position].clone();
        let position = position as u16;

        let kinds = if depth == 0 { 8 } else { 14 };
        match self.rng.random_range(0..kinds) {
            0 => Condition::Time(self.any_time()..=self.any_time()),
            1 => Condition::Time(i64::MIN..=self.any_time()),
            2 => Condition::TagIn {
                position: 0,
                values: [values[0][0].clone()].into(),
            },
            3 => Condition::TagIn {
                position,
                values: [first, second].into(),
            },
            4 => Condition::TagRange {
                position,
                start: first.map_or(Bound::Unbounded, Bound::Excluded),
                end: second.map_or(Bound::Unbounded, Bound::Included),
            },
            5 => Condition::TagMatches {
                position,
                pattern: TagPattern::new(&format!("^{PATTERN_PREFIX}")).unwrap(),
            },
            6 => Condition::Series(values.iter().map(key_of).collect()),
            7 => {
                let mut listed = BTreeMap::<SeriesKey, std::collections::BTreeSet<i64>>::new();
                for ((tags, time), _) in self.model.rows.get(&table.id).into_iter().flatten() {
                    if self.rng.random_bool(0.2) {
                        listed.entry(key_of(tags)).or_default().insert(*time);
                    }
                }
                Condition::Rows(listed)
            }
            8 => Condition::Not(Box::new(self.any_condition(table, depth - 1))),
            kind => {
                let parts = (0..2).map(|_| self.any_condition(table, depth - 1));
                match kind {
                    9 => Condition::Or(parts.collect()),
                    _ => Condition::And(parts.collect()),
                }
            }
        }
    }

    /// Drops, renames or widens a column, or renames a table. A write with the old schema is then
    /// rejected.
    pub(super) fn alter_table(&mut self) {
        let (stale_batch, _) = self.any_batch();
        let table = self.catalog.table(stale_batch.table).unwrap().1.clone();
        let fields: Vec<_> = table.fields().collect();
        let field = fields.choose(&mut self.rng).unwrap().id;
        let column = table.columns().choose(&mut self.rng).unwrap().id;

        self.sequence += 1;
        let name: Arc<str> = format!("name{}", self.sequence).into();
        let change = match self.rng.random_range(0..5) {
            // Writes need at least one field.
            0 if fields.len() > 1 => TableChange::DropColumn(field),
            1 => TableChange::RenameColumn(column, name),
            2 => TableChange::Rename(name),
            _ => TableChange::Widen(field),
        };
        // Not every column permits every change.
        let Ok(Some(altered)) = table.changed(&change, "device_id") else {
            return;
        };

        if change == TableChange::Widen(field) {
            let rows = self.model.rows.entry(table.id).or_default();
            for value in rows.values_mut().filter_map(|row| row.get_mut(&field)) {
                match *value {
                    FieldValue::I64(integer) => *value = FieldValue::F64(integer as f64),
                    FieldValue::U64(integer) => *value = FieldValue::F64(integer as f64),
                    _ => {}
                }
            }
        }

        self.propose(Entry::SchemaFences(vec![(table.id, altered.min_version)]));
        let mut database = (**self.catalog.database("fleet").unwrap()).clone();
        database.tables.remove(&table.name);
        database
            .tables
            .insert(altered.name.clone(), Arc::new(altered));
        let databases = &mut self.catalog.databases;
        databases.insert(database.name.clone(), Arc::new(database));

        let stale = ShardWrite {
            producer_id: 5,
            sequence: self.sequence,
            arrived_at: Timestamp(self.sequence as i64),
            range_version: self.range.version,
            erasure_generation: 0,
            retry_window: RetryWindow::Recent,
            batches: vec![stale_batch],
        };
        let outcomes = self.propose(Entry::Write(vec![stale]));
        assert_eq!(outcomes, [ApplyOutcome::TableDropped]);
        self.query();
    }

    /// Gives a table its own retention cutoff, which that of the database no longer moves.
    pub(super) fn apply_table_retention(&mut self) {
        let table = self.any_table().id;
        let cutoff = START + self.rng.random_range(-10..40) * HOUR;
        let cutoff = cutoff.max(self.model.cutoff_of(table));
        self.model.table_cutoffs.insert(table, cutoff);
        let of_database = *self.model.cutoff.get_or_insert(i64::MIN);
        let mut update = Expiries::for_database(DATABASE, Expiry::at(Timestamp(of_database)));
        update.advance(DATABASE, Some(table), Expiry::at(Timestamp(cutoff)));
        self.propose(Entry::Retention(update));
    }
}

impl Model {
    pub(super) fn cutoff_of(&self, table: TableId) -> i64 {
        let own = self.table_cutoffs.get(&table).copied();
        own.or(self.cutoff).unwrap_or(i64::MIN)
    }
}

fn key_of(tags: &Tags) -> SeriesKey {
    SeriesKey::new(tags.iter().map(|tag| tag.as_deref()))
}

/// Evaluates a condition on one row, independently of the shard's evaluation by series.
fn is_match(condition: &Condition, tags: &Tags, time: i64) -> bool {
    let tag = |position: &u16| tags[usize::from(*position)].clone();
    match condition {
        Condition::And(parts) => parts.iter().all(|part| is_match(part, tags, time)),
        Condition::Or(parts) => parts.iter().any(|part| is_match(part, tags, time)),
        Condition::Not(inner) => !is_match(inner, tags, time),
        Condition::Time(times) => times.contains(&time),
        Condition::TagIn { position, values } => values.contains(&tag(position)),
        Condition::TagRange {
            position,
            start,
            end,
        } => tag(position).is_some_and(|value| {
            !matches!(start, Bound::Excluded(start) if value <= *start)
                && !matches!(end, Bound::Included(end) if value > *end)
        }),
        Condition::TagMatches { position, .. } => {
            tag(position).is_some_and(|value| value.starts_with(PATTERN_PREFIX))
        }
        Condition::Series(keys) => keys.contains(&key_of(tags)),
        Condition::Rows(rows) => rows
            .get(&key_of(tags))
            .is_some_and(|times| times.contains(&time)),
        other => panic!("the test does not generate {other:?}"),
    }
}
