//! PostgreSQL's catalog and session functions, expanded in the syntax tree.
//!
//! Most are a constant for the session or a short expression, so they need no UDF and can run on
//! any node. They exist only for PostgreSQL clients.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, FunctionArguments, GroupByExpr, SelectItem, SetExpr, Statement, Value, VisitorMut,
};
use sql::walk::WalkSyntaxMut;

use super::arrays::{self, array};
use super::{
    apply_template, arguments_mut, call, format, identifiers, is_placeholder, parse_template, take,
    typed_null,
};
use crate::Result;
use crate::catalog::ast_util::{as_call, as_string, string};
use crate::catalog::postgres::keywords::{parse_ident, quote_ident_template};
use crate::catalog::postgres::pg_catalog::names::{Lookup, ObjectKind};
use crate::catalog::postgres::{OWNER, PG_CATALOG, PUBLIC};
use crate::error::Error;
use crate::runtime::context::QueryContext;

/// The expansion of a function.
#[derive(Clone, Copy)]
enum Expansion {
    /// This SQL expression, whatever the arguments.
    Constant(&'static str),
    Text(&'static str),
    /// This SQL expression, in which `x` is the first argument.
    Template(&'static str),
    /// This SQL expression, in which `x` is the result of `array_length` for the arguments.
    OfArrayLength(&'static str),
    /// None, because `catalog::pg_catalog` registers the function.
    Registered,
    /// An error with this remedy.
    Unsupported(&'static str),
    Database,
    Version,
    ProcessId,
    SearchPath,
    Setting,
    SetConfig,
    Format,
    FormatType,
    QuoteIdent,
    ParseIdent,
}

fn expansion(function: &str) -> Option<Expansion> {
    let has_form = |start: &str, end: &str| function.starts_with(start) && function.ends_with(end);
    Some(match function {
        // The catalog lists only what the client may read.
        _ if has_form("pg_", "_is_visible") || has_form("has_", "_privilege") => {
            Expansion::Constant("true")
        }
        "pg_has_role" => Expansion::Constant("true"),
        "pg_is_other_temp_schema" | "pg_is_in_recovery" => Expansion::Constant("false"),
        "pg_my_temp_schema" => Expansion::Constant("0"),
        "pg_get_viewdef" => Expansion::Registered,
        "pg_cancel_backend" => Expansion::Template("pg_cancel_backend(CAST(x AS BIGINT))"),
        "pg_get_expr" | "pg_get_serial_sequence" | "pg_size_pretty" | "pg_advisory_unlock_all" => {
            Expansion::Constant("CAST(NULL AS TEXT)")
        }
        "obj_description" | "col_description" | "shobj_description" => {
            Expansion::Constant("CAST(NULL AS TEXT)")
        }
        _ if has_form("pg_get_", "def") || has_form("pg_get_function_", "") => {
            Expansion::Constant("CAST(NULL AS TEXT)")
        }
        _ if has_form("pg_", "_size") => Expansion::Constant("CAST(NULL AS BIGINT)"),
        "pg_get_userbyid" | "current_user" | "session_user" => Expansion::Text(OWNER),
        "pg_encoding_to_char" => Expansion::Text("UTF8"),
        "pg_tablespace_location" => Expansion::Text(""),
        "current_schema" => Expansion::Text(PUBLIC),
        "quote_literal" => Expansion::Template(format::QUOTE_LITERAL),
        "array_upper" => Expansion::OfArrayLength("nullif(CAST(x AS BIGINT), 0)"),
        "array_lower" => Expansion::OfArrayLength("CASE WHEN x > 0 THEN 1 END"),
        "pg_terminate_backend" => {
            Expansion::Unsupported("use pg_cancel_backend, or revoke the session's token")
        }
        "current_database" | "current_catalog" => Expansion::Database,
        "version" => Expansion::Version,
        "pg_backend_pid" => Expansion::ProcessId,
        "current_schemas" => Expansion::SearchPath,
        "current_setting" => Expansion::Setting,
        "set_config" => Expansion::SetConfig,
        "format" => Expansion::Format,
        "format_type" => Expansion::FormatType,
        "quote_ident" => Expansion::QuoteIdent,
        "parse_ident" => Expansion::ParseIdent,
        _ => return None,
    })
}

/// Returns whether the lower-case `name` is a function that only PostgreSQL clients have.
pub(super) fn is_function(name: &str) -> bool {
    expansion(name).is_some() || identifiers::function_kind(name).is_some()
}

/// Returns whether the lower-case `name` is a function that is called without parentheses. `user`
/// is not, because it is a common column name.
pub(super) fn is_variable(name: &str) -> bool {
    matches!(
        name,
        "current_user" | "session_user" | "current_schema" | "current_catalog"
    )
}

/// Expands the functions and the array literals.
pub(super) fn expand(statement: &mut Statement, query_ctx: &QueryContext) -> Result<()> {
    statement
        .visit_mut_dyn(&mut Expander {
            query_ctx,
            format_specifiers: 0,
        })
        .break_value()
        .map_or(Ok(()), Err)
}

struct Expander<'a> {
    query_ctx: &'a QueryContext,
    format_specifiers: usize,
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
        arrays::rewrite(expr);
        aggregate_array_subquery(expr);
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
    fn expand_expr(&mut self, expr: &mut Expr) -> Result<Option<Expr>> {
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

        let count = arguments.len();
        let literals: Vec<Option<String>> = arguments
            .iter()
            .take(2)
            .map(|argument| as_string(argument).map(str::to_owned))
            .collect();
        let literal = literals.first().and_then(Option::as_deref);
        let has_placeholder = arguments.iter().take(2).any(|value| is_placeholder(value));
        let is_false = arguments.first() == Some(&&Expr::value(Value::Boolean(false)));
        let mut arguments = arguments_mut(expr).into_iter();

        Ok(match expansion {
            Expansion::Constant(sql) => Some(parse_template(sql)),
            Expansion::Text(text) => Some(string(text)),
            Expansion::Template(sql) => arguments.next().map(|value| apply_template(sql, value)),
            Expansion::OfArrayLength(sql) => {
                let mut length = call("array_length", arguments.map(take).collect());
                Some(apply_template(sql, &mut length))
            }
            Expansion::Registered => None,
            Expansion::Unsupported(remedy) => {
                return Err(Error::sql(format!("{name} is not supported: {remedy}")));
            }
            Expansion::Database => Some(string(&self.query_ctx.database)),
            Expansion::Version => {
                let version = self.query_ctx.settings.get("server_version");
                version.map(|version| string(&format!("PostgreSQL {version}")))
            }
            Expansion::ProcessId => {
                let id = self.query_ctx.process_id;
                id.map(|id| parse_template(&format!("CAST({id} AS INT)")))
            }
            Expansion::SearchPath if is_false => Some(array(vec![string(PUBLIC)])),
            Expansion::SearchPath => Some(array(vec![string(PG_CATALOG), string(PUBLIC)])),
            Expansion::Setting | Expansion::SetConfig if has_placeholder => {
                Some(typed_null("TEXT"))
            }
            Expansion::Setting => literal
                .map(|name| self.setting(name, count > 1))
                .transpose()?,
            Expansion::SetConfig => match &literals[..] {
                [Some(name), Some(value)] if self.setting(name, true)? == string(value) => {
                    Some(string(value))
                }
                _ => return Err(Error::sql("set_config cannot change a setting: use SET")),
            },
            Expansion::Format => match literal {
                Some(pattern) => {
                    let values = arguments.skip(1).collect();
                    Some(format::expand(
                        pattern,
                        values,
                        &mut self.format_specifiers,
                    )?)
                }
                None if has_placeholder => Some(typed_null("TEXT")),
                None => {
                    let message = "format() requires a constant format string: use concat()";
                    return Err(Error::sql(message));
                }
            },
            Expansion::FormatType => {
                let function = Lookup::Name(ObjectKind::Type).function_name();
                arguments.next().map(|oid| call(&function, vec![take(oid)]))
            }
            Expansion::QuoteIdent => arguments
                .next()
                .map(|name| apply_template(&quote_ident_template(), name)),
            Expansion::ParseIdent => literal
                .map(|name| array(parse_ident(name).iter().map(|part| string(part)).collect())),
        })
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
}

/// Turns `ARRAY(SELECT x FROM …)` into a subquery with `array_agg`, if it has only a filter.
fn aggregate_array_subquery(expr: &mut Expr) {
    if let Expr::Function(call) = expr
        && call.name.to_string().eq_ignore_ascii_case("array")
        && let FunctionArguments::Subquery(query) = &mut call.args
        && query.order_by.is_none()
        && query.limit_clause.is_none()
        && let SetExpr::Select(select) = &mut *query.body
        && select.distinct.is_none()
        && select.group_by == GroupByExpr::Expressions(Vec::new(), Vec::new())
        && let [SelectItem::UnnamedExpr(item) | SelectItem::ExprWithAlias { expr: item, .. }] =
            &mut select.projection[..]
    {
        *item = apply_template("array_agg(x)", item);
        if let FunctionArguments::Subquery(query) =
            std::mem::replace(&mut call.args, FunctionArguments::None)
        {
            *expr = apply_template("coalesce(x, [])", &mut Expr::Subquery(query));
        }
    }
}
