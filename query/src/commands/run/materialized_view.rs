//! `CREATE [OR REPLACE] MATERIALIZED VIEW` and `DROP MATERIALIZED VIEW`. Neither discards frozen
//! buckets without saying so (docs/design/reasons.md#views).

use std::sync::Arc;

use cluster::{ClusterVersion, Removal};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::{LogicalPlan, ident, lit};
use model::schema::TIME_COLUMN;
use model::view::{MaterializedView, StateKey, ViewDefinition, bucket_start};
use model::{DatabaseSchema, TableSchema, Timestamp};
use storage::scan::BucketScope;

use super::CommandContext;
use super::undo::with_undo_hint;
use crate::Result;
use crate::catalog::materialized_view::definition::{ViewQuery, aggregate_sql, define_view};
use crate::catalog::materialized_view::materialize;
use crate::catalog::materialized_view::merge::aggregate_call;
use crate::catalog::parser::{SqlText, sql_statement};
use crate::commands::syntax::cursor::TableName;
use crate::commands::syntax::table::text_from;
use crate::commands::syntax::view::CreateView;
use crate::error::Error;
use crate::execution::outcome::CommandOutcome;
use crate::execution::side_effects::Progress;
use crate::planning::view_expression::ExpressionResolver;
use crate::scan::table_provider::{ScanKind, ShardedTable};

/// The starts of the first and the last stored bucket whose rows have expired, in nanoseconds.
#[derive(Clone, Copy)]
pub(super) struct FrozenPeriod {
    first: i64,
    last: i64,
}

impl std::fmt::Display for FrozenPeriod {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [first, last] = [self.first, self.last].map(|time| Timestamp(time).to_rfc3339());
        write!(f, "frozen buckets from {first} to {last}")
    }
}

