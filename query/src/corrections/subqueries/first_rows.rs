//! `(SELECT v FROM phone p WHERE p.device_id = d.device_id ORDER BY time DESC LIMIT 1)`: the first rows for each row around.
//!
//! DataFusion makes a join of a subquery that depends on the rows around it, and cannot where that ends in `LIMIT` (datafusion-optimizer 55.2,
//! `PullUpCorrelatedExpr`). Here the first rows are found for each value of what is compared by `=`, and that is compared afterwards. A
//! subquery that compares in another way stays as it is.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::common::{Column, DFSchema, Result};
use datafusion::execution::FunctionRegistry;
use datafusion::logical_expr::expr::{InSubquery, WindowFunction};
use datafusion::logical_expr::type_coercion::binary::BinaryTypeCoercer;
use datafusion::logical_expr::utils::{conjunction, split_conjunction};
use datafusion::logical_expr::{
    Aggregate, Distinct, DistinctOn, Expr, ExprFunctionExt, ExprSchemable, FetchType, Filter, LogicalPlan, LogicalPlanBuilder, Operator,
    Projection, SkipType, SortExpr, Subquery, WindowFrame, lit,
};

use crate::corrections::names::same_names::{equated, lateral_of};
use crate::expressions::changed;

/// What is compared and a row's place are called so, with numbers; names that are written have no control character.
const KEY: &str = "\u{1}first_of";
const PLACE: &str = "\u{1}place";

/// The plan with such subqueries in other words.
pub(crate) fn for_each_key(plan: LogicalPlan, functions: &dyn FunctionRegistry) -> Result<LogicalPlan> {
    let plan = plan.transform_up_with_subqueries(|mut step| {
        let mut is_changed = false;
        if let LogicalPlan::Join(join) = &mut step
            && let Some(subquery) = lateral_of(&mut join.right)
        {
            is_changed = as_rows(subquery, functions)?;
        }
        let within = changed(step, |expression| {
            expression.transform_up(|mut part| {
                let is_changed = match &mut part {
                    Expr::ScalarSubquery(subquery) => as_value(subquery, functions)?,
                    Expr::InSubquery(InSubquery { subquery, .. }) => as_rows(subquery, functions)?,
                    _ => false,
                };
                Ok(Transformed::new_transformed(part, is_changed))
            })
        })?;
        Ok(Transformed::new_transformed(within.data, is_changed || within.transformed))
    })?;
    Ok(plan.data)
}

/// Whether it was changed. DataFusion takes only an aggregate for one value.
fn as_value(subquery: &mut Subquery, functions: &dyn FunctionRegistry) -> Result<bool> {
    let shown = subquery.subquery.schema().columns();
    let [shown] = &shown[..] else { return Ok(false) };
    if subquery.subquery.max_rows().is_none_or(|rows| rows > 1) || !as_rows(subquery, functions)? {
        return Ok(false);
    }
    let only = functions.udaf("first_value")?.call(vec![Expr::Column(shown.clone())]);
    let only = LogicalPlanBuilder::new_from_arc(subquery.subquery.clone()).aggregate(Vec::<Expr>::new(), [only])?;
    let named = Expr::Column(only.schema().columns().swap_remove(0)).alias(&shown.name);
    subquery.subquery = Arc::new(only.project([named])?.build()?);
    Ok(true)
}

/// Whether it was changed.
fn as_rows(subquery: &mut Subquery, functions: &dyn FunctionRegistry) -> Result<bool> {
    let LogicalPlan::Limit(limit) = subquery.subquery.as_ref() else { return Ok(false) };
    let (SkipType::Literal(skip), FetchType::Literal(fetch)) = (limit.get_skip_type()?, limit.get_fetch_type()?) else { return Ok(false) };
    let mut first = FirstRows { functions, skip: skip as u64, fetch: fetch.map(|rows| rows as u64), keys: Vec::new(), terms: Vec::new() };
    let Some(rows) = first.of(&limit.input)? else { return Ok(false) };
    let Some(compared) = conjunction(first.terms) else { return Ok(false) };
    if looks_outside(&rows)? {
        return Ok(false);
    }
    let compared = LogicalPlan::Filter(Filter::try_new(compared, Arc::new(rows))?);
    let shown = limit.input.schema().columns().into_iter().map(Expr::Column).collect();
    subquery.subquery = Arc::new(LogicalPlan::Projection(Projection::try_new(shown, Arc::new(compared))?));
    Ok(true)
}

fn looks_outside(plan: &LogicalPlan) -> Result<bool> {
    let looks =
        |step: &LogicalPlan| Ok(if step.contains_outer_reference() { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue });
    Ok(plan.apply_with_subqueries(looks)? == TreeNodeRecursion::Stop)
}

fn is_subquery(part: &Expr) -> bool {
    matches!(part, Expr::ScalarSubquery(_) | Expr::InSubquery(_) | Expr::Exists(_) | Expr::SetComparison(_))
}

/// One `LIMIT` on its way down, and the comparisons on their way up.
struct FirstRows<'a> {
    functions: &'a dyn FunctionRegistry,
    skip: u64,
    fetch: Option<u64>,
    /// The columns that hold what is compared.
    keys: Vec<Expr>,
    /// What is asked of them and of the rows around.
    terms: Vec<Expr>,
}

