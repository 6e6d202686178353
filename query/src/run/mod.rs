//! One statement's journey: placed, planned, run where its shards are, answered.
//!
//! The steps are [`Question::begin`] and [`Question::execute`]. More rows than make one batch, or the end, are awaited before the asker hears
//! anything, because until then a query can begin [`anew`].
//!
//! | file | answers |
//! |---|---|
//! | `dialect`, `parameters`, `plan` | how a statement is read, gets its values and becomes a plan |
//! | `allowed` | may this plan run? (nothing that writes, nothing that touches the server's files) |
//! | `subqueries` | those that stand for one value, answered first |
//! | `begun` | the answer from its first rows on |

pub(crate) mod allowed;
mod anew;
pub(crate) mod begun;
pub(crate) mod dialect;
mod parameters;
pub(crate) mod plan;
mod subqueries;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster::Permission;
use cluster::peer::Lane;
use datafusion::arrow::array::{RecordBatch, StringArray};
use datafusion::arrow::datatypes::{DataType, Field, Schema};
use datafusion::common::DataFusionError;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{ExecutionPlan, execute_stream};
use datafusion::sql::sqlparser::tokenizer::TokenWithSpan;
use futures::{TryStreamExt, stream};
use model::{NodeId, ShardId, Timestamp};

use self::begun::{Answering, Asker, Bound, Held, Rows, log};
use crate::catalog::{is_asked_about, is_readable};
use crate::command::Command;
use crate::command::carry_out::carry_out;
use crate::distribute::placement::{only_scans, shards_of};
use crate::distribute::{Avoid, Course, Placement, Purpose, calls, explained, spread, unless_refused};
use crate::engine::{Consistency, DEFAULT_MAX_LAG, Inner, Partial, RunOptions, Shortcuts, Verbs};
use crate::error::Error;
use crate::memory::heap::Payer;
use crate::panics::{self, Until};
use crate::plan_cache::{Form, MAX_TEXT_BYTES, Values};
use crate::running::Ticket;
use crate::scope::{self, Scope, Setting};
use crate::{Result, command, limits, wide_rows};

/// The attempt before all others: to pass a statement on as it is.
const PASSED_ON: u32 = u32::MAX;

/// Which nodes may work on a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// All that have a shard of it.
    Cluster,
    /// This one: another sent it here.
    Here,
}

/// One statement on its way.
pub(crate) struct Question {
    pub engine: Arc<Inner>,
    pub database: Arc<str>,
    pub sql: String,
    pub options: RunOptions,
    pub now: Timestamp,
    pub reach: Reach,
    /// Whether this node has caught up with the metadata group since the statement came.
    pub has_refreshed: AtomicBool,
}

/// An attempt that failed: its world, and why.
pub(crate) type Attempt = (Arc<Scope>, Error);

/// Begins the query, then passes its rows on. It may have `failed` in one attempt already.
pub(crate) async fn drive(question: Question, failed: Option<Attempt>, ticket: Ticket, asker: Asker) {
    let name = panics::name();
    panics::noted(name.clone(), driven(question, failed, ticket, asker, Until::now(Some(name)))).await;
}

async fn driven(question: Question, failed: Option<Attempt>, mut ticket: Ticket, asker: Asker, panics: Until) {
    // Planning computes constants, which may be large.
    let begun = match Payer::current_or_new(question.engine.sessions.pool(), &ticket.stop) {
        Ok(payer) => payer.pays_task(pin!(question.begin_or_begin_anew(failed, &mut ticket))).await,
        Err(e) => Err(e),
    };
    match begun {
        Ok(answering) => answering.pass_on(ticket, asker, panics).await,
        Err(e) => {
            log(&e);
            ticket.ended(Err(&e));
            let _ = asker.0.send(Err(e)); // Nobody waits if the asker has left.
        }
    }
}

