//! The values of [since columns](model::since_column), which follow from a change and from the rows
//! that it replaces (docs/design/reasons.md#access).
//!
//! The leader computes them before it proposes the change, so the log has ordinary writes and updates.
//! Its view must contain every earlier change of the table. The reads block on disk I/O, and fail
//! like [`ReadView::scan`].

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray};
use arrow::datatypes::{DataType, Float64Type, Int64Type, UInt64Type};
use hashbrown::HashMap;
use model::point::KeyTags;
use model::schema::ATTRIBUTE_TIME;
use model::{
    Bitmap, ColumnId, FieldColumn, FieldValue, PointBatch, SeriesKey, SinceColumn, TableSchema,
    Timestamp, Values,
};

use crate::merge::projection_indices;
use crate::scan::{ReadView, ScanColumn, ScanRequest, TagFilter, layout};
use crate::series_keys::KeyColumns;
use crate::tombstone::tag_filter::{filter_for_condition, filter_for_keys};
use crate::tombstone::{Condition, DeletePredicate, FieldUpdate};
use crate::{Error, Result};

const BATCH_ROWS: usize = 8_192;

/// The values of one [`SinceColumn`] in a row. The default is that of a missing row.
#[derive(Clone, Debug, Default)]
struct Assignment {
    customer: Option<FieldValue>,
    since: Option<i64>,
}

impl Assignment {
    fn has_had_customer(&self) -> bool {
        self.customer.is_some() || self.since.is_some()
    }

    /// Returns whether the row has `customer`. Its column may have been widened since.
    fn is_to(&self, customer: Option<&FieldValue>) -> bool {
        match (self.customer.as_ref(), customer) {
            (Some(FieldValue::F64(a)), Some(FieldValue::I64(b))) => *a == *b as f64,
            (Some(FieldValue::F64(a)), Some(FieldValue::U64(b))) => *a == *b as f64,
            (a, b) => a == b,
        }
    }

    /// Returns the value of the since column after the row has been given to `customer`.
    fn since_after(&self, customer: Option<&FieldValue>, now: Timestamp) -> Option<i64> {
        if self.is_to(customer) {
            self.since
        } else {
            self.has_had_customer().then_some(now.0)
        }
    }
}

impl ReadView {
    /// Returns whether the shard has rows or changes of `table` that need a later schema.
    pub fn has_newer_schema(&self, table: &Arc<TableSchema>) -> bool {
        let prepared = self.prepare_request(&ScanRequest::full_table(table, BATCH_ROWS));
        matches!(prepared, Err(Error::StaleSchema { .. }))
    }

    /// Replaces the since columns in those `batches` that belong to `table`.
    pub fn set_since_in_write(
        &self,
        table: &Arc<TableSchema>,
        batches: &mut [PointBatch],
        now: Timestamp,
    ) -> Result<()> {
        let own = batches.iter().filter(|batch| batch.table == table.id);
        let keys = own.flat_map(|batch| (0..batch.series()).map(move |series| batch.key(series)));
        let devices = Vec::from_iter(filter_for_keys(table, keys));

        for &pair in table.since_columns() {
            let mut rows: HashMap<Vec<u8>, Assignment> = HashMap::new();
            self.visit_assignments(table, pair, devices.clone(), |key, stored| {
                rows.insert(key.to_vec(), stored);
            })?;
            for batch in batches.iter_mut().filter(|batch| batch.table == table.id) {
                set_since_in_batch(batch, pair, &mut rows, now);
            }
        }
        Ok(())
    }

    /// Returns the updates that must follow the update `predicate` of `table`. They set the since
    /// columns of the rows whose customer it changes.
    pub fn since_updates(
        &self,
        table: &Arc<TableSchema>,
        predicate: &DeletePredicate,
        now: Timestamp,
    ) -> Result<Vec<DeletePredicate>> {
        let mut updates = Vec::new();
        for &pair in table.since_columns() {
            let value_of = |field: ColumnId| predicate.update.as_ref()?.value_of(field);
            let Some(customer) = value_of(pair.customer) else {
                continue;
            };

            // A first customer keeps the NULL, unless the statement has replaced it.
            let sets_since = value_of(pair.since).is_some();
            let mut resold = BTreeSet::new();
            let mut first_sold = BTreeSet::new();
            self.visit_matching(table, pair, &predicate.condition, |key, stored| {
                if stored.is_to(customer.as_ref()) {
                    return;
                }
                if stored.has_had_customer() {
                    resold.insert(to_series_key(key));
                } else if sets_since {
                    first_sold.insert(to_series_key(key));
                }
            })?;

            let changes = [(resold, Some(FieldValue::I64(now.0))), (first_sold, None)];
            for (series, since) in changes.into_iter().filter(|(keys, _)| !keys.is_empty()) {
                updates.push(DeletePredicate {
                    database: table.database,
                    table: Some(table.id),
                    condition: Condition::Series(series),
                    update: Some(FieldUpdate::new(table, [(pair.since, since)])),
                });
            }
        }
        Ok(updates)
    }

