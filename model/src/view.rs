//! Materialized views: their definitions, and the schema of their stored state (decision 0035).
//!
//! A view belongs to the schema of its source table and refers to columns by id, so renames do not
//! affect it. Its *state table* has one row per series and bucket. That row has the tags of the
//! series, the start of the bucket as its time, and partial aggregates as its fields.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::{ColumnId, TableId};
use crate::schema::{Column, ColumnKind, ColumnType, SchemaError, TableSchema, validate_name};

/// Maximum number of materialized views per table.
pub const MAX_VIEWS_PER_TABLE: usize = 16;
/// Maximum number of columns of a materialized view.
pub const MAX_VIEW_COLUMNS: usize = 256;
/// The weight of [`StateKind::SumHigh`] in a sum.
pub const SUM_HIGH_UNIT: u64 = 1 << 32;

/// Returns the start of the bucket that contains `time`, or the minimum timestamp if it starts before
/// that. Both arguments are in nanoseconds, and `width` is positive.
pub fn bucket_start(time: i64, width: i64) -> i64 {
    time.saturating_sub(time.rem_euclid(width))
}

/// Returns the last timestamp of the bucket that contains `time`; see [`bucket_start`].
pub fn bucket_last(time: i64, width: i64) -> i64 {
    time.saturating_add(width - 1 - time.rem_euclid(width))
}

/// An aggregate function whose results for adjacent buckets can be combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AggregateKind {
    /// `count(x)`, or `count(*)`.
    Count,
    /// `sum(x)`.
    Sum,
    /// `avg(x)`.
    Avg,
    /// `min(x)`.
    Min,
    /// `max(x)`.
    Max,
    /// `first(x, time)`.
    First,
    /// `last(x, time)`.
    Last,
}

impl AggregateKind {
    /// Returns the function with this SQL name.
    pub fn from_name(name: &str) -> Option<AggregateKind> {
        use AggregateKind::{Avg, Count, First, Last, Max, Min, Sum};
        let all = [Count, Sum, Avg, Min, Max, First, Last];
        all.into_iter().find(|kind| kind.name() == name)
    }

    /// Returns the SQL name.
    pub fn name(self) -> &'static str {
        match self {
            AggregateKind::Count => "count",
            AggregateKind::Sum => "sum",
            AggregateKind::Avg => "avg",
            AggregateKind::Min => "min",
            AggregateKind::Max => "max",
            AggregateKind::First => "first",
            AggregateKind::Last => "last",
        }
    }
}

/// An aggregate of one field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldAggregate {
    /// The function.
    pub kind: AggregateKind,
    /// The field of the source table; `None` for `count(*)`.
    pub field: Option<ColumnId>,
}

/// The value of one column of a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ViewOutput {
    /// The start of the bucket.
    Bucket,
    /// A tag of the source table, by which the view groups.
    Tag(ColumnId),
    /// An aggregate.
    Aggregate(FieldAggregate),
}

/// The contents of a `CREATE MATERIALIZED VIEW` statement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewDefinition {
    /// View name. Views and tables of a database share one namespace.
    pub name: Arc<str>,
    /// The first argument of `time_bucket`, such as `1h`.
    pub interval: Arc<str>,
    /// The time zone argument of `time_bucket`.
    pub zone: Option<Arc<str>>,
    /// Width of the stored buckets in nanoseconds. It divides a day, and each bucket of the view
    /// consists of whole stored buckets.
    pub width_ns: i64,
    /// Retention period of frozen buckets in nanoseconds; `None` retains them indefinitely.
    pub retention_ns: Option<i64>,
    /// The name and the value of each column.
    pub columns: Vec<(Arc<str>, ViewOutput)>,
}

