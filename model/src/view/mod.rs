//! Materialized views: their definitions, and the schema of their stored state
//! (docs/design/reasons.md#views).
//!
//! A view belongs to the schema of its source table and refers to columns by id, so renames do not
//! affect it. Its *state table* has one row per series and bucket. That row has the tags of the
//! series, the start of the bucket as its time, and partial aggregates as its fields.

mod aggregate;
mod expression;
mod filter;
mod statistic;

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::aggregate::{AggregateKind, FieldAggregate, SUM_HIGH_UNIT, StateKey, StateKind};
pub use self::expression::{ExpressionInput, ExpressionText, Operation, RowExpression, TextPart};
pub use self::filter::{Comparison, Constant, RowFilter};
pub use self::statistic::{ResetRule, Statistic};
use crate::ids::{ColumnId, TableId};
use crate::schema::{Column, ColumnKind, ColumnType, SchemaError, TableSchema, validate_name};

/// Maximum number of materialized views per table.
pub const MAX_VIEWS_PER_TABLE: usize = 16;
/// Maximum number of columns of a materialized view.
pub const MAX_VIEW_COLUMNS: usize = 256;

/// Returns the start of the bucket that contains `time`, or the minimum timestamp if it starts before
/// that. Both arguments are in nanoseconds, and `width` is positive.
pub fn bucket_start(time: i64, width: i64) -> i64 {
    time.saturating_sub(time.rem_euclid(width))
}

/// Returns the last timestamp of the bucket that contains `time`; see [`bucket_start`].
pub fn bucket_last(time: i64, width: i64) -> i64 {
    time.saturating_add(width - 1 - time.rem_euclid(width))
}

/// The value of one column of a view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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

impl ViewDefinition {
    /// Returns the aggregates among the columns, each with its name.
    pub fn aggregates(&self) -> impl Iterator<Item = (&Arc<str>, &FieldAggregate)> {
        self.columns
            .iter()
            .filter_map(|(name, output)| match output {
                ViewOutput::Aggregate(aggregate) => Some((name, aggregate)),
                ViewOutput::Bucket | ViewOutput::Tag(_) => None,
            })
    }

    /// Returns whether the view has an expression or `time_in_state`, which need cluster version 15.
    pub fn has_expressions(&self) -> bool {
        self.aggregates().any(|(_, aggregate)| {
            let kind = aggregate.kind;
            aggregate.is_computed()
                || matches!(kind, AggregateKind::Steps(Statistic::TimeInState { .. }))
        })
    }

    /// Returns whether `other` has the same buckets.
    pub fn has_buckets_of(&self, other: &ViewDefinition) -> bool {
        self.interval == other.interval
            && self.zone == other.zone
            && self.width_ns == other.width_ns
    }

    /// Returns whether the view needs `state`.
    pub fn needs(&self, state: &StateKey) -> bool {
        // The two parts of a sum stay together, also after their field has been widened.
        let kind = match state.kind {
            StateKind::SumHigh => StateKind::Sum,
            kind => kind,
        };
        let state = StateKey {
            kind,
            ..state.clone()
        };
        let mut aggregates = self.aggregates();
        state == StateKey::ROWS || aggregates.any(|(_, other)| other.states().contains(&state))
    }
}

