//! PostgreSQL's catalog and session functions, expanded in the syntax tree.
//!
//! Each is a constant for the session or a short expression, so none needs a UDF. They exist only
//! for PostgreSQL clients.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Array, DataType, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Statement, Value,
    VisitorMut,
};
use sql::walk::WalkSyntaxMut;

use super::types::{TYPES, table_oid};
use super::{OWNER, PG_CATALOG, PUBLIC, apply_template};
use crate::Result;
use crate::catalog::compat::{as_call, as_string, string};
use crate::error::Error;
use crate::runtime::context::QueryContext;

/// The keywords that `quote_ident` quotes, from PostgreSQL 15's `pg_get_keywords()`.
const KEYWORDS: &str = "\
    all|analyse|analyze|and|any|array|as|asc|asymmetric|authorization|between|bigint|binary|\
    bit|boolean|both|case|cast|char|character|check|coalesce|collate|collation|column|\
    concurrently|constraint|create|cross|current_catalog|current_date|current_role|\
    current_schema|current_time|current_timestamp|current_user|dec|decimal|default|deferrable|\
    desc|distinct|do|else|end|except|exists|extract|false|fetch|float|for|foreign|freeze|\
    from|full|grant|greatest|group|grouping|having|ilike|in|initially|inner|inout|int|\
    integer|intersect|interval|into|is|isnull|join|lateral|leading|least|left|like|limit|\
    localtime|localtimestamp|national|natural|nchar|none|normalize|not|notnull|null|nullif|\
    numeric|offset|on|only|or|order|out|outer|overlaps|overlay|placing|position|precision|\
    primary|real|references|returning|right|row|select|session_user|setof|similar|smallint|\
    some|substring|symmetric|table|tablesample|then|time|timestamp|to|trailing|treat|trim|\
    true|union|unique|user|using|values|varchar|variadic|verbose|when|where|window|with";

/// The expansion of a function.
#[derive(Clone, Copy)]
enum Expansion {
    Bool(bool),
    Null,
    Text(&'static str),
    Database,
    Version,
    SearchPath,
    Setting,
    FormatType,
    QuoteIdent,
    ParseIdent,
    TableOid,
    TypeOid,
}

fn expansion(function: &str) -> Option<Expansion> {
    Some(match function {
        // The catalog lists only what the client may read.
        "pg_table_is_visible"
        | "pg_type_is_visible"
        | "pg_has_role"
        | "has_database_privilege"
        | "has_schema_privilege"
        | "has_table_privilege"
        | "has_column_privilege"
        | "has_any_column_privilege"
        | "has_type_privilege" => Expansion::Bool(true),
        "pg_is_other_temp_schema" | "pg_is_in_recovery" => Expansion::Bool(false),
        "pg_get_expr"
        | "pg_get_constraintdef"
        | "pg_get_indexdef"
        | "pg_get_partkeydef"
        | "pg_get_serial_sequence"
        | "pg_get_viewdef"
        | "obj_description"
        | "col_description"
        | "shobj_description"
        | "pg_database_size"
        | "pg_relation_size"
        | "pg_table_size"
        | "pg_total_relation_size"
        | "pg_size_pretty"
        | "pg_backend_pid"
        | "pg_advisory_unlock_all" => Expansion::Null,
        "pg_get_userbyid" | "current_user" | "session_user" => Expansion::Text(OWNER),
        "pg_encoding_to_char" => Expansion::Text("UTF8"),
        "current_schema" => Expansion::Text(PUBLIC),
        "current_database" | "current_catalog" => Expansion::Database,
        "version" => Expansion::Version,
        "current_schemas" => Expansion::SearchPath,
        "current_setting" => Expansion::Setting,
        "format_type" => Expansion::FormatType,
        "quote_ident" => Expansion::QuoteIdent,
        "parse_ident" => Expansion::ParseIdent,
        "to_regclass" => Expansion::TableOid,
        "to_regtype" => Expansion::TypeOid,
        _ => return None,
    })
}

/// Returns whether the lower-case `name` is a function that this module expands.
pub(super) fn is_function(name: &str) -> bool {
    expansion(name).is_some()
}

/// Returns whether the lower-case `name` is a function that is called without parentheses. `user`
/// is not, because it is a common column name.
pub(super) fn is_variable(name: &str) -> bool {
    matches!(
        name,
        "current_user" | "session_user" | "current_schema" | "current_catalog"
    )
}

/// Expands the functions and the casts to object identifier types.
pub(super) fn expand(statement: &mut Statement, query_ctx: &QueryContext) -> Result<()> {
    statement
        .visit_mut_dyn(&mut Expander { query_ctx })
        .break_value()
        .map_or(Ok(()), Err)
}

struct Expander<'a> {
    query_ctx: &'a QueryContext,
}

