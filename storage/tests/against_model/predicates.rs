//! Checks that scans apply predicates exactly, and only to rows that the request may see.

use std::collections::HashSet;

use arrow::array::ArrayRef;
use arrow::buffer::BooleanBuffer;
use storage::scan::{RowPredicate, full_layout};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::*;

type Cells = Vec<Option<FieldValue>>;

/// Passes a share of the values of some columns, and panics for a value that is not `allowed`.
#[derive(Debug)]
struct HashPredicate {
    columns: Vec<ScanColumn>,
    seed: u64,
    passing_quarters: u64,
    allowed: HashSet<String>,
}

impl HashPredicate {
    fn passes(&self, values: &str) -> bool {
        assert!(self.allowed.contains(values), "{values} is not visible");
        xxh3_64_with_seed(values.as_bytes(), self.seed) % 4 < self.passing_quarters
    }
}

impl RowPredicate for HashPredicate {
    fn columns(&self) -> Vec<ScanColumn> {
        self.columns.clone()
    }

    fn evaluate(&self, columns: Vec<ArrayRef>, rows: usize) -> storage::Result<BooleanBuffer> {
        let columns = Vec::from_iter(columns.iter().map(parallel::expand_column));
        Ok(BooleanBuffer::collect_bool(rows, |row| {
            let values: Cells = columns.iter().map(|column| cell(column, row)).collect();
            self.passes(&format!("{values:?}"))
        }))
    }
}

impl Harness {
    pub(super) fn check_predicates(
        &mut self,
        view: &ReadView,
        model: &Model,
        request: &ScanRequest,
    ) {
        let all = full_layout(&request.table);
        let mut rows = model.scan(&ScanRequest {
            projection: all.clone(),
            ..request.clone()
        });
        let project = |row: &Cells, columns: &[ScanColumn]| -> Cells {
            let index_of = |column| all.iter().position(|other| other == column).unwrap();
            columns.iter().map(|c| row[index_of(c)].clone()).collect()
        };

        let mut request = request.clone();
        for _ in 0..self.rng.random_range(1..=2) {
            let count = self.rng.random_range(1..=2);
            let columns: Vec<ScanColumn> = all.sample(&mut self.rng, count).copied().collect();
            let values_of = |row: &Cells| format!("{:?}", project(row, &columns));
            let predicate = HashPredicate {
                columns: columns.clone(),
                seed: self.rng.random(),
                passing_quarters: self.rng.random_range(1..=4),
                allowed: rows.iter().map(values_of).collect(),
            };
            rows.retain(|row| predicate.passes(&values_of(row)));
            request.predicates.push(Arc::new(predicate));
        }

        let expected = Vec::from_iter(rows.iter().map(|row| project(row, &request.projection)));
        assert_eq!(read(view.scan(&request).unwrap(), &request), expected);
        parallel::check_parallel_scans(view, expected, &request);
    }
}
