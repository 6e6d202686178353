//! Table schemas and conflict resolution. The first write of a column name fixes its kind and type,
//! except that an integer column can be widened to float (docs/design/reasons.md#schema).
//!
//! Table and column ids are never reused, and log records refer to them by id, so a rename or drop
//! cannot change the meaning of existing data. Schema changes are committed by the metadata group
//! (`cluster::metadata`).

use std::collections::HashMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::declared_type::DeclaredType;
use crate::device_tag::DeviceTag;
use crate::ids::{ColumnId, DatabaseId, TableId};
use crate::point::Timestamp;
use crate::policy::split_policy;
use crate::saved_rows::SavedRows;
use crate::since_column::SinceColumn;
use crate::table_change::TableRetention;
use crate::text::{EXCERPT_BYTES, is_reserved, quote_identifier, truncate};
use crate::view::MaterializedView;

/// The routing tag of a database that does not specify one.
pub const DEFAULT_ROUTING_TAG: &str = "device_id";
/// The database used by requests that do not specify one.
pub const DEFAULT_DATABASE: &str = "default";
/// Database names reserved by SQL.
const RESERVED_DATABASE_NAMES: [&str; 2] = ["system", "information_schema"];
/// Default of the setting `max_columns_per_table`.
pub const MAX_COLUMNS_PER_TABLE: usize = 5_000;
/// Every integer up to this magnitude, 2^53, is exactly representable as a float.
pub const MAX_EXACT_INTEGER: u64 = 1 << 53;
/// Maximum number of tables per database (the fixed limit `max_tables_per_database`).
pub const MAX_TABLES_PER_DATABASE: usize = 10_000;
/// Maximum number of databases (the fixed limit `max_databases`).
pub const MAX_DATABASES: usize = 10_000;
/// Maximum approximate size of all table and column definitions (the fixed limit
/// `max_schema_bytes`). Nodes exchange the entire catalog in one message of at most 256 MiB, in
/// which escaping doubles the length of a name made of quotes.
pub const MAX_SCHEMA_BYTES: usize = 96 << 20;
/// Maximum length in bytes of a database, table or column name.
pub const MAX_NAME_BYTES: usize = 255;
/// Name of the timestamp column. Every table has it, and no tag or field may use the name.
pub const TIME_COLUMN: &str = "time";
/// Name of the table in which a database records the states of its alerts.
pub const ALERT_HISTORY_TABLE: &str = "alert_history";
/// The table of a replication's target to which the source writes its progress.
pub const REPLICATION_STATUS_TABLE: &str = "replication_status";
/// Name of the attribute table in which `alluvium subscribe` records its position in Kafka.
pub const KAFKA_OFFSETS_TABLE: &str = "kafka_offsets";

/// The hidden timestamp of every row of an attribute table: 2200-01-01. No retention and no tier
/// reaches it (docs/design/reasons.md#deletes).
pub const ATTRIBUTE_TIME: Timestamp = Timestamp(7_258_118_400_000_000_000);

/// The type of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[repr(u8)]
pub enum ColumnType {
    /// 64-bit float.
    F64 = 1,
    /// Signed 64-bit integer.
    I64 = 2,
    /// Unsigned 64-bit integer.
    U64 = 3,
    /// Boolean.
    Bool = 4,
    /// UTF-8 string.
    Str = 5,
}

