//! Plans the queries of plain views (decision 0072).
//!
//! A view is stored as text. Each statement that reads it plans that text with its own
//! [`QueryContext`], and DataFusion inlines the plan. Everything that applies to the caller, such as
//! its catalog, its rights and its time zone, therefore applies inside the view.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use cluster::Permission;
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::catalog::TableProvider;
use datafusion::catalog::view::ViewTable;
use datafusion::common::DFSchema;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{EmptyRelation, Expr, LogicalPlan, Projection};
use datafusion::sql::parser::{ParserInput, Statement};
use model::{Catalog, DatabaseSchema, PlainView, TableId};
use parking_lot::Mutex;
use sql::syntax::names::quote_keyword_names;
use sql::syntax::{column_names, read_only};
use sql::walk::WalkPlan;
use sql::{limits, session_zone};

use super::CatalogList;
use super::system::SystemTables;
use crate::Result;
use crate::error::Error;
use crate::execution::planner::parse;
use crate::options::Dialect;
use crate::planning::plan_paths::sharded_table;
use crate::planning::session::SessionCache;
use crate::runtime::context::QueryContext;

/// Maximum number of views around a table.
const MAX_NESTING: usize = 16;
/// Maximum number of times that one statement plans a view.
const MAX_EXPANSIONS: usize = 100;
/// Maximum total length of the queries that it plans for them, in bytes.
const MAX_EXPANDED_BYTES: usize = 256 << 10;

/// The views that a statement has planned so far.
#[derive(Default)]
struct Expansion {
    count: usize,
    /// Their queries, to which the limits of one statement apply together.
    text: String,
}

/// Plans the views that a statement, or the query of a view, refers to.
#[derive(Clone)]
pub(crate) struct ViewPlanner {
    query_ctx: Arc<QueryContext>,
    system_tables: Arc<SystemTables>,
    sessions: Arc<SessionCache>,
    /// The views whose queries are being planned, outermost first, with their databases.
    enclosing: Vec<(Arc<DatabaseSchema>, Arc<PlainView>)>,
    /// A database as it will be after a change that is being checked.
    draft: Option<Arc<DatabaseSchema>>,
    expansion: Arc<Mutex<Expansion>>,
}

impl ViewPlanner {
    /// Creates the planner for one statement.
    pub(crate) fn new(
        query_ctx: &Arc<QueryContext>,
        system_tables: &Arc<SystemTables>,
        sessions: &Arc<SessionCache>,
    ) -> ViewPlanner {
        ViewPlanner {
            query_ctx: query_ctx.clone(),
            system_tables: system_tables.clone(),
            sessions: sessions.clone(),
            enclosing: Vec::new(),
            draft: None,
            expansion: Arc::default(),
        }
    }

    /// Makes the planner see `draft` in place of the database with its id.
    pub(crate) fn with_draft(self, draft: DatabaseSchema) -> ViewPlanner {
        ViewPlanner {
            draft: Some(Arc::new(draft)),
            ..self
        }
    }

    /// Returns a session whose views this planner plans.
    pub(crate) fn session(&self) -> SessionState {
        let mut session = self.sessions.session(&self.query_ctx, &self.system_tables);
        session.register_catalog_list(Arc::new(self.catalog_list()));
        if let Some((database, _)) = self.enclosing.last() {
            session.config_mut().options_mut().catalog.default_schema = database.name.to_string();
        }
        session
    }

    /// Returns the catalog whose views this planner plans.
    pub(crate) fn catalog_list(&self) -> CatalogList {
        CatalogList {
            query_ctx: self.query_ctx.clone(),
            system_tables: self.system_tables.clone(),
            views: self.clone(),
        }
    }

    /// Returns whether names are those of a view's query, to which the caller's dialect does not
    /// apply.
    pub(super) fn is_inside_view(&self) -> bool {
        !self.enclosing.is_empty()
    }

    /// Returns whether `name` stands for the catalog, as the name of the database does in PostgreSQL.
    pub(super) fn is_catalog_alias(&self, name: &str) -> bool {
        match self.enclosing.last() {
            Some((database, _)) => database.is_named(name),
            None => {
                self.query_ctx.dialect == Dialect::Postgres && *name == *self.query_ctx.database
            }
        }
    }

    /// Looks up a database in the caller's catalog.
    pub(super) fn database(&self, name: &str) -> Option<Arc<DatabaseSchema>> {
        let database = match self.enclosing.last() {
            Some((database, view)) if view.database_alias.as_deref() == Some(name) => database,
            _ => self.query_ctx.catalog.database(name)?,
        };
        let draft = self.draft.as_ref().filter(|draft| draft.id == database.id);
        Some(draft.unwrap_or(database).clone())
    }

