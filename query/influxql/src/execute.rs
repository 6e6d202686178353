//! Parses and authorizes a request, and starts its statements.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster::{AuditEvent, Cluster, Permission};
use model::Catalog;
use model::policy::policy_database;
use query::{Engine, Error, Parameter, PartialResults, Result, RunOptions};

use crate::context::{Context, parse_error};
use crate::continuous;
use crate::delete;
use crate::into;
use crate::plan::{Plan, Planner, Scope};
use crate::policy;
use crate::select::{Cursor, Projection};
use crate::series::{Series, Shape};
use crate::show::{Listing, ShowExecutor};
use crate::syntax::{self, Measurement, Select, Sources, Statement, Value};

/// Maximum time to wait for a catalog refresh before listing databases.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// Parses the statements of a request and checks that the client may run all of them. Their
/// regular expressions are compiled later, by [`Context::spawn`].
pub(crate) async fn prepare(
    engine: &Arc<Engine>,
    scope: Scope,
    text: &str,
    mut options: RunOptions,
) -> Result<(Context, Vec<Statement>)> {
    let limit = engine.max_sql_bytes();
    if text.len() > limit {
        return Err(Error::TooLarge {
            description: format!("the query has {} bytes", text.len()),
            limit,
            setting: " (setting query_max_sql_bytes)",
        });
    }
    if options.partial == PartialResults::Allow {
        return Err(Error::sql(
            "partial=allow is not supported in InfluxQL, whose results cannot report missing \
             shards: use SQL",
        ));
    }

    if options.previews_irreversible {
        return Err(Error::sql(
            "irreversible=preview is not supported in InfluxQL: use SQL",
        ));
    }

    // The generated SQL has no parameters, so that its plan can be cached.
    let parameters = std::mem::take(&mut options.parameters);
    let input_bytes = text.len() + parameters.len() * size_of::<Value>();
    let text = text.to_owned();
    let parse = move || {
        let parameters: BTreeMap<String, Value> = parameters
            .into_iter()
            .map(|(name, value)| (name, to_value(value)))
            .collect();
        syntax::parse(&text, &parameters)
    };
    let request = engine
        .process_input(input_bytes, parse)
        .await?
        .map_err(|reason| parse_error(&reason))?;

    let mut context = Context {
        engine: engine.clone(),
        options,
        scope,
        patterns: request.patterns,
    };
    for statement in &request.statements {
        let result = authorize(&context, statement);
        if let Err(Error::Forbidden(_)) = result
            && let Some(event) = start_audit(&context, statement)
        {
            event.deny();
        }
        result?;
    }

    // A statement may run several queries, which must see the same devices.
    let scopes = engine.cluster().scope_service();
    scopes.resolve(&mut context.options.access).await?;
    Ok((context, request.statements))
}

fn to_value(parameter: Parameter) -> Value {
    match parameter {
        Parameter::Null => Value::Null,
        Parameter::Bool(value) => Value::Boolean(value),
        Parameter::Int(value) => Value::Integer(value),
        Parameter::UInt(value) => Value::Unsigned(value),
        Parameter::Float(value) => Value::Float(value),
        Parameter::Text(text) => Value::string(&text),
    }
}

fn authorize(context: &Context, statement: &Statement) -> Result<()> {
    let access = &context.options.access;
    match statement {
        Statement::CreateDatabase { name, .. } => access.check(Permission::Write, Some(name))?,
        Statement::DropDatabase(name) => policy::authorize_change(context, "DROP DATABASE", name)?,
        Statement::RetentionPolicy(change) => policy::authorize(context, change)?,
        // Write-only clients send this too. The result is filtered by the client's access.
        Statement::ShowDatabases => {}
        Statement::ShowRetentionPolicies { database } => {
            let database = database.as_ref().unwrap_or(&context.scope.database);
            access.check(Permission::Read, Some(database))?;
        }
        Statement::Show(show) => authorize_reads(context, &show.sources)?,
        Statement::Select(select) => authorize_select(context, select)?,
        Statement::SelectInto(select) => {
            authorize_select(context, select)?;
            into::authorize(context, select)?;
        }
        Statement::ContinuousQuery(change) => continuous::authorize(context, change)?,
        // The result is filtered by the client's database.
        Statement::ShowContinuousQueries => access.check_unscoped("list continuous queries")?,
        Statement::Delete(rows) => delete::authorize(context, "DELETE", &rows.sources)?,
        Statement::DropMeasurement(source) => {
            delete::authorize(context, "DROP MEASUREMENT", std::slice::from_ref(source))?;
        }
    }
    Ok(())
}

