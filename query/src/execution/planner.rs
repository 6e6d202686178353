//! Turns SQL text into a physical plan, unless the plan cache has one.
//!
//! Uncorrelated scalar subqueries are evaluated first and replaced by their values. So are small
//! inputs of joins, where their keys restrict a scan.

use std::sync::Arc;

use cluster::Permission;
use datafusion::common::ScalarValue;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{LogicalPlan, LogicalPlanBuilder, Statement as PlanStatement};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use futures::TryStreamExt;
use futures::future::try_join_all;
use model::ErrorKind;
use sql::conformance::{apply_number_types, upgrade};
use sql::walk::WalkTree;
use sql::workarounds::name_resolution::named_casts;

use super::QueryExecution;
use super::attempt::can_forward;
use super::join_keys::{KeySource, SourceRows, find_key_sources};
use super::output::PlanOutput;
use super::scalar_subqueries::{SubqueryResults, find_scalar_subqueries};
use crate::Result;
use crate::catalog::device_state::expand_device_states;
use crate::catalog::parser::{ParseOptions, SqlText, StatementRewrite, sql_statement};
use crate::catalog::{QueryCatalog, compat};
use crate::distributed::{collect_remote_stats, explain_distributed};
use crate::error::Error;
use crate::options::Optimizations;
use crate::planning::optimizer::last_value::use_latest_rows;
use crate::planning::plan_cache::{
    AnalyzedPlan, CacheKey, InputRewrite, MAX_CACHED_SQL_BYTES, SlotFormulas, StagedPlan,
    may_be_cached, may_be_cached_analyzed,
};
use crate::planning::rules;
use crate::planning::select_all::{remove_wildcard, restore_wildcard};
use crate::planning::wide_plans::optimize_narrowed;
use crate::rpc::client;
use crate::runtime::context::QueryContext;
use crate::runtime::context::placement::ExecutionMode;
use crate::scan::inputs::ScanInputs;
use crate::scan::plan_util::{reads_only_shards, scanned_shards};

/// Maximum number of join inputs that are evaluated for one statement before it runs.
const MAX_KEY_SOURCES: usize = 4;

/// A query that is ready to run.
pub(crate) struct PlannedQuery {
    pub physical: Arc<dyn ExecutionPlan>,
    /// The optimized plan, and the session that planned it; `None` for a cached physical plan.
    pub source: Option<(LogicalPlan, SessionState)>,
    /// Whether the plan contains subquery results, and so is only valid for this attempt.
    pub has_inlined_subqueries: bool,
}

impl PlannedQuery {
    fn from_cache(physical: Arc<dyn ExecutionPlan>) -> PlannedQuery {
        PlannedQuery {
            physical,
            source: None,
            has_inlined_subqueries: false,
        }
    }
}

impl QueryExecution {
    /// Returns the statement's cache key, or `None` if it cannot be cached.
    pub(super) fn cache_key(
        &self,
        query_ctx: &QueryContext,
        text: &SqlText<'_>,
    ) -> Option<CacheKey> {
        let has_default_options = query_ctx.optimizations == Optimizations::On
            && query_ctx.batch_rows == self.executor.options.batch_rows
            && query_ctx.joins_summaries
            && compat::is_cacheable(query_ctx.dialect, &text.tokens)
            && !self.options.is_from_first_release;
        // A cached plan is not checked for the tables that it reads.
        let may_read = query_ctx
            .access
            .allows(Permission::Read, Some(&self.database));
        if !has_default_options || !may_read || text.sql.len() > MAX_CACHED_SQL_BYTES {
            return None;
        }
        let zone = query_ctx.time_zone.as_ref();
        CacheKey::new(
            &query_ctx.database,
            &query_ctx.access,
            query_ctx.dialect,
            zone,
            &text.tokens,
            &self.options.parameters,
        )
    }

