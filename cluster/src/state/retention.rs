//! Retention periods, and the cutoffs that follow from them (docs/design/reasons.md#retention).
//!
//! ```text
//!           removed_before          hidden_before           write cutoff
//! ────────────────┬───────────────────────┬───────────────────────┬────────────> time
//!     removed     │ hidden, while an      │ visible; not writable │ visible and
//!                 │ undo may need them    │ until all shards agree│ writable
//! ```
//!
//! A longer retention takes effect in three steps, which `controller::retention` drives:
//!
//! 1. [`RetentionCommand::Set`] shows the rows that were only hidden.
//! 2. A delete removes what is left of the older rows, and [`RetentionCommand::MoveBack`] follows.
//! 3. Once every shard has the new cutoffs, [`RetentionCommand::AllowWrites`] admits older points.

use std::collections::HashMap;
use std::sync::Arc;

use model::{
    DatabaseId, DatabaseSchema, DroppedKind, Expiry, TableId, TableRetention, TableSchema,
    Timestamp, UndoWindow,
};
use serde::{Deserialize, Serialize};

use super::ClusterState;
use super::command::CommandResult;
use crate::ClusterVersion;

/// Time by which the cutoff that a statement sees may be behind its clock.
const CUTOFF_LAG: i64 = 10 * model::time::MINUTE;

/// A database, or one of its tables or views.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct RetentionScope {
    pub(crate) database: DatabaseId,
    pub(crate) table: Option<TableId>,
}

/// The times at which a table has lost rows to a retention that was lengthened afterwards. Its
/// cutoffs no longer show them, but an export must not replace the files that have those rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionGap {
    /// The first retention generation after the latest lengthening.
    pub generation: u64,
    /// The latest cutoff that has moved back.
    pub removed_before: Timestamp,
}

/// A change to retention. Each `now` is a time that a quorum of clocks has reached. Repeating a
/// command has no further effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RetentionCommand {
    /// Sets a retention period. For a table, `None` returns to that of its database.
    Set {
        scope: RetentionScope,
        retention: Option<TableRetention>,
        now: Timestamp,
        /// The period in which a shortening can be undone. `None` removes all hidden rows.
        window: Option<UndoWindow>,
    },
    /// Advances all cutoffs, purges the objects whose undo window has ended, and persists the time
    /// from which a restarted node resumes.
    Advance {
        now: Timestamp,
        /// If set, the cutoffs of all other databases stay, so that shards get no entries for them.
        only: Option<DatabaseId>,
    },
    /// Moves the cutoffs of a database back, provided that its retention has not changed again.
    MoveBack {
        database: DatabaseId,
        generation: u64,
        now: Timestamp,
    },
    /// Admits the points that are visible, provided that no retention has changed since the cutoffs
    /// of `generation` were sent to all shards.
    AllowWrites { generation: u64 },
}

/// The kind of an update of cutoffs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Update {
    /// No cutoff moves back.
    Advance,
    /// Rows that are only hidden may become visible.
    Change,
    /// The cutoff for removal may move back too, except below a view.
    MoveBack,
}

/// A scope with cutoffs of its own.
struct ScopeRule {
    table: Option<TableId>,
    period_ns: Option<i64>,
    /// The source table, if this is the state table of a view. It inherits nothing from its database.
    source: Option<TableId>,
    /// Whether frozen buckets depend on the removed rows staying absent.
    has_frozen_buckets: bool,
}

impl ClusterState {
    pub(super) fn apply_retention(&mut self, command: &RetentionCommand) -> CommandResult {
        match *command {
            RetentionCommand::Set {
                scope,
                retention,
                now,
                window,
            } => self.set_retention(scope, retention, now, window),
            RetentionCommand::Advance { now, only } => {
                self.persisted_time = self.persisted_time.max(Some(now));
                let tables = self.purge_due(now);

                let databases: Vec<_> = self
                    .catalog
                    .stored_databases()
                    .filter(|database| only.is_none_or(|id| id == database.id))
                    .cloned()
                    .collect();
                for database in databases {
                    self.update_cutoffs(&database, now, Update::Advance);
                }
                CommandResult::Dropped { id: None, tables }
            }
            RetentionCommand::MoveBack {
                database,
                generation,
                now,
            } => {
                let schema = self.catalog.stored_database(database).cloned();
                let is_current = self.lengthened.get(&database) == Some(&generation);
                let Some(schema) = schema.filter(|_| is_current) else {
                    return CommandResult::PreconditionFailed;
                };

                Arc::make_mut(&mut self.lengthened).remove(&database);
                self.begin_generation();
                self.record_gaps(&schema, now);
                self.update_cutoffs(&schema, now, Update::MoveBack);
                CommandResult::Done
            }
            RetentionCommand::AllowWrites { generation } => {
                if generation != self.retention_generation {
                    return CommandResult::PreconditionFailed;
                }
                self.write_cutoffs = Arc::new(self.expiries.hidden_before());
                CommandResult::Done
            }
        }
    }