impl VisitorMut for Expander<'_> {
    type Break = Error;

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Error> {
        // Grafana splits the search path into rows with lateral table functions.
        if let Expr::InSubquery {
            expr: schema,
            subquery,
            negated,
        } = expr
            && subquery
                .to_string()
                .contains("current_setting('search_path')")
        {
            *expr = Expr::InList {
                expr: schema.clone(),
                list: vec![string(PUBLIC)],
                negated: *negated,
            };
        }
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Error> {
        // SQLAlchemy escapes with a slash, and DataFusion supports only the backslash.
        if let Expr::Like {
            pattern,
            escape_char,
            ..
        } = expr
            && escape_char
                .as_ref()
                .is_some_and(|escape| escape.to_string() == "'/'")
        {
            **pattern = apply_template(SLASH_TO_BACKSLASH, pattern);
            *escape_char = None;
        }
        match self.expand_expr(expr) {
            Ok(Some(expanded)) => *expr = expanded,
            Ok(None) => {}
            Err(error) => return ControlFlow::Break(error),
        }
        ControlFlow::Continue(())
    }
}

/// Converts a `LIKE` pattern with the escape character `/` into one with `\`.
const SLASH_TO_BACKSLASH: &str =
    r"regexp_replace(replace(x, '\', '\\'), '/(.)', chr(92) || '${1}', 'g')";

impl Expander<'_> {
    /// Returns the replacement for `expr`, if it has one. Its operand may then have been moved.
    fn expand_expr(&self, expr: &mut Expr) -> Result<Option<Expr>> {
        if let Expr::Cast {
            expr: operand,
            data_type,
            ..
        } = expr
        {
            return Ok(self.expand_cast(operand, data_type));
        }

        let (name, arguments) = match &*expr {
            Expr::Identifier(name)
                if name.quote_style.is_none() && is_variable(&name.value.to_ascii_lowercase()) =>
            {
                (name.value.to_ascii_lowercase(), Vec::new())
            }
            _ => as_call(expr).unwrap_or_default(),
        };
        let Some(expansion) = expansion(&name) else {
            return Ok(None);
        };

        let first = arguments.first().copied();
        let literal = first.and_then(as_string);
        Ok(match expansion {
            Expansion::Bool(value) => Some(Expr::value(Value::Boolean(value))),
            Expansion::Null => Some(Expr::value(Value::Null)),
            Expansion::Text(text) => Some(string(text)),
            Expansion::Database => Some(string(&self.query_ctx.database)),
            Expansion::Version => {
                let version = self.query_ctx.settings.get("server_version");
                version.map(|version| string(&format!("PostgreSQL {version}")))
            }
            Expansion::SearchPath => Some(array(vec![string(PG_CATALOG), string(PUBLIC)])),
            // A statement that is only described has placeholders instead of literals.
            Expansion::Setting | Expansion::TableOid | Expansion::TypeOid
                if first.is_some_and(is_placeholder) =>
            {
                Some(Expr::value(Value::Null))
            }
            Expansion::Setting => literal
                .map(|name| self.setting(name, arguments.len() > 1))
                .transpose()?,
            Expansion::FormatType => first_argument(expr).map(format_type),
            Expansion::QuoteIdent => first_argument(expr).map(quote_ident),
            Expansion::ParseIdent => literal
                .map(|name| array(parse_ident(name).iter().map(|part| string(part)).collect())),
            Expansion::TableOid => literal.map(|name| self.find_table(name)),
            Expansion::TypeOid => literal.map(find_type),
        })
    }

    fn expand_cast(&self, operand: &mut Expr, data_type: &DataType) -> Option<Expr> {
        if !matches!(data_type, DataType::Regclass | DataType::Custom(..)) {
            return None;
        }
        match (
            data_type.to_string().to_ascii_lowercase().as_str(),
            as_string(operand),
        ) {
            ("regclass", Some(name)) => Some(self.find_table(name)),
            ("regtype", Some(name)) => Some(find_type(name)),
            ("regtype", None) => Some(format_type(operand)),
            ("regproc", Some(name)) => Some(string(name.trim_start_matches("pg_catalog."))),
            ("oid", _) => Some(apply_template("CAST(x AS BIGINT)", operand)),
            ("name" | "\"char\"", _) => Some(apply_template("CAST(x AS TEXT)", operand)),
            _ => None,
        }
    }

    fn setting(&self, name: &str, may_be_missing: bool) -> Result<Expr> {
        match self.query_ctx.settings.get(&name.to_ascii_lowercase()) {
            Some(value) => Ok(string(value)),
            None if may_be_missing => Ok(Expr::value(Value::Null)),
            None => Err(Error::sql(format!(
                "unrecognized configuration parameter \"{name}\": use SHOW ALL to list the settings"
            ))),
        }
    }

    /// Returns the object identifier of a table of the session's database, or NULL.
    fn find_table(&self, name: &str) -> Expr {
        let name = parse_ident(name).pop().unwrap_or_default();
        let database = self.query_ctx.catalog.database(&self.query_ctx.database);
        let table = database.and_then(|database| database.tables.get(name.as_str()));
        oid_literal(table.map(|table| table_oid(table)))
    }
}