    /// Takes the query's plan from the cache, or else plans the query and offers it to the cache.
    pub(super) async fn plan_query(
        &self,
        query_ctx: &Arc<QueryContext>,
        text: &SqlText<'_>,
        cache_key: Option<&CacheKey>,
    ) -> Result<PlannedQuery> {
        if let Some(key) = cache_key {
            match self.cached_plan(query_ctx, text, key).await? {
                Some(StagedPlan::Physical(plan)) => return Ok(PlannedQuery::from_cache(plan)),
                Some(StagedPlan::Logical(plan)) => {
                    let session = self.session_for(query_ctx, text);
                    let session = plan.scan_inputs.clone().attach_to(session);
                    // An error is reported in terms of the text, by planning that.
                    if let Ok(optimized) = plan.optimize(&session) {
                        let planning = self.plan_optimized(query_ctx, session, optimized, false);
                        return Box::pin(planning).await;
                    }
                }
                None => {}
            }
        }

        let session = self.session_for(query_ctx, text);
        let logical = Box::pin(self.logical_plan(&session, text, None)).await?;
        if self.options.is_from_first_release {
            self.ensure_same_meaning(&session, text, &logical)?;
        }
        let cache_key = cache_key.filter(|_| may_be_cached(&logical));
        let mut planned = Box::pin(self.physical_plan(query_ctx, session, logical.clone())).await?;
        let Some((optimized, session)) = &planned.source else {
            return Ok(planned);
        };

        if let Some(key) = cache_key.filter(|_| !planned.has_inlined_subqueries) {
            let cache = &self.executor.plan_cache;
            let plan = StagedPlan::Physical(planned.physical.clone());
            let copy = cache.insert(query_ctx, key, SlotFormulas::default(), &logical, plan);
            if let Some(StagedPlan::Physical(copy)) = Box::pin(copy).await? {
                planned.physical = copy;
            }
        }
        if let LogicalPlan::Explain(explain) = optimized
            && explain.logical_optimization_succeeded
            && !query_ctx.placement().is_standalone()
        {
            let runtime = &self.executor.distributed;
            let plan = explain_distributed(runtime, query_ctx, session, explain, planned.physical);
            planned.physical = Box::pin(plan).await?;
        }
        Ok(planned)
    }

    /// Returns the copy of a cached plan for this execution. If there is none, tries to add one with
    /// slots.
    async fn cached_plan(
        &self,
        query_ctx: &Arc<QueryContext>,
        text: &SqlText<'_>,
        key: &CacheKey,
    ) -> Result<Option<StagedPlan>> {
        let cache = &self.executor.plan_cache;
        if let Some(plan) = Box::pin(cache.get(query_ctx, key)).await? {
            self.executor.metrics.plan_cache_hits.inc();
            return Ok(Some(plan));
        }
        if !cache.should_try_slots(key) {
            return Ok(None);
        }
        match Box::pin(self.plan_with_slots(query_ctx, text, key)).await {
            // Planning with the literals succeeds, or reports the error in their terms.
            Err(error) if error.kind() != ErrorKind::Unavailable => Ok(None),
            outcome => outcome,
        }
    }

    /// Plans the query with slots, caches the plan, and returns its copy for this execution. Returns
    /// `None` or an error if the query must be planned with its literals.
    async fn plan_with_slots(
        &self,
        query_ctx: &Arc<QueryContext>,
        text: &SqlText<'_>,
        key: &CacheKey,
    ) -> Result<Option<StagedPlan>> {
        let mut session = self.session_for(query_ctx, text);
        let rewrite = InputRewrite::new(key);
        let plan = self.unchecked_plan(&session, text, Some(&rewrite)).await?;
        let LogicalPlan::Statement(PlanStatement::Prepare(prepared)) = plan else {
            return Ok(None);
        };
        let inputs = rewrite.into_inputs();
        rules::check(&prepared.input)?;
        let mut logical = apply_number_types(Arc::unwrap_or_clone(prepared.input))?;
        if inputs.is_empty() || !may_be_cached_analyzed(&logical) {
            return Ok(None);
        }

        let analyze = |plan: &LogicalPlan| {
            let options = session.config_options();
            let analyzer = session.analyzer();
            let plan = analyzer.execute_and_check(plan.clone(), options, |_, _| {})?;
            SlotFormulas::extract(plan, inputs.clone(), &key.literals, &session)
        };
        let mut slots = SlotFormulas::default();
        let plan = if may_be_cached(&logical) {
            let optimized = optimize_narrowed(&logical, &mut |plan| {
                let (plan, formulas) = analyze(plan)?;
                slots = formulas;
                session.optimizer().optimize(plan, &session, |_, _| {})
            })?;
            let Some(values) = slots.evaluate(&key.literals, self.now) else {
                return Ok(None);
            };
            session.config_mut().set_extension(Arc::new(values));
            let session = ScanInputs::of(&logical)?.attach_to(session);
            let planner = session.query_planner();
            StagedPlan::Physical(planner.create_physical_plan(&optimized, &session).await?)
        } else {
            logical = rules::before_analyzer(logical, &session)?;
            // Their values would become part of the plan.
            if !find_scalar_subqueries(&logical)?.is_empty() {
                return Ok(None);
            }
            let (plan, formulas) = analyze(&logical)?;
            slots = formulas;
            let plan = AnalyzedPlan::new(plan, ScanInputs::of(&logical)?, &session)?;
            StagedPlan::Logical(Box::new(plan))
        };
        let cache = &self.executor.plan_cache;
        Ok(cache.insert(query_ctx, key, slots, &logical, plan).await?)
    }