impl ColumnType {
    /// Returns the name of the type in `CREATE TABLE`.
    pub fn sql_name(self) -> &'static str {
        match self {
            ColumnType::F64 => "DOUBLE",
            ColumnType::I64 => "BIGINT",
            ColumnType::U64 => "BIGINT UNSIGNED",
            ColumnType::Bool => "BOOLEAN",
            ColumnType::Str => "TEXT",
        }
    }

    /// Returns InfluxDB's name for the type, as used in error messages and `system.columns`.
    pub fn name(self) -> &'static str {
        match self {
            ColumnType::F64 => "float",
            ColumnType::I64 => "integer",
            ColumnType::U64 => "unsigned",
            ColumnType::Bool => "boolean",
            ColumnType::Str => "string",
        }
    }

    /// Returns whether this is the signed or the unsigned integer type.
    pub fn is_integer(self) -> bool {
        matches!(self, ColumnType::I64 | ColumnType::U64)
    }

    /// Returns the type for its encoded discriminant, or `None` if it is unknown.
    pub fn from_u8(discriminant: u8) -> Option<ColumnType> {
        Some(match discriminant {
            1 => ColumnType::F64,
            2 => ColumnType::I64,
            3 => ColumnType::U64,
            4 => ColumnType::Bool,
            5 => ColumnType::Str,
            _ => return None,
        })
    }
}

/// The kind of a column: tag or field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ColumnKind {
    /// A label that identifies the series. The routing tag has position 0 in the
    /// [`SeriesKey`](crate::SeriesKey); other tags are numbered from 1 in the order in which they
    /// were added.
    Tag {
        /// Position in the series key.
        position: u16,
    },
    /// A measured value.
    Field(ColumnType),
}

impl ColumnKind {
    /// Returns the name used in messages: `tag`, or the field's type name.
    pub fn name(self) -> &'static str {
        match self {
            ColumnKind::Tag { .. } => "tag",
            ColumnKind::Field(kind) => kind.name(),
        }
    }

    /// Returns whether this kind matches `requested`: a field of that type, or a tag if it is
    /// `None`.
    pub fn matches(self, requested: Option<ColumnType>) -> bool {
        match self {
            ColumnKind::Tag { .. } => requested.is_none(),
            ColumnKind::Field(kind) => requested == Some(kind),
        }
    }
}

/// One tag or field column.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Column {
    /// Column id, never reused within the table.
    pub id: ColumnId,
    /// Column name, with case preserved.
    pub name: Arc<str>,
    /// Tag or field.
    pub kind: ColumnKind,
    /// The declared type of a field, if it differs from the stored one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declared: Option<DeclaredType>,
    /// Set if an integer column may hold a value beyond [`MAX_EXACT_INTEGER`]. It prevents widening.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub large_value: Option<LargeValue>,
    /// Whether the column is called `x_field` or `x_tag` because it was written as `x`, which was
    /// the name of a column of the other kind.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_generated_name: bool,
    /// Whether an `UPDATE` may have set the field to NULL in some row.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_cleared: bool,
    /// The unit that an import has removed from the cells of the field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<Arc<str>>,
}

/// The reason why widening an integer column could round a stored value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LargeValue {
    /// The first value beyond [`MAX_EXACT_INTEGER`]. It is committed before it is written.
    Recorded(i128),
    /// Unsafe recovery of the metadata may have lost the record of such a value.
    Unknown,
}

impl Column {
    /// Returns whether this is a column of plain integers without a recorded large value.
    pub fn can_widen(&self) -> bool {
        matches!(self.kind, ColumnKind::Field(kind) if kind.is_integer())
            && self.large_value.is_none()
            && !self.is_temporal()
    }

    /// Returns whether this is a tag.
    pub fn is_tag(&self) -> bool {
        matches!(self.kind, ColumnKind::Tag { .. })
    }

    /// Returns whether `alteration` would change the column.
    pub fn can_alter(&self, alteration: &Alteration) -> bool {
        match alteration {
            Alteration::WidenToFloat | Alteration::RecordLargeValue(_) => self.can_widen(),
            Alteration::RecordGeneratedName => !self.has_generated_name,
            Alteration::RecordClearing => !self.was_cleared,
            Alteration::RecordUnit(_) => self.unit.is_none() && !self.is_tag(),
            Alteration::RecordOneSeries | Alteration::RecordTimestampKey => false,
        }
    }
}