/// One field of a state table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateColumn {
    /// Column id in the state table. The source table never uses it.
    pub id: ColumnId,
    /// Its meaning.
    #[serde(flatten)]
    pub key: StateKey,
    /// The retention cutoff of the source table when a replacement added the state, in nanoseconds
    /// since the Unix epoch. Buckets that begin earlier may lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<i64>,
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
    /// The number of replacements that have added states, and of widenings that have changed some.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub revision: u32,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl MaterializedView {
    /// Returns the column that holds this partial aggregate, if the view stores it.
    pub fn state(&self, key: &StateKey) -> Option<&StateColumn> {
        self.states.iter().find(|state| state.key == *key)
    }

    /// Returns whether the stored states determine `aggregate`.
    pub fn can_answer(&self, aggregate: &FieldAggregate) -> bool {
        aggregate
            .states()
            .iter()
            .all(|key| self.state(key).is_some())
    }

    /// Returns the time before which a row of the view may lack a state of `aggregate`.
    pub fn complete_since(&self, aggregate: &FieldAggregate) -> Option<i64> {
        let states = aggregate.states();
        states.iter().filter_map(|key| self.state(key)?.since).max()
    }

    /// Returns the schema of the state table. It follows `source`: it has the same version and
    /// tags, and the state of a widened field is widened too.
    ///
    /// A state is named like `max(pulse)`. If a tag or an earlier state has that name, a tab and its
    /// id follow, which no column's name can contain. The plain name is kept otherwise, because the
    /// plans of other releases refer to it. Files identify their columns by id.
    pub fn state_table(&self, source: &Arc<TableSchema>) -> Arc<TableSchema> {
        let mut table = TableSchema::new(self.id, source.database, self.definition.name.clone());
        (table.version, table.min_version) = (source.version, source.min_version);
        table.view_source = Some(source.clone());
        table.device_tag = source.device_tag.clone();
        table.columns.extend(source.tags().into_iter().cloned());

        let mut names = BTreeSet::from_iter(table.columns.iter().map(|tag| tag.name.to_string()));
        for state in &self.states {
            let key = &state.key;
            let field = key.field.and_then(|id| source.column_by_id(id));
            let state_type = match key.kind {
                StateKind::Count
                | StateKind::FirstTime
                | StateKind::LastTime
                | StateKind::Failures => ColumnType::I64,
                StateKind::Mean | StateKind::SquaredDeviations => ColumnType::F64,
                StateKind::Percentiles(_) | StateKind::Distinct | StateKind::Summary(_) => {
                    ColumnType::Str
                }
                _ => key.argument_type(source).unwrap_or(ColumnType::I64),
            };

            let argument = field.map_or("*", |field| &*field.name);
            let mut name = format!("{}({argument})", key.kind.name());
            let has_parameters =
                matches!(key.kind, StateKind::Percentiles(_) | StateKind::Summary(_));
            if has_parameters || key.filter.is_some() || key.expressions().next().is_some() {
                name += &format!("#{}", state.id.0);
            }
            if !names.insert(name.clone()) {
                name += &format!("\t{}", state.id.0);
            }
            table.columns.push(Column {
                id: state.id,
                name: name.into(),
                kind: ColumnKind::Field(state_type),
                declared: None,
                large_value: None,
                has_generated_name: false,
                was_cleared: false,
                unit: None,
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
        if self.visible_views().count() >= MAX_VIEWS_PER_TABLE {
            let table = &self.name;
            let reason =
                format!("table '{table}' already has {MAX_VIEWS_PER_TABLE} views; drop one first");
            return Err(invalid_view(&definition, reason));
        }

        let mut states = Vec::new();
        self.add_states(&definition, &mut states, None)?;
        self.views.push(Arc::new(MaterializedView {
            id,
            definition,
            states,
            is_hidden: false,
            revision: 0,
        }));
        self.version += 1;
        Ok(())
    }

    /// Gives the view `old` another definition with the same buckets. It keeps the states that it
    /// still needs. New ones are complete from `cutoff`, the table's retention cutoff.
    ///
    /// # Errors
    ///
    /// Like [`add_view`](Self::add_view).
    pub fn replace_view(
        &mut self,
        old: &MaterializedView,
        definition: ViewDefinition,
        cutoff: Option<i64>,
    ) -> Result<(), SchemaError> {
        let mut states = old.states.clone();
        states.retain(|state| definition.needs(&state.key));
        let kept = states.len();
        self.add_states(&definition, &mut states, cutoff)?;

        if let Some(view) = self.view_mut(old.id) {
            view.revision += u32::from(states.len() > kept);
            view.definition = definition;
            view.states = states;
        }
        // A plan of another node may read a state that is gone.
        if kept < old.states.len() {
            self.fence_earlier_versions();
        }
        Ok(())
    }

    /// Adds the states that `definition` needs and `states` lacks.
    fn add_states(
        &mut self,
        definition: &ViewDefinition,
        states: &mut Vec<StateColumn>,
        since: Option<i64>,
    ) -> Result<(), SchemaError> {
        let invalid = |reason: String| Err(invalid_view(definition, reason));
        if definition.columns.len() > MAX_VIEW_COLUMNS {
            return invalid(format!(
                "it has more than {MAX_VIEW_COLUMNS} columns; split it in two"
            ));
        }
        for (name, _) in &definition.columns {
            validate_name("column", name)?;
        }

        let mut needed = vec![StateKey::ROWS];
        for (name, aggregate) in definition.aggregates() {
            for key in aggregate.states() {
                if key.columns().any(|id| self.column_by_id(id).is_none()) {
                    return invalid(format!("a field of '{name}' was dropped"));
                }
                let is_integer = key.argument_type(self).is_some_and(ColumnType::is_integer);
                let high = (key.kind == StateKind::Sum && is_integer)
                    .then(|| aggregate.state(StateKind::SumHigh));
                needed.extend([key].into_iter().chain(high));
            }
        }

        for key in needed {
            if states.iter().any(|state| state.key == key) {
                continue;
            }
            if self.next_column == u16::MAX {
                return invalid(format!(
                    "table '{}' has no column ids left; copy it",
                    self.name
                ));
            }
            let id = self.allocate_id();
            states.push(StateColumn { id, key, since });
        }
        Ok(())
    }

    /// Makes shards compute the views again that have an expression of `field`, which is being widened.
    /// The value of `n / 2`, for example, depends on the type of `n`.
    pub(crate) fn revise_views_of_widened(&mut self, field: ColumnId) {
        for view in &mut self.views {
            let reads_field = view
                .states
                .iter()
                .flat_map(|state| state.key.expressions())
                .any(|expression| expression.text.columns().any(|id| id == field));
            if reads_field {
                Arc::make_mut(view).revision += 1;
            }
        }
    }

    /// Removes the columns that depend on `field` from the hidden views.
    pub(crate) fn drop_hidden_aggregates(&mut self, field: ColumnId) {
        let uses_field = |key: &StateKey| key.columns().any(|column| column == field);
        for view in self.views.iter_mut().filter(|view| view.is_hidden) {
            let view = Arc::make_mut(view);
            view.states.retain(|state| !uses_field(&state.key));
            view.definition.columns.retain(|(_, output)| match output {
                ViewOutput::Aggregate(aggregate) => !aggregate.states().iter().any(uses_field),
                ViewOutput::Bucket | ViewOutput::Tag(_) => true,
            });
        }
    }

    /// Returns a visible view that aggregates or tests `field`, if there is one.
    pub fn view_using(&self, field: ColumnId) -> Option<&Arc<MaterializedView>> {
        let uses_field = |state: &StateColumn| state.key.columns().any(|column| column == field);
        self.visible_views()
            .find(|view| view.states.iter().any(uses_field))
    }
}

fn invalid_view(definition: &ViewDefinition, reason: String) -> SchemaError {
    SchemaError::InvalidView {
        view: definition.name.clone(),
        reason,
    }
}
