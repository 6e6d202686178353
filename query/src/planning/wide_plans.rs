//! Optimizes a plan that returns many fields of one table with only a few of them.
//!
//! DataFusion finds a column by searching the schema, in each of about a hundred passes. That takes
//! quadratic time for `SELECT *`. But no rule distinguishes the fields that a plan only passes from its
//! scan to its result, as columns or as `last(field, …) AS field`. Of each span of such fields that are
//! adjacent in every node, only the first is therefore optimized. The others are then inserted after it.
//!
//! ```text
//! Filter: f2 > 0                             Filter: f2 > 0
//!   TableScan: time, f0, f1, … f999    =>      TableScan: time, f0, f2, f3
//! ```

use std::collections::{HashMap, HashSet};
use std::mem::take;
use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::datatypes::{Field, FieldRef, Fields};
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Column, DFSchema, Result};
use datafusion::logical_expr::{Expr, LogicalPlan};
use model::TableSchema;
use sql::expr_util::unaliased;
use sql::walk::{WalkPlan, WalkTree};

use super::plan_paths::only_scan;
use crate::catalog::materialized_view::patterns::has_column_per_expression;

/// Minimum number of columns in the result of a plan that is narrowed.
const MIN_COLUMNS: usize = 64;

/// Returns `optimize(plan)`. If the plan is wide, it tries `optimize` on a narrow copy first.
pub(crate) fn optimize_narrowed(
    plan: &LogicalPlan,
    optimize: &mut dyn FnMut(&LogicalPlan) -> Result<LogicalPlan>,
) -> Result<LogicalPlan> {
    if let Some(spans) = FieldSpans::find(plan)? {
        let optimized = optimize(&spans.narrow(plan.clone())?)?;
        if spans.can_widen(&optimized)? {
            return spans.widen(optimized);
        }
    }
    optimize(plan)
}

/// The spans of two or more fields that a plan only passes on.
struct FieldSpans {
    table: Arc<TableSchema>,
    /// All columns of the table.
    columns: Fields,
    /// The positions of each span in `columns`, by the name of its first field.
    spans: HashMap<String, Range<usize>>,
}

/// Returns the positions of the table's columns that take the place of the named column, or `None` if
/// that stays as it is.
type Replacement<'a> = dyn Fn(&str) -> Option<Range<usize>> + 'a;

impl FieldSpans {
    /// Returns the spans of an unoptimized plan, if it is wide and has any.
    fn find(plan: &LogicalPlan) -> Result<Option<FieldSpans>> {
        let query = match plan {
            LogicalPlan::Explain(explain) => &*explain.plan,
            LogicalPlan::Analyze(analyze) => &*analyze.input,
            query => query,
        };
        if query.schema().fields().len() < MIN_COLUMNS {
            return Ok(None);
        }
        let scan = only_scan(query).filter(|(scan, _)| scan.projection.is_none());
        let Some(((scan, provider), used)) = scan.zip(used_names(query)?) else {
            return Ok(None);
        };

        let table = provider.parts().1.clone();
        let columns = scan.projected_schema.fields().clone();
        let is_passed = |column: &FieldRef| {
            let is_field = table.column(column.name()).is_some_and(|c| !c.is_tag());
            is_field && !used.contains(column.name())
        };
        let mut starts: Vec<usize> = Vec::new();
        let separated = separated_columns(query, &columns)?;
        for (position, column) in columns.iter().enumerate() {
            let continues = position > 0
                && !separated.contains(&position)
                && is_passed(&columns[position - 1])
                && is_passed(column);
            starts.extend((!continues).then_some(position));
        }
        starts.push(columns.len());

        let spans = starts.windows(2).map(|ends| ends[0]..ends[1]);
        let spans = spans.filter(|span| span.len() > 1);
        let spans = spans.map(|span| (columns[span.start].name().clone(), span));
        let spans: HashMap<String, Range<usize>> = spans.collect();
        Ok((!spans.is_empty()).then_some(FieldSpans {
            table,
            columns,
            spans,
        }))
    }

    /// Removes all fields of each span but the first.
    fn narrow(&self, plan: LogicalPlan) -> Result<LogicalPlan> {
        let omitted = self.spans.values().flat_map(|span| span.clone().skip(1));
        let omitted: HashSet<&str> = omitted.map(|at| self.columns[at].name().as_str()).collect();
        self.replace_columns(plan, &|name| omitted.contains(name).then_some(0..0))
    }