    /// Returns the provider of `view`.
    pub(super) async fn provider(
        &self,
        database: &Arc<DatabaseSchema>,
        view: &Arc<PlainView>,
    ) -> Result<Arc<dyn TableProvider>> {
        self.query_ctx.has_plain_view.store(true, Relaxed);
        let query = self.plan_query(database, view, &view.query).await;
        match query.and_then(|query| select_columns(query, view)) {
            Ok(plan) => Ok(Arc::new(ViewTable::new(plan, Some(view.query.to_string())))),
            // The message may quote the definition.
            Err(Error::Sql { .. }) if self.query_ctx.access.scope().is_some() => {
                Err(Error::sql(format!(
                    "invalid query of view '{}': a token without a scope gets the reason",
                    view.name
                )))
            }
            // Its position and its cause would be taken for those of the caller's text.
            Err(Error::Sql { message, .. }) => Err(Error::sql(format!(
                "invalid query of view '{}' (change it with CREATE OR REPLACE VIEW): {message}",
                view.name
            ))),
            Err(error) => Err(error),
        }
    }

    /// Returns a provider that has only the columns of `view`, for a catalog. One invalid view must
    /// not fail that, so its columns are listed as text.
    pub(super) async fn listed_provider(
        &self,
        database: &Arc<DatabaseSchema>,
        view: &Arc<PlainView>,
    ) -> Result<Arc<dyn TableProvider>> {
        // A catalog plans every view, and planning does not yield.
        tokio::task::yield_now().await;
        let planner = ViewPlanner {
            expansion: Arc::default(),
            ..self.clone()
        };
        let query = planner.plan_query(database, view, &view.query).await;
        let columns = match query.and_then(|query| select_columns(query, view)) {
            Ok(plan) => {
                // Only the analyzer finds the common types of a union.
                let session = self.session();
                let options = session.config_options();
                let analyzed =
                    session
                        .analyzer()
                        .execute_and_check(plan.clone(), options, |_, _| {});
                analyzed.unwrap_or(plan).schema().inner().clone()
            }
            Err(_) => untyped_schema(view),
        };

        let plan = LogicalPlan::EmptyRelation(EmptyRelation {
            produce_one_row: false,
            schema: Arc::new(DFSchema::try_from(columns)?),
        });
        Ok(Arc::new(ViewTable::new(plan, Some(view.query.to_string()))))
    }

    /// Returns the plan of `sql` as the query of `view`.
    ///
    /// # Errors
    ///
    /// Fails if the query is invalid, reads another database or the view itself, or exceeds a limit.
    pub(crate) async fn plan_query(
        &self,
        database: &Arc<DatabaseSchema>,
        view: &Arc<PlainView>,
        sql: &str,
    ) -> Result<LogicalPlan> {
        let access = &self.query_ctx.access;
        access.check(Permission::Read, Some(&self.query_ctx.database))?;
        let inner = self.enter(database, view)?;
        let session = inner.session();
        let statement = self.parse(&session, database, sql)?;

        let is_own = |other: &DatabaseSchema| other.base_name() == database.base_name();
        for table in session.resolve_table_references(&statement)? {
            if let Some(name) = table.schema()
                && !inner.database(name).is_some_and(|other| is_own(&other))
            {
                return Err(foreign_table(database, name));
            }
        }

        let plan = session.statement_to_plan(statement).await?;
        limits::check_plan(&plan)?;
        read_only::ensure_read_only(&plan)?;

        // The argument of a table function is not a reference to DataFusion.
        let mut foreign = None;
        plan.apply_with_subqueries_dyn(|node| {
            if let LogicalPlan::TableScan(scan) = node
                && let Some(table) = sharded_table(scan)
                && !is_own(table.parts().0)
            {
                foreign = Some(table.parts().0.name.clone());
            }
            Ok(TreeNodeRecursion::Continue)
        })?;
        foreign.map_or(Ok(plan), |name| Err(foreign_table(database, &name)))
    }

    /// Returns the plan of the query of an alert, which unlike a view may read system tables.
    /// `alias` is a further name of its `database`.
    pub(crate) async fn plan_alert(
        &self,
        database: &str,
        alias: Option<&str>,
        sql: &str,
    ) -> Result<LogicalPlan> {
        let database = self
            .database(database)
            .ok_or_else(|| Error::DatabaseNotFound {
                name: database.to_owned(),
            })?;
        let unnamed = Arc::new(PlainView {
            id: TableId(0),
            name: "".into(),
            query: "".into(),
            database_alias: alias.map(Arc::from),
            columns: Vec::new(),
        });
        let session = self.enter(&database, &unnamed)?.session();
        let statement = self.parse(&session, &database, sql)?;
        Ok(session.statement_to_plan(statement).await?)
    }

