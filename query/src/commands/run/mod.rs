//! Authorizes a command and selects the code that runs it.

mod admin;
mod alert_columns;
mod alert_sensors;
mod create_alert;
pub(crate) mod delete;
mod erase;
mod insert;
mod load;
mod materialized_view;
mod plain_view;
mod preview;
mod replication;
mod show_create;
mod undo;

use std::sync::Arc;

use cluster::{AuditEvent, Cluster};
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::tokenizer::TokenWithSpan;
use futures::FutureExt;
use futures::future::BoxFuture;

use self::admin::alter_table;
use self::undo::{purge, undrop};
use super::syntax::alter_table::{Action, AlterTable};
use super::syntax::parser::{Command, ShowTarget};
use crate::Result;
use crate::catalog::parser::{SqlText, StatementRewrite};
use crate::error::Error;
use crate::execution::QueryExecution;
use crate::execution::describe::describe_command;
use crate::execution::outcome::CommandOutcome;
use crate::execution::output::PlanOutput;
use crate::execution::side_effects::{Progress, SideEffects};
use crate::options::{AccessMode, RunOptions};
use crate::runtime::context::QueryContext;

/// One attempt of a command.
pub(crate) struct CommandContext<'a> {
    /// Plans and runs the queries inside the command.
    execution: &'a QueryExecution,
    query_ctx: &'a Arc<QueryContext>,
    cluster: &'a Arc<Cluster>,
    /// The database of unqualified table names.
    database: &'a str,
    sql: &'a str,
    options: &'a RunOptions,
    side_effects: &'a SideEffects,
}

impl<'a> CommandContext<'a> {
    pub(crate) fn new(execution: &'a QueryExecution, query_ctx: &'a Arc<QueryContext>) -> Self {
        CommandContext {
            execution,
            query_ctx,
            cluster: &execution.executor.cluster,
            database: &execution.database,
            sql: &execution.sql,
            options: &execution.options,
            side_effects: &execution.side_effects,
        }
    }

    /// Runs, previews or describes `command`, if the request and the client's token allow it.
    pub(crate) async fn run(
        &self,
        command: Command,
        tokens: &[TokenWithSpan],
    ) -> Result<PlanOutput> {
        self.authorize(&command)?;
        if self.options.previews_irreversible
            && let Some(preview) = self.preview(&command).boxed().await?
        {
            return Ok(preview);
        }
        if !self.options.describe_only {
            let mut event = self.execution.audit_event.lock();
            *event = event.take().or_else(|| self.start_audit(&command));
        }

        let cluster = self.cluster;
        let only_database = self.options.access.only_database();
        let running = match command {
            Command::Show { sql, target } => self.show(sql, target).boxed(),
            Command::Insert(ref insert) => self.run_insert(insert, tokens).boxed(),
            Command::Copy(ref copy) => self.run_copy(copy).boxed(),
            Command::Delete(ref delete) => self.run_delete(delete).boxed(),
            Command::Update(ref update) => self.run_update(update).boxed(),
            Command::Erase(ref erase) => self.run_erase(erase).boxed(),
            Command::AllowDevices { database, devices } => {
                self.apply(self.allow_devices(database, devices))
            }
            Command::CreateView(ref create) => self.respond(self.create_view(create)),
            Command::CreatePlainView(ref create) => self.respond(self.create_plain_view(create)),
            Command::DropPlainView {
                name,
                if_exists,
                checks_readers,
            } => self.apply(self.drop_plain_view(name, if_exists, checks_readers)),
            Command::ShowCreate { name } => self.show_create(name).boxed(),
            Command::CreateAlert(ref create) => self.respond(self.create_alert(create)),
            Command::AlterTable(AlterTable {
                ref name,
                if_exists,
                action: Action::Load(ref load),
                ..
            }) => self.respond(self.load_view(name, if_exists, load)),
            Command::AlterTable(alter) => {
                let options = &self.execution.executor.options;
                self.apply(alter_table(cluster, options, self.database, alter))
            }
            Command::Undrop(statement) => self.respond(undrop(self, statement)),
            Command::PurgeDropped { id } => self.apply(purge(cluster, only_database, id)),
            Command::Flush { table } => self.apply(self.flush(table)),
            Command::Compact { table } => self.apply(self.compact(table)),
            Command::CreateDatabase {
                name,
                if_not_exists,
                routing_tag,
                retention_ns,
                options,
            } => self.apply(self.create_database(
                name,
                if_not_exists,
                routing_tag,
                retention_ns,
                options,
            )),
            Command::CreateTable {
                name,
                if_not_exists,
                definition,
            } => self.apply(self.create_table(name, if_not_exists, definition)),
            Command::DropDatabase {
                name,
                if_exists,
                removal,
            } => self.apply(self.drop_database(name, if_exists, removal)),
            Command::DropTable {
                name,
                if_exists,
                removal,
            } => self.apply(self.drop_table(name, if_exists, removal)),
            Command::AlterDatabase {
                database,
                device_tag,
                retention_ns,
                options,
                removal,
            } => self.apply(self.alter_database(
                database,
                device_tag,
                retention_ns,
                options,
                removal,
            )),
            Command::DropView {
                name,
                if_exists,
                removal,
            } => self.respond(self.drop_view(name, if_exists, removal)),
            Command::DropAlert { name, if_exists } => self.apply(self.drop_alert(name, if_exists)),
            Command::Replication(statement) => self.respond(self.run_replication(statement)),
            Command::KillQuery { id } => self.apply(self.kill_query(id)),
        };
        running.await
    }

