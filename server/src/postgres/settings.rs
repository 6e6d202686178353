//! The scope of `SET` in a transaction, and the settings that are reported to the client.

use std::collections::BTreeMap;

use pgwire::messages::response::NoticeResponse;
use pgwire::messages::startup::ParameterStatus;
use query::client_session::{DEFAULT_READ_ONLY, TRANSACTION_READ_ONLY};

use super::connection::Connection;
use super::error::{PgError, Result, response_fields};

/// The settings that are sent to the client after the login, in PostgreSQL's spelling.
const REPORTED_SETTINGS: [&str; 10] = [
    "application_name",
    "client_encoding",
    "DateStyle",
    DEFAULT_READ_ONLY,
    "integer_datetimes",
    "IntervalStyle",
    "server_encoding",
    "server_version",
    "standard_conforming_strings",
    "TimeZone",
];

/// Maximum number of settings that `ROLLBACK` restores. A session holds fewer at any one time.
const MAX_CHANGES: usize = 1_024;

/// Values of settings by name. `None` stands for a setting that did not exist.
type Values = BTreeMap<String, Option<String>>;

/// The changes of settings in the current transaction. Outside a transaction block, that lasts until
/// the next ReadyForQuery.
#[derive(Default)]
pub(super) struct SettingChanges {
    /// The values that `SET LOCAL` replaced.
    after_commit: Values,
    /// The values at the start of the transaction.
    after_rollback: Values,
    /// The values of [`REPORTED_SETTINGS`] that the client knows.
    reported: [Option<String>; REPORTED_SETTINGS.len()],
    /// Whether no setting has changed since then.
    is_reported: bool,
}

impl Connection {
    /// Executes `SET`, or `RESET` if there is no value.
    pub(super) fn set(&mut self, name: &str, value: Option<&str>, is_local: bool) -> Result<()> {
        let previous = self.session.setting(name).map(str::to_owned);
        let invalid = |error: query::Error| PgError::new("22023", error.to_string());
        if !self.session.set(name, value).map_err(invalid)? {
            let message = format!(
                "{name} cannot be changed and remains '{}'",
                previous.unwrap_or_default()
            );
            return self.writer.send(NoticeResponse::new(response_fields(
                "WARNING", "01000", &message,
            )));
        }

        let changes = &mut self.setting_changes;
        changes.is_reported = false;
        if !is_local {
            changes.after_commit.remove(name);
        }
        if value.is_some() || previous.is_some() {
            if is_local {
                let after_commit = changes.after_commit.entry(name.to_owned());
                after_commit.or_insert_with(|| previous.clone());
            }
            if changes.after_rollback.len() < MAX_CHANGES {
                let after_rollback = changes.after_rollback.entry(name.to_owned());
                after_rollback.or_insert(previous);
            }
        }

        if name == DEFAULT_READ_ONLY && self.transaction.is_none() {
            self.apply_default_access_mode()?;
        }
        Ok(())
    }

    /// Executes `RESET ALL`.
    pub(super) fn reset_settings(&mut self) {
        self.session.reset_settings();
        self.setting_changes.after_commit.clear();
        self.setting_changes.is_reported = false;
    }

    /// Undoes `SET LOCAL` at the end of a transaction, or every `SET` if it was rolled back.
    pub(super) fn restore_settings(&mut self, is_rollback: bool) -> Result<()> {
        let changes = &mut self.setting_changes;
        let mut values = std::mem::take(&mut changes.after_commit);
        let at_start = std::mem::take(&mut changes.after_rollback);
        if is_rollback {
            values.extend(at_start);
        }

        for (name, value) in values {
            changes.is_reported = false;
            self.session.set(&name, value.as_deref())?;
        }
        self.apply_default_access_mode()
    }

    /// Makes the next transaction read-only if that is the session's default, and otherwise not.
    fn apply_default_access_mode(&mut self) -> Result<()> {
        let is_read_only = self.session.setting(DEFAULT_READ_ONLY) == Some("on");
        if is_read_only != self.session.is_read_only() {
            let value = if is_read_only { "on" } else { "off" };
            self.session.set(TRANSACTION_READ_ONLY, Some(value))?;
        }
        Ok(())
    }

    /// Sends ParameterStatus for each reported setting whose value the client does not know.
    pub(super) fn report_settings(&mut self) -> Result<()> {
        let changes = &mut self.setting_changes;
        if std::mem::replace(&mut changes.is_reported, true) {
            return Ok(());
        }

        for (name, reported) in REPORTED_SETTINGS.into_iter().zip(&mut changes.reported) {
            let value = self.session.setting(name).unwrap_or_default();
            if reported.as_deref() != Some(value) {
                *reported = Some(value.to_owned());
                let status = ParameterStatus::new(name.to_owned(), value.to_owned());
                self.writer.send(status)?;
            }
        }
        Ok(())
    }
}
