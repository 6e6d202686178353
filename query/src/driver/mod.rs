//! Drives one statement from its admission to its result stream.
//!
//! [`Executor::run`] admits a statement and starts its task. Each attempt runs it as a command or as
//! a query. Nothing is sent to the client until more than one batch of rows, or the end, is
//! available, because until then `retry` can start another attempt.

mod device_view;
mod retry;
mod unoptimized_plan;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use cluster::{Permission, trace};
use datafusion::sql::sqlparser::tokenizer::Token;
use futures::FutureExt;
use sql::runtime::accounting::MemoryAccount;
use sql::runtime::cancel::{AbandonOnDrop, AbortOnDrop};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tracing::Instrument;

use crate::Result;
use crate::catalog::compat::database_alias;
use crate::catalog::parser::SqlText;
use crate::commands::run::CommandContext;
use crate::commands::syntax::kind::CommandKind;
use crate::commands::syntax::parser;
use crate::error::Error;
use crate::execution::output::{
    CancellableRunner, PlanOutput, ResultSenders, StartedQuery, fail_before_rows,
};
use crate::execution::{ExecutionScope, Executor, FailedAttempt, QueryExecution, QueryRequest};
use crate::runtime::context::QueryContext;
use crate::runtime::memory::pool::QueryMemoryPool;
use crate::runtime::panic_guard::{self, PanicGuard};
use crate::runtime::registry::{AdmissionRequest, QueryPermit};
use crate::runtime::result_stream::{RESULT_CHANNEL_CAPACITY, ResultStream, wait_for_cancellation};

impl Executor {
    /// Runs one statement on `runtime`, and returns once its first rows are available.
    pub(crate) async fn run(
        self: &Arc<Executor>,
        request: QueryRequest<'_>,
        runtime: &Handle,
    ) -> Result<ResultStream> {
        let started = Instant::now();
        let permit = self.admit(&request).await?;
        let id = permit.id;
        let cancellation = permit.cancellation.clone();
        let mut killed = permit.killed.clone();
        let abandon_guard = AbandonOnDrop(cancellation.clone());

        let (sender, receiver) = mpsc::channel(RESULT_CHANNEL_CAPACITY);
        let (header_sender, header_receiver) = oneshot::channel();
        let execution = QueryExecution::new(self.clone(), request);
        let driver = execution
            .start(permit, (header_sender, sender), runtime)
            .await;

        let header = tokio::select! {
            biased;
            header = header_receiver => header,
            e = wait_for_cancellation(&cancellation, &mut killed) => return Err(e),
        }
        .map_err(|_| Error::Internal {
            message: "the query ended without a result".to_owned(),
        })??;
        Ok(ResultStream {
            id,
            schema: header.schema,
            is_small: header.is_small,
            receiver,
            current: None,
            query_ctx: header.query_ctx,
            killed,
            started,
            finished: false,
            _abandon_guard: abandon_guard,
            _driver: driver,
        })
    }

    /// Registers the statement with its timeout. Fails if a concurrency limit is reached.
    async fn admit(&self, request: &QueryRequest<'_>) -> Result<QueryPermit> {
        let kind = CommandKind::of(request.sql);
        let is_maintenance = kind.as_ref().is_some_and(CommandKind::is_maintenance);
        let timeout = self.options.timeout_for(&request.options, is_maintenance);
        let request = AdmissionRequest {
            database: request.database,
            sql: request.sql,
            access: &request.options.access,
            process_id: request.options.process_id,
            application: request
                .options
                .settings
                .get("application_name")
                .map_or("", String::as_str),
            started: request.now,
            timeout,
            caller_deadline: request.options.caller_deadline,
            is_forwarded: request.scope == ExecutionScope::Local,
            is_query_management: kind.as_ref().is_some_and(CommandKind::is_query_management),
            is_audited: self.options.audit_reads && !request.options.describe_only,
        };
        let permit = self.registry.admit(request).await.inspect_err(|_| {
            self.metrics.rejected.inc();
        })?;

        let pool = self.sessions.pool().downcast_ref::<QueryMemoryPool>();
        if let Some((pool, share)) = pool.zip(permit.memory_share()) {
            pool.attach(&permit.cancellation, share);
        }
        Ok(permit)
    }
}

impl QueryExecution {
    /// Starts the statement and returns the task that drives it. There is none if a forwarded
    /// statement has a small result, which is sent from the caller's thread.
    async fn start(
        self,
        mut permit: QueryPermit,
        senders: ResultSenders,
        runtime: &Handle,
    ) -> Option<AbortOnDrop<()>> {
        let span = tracing::info_span!("query", id = permit.id, database = &*self.database);
        let forwarded = Box::pin(self.try_forward(&mut permit).instrument(span.clone())).await;
        let pool = self.executor.sessions.pool().clone();
        let driver = match forwarded {
            Some(Ok(query)) if query.is_small() => {
                let sending = query.send_results(permit, senders, PanicGuard::new(None), pool);
                Box::pin(sending.instrument(span)).await;
                return None;
            }
            Some(Ok(query)) => {
                let query_key = panic_guard::next_query_key();
                let guard = PanicGuard::new(Some(query_key.clone()));
                let sending = query
                    .send_results(permit, senders, guard, pool)
                    .instrument(span);
                runtime.spawn(panic_guard::with_query_key(query_key, sending))
            }
            not_forwarded => {
                let failure = not_forwarded.and_then(Result::err);
                let driving = self.drive(failure, permit, senders).instrument(span);
                runtime.spawn(trace::with_trace(trace::current(), driving))
            }
        };
        Some(AbortOnDrop(driver))
    }

