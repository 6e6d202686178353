//! Checks the search for the latest rows within a time range, and the statistic on routing tags.

use std::collections::HashSet;

use storage::scan::LatestRow;

use super::*;

/// Checks that `scan_latest` returns only current rows, and for each series all from the wanted one
/// on.
pub(super) fn check_latest_in_range(view: &ReadView, model: &Model, request: &ScanRequest) {
    let rows: Vec<(&(Tags, i64), &Row)> = model
        .matching_rows(request)
        .filter(|((_, time), _)| request.times.contains(time))
        .collect();
    let lacks_routing_tag = rows
        .iter()
        .any(|((tags, _), _)| tags.first().is_none_or(Option::is_none));
    assert!(!lacks_routing_tag || view.may_lack_routing_tag(request.table.id));

    let is_complete = |row: &Row| {
        request.projection.iter().all(|column| match column {
            ScanColumn::Time => true,
            ScanColumn::Column(id) => {
                position(&request.table, *id).is_some() || row.contains_key(id)
            }
        })
    };
    let to_text = |row: Vec<Option<FieldValue>>| format!("{row:?}");
    let all: HashSet<String> = model.scan(request).into_iter().map(to_text).collect();

    for wanted in [LatestRow::Any, LatestRow::Complete] {
        let Some(batches) = view.scan_latest(request, wanted).unwrap() else {
            return;
        };
        let actual: HashSet<String> = read(batches, request).into_iter().map(to_text).collect();
        assert!(actual.is_subset(&all), "{wanted:?} {request:?}");

        let mut settled: Option<&Tags> = None;
        for &(key, row) in rows.iter().rev() {
            if settled == Some(&key.0) {
                continue;
            }
            assert!(
                actual.contains(&to_text(project(key, row, request))),
                "{wanted:?} lacks {key:?} for {request:?}"
            );
            if wanted == LatestRow::Any || is_complete(row) {
                settled = Some(&key.0);
            }
        }
    }
}

impl Harness {
    /// Proposes a last-value edit, sometimes after its rows were deleted or overwritten.
    pub(super) fn propose_last_values(&mut self, edit: ManifestEdit) {
        match self.rng.random_range(0..10) {
            0 => self.drop_table(),
            1 => self.delete(),
            2 => self.write(),
            _ => {}
        }
        self.propose(Entry::Manifest(edit));
        self.query();
    }
}
