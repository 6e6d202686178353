//! The rows that a `DELETE` or an `UPDATE` has saved for its undo (docs/design/reasons.md#deletes).
//!
//! They are in a hidden table with the columns, ids and tag positions of their source, so each row is
//! in the shard of its original. For an `UPDATE`, a further field has the new value of each assigned
//! one.

use serde::{Deserialize, Serialize};

use crate::dropped::DroppedKind;
use crate::ids::{ColumnId, TableId};
use crate::schema::{Column, TableSchema};
use crate::table_change::TableRetention;

/// Maximum number of saved changes in one retention policy.
pub const MAX_SAVED_CHANGES: usize = 1_000;
/// Maximum number of columns in the saved changes of all databases, which bounds their share of the
/// catalog.
pub const MAX_SAVED_COLUMNS: usize = 250_000;

/// The start of the name of a field with new values. No valid name has a control character.
const NEW_VALUE_PREFIX: &str = "new\t";

/// The statement whose rows a hidden table has saved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedRows {
    /// The table that the statement changes.
    pub source: TableId,
    /// The number of rows that the statement has counted.
    pub rows: u64,
    /// The fields that an `UPDATE` sets; empty for a `DELETE`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub assigned: Vec<ColumnId>,
    /// A hash of the statement and its idempotency key, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<u64>,
    /// A random number by which a repeated proposal is recognized.
    pub proposal: u64,
}

impl SavedRows {
    /// Returns the kind of its entry in the list of dropped objects.
    pub fn kind(&self) -> DroppedKind {
        if self.assigned.is_empty() {
            DroppedKind::Delete
        } else {
            DroppedKind::Update
        }
    }
}

/// Returns the name of the field that has the new values of `field`.
pub fn new_value_name(field: ColumnId) -> String {
    format!("{NEW_VALUE_PREFIX}{}", field.0)
}

fn has_new_values(column: &Column) -> bool {
    column.name.starts_with(NEW_VALUE_PREFIX)
}

impl TableSchema {
    /// Returns the hidden table `id` for rows of this one. Returns `None` if an assigned field is
    /// missing, or the column ids are used up.
    pub fn for_saved_rows(&self, id: TableId, saved: SavedRows) -> Option<TableSchema> {
        if usize::from(self.next_column) + saved.assigned.len() > usize::from(u16::MAX) {
            return None;
        }

        let mut table = self.clone();
        table.id = id;
        table.version = 1;
        table.min_version = 0;
        table.retention = None;
        table.views.clear();
        // The leader would replace the saved times of resales.
        table.since_columns.clear();

        for &field in &saved.assigned {
            let new_values = Column {
                id: table.allocate_id(),
                name: new_value_name(field).into(),
                ..self.column_by_id(field)?.clone()
            };
            table.columns.push(new_values);
        }
        table.index_names();
        table.saved = Some(saved);
        Some(table)
    }

    /// Returns the column of saved rows that has the earlier values of the source's column `id`.
    pub fn saved_column(&self, id: ColumnId) -> Option<&Column> {
        // The source gives the ids of the new values to its later columns.
        self.column_by_id(id)
            .filter(|column| !has_new_values(column))
    }

    /// Turns saved rows into an ordinary table with their earlier values.
    pub fn detach_from_source(&mut self, retention: Option<TableRetention>) {
        self.saved = None;
        self.retention = retention;
        self.columns.retain(|column| !has_new_values(column));
        self.index_names();
        self.fence_earlier_versions();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::DatabaseId;
    use crate::schema::{ColumnType, NewColumn};

    fn add_field(table: &mut TableSchema, name: &str) -> ColumnId {
        let column = NewColumn {
            name: name.into(),
            field: Some(ColumnType::F64),
        };
        table.add(&column, "device_id", 10).unwrap();
        table.column(name).unwrap().id
    }

    #[test]
    fn new_values_are_not_taken_for_a_later_column_of_the_source() {
        let mut source = TableSchema::new(TableId(1), DatabaseId(1), "t".into());
        let celsius = add_field(&mut source, "celsius");
        let saved = SavedRows {
            source: source.id,
            rows: 1,
            assigned: vec![celsius],
            request: None,
            proposal: 0,
        };
        let mut table = source.for_saved_rows(TableId(2), saved).unwrap();

        let later = add_field(&mut source, "later");
        assert_eq!(table.column(&new_value_name(celsius)).unwrap().id, later);
        assert_eq!(table.saved_column(later), None);
        assert_eq!(table.saved_column(celsius), source.column("celsius"));

        table.detach_from_source(None);
        assert_eq!(table.columns(), &source.columns()[..1]);
        assert_ne!(add_field(&mut table, "added"), later);
    }
}
