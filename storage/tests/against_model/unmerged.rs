//! Checks the reads that skip the merge where sources share no row: unordered scans, field filters
//! and summaries.

use std::cmp::Ordering;

use storage::{FieldFilter, Statistic};

use super::*;

type Cells = Vec<Option<FieldValue>>;

impl Harness {
    /// Checks `view` with `request`, and with variants of it that select all series.
    pub(super) fn check_unmerged_reads(
        &mut self,
        view: &ReadView,
        model: &Model,
        request: &ScanRequest,
    ) {
        let all_series = ScanRequest {
            times: request.times.clone(),
            ..ScanRequest::full_table(&request.table, request.batch_rows)
        };
        for request in [request, &all_series] {
            let actual = read(view.scan_unordered(request).unwrap(), request);
            assert_eq!(
                sorted(actual),
                sorted(model.scan(request)),
                "unordered {request:?}"
            );
        }
        self.check_field_filter(view, model, all_series.clone());
        self.check_summary(view, model, &all_series);
        self.check_summary(
            view,
            model,
            &ScanRequest::full_table(&request.table, request.batch_rows),
        );
    }

    /// Checks that every row that passes a filter is returned, and no outdated version of a row.
    fn check_field_filter(&mut self, view: &ReadView, model: &Model, mut request: ScanRequest) {
        let fields: Vec<ColumnId> = request
            .table
            .fields()
            .filter(|c| field_type(c.kind) != ColumnType::Str)
            .map(|c| c.id)
            .collect();
        let Some(&column) = fields.choose(&mut self.rng) else {
            return;
        };

        let bounds = [f64::NEG_INFINITY, -1.0, 0.0, 1.0, 2.0, 250.0, f64::INFINITY];
        let first = self.rng.random_range(0..bounds.len());
        let last = self.rng.random_range(first..bounds.len());
        let min = bounds[first];
        let max = bounds[last];
        request.fields = vec![FieldFilter { column, min, max }];

        let index = request
            .projection
            .iter()
            .position(|c| *c == ScanColumn::Column(column))
            .unwrap();
        let passing = |mut rows: Vec<Cells>| {
            rows.retain(|row| {
                row[index]
                    .as_ref()
                    .is_some_and(|value| (min..=max).contains(&to_float(value)))
            });
            sorted(rows)
        };

        let expected = passing(model.scan(&request));
        for rows in [
            view.scan(&request),
            view.scan_by_time(&request),
            view.scan_unordered(&request),
        ] {
            assert_eq!(
                passing(read(rows.unwrap(), &request)),
                expected,
                "{request:?}"
            );
        }
    }

    fn check_summary(&mut self, view: &ReadView, model: &Model, request: &ScanRequest) {
        let index = self.rng.random_range(0..request.projection.len());
        // A memtable has metadata only for the time, which is the first column.
        for index in [0, index] {
            let column = request.projection[index];
            let statistics: Arc<[Statistic]> = [
                Statistic::Count(column),
                Statistic::Min(column),
                Statistic::Max(column),
            ]
            .into_iter()
            .filter(|statistic| statistic.is_valid_for(&request.table))
            .collect();

            let output = ScanRequest {
                projection: vec![column; statistics.len()],
                ..request.clone()
            };
            let parts = read(view.summarize(request, &statistics).unwrap(), &output);
            let rows = model.scan(request);

            for (position, statistic) in statistics.iter().enumerate() {
                let actual = parts.iter().filter_map(|part| part[position].as_ref());
                let expected = rows.iter().filter_map(|row| row[index].as_ref());
                let context = format!("{statistic:?} of {request:?}");
                match statistic {
                    Statistic::Count(_) => {
                        assert_eq!(
                            actual.map(to_float).sum::<f64>(),
                            expected.count() as f64,
                            "{context}"
                        )
                    }
                    Statistic::Min(_) => assert_eq!(
                        actual.min_by(compare),
                        expected.min_by(compare),
                        "{context}"
                    ),
                    Statistic::Max(_) => assert_eq!(
                        actual.max_by(compare),
                        expected.max_by(compare),
                        "{context}"
                    ),
                }
            }
        }
    }
}

fn sorted(mut rows: Vec<Cells>) -> Vec<Cells> {
    rows.sort_by_cached_key(|row| format!("{row:?}"));
    rows
}

fn to_float(value: &FieldValue) -> f64 {
    match value {
        FieldValue::F64(value) => *value,
        FieldValue::I64(value) => *value as f64,
        FieldValue::U64(value) => *value as f64,
        FieldValue::Bool(value) => f64::from(*value),
        FieldValue::Str(_) => panic!("a string is not a number"),
    }
}

fn compare(a: &&FieldValue, b: &&FieldValue) -> Ordering {
    match (a, b) {
        (FieldValue::I64(a), FieldValue::I64(b)) => a.cmp(b),
        (FieldValue::U64(a), FieldValue::U64(b)) => a.cmp(b),
        _ => to_float(a).total_cmp(&to_float(b)),
    }
}
