//! Two columns of one name in a subquery that depends on the rows around it: `EXISTS (SELECT 1 FROM car c JOIN tv t ON … WHERE t.room = p.room
//! AND c.room = p.room + 6)`.
//!
//! DataFusion makes a join of it. What is compared with the rows around goes up there, where the subquery is one table and either column is its
//! `room` (datafusion-optimizer 55.2, `PullUpCorrelatedExpr`). So before that they get names of their own. In a subquery within the one that
//! becomes a table they cannot: there such a statement is refused. Nor does DataFusion bring a column up through one that has a name.
//!
//! An aggregate above it gets a group for each value of what goes up, so that each row around finds its own. DataFusion sends up the column
//! also where something made of it is compared: of `WHERE t.time::date = p.time::date` each instant of the day would answer. So what is
//! compared by `=` gets a name as a whole, and other comparisons below an aggregate are refused.
//!
//! What goes up passes a window function, too, which would then see the rows for all rows around it: that is refused, unless its
//! PARTITION BY keeps them apart.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::common::{Column, DFSchema, JoinType, Result, plan_err};
use datafusion::logical_expr::expr::{Cast, Exists, InSubquery};
use datafusion::logical_expr::utils::{conjunction, split_conjunction, split_conjunction_owned};
use datafusion::logical_expr::{
    Aggregate, BinaryExpr, Expr, ExprSchemable, Filter, LogicalPlan, Operator, Projection, Subquery, Window, lit,
};
use datafusion::optimizer::OptimizerConfig;

use crate::corrections::orders::opaque;
use crate::corrections::plans::Rule;
use crate::corrections::subqueries::row_of_nothing::{self, Use};

/// What such a column is called, with a number; names that are written have no control character.
const OWN: &str = "\u{1}own";

/// For the rule that makes joins of `EXISTS` and `IN`.
pub(crate) fn predicates(rule: &Rule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
    let mut has_subqueries = false;
    // The rule goes into subqueries by itself, and would come to them first.
    let within = plan.map_subqueries(|subquery| {
        has_subqueries = true;
        subquery.transform_down(|step| predicates(rule, step, config))
    })?;
    match within.data {
        LogicalPlan::Filter(mut filter) if has_subqueries => {
            let predicate = filter.predicate.transform_down(|mut part| {
                let (Expr::Exists(Exists { subquery, .. }) | Expr::InSubquery(InSubquery { subquery, .. })) = &mut part else {
                    return Ok(Transformed::no(part));
                };
                row_of_nothing::check(&subquery.subquery, Use::Predicate)?;
                // How often a row comes does not matter here, so DISTINCT may have more groups.
                let is_changed = give_own_names(subquery, |aggregate| !aggregate.aggr_expr.is_empty(), config)?;
                Ok(Transformed::new_transformed(part, is_changed))
            })?;
            filter.predicate = predicate.data;
            rule.rewrite(LogicalPlan::Filter(filter), config)
        }
        plan => rule.rewrite(plan, config),
    }
}

/// For the rule that makes joins of subqueries that stand for one value.
pub(crate) fn values(rule: &Rule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
    let plan = plan.map_subqueries(|mut part| {
        let LogicalPlan::Subquery(subquery) = &mut part else { return Ok(Transformed::no(part)) };
        row_of_nothing::check(&subquery.subquery, Use::Values)?;
        let has_several_values = splits_groups(&subquery.subquery, groups_by_more);
        let is_changed = give_own_names(subquery, |_| true, config)?;
        if has_several_values {
            return plan_err!(
                "a subquery that stands for one value has in GROUP BY and DISTINCT only what it compares with the rows around it: leave \
                 out the rest"
            );
        }
        Ok(Transformed::new_transformed(part, is_changed))
    })?;
    rule.rewrite(plan.data, config)
}