/// A change that a write makes to a column. The first two apply to integer columns and exclude each
/// other: the first to be committed is final.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Alteration {
    /// Changes the type to float. Stored integers are converted when they are read.
    WidenToFloat,
    /// Sets [`Column::large_value`].
    RecordLargeValue(i128),
    /// Sets [`Column::has_generated_name`].
    RecordGeneratedName,
    /// Sets [`Column::was_cleared`].
    RecordClearing,
    /// Sets [`Column::unit`], unless the field has one.
    RecordUnit(Arc<str>),
    /// Sets [`TableSchema::is_one_series`]. It applies to the column `time`.
    RecordOneSeries,
    /// Sets [`TableSchema::has_timestamp_key`]. It applies to the column `time`.
    RecordTimestampKey,
}

impl Alteration {
    /// Returns whether it records where values come from, which needs cluster version 15.
    pub fn records_origin(&self) -> bool {
        matches!(
            self,
            Alteration::RecordUnit(_)
                | Alteration::RecordOneSeries
                | Alteration::RecordTimestampKey
        )
    }
}

/// A request to alter an existing column.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColumnChange {
    /// Table name.
    pub table: Arc<str>,
    /// Column name.
    pub column: Arc<str>,
    /// The change.
    pub alteration: Alteration,
}

/// A request to add a column, before the schema change is committed and an id is assigned.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NewColumn {
    /// Column name.
    pub name: Arc<str>,
    /// The field's type, or `None` for a tag.
    pub field: Option<ColumnType>,
}

/// The reason a schema change was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum SchemaError {
    /// A column with this name already exists with a different kind or type.
    #[error("column '{column}' of table '{table}' is type {existing}, not {requested}")]
    Conflict {
        /// Table name.
        table: Arc<str>,
        /// Column name.
        column: Arc<str>,
        /// The existing kind: `tag` or a type name.
        existing: String,
        /// The requested kind.
        requested: String,
    },
    /// The table has reached its column limit.
    #[error("table '{table}' would have more than {limit} columns (setting max_columns_per_table)")]
    TooManyColumns {
        /// Table name.
        table: Arc<str>,
        /// The limit.
        limit: usize,
    },
    /// The database has reached its table limit.
    #[error(
        "database '{database}' would have more than {limit} tables (limit \
         max_tables_per_database, fixed)"
    )]
    TooManyTables {
        /// Database name.
        database: Arc<str>,
        /// The limit.
        limit: usize,
    },
    /// The database limit has been reached.
    #[error("there would be more than {limit} databases (limit max_databases, fixed)")]
    TooManyDatabases {
        /// The limit.
        limit: usize,
    },
    /// The total size of all table and column definitions has reached its limit.
    #[error(
        "the tables and columns of all databases would take more than {limit} bytes (limit \
         max_schema_bytes, fixed); tables in system.dropped count until they are purged"
    )]
    SchemaTooLarge {
        /// The limit.
        limit: usize,
    },
    /// The table does not permit an `ALTER TABLE`.
    #[error("cannot alter table '{table}': {reason}")]
    CannotAlter {
        /// Table name.
        table: Arc<str>,
        /// The obstacle and its remedy.
        reason: String,
    },
    /// A table cannot be dropped while it has a materialized view.
    #[error(
        "cannot drop table '{table}': the materialized view '{view}' depends on it; drop the \
         view first"
    )]
    HasView {
        /// Table name.
        table: Arc<str>,
        /// View name.
        view: Arc<str>,
    },
    /// The change would make the writes of an issuer's devices fail.
    #[error("cannot {action}: the devices of issuer '{issuer}' write to it; first run {remedy}")]
    UsedByIssuer {
        /// The change and its object.
        action: String,
        /// Issuer name.
        issuer: Arc<str>,
        /// The command that frees the object.
        remedy: String,
    },
    /// The change would take away what a token or an issuer lets its holders read.
    #[error("cannot {action}: {reason}")]
    UsedForAccess {
        /// The change and its object.
        action: String,
        /// The token or the issuer, and the remedy.
        reason: String,
    },
    /// The number of changes that can be undone has reached its limit.
    #[error(
        "more than {limit} drops would await their purge (limit max_dropped_objects, fixed): \
         append PURGE to the statement, or purge an entry of system.dropped"
    )]
    TooManyDroppedObjects {
        /// The limit.
        limit: usize,
    },
    /// A dropped object cannot be brought back or purged.
    #[error("{reason}")]
    CannotUndo {
        /// The obstacle and its remedy.
        reason: String,
    },
    /// A materialized view cannot be created.
    #[error("cannot create materialized view '{view}': {reason}")]
    InvalidView {
        /// View name.
        view: Arc<str>,
        /// The obstacle and its remedy.
        reason: String,
    },
    /// The name is invalid.
    #[error("{object_kind} name '{name}' {reason}")]
    InvalidName {
        /// `database`, `table` or `column`.
        object_kind: String,
        /// The name, truncated to 64 bytes.
        name: String,
        /// The rule that the name violates, including the name of the limit if there is one.
        reason: String,
    },
}

