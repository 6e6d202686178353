//! Changes of listed rows by tombstones, for the values that no write can store: NULL, and the time
//! of a resale.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use datafusion::arrow::array::RecordBatch;
use futures::TryStreamExt;
use model::{ColumnId, FieldValue, SeriesKey, TableSchema};
use storage::{Condition, DeletePredicate, FieldUpdate};

use super::expired::Reach;
use super::layout::{Layout, times};
use super::staged::StagedRows;
use crate::Result;
use crate::commands::run::CommandContext;

/// Approximate encoded size at which a list of rows is divided. A shard accepts 8 MiB, and may list
/// the series again for their since columns.
const MAX_REQUEST_BYTES: usize = 2 << 20;
/// Approximate encoded sizes of a time, and of a predicate without its rows.
const TIME_BYTES: usize = 21;
const PREDICATE_BYTES: usize = 200;

/// The times of some rows, by series.
#[derive(Default)]
pub(super) struct RowList(BTreeMap<SeriesKey, BTreeSet<i64>>);

impl RowList {
    /// Lists all `rows`.
    pub(super) async fn of(layout: &Layout<'_>, rows: &StagedRows) -> Result<RowList> {
        let mut list = RowList::default();
        let mut batches = rows.read()?;
        while let Some(batch) = batches.try_next().await? {
            (0..batch.num_rows()).for_each(|row| list.insert(layout, &batch, row));
        }
        Ok(list)
    }

    fn insert(&mut self, layout: &Layout<'_>, batch: &RecordBatch, row: usize) {
        let series = self.0.entry(layout.series_key(batch, row)).or_default();
        series.insert(times(batch)[row]);
    }

    /// Returns the condition that selects exactly these rows of `table`.
    pub(super) fn into_condition(self, table: &TableSchema) -> Condition {
        if table.is_attribute_table {
            Condition::Series(self.0.into_keys().collect())
        } else {
            Condition::Rows(self.0)
        }
    }

    /// Divides the rows into lists that fit into a request, and returns each with its size.
    fn divide(self) -> Vec<(RowList, usize)> {
        let mut parts = Vec::new();
        let mut part = RowList::default();
        let mut bytes = 0;
        for (key, times) in self.0 {
            let times = Vec::from_iter(times);
            for times in times.chunks(MAX_REQUEST_BYTES / TIME_BYTES) {
                let size = key.as_bytes().len() + (1 + times.len()) * TIME_BYTES;
                if bytes > 0 && bytes + size > MAX_REQUEST_BYTES {
                    parts.push((take(&mut part), take(&mut bytes)));
                }
                part.0.entry(key.clone()).or_default().extend(times);
                bytes += size;
            }
        }
        parts.extend((bytes > 0).then_some((part, bytes)));
        parts
    }
}

/// Some fields, each with an integer or NULL.
pub(super) type PatchValues = Vec<(ColumnId, Option<i64>)>;

/// The rows that get each combination of values. A row is listed once.
#[derive(Default)]
pub(super) struct Patches(BTreeMap<PatchValues, RowList>);

impl Patches {
    /// Adds the rows of `batch` for whose index `values_of` returns any field.
    pub(super) fn add(
        &mut self,
        layout: &Layout<'_>,
        batch: &RecordBatch,
        values_of: impl Fn(usize) -> PatchValues,
    ) {
        for row in 0..batch.num_rows() {
            let values = values_of(row);
            if !values.is_empty() {
                self.0.entry(values).or_default().insert(layout, batch, row);
            }
        }
    }

    /// Returns the fields that become NULL in some row.
    pub(super) fn cleared_fields(&self) -> BTreeSet<ColumnId> {
        let cleared = self.0.keys().flatten().filter(|(_, value)| value.is_none());
        cleared.map(|(field, _)| *field).collect()
    }

    /// Returns the updates of `table`, each with its rows.
    pub(super) fn into_updates(self, table: &TableSchema) -> Vec<(FieldUpdate, RowList)> {
        let to_update = |values: PatchValues| {
            let values = values.into_iter();
            FieldUpdate::new(table, values.map(|(id, n)| (id, n.map(FieldValue::I64))))
        };
        let groups = self.0.into_iter();
        groups.map(|(key, rows)| (to_update(key), rows)).collect()
    }
}

impl CommandContext<'_> {
    /// Applies each of `updates` to its rows of `table`, in as few requests as their size allows.
    pub(super) async fn send_updates(
        &self,
        table: &TableSchema,
        reach: Reach,
        updates: Vec<(FieldUpdate, RowList)>,
    ) -> Result<()> {
        let service = self.cluster.delete_service();
        for predicates in into_requests(table, updates) {
            service
                .delete(None, reach.delete_scope(), predicates)
                .await?;
        }
        Ok(())
    }
}

fn into_requests(
    table: &TableSchema,
    updates: Vec<(FieldUpdate, RowList)>,
) -> Vec<Vec<DeletePredicate>> {
    let mut requests = Vec::new();
    let mut request = Vec::new();
    let mut bytes = 0;
    for (update, rows) in updates {
        for (part, size) in rows.divide() {
            if bytes > 0 && bytes + size > MAX_REQUEST_BYTES {
                requests.push(take(&mut request));
                bytes = 0;
            }
            bytes += size + PREDICATE_BYTES;
            request.push(DeletePredicate {
                database: table.database,
                table: Some(table.id),
                condition: part.into_condition(table),
                update: Some(update.clone()),
            });
        }
    }
    requests.extend((bytes > 0).then_some(request));
    requests
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_list_is_divided_without_loss() {
        let mut rows = RowList::default();
        for (device, count) in [("a", 3), ("b", 250_000), ("c", 1)] {
            let key = SeriesKey::new([Some(device)]);
            rows.0.insert(key, (0..count).collect());
        }
        let expected = rows.0.clone();

        let mut joined = BTreeMap::<SeriesKey, BTreeSet<i64>>::new();
        for (part, bytes) in rows.divide() {
            assert!(bytes < MAX_REQUEST_BYTES + 100);
            for (key, times) in part.0 {
                joined.entry(key).or_default().extend(times);
            }
        }
        assert_eq!(joined, expected);
    }
}