    /// Creates the catalog for one attempt.
    pub(crate) fn new_catalog(&self, query_ctx: &Arc<QueryContext>) -> QueryCatalog {
        QueryCatalog {
            query_ctx: query_ctx.clone(),
            system_tables: self.executor.system_tables.clone(),
            view_planner: self.executor.sessions.clone(),
            is_show: false,
            joins_summaries: false,
            draft: None,
            enclosing: Vec::new(),
            expansion: Arc::default(),
        }
    }

    /// Creates the DataFusion session for one attempt.
    pub(crate) fn new_session(&self, query_ctx: &Arc<QueryContext>) -> SessionState {
        self.executor.sessions.session(self.new_catalog(query_ctx))
    }

    /// Creates the session that plans `text`.
    pub(super) fn session_for(
        &self,
        query_ctx: &Arc<QueryContext>,
        text: &SqlText<'_>,
    ) -> SessionState {
        let mut catalog = self.new_catalog(query_ctx);
        catalog.is_show = text.is_show;
        // One part of a union can start the response before another finds that it must restart.
        let is_union = |token: &TokenWithSpan| matches!(&token.token, Token::Word(word) if word.keyword == Keyword::UNION);
        catalog.joins_summaries = query_ctx.joins_summaries && !text.tokens.iter().any(is_union);
        self.executor.sessions.session(catalog)
    }

    /// Rejects a query that release 0.1 has stored, if its result may have changed since.
    fn ensure_same_meaning(
        &self,
        session: &SessionState,
        text: &SqlText<'_>,
        plan: &LogicalPlan,
    ) -> Result<()> {
        let query_ctx = QueryContext::from_config(session.config())?;
        let mut statement = text.parse(&query_ctx.catalog, &self.database, query_ctx.dialect)?;
        if upgrade::has_changed_precedence(&text.tokens)
            || sql_statement(&mut statement).is_some_and(|ast| upgrade::has_changed_syntax(ast))
            || upgrade::has_changed_value(plan, session)?
        {
            return Err(Error::sql(
                "the query was written for alluvium 0.1, and has an expression whose value has \
                 changed, such as ^, a cast to an integer, round, extract, a bucket of weeks, \
                 'locf', or steps between buckets: check it against the changelog, and confirm it \
                 with CREATE OR REPLACE ALERT",
            ));
        }
        Ok(())
    }

    /// Returns the physical plan for an unoptimized one.
    pub(crate) async fn physical_plan(
        &self,
        query_ctx: &Arc<QueryContext>,
        session: SessionState,
        plan: LogicalPlan,
    ) -> Result<PlannedQuery> {
        let (plan, has_inlined) = self.resolve_subqueries(query_ctx, &session, plan).await?;
        let session = ScanInputs::of(&plan)?.attach_to(session);

        let optimized = match query_ctx.optimizations {
            Optimizations::On => optimize_narrowed(&plan, &mut |plan| session.optimize(plan))?,
            Optimizations::Off => session.optimize(&plan)?,
        };
        self.plan_optimized(query_ctx, session, optimized, has_inlined)
            .await
    }