    /// Runs the statement and sends its result to the client. `previous_failure` is an attempt that
    /// has already failed.
    async fn drive(
        mut self,
        previous_failure: Option<FailedAttempt>,
        mut permit: QueryPermit,
        senders: ResultSenders,
    ) {
        let query_key = panic_guard::next_query_key();
        let guard = PanicGuard::new(Some(query_key.clone()));
        let pool = self.executor.sessions.pool().clone();
        let work = async move {
            if let Err(e) = self.resolve_scope(&mut permit).await {
                return fail_before_rows(permit, senders.0, e);
            }
            match self.first_rows(previous_failure, &mut permit).await {
                Ok(query) => query.send_results(permit, senders, guard, pool).await,
                Err(e) => fail_before_rows(permit, senders.0, e),
            }
        };
        panic_guard::with_query_key(query_key, work).await;
    }

    /// Reads the devices that a table assigns to the client. All attempts and scans use this one set.
    async fn resolve_scope(&mut self, permit: &mut QueryPermit) -> Result<()> {
        let access = &mut self.options.access;
        if access.scope().is_some_and(|scope| scope.is_unresolved()) {
            let resolving = self.executor.cluster.scope_service().resolve(access);
            let runner = CancellableRunner(permit.cancellation.clone());
            runner.run(permit, Box::pin(resolving)).await??;
        }
        Ok(())
    }

    /// Runs the statement up to its first rows, charged to its memory account. That includes
    /// planning, which folds constants that may be large.
    async fn first_rows(
        &self,
        previous_failure: Option<FailedAttempt>,
        permit: &mut QueryPermit,
    ) -> Result<StartedQuery> {
        let pool = self.executor.sessions.pool();
        let account = MemoryAccount::current_or_new(&**pool, &permit.cancellation)?;
        let started = account
            .charge_future(pin!(self.start_with_retries(previous_failure, permit)))
            .await
            .map_err(|e| self.side_effects.annotate(e));

        match self.audit_event.lock().take() {
            Some(event) => event.finish(started),
            None => started,
        }
    }

    /// Runs one attempt: checks the limits, then executes a command or plans and starts a query.
    async fn start_attempt(&self, query_ctx: &Arc<QueryContext>) -> Result<PlanOutput> {
        let text = SqlText::new(&self.sql, self.executor.options.max_sql_bytes)
            .inspect_err(|_| self.count_rejection())?;
        self.start_statement(query_ctx, &text)
            .await
            .map_err(|e| self.blame_restore(e, &text))
            .map_err(|e| e.with_hint(&text.tokens, &query_ctx.catalog, &self.database))
    }

    /// Replaces the error for a missing name if the statement may refer to a database that is being
    /// restored, which the catalog lacks.
    fn blame_restore(&self, e: Error, text: &SqlText<'_>) -> Error {
        if !e.is_not_found() {
            return e;
        }
        let words = text.tokens.iter().filter_map(|token| match &token.token {
            Token::Word(word) => Some(word.value.as_str()),
            _ => None,
        });
        let access = &self.options.access;
        let is_allowed = |name: &&str| {
            access.allows(Permission::Read, Some(name))
                || access.allows(Permission::Write, Some(name))
        };

        let metadata = self.executor.cluster.metadata();
        let mut names = words.chain([&*self.database]).filter(is_allowed);
        let restoring = names.find_map(|name| metadata.ensure_not_restoring(name).err());
        restoring.map_or(e, Error::from)
    }

    fn count_rejection(&self) {
        self.executor.metrics.rejected.inc();
    }

    /// Checks the client's permission, and starts the statement as a query or as a command.
    async fn start_statement(
        &self,
        query_ctx: &Arc<QueryContext>,
        text: &SqlText<'_>,
    ) -> Result<PlanOutput> {
        let alias = database_alias(self.options.dialect);
        match parser::parse(&text.tokens, &self.database, alias)
            .inspect_err(|_| self.count_rejection())?
        {
            None => {
                query_ctx.stats.is_query.store(true, Ordering::Relaxed);
                self.authorize_query(query_ctx, text)?;
                self.start_query(query_ctx, text).await
            }
            Some(command) => {
                let context = CommandContext::new(self, query_ctx);
                context.run(command, &text.tokens).boxed().await
            }
        }
    }
}