/// The schema of one table: its columns in the order in which they were added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "SerializedTableSchema", into = "SerializedTableSchema")]
pub struct TableSchema {
    /// Table id.
    pub id: TableId,
    /// Id of the database that contains the table.
    pub database: DatabaseId,
    /// Table name (the measurement in line protocol).
    pub name: Arc<str>,
    /// Incremented on every change.
    pub version: u32,
    /// For a table from `CREATE TABLE`, the number of columns that were declared before `time`. The
    /// others were declared in the order of [`columns`](TableSchema::columns).
    pub declared_time_position: Option<u16>,
    /// Whether the table has one row per set of tags and no `time`. A write then replaces the whole
    /// row, instead of the fields that it has.
    pub is_attribute_table: bool,
    /// Whether the rows without tags are meant as one series, so that none of them is anonymous.
    pub is_one_series: bool,
    /// Whether a JSON record has taken its time from the key `timestamp`.
    pub has_timestamp_key: bool,
    /// The version in which a name or a type last changed through `ALTER TABLE`, or 0. Shards reject
    /// requests that use an older one.
    pub min_version: u32,
    /// The table's own retention period, which overrides that of its database.
    pub retention: Option<TableRetention>,
    /// The tag that names the devices of the table and of its views.
    pub device_tag: DeviceTag,
    /// The materialized views of the table, oldest first.
    pub views: Vec<Arc<MaterializedView>>,
    /// For the state table of a view, the table that it aggregates. State tables are derived from
    /// their source and are never serialized.
    pub view_source: Option<Arc<TableSchema>>,
    /// For the hidden table of a `DELETE` or an `UPDATE`, the statement whose rows it has saved.
    pub saved: Option<SavedRows>,
    pub(crate) columns: Vec<Column>,
    pub(crate) since_columns: Vec<SinceColumn>,
    by_name: HashMap<Arc<str>, usize>,
    pub(crate) next_column: u16,
    next_tag: u16,
}

#[derive(Clone, Serialize, Deserialize)]
struct SerializedTableSchema {
    id: TableId,
    database: DatabaseId,
    name: Arc<str>,
    version: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    declared_time_position: Option<u16>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_attribute_table: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_one_series: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_timestamp_key: bool,
    #[serde(default, skip_serializing_if = "is_zero")]
    min_version: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retention: Option<TableRetention>,
    #[serde(default, skip_serializing_if = "DeviceTag::is_routing")]
    device_tag: DeviceTag,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    views: Vec<Arc<MaterializedView>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    saved: Option<SavedRows>,
    columns: Vec<Column>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    since_columns: Vec<SinceColumn>,
    next_column: u16,
    next_tag: u16,
}

fn is_zero(version: &u32) -> bool {
    *version == 0
}

