//! The settings of a session, under PostgreSQL's names.
//!
//! `statement_timeout`, `consistency`, `timezone` and `transaction_read_only` change how statements
//! run. Settings that describe fixed behavior keep their value. Any other setting is only stored,
//! because drivers set many that have no equivalent here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster::Permission;
use sql::session_zone::TimeZone;

use super::Session;
use crate::Result;
use crate::error::Error;
use crate::options::{Consistency, Dialect};

/// Maximum number of settings in a session.
const MAX_SETTINGS: usize = 256;
/// Maximum size of the name and the value of a setting together, in bytes.
const MAX_SETTING_BYTES: usize = 1_024;

/// The setting from which the protocol initializes [`TRANSACTION_READ_ONLY`] for each transaction.
pub const DEFAULT_READ_ONLY: &str = "default_transaction_read_only";
/// The setting that is `on` while no statement may change data.
pub const TRANSACTION_READ_ONLY: &str = "transaction_read_only";

/// The settings that cannot be changed. Clients choose their catalog queries by the version.
const FIXED: [(&str, &str); 15] = [
    ("client_encoding", "UTF8"),
    ("datestyle", "ISO, MDY"),
    ("default_table_access_method", "heap"),
    ("default_transaction_isolation", "read committed"),
    ("integer_datetimes", "on"),
    ("intervalstyle", "postgres"),
    ("jit", "off"),
    ("max_identifier_length", "63"),
    ("max_index_keys", "32"),
    ("search_path", "public"),
    ("server_encoding", "UTF8"),
    (
        "server_version",
        concat!("15.0 (alluvium ", env!("CARGO_PKG_VERSION"), ")"),
    ),
    ("server_version_num", "150000"),
    ("standard_conforming_strings", "on"),
    ("transaction_isolation", "read committed"),
];
/// The other settings that exist from the start.
const DEFAULTS: [(&str, &str); 7] = [
    ("application_name", ""),
    ("consistency", "linearizable"),
    (DEFAULT_READ_ONLY, "off"),
    ("extra_float_digits", "1"),
    ("statement_timeout", "0"),
    ("timezone", "UTC"),
    (TRANSACTION_READ_ONLY, "off"),
];

/// Returns the initial settings. Only PostgreSQL clients can read them.
pub(super) fn defaults(dialect: Dialect) -> Arc<BTreeMap<String, String>> {
    let settings = FIXED
        .iter()
        .chain(&DEFAULTS)
        .filter(|_| dialect == Dialect::Postgres);
    Arc::new(
        settings
            .map(|&(name, value)| (name.to_owned(), value.to_owned()))
            .collect(),
    )
}

impl Session {
    /// Returns the value of a setting. Names are case-insensitive.
    pub fn setting(&self, name: &str) -> Option<&str> {
        self.options
            .settings
            .get(&name.to_ascii_lowercase())
            .map(String::as_str)
    }

    /// Returns whether the client has requested that no statement changes data.
    pub fn is_read_only(&self) -> bool {
        let value = self.options.settings.get(TRANSACTION_READ_ONLY);
        value.is_some_and(|value| value == "on")
    }

    /// Returns the zone in which the session shows times, and reads those without an offset.
    pub fn time_zone(&self) -> TimeZone {
        self.options.time_zone.clone().unwrap_or_else(TimeZone::utc)
    }

