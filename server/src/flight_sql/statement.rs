//! Tickets, and running the statements in them.
//!
//! The format is InfluxDB 3's JSON ticket, extended by the values of a prepared statement and the
//! outcome of a command.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::{Field, Schema, SchemaRef};
use bytes::Bytes;
use cluster::Access;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use query::client_session::{Bound, PreparedStatement, Session, StatementKind, Value};
use query::{CommandOutcome, Dialect, Engine, Parameter, RunOptions};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tonic::Status;

use super::results::{encode_results, parameter_type, query_status, wire_schema};
use super::{ResponseStream, Result, parameters};

/// The sender of a call.
pub(super) struct Caller {
    pub(super) engine: Arc<Engine>,
    pub(super) access: Access,
    /// The database that the call's headers name, or the token's default.
    pub(super) database: String,
}

impl Caller {
    /// Calls `work` as [`Engine::process_input`] does.
    pub(super) async fn process_input<T: Send + 'static>(
        &self,
        input_bytes: usize,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let outcome = self.engine.process_input(input_bytes, work).await;
        outcome.map_err(query_status)?
    }

    pub(super) fn session(&self, database: &str) -> Session {
        Session::new(
            self.engine.clone(),
            database,
            self.access.clone(),
            Dialect::InfluxDb,
        )
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Language {
    #[default]
    Sql,
    InfluxQl,
}

/// A statement with its database and its parameter values.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Statement {
    #[serde(alias = "namespace_name", alias = "bucket")]
    database: Option<String>,
    sql_query: String,
    query_type: Option<Language>,
    /// Values by name, from clients of InfluxDB 3. They are unparsed, because `serde_json::Value`
    /// can be nested without limit.
    params: Option<BTreeMap<String, Box<RawValue>>>,
    /// Values by position, from Flight SQL.
    #[serde(default)]
    values: Vec<Value>,
    /// The result of a command that has already run.
    outcome: Option<CommandOutcome>,
    /// The approximate size of the text and the values.
    #[serde(skip)]
    size_bytes: usize,
}

fn is_command(statement: &PreparedStatement) -> bool {
    matches!(statement.kind(), StatementKind::Command(_))
}

fn check_value_count(statement: &PreparedStatement, given: usize) -> Result<()> {
    let expected = statement.parameter_names().len();
    if given > expected {
        Err(Status::invalid_argument(format!(
            "{given} values are bound, but the statement has {expected} parameters"
        )))
    } else {
        Ok(())
    }
}

