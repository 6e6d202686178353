//! The changes that `ALTER TABLE` makes to a schema (docs/design/reasons.md#deletes).
//!
//! Stored rows refer to tables and columns by id, and to tags by position. No change alters an id or
//! a position, so none rewrites any data.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::device_tag::{DeviceTag, is_internal_table};
use crate::ids::ColumnId;
use crate::schema::{
    ColumnKind, ColumnType, SchemaError, TIME_COLUMN, TableSchema, sql_name, validate_name,
};
use crate::since_column::since_name;

/// The retention period of a table that does not follow its database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TableRetention {
    /// Rows never expire.
    Unlimited,
    /// Rows expire after this many nanoseconds.
    Period(i64),
}

impl TableRetention {
    /// Converts a period in nanoseconds, where `None` is unlimited.
    pub fn from_period(period_ns: Option<i64>) -> TableRetention {
        period_ns.map_or(TableRetention::Unlimited, TableRetention::Period)
    }

    /// Returns the period in nanoseconds, or `None` if it is unlimited.
    pub fn period_ns(self) -> Option<i64> {
        match self {
            TableRetention::Unlimited => None,
            TableRetention::Period(nanos) => Some(nanos),
        }
    }
}

/// One change to a table. Applying it a second time has no further effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TableChange {
    /// Removes a field. The rows remain, even those that had no other field.
    DropColumn(ColumnId),
    /// Renames a field, or a tag other than the routing tag and the device tag.
    RenameColumn(ColumnId, Arc<str>),
    /// Renames the table.
    Rename(Arc<str>),
    /// Changes an integer field to float. Values beyond 2^53 are rounded.
    Widen(ColumnId),
    /// Makes an existing tag the device tag, or declares that the table has no devices.
    SetDeviceTag(Option<Arc<str>>),
}

impl TableSchema {
    /// Returns the schema after `change`, or `None` if it has no effect. The caller checks that a
    /// new table name is free.
    ///
    /// # Errors
    ///
    /// [`SchemaError::CannotAlter`] if the column does not permit the change, and
    /// [`SchemaError::InvalidName`] for an invalid new name.
    pub fn changed(
        &self,
        change: &TableChange,
        routing_tag: &str,
    ) -> Result<Option<TableSchema>, SchemaError> {
        let mut table = self.clone();
        let changed = match change {
            TableChange::DropColumn(id) => table.drop_with_since(*id),
            TableChange::RenameColumn(id, name) => table.rename_with_since(*id, name, routing_tag),
            TableChange::Widen(id) => table.widen_column(*id),
            TableChange::SetDeviceTag(name) => table.set_device_tag(name.as_deref(), routing_tag),
            TableChange::Rename(name) => {
                validate_name("table", name)?;
                table.name = name.clone();
                Ok(())
            }
        };
        changed.map_err(|reason| SchemaError::CannotAlter {
            table: self.name.clone(),
            reason,
        })?;

        if table == *self {
            return Ok(None);
        }

        table.fence_earlier_versions();
        table.index_names();
        Ok(Some(table))
    }

    /// Starts a new version, and makes all earlier ones invalid for reads and writes.
    pub fn fence_earlier_versions(&mut self) {
        self.version += 1;
        self.min_version = self.version;
    }

    fn index_of(&self, id: ColumnId) -> Result<usize, String> {
        let index = self.columns.iter().position(|column| column.id == id);
        index.ok_or_else(|| "the column has just been dropped".to_owned())
    }

    /// Drops a column, and its since column if it has one.
    fn drop_with_since(&mut self, id: ColumnId) -> Result<(), String> {
        if let Some(column) = self.column_by_id(id) {
            self.ensure_not_since_column(&column.name)?;
        }
        if let Some(since) = self.since_of(id) {
            self.since_columns.retain(|pair| pair.customer != id);
            self.drop_column(since)?;
        }
        self.drop_column(id)
    }

    /// Renames a column, and its since column if it has one.
    fn rename_with_since(
        &mut self,
        id: ColumnId,
        name: &Arc<str>,
        routing_tag: &str,
    ) -> Result<(), String> {
        let old = self.columns[self.index_of(id)?].name.clone();
        self.ensure_not_since_column(&old)?;
        self.rename_column(id, name, routing_tag)?;
        match self.since_of(id).filter(|_| old != *name) {
            Some(since) => self.rename_column(since, &since_name(name).into(), routing_tag),
            None => Ok(()),
        }
    }

    fn drop_column(&mut self, id: ColumnId) -> Result<(), String> {
        let Ok(index) = self.index_of(id) else {
            return Ok(());
        };
        if let Some(view) = self.view_using(id) {
            return Err(format!(
                "column '{}' is used by the materialized view '{}'; replace the view with one that \
                 does not use it, or drop the view and its history",
                self.columns[index].name, view.definition.name
            ));
        }
        self.drop_hidden_aggregates(id);
        let column = self.columns.remove(index);
        if let ColumnKind::Tag { .. } = column.kind {
            return Err(format!(
                "column '{}' is a tag and cannot be dropped, because tags identify the series; \
                 copy the other columns with CREATE TABLE … AS SELECT",
                column.name
            ));
        }
        if let Some(position) = &mut self.declared_time_position {
            *position -= u16::from(index < usize::from(*position));
        }
        Ok(())
    }