/// For the rule that makes joins of `LATERAL`.
pub(crate) fn lateral(rule: &Rule, mut plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
    let LogicalPlan::Join(join) = &mut plan else { return rule.rewrite(plan, config) };
    let shown = join.schema.clone();
    if let Some(subquery) = lateral_of(&mut join.right) {
        row_of_nothing::check(&subquery.subquery, if join.join_type == JoinType::Left { Use::Values } else { Use::Rows })?;
        give_own_names(subquery, |_| true, config)?;
        // What USING compares is kept apart from other conditions, where the rule does not look (datafusion-optimizer 55.2).
        if !subquery.outer_ref_columns.is_empty() {
            let compared = join.on.drain(..).map(|(left, right)| left.eq(right));
            join.filter = conjunction(compared.chain(join.filter.take()));
        }
    }
    // What went up for the join goes no further.
    rule.rewrite(plan, config)?.map_data(|joined| match joined.schema().fields().len() > shown.fields().len() {
        true => Projection::try_new(shown.columns().into_iter().map(Expr::Column).collect(), Arc::new(joined)).map(LogicalPlan::Projection),
        false => Ok(joined),
    })
}

/// The subquery, where the right side of a join is a `LATERAL`.
pub(crate) fn lateral_of(right: &mut Arc<LogicalPlan>) -> Option<&mut Subquery> {
    match Arc::make_mut(right) {
        LogicalPlan::Subquery(subquery) => Some(subquery),
        LogicalPlan::SubqueryAlias(named) => match Arc::make_mut(&mut named.input) {
            LogicalPlan::Subquery(subquery) => Some(subquery),
            _ => None,
        },
        _ => None,
    }
}

/// Whether that was needed, be it for one of the aggregates that `matter`.
fn give_own_names(subquery: &mut Subquery, matter: fn(&Aggregate) -> bool, config: &dyn OptimizerConfig) -> Result<bool> {
    let opened = with_open_tables(subquery.subquery.as_ref().clone())?;
    if !opened.transformed && mixed_up(&opened.data)?.is_none() && !splits_groups(&opened.data, matter) {
        return Ok(false);
    }
    let plan = opened.data.transform_down(|step| match step {
        LogicalPlan::Filter(filter) if filter.predicate.contains_outer() => with_own_names(filter, config).map(Transformed::yes),
        _ if takes_more_columns(&step) => Ok(Transformed::no(step)),
        _ => Ok(Transformed::new(step, false, TreeNodeRecursion::Jump)),
    })?;
    if let Some(name) = mixed_up(&plan.data)? {
        return plan_err!(
            "a subquery that depends on the rows around it has two columns called {name}: compare them with those rows in its own WHERE, \
             not in that of a subquery within"
        );
    }
    if splits_groups(&plan.data, matter) {
        return plan_err!(
            "a subquery with an aggregate, GROUP BY or DISTINCT compares with the rows around it by = alone, and in its own WHERE: for \
             all else join its tables, and group the rows of the join"
        );
    }
    subquery.subquery = Arc::new(plan.data);
    Ok(true)
}

/// Whether a step gets the columns that go up through it: those of all others stay as they are.
fn takes_more_columns(step: &LogicalPlan) -> bool {
    use LogicalPlan::{Aggregate, Distinct, Filter, Limit, Projection, Sort};
    matches!(step, Projection(_) | Aggregate(_) | Filter(_) | Sort(_) | Limit(_) | Distinct(_))
}

/// A subquery with a name becomes a projection that gives its columns that name, where it compares one that it does not show.
fn with_open_tables(step: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    if !takes_more_columns(&step) && !matches!(step, LogicalPlan::SubqueryAlias(_)) {
        return Ok(Transformed::no(step));
    }
    step.map_children(with_open_tables)?.transform_data(|step| {
        let LogicalPlan::SubqueryAlias(table) = &step else { return Ok(Transformed::no(step)) };
        if going_up(&table.input, &mut None)?.iter().all(|column| table.input.schema().has_column(column)) {
            return Ok(Transformed::no(step));
        }
        let columns = table.input.schema().columns().into_iter().zip(table.schema.columns());
        let named = columns.map(|(within, shown)| Expr::Column(within).alias_qualified(shown.relation, shown.name));
        Ok(Transformed::yes(LogicalPlan::Projection(Projection::try_new(named.collect(), table.input.clone())?)))
    })
}