impl CommandContext<'_> {
    /// Runs `create`, and returns its status message.
    pub(crate) async fn create_view(&self, create: &CreateView) -> Result<String> {
        self.ensure_fresh_catalog().await?;
        let name = create.name.table.as_str();
        let database = create.name.database.as_deref().unwrap_or(self.database);
        let schema = self.query_ctx.catalog.database(database);
        let existing = schema.and_then(|schema| schema.view(name));
        if existing.is_some() && !create.or_replace {
            let message = format!("materialized view {name} already exists");
            return if create.if_not_exists {
                Ok(message)
            } else {
                Err(Error::sql(format!(
                    "{message}: use CREATE OR REPLACE MATERIALIZED VIEW to change it and keep its history"
                )))
            };
        }

        let session = self.new_session();
        let sql = text_from(self.sql, create.query_start);
        let query = self.plan_query(&session, &sql, None).await?;
        let previous = existing.map(|(source, view)| (&**source, &view.definition));
        let (source, definition) = self.define_view(create, &sql, &query, previous)?;
        let Some(schema) = schema.filter(|schema| schema.id == source.database) else {
            return Err(Error::sql(format!(
                "table {} is not in database {database}: create the view in the database of its \
                 table",
                source.name
            )));
        };
        if let Some((old_source, old)) = existing {
            return self
                .replace_view(schema, old_source, old, &source, definition)
                .await;
        }

        self.side_effects.set(Progress::Started);
        let cluster = self.cluster;
        let catalog = cluster.catalog_service();
        let id = catalog.create_view(&source, definition).await?;
        materialize(cluster, database, |_, view| view.id == id).await;

        let mut message = format!("created materialized view {name}");
        let hides_rows = |dropped: &&model::DroppedObject| {
            let has_scope = match dropped.table {
                Some(table) => table == source.id,
                None => dropped.database == source.database && source.retention.is_none(),
            };
            dropped.kind.is_retention() && has_scope
        };
        if let Some(shortening) = cluster.catalog().dropped.values().find(hides_rows) {
            message += &format!(
                "; it lacks the rows that a shortened retention hides: to include them, run UNDROP \
                 {} and shorten the retention again",
                shortening.id
            );
        }
        Ok(message)
    }

    /// Returns the table and the definition of the view whose query is `sql`, and has this `plan`.
    fn define_view(
        &self,
        create: &CreateView,
        sql: &str,
        plan: &LogicalPlan,
        previous: Option<(&TableSchema, &ViewDefinition)>,
    ) -> Result<(Arc<TableSchema>, ViewDefinition)> {
        let text = SqlText::new(sql, usize::MAX)?;
        let mut parsed =
            text.parse(&self.query_ctx.catalog, self.database, self.options.dialect)?;
        let Some(statement) = sql_statement(&mut parsed) else {
            return Err(Error::sql(
                "a materialized view needs a query: write SELECT after AS",
            ));
        };
        let resolver = ExpressionResolver::new(self.query_ctx.time_zone.as_ref());
        let query = ViewQuery {
            plan,
            statement,
            resolve: &|text, table| resolver.resolve(text, table),
            can_store_hours: self.cluster.metadata().version() >= ClusterVersion::DEFAULTS,
        };

        let previous_retention = previous.and_then(|(_, view)| view.retention_ns);
        let retention_ns = create.retention_ns.unwrap_or(previous_retention);
        define_view(&create.name.table, retention_ns, &query, previous)
    }

    /// Gives the view `old` of `old_source` a `definition` over `source`.
    async fn replace_view(
        &self,
        database: &Arc<DatabaseSchema>,
        old_source: &Arc<TableSchema>,
        old: &MaterializedView,
        source: &TableSchema,
        definition: ViewDefinition,
    ) -> Result<String> {
        let name = definition.name.clone();
        let is_in_place = old_source.id == source.id && old.definition.has_buckets_of(&definition);
        let is_discarded = |key: &StateKey| !is_in_place || !definition.needs(key);
        let discards_states = old.states.iter().any(|state| is_discarded(&state.key));
        let cutoff = self
            .cluster
            .metadata()
            .hidden_before(database.id, old_source.id);
        if discards_states && cutoff.0 > i64::MIN {
            self.ensure_no_hidden_buckets(old)?;
        }
        if discards_states
            && let Some(frozen) = self.frozen_period(database, old_source, old).await?
        {
            let is_lost = |key: &StateKey| {
                let since = old.state(key).and_then(|state| state.since);
                is_discarded(key) && since.is_none_or(|since| since <= frozen.last)
            };
            let lost = old
                .definition
                .aggregates()
                .filter(|(_, a)| a.states().iter().any(is_lost));
            let lost = lost.map(|(name, a)| format!("{} AS {name}", aggregate_sql(old_source, a)));
            let lost = Vec::from_iter(lost).join(", ");
            if !is_in_place || !lost.is_empty() {
                return Err(discarded_states_error(
                    old_source,
                    old,
                    frozen,
                    is_in_place,
                    &lost,
                ));
            }
        }
        self.query_ctx.release();

        self.side_effects.set(Progress::Started);
        let retention_ns = database.retention_of(old_source);
        let catalog = self.cluster.catalog_service();
        let (id, shortening) = catalog
            .replace_view(old, retention_ns, source, definition)
            .await?;
        materialize(self.cluster, &database.name, |_, view| view.id == id).await;

        let mut message = format!("replaced materialized view {name}");
        let cutoff = self
            .cluster
            .metadata()
            .hidden_before(database.id, source.id);
        if !is_in_place && cutoff.0 > i64::MIN {
            message += &format!(
                "; it starts at {}, because the table's older rows have expired",
                cutoff.to_rfc3339()
            );
        }
        let catalog = self.cluster.catalog();
        if let Some((_, view)) = catalog.table(id).and_then(|(_, states)| states.as_view()) {
            let aggregates = view.definition.aggregates();
            let added = aggregates.filter(|(_, aggregate)| !old.can_answer(aggregate));
            let added = added.filter_map(|(name, a)| Some((&**name, view.complete_since(a)?)));
            let (names, times): (Vec<&str>, Vec<i64>) = added.unzip();
            if let Some(since) = times.into_iter().max() {
                message += &format!(
                    "; rows that begin before {} have NULL in {}, because the table's older rows \
                     have expired",
                    Timestamp(since).to_rfc3339(),
                    names.join(", ")
                );
            }
        }
        Ok(with_undo_hint(message, shortening))
    }

    pub(super) async fn drop_view(
        &self,
        name: TableName,
        if_exists: bool,
        removal: Removal,
    ) -> Result<CommandOutcome> {
        // Another node may just have created the view, or dropped and re-created it.
        self.ensure_fresh_catalog().await?;
        let database = name.database.as_deref().unwrap_or(self.database);
        let name = name.table;
        let catalog = &self.query_ctx.catalog;
        Error::ensure_not_plain_view(catalog, database, &name, "use DROP VIEW")?;
        let found = catalog
            .database(database)
            .and_then(|d| Some((d, d.view(&name)?)));
        let Some((database, (source, view))) = found else {
            let message = format!("materialized view {name} does not exist");
            return if if_exists {
                Ok(CommandOutcome::Message(message))
            } else {
                Err(Error::sql(format!(
                    "{message}: see system.materialized_views"
                )))
            };
        };

        // A view that cannot be read must still be removable.
        let history = match self.frozen_period(database, source, view).await {
            Ok(frozen) => frozen.map(|frozen| format!("had {frozen}")),
            Err(error) => Some(format!(
                "could not be read ({error}), and may have had frozen buckets"
            )),
        };
        self.query_ctx.release();

        self.side_effects.set(Progress::Started);
        let dropped = self
            .cluster
            .catalog_service()
            .drop_view(view.id, removal)
            .await?;
        let message = with_undo_hint(format!("dropped materialized view {name}"), dropped);
        let Some(history) = history else {
            return Ok(CommandOutcome::Message(message));
        };
        let notice = format!(
            "the view {history}, whose rows have expired in table {}, so a new view will not have \
             them; to change a view and keep them, use CREATE OR REPLACE MATERIALIZED VIEW",
            source.name
        );
        Ok(CommandOutcome::MessageWithNotice(
            message,
            with_undo_hint(notice, dropped),
        ))
    }

    /// Fails while a shortened retention of `view` can be undone. It hides frozen buckets from
    /// [`frozen_period`](Self::frozen_period), and `UNDROP` must find their states.
    fn ensure_no_hidden_buckets(&self, view: &MaterializedView) -> Result<()> {
        let mut dropped = self.query_ctx.catalog.dropped.values();
        match dropped.find(|change| change.kind.is_retention() && change.table == Some(view.id)) {
            None => Ok(()),
            Some(change) => Err(Error::sql(format!(
                "cannot replace materialized view {} like this while its shortened retention may \
                 hide frozen buckets, which would lose states; first run UNDROP {id} or PURGE \
                 DROPPED {id}",
                view.definition.name,
                id = change.id
            ))),
        }
    }

    /// Returns the period for which only `view` still has data, if there is one.
    pub(super) async fn frozen_period(
        &self,
        database: &Arc<DatabaseSchema>,
        source: &Arc<TableSchema>,
        view: &MaterializedView,
    ) -> Result<Option<FrozenPeriod>> {
        let cutoff = self
            .cluster
            .metadata()
            .hidden_before(database.id, source.id)
            .0;
        if cutoff == i64::MIN {
            return Ok(None);
        }
        let first_live = bucket_start(cutoff, view.definition.width_ns);
        let first_live = lit(ScalarValue::TimestampNanosecond(Some(first_live), None));

        let kind = ScanKind::Buckets(BucketScope::History);
        let states = ShardedTable::new(database.clone(), view.state_table(source), kind);
        let mut bounds = Vec::new();
        for function in ["min", "max"] {
            let is_frozen = ident(TIME_COLUMN).lt(first_live.clone());
            let call = aggregate_call(function, vec![ident(TIME_COLUMN)])?;
            match self.aggregate_rows(states.clone(), is_frozen, call).await? {
                ScalarValue::TimestampNanosecond(Some(time), _) => bounds.push(time),
                _ => return Ok(None),
            }
        }
        Ok(Some(FrozenPeriod {
            first: bounds[0],
            last: bounds[1],
        }))
    }
}

/// Returns the refusal of a replacement that would discard the frozen states of the `lost` columns.
fn discarded_states_error(
    source: &TableSchema,
    view: &MaterializedView,
    frozen: FrozenPeriod,
    is_in_place: bool,
    lost: &str,
) -> Error {
    let ViewDefinition {
        name,
        interval,
        zone,
        ..
    } = &view.definition;
    let remedy = if is_in_place {
        "keep those columns".to_owned()
    } else {
        let zone = zone
            .as_ref()
            .map(|zone| format!(" in {zone}"))
            .unwrap_or_default();
        format!(
            "keep the table {} and the buckets of {interval}{zone}",
            source.name
        )
    };
    let lost = if lost.is_empty() { "all columns" } else { lost };
    Error::sql(format!(
        "cannot replace materialized view {name}: its {frozen} cannot be computed again, and would \
         lose {lost}; {remedy}, or create a second view with another name"
    ))
}