/// Starts the event of the audit log, if `statement` has one.
fn start_audit(context: &Context, statement: &Statement) -> Option<AuditEvent> {
    let (action, object) = match statement {
        // Clients send this at every start.
        Statement::CreateDatabase { name, .. }
            if context.cluster().catalog().database(name).is_some() =>
        {
            return None;
        }
        Statement::CreateDatabase { name, .. } => ("CREATE DATABASE", name.clone()),
        Statement::DropDatabase(name) => ("DROP DATABASE", name.clone()),
        Statement::RetentionPolicy(change) => (
            change.statement_name(),
            policy_database(&change.database, &change.name),
        ),
        Statement::ContinuousQuery(change) => {
            let action = match change.definition {
                Some(_) => "CREATE CONTINUOUS QUERY",
                None => "DROP CONTINUOUS QUERY",
            };
            (action, format!("{}.{}", change.database, change.name))
        }
        Statement::Delete(_) => ("DELETE", context.scope.database.clone()),
        Statement::DropMeasurement(_) => ("DROP TABLE", context.scope.database.clone()),
        Statement::Select(_)
        | Statement::SelectInto(_)
        | Statement::Show(_)
        | Statement::ShowDatabases
        | Statement::ShowRetentionPolicies { .. }
        | Statement::ShowContinuousQueries => return None,
    };
    Some(AuditEvent::start(&context.options.access, action, &object))
}

fn authorize_select(context: &Context, select: &Select) -> Result<()> {
    match &select.sources {
        Sources::Measurements(measurements) => authorize_reads(context, measurements),
        Sources::Subqueries(selects) => selects
            .iter()
            .try_for_each(|s| authorize_select(context, s)),
    }
}

fn authorize_reads(context: &Context, measurements: &[Measurement]) -> Result<()> {
    for measurement in measurements {
        let database = context.scope.database_of(measurement);
        context
            .options
            .access
            .check(Permission::Read, Some(&database))?;
    }
    Ok(())
}

/// The result of a statement that has been started.
pub(crate) struct StatementResult {
    pub shape: Arc<Shape>,
    /// A consequence of the statement that the client may not expect.
    pub warning: Option<String>,
    /// The series of a `SHOW`.
    listed: std::vec::IntoIter<Series>,
    /// The series of a `SELECT`.
    cursor: Option<Cursor>,
}

impl StatementResult {
    /// Returns the result in batches, if it has that form. It replaces [`next`](Self::next).
    pub(crate) fn as_projection(&mut self) -> Option<Projection<'_>> {
        Projection::new(self.cursor.as_mut()?)
    }

    /// Returns the next piece of the result, or `None` at the end.
    pub(crate) async fn next(&mut self, context: &Context) -> Result<Option<Series>> {
        match &mut self.cursor {
            Some(cursor) => cursor.next(context).await,
            None => Ok(self.listed.next()),
        }
    }
}