impl Question {
    /// What another node answers that has all of what the statement is about, if that is known by its form: nothing is planned here, and no
    /// thread for queries is needed. `None`: it is not known.
    pub(crate) async fn pass_on(&self, ticket: &mut Ticket) -> Option<Result<Answering, Attempt>> {
        let options = &self.options;
        let is_usual = options.shortcuts == Shortcuts::On && options.partial == Partial::Refuse && options.parameters.is_empty();
        if self.reach != Reach::Cluster || self.sql.len() > MAX_TEXT_BYTES || !is_usual || self.engine.went_whole.is_empty() {
            return None;
        }
        let tokens = limits::tokens(&self.sql, self.engine.options.max_sql_bytes).ok()?;
        let access = &self.options.access;
        let (form, values) = Form::of(&self.database, access.only_database(), &tokens, &self.sql, self.now)?;
        if !self.engine.went_whole.knows(&form) || access.check(Permission::Read, Some(&self.database)).is_err() {
            return None;
        }
        let scope = Arc::new(self.scope(ticket, PASSED_ON, &Avoid::default(), scope::BATCH_ROWS));
        let (held, bound) = (Held(scope.clone()), Bound(ticket.stop.clone()));
        let passed_on = async {
            let Some(node) = self.node_by_form(&held, &form, &values).await? else { return Ok(None) };
            let rows = self.send_whole(&held, node, Lane::Statements, &self.sql).await?;
            Answering::begin(held, rows).await.map(Some)
        };
        let passed_on = bound.run(ticket, passed_on).await.and_then(|passed_on| passed_on);
        passed_on.map_err(|e| (scope, e)).transpose()
    }

    /// The world of one attempt.
    fn scope(&self, ticket: &Ticket, attempt: u32, avoid: &Avoid, batch_rows: usize) -> Scope {
        let cluster = &self.engine.cluster;
        let max_lag = match self.reach {
            Reach::Cluster => self.options.max_lag.unwrap_or(DEFAULT_MAX_LAG),
            // It is here that it should be read: one that is too old says so.
            Reach::Here => Duration::MAX,
        };
        let setting = Setting {
            database: self.database.clone(),
            run: format!("{}-{}-{}-{attempt}", cluster.node_id(), cluster.this_node().incarnation, ticket.id).into(),
            now: self.now,
            placement: Placement::take(cluster, self.options.consistency, max_lag, avoid),
            map: cluster.shard_map(),
            batch_rows,
        };
        Scope::new(cluster.clone(), setting, &self.options, ticket)
    }

    /// The steps of every statement: bounds, command or plan, execution. A command `acts`: it is not begun anew, because part
    /// of it may be done.
    async fn begin(&self, scope: &Arc<Scope>, acts: &AtomicBool) -> Result<Rows> {
        let tokens = limits::tokens(&self.sql, self.engine.options.max_sql_bytes).inspect_err(|_| self.count_refused())?;
        self.command_or_question(scope, &tokens, acts).await.map_err(|e| e.with_way_out(&tokens, &scope.catalog))
    }

    fn count_refused(&self) {
        self.engine.metrics.refused.inc();
    }

    async fn command_or_question(&self, scope: &Arc<Scope>, tokens: &[TokenWithSpan], acts: &AtomicBool) -> Result<Rows> {
        let access = &self.options.access;
        match command::parse(tokens, &self.database).inspect_err(|_| self.count_refused())? {
            None => {
                access.check(Permission::Read, Some(&self.database))?;
                self.execute(scope, &self.sql, tokens).await
            }
            Some(Command::Show { sql, of }) => {
                access.check(Permission::Read, Some(&self.database))?;
                if let Some(of) = of {
                    Box::pin(self.refuse_old_catalog(scope)).await?;
                    of.check(&scope.catalog)?;
                }
                let tokens = limits::tokens(&sql, self.engine.options.max_sql_bytes)?;
                self.execute(scope, &sql, &tokens).await
            }
            Some(command) if self.options.verbs == Verbs::Ask => Err(Error::ReadOnly { what: command.name().to_owned() }),
            Some(command) => {
                let (permission, database) = command.needs(&self.database, access.only_database().map(|only| &**only));
                access.check(permission, database)?;
                acts.store(true, Ordering::Relaxed);
                said(Box::pin(carry_out(command, &self.database, access.only_database(), &self.engine)).await?).map(Rows::from)
            }
        }
    }