    fn authorize(&self, command: &Command) -> Result<()> {
        let is_read = matches!(command, Command::Show { .. } | Command::ShowCreate { .. });
        if self.options.access_mode == AccessMode::ReadOnly && !is_read {
            return Err(Error::ReadOnly {
                statement: command.name().to_owned(),
            });
        }

        let access = &self.options.access;
        let only_database = access.only_database().map(|name| &**name);
        let (permission, database) = command.required_permission(self.database, only_database);
        let allowed = access.check(permission, database).and_then(|()| {
            let Some(name) = command.written_table() else {
                return Ok(());
            };
            let database = name.database.as_deref().unwrap_or(self.database);
            let tokens = self.cluster.token_service();
            tokens.check_may_assign(access, database, &name.table)
        });
        allowed.map_err(|forbidden| {
            if let Some(event) = self.start_audit(command) {
                event.deny();
            }
            forbidden.into()
        })
    }

    fn start_audit(&self, command: &Command) -> Option<AuditEvent> {
        let object = command.audited_object(self.database)?;
        Some(AuditEvent::start(
            &self.options.access,
            command.name(),
            &object,
        ))
    }

    /// Runs or describes a command whose result is a status message.
    fn respond<'f, T: Into<CommandOutcome>>(
        &'f self,
        command: impl Future<Output = Result<T>> + Send + 'f,
    ) -> BoxFuture<'f, Result<PlanOutput>> {
        if self.options.describe_only {
            let outcome = CommandOutcome::Message(String::new());
            return std::future::ready(Ok(describe_command(&outcome, Vec::new()))).boxed();
        }
        command
            .map(|message| Ok(Into::<CommandOutcome>::into(message?).into()))
            .boxed()
    }

    /// Like [`respond`](Self::respond), for a command that must not be retried once it has started.
    fn apply<'f>(
        &'f self,
        command: impl Future<Output = Result<String>> + Send + 'f,
    ) -> BoxFuture<'f, Result<PlanOutput>> {
        self.side_effects.set(Progress::Started);
        self.respond(command)
    }

    async fn show(&self, mut sql: String, target: Option<ShowTarget>) -> Result<PlanOutput> {
        if let Some(target) = target {
            self.ensure_fresh_catalog().await?;
            target.ensure_exists(&self.query_ctx.catalog)?;
            sql = self.view_columns_query(&target).unwrap_or(sql);
        }
        let mut text = SqlText::new(&sql, self.execution.executor.options.max_sql_bytes)?;
        text.is_show = true;
        self.execution.start_query(self.query_ctx, &text).await
    }

    /// Returns the logical plan of `sql`, the query inside the command, after `rewrite`.
    async fn plan_query(
        &self,
        session: &SessionState,
        sql: &str,
        rewrite: Option<&dyn StatementRewrite>,
    ) -> Result<LogicalPlan> {
        let text = SqlText::new(sql, self.execution.executor.options.max_sql_bytes)?;
        self.execution.logical_plan(session, &text, rewrite).await
    }

    fn new_session(&self) -> SessionState {
        self.execution.new_session(self.query_ctx)
    }

    async fn ensure_fresh_catalog(&self) -> Result<()> {
        self.execution.ensure_fresh_catalog(self.query_ctx).await
    }
}
