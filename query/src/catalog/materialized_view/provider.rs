//! The plan that reads a materialized view, including its frozen buckets.

use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::catalog::TableProvider;
use datafusion::catalog::view::ViewTable;
use datafusion::common::{Result, ScalarValue, TableReference, internal_err};
use datafusion::datasource::provider_as_source;
use datafusion::logical_expr::{
    Expr, LogicalPlan, LogicalPlanBuilder, Projection, cast, lit, when,
};
use model::schema::TIME_COLUMN;
use model::time::DAY;
use model::view::{AggregateKind, MaterializedView, ViewDefinition, ViewOutput};
use model::{DatabaseSchema, TableSchema};
use sql::functions::time_bucket::positive_interval;
use sql::functions::time_series::OnOverlap;
use storage::scan::BucketScope;

use super::calls::ViewCall;
use super::definition::{has_weeks_from_epoch, view_query};
use super::merge::{StateMerge, call, column};
use crate::scan::table_provider::{ScanKind, ShardedTable};

/// Returns the provider for the state of `view`: the start of the bucket as `time`, the tags of
/// `source`, and partial aggregates. A series may have several rows for one bucket.
pub(crate) fn state_provider(
    database: &Arc<DatabaseSchema>,
    source: &Arc<TableSchema>,
    view: &MaterializedView,
    scope: BucketScope,
) -> Arc<dyn TableProvider> {
    let kind = ScanKind::Buckets(scope);
    Arc::new(ShardedTable::new(
        database.clone(),
        view.state_table(source),
        kind,
    ))
}

/// Returns the provider for `view`. DataFusion inlines its plan.
pub(crate) fn view_provider(
    database: &Arc<DatabaseSchema>,
    source: &Arc<TableSchema>,
    view: &MaterializedView,
) -> Result<Arc<dyn TableProvider>> {
    let definition = &view.definition;
    let state_table = view.state_table(source);
    let mut merge = StateMerge::new(source, view, &state_table, OnOverlap::Null);
    // Steps are divided where the value of the key changes, so it must be a function of any time.
    let has_steps = definition
        .aggregates()
        .any(|(_, a)| matches!(a.kind, AggregateKind::Steps(_)));
    let bucket = if has_steps {
        bucket_call(definition)?
    } else {
        bucket_key(definition)?
    };

    let mut keys: Vec<Expr> = vec![bucket.clone()];
    let mut outputs: Vec<Output> = Vec::new();
    for (_, output) in &definition.columns {
        let key = match output {
            ViewOutput::Bucket => bucket.clone(),
            ViewOutput::Tag(id) => match source.column_by_id(*id) {
                Some(tag) => column(&tag.name),
                None => return internal_err!("view {} refers to a missing tag", definition.name),
            },
            ViewOutput::Aggregate(aggregate) => {
                let call = ViewCall::of(aggregate.clone());
                let since = view.complete_since(aggregate);
                let mut result = merge.result(&call)?;
                if aggregate.kind == AggregateKind::Count {
                    // It is computed as a sum, but is divided as an integer.
                    result = cast(result, DataType::Int64);
                }
                outputs.push(Output::Result(Box::new(result), since));
                continue;
            }
        };
        let position = keys.iter().position(|other| *other == key);
        outputs.push(Output::Key(position.unwrap_or(keys.len())));
        keys.extend(position.is_none().then_some(key));
    }

    let name = TableReference::bare(definition.name.clone());
    let states = provider_as_source(state_provider(database, source, view, BucketScope::History));
    let states = LogicalPlanBuilder::scan(name, states, None)?.build()?;
    let groups = merge.group_by(states, keys)?;
    let grouped = groups.schema().columns();
    let key = |position: usize| Expr::Column(grouped[position].clone());
    let mut projection = Vec::new();
    for (output, (name, _)) in outputs.into_iter().zip(&definition.columns) {
        let value = match output {
            Output::Key(position) => key(position),
            Output::Result(result, None) => *result,
            Output::Result(result, since) => {
                let since = lit(ScalarValue::TimestampNanosecond(since, None));
                when(key(0).gt_eq(since), *result).end()?
            }
        };
        projection.push(value.alias(&**name));
    }
    let plan = LogicalPlan::Projection(Projection::try_new(projection, Arc::new(groups))?);
    Ok(Arc::new(ViewTable::new(
        plan,
        Some(view_query(source, definition)),
    )))
}

/// The source of one column of a view.
enum Output {
    /// The group key at this position.
    Key(usize),
    /// An aggregate. It is NULL in the rows that begin before the time, if there is one.
    Result(Box<Expr>, Option<i64>),
}

/// Returns the key that maps stored buckets to those of the view. If they are the same, it is the
/// plain time column, so that a filter on it prunes the scan.
pub(crate) fn bucket_key(definition: &ViewDefinition) -> Result<Expr> {
    let text = ScalarValue::from(&*definition.interval);
    let interval = positive_interval(&text, "time_bucket")?;
    let nanoseconds =
        i128::from(interval.days) * i128::from(DAY) + i128::from(interval.nanoseconds);
    if definition.zone.is_none() && nanoseconds == i128::from(definition.width_ns) {
        return Ok(column(TIME_COLUMN));
    }
    bucket_call(definition)
}

fn bucket_call(definition: &ViewDefinition) -> Result<Expr> {
    let mut arguments = vec![lit(&*definition.interval), column(TIME_COLUMN)];
    arguments.extend(definition.zone.as_deref().map(lit));
    if has_weeks_from_epoch(definition) {
        arguments.push(lit(ScalarValue::TimestampNanosecond(Some(0), None)));
    }
    call("time_bucket", arguments)
}