impl From<SerializedTableSchema> for TableSchema {
    fn from(p: SerializedTableSchema) -> TableSchema {
        let by_name = indexes_by_name(&p.columns);
        TableSchema {
            id: p.id,
            database: p.database,
            name: p.name,
            version: p.version,
            declared_time_position: p.declared_time_position,
            is_attribute_table: p.is_attribute_table,
            is_one_series: p.is_one_series,
            has_timestamp_key: p.has_timestamp_key,
            min_version: p.min_version,
            retention: p.retention,
            device_tag: p.device_tag,
            views: p.views,
            view_source: None,
            saved: p.saved,
            columns: p.columns,
            since_columns: p.since_columns,
            by_name,
            next_column: p.next_column,
            next_tag: p.next_tag,
        }
    }
}

fn indexes_by_name(columns: &[Column]) -> HashMap<Arc<str>, usize> {
    let names = columns.iter().map(|column| column.name.clone());
    names.zip(0..).collect()
}

impl From<TableSchema> for SerializedTableSchema {
    fn from(t: TableSchema) -> SerializedTableSchema {
        SerializedTableSchema {
            id: t.id,
            database: t.database,
            name: t.name,
            version: t.version,
            declared_time_position: t.declared_time_position,
            is_attribute_table: t.is_attribute_table,
            is_one_series: t.is_one_series,
            has_timestamp_key: t.has_timestamp_key,
            min_version: t.min_version,
            retention: t.retention,
            device_tag: t.device_tag,
            views: t.views,
            saved: t.saved,
            columns: t.columns,
            since_columns: t.since_columns,
            next_column: t.next_column,
            next_tag: t.next_tag,
        }
    }
}

impl TableSchema {
    /// Creates a table with no columns. The `time` column is implicit and never listed.
    pub fn new(id: TableId, database: DatabaseId, name: Arc<str>) -> TableSchema {
        TableSchema {
            id,
            database,
            name,
            version: 1,
            declared_time_position: None,
            is_attribute_table: false,
            is_one_series: false,
            has_timestamp_key: false,
            min_version: 0,
            retention: None,
            device_tag: DeviceTag::Routing,
            views: Vec::new(),
            view_source: None,
            saved: None,
            columns: Vec::new(),
            since_columns: Vec::new(),
            by_name: HashMap::new(),
            next_column: 1,
            next_tag: 1,
        }
    }

    /// Returns all columns, oldest first.
    pub fn columns(&self) -> &[Column] {
        &self.columns
    }

    /// Returns the column with the given name.
    pub fn column(&self, name: &str) -> Option<&Column> {
        self.by_name.get(name).map(|&i| &self.columns[i])
    }

    /// Returns the column with the given id.
    pub fn column_by_id(&self, id: ColumnId) -> Option<&Column> {
        // Ids ascend, except for a routing tag that was added late and for the tags of a view.
        match self.columns.binary_search_by_key(&id, |c| c.id) {
            Ok(index) => Some(&self.columns[index]),
            Err(_) => self.columns.iter().find(|c| c.id == id),
        }
    }

    /// Returns the tag columns by position in the series key, which is the sort order of files.
    pub fn tags(&self) -> Vec<&Column> {
        let mut tags: Vec<&Column> = self
            .columns
            .iter()
            .filter(|c| matches!(c.kind, ColumnKind::Tag { .. }))
            .collect();
        tags.sort_by_key(|c| match c.kind {
            ColumnKind::Tag { position } => position,
            ColumnKind::Field(_) => unreachable!("filtered above"),
        });
        tags
    }

    /// Returns the field columns, oldest first.
    pub fn fields(&self) -> impl Iterator<Item = &Column> {
        self.columns
            .iter()
            .filter(|c| matches!(c.kind, ColumnKind::Field(_)))
    }

