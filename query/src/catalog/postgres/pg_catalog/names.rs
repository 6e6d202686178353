//! Conversions between the identifiers and the names of catalog objects, which implement
//! `regclass` and the other object identifier types.

use std::collections::HashMap;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, Int64Array, StringViewBuilder};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use datafusion::catalog::information_schema::INFORMATION_SCHEMA;
use datafusion::common::Result;
use datafusion::logical_expr::{
    ColumnarValue, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};

use super::server::SCHEMAS;
use super::tables::{database, may_read_queries};
use super::{OWNER_OID, PgCatalog, definitions};
use crate::catalog::materialized_view::definition::view_query;
use crate::catalog::postgres::keywords::{parse_ident, quote_ident};
use crate::catalog::postgres::types::{TYPES, io_functions, table_oid};
use crate::catalog::postgres::{OWNER, PG_CATALOG, PUBLIC};
use crate::runtime::context::QueryContext;

/// The name of the object with the identifier 0, which stands for none.
const NO_OBJECT: &str = "-";

/// An object identifier type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ObjectKind {
    Class,
    Type,
    Function,
    Namespace,
    Role,
}

const KINDS: [(&str, ObjectKind); 5] = [
    ("regclass", ObjectKind::Class),
    ("regtype", ObjectKind::Type),
    ("regproc", ObjectKind::Function),
    ("regnamespace", ObjectKind::Namespace),
    ("regrole", ObjectKind::Role),
];

impl ObjectKind {
    /// Returns the kind whose type has this lower-case name.
    pub(crate) fn from_type_name(name: &str) -> Option<ObjectKind> {
        let found = KINDS.iter().find(|(listed, _)| *listed == name);
        found.map(|(_, kind)| *kind)
    }
}

/// A function of an object, which is given by its name or its identifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Lookup {
    Name(ObjectKind),
    Oid(ObjectKind),
    ViewDefinition,
}

impl Lookup {
    /// Returns the name of the function in SQL.
    pub(crate) fn function_name(self) -> String {
        match self {
            Lookup::Name(kind) => format!("pg_{kind:?}_name").to_lowercase(),
            Lookup::Oid(kind) => format!("pg_{kind:?}_oid").to_lowercase(),
            Lookup::ViewDefinition => "pg_get_viewdef".to_owned(),
        }
    }
}

/// The objects of one kind that the client may see.
pub(crate) struct ObjectNames {
    database: Arc<str>,
    /// The names as PostgreSQL shows them.
    names: HashMap<i64, String>,
    /// The identifiers by those names and by their aliases.
    oids: HashMap<String, i64>,
}

impl ObjectNames {
    pub(crate) fn new(kind: ObjectKind, query_ctx: &QueryContext) -> ObjectNames {
        let mut objects = ObjectNames {
            database: query_ctx.database.clone(),
            names: HashMap::new(),
            oids: HashMap::new(),
        };
        objects.insert(0, NO_OBJECT.to_owned());

        match kind {
            ObjectKind::Class => objects.insert_classes(query_ctx),
            ObjectKind::Type => objects.insert_types(),
            ObjectKind::Function => io_functions().for_each(|(oid, n)| objects.insert(oid, n)),
            ObjectKind::Namespace => {
                for (oid, name) in SCHEMAS {
                    objects.insert(oid, name.to_owned());
                }
            }
            ObjectKind::Role => objects.insert(OWNER_OID, OWNER.to_owned()),
        }
        objects
    }

    /// Adds a name. The first name of an object is the one that is shown.
    fn insert(&mut self, oid: i64, name: String) {
        self.names.entry(oid).or_insert_with(|| name.clone());
        self.oids.entry(name).or_insert(oid);
    }

    fn insert_classes(&mut self, query_ctx: &QueryContext) {
        for relation in definitions::relations() {
            if relation.is_in_information_schema {
                self.insert(
                    relation.oid,
                    format!("{INFORMATION_SCHEMA}.{}", relation.name),
                );
            } else {
                self.insert(relation.oid, relation.name.to_owned());
            }
        }

        let Some(database) = database(query_ctx) else {
            return;
        };
        for table in database.tables.values() {
            self.insert(table_oid(table.id), quote_ident(&table.name));
        }
        for (_, view) in database.views() {
            self.insert(table_oid(view.id), quote_ident(&view.definition.name));
        }
        for view in database.plain_views.values() {
            self.insert(table_oid(view.id), quote_ident(&view.name));
        }
    }