impl Statement {
    /// Creates the statement for the text of a Flight SQL command.
    pub(super) fn new(database: String, sql: String) -> Statement {
        // Grafana's ad hoc filters send InfluxQL's `SHOW TAG KEYS` and `SHOW TAG VALUES` as SQL.
        let start: Vec<&str> = sql.split_whitespace().take(2).collect();
        let is_influxql = start.join(" ").eq_ignore_ascii_case("show tag");
        Statement {
            database: Some(database),
            query_type: is_influxql.then_some(Language::InfluxQl),
            size_bytes: sql.len(),
            sql_query: sql,
            ..Statement::default()
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Statement> {
        let statement = serde_json::from_slice(bytes).map_err(|error| {
            Status::invalid_argument(format!(
                "malformed ticket: {error}; expected JSON with database, sql_query, \
                 query_type and params"
            ))
        })?;
        Ok(Statement {
            size_bytes: bytes.len(),
            ..statement
        })
    }

    pub(super) fn encode(&self) -> Bytes {
        serde_json::to_vec(self)
            .expect("a statement is valid JSON")
            .into()
    }

    fn database<'a>(&'a self, caller: &'a Caller) -> &'a str {
        self.database
            .as_deref()
            .filter(|name| !name.is_empty())
            .unwrap_or(&caller.database)
    }

    /// Calls `work`, whose duration depends on the size of the statement, with a session on its
    /// database.
    async fn process<T: Send + 'static>(
        self: &Arc<Self>,
        caller: &Caller,
        work: fn(&Statement, &Session) -> Result<T>,
    ) -> Result<T> {
        let session = caller.session(self.database(caller));
        let statement = self.clone();
        let work = move || work(&statement, &session);
        caller.process_input(self.size_bytes, work).await
    }

    /// Returns the statement with the single row of `batches` as its values.
    pub(super) async fn with_values(
        self: Arc<Self>,
        caller: &Caller,
        batches: Vec<RecordBatch>,
    ) -> Result<Arc<Statement>> {
        // Short messages can hold many values.
        let size_bytes = parameters::MAX_VALUES_BYTES;
        let work = move || {
            Ok(Arc::new(Statement {
                values: parameters::single_row(&batches)?,
                size_bytes,
                ..Arc::unwrap_or_clone(self)
            }))
        };
        caller.process_input(size_bytes, work).await
    }

    fn is_influxql(&self) -> bool {
        self.query_type == Some(Language::InfluxQl)
    }

    /// Returns the parameters and the columns of a statement that has no values yet. A command has
    /// no columns, by which the JDBC driver recognizes an update.
    pub(super) async fn describe(self: &Arc<Self>, caller: &Caller) -> Result<(Schema, SchemaRef)> {
        if self.is_influxql() {
            return Ok((Schema::empty(), self.columns(caller).await?));
        }

        let session = caller.session(self.database(caller));
        let prepared = self.process(caller, Statement::prepare).await?;
        let description = session
            .describe(&prepared, &[])
            .await
            .map_err(query_status)?;

        let parameters: Vec<Field> = prepared
            .parameter_names()
            .iter()
            .zip(&description.parameters)
            .map(|(name, data_type)| {
                Field::new(format!("${name}"), parameter_type(data_type), true)
            })
            .collect();
        let columns = if is_command(&prepared) {
            Arc::new(Schema::empty())
        } else {
            wire_schema(&description.columns)
        };
        Ok((Schema::new(parameters), columns))
    }

    /// Runs the statement if it is a command, and returns one whose result is its outcome. Returns
    /// a query unchanged.
    ///
    /// A client that wants no rows may never fetch its ticket, and another may fetch it twice.
    pub(super) async fn run_if_command(self: Arc<Self>, caller: &Caller) -> Result<Arc<Statement>> {
        let session = caller.session(self.database(caller));
        if self
            .process(caller, Statement::prepare_command)
            .await?
            .is_none()
        {
            return Ok(self);
        }
        let bound = self.process(caller, Statement::bind).await?;
        let outcome = session
            .execute_command(&bound)
            .await
            .map_err(query_status)?;
        Ok(Arc::new(Statement {
            outcome: Some(outcome),
            ..Statement::default()
        }))
    }

    fn prepare(&self, session: &Session) -> Result<PreparedStatement> {
        session.prepare(&self.sql_query).map_err(query_status)
    }

    /// Returns the prepared statement if it is a command.
    fn prepare_command(&self, session: &Session) -> Result<Option<PreparedStatement>> {
        if self.is_influxql() {
            return Ok(None);
        }
        let prepared = self.prepare(session)?;
        Ok(Some(prepared).filter(is_command))
    }

    /// Returns the columns that [`Statement::fetch`] returns.
    pub(super) async fn columns(self: &Arc<Self>, caller: &Caller) -> Result<SchemaRef> {
        let schema = if self.is_influxql() || self.outcome.is_some() {
            self.start(caller).await?.0
        } else {
            let session = caller.session(self.database(caller));
            let bound = self.process(caller, Statement::bind).await?;
            session.describe_bound(&bound).await.map_err(query_status)?
        };
        self.result_schema(caller, &schema).await
    }

    /// Returns the columns in which a result with `schema` is sent, with its tags marked.
    async fn result_schema(&self, caller: &Caller, schema: &Schema) -> Result<SchemaRef> {
        let session = caller.session(self.database(caller));
        let marked = session.mark_tags(&self.sql_query, wire_schema(schema));
        marked.await.map_err(query_status)
    }

    /// Runs the statement and returns the gRPC messages of its result. Dropping the stream cancels
    /// the query.
    pub(super) async fn fetch(self: &Arc<Self>, caller: &Caller) -> Result<ResponseStream<Bytes>> {
        let (schema, batches) = self.start(caller).await?;
        let schema = self.result_schema(caller, &schema).await?;
        let session = caller.session(self.database(caller));
        let messages = session.offload(batches, |batches| encode_results(schema, batches));
        Ok(messages
            .map(|message| message.unwrap_or_else(|error| Err(query_status(error))))
            .boxed())
    }

    /// Runs the statement once for each row of `batches`, or once if there are no batches. Returns
    /// the number of affected rows, and discards the result of a query.
    pub(super) async fn update(
        self: Arc<Self>,
        caller: &Caller,
        batches: Vec<RecordBatch>,
    ) -> Result<u64> {
        let mut session = caller.session(self.database(caller));
        let Some(prepared) = self.process(caller, Statement::prepare_command).await? else {
            let query = self.with_values(caller, batches).await?;
            let (_, mut results) = query.start(caller).await?;
            while results.try_next().await.map_err(query_status)?.is_some() {}
            return Ok(0);
        };

        if batches.is_empty() {
            let finished = self.run_if_command(caller).await?;
            let outcome = finished.outcome.as_ref();
            return Ok(outcome.and_then(|outcome| outcome.rows()).unwrap_or(0));
        }

        session.continue_batch(&prepared);
        let mut affected = 0;
        for batch in &batches {
            check_value_count(&prepared, batch.num_columns())?;
            let total = batch.num_rows();
            let step = parameters::chunk_rows(batch);
            for start in (0..total).step_by(step) {
                let rows = parameters::to_rows(&batch.slice(start, step.min(total - start)))?;
                let executed = session.execute_many(&prepared, &rows, affected).await;
                affected = executed.map_err(query_status)?;
            }
        }
        Ok(affected)
    }

    async fn start(
        self: &Arc<Self>,
        caller: &Caller,
    ) -> Result<(SchemaRef, BoxStream<'static, query::Result<RecordBatch>>)> {
        if let Some(outcome) = &self.outcome {
            let row = outcome.to_batch();
            return Ok((row.schema(), stream::iter([Ok(row)]).boxed()));
        }
        let database = self.database(caller);
        if self.is_influxql() {
            let parameters = self
                .process(caller, |statement, _| statement.named_values())
                .await?;
            let options = RunOptions {
                access: caller.access.clone(),
                parameters,
                ..RunOptions::default()
            };
            let started =
                influxql::execute_tabular(&caller.engine, database, &self.sql_query, options);
            return started.await.map_err(query_status);
        }
        let session = caller.session(database);
        let bound = self.process(caller, Statement::bind).await?;
        let results = session.execute(&bound).await.map_err(query_status)?;
        Ok((results.schema().clone(), results.into_batches()))
    }

    fn bind(&self, session: &Session) -> Result<Bound> {
        let prepared = self.prepare(session)?;
        let names = prepared.parameter_names();
        let mut named = self.named_values()?;
        check_value_count(&prepared, self.values.len())?;
        let values: Vec<Value> = if self.values.is_empty() {
            names
                .iter()
                .map_while(|name| named.remove(name).map(Value::Plain))
                .collect()
        } else {
            self.values.clone()
        };
        session.bind(&prepared, &values).map_err(query_status)
    }

    fn named_values(&self) -> Result<BTreeMap<String, Parameter>> {
        use serde_json::Value as Json;

        let mut values = BTreeMap::new();
        for (name, value) in self.params.iter().flatten() {
            let is_nested = value.get().starts_with(['[', '{']);
            let scalar = (!is_nested).then(|| serde_json::from_str::<Json>(value.get()));
            let parameter = match scalar {
                Some(Ok(Json::Null)) => Some(Parameter::Null),
                Some(Ok(Json::Bool(flag))) => Some(Parameter::Bool(flag)),
                Some(Ok(Json::String(text))) => Some(Parameter::Text(text)),
                Some(Ok(Json::Number(number))) => number
                    .as_i64()
                    .map(Parameter::Int)
                    .or(number.as_u64().map(Parameter::UInt))
                    .or(number.as_f64().map(Parameter::Float)),
                _ => None,
            };

            let invalid = || {
                Status::invalid_argument(format!(
                    "invalid value for parameter '{name}': expected a string, number, boolean \
                     or null"
                ))
            };
            values.insert(name.clone(), parameter.ok_or_else(invalid)?);
        }

        Ok(values)
    }
}