/// Starts a statement that [`prepare`] returned.
pub(crate) async fn start(
    context: &Context,
    statement: &Statement,
    shows: &mut ShowExecutor<'_>,
) -> Result<StatementResult> {
    // These run as SQL, which has one event for each table.
    let runs_as_sql = matches!(
        statement,
        Statement::Delete(_) | Statement::DropMeasurement(_)
    );
    let event = if runs_as_sql {
        None
    } else {
        start_audit(context, statement)
    };
    let result = dispatch(context, statement, shows).await;
    if let Err(Error::DatabaseNotFound { name }) = &result {
        context.cluster().metadata().ensure_not_restoring(name)?;
    }
    match event {
        Some(event) => event.finish(result),
        None => result,
    }
}

async fn dispatch(
    context: &Context,
    statement: &Statement,
    shows: &mut ShowExecutor<'_>,
) -> Result<StatementResult> {
    let cluster = context.cluster();
    let mut warning = None;
    let listing = match statement {
        Statement::Select(select) => {
            let plan = Arc::new(plan_select(context, select).await?);
            return Ok(StatementResult {
                shape: plan.shape.clone(),
                warning: None,
                listed: Vec::new().into_iter(),
                cursor: Some(Cursor::new(plan)),
            });
        }
        Statement::SelectInto(select) => into::execute(context, select).await?,
        Statement::ContinuousQuery(change) => {
            continuous::apply(context, change).await?;
            Listing::default()
        }
        Statement::ShowContinuousQueries => {
            continuous::list(context, &*latest_or_cached_catalog(cluster).await)?
        }
        Statement::Show(show) => {
            context.refresh_catalog().await?;
            shows.show(&context.catalog(), show).await?
        }
        Statement::ShowDatabases => {
            let catalog = latest_or_cached_catalog(cluster).await;
            shows.databases(&catalog)?
        }
        Statement::ShowRetentionPolicies { database } => {
            let catalog = latest_or_cached_catalog(cluster).await;
            shows.policies(
                &catalog,
                database.as_ref().unwrap_or(&context.scope.database),
            )?
        }
        Statement::CreateDatabase { name, policy } => {
            policy::create_database(context, name, policy.as_ref()).await?;
            Listing::default()
        }
        Statement::DropDatabase(name) => {
            policy::drop_database(context, name).await?;
            Listing::default()
        }
        Statement::RetentionPolicy(change) => {
            warning = policy::apply(context, change).await?;
            Listing::default()
        }
        Statement::Delete(rows) => {
            delete::delete(context, rows).await?;
            Listing::default()
        }
        Statement::DropMeasurement(source) => {
            delete::drop_measurement(context, source).await?;
            Listing::default()
        }
    };

    Ok(StatementResult {
        shape: Arc::new(listing.shape),
        warning,
        listed: listing.series.into_iter(),
        cursor: None,
    })
}

/// Plans a `SELECT` against this node's catalog.
///
/// A write that another node has acknowledged may have added a name that this catalog lacks. The
/// catalog is refreshed only if that could change the plan.
async fn plan_select(context: &Context, select: &Select) -> Result<Plan> {
    let cluster = context.cluster();
    let now = context.now();
    let catalog = context.catalog();
    let mut planner = Planner::new(&catalog, &context.scope, now);
    let plan = planner.plan(select);
    if cluster.peers().is_none() || (plan.is_ok() && !planner.depends_on_new_names) {
        return plan;
    }
    context.refresh_catalog().await?;
    let latest = context.catalog();
    if latest.version == catalog.version {
        plan
    } else {
        Planner::new(&latest, &context.scope, now).plan(select)
    }
}

/// Returns the latest catalog, or the cached one if the metadata group does not respond in time.
///
/// Clients list databases before they write. Writes to existing tables do not need the metadata
/// group, so the listing must not depend on it either.
pub async fn latest_or_cached_catalog(cluster: &Cluster) -> Arc<Catalog> {
    if !matches!(
        tokio::time::timeout(REFRESH_TIMEOUT, cluster.metadata().refresh()).await,
        Ok(Ok(()))
    ) {
        tracing::info!("metadata group unavailable; listing databases from the cached catalog");
    }
    cluster.catalog()
}