    /// Changes a setting, or restores its default if `value` is `None`. Returns `false` if the
    /// setting is fixed to another value, which it keeps.
    ///
    /// # Errors
    ///
    /// Fails if the value is invalid or too long, or if there are too many settings.
    pub fn set(&mut self, name: &str, value: Option<&str>) -> Result<bool> {
        let name = name.to_ascii_lowercase();
        if let ("search_path", Some(path)) = (name.as_str(), value) {
            self.check_search_path(path)?;
        }
        if let Some((_, fixed)) = FIXED.iter().find(|(fixed_name, _)| *fixed_name == name) {
            // `ISO` is a valid way to write `ISO, MDY`, and `UTF-8` to write `UTF8`.
            let simplify = |text: &str| text.to_ascii_lowercase().replace([' ', '-'], "");
            return Ok(value.is_none_or(|value| simplify(fixed).starts_with(&simplify(value))));
        }

        let default = self.default_settings.get(&name).cloned();
        let Some(mut value) = value.map(str::to_owned).or(default) else {
            Arc::make_mut(&mut self.options.settings).remove(&name);
            return Ok(true);
        };

        let settings = &self.options.settings;
        let is_full = settings.len() >= MAX_SETTINGS && !settings.contains_key(&name);
        if is_full || name.len() + value.len() > MAX_SETTING_BYTES {
            return Err(Error::sql(format!(
                "a session can have {MAX_SETTINGS} settings of {MAX_SETTING_BYTES} bytes each: use \
                 a shorter value, or RESET ALL"
            )));
        }

        let invalid = |expected: &str| {
            Error::sql(format!(
                "invalid value '{value}' for {name}: expected {expected}"
            ))
        };
        match (name.as_str(), value.as_str()) {
            ("statement_timeout", text) => {
                let timeout = parse_timeout(text)
                    .ok_or_else(|| invalid("milliseconds, or a duration such as '30s'"))?;
                self.options.timeout = (!timeout.is_zero()).then_some(timeout);
            }
            ("consistency", "linearizable") => self.options.consistency = Consistency::Linearizable,
            ("consistency", "stale") => self.options.consistency = Consistency::Stale,
            ("consistency", _) => return Err(invalid("linearizable or stale")),
            ("timezone", text) if self.options.is_postgres_session() => {
                let zone = TimeZone::from_setting(text).ok_or_else(|| {
                    invalid("a name such as 'Europe/Vienna', or a number of hours")
                })?;
                value = zone.name().to_owned();
                self.options.time_zone = Some(zone);
            }
            (DEFAULT_READ_ONLY | TRANSACTION_READ_ONLY, text) => {
                value = match text.to_ascii_lowercase().as_str() {
                    "on" | "true" | "t" | "yes" | "y" | "1" => "on".to_owned(),
                    "off" | "false" | "f" | "no" | "n" | "0" => "off".to_owned(),
                    _ => return Err(invalid("on or off")),
                };
            }
            _ => {}
        }

        Arc::make_mut(&mut self.options.settings).insert(name, value);
        Ok(true)
    }

    /// Rejects a path that leads to another database before the session's own. Ignoring it would
    /// apply the statements that follow, such as a `DELETE`, to tables that were not meant.
    fn check_search_path(&self, path: &str) -> Result<()> {
        let catalog = self.catalog();
        let other = path
            .split(',')
            .map(|schema| schema.trim().trim_matches(['"', '\'']))
            .take_while(|&schema| schema != "public" && schema != self.database)
            .filter(|&schema| self.options.access.allows(Permission::Read, Some(schema)))
            .find(|&schema| catalog.database(schema).is_some());

        match other {
            Some(database) => Err(Error::sql(format!(
                "search_path cannot select the database '{database}': connect to it instead"
            ))),
            None => Ok(()),
        }
    }

    /// Makes the current settings the ones that `RESET` restores.
    pub fn keep_settings_as_defaults(&mut self) {
        self.default_settings = self.options.settings.clone();
    }

    /// Restores the default of every setting. A read-only transaction stays read-only.
    pub fn reset_settings(&mut self) {
        for name in self.options.settings.clone().keys() {
            if name != TRANSACTION_READ_ONLY {
                // The defaults were valid when they were set.
                let _ = self.set(name, None);
            }
        }
    }
}

/// Parses a duration in PostgreSQL's notation. A number without a unit means milliseconds.
fn parse_timeout(text: &str) -> Option<Duration> {
    let digits = text
        .find(|c: char| !c.is_ascii_digit())
        .unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let unit_ms = match unit.trim() {
        "" | "ms" => 1,
        "s" => 1_000,
        "min" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return None,
    };
    Some(Duration::from_millis(
        number.parse::<u64>().ok()?.checked_mul(unit_ms)?,
    ))
}
