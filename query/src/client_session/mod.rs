//! The session interface of the protocols that prepare statements or hold connection state.
//!
//! A statement is prepared, optionally described, bound to values and executed. Describing and
//! executing go through [`Engine::run`], so permissions, admission, limits and `system.queries`
//! apply as they do over HTTP. A prepared statement holds text and no plan, so it stays valid
//! across schema changes and on every node.
//!
//! | Module | Contents |
//! |---|---|
//! | `prepared` | splits text into statements and finds their parameters |
//! | `arguments` | the types of parameters that are arguments of functions |
//! | `kind` | classifies statements, and parses those that control the session |
//! | `bind` | the substitution of parameter values into a statement |
//! | `many` | runs a command for many rows of values |
//! | `bulk` | `COPY`, and loads of Arrow batches |
//! | `settings` | the settings of a session |

mod arguments;
mod bind;
mod bulk;
mod kind;
mod many;
mod prepared;
mod settings;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster::Permission;
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{DataType, FieldRef, Schema, SchemaRef};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use model::text::quote_identifier;
use sql::runtime::cancel::AbortOnDrop;
use sql::session_zone::{self, TimeZone};
use tokio::sync::{Notify, mpsc};

pub use self::bind::Bound;
pub use self::bulk::{IfExists, LoadTarget};
pub use self::kind::{Control, StatementKind};
pub use self::prepared::PreparedStatement;
pub use self::settings::{DEFAULT_READ_ONLY, TRANSACTION_READ_ONLY};
use crate::Result;
use crate::catalog::plain_view::untyped_schema;
pub use crate::catalog::postgres::rewrite::arrays::split_array;
use crate::catalog::{compat, is_readable};
pub use crate::commands::syntax::copy::{CopyOption, CopyStatement};
pub use crate::commands::syntax::kind::CommandKind;
pub use crate::commands::syntax::transfer::{Declare, Direction, Fetch, Transfer};
use crate::engine::Engine;
use crate::error::Error;
use crate::execution::PARAMETER_KEY;
use crate::execution::outcome::CommandOutcome;
pub use crate::options::value::{Value, ValueRows};
use crate::options::{Dialect, RunOptions};
use crate::planning::batch_limits;
use crate::runtime::result_stream::ResultStream;
use crate::scan::table_provider::sql_schema;

/// Number of items that [`Session::offload`] computes ahead of the client.
const OFFLOAD_CHANNEL_CAPACITY: usize = 2;
/// Maximum run time of a query whose token lacks `read`. Joins can make even a catalog query slow.
const WRITE_ONLY_TIMEOUT: Duration = Duration::from_secs(10);

/// A client's database, permissions and settings.
#[derive(Clone)]
pub struct Session {
    engine: Arc<Engine>,
    database: String,
    options: RunOptions,
    /// The values that `RESET` restores.
    default_settings: Arc<BTreeMap<String, String>>,
    cancel_handle: CancelHandle,
    /// The hash of the statement that the insert window of `options` belongs to.
    batch_statement: Option<u64>,
}

/// The types of a prepared statement.
#[derive(Clone, Debug)]
pub struct Description {
    /// The type of each parameter. It is `Utf8` where none is declared or can be inferred.
    pub parameters: Vec<DataType>,
    /// The columns of the result.
    pub columns: SchemaRef,
}

/// A database as a client sees it.
#[derive(Clone, Debug)]
pub struct SchemaListing {
    /// The name of the database in the session's dialect.
    pub name: String,
    /// The names and columns of its tables.
    pub tables: Vec<(String, SchemaRef)>,
    /// The names and columns of its plain views.
    pub views: Vec<(String, SchemaRef)>,
}

/// Cancels the work of a session from another task.
#[derive(Clone, Debug, Default)]
pub struct CancelHandle(Arc<Notify>);

impl CancelHandle {
    /// Cancels the work that is running in [`CancelHandle::run`]. Has no effect on later work.
    pub fn cancel(&self) {
        self.0.notify_waiters();
    }