    /// Returns whether a write replaces the whole row, instead of the fields that it has. The
    /// partial aggregates in the state of a view are only meaningful together.
    pub fn replaces_rows(&self) -> bool {
        self.is_attribute_table || self.view_source.is_some()
    }

    /// Returns whether a row may be null in every field, because one was dropped or cleared.
    pub fn may_have_empty_rows(&self) -> bool {
        // Ids start at 1 and are never reused.
        usize::from(self.next_column) > self.columns.len() + 1
            || self.columns.iter().any(|column| column.was_cleared)
    }

    /// Returns a copy of the schema with all tags but only the fields selected by `keep`, for rows
    /// that have no other fields.
    pub fn with_fields(&self, keep: impl Fn(ColumnId) -> bool) -> TableSchema {
        let mut parts = SerializedTableSchema::from(self.clone());
        parts
            .columns
            .retain(|column| matches!(column.kind, ColumnKind::Tag { .. }) || keep(column.id));
        TableSchema {
            view_source: self.view_source.clone(),
            ..TableSchema::from(parts)
        }
    }

    /// Returns a copy of the schema with a further field, for data that is derived from the rows. Its
    /// id is `u16::MAX`, which no column gets. `name` must not be [valid](validate_name) either.
    pub fn with_internal_field(&self, name: &str, kind: ColumnType) -> TableSchema {
        let mut table = self.clone();
        table.by_name.insert(name.into(), table.columns.len());
        table.columns.push(Column {
            id: ColumnId(u16::MAX),
            name: name.into(),
            kind: ColumnKind::Field(kind),
            declared: None,
            large_value: None,
            has_generated_name: false,
            was_cleared: false,
            unit: None,
        });
        table
    }

    /// Adds a column. Returns `true` if it was added and `false` if it already exists with the same
    /// kind and type.
    ///
    /// # Errors
    ///
    /// Fails if the column exists with a different kind or type, if the name is invalid, or if the
    /// table already has `limit` columns.
    pub fn add(
        &mut self,
        new: &NewColumn,
        routing_tag: &str,
        limit: usize,
    ) -> Result<bool, SchemaError> {
        if let Some(existing) = self.column(&new.name) {
            return if existing.kind.matches(new.field) {
                Ok(false)
            } else {
                Err(self.conflict(existing, new.field))
            };
        }

        validate_name("column", &new.name)?;
        if &*new.name == TIME_COLUMN {
            return Err(invalid_name(
                "column",
                &new.name,
                "is reserved for the timestamp and cannot be a tag or field".to_owned(),
            ));
        }
        if let Some(field) = new.field.filter(|_| self.device_tag.is_named(&new.name)) {
            return Err(SchemaError::Conflict {
                table: self.name.clone(),
                column: new.name.clone(),
                existing: "tag".to_owned(),
                requested: field.name().to_owned(),
            });
        }
        if self.columns.len() >= limit || self.next_column == u16::MAX {
            return Err(SchemaError::TooManyColumns {
                table: self.name.clone(),
                limit,
            });
        }

        let (id, kind) = match new.field {
            None if &*new.name == routing_tag => (ColumnId(0), ColumnKind::Tag { position: 0 }),
            None => {
                let position = self.next_tag;
                self.next_tag += 1;
                (self.allocate_id(), ColumnKind::Tag { position })
            }
            Some(field) => (self.allocate_id(), ColumnKind::Field(field)),
        };

        self.by_name.insert(new.name.clone(), self.columns.len());
        self.columns.push(Column {
            id,
            name: new.name.clone(),
            kind,
            declared: None,
            large_value: None,
            has_generated_name: false,
            was_cleared: false,
            unit: None,
        });
        self.version += 1;
        Ok(true)
    }

