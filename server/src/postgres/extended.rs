//! The extended query protocol: prepared statements and portals.
//!
//! Parsing a statement does not plan it. It is planned for a description only if the client
//! requests one or leaves a parameter's type open. Describing a portal starts its query, so the
//! usual sequence Bind, Describe, Execute plans once or uses the plan cache.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use arrow::datatypes::{DataType, FieldRef, Schema, SchemaRef};
use arrow_pg::datatypes::into_pg_type;
use bytes::Bytes;
use parking_lot::Mutex;
use pgwire::api::Type;
use pgwire::messages::data::{NoData, ParameterDescription};
use pgwire::messages::extendedquery::CloseComplete;
use query::client_session::{Bound, Description, PreparedStatement, Session, StatementKind, Value};
use query::column_names::{UNNAMED_COLUMN, visible_name};

use super::batch::Response;
use super::connection::Connection;
use super::cursors::Protocol;
use super::error::{PROGRAM_LIMIT_EXCEEDED, PgError, Result};
use super::parameters;
use super::rows::{Rows, row_description, wire_schema, wire_type};
use super::wire::{Bind, Formats, Target};

/// Maximum number of prepared statements in a session. Drivers cache up to about 500.
const MAX_STATEMENTS: usize = 2_048;
/// Maximum size of the prepared statements of a session, in bytes.
const MAX_STATEMENTS_BYTES: usize = 8 << 20;
/// Maximum number of named portals in a session.
const MAX_PORTALS: usize = 64;

/// The names that a column can have if it consists of a parameter.
const PARAMETER_COLUMNS: [&str; 10] = [
    UNNAMED_COLUMN,
    "array",
    "bool",
    "date",
    "float8",
    "int8",
    "interval",
    "text",
    "timestamp",
    "timestamptz",
];

/// A prepared statement.
pub(super) struct Statement {
    pub(super) prepared: PreparedStatement,
    /// The type of each parameter, if the client specified it.
    declared_types: Vec<Option<Type>>,
    /// The types of all parameters. They never change once the client may know them.
    parameter_types: OnceLock<Vec<Type>>,
    /// The columns as they were last described to the client, which decodes rows accordingly.
    described_columns: Mutex<Option<SchemaRef>>,
    pub(super) size_bytes: usize,
}

/// A statement with its parameter values, and its progress.
pub(super) struct Portal {
    pub(super) statement: Arc<Statement>,
    arguments: PortalArguments,
    pub(super) result_formats: Formats,
    pub(super) lifetime: Lifetime,
    /// The result, once the query has started.
    pub(super) rows: Option<Rows>,
    /// Whether a statement without rows has run.
    has_run: bool,
}

/// The parameter values of a portal.
enum PortalArguments {
    Bound(Bound),
    /// Those of an execution that joins a batch, which needs no text with values.
    Unbound(Vec<Value>),
}

/// The time for which a portal stays open, unless it is closed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lifetime {
    Transaction,
    /// That of a cursor `WITH HOLD` whose transaction block is still open.
    SessionIfCommitted,
    Session,
}

impl Statement {
    pub(super) fn new(
        prepared: PreparedStatement,
        declared_types: Vec<Option<Type>>,
        size_bytes: usize,
    ) -> Statement {
        Statement {
            prepared,
            declared_types,
            parameter_types: OnceLock::new(),
            described_columns: Mutex::new(None),
            size_bytes,
        }
    }

    pub(super) fn is_query(&self) -> bool {
        self.prepared.kind().returns_rows() && self.prepared.transfer().is_none()
    }

    /// Returns whether the engine has anything to report: columns, or the types of parameters.
    fn needs_description(&self) -> bool {
        match self.prepared.kind() {
            StatementKind::Query | StatementKind::Command(_) => {
                self.is_query() || self.declared_types.contains(&None)
            }
            StatementKind::Empty | StatementKind::Control(_) => false,
        }
    }

    async fn describe(&self, session: &Session) -> query::Result<Description> {
        let declared: Vec<Option<DataType>> = self
            .declared_types
            .iter()
            .map(|declared| declared.as_ref().map(parameters::arrow_type))
            .collect();
        session.describe(&self.prepared, &declared).await
    }

