//! Parses the statements that create, alter and drop databases and retention policies.

use super::ast::Statement;
use super::lexer::Token;
use super::parser::Parser;

/// A statement that creates, alters or drops a retention policy.
#[derive(Debug, PartialEq)]
pub(crate) struct PolicyStatement {
    pub name: String,
    pub database: String,
    pub action: PolicyAction,
    pub settings: PolicySettings,
    /// Whether the statement has the keyword `DEFAULT`.
    pub is_default: bool,
}

impl PolicyStatement {
    pub(crate) fn statement_name(&self) -> &'static str {
        match self.action {
            PolicyAction::Create => "CREATE RETENTION POLICY",
            PolicyAction::Alter => "ALTER RETENTION POLICY",
            PolicyAction::Drop => "DROP RETENTION POLICY",
        }
    }
}

/// The verb of a [`PolicyStatement`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PolicyAction {
    Create,
    Alter,
    Drop,
}

/// The clauses `DURATION`, `REPLICATION` and `SHARD DURATION`, each `None` if it is absent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PolicySettings {
    /// Zero means unlimited.
    pub duration_ns: Option<i64>,
    pub replication: Option<u32>,
    /// Zero selects the usual value for the duration.
    pub shard_duration_ns: Option<i64>,
}

impl PolicySettings {
    /// Returns the retention period, or `None` if it is unlimited or absent.
    pub(crate) fn retention_ns(self) -> Option<i64> {
        self.duration_ns.filter(|ns| *ns > 0)
    }
}

/// The `WITH` clause of `CREATE DATABASE`.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct FirstPolicy {
    pub name: Option<String>,
    pub settings: PolicySettings,
}

impl Parser<'_> {
    /// Parses `name [WITH [DURATION d] [REPLICATION n] [SHARD DURATION d] [NAME n]]`.
    pub(super) fn create_database(&mut self) -> Result<Statement, String> {
        let name = self.name()?;
        if !self.accept("WITH") {
            return Ok(Statement::CreateDatabase { name, policy: None });
        }

        let mut policy = FirstPolicy::default();
        loop {
            if self.accept("NAME") {
                policy.name = Some(self.name()?);
            } else if !self.policy_setting(&mut policy.settings)? {
                break;
            }
        }
        if policy == FirstPolicy::default() {
            return Err(self.unexpected("DURATION, NAME, REPLICATION or SHARD DURATION"));
        }

        let policy = Some(policy);
        Ok(Statement::CreateDatabase { name, policy })
    }

    /// Parses `name ON database [DURATION d] [REPLICATION n] [SHARD DURATION d] [DEFAULT]`.
    pub(super) fn retention_policy(&mut self, action: PolicyAction) -> Result<Statement, String> {
        let name = self.name()?;
        self.expect("ON")?;
        let database = self.name()?;

        let mut settings = PolicySettings::default();
        let mut is_default = false;
        if action != PolicyAction::Drop {
            loop {
                if self.accept("DEFAULT") {
                    is_default = true;
                } else if !self.policy_setting(&mut settings)? {
                    break;
                }
            }
        }

        let is_complete = match action {
            PolicyAction::Create => settings.duration_ns.is_some(),
            PolicyAction::Alter => is_default || settings != PolicySettings::default(),
            PolicyAction::Drop => true,
        };
        if !is_complete {
            return Err(self.unexpected("DURATION"));
        }
        Ok(Statement::RetentionPolicy(PolicyStatement {
            name,
            database,
            action,
            settings,
            is_default,
        }))
    }

    /// Parses one clause into `settings`. Returns whether there was one.
    fn policy_setting(&mut self, settings: &mut PolicySettings) -> Result<bool, String> {
        if self.accept("DURATION") {
            settings.duration_ns = Some(self.period_ns()?);
        } else if self.accept("REPLICATION") {
            let count = self.count()?;
            let valid = u32::try_from(count).ok().filter(|count| *count > 0);
            let invalid = || format!("invalid value {count} for REPLICATION: use 1");
            settings.replication = Some(valid.ok_or_else(invalid)?);
        } else if self.accept("SHARD DURATION") {
            settings.shard_duration_ns = Some(self.period_ns()?);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Parses a duration. Returns zero for `INF`.
    fn period_ns(&mut self) -> Result<i64, String> {
        if self.accept("INF") {
            return Ok(0);
        }
        let duration = self.take(|token| match token {
            Token::Duration(ns) => Some(*ns),
            _ => None,
        });
        duration.ok_or_else(|| self.unexpected("duration"))
    }
}
