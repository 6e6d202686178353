//! Restricts a scan to the keys that the other input of a join has, as for
//! `device_id IN (SELECT …)`, `EXISTS` or a join with a table of sites.
//!
//! If that input is small, it is evaluated first and replaced by its rows. It thus runs only once,
//! and may be nondeterministic. The scan then gets the tag values and the time range of those rows as
//! filters, which prune shards, files and pages. The join itself stays.

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Column, DFSchemaRef, JoinType, NullEquality, Result, ScalarValue};
use datafusion::logical_expr::{EmptyRelation, Expr, Join, LogicalPlan, TableScan, Values, lit};
use model::ColumnKind;
use model::schema::TIME_COLUMN;

use crate::planning::plan_paths::{PlanPath, drops_unmatched_rows, sharded_table};
use crate::scan::pruning::{self, ScanBounds};
use crate::scan::table_provider::ScanKind;

/// Maximum number of rows, of values and of bytes of an input that is replaced. Each value becomes
/// a literal, whose planning is wasted if the keys turn out to prune nothing.
const MAX_ROWS: usize = 1_000;
const MAX_VALUES: usize = 10_000;
const MAX_BYTES: usize = 8 << 20;

/// An input of a join whose keys can restrict scans in the other input.
pub(super) struct KeySource {
    pub path: PlanPath,
    pub plan: Arc<LogicalPlan>,
    targets: Vec<Target>,
}

/// A column of a scan whose rows matter only if it equals a column of the [`KeySource`].
struct Target {
    path: PlanPath,
    column: String,
    source_column: usize,
}

/// Returns the key sources of an optimized plan: inner joins first, and of each join the input that
/// is more likely to be small.
pub(super) fn find_key_sources(plan: &LogicalPlan) -> Vec<KeySource> {
    if matches!(
        plan,
        LogicalPlan::RecursiveQuery(_) | LogicalPlan::Explain(_)
    ) {
        return Vec::new();
    }

    let mut sources = Vec::new();
    for (index, input) in plan.inputs().into_iter().enumerate() {
        for source in find_key_sources(input) {
            let targets = source.targets.into_iter();
            sources.push(KeySource {
                path: source.path.below_input(index),
                plan: source.plan,
                targets: targets.map(|target| target.below_input(index)).collect(),
            });
        }
    }

    if let LogicalPlan::Join(join) = plan {
        let is_left_smaller = is_reduced(&join.left) && !is_reduced(&join.right);
        let sides = if is_left_smaller { [0, 1] } else { [1, 0] };
        sources.extend(
            sides
                .into_iter()
                .filter_map(|side| KeySource::of_input(join, side)),
        );
    }
    sources
}

impl KeySource {
    fn of_input(join: &Join, side: usize) -> Option<KeySource> {
        let inputs = [&join.left, &join.right];
        let source = inputs[side];
        let other = 1 - side;
        let has_plain_types = source.schema().fields().iter().all(|field| {
            let data_type = field.data_type();
            data_type.is_primitive() || data_type.is_string() || *data_type == DataType::Boolean
        });
        if !drops_unmatched_rows(join, other)
            || join.null_equality != NullEquality::NullEqualsNothing
            || !has_plain_types
        {
            return None;
        }

        let mut targets = Vec::new();
        for (left, right) in &join.on {
            let keys = [left, right];
            if let Some(source_column) = column_index(source, keys[side])
                && let Some(column) = column_index(inputs[other], keys[other])
            {
                let found = find_targets(inputs[other], column, source_column).into_iter();
                targets.extend(found.map(|target| target.below_input(other)));
            }
        }

        // A join of two tables by time has about as many rows on either side.
        let is_by_time = targets.iter().any(|target| target.column == TIME_COLUMN);
        (!targets.is_empty() && (is_reduced(source) || !is_by_time)).then(|| KeySource {
            path: PlanPath::default().below_input(side),
            plan: source.clone(),
            targets,
        })
    }