    fn insert_types(&mut self) {
        for pg_type in TYPES {
            for name in [pg_type.sql_name, pg_type.name] {
                self.insert(pg_type.oid, name.to_owned());
                self.insert(pg_type.array_oid, format!("{name}[]"));
            }
            self.insert(pg_type.array_oid, format!("_{}", pg_type.name));
        }
        for (alias, name) in [("int", "int4"), ("float", "float8"), ("decimal", "numeric")] {
            self.insert(self.oids[name], alias.to_owned());
        }
    }

    /// Returns the identifier of the object that `text` names. A number is its own identifier.
    pub(crate) fn oid(&self, text: &str) -> Option<i64> {
        let known = text.parse().ok().or_else(|| self.oids.get(text).copied());
        let is_unquoted = !text.contains('"');
        known
            .or_else(|| self.resolve(text))
            .or_else(|| is_unquoted.then(|| self.resolve(&text.to_lowercase()))?)
    }

    /// Looks up a name that may be qualified, or quoted without need.
    fn resolve(&self, text: &str) -> Option<i64> {
        let parts = parse_ident(text);
        let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
        let name = match parts[..] {
            [INFORMATION_SCHEMA, name] => {
                return self
                    .oids
                    .get(&format!("{INFORMATION_SCHEMA}.{name}"))
                    .copied();
            }
            [name] | [PUBLIC | PG_CATALOG, name] => name,
            [database, name] | [database, PUBLIC, name] if *database == *self.database => name,
            _ => return None,
        };
        let quoted = self.oids.get(&quote_ident(name));
        quoted.or_else(|| self.oids.get(name)).copied()
    }

    /// Returns the name of the object that `text` names. An unknown identifier is its own name.
    pub(crate) fn name(&self, text: &str) -> Option<String> {
        let oid = self.oid(text)?;
        let name = self.names.get(&oid).cloned();
        Some(name.unwrap_or_else(|| oid.to_string()))
    }
}

/// Returns a function for each [`Lookup`].
pub(super) fn functions(catalog: &PgCatalog) -> impl Iterator<Item = ScalarUDF> {
    let conversions = KINDS
        .into_iter()
        .flat_map(|(_, kind)| [Lookup::Name(kind), Lookup::Oid(kind)]);
    conversions.chain([Lookup::ViewDefinition]).map(|lookup| {
        ScalarUDF::new_from_impl(LookupFunction {
            name: lookup.function_name(),
            lookup,
            catalog: catalog.clone(),
            signature: Signature::variadic_any(Volatility::Stable),
        })
    })
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct LookupFunction {
    name: String,
    lookup: Lookup,
    catalog: PgCatalog,
    signature: Signature,
}

/// Returns the query of each view by its identifier, if the client may see them.
fn view_queries(query_ctx: &QueryContext) -> HashMap<i64, String> {
    if !may_read_queries(query_ctx) {
        return HashMap::new();
    }

    let views = database(query_ctx).into_iter().flat_map(|d| d.views());
    let plain = database(query_ctx)
        .into_iter()
        .flat_map(|d| d.plain_views.values());
    views
        .map(|(source, view)| (table_oid(view.id), view_query(source, &view.definition)))
        .chain(plain.map(|view| (table_oid(view.id), view.query.to_string())))
        .collect()
}

/// Builds an array in which equal strings share their bytes, so that long ones stay cheap.
fn shared_strings<T: AsRef<str>>(values: impl Iterator<Item = Option<T>>) -> ArrayRef {
    let mut builder = StringViewBuilder::new().with_deduplicate_strings();
    builder.extend(values);
    Arc::new(builder.finish())
}

impl ScalarUDFImpl for LookupFunction {
    fn name(&self) -> &str {
        &self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(match self.lookup {
            Lookup::Oid(_) => DataType::Int64,
            Lookup::Name(_) | Lookup::ViewDefinition => DataType::Utf8View,
        })
    }

    fn invoke_with_args(&self, arguments: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let query_ctx = &self.catalog.query_ctx;
        let objects = arguments.args[0].to_array(arguments.number_rows)?;
        let objects = cast(&objects, &DataType::Utf8View)?;
        let objects = objects.as_string_view().iter();

        Ok(ColumnarValue::Array(match self.lookup {
            Lookup::Name(kind) => {
                let names = ObjectNames::new(kind, query_ctx);
                shared_strings(objects.map(|object| names.name(object?)))
            }
            Lookup::Oid(kind) => {
                let names = ObjectNames::new(kind, query_ctx);
                let oids: Int64Array = objects.map(|object| names.oid(object?)).collect();
                Arc::new(oids)
            }
            Lookup::ViewDefinition => {
                let names = ObjectNames::new(ObjectKind::Class, query_ctx);
                let queries = view_queries(query_ctx);
                shared_strings(objects.map(|object| queries.get(&names.oid(object?)?)))
            }
        }))
    }
}