    pub(super) fn set_retention(
        &mut self,
        scope: RetentionScope,
        retention: Option<TableRetention>,
        now: Timestamp,
        window: Option<UndoWindow>,
    ) -> CommandResult {
        let Some((previous, old_period)) = self.visible_retention(scope) else {
            return match scope.table {
                None => CommandResult::DatabaseNotFound,
                Some(_) => CommandResult::TableNotFound,
            };
        };
        if let Some(error) = window.and_then(|_| self.dropped_limit_error()) {
            return CommandResult::Schema(error);
        }

        let history = self.expiring_history(scope.database);
        if self.version >= ClusterVersion::DEFAULTS {
            self.persisted_time = self.persisted_time.max(Some(now));
        }
        self.store_retention(scope, retention);
        let (_, period) = self.visible_retention(scope).expect("checked above");
        if scope.table.is_none() {
            Arc::make_mut(&mut self.paused_retention).remove(&scope.database);
        }

        // A shortening stays listed while it hides rows that an earlier period would retain.
        self.forget_shortenings(scope, |_, earlier| {
            window.is_none() || length(earlier) <= length(period)
        });
        if let Some(window) = window.filter(|_| length(period) < length(old_period)) {
            let kind = DroppedKind::Retention {
                previous,
                period_ns: old_period,
            };
            self.record_dropped(kind, scope.database, scope.table, window);
        }

        self.begin_generation();
        if length(period) > length(old_period) || self.lengthened.contains_key(&scope.database) {
            self.request_move_back(scope.database);
        }
        let database = self.catalog.stored_database(scope.database).cloned();
        self.update_cutoffs(&database.expect("checked above"), now, Update::Change);
        self.record_history_gap(scope.database, history);
        if window.is_none() {
            self.remove_hidden_rows(scope);
        }

        let shortenings = self.shortenings().filter(|(other, ..)| *other == scope);
        CommandResult::Dropped {
            id: shortenings.last().map(|(_, id, _)| id),
            tables: Vec::new(),
        }
    }

    /// Returns the setting of a visible scope, and the period that results from it.
    fn visible_retention(
        &self,
        scope: RetentionScope,
    ) -> Option<(Option<TableRetention>, Option<i64>)> {
        let own = |period_ns| (Some(TableRetention::from_period(period_ns)), period_ns);
        let Some(id) = scope.table else {
            let mut databases = self.catalog.databases.values();
            return Some(own(databases
                .find(|d| d.id == scope.database)?
                .retention_ns));
        };

        let (database, table) = self
            .catalog
            .table(id)
            .filter(|_| self.catalog.is_visible(id))?;
        let period_ns = database.retention_of(table);
        Some(match table.view_source {
            Some(_) => own(period_ns),
            None => (table.retention, period_ns),
        })
    }

    fn store_retention(&mut self, scope: RetentionScope, retention: Option<TableRetention>) {
        let period_ns = retention.and_then(TableRetention::period_ns);
        match scope.table {
            None => self.stored_database_mut(scope.database).retention_ns = period_ns,
            Some(id) => self.update_table(id, |table| match table.view_mut(id) {
                Some(view) => view.definition.retention_ns = period_ns,
                None => {
                    table.retention = retention;
                    table.version += 1;
                }
            }),
        }
    }

    /// Lets the cutoffs of the next update replace the present ones.
    fn begin_generation(&mut self) {
        self.retention_generation += 1;
        // Leaders look for missed changes whenever the catalog has a new version.
        self.catalog_mut();
    }

    /// Records that a cutoff of `database` may be later than its retention period requires.
    pub(super) fn request_move_back(&mut self, database: DatabaseId) {
        self.retention_generation += 1;
        Arc::make_mut(&mut self.lengthened).insert(database, self.retention_generation);
    }

    /// Returns the scope, the id and the earlier period of each shortening that can be undone.
    fn shortenings(&self) -> impl Iterator<Item = (RetentionScope, u64, Option<i64>)> {
        self.catalog.dropped.values().filter_map(|dropped| {
            let DroppedKind::Retention { period_ns, .. } = dropped.kind else {
                return None;
            };
            let scope = RetentionScope {
                database: dropped.database,
                table: dropped.table,
            };
            Some((scope, dropped.id, period_ns))
        })
    }

