//! Supports `LIMIT` in correlated subqueries, such as a lookup of the latest value per device.
//!
//! DataFusion 55.2 cannot decorrelate a subquery that ends in `LIMIT` (datafusion-optimizer,
//! `PullUpCorrelatedExpr`):
//!
//! ```sql
//! WITH t(k, v) AS (VALUES (1, 2))
//! SELECT (SELECT v FROM t q WHERE q.k = p.k ORDER BY v LIMIT 1) FROM t p
//! -- correct: 2
//! -- stock: error: does not support logical expression ScalarSubquery
//! ```
//!
//! Here the limit is applied per value of the equality keys, and the correlated predicate moves
//! above it. Subqueries with other kinds of correlation are left unchanged.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Column, DFSchema, Result};
use datafusion::execution::FunctionRegistry;
use datafusion::logical_expr::expr::{InSubquery, WindowFunction};
use datafusion::logical_expr::type_coercion::binary::BinaryTypeCoercer;
use datafusion::logical_expr::utils::{conjunction, split_conjunction};
use datafusion::logical_expr::{
    Aggregate, Distinct, DistinctOn, Expr, ExprFunctionExt, ExprSchemable, FetchType, Filter,
    LogicalPlan, LogicalPlanBuilder, Operator, Projection, SkipType, SortExpr, Subquery,
    WindowFrame, lit,
};

use crate::expr_util::rewrite_node_exprs;
use crate::walk::{WalkPlan, WalkTree};
use crate::workarounds::name_resolution::duplicate_columns::{
    as_correlated_equality, as_lateral_subquery,
};

/// Generated names for the correlation keys and the row number. The control character keeps them
/// distinct from user-written names.
const KEY_PREFIX: &str = "\u{1}limit_key";
const ROW_NUMBER_ALIAS: &str = "\u{1}row_number";

/// Rewrites each correlated subquery that ends in `LIMIT` into a form that DataFusion can
/// decorrelate.
pub fn rewrite_correlated_limits(
    plan: LogicalPlan,
    functions: &dyn FunctionRegistry,
) -> Result<LogicalPlan> {
    let plan = plan.transform_up_with_subqueries_dyn(|mut plan_node| {
        let mut is_changed = false;
        if let LogicalPlan::Join(join) = &mut plan_node
            && let Some(subquery) = as_lateral_subquery(&mut join.right)
        {
            is_changed = rewrite_row_subquery(subquery, functions)?;
        }

        let rewritten = rewrite_node_exprs(plan_node, |expression| {
            expression.transform_up_dyn(|mut expr| {
                let is_changed = match &mut expr {
                    Expr::ScalarSubquery(subquery) => rewrite_scalar_subquery(subquery, functions)?,
                    Expr::InSubquery(InSubquery { subquery, .. }) => {
                        rewrite_row_subquery(subquery, functions)?
                    }
                    _ => false,
                };
                Ok(Transformed::new_transformed(expr, is_changed))
            })
        })?;
        Ok(Transformed::new_transformed(
            rewritten.data,
            is_changed || rewritten.transformed,
        ))
    })?;
    Ok(plan.data)
}

/// Rewrites a scalar subquery and returns whether it changed. The result is wrapped in an
/// aggregate, which DataFusion requires of a correlated scalar subquery.
fn rewrite_scalar_subquery(
    subquery: &mut Subquery,
    functions: &dyn FunctionRegistry,
) -> Result<bool> {
    let output = subquery.subquery.schema().columns();
    let [output] = &output[..] else {
        return Ok(false);
    };
    if subquery.subquery.max_rows().is_none_or(|rows| rows > 1)
        || !rewrite_row_subquery(subquery, functions)?
    {
        return Ok(false);
    }
    let aggregate = functions
        .udaf("first_value")?
        .call(vec![Expr::Column(output.clone())]);
    let aggregate = LogicalPlanBuilder::new_from_arc(subquery.subquery.clone())
        .aggregate(Vec::<Expr>::new(), [aggregate])?;
    let aliased = Expr::Column(aggregate.schema().columns().swap_remove(0)).alias(&output.name);
    subquery.subquery = Arc::new(aggregate.project([aliased])?.build()?);
    Ok(true)
}