    /// Runs `work`, or returns `None` once it is cancelled. A query stops when the future that
    /// executes it or its [`ResultStream`] is dropped.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.0.notified() => None,
            result = work => Some(result),
        }
    }
}

impl Session {
    /// Creates a session on `database` for a client with `access` that speaks `dialect`.
    pub fn new(
        engine: Arc<Engine>,
        database: &str,
        access: cluster::Access,
        dialect: Dialect,
    ) -> Session {
        let default_settings = settings::defaults(dialect);
        Session {
            engine,
            database: database.to_owned(),
            options: RunOptions {
                access,
                dialect,
                settings: default_settings.clone(),
                time_zone: (dialect == Dialect::Postgres).then(TimeZone::utc),
                ..RunOptions::default()
            },
            default_settings,
            cancel_handle: CancelHandle::default(),
            batch_statement: None,
        }
    }

    /// Replaces the client's permissions, which may change while a connection is open.
    pub fn set_identity(&mut self, identity: cluster::Identity) {
        self.options.access.identity = identity;
    }

    /// Sets the number under which `pg_stat_activity` lists the session's queries.
    pub fn set_process_id(&mut self, process_id: i32) {
        self.options.process_id = Some(process_id);
    }

    /// Returns the handle that cancels this session's work.
    pub fn cancel_handle(&self) -> CancelHandle {
        self.cancel_handle.clone()
    }

    /// Returns the part of this node's catalog that the client may see.
    fn catalog(&self) -> Arc<model::Catalog> {
        let catalog = self.engine.cluster().catalog();
        self.options.access.visible_catalog(catalog)
    }

    fn is_allowed(&self, permission: Permission) -> bool {
        self.options.access.allows(permission, Some(&self.database))
    }

    /// Checks that the client may read or write the session's database and that it exists.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Forbidden`] or [`Error::DatabaseNotFound`].
    pub async fn check_database(&self) -> Result<()> {
        if !self.is_allowed(Permission::Write) {
            let access = &self.options.access;
            access.check(Permission::Read, Some(&self.database))?;
        }
        // Another node may just have created it.
        if !is_readable(&self.catalog(), &self.database) {
            let metadata = self.engine.executor().cluster.metadata();
            metadata.refresh().await?;
            metadata.ensure_not_restoring(&self.database)?;
        }
        if is_readable(&self.catalog(), &self.database) {
            Ok(())
        } else {
            Err(Error::DatabaseNotFound {
                name: self.database.clone(),
            })
        }
    }

    /// Lists the databases that the client may see, as of this call.
    ///
    /// # Errors
    ///
    /// Fails if the client may not read the session's database, if it does not exist, or if the
    /// cluster's metadata is unavailable.
    pub async fn list_schemas(&self) -> Result<Vec<SchemaListing>> {
        self.refresh_catalog().await?;
        let catalog = self.catalog();
        let alias = compat::database_alias(self.options.dialect);

        let mut listings = Vec::new();
        for database in catalog.databases.values() {
            let Some(visible_name) = self.options.access.visible_name(database) else {
                continue;
            };
            let name = match alias {
                Some(alias) if database.is_named(&self.database) => alias,
                Some(alias) if **visible_name == *alias => continue,
                _ => &**visible_name,
            };
            if self
                .options
                .access
                .allows(Permission::Read, Some(visible_name))
            {
                let mut views = Vec::new();
                for view in database.plain_views.values() {
                    let columns = match self.describe_view(name, &view.name).await {
                        Ok(columns) => columns,
                        // The view may be hidden.
                        Err(_) if self.options.access.scope().is_some() => continue,
                        // One invalid view must not fail the listing.
                        Err(_) => untyped_schema(view),
                    };
                    views.push((view.name.to_string(), columns));
                }

                let tables = database.tables.values();
                listings.push(SchemaListing {
                    name: name.to_owned(),
                    views,
                    tables: tables
                        .map(|table| (table.name.to_string(), sql_schema(table)))
                        .collect(),
                });
            }
        }

        Ok(listings)
    }