    /// Decodes one value for each parameter, and binds them unless the execution `joins_batch`.
    fn bind(
        &self,
        session: &Session,
        inferred: &[DataType],
        encoded: Vec<Option<Bytes>>,
        formats: &Formats,
        joins_batch: bool,
    ) -> Result<PortalArguments> {
        let types = self.resolve_types(inferred);
        let is_binary = formats.expand(encoded.len())?;
        let mut values = Vec::with_capacity(encoded.len());
        for (position, bytes) in encoded.into_iter().enumerate() {
            values.push(parameters::decode(
                position,
                bytes,
                &types[position],
                is_binary[position],
            )?);
        }

        Ok(if joins_batch {
            PortalArguments::Unbound(values)
        } else {
            PortalArguments::Bound(session.bind(&self.prepared, &values)?)
        })
    }

    /// Returns the types of the parameters. The first call completes them from `inferred`.
    fn resolve_types(&self, inferred: &[DataType]) -> &[Type] {
        self.parameter_types.get_or_init(|| {
            let types = self
                .declared_types
                .iter()
                .enumerate()
                .map(|(position, declared)| {
                    let inferred = || {
                        inferred
                            .get(position)
                            .map_or(Type::TEXT, parameters::pg_type)
                    };
                    declared.clone().unwrap_or_else(inferred)
                });
            types.collect()
        })
    }
}

impl Connection {
    pub(super) async fn parse(
        &mut self,
        name: String,
        sql: String,
        type_oids: &[u32],
    ) -> Result<()> {
        let mut key = None;
        if let Some(batch) = &mut self.batch {
            batch.record_name(&name, self.statements.get(&name).cloned());
            key = name.is_empty().then(|| (sql.clone(), type_oids.to_vec()));
            if let Some(statement) = key.as_ref().and_then(|key| batch.find_unnamed(key)) {
                self.statements.insert(name, statement);
                return self.respond(Response::ParseComplete);
            }
        }

        if name.is_empty() {
            self.statements.remove("");
        } else if self.statements.contains_key(&name) {
            return Err(PgError::new(
                "42P05",
                format!("prepared statement \"{name}\" already exists"),
            ));
        }

        let input_bytes = sql.len();
        let prepare = move |session: &Session| session.prepare(&sql);
        let prepared = self.session.process_input(input_bytes, prepare).await??;

        let mut declared_types: Vec<Option<Type>> = type_oids
            .iter()
            .map(|&oid| Type::from_oid(oid).filter(|declared| *declared != Type::UNKNOWN))
            .collect();
        declared_types.resize(type_oids.len().max(prepared.parameter_names().len()), None);

        let size_bytes = name.len() + prepared.size_bytes() + size_of_val(&declared_types[..]);
        let used_bytes: usize = self.statements.values().map(|other| other.size_bytes).sum();
        let is_full = self.statements.len() >= MAX_STATEMENTS
            || used_bytes + size_bytes > MAX_STATEMENTS_BYTES;
        if is_full && !name.is_empty() {
            return Err(PgError::new(
                PROGRAM_LIMIT_EXCEEDED,
                format!(
                    "too many prepared statements, the limit is {MAX_STATEMENTS} or \
                     {MAX_STATEMENTS_BYTES} bytes: close or DEALLOCATE some"
                ),
            ));
        }

        let statement = Arc::new(Statement::new(prepared, declared_types, size_bytes));
        if let Some(batch) = &mut self.batch {
            batch.record_statement(key, &statement);
        }
        self.statements.insert(name, statement);
        self.respond(Response::ParseComplete)
    }

    /// Checks that a portal can be created as `name`. The unnamed portal is replaced.
    pub(super) fn make_room_for_portal(&mut self, name: &str) -> Result<()> {
        if name.is_empty() {
            self.portals.remove(name);
            return Ok(());
        }
        if self.portals.contains_key(name) {
            let message = format!("cursor \"{name}\" already exists");
            return Err(PgError::new("42P03", message));
        }
        if self.portals.keys().filter(|name| !name.is_empty()).count() >= MAX_PORTALS {
            return Err(PgError::new(
                PROGRAM_LIMIT_EXCEEDED,
                format!(
                    "too many open portals and cursors, the limit is {MAX_PORTALS}: close some"
                ),
            ));
        }
        Ok(())
    }