/// Rewrites a subquery that returns rows. Returns whether it changed.
fn rewrite_row_subquery(subquery: &mut Subquery, functions: &dyn FunctionRegistry) -> Result<bool> {
    let LogicalPlan::Limit(limit) = subquery.subquery.as_ref() else {
        return Ok(false);
    };
    let (SkipType::Literal(skip), FetchType::Literal(fetch)) =
        (limit.get_skip_type()?, limit.get_fetch_type()?)
    else {
        return Ok(false);
    };

    let mut rewriter = PerKeyLimit {
        functions,
        skip: skip as u64,
        fetch: fetch.map(|rows| rows as u64),
        keys: Vec::new(),
        terms: Vec::new(),
    };
    let Some(rows) = rewriter.rewrite(&limit.input)? else {
        return Ok(false);
    };
    let Some(correlated) = conjunction(rewriter.terms) else {
        return Ok(false);
    };
    if has_outer_references(&rows)? {
        return Ok(false);
    }

    let correlated = LogicalPlan::Filter(Filter::try_new(correlated, Arc::new(rows))?);
    let output = limit
        .input
        .schema()
        .columns()
        .into_iter()
        .map(Expr::Column)
        .collect();
    subquery.subquery = Arc::new(LogicalPlan::Projection(Projection::try_new(
        output,
        Arc::new(correlated),
    )?));
    Ok(true)
}

fn has_outer_references(plan: &LogicalPlan) -> Result<bool> {
    let visit = |plan_node: &LogicalPlan| {
        Ok(if plan_node.contains_outer_reference() {
            TreeNodeRecursion::Stop
        } else {
            TreeNodeRecursion::Continue
        })
    };
    Ok(plan.apply_with_subqueries_dyn(visit)? == TreeNodeRecursion::Stop)
}

fn is_subquery(expr: &Expr) -> bool {
    matches!(
        expr,
        Expr::ScalarSubquery(_) | Expr::InSubquery(_) | Expr::Exists(_) | Expr::SetComparison(_)
    )
}

/// Pushes one `LIMIT` down as a per-key limit and pulls the correlated predicates up.
struct PerKeyLimit<'a> {
    functions: &'a dyn FunctionRegistry,
    skip: u64,
    fetch: Option<u64>,
    /// Generated columns that hold the inner operands of the correlated equalities.
    keys: Vec<Expr>,
    /// Correlated predicates to apply above the limit.
    terms: Vec<Expr>,
}

