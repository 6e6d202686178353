//! Statements without rows: commands, `SET` and transaction blocks.
//!
//! Every statement commits at once. A transaction block exists only because drivers open one by
//! default, so it must never suggest that a change can be undone.

use pgwire::messages::response::{EmptyQueryResponse, NoticeResponse};
use query::CommandOutcome;
use query::client_session::{
    Bound, CommandKind, Control, PreparedStatement, StatementKind, TRANSACTION_READ_ONLY,
};

use super::connection::Connection;
use super::error::{FEATURE_NOT_SUPPORTED, PgError, Result, response_fields};

/// An open transaction block.
#[derive(Default)]
pub(super) struct Transaction {
    /// Whether a statement in the block has changed the database.
    has_changes: bool,
}

/// Returns the tag of `CommandComplete`, from which drivers take the number of affected rows.
pub(super) fn complete_tag(keywords: &str, rows: Option<u64>) -> String {
    match rows {
        None => keywords.to_owned(),
        // The 0 was once the object id of the row.
        Some(rows) if keywords == "INSERT" => format!("INSERT 0 {rows}"),
        Some(rows) if keywords.starts_with("CREATE") => format!("SELECT {rows}"),
        Some(rows) => format!("{keywords} {rows}"),
    }
}

impl Connection {
    /// Executes any statement but a query.
    pub(super) async fn execute_without_rows(
        &mut self,
        statement: &PreparedStatement,
        bound: &Bound,
    ) -> Result<()> {
        match statement.kind() {
            StatementKind::Empty | StatementKind::Query => {
                self.writer.send(EmptyQueryResponse::new())
            }
            StatementKind::Control(control) => {
                let tag = self.execute_control(control)?;
                self.send_complete(tag)
            }
            StatementKind::Command(CommandKind {
                tag,
                is_change,
                is_destructive,
            }) => {
                self.ensure_allowed_in_transaction(statement)?;
                // The change is recorded first, because a cancel request drops this future.
                let had_changes = self.has_changes();
                self.set_has_changes(had_changes || *is_change);
                match self.session.execute_command(bound).await {
                    Ok(outcome) => {
                        // The message says how the change can be undone, what a view is missing, or
                        // which columns have become tags or labels.
                        let shows_message = *is_destructive
                            || matches!(
                                &**tag,
                                "CREATE TABLE" | "CREATE MATERIALIZED VIEW" | "CREATE ALERT"
                            );
                        let notices = match &outcome {
                            CommandOutcome::Message(message) if shows_message => vec![message],
                            CommandOutcome::RowsWithNotice(_, notice)
                            | CommandOutcome::MessageWithNotice(_, notice) => vec![notice],
                            CommandOutcome::Change(report) => {
                                report.notice.iter().chain([&report.remark]).collect()
                            }
                            _ => Vec::new(),
                        };
                        for message in notices {
                            let fields = response_fields("NOTICE", "00000", message);
                            self.writer.send(NoticeResponse::new(fields))?;
                        }
                        self.send_complete(&complete_tag(tag, outcome.rows()))
                    }
                    Err(error) => {
                        if !error.may_have_changed_rows() {
                            self.set_has_changes(had_changes);
                        }
                        Err(PgError::in_statement(error, statement))
                    }
                }
            }
        }
    }

    /// Rejects a statement that may remove data while a transaction block is open, and any change in
    /// a read-only transaction.
    pub(super) fn ensure_allowed_in_transaction(
        &self,
        statement: &PreparedStatement,
    ) -> Result<()> {
        match statement.kind() {
            StatementKind::Command(CommandKind {
                tag,
                is_change: true,
                ..
            }) if self.session.is_read_only() => Err(PgError::new(
                "25006",
                format!(
                    "cannot execute {tag} in a read-only transaction: use BEGIN READ WRITE, or SET \
                     default_transaction_read_only = off"
                ),
            )),
            StatementKind::Command(CommandKind {
                tag,
                is_destructive: true,
                ..
            }) if self.transaction.is_some() => Err(PgError::new(
                "25001",
                format!(
                    "{tag} cannot run inside a transaction block, because it cannot be rolled \
                     back: enable autocommit"
                ),
            )),
            _ => Ok(()),
        }
    }

    pub(super) fn has_changes(&self) -> bool {
        self.transaction
            .as_ref()
            .is_some_and(|block| block.has_changes)
    }

    pub(super) fn set_has_changes(&mut self, has_changes: bool) {
        if let Some(block) = &mut self.transaction {
            block.has_changes = has_changes;
        }
    }

    /// Returns the command tag.
    fn execute_control(&mut self, control: &Control) -> Result<&'static str> {
        Ok(match control {
            Control::Set {
                name,
                value,
                is_local,
            } => {
                self.set(name, value.as_deref(), *is_local)?;
                "SET"
            }
            Control::ResetAll => {
                self.reset_settings();
                "RESET"
            }
            Control::DiscardAll => {
                self.reset_settings();
                self.statements.clear();
                self.portals.clear();
                "DISCARD ALL"
            }
            Control::Deallocate(None) => {
                self.statements.retain(|name, _| name.is_empty());
                "DEALLOCATE ALL"
            }
            Control::Deallocate(Some(name)) => {
                self.statements.remove(name);
                "DEALLOCATE"
            }
            Control::Begin { read_only } => {
                if read_only.is_some() {
                    self.set(TRANSACTION_READ_ONLY, *read_only, false)?;
                }
                self.transaction.get_or_insert_default();
                "BEGIN"
            }
            Control::Commit => {
                self.end_transaction(false)?;
                "COMMIT"
            }
            Control::Rollback | Control::RollbackToSavepoint => {
                let has_changes = self.has_changes();
                if *control == Control::Rollback {
                    self.end_transaction(true)?;
                }
                if has_changes {
                    return Err(PgError::new(
                        FEATURE_NOT_SUPPORTED,
                        "ROLLBACK is not supported after a change: every statement commits at \
                         once, so nothing was undone",
                    ));
                }
                "ROLLBACK"
            }
            Control::NoOp(tag) => *tag,
        })
    }

    fn end_transaction(&mut self, is_rollback: bool) -> Result<()> {
        self.close_transaction_portals(!is_rollback);
        self.transaction = None;
        self.restore_settings(is_rollback)
    }
}
