//! Statements without rows: commands, `SET` and transaction blocks.
//!
//! Every statement commits at once. A transaction block exists only because drivers open one by
//! default, so it must never suggest that a change can be undone.

use std::collections::BTreeMap;

use pgwire::messages::response::{EmptyQueryResponse, NoticeResponse};
use query::CommandOutcome;
use query::client_session::{Bound, Control, PreparedStatement, StatementKind};

use super::connection::Connection;
use super::error::{FEATURE_NOT_SUPPORTED, PgError, Result, response_fields};

/// An open transaction block.
#[derive(Default)]
pub(super) struct Transaction {
    /// Whether a statement in the block has changed the database.
    has_changes: bool,
    /// The values that `SET LOCAL` replaced.
    replaced_settings: BTreeMap<String, Option<String>>,
}

/// Returns the tag of `CommandComplete`, from which drivers take the number of affected rows.
fn complete_tag(keywords: &str, rows: Option<u64>) -> String {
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
            StatementKind::Command {
                tag,
                is_change,
                is_destructive,
            } => {
                self.ensure_allowed_in_transaction(statement)?;
                // The change is recorded first, because a cancel request drops this future.
                let had_changes = self.has_changes();
                self.set_has_changes(had_changes || *is_change);
                match self.session.execute_command(bound).await {
                    Ok(outcome) => {
                        // The message says how the change can be undone, what a view is missing, or
                        // which columns have become tags.
                        if let CommandOutcome::Message(message) = &outcome
                            && (*is_destructive
                                || matches!(&**tag, "CREATE TABLE" | "CREATE MATERIALIZED VIEW"))
                        {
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
    /// a read-only session.
    pub(super) fn ensure_allowed_in_transaction(
        &self,
        statement: &PreparedStatement,
    ) -> Result<()> {
        match statement.kind() {
            StatementKind::Command {
                tag,
                is_change: true,
                ..
            } if self.session.is_read_only() => Err(PgError::new(
                "25006",
                format!(
                    "cannot execute {tag} in a read-only session: SET default_transaction_read_only = off"
                ),
            )),
            StatementKind::Command {
                tag,
                is_destructive: true,
                ..
            } if self.transaction.is_some() => Err(PgError::new(
                "25001",
                format!(
                    "{tag} cannot run inside a transaction block, because it cannot be rolled \
                     back: enable autocommit"
                ),
            )),
            _ => Ok(()),
        }
    }

    fn has_changes(&self) -> bool {
        let block = self.transaction.as_ref();
        block.is_some_and(|block| block.has_changes)
    }

    fn set_has_changes(&mut self, has_changes: bool) {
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
                self.session.reset_settings();
                "RESET"
            }
            Control::DiscardAll => {
                self.session.reset_settings();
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
            Control::Begin => {
                self.transaction.get_or_insert_default();
                "BEGIN"
            }
            Control::Commit => {
                self.end_transaction()?;
                "COMMIT"
            }
            Control::Rollback | Control::RollbackToSavepoint => {
                let has_changes = self.has_changes();
                if *control == Control::Rollback {
                    self.end_transaction()?;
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

    fn set(&mut self, name: &str, value: Option<&str>, is_local: bool) -> Result<()> {
        // As in PostgreSQL, `SET LOCAL` has no effect outside a transaction block.
        if is_local && self.transaction.is_none() {
            return Ok(());
        }

        let previous = self.session.setting(name).map(str::to_owned);
        if !self.session.set(name, value)? {
            let message = format!(
                "{name} cannot be changed and remains '{}'",
                previous.unwrap_or_default()
            );
            return self.writer.send(NoticeResponse::new(response_fields(
                "WARNING", "01000", &message,
            )));
        }

        if let Some(transaction) = &mut self.transaction {
            let replaced = &mut transaction.replaced_settings;
            if !is_local {
                replaced.remove(name);
            } else if value.is_some() || previous.is_some() {
                replaced.entry(name.to_owned()).or_insert(previous);
            }
        }
        Ok(())
    }

    fn end_transaction(&mut self) -> Result<()> {
        self.portals.clear();
        for (name, value) in self
            .transaction
            .take()
            .unwrap_or_default()
            .replaced_settings
        {
            self.session.set(&name, value.as_deref())?;
        }
        Ok(())
    }
}