    /// Ends the shortenings of `scope` that `is_over` selects by their id and earlier period.
    pub(super) fn forget_shortenings(
        &mut self,
        scope: RetentionScope,
        is_over: impl Fn(u64, Option<i64>) -> bool,
    ) {
        let ids: Vec<u64> = self
            .shortenings()
            .filter(|&(other, id, period_ns)| other == scope && is_over(id, period_ns))
            .map(|(_, id, _)| id)
            .collect();
        for id in ids {
            self.catalog_mut().dropped.remove(&id);
        }
    }

    /// Releases the hidden rows of a table that has no shortening of its own left. One of its
    /// database would otherwise retain them.
    pub(super) fn remove_hidden_rows(&mut self, scope: RetentionScope) {
        let table = scope.table.and_then(|id| self.catalog.table(id));
        if table.is_some_and(|(_, table)| table.view_source.is_none())
            && !self.shortenings().any(|(other, ..)| other == scope)
            && let Some(mut expiry) = self.expiries.get(scope.database, scope.table)
        {
            expiry.removed_before = expiry.hidden_before;
            Arc::make_mut(&mut self.expiries).replace(scope.database, scope.table, expiry);
            self.copy_cutoffs_to_saved_rows(scope.database);
        }
    }

    /// Returns the scopes of `database` that have cutoffs of their own. The database comes last, so
    /// that a table with a new scope starts from the cutoffs that it has followed.
    fn scope_rules(&self, database: &DatabaseSchema) -> Vec<ScopeRule> {
        let has_cutoffs = |table| self.expiries.get(database.id, table).is_some();
        let database_expires = database.retention_ns.is_some() || has_cutoffs(None);

        let mut rules = Vec::new();
        // Saved rows get the cutoffs of their source.
        for table in database.stored_tables().filter(|t| t.saved.is_none()) {
            let has_views = !table.views.is_empty();
            let may_lag = has_views || self.is_expired_by_scheduler(table);
            let differs = table.retention.is_some() || (may_lag && database_expires);
            if differs || has_cutoffs(Some(table.id)) {
                rules.push(ScopeRule {
                    table: Some(table.id),
                    period_ns: self.cutoff_period(database, table),
                    source: None,
                    has_frozen_buckets: has_views,
                });
            }

            for view in &table.views {
                if view.definition.retention_ns.is_some() || has_cutoffs(Some(view.id)) {
                    rules.push(ScopeRule {
                        table: Some(view.id),
                        period_ns: view.definition.retention_ns,
                        source: Some(table.id),
                        has_frozen_buckets: true,
                    });
                }
            }
        }

        rules.extend(database_expires.then_some(ScopeRule {
            table: None,
            period_ns: database.retention_ns,
            source: None,
            has_frozen_buckets: false,
        }));
        rules
    }

    /// Returns the period by which the cutoffs of `table` follow the time.
    fn cutoff_period(&self, database: &DatabaseSchema, table: &TableSchema) -> Option<i64> {
        let period_ns = database.retention_of(table);
        period_ns.filter(|_| !self.is_expired_by_scheduler(table))
    }

