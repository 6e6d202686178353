//! The audit log: one log event with the target `audit` for each administrative action, and
//! with the setting `audit_reads` for each read.
//!
//! An event has no statement and no error text. Both can name a device, and a log outlives `ERASE`.

use std::collections::BTreeSet;

use model::text::truncate;

use super::{Access, AuthorizationError, Permission};

/// Maximum length of the object in an event.
const MAX_OBJECT_BYTES: usize = 1_024;

/// An action in progress. It is logged when it is dropped, so an action that is cancelled and may
/// still take effect appears with the outcome `unknown`.
#[must_use]
pub struct AuditEvent {
    access: Access,
    action: &'static str,
    object: String,
    outcome: &'static str,
}

impl AuditEvent {
    /// Starts the event for `action`, such as `DROP TABLE`, on `object`.
    pub fn start(access: &Access, action: &'static str, object: &str) -> AuditEvent {
        AuditEvent {
            access: access.clone(),
            action,
            object: truncate(object, MAX_OBJECT_BYTES).to_owned(),
            outcome: "unknown",
        }
    }

    /// Checks the permission for the action, and logs the outcome `denied` if it is missing.
    pub fn authorize(
        self,
        permission: Permission,
        database: Option<&str>,
    ) -> Result<AuditEvent, AuthorizationError> {
        match self.access.check(permission, database) {
            Ok(()) => Ok(self),
            Err(error) => {
                self.deny();
                Err(error)
            }
        }
    }

    /// Logs the outcome `denied`.
    pub fn deny(mut self) {
        self.outcome = "denied";
    }

    /// Logs the outcome `ok` or `failed`, and returns `result`.
    pub fn finish<T, E>(mut self, result: Result<T, E>) -> Result<T, E> {
        self.outcome = if result.is_ok() { "ok" } else { "failed" };
        result
    }
}

impl Drop for AuditEvent {
    fn drop(&mut self) {
        tracing::info!(
            target: "audit",
            token = self.access.name(),
            address = self.access.address.map(tracing::field::display),
            action = self.action,
            object = self.object.as_str(),
            outcome = self.outcome,
            "administrative action"
        );
    }
}

/// Logs a read. `action` is `QUERY` or `SUBSCRIBE`, `tables` have the form
/// `database.table`, and `rows` is the number that was returned.
pub fn audit_read(
    access: &Access,
    action: &'static str,
    tables: &BTreeSet<String>,
    rows: u64,
    outcome: &'static str,
) {
    let tables = Vec::from_iter(tables.iter().map(String::as_str)).join(",");
    tracing::info!(
        target: "audit",
        token = access.name(),
        address = access.address.map(tracing::field::display),
        action,
        tables,
        rows,
        outcome,
        "read"
    );
}
