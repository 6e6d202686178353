//! Checks the search for the latest rows within a time range, and the statistic on routing tags.

use std::collections::{HashMap, HashSet};

use storage::scan::{LatestRows, RequiredFields};

use super::*;

/// Checks that `scan_latest` returns only current rows, each once, and among them the wanted ones.
pub(super) fn check_latest_in_range(view: &ReadView, model: &Model, request: &ScanRequest) {
    let rows: Vec<(&(Tags, i64), &Row)> = model
        .matching_rows(request)
        .filter(|((_, time), _)| request.times.contains(time))
        .collect();
    let lacks_routing_tag = rows
        .iter()
        .any(|((tags, _), _)| tags.first().is_none_or(Option::is_none));
    assert!(!lacks_routing_tag || view.may_lack_routing_tag(request.table.id));

    let to_text = |row: Vec<Option<FieldValue>>| format!("{row:?}");
    let mut occurrences: HashMap<String, usize> = HashMap::new();
    for row in model.scan(request) {
        *occurrences.entry(to_text(row)).or_default() += 1;
    }

    let fields: Vec<ColumnId> = request
        .table
        .fields()
        .map(|field| field.id)
        .filter(|id| request.projection.contains(&ScanColumn::Column(*id)))
        .collect();
    let all_fields: RequiredFields = fields.iter().map(|id| vec![*id]).collect();
    let each_field = fields.iter().map(|id| vec![vec![*id]]).collect();
    let any_field = vec![fields.chunks(2).map(<[ColumnId]>::to_vec).collect()];
    let is_sorted = !request.batch_rows.is_multiple_of(3);
    for (count, conditions) in [
        (1, vec![RequiredFields::new()]),
        (3, vec![RequiredFields::new()]),
        (1, vec![all_fields]),
        (1, each_field),
        (2, any_field),
    ] {
        let wanted = LatestRows {
            count,
            conditions,
            until: None,
        };
        let Some(batches) = view.scan_latest(request, &wanted, is_sorted).unwrap() else {
            return;
        };
        let returned = read(batches, request);
        let mut in_order = model.scan(request).into_iter();
        assert!(
            !is_sorted
                || returned
                    .iter()
                    .all(|row| in_order.any(|other| other == *row)),
            "{wanted:?} is not sorted for {request:?}"
        );

        let mut actual = HashSet::new();
        let mut remaining = occurrences.clone();
        for row in returned.into_iter().map(to_text) {
            let left = remaining.get_mut(&row).filter(|left| **left > 0);
            *left.unwrap_or_else(|| panic!("{wanted:?} has a surplus {row} for {request:?}")) -= 1;
            actual.insert(row);
        }

        for required in &wanted.conditions {
            let matches = |row: &Row| {
                required
                    .iter()
                    .all(|any| any.iter().any(|id| row.contains_key(id)))
            };
            let matching: Vec<_> = rows.iter().rev().filter(|(_, row)| matches(row)).collect();
            for series in matching.chunk_by(|a, b| a.0.0 == b.0.0) {
                for (key, row) in series.iter().take(count as usize) {
                    assert!(
                        actual.contains(&to_text(project(key, row, request))),
                        "{wanted:?} lacks {key:?} for {request:?}"
                    );
                }
            }
        }
    }
}

/// Checks that with `until`, `scan_latest` returns the latest row of each series, and up to that time,
/// the latest one and that with each field. The end of `request` is taken as that time.
pub(super) fn check_latest_until(view: &ReadView, model: &Model, request: &ScanRequest) {
    let until = *request.times.end();
    let request = &ScanRequest {
        times: *request.times.start()..=i64::MAX,
        projection: storage::scan::full_layout(&request.table),
        ..request.clone()
    };
    let fields: Vec<ColumnId> = request.table.fields().map(|field| field.id).collect();
    let mut wanted = LatestRows {
        until: Some(until),
        ..LatestRows::default()
    };
    wanted
        .conditions
        .extend(fields.iter().map(|id| vec![vec![*id]]));
    let is_sorted = request.batch_rows.is_multiple_of(2);
    let Some(batches) = view.scan_latest(request, &wanted, is_sorted).unwrap() else {
        return;
    };
    let actual = read(batches, request);

    let rows: Vec<(&(Tags, i64), &Row)> = model
        .matching_rows(request)
        .filter(|((_, time), _)| request.times.contains(time))
        .collect();
    for series in rows.chunk_by(|a, b| a.0.0 == b.0.0) {
        let plausible = &series[..series.partition_point(|((_, time), _)| *time <= until)];
        let with_field = |id: &ColumnId| plausible.iter().rfind(|(_, row)| row.contains_key(id));
        let last_values = fields.iter().filter_map(with_field);
        for (key, row) in last_values.chain(plausible.last()).chain(series.last()) {
            assert!(
                actual.contains(&project(key, row, request)),
                "{wanted:?} lacks {key:?} for {request:?}"
            );
        }
    }
}

impl Harness {
    /// Proposes a last-value edit, sometimes after its rows were deleted or overwritten.
    pub(super) fn propose_last_values(&mut self, edit: ManifestEdit) {
        match self.rng.random_range(0..10) {
            0 => self.drop_table(),
            1 => self.delete_or_update(),
            2 => self.write(),
            _ => {}
        }
        self.propose(Entry::Manifest(edit));
        self.query();
    }
}
