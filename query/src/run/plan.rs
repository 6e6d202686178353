//! The text of a question becomes a plan.
//!
//! Subqueries that stand for one value are asked first, and that value takes their place.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use datafusion::catalog::cte_worktable::CteWorkTable;
use datafusion::common::ScalarValue;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::datasource::source_as_provider;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::sql::parser::{DFParserBuilder, Statement};
use datafusion::sql::sqlparser::ast;
use futures::TryStreamExt;
use futures::future::try_join_all;

use super::dialect::Statements;
use super::subqueries::{Answers, subqueries};
use super::{Question, allowed, parameters};
use crate::corrections::names::natural::PlainNames;
use crate::corrections::names::{aliases, named_casts, using, wildcards};
use crate::corrections::numbers::floats;
use crate::corrections::subqueries::{first_rows, not_in};
use crate::corrections::windows::named_windows;
use crate::corrections::{ignored, short_texts};
use crate::distribute::placement::shards_of;
use crate::distribute::{Course, gathered};
use crate::error::Error;
use crate::scope::{OrderUse, Scope};
use crate::{Result, limits};

impl Question {
    /// The plan of a statement, and whether values stand in it that were asked for first.
    pub(super) async fn plan(
        &self,
        scope: &Arc<Scope>,
        session: &SessionState,
        sql: &str,
    ) -> Result<(LogicalPlan, Arc<dyn ExecutionPlan>, bool)> {
        let plan = self.logical(session, sql).await?;
        limits::check_plan(&plan)?;
        allowed::check(&plan)?;
        // DataFusion takes a query whose name stands in subqueries only for one that is not recursive.
        refuse_recursion_from_outside(&plan)?;
        let plan = first_rows::for_each_key(plan, session)?;
        scope.declares_order.store(profits_from_order(&plan)?, Ordering::Relaxed);
        *scope.orders_used.lock() = orders_used(&plan)?;
        let plan = not_in::with_nulls(plan)?;
        let (plan, answered) = self.with_answers(scope, session, plan).await?;
        let steps = session.create_physical_plan(&plan).await?;
        Ok((plan, steps, answered))
    }

    /// The plan of the text as it is written.
    async fn logical(&self, session: &SessionState, sql: &str) -> Result<LogicalPlan> {
        let mut statement = self.statement(session, sql)?;
        let names = in_sql(&mut statement).map(|asked| PlainNames::of(asked)).unwrap_or_default();
        let plan = self.planned(session, statement, sql).await?;
        names.check(&plan)?;
        Ok(plan)
    }

    /// The plan of the statement that the text is.
    async fn planned(&self, session: &SessionState, statement: Statement, sql: &str) -> Result<LogicalPlan> {
        let refused = match session.statement_to_plan(statement).await {
            Err(e) if named_casts::may_help(&e) => e,
            planned => return Ok(planned?),
        };
        let mut statement = self.statement(session, sql)?;
        if !in_sql(&mut statement).is_some_and(named_casts::write_out) {
            return Err(refused.into());
        }
        // What else is wrong is told of the text that was written.
        Ok(session.statement_to_plan(statement).await.map_err(|_| refused)?)
    }

    /// The statement of the text, with the values of its parameters.
    fn statement(&self, session: &SessionState, sql: &str) -> Result<Statement> {
        let mut statement = parse(session, sql)?;
        if let Some(asked) = in_sql(&mut statement).filter(|_| !self.options.parameters.is_empty()) {
            parameters::put_in(asked, &self.options.parameters, self.engine.options.max_sql_bytes)?;
            limits::copies::check(asked)?;
            limits::references::check(asked)?;
        }
        Ok(statement)
    }

    /// The plan with values in the place of subqueries that give one and depend on nothing around them; inner ones first.
    async fn with_answers(&self, scope: &Arc<Scope>, session: &SessionState, plan: LogicalPlan) -> Result<(LogicalPlan, bool)> {
        let mut answers = Answers::default();
        for subquery in subqueries(&plan)?.into_iter().rev() {
            if !answers.have(&subquery) {
                let asked = answers.put_into(subquery.subquery.as_ref().clone())?;
                let value = self.answer(scope, session, asked).await?;
                answers.add(subquery, value);
            }
        }
        match answers.is_empty() {
            true => Ok((plan, false)),
            false => Ok((answers.put_into(plan)?, true)),
        }
    }