    /// Returns an empty collection for the source's rows.
    pub(super) fn new_rows(&self) -> SourceRows {
        let columns = self.plan.schema().fields().len();
        SourceRows {
            schema: self.plan.schema().clone(),
            max_rows: MAX_ROWS.min(MAX_VALUES / columns.max(1)),
            rows: Vec::new(),
            bytes: 0,
        }
    }

    /// Replaces the source in `plan` with all its `rows`, and restricts the scans to their keys.
    pub(super) fn inline(&self, mut plan: LogicalPlan, rows: SourceRows) -> Result<LogicalPlan> {
        for target in &self.targets {
            let keys = rows.rows.iter().map(|row| &row[target.source_column]);
            if let Some(filter) = key_filter(&target.column, keys) {
                plan = target
                    .path
                    .edit_scan(plan, &|scan| scan.filters.push(filter.clone()))?;
            }
        }
        let mut values = rows.into_plan();
        self.path
            .edit(plan, &mut |_| Ok(std::mem::take(&mut values)))
    }
}

impl Target {
    fn below_input(self, index: usize) -> Target {
        Target {
            path: self.path.below_input(index),
            ..self
        }
    }
}

/// The rows of a [`KeySource`].
pub(crate) struct SourceRows {
    schema: DFSchemaRef,
    pub max_rows: usize,
    rows: Vec<Vec<ScalarValue>>,
    bytes: usize,
}

impl SourceRows {
    /// Appends the rows of `batch`. Returns false if the source cannot be replaced.
    pub(super) fn append(&mut self, batch: &RecordBatch) -> Result<bool> {
        let mut columns = batch.columns().iter().zip(self.schema.fields());
        let fits_schema = columns.all(|(values, field)| {
            values.data_type() == field.data_type()
                && (field.is_nullable() || values.null_count() == 0)
        });
        if !fits_schema || self.rows.len() + batch.num_rows() > self.max_rows {
            return Ok(false);
        }

        for row in 0..batch.num_rows() {
            let values: Vec<ScalarValue> = batch
                .columns()
                .iter()
                .map(|values| ScalarValue::try_from_array(values, row))
                .collect::<Result<_>>()?;
            self.bytes += values.iter().map(ScalarValue::size).sum::<usize>();
            if self.bytes > MAX_BYTES {
                return Ok(false);
            }
            self.rows.push(values);
        }
        Ok(true)
    }

    fn into_plan(self) -> LogicalPlan {
        let schema = self.schema;
        if self.rows.is_empty() {
            return LogicalPlan::EmptyRelation(EmptyRelation {
                produce_one_row: false,
                schema,
            });
        }
        let literals = |row: Vec<ScalarValue>| row.into_iter().map(lit).collect();
        let values = self.rows.into_iter().map(literals).collect();
        LogicalPlan::Values(Values { schema, values })
    }
}

/// Returns a filter that passes the rows whose `column` has one of `keys`, or `None` if these have
/// an unexpected type.
fn key_filter<'a>(column: &str, keys: impl Iterator<Item = &'a ScalarValue>) -> Option<Expr> {
    let keys = keys.filter(|key| !key.is_null());
    let value = Expr::Column(Column::new_unqualified(column));
    let filter = if column == TIME_COLUMN {
        let time = |key: &ScalarValue| i64::try_from(pruning::timestamp_ns(key)?).ok();
        let times: BTreeSet<i64> = keys.map(time).collect::<Option<_>>()?;
        let literal = |time: &i64| lit(ScalarValue::TimestampNanosecond(Some(*time), None));
        let ends = times.first().zip(times.last());
        ends.map(|(first, last)| value.between(literal(first), literal(last)))
    } else {
        let tags: BTreeSet<String> = keys.map(pruning::as_string).collect::<Option<_>>()?;
        (!tags.is_empty()).then(|| value.in_list(tags.into_iter().map(lit).collect(), false))
    };
    Some(filter.unwrap_or(lit(false)))
}