    /// Returns whether an optimized plan still only passes on the first field of each span. It may
    /// read a materialized view instead, for example.
    fn can_widen(&self, plan: &LogicalPlan) -> Result<bool> {
        let reads_other_table = plan.exists_dyn(|node| {
            let is_same = || only_scan(node).is_some_and(|(_, t)| t.table().id == self.table.id);
            Ok(matches!(node, LogicalPlan::TableScan(_)) && !is_same())
        })?;
        let is_passed = |used: HashSet<String>| !used.iter().any(|n| self.spans.contains_key(n));
        Ok(!reads_other_table && used_names(plan)?.is_some_and(is_passed))
    }

    /// Restores the fields that [`narrow`](Self::narrow) has removed.
    fn widen(&self, plan: LogicalPlan) -> Result<LogicalPlan> {
        self.replace_columns(plan, &|name| self.spans.get(name).cloned())
    }

    /// Applies `replacement` to all nodes, without looking up any column. The nodes lose their
    /// functional dependencies, which the analyzer derives again.
    fn replace_columns(
        &self,
        plan: LogicalPlan,
        replacement: &Replacement<'_>,
    ) -> Result<LogicalPlan> {
        let plan = plan.transform_up_dyn(|mut node| {
            let schema = match &mut node {
                LogicalPlan::TableScan(scan) => {
                    let all = || Vec::from_iter(0..self.columns.len());
                    let replace = |at: usize| {
                        replacement(self.columns[at].name().as_str()).unwrap_or(at..at + 1)
                    };
                    let positions = scan.projection.take().unwrap_or_else(all);
                    scan.projection = Some(positions.into_iter().flat_map(replace).collect());
                    &mut scan.projected_schema
                }
                LogicalPlan::Projection(projection) => {
                    let fields = projection.schema.fields();
                    self.replace_exprs(&mut projection.expr, fields, replacement)?;
                    &mut projection.schema
                }
                LogicalPlan::Aggregate(aggregate) => {
                    let fields = &aggregate.schema.fields()[aggregate.group_expr.len()..];
                    self.replace_exprs(&mut aggregate.aggr_expr, fields, replacement)?;
                    &mut aggregate.schema
                }
                LogicalPlan::SubqueryAlias(alias) => &mut alias.schema,
                LogicalPlan::Window(window) => &mut window.schema,
                LogicalPlan::EmptyRelation(empty) => &mut empty.schema,
                _ => return Ok(Transformed::no(node)),
            };
            *schema = Arc::new(self.replace_fields(schema, replacement)?);
            Ok(Transformed::yes(node))
        })?;
        Ok(plan.data)
    }

    /// Applies `replacement` to the `exprs` that compute `fields`.
    fn replace_exprs(
        &self,
        exprs: &mut Vec<Expr>,
        fields: &[FieldRef],
        replacement: &Replacement<'_>,
    ) -> Result<()> {
        for (expr, field) in take(exprs).into_iter().zip(fields) {
            let Some(span) = replacement(field.name().as_str()) else {
                exprs.push(expr);
                continue;
            };
            for column in &self.columns[span] {
                exprs.push(renamed(&expr, field.name(), column.name())?);
            }
        }
        Ok(())
    }

    fn replace_fields(&self, schema: &DFSchema, replacement: &Replacement<'_>) -> Result<DFSchema> {
        let mut fields = Vec::new();
        for (table, field) in schema.iter() {
            let Some(span) = replacement(field.name().as_str()) else {
                fields.push((table.cloned(), field.clone()));
                continue;
            };
            fields.extend(self.columns[span].iter().map(|column| {
                let copy = Field::clone(field).with_name(column.name());
                let copy = copy.with_data_type(column.data_type().clone());
                (table.cloned(), Arc::new(copy))
            }));
        }
        DFSchema::new_with_metadata(fields, schema.metadata().clone())
    }
}

/// Returns the expressions with which `node` can pass on columns, and their fields.
fn passing_exprs(node: &LogicalPlan) -> (&[Expr], &[FieldRef]) {
    let exprs: &[Expr] = match node {
        LogicalPlan::Projection(projection) => &projection.expr,
        LogicalPlan::Aggregate(aggregate) => &aggregate.aggr_expr,
        _ => &[],
    };
    let fields = node.schema().fields();
    (exprs, &fields[fields.len() - exprs.len()..])
}