/// A partial aggregate over the non-null values of one series in one bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StateKind {
    /// The number of values.
    Count,
    /// The sum of the values, less the part that [`SumHigh`](StateKind::SumHigh) holds.
    Sum,
    /// The sum of the values' whole multiples of [`SUM_HIGH_UNIT`]. It exists for a field that was
    /// an integer when the view was created, so that no bucket overflows.
    SumHigh,
    /// The smallest value.
    Min,
    /// The largest value.
    Max,
    /// The earliest value.
    First,
    /// The time of the earliest value, in nanoseconds since the Unix epoch.
    FirstTime,
    /// The latest value.
    Last,
    /// The time of the latest value, in nanoseconds since the Unix epoch.
    LastTime,
}

impl StateKind {
    fn name(self) -> &'static str {
        match self {
            StateKind::Count => "count",
            StateKind::Sum => "sum",
            StateKind::SumHigh => "sum_high",
            StateKind::Min => "min",
            StateKind::Max => "max",
            StateKind::First => "first",
            StateKind::FirstTime => "first_time",
            StateKind::Last => "last",
            StateKind::LastTime => "last_time",
        }
    }
}

/// One field of a state table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateColumn {
    /// Column id in the state table. The source table never uses it.
    pub id: ColumnId,
    /// The partial aggregate.
    pub kind: StateKind,
    /// The field of the source table; `None` for the count of rows.
    pub field: Option<ColumnId>,
}

/// A materialized view of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaterializedView {
    /// Id of the state table.
    pub id: TableId,
    /// The definition.
    pub definition: ViewDefinition,
    /// The fields of the state table.
    pub states: Vec<StateColumn>,
    /// Whether the view was dropped and is not purged yet. Shards still maintain it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_hidden: bool,
}

impl MaterializedView {
    /// Returns the id of the column that holds this partial aggregate, if the view stores it.
    pub fn state(&self, kind: StateKind, field: Option<ColumnId>) -> Option<ColumnId> {
        let state = self
            .states
            .iter()
            .find(|state| state.kind == kind && state.field == field)?;
        Some(state.id)
    }

    /// Returns the schema of the state table. It follows `source`: it has the same version and
    /// tags, and the state of a widened field is widened too.
    pub fn state_table(&self, source: &Arc<TableSchema>) -> Arc<TableSchema> {
        let mut table = TableSchema::new(self.id, source.database, self.definition.name.clone());
        (table.version, table.min_version) = (source.version, source.min_version);
        table.view_source = Some(source.clone());
        table.device_tag = source.device_tag.clone();
        table.columns.extend(source.tags().into_iter().cloned());

        for state in &self.states {
            let field = state.field.and_then(|id| source.column_by_id(id));
            let kind = match (state.kind, field) {
                (StateKind::Count | StateKind::FirstTime | StateKind::LastTime, _) | (_, None) => {
                    ColumnKind::Field(ColumnType::I64)
                }
                (_, Some(field)) => field.kind,
            };
            let argument = field.map_or("*", |field| &*field.name);
            table.columns.push(Column {
                id: state.id,
                name: format!("{}({argument})", state.kind.name()).into(),
                kind,
                declared: None,
                large_value: None,
                has_generated_name: false,
                was_cleared: false,
            });
        }

        table.index_names();
        Arc::new(table)
    }
}

impl TableSchema {
    /// Returns the source table and the view, if this is the state table of a view.
    pub fn as_view(&self) -> Option<(&Arc<TableSchema>, &Arc<MaterializedView>)> {
        let source = self.view_source.as_ref()?;
        Some((source, source.views.iter().find(|view| view.id == self.id)?))
    }

    /// Returns the views that have not been dropped.
    pub fn visible_views(&self) -> impl Iterator<Item = &Arc<MaterializedView>> {
        self.views.iter().filter(|view| !view.is_hidden)
    }

    /// Returns the view with the given id for a change, and starts a new version of the schema.
    pub fn view_mut(&mut self, id: TableId) -> Option<&mut MaterializedView> {
        let view = self.views.iter_mut().find(|view| view.id == id)?;
        self.version += 1;
        Some(Arc::make_mut(view))
    }