    /// Returns whether `alteration` would change the column called `name`, which may be `time`.
    pub fn can_alter(&self, name: &str, alteration: &Alteration) -> bool {
        match (name, alteration) {
            (TIME_COLUMN, Alteration::RecordOneSeries) => !self.is_one_series,
            (TIME_COLUMN, Alteration::RecordTimestampKey) => !self.has_timestamp_key,
            _ => self
                .column(name)
                .is_some_and(|column| column.can_alter(alteration)),
        }
    }

    /// Alters the column called `name` if [that changes it](Self::can_alter). Returns whether it
    /// did.
    pub fn alter(&mut self, name: &str, alteration: Alteration) -> bool {
        if !self.can_alter(name, &alteration) {
            return false;
        }
        let column = self.by_name.get(name).map(|&i| &mut self.columns[i]);
        match (column, alteration) {
            (_, Alteration::RecordOneSeries) => self.is_one_series = true,
            (_, Alteration::RecordTimestampKey) => self.has_timestamp_key = true,
            (Some(column), Alteration::WidenToFloat) => {
                (column.kind, column.declared) = (ColumnKind::Field(ColumnType::F64), None);
                let id = column.id;
                self.revise_views_of_widened(id);
            }
            (Some(column), Alteration::RecordLargeValue(value)) => {
                column.large_value = Some(LargeValue::Recorded(value))
            }
            (Some(column), Alteration::RecordGeneratedName) => column.has_generated_name = true,
            (Some(column), Alteration::RecordClearing) => column.was_cleared = true,
            (Some(column), Alteration::RecordUnit(unit)) => column.unit = Some(unit),
            (None, _) => unreachable!("a missing column cannot be altered"),
        }
        self.version += 1;
        true
    }

    /// Skips the column ids that may have been assigned to columns lost from this schema, assuming
    /// at most `limit` columns in total.
    ///
    /// Tag positions are not skipped. The position of a lost tag goes to the next new tag, which is
    /// usually the same tag sent again. A tag placed after a gap would make rows that have the lost
    /// tag appear out of order.
    pub fn skip_lost_column_ids(&mut self, limit: usize) {
        let max_lost = limit.saturating_sub(self.columns.len()) as u16;
        self.next_column = self.next_column.saturating_add(max_lost);
        // Ensure that rows written with the lost columns do not have a newer schema version than
        // the table. Each column may also have been altered three times, and `time` twice.
        self.version += u32::from(max_lost) + 3 * limit as u32 + 2;
    }

    /// Stops the automatic widening of all integer columns, because the record of a large value may
    /// have been lost. `ALTER COLUMN` can still widen them.
    pub fn assume_large_values(&mut self) {
        for column in self.columns.iter_mut().filter(|column| column.can_widen()) {
            column.large_value = Some(LargeValue::Unknown);
        }
    }

    /// Returns the error for requesting an existing column with a different kind or type.
    pub fn conflict(&self, existing: &Column, requested: Option<ColumnType>) -> SchemaError {
        SchemaError::Conflict {
            table: self.name.clone(),
            column: existing.name.clone(),
            existing: existing.kind.name().to_owned(),
            requested: requested.map_or("tag", ColumnType::name).to_owned(),
        }
    }

    /// Rebuilds the lookup by name, after a column was renamed or removed.
    pub(crate) fn index_names(&mut self) {
        self.by_name = indexes_by_name(&self.columns);
        debug_assert_eq!(self.by_name.len(), self.columns.len(), "names are unique");
    }

    pub(crate) fn allocate_id(&mut self) -> ColumnId {
        let id = ColumnId(self.next_column);
        self.next_column += 1;
        id
    }
}

/// Validates a database, table or column name. Rejects names that are empty, too long or contain
/// control characters.
pub fn validate_name(object_kind: &str, name: &str) -> Result<(), SchemaError> {
    let reason = if name.is_empty() {
        "is empty".to_owned()
    } else if name.len() > MAX_NAME_BYTES {
        format!("is longer than {MAX_NAME_BYTES} bytes (limit max_name_bytes, fixed)")
    } else if name.chars().any(|c| c.is_control()) {
        "has a control character".to_owned()
    } else {
        return Ok(());
    };
    Err(invalid_name(object_kind, name, reason))
}