impl PerKeyLimit<'_> {
    /// Returns a plan that yields the limited rows for each key value, with the key columns
    /// appended. Returns `None` if the plan shape is unsupported.
    fn rewrite(&mut self, plan_node: &LogicalPlan) -> Result<Option<LogicalPlan>> {
        let (input, order) = match plan_node {
            LogicalPlan::Projection(projection)
                if matches!(
                    *projection.input,
                    LogicalPlan::Sort(_) | LogicalPlan::Projection(_)
                ) =>
            {
                return self
                    .rewrite(&projection.input)?
                    .map(|input| self.project_with_keys(projection, input))
                    .transpose();
            }
            LogicalPlan::Sort(sort) => (sort.input.as_ref(), sort.expr.as_slice()),
            // A sort further down would not hold per key.
            _ if plan_node.exists_dyn(|below| Ok(matches!(below, LogicalPlan::Sort(_))))? => {
                return Ok(None);
            }
            unordered => (unordered, [].as_slice()),
        };
        match self.with_keys(input)? {
            Some(rows) if !self.keys.is_empty() => self.limit_per_key(rows, order).map(Some),
            _ => Ok(None),
        }
    }

    /// Returns the plan without its correlated predicates and with the key columns appended.
    fn with_keys(&mut self, plan_node: &LogicalPlan) -> Result<Option<LogicalPlan>> {
        match plan_node {
            LogicalPlan::Filter(filter) if filter.predicate.contains_outer() => {
                self.extract_correlated_terms(filter)
            }
            LogicalPlan::Filter(filter) => {
                let Some(input) = self.with_keys(&filter.input)? else {
                    return Ok(None);
                };
                Ok(Some(LogicalPlan::Filter(Filter::try_new(
                    filter.predicate.clone(),
                    Arc::new(input),
                )?)))
            }
            LogicalPlan::Projection(projection) => self
                .with_keys(&projection.input)?
                .map(|input| self.project_with_keys(projection, input))
                .transpose(),
            // Without group keys, or with grouping sets, an aggregate produces a row even for a key
            // that has no input.
            LogicalPlan::Aggregate(aggregate)
                if !matches!(aggregate.group_expr[..], [] | [Expr::GroupingSet(_), ..]) =>
            {
                let Some(input) = self.with_keys(&aggregate.input)? else {
                    return Ok(None);
                };
                let groups = [aggregate.group_expr.as_slice(), &self.keys].concat();
                Ok(Some(LogicalPlan::Aggregate(Aggregate::try_new(
                    Arc::new(input),
                    groups,
                    aggregate.aggr_expr.clone(),
                )?)))
            }
            LogicalPlan::Distinct(Distinct::All(input)) => Ok(self
                .with_keys(input)?
                .map(|input| LogicalPlan::Distinct(Distinct::All(Arc::new(input))))),
            _ => Ok(None),
        }
    }

    fn project_with_keys(
        &self,
        projection: &Projection,
        input: LogicalPlan,
    ) -> Result<LogicalPlan> {
        Projection::try_new(
            [projection.expr.as_slice(), &self.keys].concat(),
            Arc::new(input),
        )
        .map(LogicalPlan::Projection)
    }

    fn extract_correlated_terms(&mut self, filter: &Filter) -> Result<Option<LogicalPlan>> {
        let schema = filter.input.schema();
        let mut columns: Vec<Expr> = schema.columns().into_iter().map(Expr::Column).collect();
        let mut uncorrelated = Vec::new();
        for term in split_conjunction(&filter.predicate) {
            match as_correlated_equality(term) {
                _ if !term.contains_outer() => uncorrelated.push(term.clone()),
                // The columns that a nested subquery needs are not visible here.
                _ if term.exists_dyn(|expr| Ok(is_subquery(expr)))? => return Ok(None),
                // The term keeps either all rows or none.
                _ if !term.any_column_refs() => self.terms.push(term.clone()),
                Some((inner_expr, outer_expr)) => {
                    let name = format!("{KEY_PREFIX}{}", self.keys.len());
                    columns.push(
                        cast_to_comparison_type(inner_expr, outer_expr, schema)?.alias(&name),
                    );
                    let key = Expr::Column(Column::from_name(name));
                    self.terms.push(key.clone().eq(outer_expr.clone()));
                    self.keys.push(key);
                }
                None => return Ok(None),
            }
        }

        let input = match conjunction(uncorrelated) {
            Some(uncorrelated) => Arc::new(LogicalPlan::Filter(Filter::try_new(
                uncorrelated,
                filter.input.clone(),
            )?)),
            None => filter.input.clone(),
        };
        Ok(Some(LogicalPlan::Projection(Projection::try_new(
            columns, input,
        )?)))
    }

    /// Applies the limit and offset per key value.
    fn limit_per_key(&self, rows: LogicalPlan, order: &[SortExpr]) -> Result<LogicalPlan> {
        let columns: Vec<Expr> = rows
            .schema()
            .columns()
            .into_iter()
            .map(Expr::Column)
            .collect();

        // `DISTINCT ON` needs no sort and may be served from the last-value cache.
        if (self.skip, self.fetch) == (0, Some(1)) {
            let order = self
                .keys
                .iter()
                .map(|key| key.clone().sort(true, false))
                .chain(order.iter().cloned())
                .collect();
            let first =
                DistinctOn::try_new(self.keys.clone(), columns, Some(order), Arc::new(rows))?;
            return Ok(LogicalPlan::Distinct(Distinct::On(first)));
        }

        let row_number = Expr::from(WindowFunction::new(
            self.functions.udwf("row_number")?,
            Vec::new(),
        ))
        .partition_by(self.keys.clone())
        .order_by(order.to_vec())
        .window_frame(WindowFrame::new(None))
        .build()?
        .alias(ROW_NUMBER_ALIAS);

        let row_number_column = || Expr::Column(Column::from_name(ROW_NUMBER_ALIAS));
        let last = self
            .fetch
            .map_or(u64::MAX, |rows| rows.saturating_add(self.skip));
        let [skip, last] =
            [self.skip, last].map(|rows| lit(i64::try_from(rows).unwrap_or(i64::MAX)));
        let is_kept = row_number_column()
            .gt(skip)
            .and(row_number_column().lt_eq(last));

        LogicalPlanBuilder::from(rows)
            .window([row_number])?
            .filter(is_kept)?
            .project(columns)?
            .build()
    }
}

/// Casts the inner operand to the comparison type, so that '1' and '01' form one key when they are
/// compared with a number.
fn cast_to_comparison_type(
    inner_expr: &Expr,
    outer_expr: &Expr,
    schema: &DFSchema,
) -> Result<Expr> {
    let (data_type, _) = BinaryTypeCoercer::new(
        &inner_expr.get_type(schema)?,
        &Operator::Eq,
        &outer_expr.get_type(schema)?,
    )
    .get_input_types()?;
    inner_expr.clone().cast_to(&data_type, schema)
}