    /// The steps of every question: a plan, the nodes of its shards, the rows. What many questions do not need is boxed: the whole
    /// task would be as large, and is moved several times.
    async fn execute(&self, scope: &Arc<Scope>, sql: &str, tokens: &[TokenWithSpan]) -> Result<Rows> {
        if is_asked_about(tokens, &self.database) {
            Box::pin(self.refuse_old_catalog(scope)).await?;
        }
        if !is_readable(&scope.catalog, &self.database) {
            return Err(Error::NoDatabase { name: self.database.to_string() });
        }
        let is_usual = scope.shortcuts == Shortcuts::On && scope.batch_rows == scope::BATCH_ROWS;
        let keeps = is_usual && self.options.parameters.is_empty();
        let form = keeps.then(|| Form::of(&scope.database, scope.only.as_ref(), tokens, sql, self.now)).flatten();
        let planned = form.clone();
        let mut has_answers = false;
        let mut made_of = None;
        let kept = form.as_ref().and_then(|(form, values)| self.engine.plans.get(scope, form, values));
        let (plan, session) = match kept {
            Some(plan) => {
                self.engine.metrics.plans_reused.inc();
                (plan, None)
            }
            None => {
                let session = self.engine.sessions.session(scope, &self.engine, self.now);
                let (logical, plan, answered) = Box::pin(self.plan(scope, &session, sql)).await?;
                // What stands in the place of a subquery is of this run.
                has_answers = answered;
                if let Some((form, values)) = form.filter(|_| !has_answers) {
                    self.engine.plans.keep(scope, form, values, &logical, &plan);
                }
                let plan = match &logical {
                    LogicalPlan::Explain(explain) if !scope.placement().is_alone() => {
                        Box::pin(explained(&self.engine, scope, &session, explain, plan)).await?
                    }
                    _ => plan,
                };
                made_of = Some(logical);
                (plan, Some(session))
            }
        };
        let shards = shards_of(&plan);
        let course = self.course(scope, &shards).await?;
        // Whoever gets a whole statement knows nothing of shards that may be left out.
        let whole = scope.partial == Partial::Refuse;
        let goes_whole = whole && !has_answers && matches!(course, Course::There(_)) && scope.only.is_none() && only_scans(&plan);
        if let (Reach::Cluster, true, Some((form, values))) = (self.reach, whole, planned) {
            let one = shards.first().copied().filter(|_| goes_whole && shards.len() == 1);
            self.engine.went_whole.note(scope, form, &values, one);
        }
        match course {
            Course::There(node) if goes_whole => self.send_whole(scope, node, Lane::Plans, sql).await,
            course => self.run_plan(scope, session, plan, made_of.as_ref(), &shards, course).await,
        }
    }

    /// Has the statement begin anew if its catalog lacks what was decided before it came.
    async fn refuse_old_catalog(&self, scope: &Scope) -> Result<()> {
        if scope.consistency == Consistency::Stale || self.has_refreshed.load(Ordering::Relaxed) {
            return Ok(());
        }
        let unknown = |e| Error::Later { why: format!("{e}; with consistency=stale this node lists what it has heard of") };
        scope.cluster.refresh().await.map_err(unknown)?;
        self.has_refreshed.store(true, Ordering::Relaxed);
        match scope.cluster.catalog().version > scope.catalog.version {
            true => Err(Error::StaleSchema { message: "there are newer tables or columns than the statement has seen".to_owned() }),
            false => Ok(()),
        }
    }