/// Returns whether `expr` passes on the column `name`, in the same way for any type.
fn passes_on(expr: &Expr, name: &str) -> bool {
    let value = match unaliased(expr) {
        Expr::AggregateFunction(call) if call.func.name() == "last" && !call.params.distinct => {
            call.params.args.first()
        }
        value => Some(value),
    };
    let column = value.and_then(Expr::try_as_col);
    column.is_some_and(|column| column.name == name)
}

/// Returns the names of the columns that `plan` computes or uses, apart from passing them on. Returns
/// `None` if it has a subquery, or a node that may depend on all columns.
fn used_names(plan: &LogicalPlan) -> Result<Option<HashSet<String>>> {
    let mut names = HashSet::new();
    let search = plan.apply_dyn(|node| {
        let fields = node.schema().fields();
        let (exprs, computed): (Vec<Expr>, &[FieldRef]) = match node {
            LogicalPlan::Projection(_) => (Vec::new(), &[]),
            LogicalPlan::Aggregate(aggregate) if has_column_per_expression(aggregate) => {
                let keys = &aggregate.group_expr;
                (keys.clone(), &fields[..keys.len()])
            }
            LogicalPlan::Window(window) => {
                let first = window.input.schema().fields().len();
                (node.expressions(), &fields[first..])
            }
            LogicalPlan::Analyze(_)
            | LogicalPlan::EmptyRelation(_)
            | LogicalPlan::Explain(_)
            | LogicalPlan::Filter(_)
            | LogicalPlan::Limit(_)
            | LogicalPlan::Sort(_)
            | LogicalPlan::SubqueryAlias(_)
            | LogicalPlan::TableScan(_) => (node.expressions(), &[]),
            _ => return Ok(TreeNodeRecursion::Stop),
        };
        names.extend(computed.iter().map(|field| field.name().clone()));
        let columns = exprs.iter().flat_map(Expr::column_refs);
        names.extend(columns.map(|column| column.name.clone()));

        let (exprs, fields) = passing_exprs(node);
        for (expr, field) in exprs.iter().zip(fields) {
            let is_passed = passes_on(expr, field.name());
            names.extend((!is_passed).then(|| field.name().clone()));
            // The column that is passed on is the first one in its expression.
            let mut skips = is_passed;
            expr.apply_dyn(|part| {
                if let Expr::Column(column) = part
                    && !take(&mut skips)
                {
                    names.insert(column.name.clone());
                }
                Ok(TreeNodeRecursion::Continue)
            })?;
        }
        node.apply_subqueries_dyn(|_| Ok(TreeNodeRecursion::Stop))
    })?;
    Ok((search != TreeNodeRecursion::Stop).then_some(names))
}

/// Returns the positions of those `columns` of the table that some node of `plan` does not output like
/// their predecessor and directly after it.
fn separated_columns(plan: &LogicalPlan, columns: &Fields) -> Result<HashSet<usize>> {
    let names = columns.iter().map(|column| column.name().as_str());
    let positions: HashMap<&str, usize> = names.zip(0..columns.len()).collect();

    let mut separated = HashSet::new();
    plan.apply_dyn(|node| {
        let (exprs, fields) = passing_exprs(node);
        let position_of = |index: usize| positions.get(fields.get(index)?.name().as_str()).copied();
        for (index, (expr, field)) in exprs.iter().zip(fields).enumerate() {
            let Some(position) = position_of(index) else {
                continue;
            };
            let before = index.checked_sub(1).and_then(position_of);
            if before.is_none_or(|before| before + 1 != position) {
                separated.insert(position);
            }
            let is_followed = position_of(index + 1) == Some(position + 1) && {
                let next = fields[index + 1].name();
                renamed(expr, field.name(), next)? == renamed(&exprs[index + 1], next, next)?
            };
            if !is_followed {
                separated.insert(position + 1);
            }
        }
        Ok(TreeNodeRecursion::Continue)
    })?;
    Ok(separated)
}

/// Returns `expr` with the column and the alias `from` renamed. The column loses its table, which
/// makes the physical planner's search for it faster.
fn renamed(expr: &Expr, from: &str, to: &str) -> Result<Expr> {
    let expr = expr.clone().transform_up_dyn(|mut part| {
        match &mut part {
            Expr::Column(column) if column.name == from => *column = Column::new_unqualified(to),
            Expr::Alias(alias) if alias.name == from => to.clone_into(&mut alias.name),
            _ => return Ok(Transformed::no(part)),
        }
        Ok(Transformed::yes(part))
    })?;
    Ok(expr.data)
}