    /// Returns the physical plan for an optimized one. `has_inlined` says whether that contains the
    /// results of subqueries.
    async fn plan_optimized(
        &self,
        query_ctx: &Arc<QueryContext>,
        session: SessionState,
        mut optimized: LogicalPlan,
        mut has_inlined: bool,
    ) -> Result<PlannedQuery> {
        let planner = session.query_planner();
        let mut physical = planner.create_physical_plan(&optimized, &session).await?;

        // The node that the statement is forwarded to restricts the scans itself.
        let mode = query_ctx
            .placement()
            .execution_mode(&scanned_shards(&physical));
        let is_forwarded = matches!(mode, ExecutionMode::Forward(_))
            && can_forward(query_ctx)
            && !has_inlined
            && reads_only_shards(&physical);
        if !is_forwarded
            && let Some(restricted) =
                Box::pin(self.inline_key_sources(query_ctx, &session, &optimized)).await?
        {
            physical = planner.create_physical_plan(&restricted, &session).await?;
            optimized = restricted;
            has_inlined = true;
        }
        Ok(PlannedQuery {
            physical,
            source: Some((optimized, session)),
            has_inlined_subqueries: has_inlined,
        })
    }

    /// Evaluates the small inputs of joins in an optimized plan, and restricts scans to their keys.
    /// Returns `None` if there are none.
    async fn inline_key_sources(
        &self,
        query_ctx: &Arc<QueryContext>,
        session: &SessionState,
        plan: &LogicalPlan,
    ) -> Result<Option<LogicalPlan>> {
        let has_join = plan.exists_dyn(|node| Ok(matches!(node, LogicalPlan::Join(_))))?;
        if !has_join || !query_ctx.optimizations.enables("join_keys") {
            return Ok(None);
        }

        let mut plan = use_latest_rows(plan.clone(), query_ctx)?;
        let mut tried = Vec::new();
        let mut is_changed = false;
        while tried.len() < MAX_KEY_SOURCES
            && let Some(source) = find_key_sources(&plan)
                .into_iter()
                .find(|source| !tried.contains(&source.path))
        {
            if let Some(rows) = self.evaluate_keys(query_ctx, session, &source).await? {
                plan = source.inline(plan, rows)?;
                is_changed = true;
            }
            tried.push(source.path);
        }
        Ok(is_changed.then_some(plan))
    }

    /// Executes `source` and returns its rows, unless there are too many.
    async fn evaluate_keys(
        &self,
        query_ctx: &Arc<QueryContext>,
        session: &SessionState,
        source: &KeySource,
    ) -> Result<Option<SourceRows>> {
        let mut rows = source.new_rows();
        let plan = LogicalPlanBuilder::from(source.plan.clone())
            .limit(0, Some(rows.max_rows + 1))?
            .build()?;
        let planner = session.query_planner();
        let physical = planner.create_physical_plan(&plan, session).await?;

        let mut output = self
            .start_subquery(query_ctx, session.clone(), physical, None)
            .await?;
        let mut fits = true;
        while fits && let Some(batch) = output.stream.try_next().await? {
            fits = rows.append(&batch)?;
        }
        finish_subquery(output, query_ctx).await;
        Ok(fits.then_some(rows))
    }

    /// Returns the unoptimized logical plan of the query `text`, after `rewrite`.
    pub(crate) async fn logical_plan(
        &self,
        session: &SessionState,
        text: &SqlText<'_>,
        rewrite: Option<&dyn StatementRewrite>,
    ) -> Result<LogicalPlan> {
        let plan = self.unchecked_plan(session, text, rewrite).await?;
        rules::check(&plan)?;
        Ok(apply_number_types(plan)?)
    }

    async fn unchecked_plan(
        &self,
        session: &SessionState,
        text: &SqlText<'_>,
        last_rewrite: Option<&dyn StatementRewrite>,
    ) -> Result<LogicalPlan> {
        let options = ParseOptions {
            dialect: self.options.dialect,
            // The columns of the query inside a command may be stored, and need plain names.
            names_columns: self.options.is_postgres_session() && text.sql == self.sql,
            keeps_series_names: false,
            parameters: Some(&self.options.parameters),
            last_rewrite,
        };
        let plan = plan_statement(session, text, options).await?;
        let plan = expand_device_states(plan)?;
        self.authorize_plan(&plan)?;
        Ok(plan)
    }