/// The filter, and below it what it compares with the rows around, once more: one side of `=` as a whole, else the columns. Its other terms
/// go below that, so that nothing is computed for rows that they leave out.
fn with_own_names(filter: Filter, config: &dyn OptimizerConfig) -> Result<LogicalPlan> {
    let mut columns: Vec<Expr> = filter.input.schema().columns().into_iter().map(Expr::Column).collect();
    let (around, within): (Vec<Expr>, Vec<Expr>) =
        split_conjunction_owned(filter.predicate).into_iter().partition(|term| term.contains_outer());
    let input = match conjunction(within) {
        Some(within) => Arc::new(LogicalPlan::Filter(Filter::try_new(within, filter.input)?)),
        None => filter.input,
    };
    let mut named = |part: Expr| {
        let name = config.alias_generator().next(OWN);
        columns.push(part.alias(&name));
        Expr::Column(Column::from_name(name))
    };
    let mut terms = Vec::with_capacity(around.len());
    for term in around {
        let sides = equated(&term).map(|(own, other)| (own.clone(), other.clone()));
        terms.push(match sides {
            Some((own, other)) => named(own).eq(other),
            // It is about the rows around alone.
            None if !term.any_column_refs() => named(lit(true)).eq(term),
            None => {
                let renamed = term.transform(|part| match part {
                    Expr::Column(_) => Ok(Transformed::yes(named(part))),
                    _ => Ok(Transformed::no(part)),
                })?;
                renamed.data
            }
        });
    }
    let below = LogicalPlan::Projection(Projection::try_new(columns, input)?);
    let predicate = conjunction(terms).expect("the filter has a term about the rows around");
    Ok(LogicalPlan::Filter(Filter::try_new(predicate, Arc::new(below))?))
}

/// The sides of `own = other`, whichever comes first, where only the other is of the rows around.
pub(crate) fn equated(term: &Expr) -> Option<(&Expr, &Expr)> {
    let Expr::BinaryExpr(BinaryExpr { left, op: Operator::Eq, right }) = term else { return None };
    let are_apart = |own: &Expr, other: &Expr| !own.contains_outer() && !other.any_column_refs();
    let (left, right) = (left.as_ref(), right.as_ref());
    if are_apart(left, right) { Some((left, right)) } else { are_apart(right, left).then_some((right, left)) }
}

/// Whether one of the aggregates that `matter` would have several groups for one row around it, or become no join at all.
fn splits_groups(step: &LogicalPlan, matter: fn(&Aggregate) -> bool) -> bool {
    let is_split = match step {
        // What a LATERAL compares is for its own join.
        LogicalPlan::Subquery(_) => return false,
        LogicalPlan::Aggregate(aggregate) if matter(aggregate) => {
            let terms = comparisons(&aggregate.input);
            terms.into_iter().any(|(term, schema)| !finds_one_value(term, schema) && !groups_by_all_of(aggregate, term))
        }
        _ => false,
    };
    is_split || step.inputs().into_iter().any(|input| splits_groups(input, matter))
}

/// The terms about the rows around, each with the columns that it is over.
pub(crate) fn comparisons(step: &LogicalPlan) -> Vec<(&Expr, &DFSchema)> {
    if matches!(step, LogicalPlan::Subquery(_)) {
        return Vec::new();
    }
    let mut found: Vec<(&Expr, &DFSchema)> = step.inputs().into_iter().flat_map(comparisons).collect();
    if let LogicalPlan::Filter(filter) = step {
        let schema: &DFSchema = filter.input.schema();
        let terms = split_conjunction(&filter.predicate).into_iter().filter(|term| term.contains_outer());
        found.extend(terms.map(|term| (term, schema)));
    }
    found
}