    /// Brings the cutoffs of `database` and its tables up to the time `now`.
    pub(super) fn update_cutoffs(
        &mut self,
        database: &DatabaseSchema,
        now: Timestamp,
        update: Update,
    ) {
        let rules = self.scope_rules(database);
        if rules.is_empty() {
            return;
        }

        let id = database.id;
        let is_paused = self.paused_retention.contains(&id);
        let mut retained_from = HashMap::<Option<TableId>, Timestamp>::new();
        for (scope, _, period_ns) in self.shortenings().filter(|(s, ..)| s.database == id) {
            let cutoff = cutoff_at(now, period_ns);
            let earliest = retained_from.entry(scope.table).or_insert(cutoff);
            *earliest = cutoff.min(*earliest);
        }

        // The undo of a change computes the buckets again that have frozen since.
        for entry in self.catalog.dropped.values() {
            let saved = entry
                .table
                .and_then(|table| database.hidden_tables.get(&table));
            let source = saved.and_then(|table| table.saved.as_ref().map(|saved| saved.source));
            if let Some((_, source)) = source.and_then(|source| self.catalog.table(source))
                && source.visible_views().next().is_some()
            {
                let read_at = Timestamp(entry.window.dropped_at.0.saturating_sub(CUTOFF_LAG));
                let cutoff = cutoff_at(read_at, self.cutoff_period(database, source));
                let earliest = retained_from.entry(Some(source.id)).or_insert(cutoff);
                *earliest = cutoff.min(*earliest);
            }
        }

        for rule in rules {
            let is_view = rule.source.is_some();
            let inherited = |value| if is_view { None } else { value };
            let old = self
                .expiries
                .get(id, rule.table)
                .or(inherited(self.expiries.get(id, None)))
                .unwrap_or(Expiry::NONE);

            let mut target = cutoff_at(now, rule.period_ns);
            if is_paused {
                target = target.min(old.hidden_before);
            }
            let floor = match update {
                Update::Advance => old.hidden_before,
                Update::MoveBack if !rule.has_frozen_buckets => target,
                Update::Change | Update::MoveBack => old.removed_before,
            };
            let hidden_before = target.max(floor);

            let holds = [Some(rule.table), (!is_view).then_some(None)];
            let held = holds.iter().flatten().filter_map(|s| retained_from.get(s));
            // A view loses no bucket whose rows its source still has.
            let of_source = rule
                .source
                .map(|source| self.expiries.of(id, source).removed_before);
            let removable = held
                .copied()
                .chain(of_source)
                .fold(hidden_before, Timestamp::min);
            let expiry = Expiry {
                generation: match update {
                    Update::Advance => old.generation,
                    Update::Change | Update::MoveBack => self.retention_generation,
                },
                hidden_before,
                removed_before: removable.max(old.removed_before).min(hidden_before),
            };
            Arc::make_mut(&mut self.expiries).replace(id, rule.table, expiry);

            let write_cutoffs = Arc::make_mut(&mut self.write_cutoffs);
            let followed = rule
                .table
                .map(|table| write_cutoffs.of(id, table))
                .filter(|_| !is_view)
                .unwrap_or(hidden_before);
            write_cutoffs.advance(id, rule.table, hidden_before.max(followed));
        }
        self.copy_cutoffs_to_saved_rows(id);
    }

    /// Remembers the cutoffs that are about to move back, and forgets those of purged tables.
    fn record_gaps(&mut self, database: &DatabaseSchema, now: Timestamp) {
        if self.version < ClusterVersion::FLEETS {
            return;
        }

        let cleared = self.tables_to_clear(database, now);
        let gaps = Arc::make_mut(&mut self.retention_gaps);
        gaps.retain(|&table, _| !self.catalog.is_dropped(table));
        for (table, cutoff) in cleared {
            let earlier = gaps.get(&table).map_or(cutoff, |gap| gap.removed_before);
            let gap = RetentionGap {
                generation: self.retention_generation,
                removed_before: cutoff.max(earlier),
            };
            gaps.insert(table, gap);
        }
    }

    /// Returns the tables whose cutoff for removal moves back at `now`, each with that cutoff.
    pub(crate) fn tables_to_clear(
        &self,
        database: &DatabaseSchema,
        now: Timestamp,
    ) -> Vec<(TableId, Timestamp)> {
        let to_clear = |table: &Arc<TableSchema>| {
            let removed_before = self.expiries.of(database.id, table.id).removed_before;
            let source = table.saved.as_ref().map(|saved| saved.source);
            let source = source.and_then(|source| self.catalog.table(source));
            let period_ns = self.cutoff_period(database, source.map_or(table, |(_, own)| own));
            let moves_back = cutoff_at(now, period_ns) < removed_before;
            moves_back.then_some((table.id, removed_before))
        };
        let without_views = database.stored_tables().filter(|t| t.views.is_empty());
        without_views.filter_map(to_clear).collect()
    }

    /// Returns whether points that would be visible are still rejected.
    pub(crate) fn has_outdated_write_cutoffs(&self) -> bool {
        *self.write_cutoffs != self.expiries.hidden_before()
    }

    /// Returns whether the passing of time can remove rows of `database`.
    pub(crate) fn can_expire(&self, database: &DatabaseSchema) -> bool {
        let mut dropped = self.catalog.dropped.values();
        self.scope_rules(database)
            .iter()
            .any(|rule| rule.period_ns.is_some())
            || dropped.any(|dropped| dropped.database == database.id)
            || self.expiring_history(database.id).is_some()
    }
}

/// Returns the oldest time that a period retains at `now`.
fn cutoff_at(now: Timestamp, period_ns: Option<i64>) -> Timestamp {
    Timestamp(period_ns.map_or(i64::MIN, |period| now.0.saturating_sub(period)))
}

/// Returns a key by which periods are ordered.
fn length(period_ns: Option<i64>) -> i128 {
    period_ns.map_or(i128::MAX, i128::from)
}