    async fn describe_view(&self, database: &str, view: &str) -> Result<SchemaRef> {
        let database = quote_identifier(database);
        let view = quote_identifier(view);
        let statement = self.bind_text(&format!("SELECT * FROM {database}.{view}"))?;
        self.describe_bound(&statement).await
    }

    /// Waits until this node's catalog is current, as a query on the catalog does.
    async fn refresh_catalog(&self) -> Result<()> {
        let statement = self.bind(&self.prepare("SHOW DATABASES")?, &[])?;
        self.describe_bound(&statement).await.map(drop)
    }

    /// Calls `work` as [`Engine::process_input`] does. Protocols prepare and bind statements this way,
    /// because both take time in proportion to their input.
    ///
    /// # Errors
    ///
    /// Fails like [`Engine::process_input`].
    pub async fn process_input<T: Send + 'static>(
        &self,
        input_bytes: usize,
        work: impl FnOnce(&Session) -> T + Send + 'static,
    ) -> Result<T> {
        let session = self.clone();
        let work = move || work(&session);
        self.engine.process_input(input_bytes, work).await
    }

    /// Splits `sql` at semicolons and prepares each statement. Omits empty statements.
    ///
    /// # Errors
    ///
    /// Fails if the text is too long or cannot be tokenized. Other mistakes are reported when a
    /// statement is described or executed.
    pub fn prepare_all(&self, sql: &str) -> Result<Vec<PreparedStatement>> {
        prepared::split(sql, self.options.dialect, self.engine.max_sql_bytes())
    }

    /// Prepares one statement, which may be empty. Its parameters are written as `$1`, `$name` or
    /// `?`.
    ///
    /// # Errors
    ///
    /// Fails like [`Session::prepare_all`], or if `sql` has several statements.
    pub fn prepare(&self, sql: &str) -> Result<PreparedStatement> {
        let mut statements = self.prepare_all(sql)?;
        match statements.len() {
            0 | 1 => Ok(statements.pop().unwrap_or_default()),
            _ => Err(Error::sql(
                "multiple statements are not supported: send one at a time",
            )),
        }
    }

    /// Returns the types of a statement without running it. `declared` has the parameter types that
    /// the client specified, by position.
    ///
    /// # Errors
    ///
    /// Fails if the statement is invalid or not permitted, or if a limit is exceeded.
    pub async fn describe(
        &self,
        statement: &PreparedStatement,
        declared: &[Option<DataType>],
    ) -> Result<Description> {
        let mut known = statement.known_types(declared, self.options.is_postgres_session());
        for data_type in known.iter_mut().flatten() {
            // This is the type of `$1::timestamp`.
            if *data_type == session_zone::INSTANT && self.options.is_postgres_session() {
                *data_type = session_zone::wall_clock_type();
            }
        }
        let typed = bind::with_typed_placeholders(statement, &known);
        let results = self.run(&typed, true).await?;
        let (inferred, columns): (Vec<FieldRef>, Vec<FieldRef>) = results
            .schema()
            .fields()
            .iter()
            .cloned()
            .partition(|field| field.metadata().contains_key(PARAMETER_KEY));
        results.collect().await?;

        let inferred: BTreeMap<&str, &DataType> = inferred
            .iter()
            .map(|field| (field.name().trim_start_matches('$'), field.data_type()))
            .collect();
        let lists = statement.list_parameters();
        let names = statement.parameter_names().iter().enumerate();
        let parameters = known.into_iter().zip(names).map(|(known, (index, name))| {
            let inferred = match inferred.get(name.as_str()) {
                Some(local) if session_zone::is_wall_clock(local) => (*local).clone(),
                // A client must send an instant to compare with `time`, not its local time.
                Some(DataType::Timestamp(..)) => prepared::instant_type(),
                Some(data_type) => (*data_type).clone(),
                None => DataType::Utf8,
            };
            match known {
                Some(known) => known,
                None if !lists.contains(&index) => inferred,
                None if inferred.is_string() => DataType::new_list(DataType::Utf8, true),
                None => DataType::new_list(inferred, true),
            }
        });

        Ok(Description {
            parameters: parameters.collect(),
            columns: Arc::new(Schema::new(columns)),
        })
    }

    /// Binds one value to each parameter, by position.
    ///
    /// # Errors
    ///
    /// Fails if a value is missing or the values are too large.
    pub fn bind(&self, statement: &PreparedStatement, values: &[Value]) -> Result<Bound> {
        bind::bind(statement, values, self.engine.max_sql_bytes())
    }

    /// Returns the columns that [`Session::execute`] would return.
    ///
    /// # Errors
    ///
    /// Fails like [`Session::describe`].
    pub async fn describe_bound(&self, statement: &Bound) -> Result<SchemaRef> {
        let results = self.run(statement, true).await?;
        let schema = results.schema().clone();
        results.collect().await?;
        Ok(schema)
    }

    /// Runs a statement, and returns once its first rows are available.
    ///
    /// # Errors
    ///
    /// Fails like [`Engine::run`].
    pub async fn execute(&self, statement: &Bound) -> Result<ResultStream> {
        self.run(statement, false).await
    }

    /// Runs a [command](StatementKind::Command) to its end.
    ///
    /// # Errors
    ///
    /// Fails like [`Engine::run`].
    pub async fn execute_command(&self, statement: &Bound) -> Result<CommandOutcome> {
        let batches = self.execute(statement).await?.collect().await?;
        let outcome = batches.first().and_then(CommandOutcome::from_batch);
        outcome.ok_or_else(|| Error::Internal {
            message: "the command ended without an outcome".to_owned(),
        })
    }

    async fn run(&self, statement: &Bound, describe_only: bool) -> Result<ResultStream> {
        let mut options = RunOptions {
            parameters: statement.parameters.clone(),
            dialect: statement.dialect,
            describe_only,
            ..self.options.clone()
        };
        if !self.is_allowed(Permission::Read) {
            // Only PostgreSQL's dialect permits queries without data, such as a pool's `SELECT 1`.
            options.dialect = self.options.dialect;
            if statement.is_query {
                let timeout = options
                    .timeout
                    .unwrap_or(self.engine.options().default_timeout);
                options.timeout = Some(timeout.min(WRITE_ONLY_TIMEOUT));
            }
        }

        self.engine
            .run(&self.database, &statement.sql, options)
            .await
    }

    /// Encodes `batches` on the query runtime, so that a large result does not delay other
    /// connections. `encode` receives them in pieces that stay small when their values are copied.
    /// Dropping the returned stream cancels the query.
    pub fn offload<T: Send + 'static>(
        &self,
        batches: BoxStream<'static, Result<RecordBatch>>,
        encode: impl FnOnce(BoxStream<'static, Result<RecordBatch>>) -> BoxStream<'static, T>,
    ) -> BoxStream<'static, Result<T>> {
        let pieces = batches.flat_map(|batch| {
            let pieces: Vec<Result<RecordBatch>> = match batch {
                Ok(batch) => batch_limits::split_batch(batch)
                    .into_iter()
                    .map(Ok)
                    .collect(),
                Err(error) => vec![Err(error)],
            };
            stream::iter(pieces)
        });

        let mut items = encode(pieces.boxed());
        let (sender, receiver) = mpsc::channel(OFFLOAD_CHANNEL_CAPACITY);
        let task = AbortOnDrop(self.engine.handle().spawn(async move {
            while let Some(item) = items.next().await {
                if sender.send(item).await.is_err() {
                    break;
                }
            }
        }));

        stream::unfold(Some((receiver, task)), |state| async move {
            let (mut receiver, mut task) = state?;
            if let Some(item) = receiver.recv().await {
                return Some((Ok(item), Some((receiver, task))));
            }
            // The result is incomplete if the task panicked or the runtime was shut down.
            let message = (&mut task.0).await.err()?.to_string();
            Some((Err(Error::Internal { message }), None))
        })
        .boxed()
    }
}