    /// Returns the name of a view in `catalog` whose query refers to `name` in `database`.
    pub(crate) async fn find_reader(
        &self,
        catalog: &Catalog,
        database: &DatabaseSchema,
        name: &str,
    ) -> Option<String> {
        let session = self.session();
        let reads = |owner: &DatabaseSchema, view: &PlainView| -> Result<bool> {
            let statement = self.parse(&session, owner, &view.query)?;
            let tables = session.resolve_table_references(&statement)?;
            let mut tables = tables.iter().filter(|table| table.table() == name);
            Ok(tables.any(|table| match table.schema() {
                Some(schema) if view.database_alias.as_deref() != Some(schema) => {
                    database.is_named(schema)
                }
                _ => owner.id == database.id,
            }))
        };

        // A view may read the other retention policies of its database.
        for owner in catalog.databases.values() {
            if owner.base_name() != database.base_name() {
                continue;
            }
            for view in owner.plain_views.values() {
                tokio::task::yield_now().await;
                // A query that cannot be parsed any more reads nothing.
                if reads(owner, view).unwrap_or(false) {
                    return Some(view.name.to_string());
                }
            }
        }
        None
    }

    fn parse(
        &self,
        session: &SessionState,
        database: &DatabaseSchema,
        sql: &str,
    ) -> Result<Statement> {
        let mut tokens = limits::tokenize(sql, usize::MAX)?;
        quote_keyword_names(&mut tokens, &self.query_ctx.catalog, &database.name)?;
        parse(session, sql, ParserInput::Tokens(tokens), |ast| {
            // DataFusion's names for expressions depend on the session and on its version.
            column_names::name_columns(ast);
            if self.query_ctx.time_zone.is_some() {
                session_zone::rewrite_syntax(ast);
            }
            Ok(())
        })
    }

    /// Returns the planner for the query of `view`, and charges that to the statement.
    fn enter(&self, database: &Arc<DatabaseSchema>, view: &Arc<PlainView>) -> Result<ViewPlanner> {
        let mut enclosing = self.enclosing.iter();
        if enclosing.any(|(outer, other)| outer.id == database.id && other.name == view.name) {
            return Err(Error::sql(format!(
                "view '{}' would read itself: select from its tables instead",
                view.name
            )));
        }

        let too_large = |description: &str, limit| Error::TooLarge {
            description: description.to_owned(),
            limit,
            setting: "",
        };
        if self.enclosing.len() >= MAX_NESTING {
            return Err(too_large("views are nested too deeply", MAX_NESTING));
        }
        let mut expansion = self.expansion.lock();
        expansion.count += 1;
        expansion.text += &format!("({}\n) ", view.query);
        if expansion.count > MAX_EXPANSIONS {
            return Err(too_large(
                "the statement reads too many views",
                MAX_EXPANSIONS,
            ));
        }
        if expansion.text.len() > MAX_EXPANDED_BYTES {
            let description = "the views of the statement have too many bytes";
            return Err(too_large(description, MAX_EXPANDED_BYTES));
        }
        limits::tokenize(&expansion.text, MAX_EXPANDED_BYTES)?;

        let mut inner = self.clone();
        inner.enclosing.push((database.clone(), view.clone()));
        Ok(inner)
    }
}

fn foreign_table(database: &DatabaseSchema, other: &str) -> Error {
    Error::sql(format!(
        "a view reads only its own database, {}, and not {other}: join with that in the query \
         that reads the view",
        database.base_name()
    ))
}

/// Returns the columns of `view` from the plan of its query, which may have gained others.
fn select_columns(query: LogicalPlan, view: &PlainView) -> Result<LogicalPlan> {
    let mut columns = Vec::new();
    for column in &view.columns {
        let source = query
            .schema()
            .qualified_field_with_unqualified_name(&column.source)?;
        let value = Expr::Column(source.into());
        columns.push(if column.name == column.source {
            value
        } else {
            value.alias(&*column.name)
        });
    }
    let projection = Projection::try_new(columns, Arc::new(query))?;
    Ok(LogicalPlan::Projection(projection))
}

/// Returns the columns of `view` as text, for a listing that cannot plan its query.
pub(crate) fn untyped_schema(view: &PlainView) -> SchemaRef {
    let columns = view.columns.iter();
    let fields = columns.map(|column| Field::new(&*column.name, DataType::Utf8, true));
    Arc::new(Schema::new(Vec::from_iter(fields)))
}

/// Fails with `remedy` if a statement that needs a table names a plain view.
pub(crate) fn ensure_not_plain_view(
    catalog: &Catalog,
    database: &str,
    name: &str,
    remedy: &str,
) -> Result<()> {
    match catalog.database(database) {
        Some(database) if database.plain_views.contains_key(name) => {
            Err(Error::sql(format!("{name} is a view: {remedy}")))
        }
        _ => Ok(()),
    }
}