    /// The one value that a plan gives.
    async fn answer(&self, scope: &Arc<Scope>, session: &SessionState, plan: LogicalPlan) -> Result<ScalarValue> {
        refuse_recursion_from_outside(&plan)?;
        // Two are enough to know that it is not one.
        let plan = LogicalPlanBuilder::from(plan).limit(0, Some(2))?.build()?;
        let steps = session.create_physical_plan(&plan).await?;
        let shards = shards_of(&steps);
        let course = self.course(scope, &shards).await?;
        if course == Course::Spread {
            // Its stages end before those of the statement begin, which must find the same read points.
            let placement = scope.placement();
            let others = placement.nodes_of(&shards).into_iter().filter(|node| *node != placement.me());
            try_join_all(others.map(|node| scope.visit(node))).await?;
        }
        let mut rows = self.run_plan(scope, Some(session.clone()), steps, Some(&plan), &shards, course).await?;
        let mut value = ScalarValue::try_from(rows.stream.schema().field(0).data_type())?;
        let mut count = 0;
        while let Some(batch) = rows.stream.try_next().await? {
            count += batch.num_rows();
            if count > 1 {
                return Err(Error::sql(
                    "a subquery that stands for one value gives several rows: choose one, with LIMIT 1 or an aggregate",
                ));
            }
            if batch.num_rows() == 1 {
                value = ScalarValue::try_from_array(batch.column(0), 0)?;
            }
        }
        drop(rows.stream);
        if let Some(plan) = rows.spread {
            gathered(plan, scope).await;
        }
        Ok(value)
    }
}

/// Whether a plan, or a subquery in it, sorts or makes groups, and none has window functions.
fn profits_from_order(plan: &LogicalPlan) -> Result<bool> {
    let (mut sorts_or_groups, mut has_windows) = (false, false);
    plan.apply_with_subqueries(|step| {
        sorts_or_groups |= matches!(step, LogicalPlan::Sort(_) | LogicalPlan::Aggregate(_) | LogicalPlan::Distinct(_));
        has_windows |= matches!(step, LogicalPlan::Window(_));
        Ok(TreeNodeRecursion::Continue)
    })?;
    Ok(sorts_or_groups && !has_windows)
}

/// The columns by which a plan, or a subquery in it, sorts first or makes groups, by all names that they have on their way there.
fn orders_used(plan: &LogicalPlan) -> Result<BTreeMap<String, OrderUse>> {
    let name_of = |expr: &Expr| expr.try_as_col().map(|column| column.name.clone());
    let mut names = BTreeMap::new();
    // From the top down: a name is used before it is given, and the use that is nearest to the rows counts.
    plan.apply_with_subqueries(|step| {
        match step {
            LogicalPlan::Sort(sort) => names.extend(sort.expr.first().and_then(|by| name_of(&by.expr)).map(|name| (name, OrderUse::Sort))),
            LogicalPlan::Aggregate(groups) => {
                names.extend(groups.group_expr.iter().filter_map(name_of).map(|name| (name, OrderUse::Groups)))
            }
            LogicalPlan::Projection(projection) => {
                for expr in &projection.expr {
                    if let Expr::Alias(alias) = expr
                        && let Some(&used) = names.get(&alias.name)
                    {
                        names.extend(name_of(&alias.expr).map(|name| (name, used)));
                    }
                }
            }
            _ => {}
        }
        Ok(TreeNodeRecursion::Continue)
    })?;
    Ok(names)
}

/// Refuses a plan that reads what a recursion has given so far outside of it, where that is not there.
fn refuse_recursion_from_outside(plan: &LogicalPlan) -> Result<()> {
    let mut found = false;
    plan.apply_with_subqueries(|step| {
        if let LogicalPlan::RecursiveQuery(_) = step {
            return Ok(TreeNodeRecursion::Jump);
        }
        found |= matches!(step, LogicalPlan::TableScan(scan) if source_as_provider(&scan.source)
            .is_ok_and(|provider| (provider.as_ref() as &dyn std::any::Any).is::<CteWorkTable>()));
        Ok(if found { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
    })?;
    match found {
        true => Err(Error::sql("a subquery cannot read the WITH RECURSIVE query that it is in: join with that instead")),
        false => Ok(()),
    }
}

/// The one statement of the text.
pub(crate) fn parse(session: &SessionState, sql: &str) -> Result<Statement> {
    let mut statements = DFParserBuilder::new(sql)
        .with_dialect(&Statements::default())
        .with_recursion_limit(session.config_options().sql_parser.recursion_limit.get())
        .build()?
        .parse_statements()
        .map_err(|e| Error::from(e).in_text(sql))?;
    match (statements.pop_front(), statements.is_empty()) {
        (Some(mut statement), true) => {
            if let Some(asked) = in_sql(&mut statement) {
                limits::check_lists(asked)?;
                short_texts::write_out(asked);
                floats::write_out(asked);
                ignored::check(asked, session)?;
                named_windows::write_out(asked)?;
                limits::copies::check(asked)?;
                limits::references::check(asked)?;
                wildcards::write_out(asked);
                using::write_out(asked)?;
                aliases::write_out(asked, session);
            }
            Ok(statement)
        }
        (Some(_), false) => Err(Error::sql("one statement at a time: the text has several")),
        (None, _) => Err(Error::sql("the text has no statement")),
    }
}

/// What is said in SQL, be it behind EXPLAIN; `None` where it is a statement of DataFusion's own.
fn in_sql(statement: &mut Statement) -> Option<&mut ast::Statement> {
    match statement {
        Statement::Statement(asked) => Some(asked.as_mut()),
        Statement::Explain(explain) => in_sql(&mut explain.statement),
        _ => None,
    }
}