    /// Adds a view whose state table has the id `id`. The caller checks that the name is free.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid, a column of the definition is missing, or a limit is reached.
    /// The schema must then be discarded.
    pub fn add_view(&mut self, id: TableId, definition: ViewDefinition) -> Result<(), SchemaError> {
        validate_name("materialized view", &definition.name)?;
        let invalid = |reason: String| SchemaError::InvalidView {
            view: definition.name.clone(),
            reason,
        };

        if self.visible_views().count() >= MAX_VIEWS_PER_TABLE {
            return Err(invalid(format!(
                "table '{}' already has {MAX_VIEWS_PER_TABLE} views; drop one first",
                self.name
            )));
        }
        if definition.columns.len() > MAX_VIEW_COLUMNS {
            let reason = format!("it has more than {MAX_VIEW_COLUMNS} columns; split it in two");
            return Err(invalid(reason));
        }

        let mut needed: Vec<(StateKind, Option<ColumnId>)> = vec![(StateKind::Count, None)];
        for (name, output) in &definition.columns {
            validate_name("column", name)?;
            let ViewOutput::Aggregate(FieldAggregate {
                kind,
                field: Some(field),
            }) = *output
            else {
                continue;
            };
            let Some(ColumnKind::Field(field_type)) = self.column_by_id(field).map(|c| c.kind)
            else {
                return Err(invalid(format!("the field of '{name}' was dropped")));
            };
            for &state in states_for(kind, field_type) {
                if !needed.contains(&(state, Some(field))) {
                    needed.push((state, Some(field)));
                }
            }
        }

        if needed.len() > usize::from(u16::MAX - self.next_column) {
            let reason = format!("table '{}' has no column ids left; copy it", self.name);
            return Err(invalid(reason));
        }

        let states = needed
            .into_iter()
            .map(|(kind, field)| StateColumn {
                id: self.allocate_id(),
                kind,
                field,
            })
            .collect();
        self.views.push(Arc::new(MaterializedView {
            id,
            definition,
            states,
            is_hidden: false,
        }));
        self.version += 1;
        Ok(())
    }

    /// Removes the columns that aggregate `field` from the hidden views.
    pub(crate) fn drop_hidden_aggregates(&mut self, field: ColumnId) {
        let uses_field = |output: &ViewOutput| matches!(output, ViewOutput::Aggregate(aggregate) if aggregate.field == Some(field));
        for view in self.views.iter_mut().filter(|view| view.is_hidden) {
            let view = Arc::make_mut(view);
            view.states.retain(|state| state.field != Some(field));
            view.definition
                .columns
                .retain(|(_, output)| !uses_field(output));
        }
    }

    /// Returns a visible view that aggregates `field`, if there is one.
    pub fn view_using(&self, field: ColumnId) -> Option<&Arc<MaterializedView>> {
        let mut views = self.visible_views();
        views.find(|view| view.states.iter().any(|state| state.field == Some(field)))
    }
}

/// Returns the partial aggregates to store. A sum and an average can each be derived from the state
/// of the other.
fn states_for(kind: AggregateKind, field_type: ColumnType) -> &'static [StateKind] {
    match kind {
        AggregateKind::Count => &[StateKind::Count],
        AggregateKind::Sum | AggregateKind::Avg if field_type.is_integer() => {
            &[StateKind::Count, StateKind::Sum, StateKind::SumHigh]
        }
        AggregateKind::Sum | AggregateKind::Avg => &[StateKind::Count, StateKind::Sum],
        AggregateKind::Min => &[StateKind::Min],
        AggregateKind::Max => &[StateKind::Max],
        AggregateKind::First => &[StateKind::First, StateKind::FirstTime],
        AggregateKind::Last => &[StateKind::Last, StateKind::LastTime],
    }
}