/// Validates `D` or `D/P`. In addition to [`validate_name`], rejects the database names reserved by
/// SQL, case-insensitively.
pub fn validate_database_name(name: &str) -> Result<(), SchemaError> {
    let (database, policy) = split_policy(name);
    validate_name("database", database)?;
    if RESERVED_DATABASE_NAMES
        .iter()
        .any(|reserved| database.eq_ignore_ascii_case(reserved))
    {
        return Err(invalid_name("database", database, "is reserved".to_owned()));
    }
    policy.map_or(Ok(()), |policy| validate_name("retention policy", policy))
}

fn invalid_name(object_kind: &str, name: &str, reason: String) -> SchemaError {
    SchemaError::InvalidName {
        object_kind: object_kind.to_owned(),
        name: truncate(name, EXCERPT_BYTES).to_owned(),
        reason,
    }
}

/// Quotes an SQL identifier unless it is a plain lowercase word that is not reserved.
pub fn sql_name(name: &str) -> String {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    let is_word = name.chars().all(is_plain) && !name.starts_with(|c: char| c.is_ascii_digit());
    if is_word && !is_reserved(name) {
        name.to_owned()
    } else {
        quote_identifier(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> TableSchema {
        TableSchema::new(TableId(1), DatabaseId(1), "phone".into())
    }

    fn field(name: &str, kind: ColumnType) -> NewColumn {
        NewColumn {
            name: name.into(),
            field: Some(kind),
        }
    }

    fn tag(name: &str) -> NewColumn {
        NewColumn {
            name: name.into(),
            field: None,
        }
    }

    #[test]
    fn first_type_wins() {
        let mut t = table();
        assert_eq!(
            t.add(&field("v", ColumnType::F64), "device_id", 10),
            Ok(true)
        );
        assert_eq!(
            t.add(&field("v", ColumnType::F64), "device_id", 10),
            Ok(false)
        );
        let error = t
            .add(&field("v", ColumnType::I64), "device_id", 10)
            .unwrap_err();
        assert_eq!(
            error.to_string(),
            "column 'v' of table 'phone' is type float, not integer"
        );
        assert!(t.add(&tag("v"), "device_id", 10).is_err());
    }

    #[test]
    fn routing_tag_has_position_0_even_if_added_late() {
        let mut t = table();
        for new in [
            tag("region"),
            field("v", ColumnType::F64),
            tag("device_id"),
            tag("model"),
        ] {
            t.add(&new, "device_id", 10).unwrap();
        }
        let names: Vec<&str> = t.tags().iter().map(|c| &*c.name).collect();
        assert_eq!(names, ["device_id", "region", "model"]);
        assert_eq!(t.column("device_id").unwrap().id, ColumnId(0));
    }

    #[test]
    fn invalid_names_and_exceeded_limits_are_rejected() {
        let mut t = table();
        t.add(&tag("a"), "device_id", 1).unwrap();
        assert!(
            t.add(&tag("b"), "device_id", 1)
                .unwrap_err()
                .to_string()
                .contains("max_columns_per_table")
        );
        for bad in ["", "time", "a\nb", &"x".repeat(256)] {
            assert!(table().add(&tag(bad), "device_id", 10).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn schema_round_trips_through_its_serialized_form() {
        let mut t = table();
        t.add(&tag("device_id"), "device_id", 10).unwrap();
        t.add(&field("v", ColumnType::Str), "device_id", 10)
            .unwrap();
        let restored = serde_round_trip(&t);
        assert_eq!(restored, t);
    }

    // This crate does not depend on serde_json, so call the two conversions that serde uses
    // directly.
    fn serde_round_trip(t: &TableSchema) -> TableSchema {
        TableSchema::from(SerializedTableSchema::from(t.clone()))
    }
}
