//! Executes `CREATE DATABASE`, and `CREATE` and `ALTER RETENTION POLICY`.
//!
//! The default policy of a database is its retention, and any other policy is a database of its own
//! ([`policy_database`]). Only `ALTER RETENTION POLICY … DURATION` shortens a retention, because
//! clients send the other statements at every start (docs/design/decisions/0029-file-import.md).

use std::sync::Arc;

use cluster::{Cluster, Permission, Removal};
use model::schema::{is_default_policy, policy_database, validate_database_name};
use model::{DatabaseOption, Timestamp};
use query::{AccessMode, Error, Result};

use crate::context::Context;
use crate::syntax::{PolicyAction, RetentionPolicy};

/// Creates a database, and the database of its retention policy `policy`.
pub(crate) async fn create_database(
    context: &Context,
    name: &str,
    retention_ns: Option<i64>,
    policy: Option<&str>,
) -> Result<()> {
    let is_new = retention_of(context.cluster(), name).is_none();
    ensure_database(context.cluster(), name, retention_ns).await?;
    // Writes that use this policy go to a separate database.
    if let Some(policy) = policy.filter(|policy| !is_default_policy(policy)) {
        if is_new {
            set_default_policy(context.cluster(), name, policy).await?;
        }
        let name = policy_database(name, policy);
        // A client that cannot write to that database does not need it.
        let access = &context.options.access;
        if access.allows(Permission::Write, Some(&name)) {
            ensure_database(context.cluster(), &name, retention_ns).await?;
        }
    }
    Ok(())
}

/// Creates a database, or checks that an existing one has the requested retention.
async fn ensure_database(cluster: &Cluster, name: &str, retention_ns: Option<i64>) -> Result<()> {
    validate_database_name(name).map_err(|error| Error::sql(error.to_string()))?;
    match retention_of(cluster, name) {
        None => {
            cluster
                .catalog_service()
                .create_database(name, None, retention_ns)
                .await?;
            Ok(())
        }
        Some(existing) if retention_ns.is_some() && retention_ns != existing => Err(Error::sql(
            "retention policy conflicts with an existing policy",
        )),
        Some(_) => Ok(()),
    }
}

/// Checks that the client administers every database that the statement can change.
pub(crate) fn authorize(context: &Context, policy: &RetentionPolicy) -> Result<()> {
    let access = &context.options.access;
    let target = policy_database(&policy.database, &policy.name);
    access.check(Permission::Admin, Some(&target))?;
    if policy.is_default {
        access.check(Permission::Admin, Some(&policy.database))?;
    }
    match context.options.access_mode {
        AccessMode::ReadWrite => Ok(()),
        AccessMode::ReadOnly => Err(Error::ReadOnly {
            statement: policy.statement_name().to_owned(),
        }),
    }
}

/// Creates or alters a retention policy. The errors start with InfluxDB's words.
pub(crate) async fn apply(context: &Context, policy: &RetentionPolicy) -> Result<()> {
    let cluster = context.cluster();
    let name = &policy.name;
    // InfluxDB has the same minimum. It also catches `6m` that was meant as months.
    if let PolicyAction::SetDuration(Some(ns)) = policy.action
        && ns < Timestamp::DAY / 24
    {
        return Err(Error::sql(
            "retention policy duration must be at least 1h0m0s: m means minutes, so write months in weeks, such as 26w",
        ));
    }

    // Even a stale request needs the latest retention periods for the comparisons below.
    cluster.metadata().refresh().await?;
    let Some(default_retention) = retention_of(cluster, &policy.database) else {
        let name = policy.database.clone();
        return Err(Error::DatabaseNotFound { name });
    };

    let was_default =
        default_policy_of(cluster, &policy.database).as_deref() == Some(name.as_str());
    let alters_default = was_default && matches!(policy.action, PolicyAction::SetDuration(_));
    let mut target = policy_database(&policy.database, name);
    if alters_default {
        let access = &context.options.access;
        access.check(Permission::Admin, Some(&policy.database))?;
        if retention_of(cluster, &target).is_none() {
            target.clone_from(&policy.database);
        }
    }

    let previous = retention_of(cluster, &target);
    let retention_ns = match (policy.action, previous) {
        (PolicyAction::Create(requested), None) => {
            ensure_database(cluster, &target, requested).await?;
            requested
        }
        (PolicyAction::Create(requested), Some(existing)) if requested != existing => {
            return Err(Error::sql(format!(
                "retention policy already exists: {name} has another duration; change it with \
                 ALTER RETENTION POLICY"
            )));
        }
        (_, None) => return Err(Error::sql(format!("retention policy not found: {name}"))),
        (PolicyAction::SetDuration(requested), Some(_)) => {
            let service = cluster.catalog_service();
            service
                .set_retention(&target, requested, Removal::AfterUndoWindow)
                .await?;
            requested
        }
        (PolicyAction::Create(_) | PolicyAction::KeepDuration, Some(existing)) => existing,
    };

    if policy.is_default {
        set_default_policy(cluster, &policy.database, name).await?;
    }
    let is_default = policy.is_default || alters_default;
    if !is_default || target == policy.database || retention_ns == default_retention {
        return Ok(());
    }

    // A database with another retention than its default policy holds rows of an earlier one.
    let may_shorten = alters_default && previous == Some(default_retention);
    if !may_shorten && retention_ns.unwrap_or(i64::MAX) < default_retention.unwrap_or(i64::MAX) {
        tracing::warn!(
            database = %policy.database,
            policy = %name,
            "DEFAULT does not shorten the retention of a database; alter its policy autogen"
        );
        return Ok(());
    }

    let service = cluster.catalog_service();
    service
        .set_retention(&policy.database, retention_ns, Removal::AfterUndoWindow)
        .await?;
    Ok(())
}

/// Records the name of the default policy of `database`.
async fn set_default_policy(cluster: &Cluster, database: &str, policy: &str) -> Result<()> {
    let name: Option<Arc<str>> = (!is_default_policy(policy)).then(|| policy.into());
    if name != default_policy_of(cluster, database) {
        let options = [DatabaseOption::DefaultPolicy(name)];
        let service = cluster.catalog_service();
        service.set_database_options(database, &options).await?;
    }
    Ok(())
}

fn default_policy_of(cluster: &Cluster, database: &str) -> Option<Arc<str>> {
    let catalog = cluster.catalog();
    catalog.database(database)?.options.default_policy.clone()
}

/// Returns the retention of a database in nanoseconds, or `None` if the database does not exist.
fn retention_of(cluster: &Cluster, name: &str) -> Option<Option<i64>> {
    let catalog = cluster.catalog();
    catalog.database(name).map(|database| database.retention_ns)
}
