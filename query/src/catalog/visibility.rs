//! The catalog as a client may see it.
//!
//! [`Access::visible_catalog`] removes the tables that a scope hides. The plain views that read them
//! are removed here, because that takes a parser. Such a view could not be planned anyway, so this
//! only keeps its name and columns out of the listings.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use cluster::Access;
use datafusion::sql::parser::ParserInput;
use datafusion::sql::sqlparser::ast::{
    Expr, FunctionArg, FunctionArgExpr, Ident, TableFactor, Visitor,
};
use model::{Catalog, DatabaseSchema, PlainView};
use parking_lot::Mutex;
use sql::limits;
use sql::syntax::names::quote_keyword_names;
use sql::walk::WalkSyntax;

use crate::execution::planner::{parse_one, sql_statement};

/// The catalogs of scopes, for one version of the cluster's catalog. There is at most one for each
/// token or issuer.
#[derive(Default)]
pub(crate) struct ScopedCatalogs(Mutex<HashMap<DatabaseAndTag, Arc<Catalog>>>);

type DatabaseAndTag = (Arc<str>, Arc<str>);

impl ScopedCatalogs {
    /// Returns the part of `full` that `access` may see. It may parse SQL, so call it on a query
    /// thread.
    pub(crate) fn visible_to(&self, access: &Access, full: Arc<Catalog>) -> Arc<Catalog> {
        let Some((database, scope)) = access.only_database().zip(access.scope()) else {
            return access.visible_catalog(full);
        };
        let key = (database.clone(), scope.tag().clone());
        if let Some(cached) = self.0.lock().get(&key)
            && cached.version == full.version
        {
            return cached.clone();
        }

        let mut visible = access.visible_catalog(full.clone());
        hide_views(Arc::make_mut(&mut visible), &full);

        let mut cached = self.0.lock();
        cached.retain(|_, catalog| catalog.version == full.version);
        cached.insert(key, visible.clone());
        visible
    }
}

/// Removes the plain views that read something which `full` has and `visible` does not.
fn hide_views(visible: &mut Catalog, full: &Catalog) {
    let mut views = Vec::new();
    for (database, schema) in &visible.databases {
        for view in schema.plain_views.values() {
            let sources = find_sources(view, schema, full);
            views.push((database.clone(), view.name.clone(), sources));
        }
    }

    // Removing a view hides the views that read it.
    loop {
        let is_hidden = |source: &Source| source.is_in(full) && !source.is_in(visible);
        let hidden = views.extract_if(.., |(_, _, sources)| {
            sources.as_ref().is_none_or(|all| all.iter().any(is_hidden))
        });
        let hidden = Vec::from_iter(hidden);
        if hidden.is_empty() {
            return;
        }

        for (database, view, _) in hidden {
            if let Some(schema) = visible.databases.get_mut(&database) {
                Arc::make_mut(schema).plain_views.remove(&view);
            }
        }
    }
}

/// A table or view that a query names.
struct Source {
    database: String,
    name: String,
}

impl Source {
    fn is_in(&self, catalog: &Catalog) -> bool {
        let database = catalog.database(&self.database);
        database.is_some_and(|database| database.has_name(&self.name))
    }
}

/// Returns what `view` of the database `owner` reads, or `None` if its query cannot be parsed.
fn find_sources(view: &PlainView, owner: &DatabaseSchema, full: &Catalog) -> Option<Vec<Source>> {
    let mut tokens = limits::tokenize(&view.query, usize::MAX).ok()?;
    quote_keyword_names(&mut tokens, full, &owner.name).ok()?;
    let mut statement = parse_one(&view.query, ParserInput::Tokens(tokens)).ok()?;

    let mut finder = SourceFinder {
        view,
        owner,
        sources: Vec::new(),
    };
    let _ = sql_statement(&mut statement)?.visit_dyn(&mut finder);
    Some(finder.sources)
}

struct SourceFinder<'a> {
    view: &'a PlainView,
    owner: &'a DatabaseSchema,
    sources: Vec<Source>,
}

impl Visitor for SourceFinder<'_> {
    type Break = ();

    fn pre_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<()> {
        let mut parts = source_name(table).into_iter().map(|part| &*part.value);
        if let Some(name) = parts.next_back() {
            let alias = self.view.database_alias.as_deref();
            let database = parts.next_back().filter(|&other| Some(other) != alias);
            self.sources.push(Source {
                database: database.unwrap_or(&self.owner.name).to_owned(),
                name: name.to_owned(),
            });
        }
        ControlFlow::Continue(())
    }
}

/// Returns the parts of the name of a table, or of the first argument of a function like `latest`.
fn source_name(table: &TableFactor) -> Vec<&Ident> {
    let TableFactor::Table { name, args, .. } = table else {
        return Vec::new();
    };
    let Some(call) = args else {
        return name.0.iter().filter_map(|part| part.as_ident()).collect();
    };
    match call.args.first() {
        Some(FunctionArg::Unnamed(FunctionArgExpr::Expr(Expr::Identifier(name)))) => vec![name],
        Some(FunctionArg::Unnamed(FunctionArgExpr::Expr(Expr::CompoundIdentifier(parts)))) => {
            parts.iter().collect()
        }
        _ => Vec::new(),
    }
}
