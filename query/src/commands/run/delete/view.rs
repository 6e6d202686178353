//! `DELETE FROM view`: removes frozen buckets from the state table of a materialized view.
//!
//! The condition selects rows of the view as in a `SELECT`, so a time stands for the whole bucket
//! that starts at it. Buckets that are not frozen always equal the rows of the table, and stay.

use std::sync::Arc;

use arrow_util::calendar::Calendar;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DataFusionError, ScalarValue, TableReference};
use datafusion::datasource::provider_as_source;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder, ident, lit};
use model::TableSchema;
use model::schema::TIME_COLUMN;
use model::view::{MaterializedView, ViewOutput};
use sql::walk::WalkTree;
use storage::Condition;
use storage::scan::BucketScope;

use super::Selection;
use super::matches::Matches;
use crate::Result;
use crate::catalog::materialized_view::provider::{bucket_key, state_provider};
use crate::commands::run::CommandContext;
use crate::error::Error;
use crate::runtime::context::QueryContext;
use crate::scan::pruning::timestamp_ns;

impl CommandContext<'_> {
    /// Returns the number of frozen rows of the view that `selection` matches, and the condition
    /// that selects them in its state table.
    ///
    /// # Errors
    ///
    /// Fails if the condition is not on tags and time, or matches only rows that are not frozen.
    pub(super) async fn match_frozen_buckets(
        &self,
        selection: &Selection<'_>,
    ) -> Result<(u64, Condition)> {
        let (source, view) = selection.table.as_view().expect("the target is a view");
        let session = &selection.session;
        let mut stored = frozen_state(self.query_ctx, selection, source, view)?;

        // Only a refresh freezes the buckets that retention has passed.
        let maintenance = self.cluster.maintenance_service();
        maintenance.flush(Some(source.id)).await?;
        maintenance.compact(Some(view.id)).await?;

        let mut buckets = Selection {
            scan: with_view_times(&stored, view)?,
            ..stored.clone()
        };
        self.resolve_rounded_times(&mut buckets).await?;
        stored.conjuncts.clone_from(&buckets.conjuncts);
        let mut matches = self.choose_form(&stored).await?;
        match matches {
            Matches::Condition(_) => {}
            Matches::Series(..) => {
                self.find(&buckets, &mut matches).await?;
            }
            Matches::Rows(_) => return Err(unsupported_condition(view)),
        }

        let matching = buckets.filtered(&buckets.conjuncts)?;
        let (first, last) = self.time_bounds(session, &matching).await?;
        let (Some(first), Some(last)) = (timestamp_ns(&first), timestamp_ns(&last)) else {
            self.ensure_no_live_match(selection, source).await?;
            return Ok((0, Condition::Or(Vec::new())));
        };
        let rows = LogicalPlanBuilder::from(matching)
            .aggregate(view_keys(source, view), Vec::<Expr>::new())?
            .build()?;
        let rows = self.count_plan(session, rows).await?;

        // The bounds spare the buckets that are not frozen, and those that the view's retention hides.
        let times = Condition::Time(clamp(first)..=clamp(last));
        let condition = Condition::And(vec![times, matches.into_condition()]);
        Ok((rows, to_stored_times(condition, view)?))
    }

    /// Fails if `selection`, which matches no frozen bucket, matches any row of the view.
    async fn ensure_no_live_match(
        &self,
        selection: &Selection<'_>,
        source: &TableSchema,
    ) -> Result<()> {
        let rows = selection.filtered(&selection.conjuncts)?;
        if self.count_plan(&selection.session, rows).await? == 0 {
            return Ok(());
        }
        Err(Error::sql(format!(
            "no matching bucket of materialized view '{}' is frozen, so nothing was deleted: they \
             follow the rows of table '{}'; delete from that table instead",
            selection.table.name, source.name
        )))
    }

    pub(super) async fn count_plan(
        &self,
        session: &SessionState,
        rows: LogicalPlan,
    ) -> Result<u64> {
        let count = self.aggregate(session, rows, "count", lit(1_i64));
        match count.await? {
            ScalarValue::Int64(Some(count)) => Ok(count.unsigned_abs()),
            other => Err(DataFusionError::Internal(format!("invalid count {other}")).into()),
        }
    }
}