    pub(super) async fn bind(&mut self, bind: Bind) -> Result<()> {
        let statement = self.find_statement(&bind.statement)?;
        self.make_room_for_portal(&bind.portal)?;

        let given = bind.parameters.len();
        let expected = statement.declared_types.len();
        if given != expected {
            return Err(PgError::protocol(format!(
                "Bind message has {given} parameters, but the statement has {expected}"
            )));
        }

        let mut inferred = Vec::new();
        if statement.parameter_types.get().is_none()
            && statement.declared_types.contains(&None)
            && statement.needs_description()
        {
            match statement.describe(&self.session).await {
                Ok(description) => inferred = description.parameters,
                // Some statements can only be planned with their values, which are then strings.
                Err(query::Error::Sql {
                    cause: query::error::SqlErrorCause::Other,
                    ..
                }) => {}
                Err(error) => return Err(error.into()),
            }
        }

        let values = bind.parameters;
        let formats = bind.parameter_formats;
        let value_bytes: usize = values.iter().flatten().map(Bytes::len).sum();
        let joins_batch = bind.portal.is_empty() && statement.prepared.is_batchable();
        let input_bytes = if joins_batch {
            values.len() + value_bytes
        } else {
            statement.size_bytes + value_bytes
        };
        let source = statement.clone();
        let bind_values =
            move |session: &Session| source.bind(session, &inferred, values, &formats, joins_batch);
        let arguments = self
            .session
            .process_input(input_bytes, bind_values)
            .await??;

        let portal = Portal::with_arguments(statement, arguments, bind.result_formats);
        self.portals.insert(bind.portal, portal);
        self.respond(Response::BindComplete)
    }

    pub(super) async fn describe(&mut self, target: Target) -> Result<()> {
        match target {
            Target::Statement(name) => self.describe_statement(&name).await,
            Target::Portal(name) => self.describe_portal(name).await,
        }
    }

    async fn describe_statement(&mut self, name: &str) -> Result<()> {
        let statement = self.find_statement(name)?;
        let description = if statement.needs_description() {
            Some(statement.describe(&self.session).await)
        } else {
            None
        };
        let description = description
            .transpose()
            .map_err(|error| PgError::in_statement(error, &statement.prepared))?;

        let inferred = description
            .as_ref()
            .map(|description| &description.parameters[..]);
        let types = statement.resolve_types(inferred.unwrap_or_default());
        self.writer.send(ParameterDescription::new(
            types.iter().map(Type::oid).collect(),
        ))?;

        if let Some(transfer) = statement.prepared.transfer() {
            return self.describe_transfer(transfer, &Formats::default()).await;
        }
        let Some(description) = description.filter(|_| statement.is_query()) else {
            return self.writer.send(NoData::new());
        };
        let columns = wire_schema(&description.columns);
        self.writer.send(row_description(&columns)?)?;
        *statement.described_columns.lock() = Some(columns);
        Ok(())
    }

    async fn describe_portal(&mut self, name: String) -> Result<()> {
        let mut portal = self.take_portal(&name)?;
        if portal.statement.is_query() {
            self.ensure_allowed_in_transaction(&portal.statement.prepared)?;
            let rows = portal.start(&self.session, true).await?;
            self.writer.send(rows.description())?;
            portal.rows = Some(rows);
        } else if let Some(transfer) = portal.statement.prepared.transfer() {
            self.describe_transfer(transfer, &portal.result_formats)
                .await?;
        } else {
            self.respond(Response::NoData)?;
        }
        self.portals.insert(name, portal);
        Ok(())
    }

    pub(super) async fn execute(&mut self, name: String, max_rows: usize) -> Result<()> {
        let mut portal = self.take_portal(&name)?;
        self.session.continue_batch(&portal.statement.prepared);
        if portal.statement.is_query() {
            self.ensure_allowed_in_transaction(&portal.statement.prepared)?;
            let mut rows = portal.start(&self.session, false).await?;
            rows.send(&mut self.writer, max_rows).await?;
            portal.rows = Some(rows);
        } else if portal.has_run {
            return Err(PgError::new(
                "55000",
                format!("portal \"{name}\" has already run"),
            ));
        } else if let Some(transfer) = portal.statement.prepared.transfer() {
            let protocol = Protocol::Extended(&portal.result_formats);
            let bound = portal.bound(&self.session)?;
            self.execute_transfer(transfer, &portal.statement.prepared, &bound, protocol)
                .await?;
            portal.has_run = true;
        } else if let PortalArguments::Unbound(values) = &mut portal.arguments {
            self.ensure_allowed_in_transaction(&portal.statement.prepared)?;
            self.queue_execution(&portal.statement, std::mem::take(values));
            portal.has_run = true;
        } else {
            let bound = portal.bound(&self.session)?;
            self.execute_without_rows(&portal.statement.prepared, &bound)
                .await?;
            portal.has_run = true;
        }
        self.portals.insert(name, portal);
        Ok(())
    }