    /// Rewrites the subqueries of `plan`, and replaces the uncorrelated scalar ones with their values,
    /// innermost first. Returns whether there were any.
    pub(crate) async fn resolve_subqueries(
        &self,
        query_ctx: &Arc<QueryContext>,
        session: &SessionState,
        plan: LogicalPlan,
    ) -> Result<(LogicalPlan, bool)> {
        let plan = rules::before_analyzer(plan, session)?;
        let mut results = SubqueryResults::default();
        for subquery in find_scalar_subqueries(&plan)?.into_iter().rev() {
            if !results.contains(&subquery) {
                let subquery_plan = results.inline_into(subquery.subquery.as_ref().clone())?;
                let value = self
                    .evaluate_scalar(query_ctx, session, subquery_plan)
                    .await?;
                results.insert(subquery, value);
            }
        }
        if results.is_empty() {
            Ok((plan, false))
        } else {
            Ok((results.inline_into(plan)?, true))
        }
    }

    /// Executes `plan` and returns its single value.
    pub(crate) async fn evaluate_scalar(
        &self,
        query_ctx: &Arc<QueryContext>,
        session: &SessionState,
        plan: LogicalPlan,
    ) -> Result<ScalarValue> {
        rules::ensure_no_stray_work_table(&plan)?;
        // Two rows are enough to detect that there is more than one.
        let plan = LogicalPlanBuilder::from(plan).limit(0, Some(2))?.build()?;
        let session = ScanInputs::of(&plan)?.attach_to(session.clone());
        let plan = session.optimize(&plan)?;
        let planner = session.query_planner();
        let physical_plan = planner.create_physical_plan(&plan, &session).await?;
        let mut output = self
            .start_subquery(query_ctx, session, physical_plan, Some(&plan))
            .await?;

        let mut value = ScalarValue::try_from(output.stream.schema().field(0).data_type())?;
        let mut count = 0;
        while let Some(batch) = output.stream.try_next().await? {
            count += batch.num_rows();
            if count > 1 {
                return Err(Error::sql(
                    "scalar subquery returned more than one row: select one with LIMIT 1 or an \
                     aggregate",
                ));
            }
            if batch.num_rows() == 1 {
                value = ScalarValue::try_from_array(batch.column(0), 0)?;
            }
        }

        finish_subquery(output, query_ctx).await;
        Ok(value)
    }

    /// Starts a plan whose result is needed to plan the statement.
    async fn start_subquery(
        &self,
        query_ctx: &Arc<QueryContext>,
        session: SessionState,
        physical: Arc<dyn ExecutionPlan>,
        logical: Option<&LogicalPlan>,
    ) -> Result<PlanOutput> {
        let shards = scanned_shards(&physical);
        let mode = self.execution_mode(query_ctx, &shards).await?;
        if mode == ExecutionMode::Distributed {
            // The subquery's stages end before the main query's stages start, and both must use the
            // same read views.
            let placement = query_ctx.placement();
            let others = placement
                .nodes_of(&shards)
                .into_iter()
                .filter(|node| *node != placement.local_node());
            try_join_all(others.map(|node| client::pin_context(query_ctx, node))).await?;
        }

        self.run_plan(query_ctx, Some(session), physical, logical, &shards, mode)
            .await
    }
}

/// Returns the plan that DataFusion's SQL planner makes of `text`.
async fn plan_statement(
    session: &SessionState,
    text: &SqlText<'_>,
    options: ParseOptions<'_>,
) -> Result<LogicalPlan> {
    let optimizations = QueryContext::from_config(session.config())?.optimizations;
    let mut statement = text.to_statement(session, options)?;
    if optimizations == Optimizations::On && remove_wildcard(&mut statement) {
        if let Ok(mut plan) = session.statement_to_plan(statement).await
            && restore_wildcard(&mut plan)
        {
            return Ok(plan);
        }
        // An error is reported in terms of the text, by planning that.
        statement = text.to_statement(session, options)?;
    }

    match session.statement_to_plan(statement).await {
        Err(error) if named_casts::is_duplicate_name(&error) => {
            let mut statement = text.to_statement(session, options)?;
            if !sql_statement(&mut statement).is_some_and(named_casts::rewrite_casts) {
                return Err(error.into());
            }
            // If this fails too, report the error about the text that the user wrote.
            let plan = session.statement_to_plan(statement).await;
            Ok(plan.map_err(|_| error)?)
        }
        plan => Ok(plan?),
    }
}

/// Ends a subquery, and adds the statistics of other nodes to those of the query.
pub(crate) async fn finish_subquery(output: PlanOutput, query_ctx: &Arc<QueryContext>) {
    drop(output.stream);
    if let Some(plan) = output.distributed_plan {
        collect_remote_stats(plan, query_ctx).await;
    }
}