/// Returns `selection` as one of the frozen rows of the state table, whose columns have the names of
/// the source table's.
pub(super) fn frozen_state<'a>(
    query_ctx: &QueryContext,
    selection: &Selection<'a>,
    source: &Arc<TableSchema>,
    view: &MaterializedView,
) -> Result<Selection<'a>> {
    let mut conjuncts = Vec::new();
    let mut has_aggregate = false;
    for conjunct in &selection.conjuncts {
        let renamed = conjunct.clone().transform_up_dyn(|part| {
            let Expr::Column(column) = &part else {
                return Ok(Transformed::no(part));
            };
            let output = view
                .definition
                .columns
                .iter()
                .find(|(name, _)| **name == *column.name);
            let key = output.and_then(|(_, output)| key_column(source, output));
            has_aggregate |= key.is_none();
            Ok(Transformed::yes(key.unwrap_or(part)))
        })?;
        conjuncts.push(renamed.data);
    }
    if has_aggregate {
        return Err(unsupported_condition(view));
    }

    let (database, _) = query_ctx
        .catalog
        .table(view.id)
        .expect("the view is in the catalog");
    let states = state_provider(database, source, view, BucketScope::Frozen);
    let name = TableReference::bare(view.definition.name.clone());
    Ok(Selection {
        scan: LogicalPlanBuilder::scan(name, provider_as_source(states), None)?.build()?,
        conjuncts,
        ..selection.clone()
    })
}

/// Returns the tags of `stored`, and as the time the start of each row's bucket of the view.
fn with_view_times(stored: &Selection<'_>, view: &MaterializedView) -> Result<LogicalPlan> {
    const START: &str = "alluvium.bucket_start\t";
    let tags = stored.table.tags();
    let tags = || tags.iter().map(|tag| ident(&*tag.name));
    let name = TableReference::bare(view.definition.name.clone());
    Ok(LogicalPlanBuilder::from(stored.scan.clone())
        .project(tags().chain([bucket_key(&view.definition)?.alias(START)]))?
        .project(tags().chain([ident(START).alias_qualified(Some(name), TIME_COLUMN)]))?
        .build()?)
}

/// Returns the column of the state table for a key of the view, or `None` for an aggregate.
fn key_column(source: &TableSchema, output: &ViewOutput) -> Option<Expr> {
    match output {
        ViewOutput::Bucket => Some(ident(TIME_COLUMN)),
        ViewOutput::Tag(id) => source.column_by_id(*id).map(|tag| ident(&*tag.name)),
        ViewOutput::Aggregate(_) => None,
    }
}

/// Returns the distinct columns of the state table that identify a row of the view.
fn view_keys(source: &TableSchema, view: &MaterializedView) -> Vec<Expr> {
    let mut keys = vec![ident(TIME_COLUMN)];
    for (_, output) in &view.definition.columns {
        let key = key_column(source, output).filter(|key| !keys.contains(key));
        keys.extend(key);
    }
    keys
}

/// Converts a condition on the times that `view` shows to one on the times of its state table.
pub(super) fn to_stored_times(
    mut condition: Condition,
    view: &MaterializedView,
) -> Result<Condition> {
    let calendar =
        Calendar::of_view(&view.definition).ok_or_else(|| unsupported_condition(view))?;
    widen_to_buckets(&mut condition, &calendar);
    Ok(condition)
}

/// Replaces each range of bucket starts in `condition` by all times of those buckets.
fn widen_to_buckets(condition: &mut Condition, calendar: &Calendar) {
    match condition {
        Condition::And(parts) | Condition::Or(parts) => {
            for part in parts {
                widen_to_buckets(part, calendar);
            }
        }
        Condition::Not(inner) => widen_to_buckets(inner, calendar),
        Condition::Time(starts) => {
            let start_after = |time: i128| calendar.next_start(calendar.start_of(time));
            let first = start_after(i128::from(*starts.start()) - 1);
            let last = start_after(i128::from(*starts.end())) - 1;
            *starts = clamp(first)..=clamp(last);
        }
        _ => {}
    }
}

fn clamp(time: i128) -> i64 {
    time.clamp(i64::MIN.into(), i64::MAX.into()) as i64
}

fn unsupported_condition(view: &MaterializedView) -> Error {
    Error::sql(format!(
        "unsupported condition for materialized view '{}', so nothing was deleted: use only its \
         tags, and comparisons of its time with constants",
        view.definition.name
    ))
}