/// Returns the output column of `plan` that `expr` is, ignoring casts between string types.
fn column_index(plan: &LogicalPlan, expr: &Expr) -> Option<usize> {
    match expr {
        Expr::Column(column) => plan.schema().maybe_index_of_column(column),
        Expr::Alias(alias) => column_index(plan, &alias.expr),
        Expr::Cast(cast) if cast.field.data_type().is_string() => column_index(plan, &cast.expr)
            .filter(|index| plan.schema().field(*index).data_type().is_string()),
        _ => None,
    }
}

/// Returns the scans that can apply a filter on output column `index` of `plan`.
fn find_targets(plan: &LogicalPlan, index: usize, source_column: usize) -> Vec<Target> {
    let in_input = |input: usize, index: Option<usize>| -> Vec<Target> {
        index
            .map(|index| find_targets(plan.inputs()[input], index, source_column))
            .into_iter()
            .flatten()
            .map(|target| target.below_input(input))
            .collect()
    };

    match plan {
        LogicalPlan::TableScan(scan) => {
            let column = scan.projected_schema.field(index).name();
            Vec::from_iter(benefits_from_keys(scan, column).then(|| Target {
                path: PlanPath::default(),
                column: column.clone(),
                source_column,
            }))
        }
        LogicalPlan::SubqueryAlias(_) | LogicalPlan::Filter(_) => in_input(0, Some(index)),
        LogicalPlan::Sort(sort) if sort.fetch.is_none() => in_input(0, Some(index)),
        LogicalPlan::Union(union) => (0..union.inputs.len())
            .flat_map(|input| in_input(input, Some(index)))
            .collect(),
        LogicalPlan::Projection(projection) => {
            in_input(0, column_index(&projection.input, &projection.expr[index]))
        }
        LogicalPlan::Aggregate(aggregate) => {
            let keys = &aggregate.group_expr;
            let is_plain =
                aggregate.schema.fields().len() == keys.len() + aggregate.aggr_expr.len();
            let key = keys.get(index).filter(|_| is_plain);
            in_input(0, key.and_then(|key| column_index(&aggregate.input, key)))
        }
        LogicalPlan::Window(window) => {
            let is_key = |key: &Expr| column_index(&window.input, key) == Some(index);
            let is_partition_key = window.window_expr.iter().all(|call| {
                matches!(call.clone().unalias(), Expr::WindowFunction(call) if call.params.partition_by.iter().any(is_key))
            });
            in_input(0, is_partition_key.then_some(index))
        }
        LogicalPlan::Join(join) => {
            let right_index = index.checked_sub(join.left.schema().fields().len());
            match (join.join_type, right_index) {
                (JoinType::Inner | JoinType::Left | JoinType::LeftSemi, None) => {
                    in_input(0, Some(index))
                }
                (JoinType::Inner | JoinType::Right, Some(_)) => in_input(1, right_index),
                _ => Vec::new(),
            }
        }
        _ => Vec::new(),
    }
}

/// Returns whether a filter on `column` can spare `scan` the reading of history.
fn benefits_from_keys(scan: &TableScan, column: &str) -> bool {
    let Some(provider) = sharded_table(scan) else {
        return false;
    };
    let (database, table, kind) = provider.parts();
    if table.is_attribute_table {
        return false;
    }
    if column == TIME_COLUMN {
        return kind == ScanKind::All;
    }

    let is_tag = table
        .column(column)
        .is_some_and(|c| matches!(c.kind, ColumnKind::Tag { .. }));
    let tags = ScanBounds::from_filters(&scan.filters, table).tags();
    let has_devices = table
        .column(&database.routing_tag)
        .is_some_and(|device| tags.iter().any(|tag| tag.column == device.id));
    is_tag && !has_devices && provider.may_read_history()
}

/// Returns whether `plan` probably has far fewer rows than a table's history.
fn is_reduced(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Aggregate(_) | LogicalPlan::Limit(_) => true,
        LogicalPlan::TableScan(scan) => {
            sharded_table(scan).is_none_or(|provider| provider.parts().2 != ScanKind::All)
        }
        _ => plan.inputs().into_iter().all(is_reduced),
    }
}