    fn rename_column(
        &mut self,
        id: ColumnId,
        name: &Arc<str>,
        routing_tag: &str,
    ) -> Result<(), String> {
        let index = self.index_of(id)?;
        validate_name("column", name).map_err(|error| error.to_string())?;
        if &*self.columns[index].name == routing_tag {
            return Err(format!(
                "'{routing_tag}' is the routing tag of the database and cannot be renamed; use an \
                 alias in queries"
            ));
        }
        if self.device_tag.is_named(&self.columns[index].name) {
            return Err(format!(
                "'{}' is the device tag and cannot be renamed; use an alias in queries",
                self.columns[index].name
            ));
        }
        if &**name == TIME_COLUMN || self.column(name).is_some_and(|other| other.id != id) {
            return Err(format!(
                "column '{name}' already exists; choose another name"
            ));
        }
        if &**name == routing_tag {
            return Err(format!(
                "'{name}' is reserved for the routing tag, which decides the shard of a row; copy \
                 the rows with CREATE TABLE … AS SELECT"
            ));
        }
        if self.device_tag.is_named(name) && !self.columns[index].is_tag() {
            return Err(format!(
                "'{name}' is reserved for the device tag; choose another name for the field"
            ));
        }
        self.columns[index].name = name.clone();
        self.columns[index].has_generated_name = false;
        Ok(())
    }

    fn set_device_tag(&mut self, name: Option<&str>, routing_tag: &str) -> Result<(), String> {
        if is_internal_table(&self.name) {
            return Err("alluvium maintains it, and its device tag is fixed".to_owned());
        }
        let Some(name) = name else {
            self.device_tag = DeviceTag::None;
            return Ok(());
        };

        self.check_device_tag(name)?;
        if self.column(name).is_none() {
            return Err(format!(
                "it has no tag '{name}'; choose one that SHOW COLUMNS lists, or first run ALTER \
                 TABLE {} ADD COLUMN {} TAG",
                sql_name(&self.name),
                sql_name(name)
            ));
        }
        self.device_tag = DeviceTag::named(name, routing_tag);
        Ok(())
    }

    fn widen_column(&mut self, id: ColumnId) -> Result<(), String> {
        let index = self.index_of(id)?;
        let column = &mut self.columns[index];
        let is_number = matches!(
            column.kind,
            ColumnKind::Field(ColumnType::F64 | ColumnType::I64 | ColumnType::U64)
        );
        if !is_number || column.is_temporal() {
            return Err(format!(
                "column '{}' is type {}, but only integers can become DOUBLE; rename or drop the \
                 column, and the next write creates it with its new type",
                column.name,
                column.type_name()
            ));
        }
        let is_integer = column.kind != ColumnKind::Field(ColumnType::F64);
        column.declared = None;
        (column.kind, column.large_value) = (ColumnKind::Field(ColumnType::F64), None);
        if is_integer {
            self.revise_views_of_widened(id);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{DatabaseId, TableId};
    use crate::schema::NewColumn;

    fn add(table: &mut TableSchema, name: &str, field: Option<ColumnType>) -> ColumnId {
        let name: Arc<str> = name.into();
        let column = NewColumn { name, field };
        table.add(&column, "device_id", 10).unwrap();
        table.column(&column.name).unwrap().id
    }

    fn apply(table: &TableSchema, change: &TableChange) -> TableSchema {
        let changed = table.changed(change, "device_id").unwrap().unwrap();
        assert_eq!(changed.changed(change, "device_id"), Ok(None));
        assert_eq!(changed.min_version, table.version + 1);
        changed
    }

    #[test]
    fn reused_name_gets_a_new_id_and_a_new_position() {
        let mut table = TableSchema::new(TableId(1), DatabaseId(1), "t".into());
        let v = add(&mut table, "v", Some(ColumnType::Str));
        let room = add(&mut table, "room", None);
        table.declared_time_position = Some(2);

        let table = apply(&table, &TableChange::DropColumn(v));
        let mut table = apply(&table, &TableChange::RenameColumn(room, "zone".into()));
        assert_ne!(add(&mut table, "v", Some(ColumnType::F64)), v);
        add(&mut table, "room", None);

        let tags: Vec<&str> = table.tags().iter().map(|tag| &*tag.name).collect();
        assert_eq!(tags, ["zone", "room"]);
        assert_eq!(table.column("zone").unwrap().id, room);
        assert_eq!(table.declared_time_position, Some(1));
    }

    #[test]
    fn changes_that_would_alter_series_or_lose_values_are_rejected() {
        let mut table = TableSchema::new(TableId(1), DatabaseId(1), "t".into());
        let room = add(&mut table, "room", None);
        let state = add(&mut table, "state", Some(ColumnType::Str));
        let to_routing_tag = TableChange::RenameColumn(room, "device_id".into());
        assert!(table.changed(&to_routing_tag, "device_id").is_err());

        let device = add(&mut table, "device_id", None);
        for change in [
            TableChange::DropColumn(room),
            TableChange::RenameColumn(device, "id".into()),
            TableChange::RenameColumn(room, "state".into()),
            TableChange::RenameColumn(room, "time".into()),
            TableChange::Rename("".into()),
            TableChange::Widen(state),
            TableChange::Widen(room),
        ] {
            assert!(table.changed(&change, "device_id").is_err(), "{change:?}");
        }
    }
}