/// Whether a term is true for no more than one value of a column, whatever row is around.
fn finds_one_value(term: &Expr, schema: &DFSchema) -> bool {
    match equated(term) {
        Some((Expr::Column(_), _)) => true,
        Some((Expr::Cast(Cast { expr, field }), _)) => {
            let is_column = matches!(**expr, Expr::Column(_));
            is_column && expr.get_type(schema).is_ok_and(|from| opaque::keeps_apart(&from, field.data_type()))
        }
        _ => false,
    }
}

/// Whether a DISTINCT, or a GROUP BY without functions, has all columns of a term already: they add no groups.
fn groups_by_all_of(aggregate: &Aggregate, term: &Expr) -> bool {
    let is_grouped = |column: &Column| aggregate.group_expr.iter().any(|group| matches!(group, Expr::Column(own) if own == column));
    aggregate.aggr_expr.is_empty() && term.column_refs().into_iter().all(is_grouped)
}

/// Whether an aggregate groups by something that is not compared with the rows around as it stands.
fn groups_by_more(aggregate: &Aggregate) -> bool {
    let terms = comparisons(&aggregate.input);
    let is_compared = |group: &Expr| terms.iter().any(|(term, _)| equated(term).is_some_and(|(own, _)| own == group));
    !aggregate.group_expr.iter().all(is_compared)
}

/// A name that would be that of two columns.
fn mixed_up(subquery: &LogicalPlan) -> Result<Option<String>> {
    let mut name = None;
    let columns = going_up(subquery, &mut name)?;
    Ok(name.or_else(|| same_name(&columns, subquery, |a, b| a != b)))
}

/// The columns that go up from a step; `mixed_up` is a name that two of them had below it.
fn going_up(step: &LogicalPlan, mixed_up: &mut Option<String>) -> Result<Vec<Column>> {
    let mut columns = Vec::new();
    // Those of a LATERAL go up to its own join.
    if matches!(step, LogicalPlan::Subquery(_)) {
        return Ok(columns);
    }
    for input in step.inputs() {
        columns.extend(going_up(input, mixed_up)?);
    }
    match step {
        LogicalPlan::Filter(filter) => {
            let terms = split_conjunction(&filter.predicate).into_iter().filter(|term| term.contains_outer());
            columns.extend(terms.flat_map(Expr::column_refs).cloned());
        }
        LogicalPlan::Projection(_) | LogicalPlan::Aggregate(_) => {
            // Beside `x` there can be no `a.x`.
            let is_either = |a: &Column, b: &Column| a.relation.is_none() != b.relation.is_none();
            *mixed_up = mixed_up.take().or_else(|| same_name(&columns, step, is_either));
        }
        LogicalPlan::SubqueryAlias(table) => {
            *mixed_up = mixed_up.take().or_else(|| same_name(&columns, &table.input, |a, b| a != b));
            columns.iter_mut().for_each(|column| column.relation = Some(table.alias.clone()));
        }
        LogicalPlan::Window(window) if !columns.iter().all(|column| sees_one_value(window, column)) => {
            return plan_err!(
                "a window function in a subquery cannot come after the comparison with the rows around it: give it a PARTITION BY with all \
                 columns that are compared"
            );
        }
        _ => {}
    }
    Ok(columns)
}

/// Whether rows that a window function sees together have one value of the column: a comparison of it lets all of them through, or none.
fn sees_one_value(window: &Window, column: &Column) -> bool {
    let key = Expr::Column(column.clone());
    let mixes = |part: &Expr| matches!(part, Expr::WindowFunction(call) if !call.params.partition_by.contains(&key));
    !window.window_expr.iter().any(|function| function.exists(|part| Ok(mixes(part))).unwrap_or(true))
}

/// A name that one of these columns has in common with another, or with a column of the table that they are to be in, where these `differ`.
fn same_name(columns: &[Column], table: &LogicalPlan, differ: impl Fn(&Column, &Column) -> bool) -> Option<String> {
    if columns.is_empty() {
        return None;
    }
    let others = table.schema().columns();
    let is_shared = |&column: &&Column| others.iter().chain(columns).any(|other| other.name == column.name && differ(other, column));
    columns.iter().find(is_shared).map(|column| column.name.clone())
}