    pub(super) fn close(&mut self, target: Target) -> Result<()> {
        match target {
            Target::Statement(name) => drop(self.statements.remove(&name)),
            Target::Portal(name) => drop(self.portals.remove(&name)),
        }
        self.writer.send(CloseComplete::new())
    }

    fn find_statement(&self, name: &str) -> Result<Arc<Statement>> {
        let statement = self.statements.get(name).cloned();
        statement.ok_or_else(|| {
            PgError::new(
                "26000",
                format!("prepared statement \"{name}\" does not exist"),
            )
        })
    }

    /// Removes a portal while it is in use, so that an error or a cancellation ends its query.
    fn take_portal(&mut self, name: &str) -> Result<Portal> {
        let portal = self.portals.remove(name);
        portal.ok_or_else(|| PgError::new("34000", format!("portal \"{name}\" does not exist")))
    }
}

impl Portal {
    pub(super) fn new(statement: Arc<Statement>, bound: Bound, result_formats: Formats) -> Portal {
        Portal::with_arguments(statement, PortalArguments::Bound(bound), result_formats)
    }

    fn with_arguments(
        statement: Arc<Statement>,
        arguments: PortalArguments,
        result_formats: Formats,
    ) -> Portal {
        Portal {
            statement,
            arguments,
            result_formats,
            lifetime: Lifetime::Transaction,
            rows: None,
            has_run: false,
        }
    }

    fn bound(&self, session: &Session) -> Result<Cow<'_, Bound>> {
        Ok(match &self.arguments {
            PortalArguments::Bound(bound) => Cow::Borrowed(bound),
            PortalArguments::Unbound(values) => {
                Cow::Owned(session.bind(&self.statement.prepared, values)?)
            }
        })
    }

    /// Takes the portal's result, starting the query if necessary. Unless the caller
    /// `will_describe` it, it gets the types that the client already expects.
    pub(super) async fn start(&mut self, session: &Session, will_describe: bool) -> Result<Rows> {
        if let Some(rows) = self.rows.take() {
            return Ok(rows);
        }
        let bound = self.bound(session)?;
        let results = session
            .execute(&bound)
            .await
            .map_err(|error| PgError::in_statement(error, &self.statement.prepared))?;
        let mut columns = wire_schema(results.schema());
        let mut described = self.statement.described_columns.lock();
        if will_describe {
            *described = Some(columns.clone());
        } else if let Some(expected) = &*described {
            let has_parameters = !self.statement.declared_types.is_empty();
            if !can_send_as(results.schema(), expected, has_parameters) {
                return Err(PgError::result_type_changed());
            }
            columns = expected.clone();
        }
        Rows::new(results, columns, &self.result_formats, session.time_zone())
    }
}

/// Returns whether `actual` columns can be sent as the `expected` ones, which they no longer are
/// after a change of the table. The values of parameters may change a name or a type harmlessly.
fn can_send_as(actual: &Schema, expected: &Schema, has_parameters: bool) -> bool {
    // A parameter is described and bound with casts, which name its column after their types.
    let is_expression = |name: &&str| PARAMETER_COLUMNS.contains(name);
    let is_compatible = |(actual, expected): (&FieldRef, &FieldRef)| {
        let from = actual.data_type();
        let to = expected.data_type();
        let names = [visible_name(actual.name()), expected.name()];
        let has_same_name =
            names[0] == names[1] || (has_parameters && names.iter().all(is_expression));
        let has_same_type = into_pg_type(&wire_type(from)).ok() == into_pg_type(to).ok()
            || (has_parameters && is_lossless(from, to));
        has_same_name && has_same_type
    };
    let actual = actual.fields();
    let expected = expected.fields();
    actual.len() == expected.len() && actual.iter().zip(expected).all(is_compatible)
}

/// Returns whether a cast preserves the meaning of every value for which it succeeds.
fn is_lossless(from: &DataType, to: &DataType) -> bool {
    from.is_null()
        || to.is_string()
        || (from.is_numeric() && to.is_numeric() && (from.is_integer() || !to.is_integer()))
        || (from.is_temporal() && to.is_temporal())
        || (from.is_nested() && to.is_nested())
}