    /// The rows of a plan that is not sent whole.
    async fn run_plan(
        &self,
        scope: &Arc<Scope>,
        session: Option<SessionState>,
        plan: Arc<dyn ExecutionPlan>,
        made_of: Option<&LogicalPlan>,
        shards: &BTreeSet<ShardId>,
        course: Course,
    ) -> Result<Rows> {
        match course {
            Course::Spread => {
                let session = session.unwrap_or_else(|| self.engine.sessions.session(scope, &self.engine, self.now));
                let (plan, session) = Box::pin(spread(&self.engine, scope, session, plan, made_of, Purpose::Run)).await?;
                let context = session.task_ctx();
                let plan = wide_rows::bounded(plan, scope.batch_rows, context.memory_pool())?;
                scope.await_lag();
                shards.iter().for_each(|shard| scope.touch(*shard));
                Ok(Rows { stream: unless_refused(execute_stream(plan.clone(), context)?, scope.clone()), spread: Some(plan) })
            }
            // What is elsewhere is read from there, row by row.
            Course::Here | Course::There(_) => {
                // A plan that was kept has its functions.
                let context = session.map_or_else(|| self.engine.sessions.bare_context(scope), |session| session.task_ctx());
                let plan = wide_rows::bounded(plan, scope.batch_rows, context.memory_pool())?;
                Ok(execute_stream(plan, context)?.into())
            }
        }
    }

    /// The other node that has all of what a statement of this form is about, if that is known without a plan. Whoever may ask one
    /// database only has forms of their own, none of which ever went whole.
    async fn node_by_form(&self, scope: &Scope, form: &Form, values: &Values) -> Result<Option<NodeId>> {
        let Some(shard) = self.engine.went_whole.shard(scope, form, values) else { return Ok(None) };
        match self.course(scope, &BTreeSet::from([shard])).await? {
            Course::There(node) => Ok(Some(node)),
            _ => Ok(None),
        }
    }

    /// Where a plan that reads these shards is run.
    async fn course(&self, scope: &Scope, shards: &BTreeSet<ShardId>) -> Result<Course> {
        scope.find(shards).await;
        let placement = scope.placement();
        for &shard in shards.iter().filter(|shard| placement.node_of(**shard).is_none()) {
            match scope.partial {
                Partial::Allow => scope.leave_out(shard)?,
                Partial::Refuse => return Err(cluster::Error::NoLeader { shard }.into()),
            }
        }
        let course = placement.course(shards);
        match (self.reach, course) {
            (Reach::Cluster, _) | (_, Course::Here) => Ok(course),
            (Reach::Here, _) => {
                let shard = shards.iter().find(|shard| placement.node_of(**shard) != Some(placement.me())).copied().unwrap_or(ShardId(0));
                Err(Error::Elsewhere { shard, why: format!("shard {shard} is not led by the node that was asked for it") })
            }
        }
    }

    async fn send_whole(&self, scope: &Arc<Scope>, node: NodeId, lane: Lane, sql: &str) -> Result<Rows> {
        let statement = calls::Statement { sql: sql.to_owned(), parameters: self.options.parameters.clone() };
        let (schema, rows) = calls::run(scope.clone(), node, lane, &statement).await?;
        let stream: SendableRecordBatchStream = Box::pin(RecordBatchStreamAdapter::new(schema, rows.map_err(Error::inside)));
        Ok(stream.into())
    }
}

/// A command's answer: one row that says what was done.
fn said(what: String) -> Result<SendableRecordBatchStream> {
    let schema = Arc::new(Schema::new(vec![Field::new("result", DataType::Utf8, false)]));
    let row = RecordBatch::try_new(schema.clone(), vec![Arc::new(StringArray::from(vec![what]))]).map_err(DataFusionError::from)?;
    Ok(Box::pin(RecordBatchStreamAdapter::new(schema, stream::iter([Ok(row)]))))
}