    /// Returns the first tag of a row that meets `condition`, and has or had a customer.
    pub fn find_assigned_row(
        &self,
        table: &Arc<TableSchema>,
        condition: &Condition,
    ) -> Result<Option<String>> {
        let mut found = None;
        for &pair in table.since_columns() {
            self.visit_matching(table, pair, condition, |key, stored| {
                if found.is_none() && stored.has_had_customer() {
                    let tag = KeyTags::new(key).flatten().flatten().next();
                    found = Some(tag.unwrap_or_default().into_owned());
                }
            })?;
        }
        Ok(found)
    }

    /// Passes the series key and the assignment of each row that meets `condition` to `visit`.
    fn visit_matching(
        &self,
        table: &Arc<TableSchema>,
        pair: SinceColumn,
        condition: &Condition,
        mut visit: impl FnMut(&[u8], Assignment),
    ) -> Result<()> {
        let devices = Vec::from_iter(filter_for_condition(table, condition));
        self.visit_assignments(table, pair, devices, |key, stored| {
            if condition.times(key).contains(ATTRIBUTE_TIME.0) {
                visit(key, stored);
            }
        })
    }

    /// Passes the series key and the assignment of each row that passes `tags` to `visit`.
    fn visit_assignments(
        &self,
        table: &Arc<TableSchema>,
        pair: SinceColumn,
        tags: Vec<TagFilter>,
        mut visit: impl FnMut(&[u8], Assignment),
    ) -> Result<()> {
        let fields = [pair.customer, pair.since];
        let request = ScanRequest {
            projection: layout(table, fields),
            tags,
            ..ScanRequest::full_table(table, BATCH_ROWS)
        };
        let columns = projection_indices(&request.projection, &fields.map(ScanColumn::Column));
        let key_columns = KeyColumns::for_table(table);

        let mut key = Vec::new();
        for batch in self.scan(&request)? {
            let batch = batch?;
            let tags = key_columns.tag_arrays(&batch);
            let times = batch.column(columns[1]).as_primitive::<Int64Type>();
            for (row, since) in times.iter().enumerate() {
                key.clear();
                key_columns.write_key(&mut key, &tags, row);
                let customer = stored_value(batch.column(columns[0]), row);
                visit(&key, Assignment { customer, since });
            }
        }
        Ok(())
    }
}

/// Replaces one since column of `batch`. `rows` has the assignments before it, and then after it.
fn set_since_in_batch(
    batch: &mut PointBatch,
    pair: SinceColumn,
    rows: &mut HashMap<Vec<u8>, Assignment>,
    now: Timestamp,
) {
    let mut times: Vec<Option<i64>> = Vec::with_capacity(batch.rows());
    for row in 0..batch.rows() {
        let key = batch.key(batch.row_series[row] as usize);
        let assignment = rows.entry(key.to_vec()).or_default();
        let customer = written_value(batch, pair.customer, row);
        let since = assignment.since_after(customer.as_ref(), now);
        *assignment = Assignment { customer, since };
        times.push(since);
    }

    batch.columns.retain(|column| column.id != pair.since);
    let valid = Bitmap::from_predicate(&times, Option::is_some);
    let present = valid.count();
    if present > 0 {
        batch.columns.push(FieldColumn {
            id: pair.since,
            values: Values::I64(times.iter().map(|time| time.unwrap_or(0)).collect()),
            valid: (present < times.len()).then_some(valid),
        });
    }
}

fn to_series_key(key: &[u8]) -> SeriesKey {
    let tags = KeyTags::new(key).map(|tag| tag.expect("series keys are well-formed"));
    let tags = Vec::from_iter(tags);
    SeriesKey::new(tags.iter().map(|tag| tag.as_deref()))
}

fn stored_value(array: &ArrayRef, row: usize) -> Option<FieldValue> {
    array.is_valid(row).then(|| match array.data_type() {
        DataType::Float64 => FieldValue::F64(array.as_primitive::<Float64Type>().value(row)),
        DataType::Int64 => FieldValue::I64(array.as_primitive::<Int64Type>().value(row)),
        DataType::UInt64 => FieldValue::U64(array.as_primitive::<UInt64Type>().value(row)),
        DataType::Boolean => FieldValue::Bool(array.as_boolean().value(row)),
        _ => FieldValue::Str(array.as_string_view().value(row).to_owned()),
    })
}

fn written_value(batch: &PointBatch, field: ColumnId, row: usize) -> Option<FieldValue> {
    let column = batch.columns.iter().find(|column| column.id == field)?;
    column.is_valid(row).then(|| match &column.values {
        Values::F64(values) => FieldValue::F64(values[row]),
        Values::I64(values) => FieldValue::I64(values[row]),
        Values::U64(values) => FieldValue::U64(values[row]),
        Values::Bool(values) => FieldValue::Bool(values.get(row)),
        Values::Str(values) => FieldValue::Str(values.get(row).to_owned()),
    })
}