/// Returns the first positional argument of a function call.
fn first_argument(expr: &mut Expr) -> Option<&mut Expr> {
    let Expr::Function(call) = expr else {
        return None;
    };
    let FunctionArguments::List(list) = &mut call.args else {
        return None;
    };
    list.args.iter_mut().find_map(|argument| match argument {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) => Some(value),
        _ => None,
    })
}

fn is_placeholder(expr: &Expr) -> bool {
    match expr {
        Expr::Cast { expr: inner, .. } => is_placeholder(inner),
        _ => matches!(expr, Expr::Value(literal) if matches!(literal.value, Value::Placeholder(_))),
    }
}

fn array(elem: Vec<Expr>) -> Expr {
    Expr::Array(Array { elem, named: false })
}

fn oid_literal(oid: Option<i64>) -> Expr {
    Expr::value(oid.map_or(Value::Null, |oid| Value::Number(oid.to_string(), false)))
}

fn find_type(name: &str) -> Expr {
    let found = TYPES
        .iter()
        .find(|pg_type| pg_type.name == name || pg_type.sql_name == name);
    oid_literal(found.map(|pg_type| pg_type.oid))
}

fn format_type(oid: &mut Expr) -> Expr {
    let branches = TYPES.map(|pg_type| format!("WHEN {} THEN '{}'", pg_type.oid, pg_type.sql_name));
    apply_template(&format!("CASE x {} END", branches.join(" ")), oid)
}

/// Quotes the name, removes the quotes if it is a plain word, and restores them if it is a keyword.
fn quote_ident(name: &mut Expr) -> Expr {
    let quoted = r#"'"' || replace(x, '"', '""') || '"'"#;
    let plain = format!(r#"regexp_replace({quoted}, '^"([a-z_][a-z0-9_]*)"$', '\1')"#);
    apply_template(
        &format!(r#"regexp_replace({plain}, '^({KEYWORDS})$', '"\1"')"#),
        name,
    )
}

/// Splits a qualified name into its parts and removes their quotes. Case is preserved, as in all of
/// alluvium's names.
fn parse_ident(name: &str) -> Vec<String> {
    let mut parts = Vec::new();
    let mut part = String::new();
    let mut is_quoted = false;
    let mut characters = name.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '"' if is_quoted && characters.next_if_eq(&'"').is_some() => part.push('"'),
            '"' => is_quoted = !is_quoted,
            '.' if !is_quoted => parts.push(std::mem::take(&mut part)),
            other => part.push(other),
        }
    }
    parts.push(part);
    parts
}