impl FirstRows<'_> {
    /// The first rows of a step for each value of the keys, with these; `None` where that cannot be said.
    fn of(&mut self, step: &LogicalPlan) -> Result<Option<LogicalPlan>> {
        let (input, order) = match step {
            LogicalPlan::Projection(shown) if matches!(*shown.input, LogicalPlan::Sort(_) | LogicalPlan::Projection(_)) => {
                return self.of(&shown.input)?.map(|input| self.shown_with_keys(shown, input)).transpose();
            }
            LogicalPlan::Sort(sort) => (sort.input.as_ref(), sort.expr.as_slice()),
            // An order further down would not hold for each key.
            _ if step.exists(|below| Ok(matches!(below, LogicalPlan::Sort(_))))? => return Ok(None),
            unordered => (unordered, [].as_slice()),
        };
        match self.with_keys(input)? {
            Some(rows) if !self.keys.is_empty() => self.cut(rows, order).map(Some),
            _ => Ok(None),
        }
    }

    /// All rows of a step, whatever row is around, with the keys.
    fn with_keys(&mut self, step: &LogicalPlan) -> Result<Option<LogicalPlan>> {
        match step {
            LogicalPlan::Filter(filter) if filter.predicate.contains_outer() => self.without_comparisons(filter),
            LogicalPlan::Filter(filter) => {
                let Some(input) = self.with_keys(&filter.input)? else { return Ok(None) };
                Ok(Some(LogicalPlan::Filter(Filter::try_new(filter.predicate.clone(), Arc::new(input))?)))
            }
            LogicalPlan::Projection(shown) => self.with_keys(&shown.input)?.map(|input| self.shown_with_keys(shown, input)).transpose(),
            // Without groups, or with sets of them, it has a row also for a key that no row has.
            LogicalPlan::Aggregate(grouped) if !matches!(grouped.group_expr[..], [] | [Expr::GroupingSet(_), ..]) => {
                let Some(input) = self.with_keys(&grouped.input)? else { return Ok(None) };
                let groups = [grouped.group_expr.as_slice(), &self.keys].concat();
                Ok(Some(LogicalPlan::Aggregate(Aggregate::try_new(Arc::new(input), groups, grouped.aggr_expr.clone())?)))
            }
            LogicalPlan::Distinct(Distinct::All(input)) => {
                Ok(self.with_keys(input)?.map(|input| LogicalPlan::Distinct(Distinct::All(Arc::new(input)))))
            }
            _ => Ok(None),
        }
    }

    fn shown_with_keys(&self, shown: &Projection, input: LogicalPlan) -> Result<LogicalPlan> {
        Projection::try_new([shown.expr.as_slice(), &self.keys].concat(), Arc::new(input)).map(LogicalPlan::Projection)
    }

    fn without_comparisons(&mut self, filter: &Filter) -> Result<Option<LogicalPlan>> {
        let schema = filter.input.schema();
        let mut columns: Vec<Expr> = schema.columns().into_iter().map(Expr::Column).collect();
        let mut within = Vec::new();
        for term in split_conjunction(&filter.predicate) {
            match equated(term) {
                _ if !term.contains_outer() => within.push(term.clone()),
                // Which columns that needs does not show.
                _ if term.exists(|part| Ok(is_subquery(part)))? => return Ok(None),
                // It lets all rows through, or none.
                _ if !term.any_column_refs() => self.terms.push(term.clone()),
                Some((own, other)) => {
                    let name = format!("{KEY}{}", self.keys.len());
                    columns.push(as_compared(own, other, schema)?.alias(&name));
                    let key = Expr::Column(Column::from_name(name));
                    self.terms.push(key.clone().eq(other.clone()));
                    self.keys.push(key);
                }
                None => return Ok(None),
            }
        }
        let input = match conjunction(within) {
            Some(within) => Arc::new(LogicalPlan::Filter(Filter::try_new(within, filter.input.clone())?)),
            None => filter.input.clone(),
        };
        Ok(Some(LogicalPlan::Projection(Projection::try_new(columns, input)?)))
    }

    /// The rows that the `LIMIT` leaves of each value of the keys.
    fn cut(&self, rows: LogicalPlan, order: &[SortExpr]) -> Result<LogicalPlan> {
        let columns: Vec<Expr> = rows.schema().columns().into_iter().map(Expr::Column).collect();
        // One row of each needs no sort, and the newest may be at hand.
        if (self.skip, self.fetch) == (0, Some(1)) {
            let order = self.keys.iter().map(|key| key.clone().sort(true, false)).chain(order.iter().cloned()).collect();
            let first = DistinctOn::try_new(self.keys.clone(), columns, Some(order), Arc::new(rows))?;
            return Ok(LogicalPlan::Distinct(Distinct::On(first)));
        }
        let number = Expr::from(WindowFunction::new(self.functions.udwf("row_number")?, Vec::new()));
        let number =
            number.partition_by(self.keys.clone()).order_by(order.to_vec()).window_frame(WindowFrame::new(None)).build()?.alias(PLACE);
        let place = || Expr::Column(Column::from_name(PLACE));
        let last = self.fetch.map_or(u64::MAX, |rows| rows.saturating_add(self.skip));
        let [skip, last] = [self.skip, last].map(|rows| lit(i64::try_from(rows).unwrap_or(i64::MAX)));
        let is_kept = place().gt(skip).and(place().lt_eq(last));
        LogicalPlanBuilder::from(rows).window([number])?.filter(is_kept)?.project(columns)?.build()
    }
}

/// A value in the type in which it is compared with the other: '1' and '01' are one key where that is a number.
fn as_compared(own: &Expr, other: &Expr, schema: &DFSchema) -> Result<Expr> {
    let (kind, _) = BinaryTypeCoercer::new(&own.get_type(schema)?, &Operator::Eq, &other.get_type(schema)?).get_input_types()?;
    own.clone().cast_to(&kind, schema)
}
