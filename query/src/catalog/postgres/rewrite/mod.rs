//! Rewrites of PostgreSQL's syntax, mainly for the catalog queries of drivers and tools.
//! `pg_catalog` provides the relations.
//!
//! | Module | Contents |
//! |---|---|
//! | `relations` | qualifies the catalog relations, and simplifies the queries on the empty ones |
//! | `functions`, `format` | catalog functions, session functions and `format()` |
//! | `identifiers` | casts to `regclass` and the other object identifier types |
//! | `arrays` | array literals |

pub(crate) mod arrays;
mod format;
mod functions;
mod identifiers;
mod relations;

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::catalog::information_schema::INFORMATION_SCHEMA;
use datafusion::sql::sqlparser::ast::{
    Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, Query, Select, SelectItem,
    SelectItemQualifiedWildcardKind, SetExpr, Statement, Value, VisitorMut,
};
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::parser::Parser;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use sql::walk::{WalkSyntaxMut, visit_expressions_mut};

use super::{PG_CATALOG, PUBLIC};
use crate::Result;
use crate::catalog::ast_util::{as_call, as_column};
use crate::runtime::context::QueryContext;

/// PostgreSQL's name for a result column that is computed by an expression.
const UNNAMED_COLUMN: &str = "?column?";

fn is_word(token: &Token, name: &str) -> bool {
    matches!(token, Token::Word(word) if word.value.eq_ignore_ascii_case(name))
}

/// Returns the lower-case words of a statement, each with the token that follows it.
pub(crate) fn words(tokens: &[TokenWithSpan]) -> impl Iterator<Item = (String, Option<&Token>)> {
    tokens.iter().enumerate().filter_map(move |(index, token)| {
        let Token::Word(word) = &token.token else {
            return None;
        };
        let next = tokens.get(index + 1).map(|next| &next.token);
        Some((word.value.to_ascii_lowercase(), next))
    })
}

pub(crate) fn needs_rewrite(tokens: &[TokenWithSpan]) -> bool {
    uses_builtins(tokens)
        || words(tokens).any(|(word, next)| word == PUBLIC && next == Some(&Token::Period))
}

/// Returns whether the statement uses PostgreSQL's catalogs, functions, types or array literals. The
/// rewrites of those depend on the session, the catalog or the values of literals.
pub(crate) fn uses_builtins(tokens: &[TokenWithSpan]) -> bool {
    reads_catalog(tokens)
        || arrays::has_literal(tokens)
        || words(tokens).any(|(word, next)| match next {
            Some(Token::Period) => word == PG_CATALOG,
            Some(Token::LParen) => functions::is_function(&word),
            _ => functions::is_variable(&word) || identifiers::is_type(&word),
        })
}

/// Returns whether the statement names a catalog relation.
pub(crate) fn reads_catalog(tokens: &[TokenWithSpan]) -> bool {
    words(tokens).any(|(word, _)| word == INFORMATION_SCHEMA || relations::is_relation(&word))
}

/// Removes the qualifier `pg_catalog.`, `COLLATE` clauses and the `OPERATOR(…)` notation. In
/// catalog queries, also folds unquoted names to lower case as PostgreSQL does.
pub(crate) fn rewrite_tokens(tokens: &[TokenWithSpan]) -> Vec<TokenWithSpan> {
    let should_fold = reads_catalog(tokens);
    let mut output: Vec<TokenWithSpan> = Vec::with_capacity(tokens.len());
    for token in tokens {
        let mut token = token.clone();
        if let Token::Word(word) = &mut token.token
            && word.quote_style.is_none()
            && should_fold
        {
            word.value.make_ascii_lowercase();
        }

        let count = output.len();
        let previous = |distance: usize| Some(&output[count.checked_sub(distance)?].token);
        let follows = |distance: usize, name: &str| {
            previous(distance).is_some_and(|previous| is_word(previous, name))
        };
        let ends_qualifier = token.token == Token::Period && follows(1, PG_CATALOG);
        // The word is a column's name if it is quoted or follows `AS`.
        let follows_collate = !follows(2, "as")
            && matches!(previous(1), Some(Token::Word(word)) if word.keyword == Keyword::COLLATE);
        let ends_collation = follows_collate && !is_word(&token.token, PG_CATALOG);

        if ends_qualifier || ends_collation {
            output.pop();
        } else if token.token == Token::RParen
            && follows(3, "operator")
            && previous(2) == Some(&Token::LParen)
        {
            token.token = match &output[count - 1].token {
                Token::DoubleTilde => Token::make_keyword("LIKE"),
                operator => operator.clone(),
            };
            output.truncate(count - 3);
            output.push(token);
        } else {
            output.push(token);
        }
    }

    output
}

pub(crate) fn rewrite_statement(
    statement: &mut Statement,
    tokens: &[TokenWithSpan],
    query_ctx: &QueryContext,
) -> Result<()> {
    let reads_catalog = reads_catalog(tokens);
    let _ = statement.visit_mut_dyn(&mut ColumnNamer { reads_catalog });
    if reads_catalog {
        relations::resolve(statement);
    }
    functions::expand(statement, query_ctx)?;
    identifiers::expand(statement, query_ctx)
}

/// Names the result columns that the later rewrites would rename or make indistinguishable.
struct ColumnNamer {
    reads_catalog: bool,
}

impl VisitorMut for ColumnNamer {
    type Break = ();

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<()> {
        name_columns(select, |expr| match (as_call(expr), as_column(expr)) {
            (Some((name, _)), _) => self.reads_catalog || functions::is_function(&name),
            (_, Some(name)) => functions::is_variable(&name.to_ascii_lowercase()),
            _ => self.reads_catalog,
        });
        ControlFlow::Continue(())
    }
}

/// Gives PostgreSQL's name to each unnamed result column that `should_name` selects. DataFusion
/// requires unique names, so repetitions get a suffix.
fn name_columns(select: &mut Select, should_name: impl Fn(&Expr) -> bool) {
    let repeated = columns_beside_their_wildcard(select);
    let should_name = |expr: &Expr| {
        should_name(expr) || as_column(expr).is_some_and(|name| repeated.contains(name))
    };
    let mut used = repeated.clone();
    for item in &select.projection {
        if !matches!(item, SelectItem::UnnamedExpr(expr) if should_name(expr)) {
            used.insert(item_name(item));
        }
    }

    for (position, item) in select.projection.iter_mut().enumerate() {
        let name = item_name(item);
        if let SelectItem::UnnamedExpr(expr) = item
            && should_name(expr)
        {
            *item = SelectItem::ExprWithAlias {
                expr: take(expr),
                alias: unique_name(name, position, &mut used),
            };
        }
    }
}

/// Returns the name of each column `t.c` that `t.*` selects again, as in DBeaver's queries.
fn columns_beside_their_wildcard(select: &Select) -> HashSet<String> {
    let mut tables = HashSet::new();
    let mut columns = Vec::new();
    for item in &select.projection {
        match item {
            SelectItem::QualifiedWildcard(
                SelectItemQualifiedWildcardKind::ObjectName(table),
                _,
            ) => {
                tables.insert(table.to_string());
            }
            SelectItem::UnnamedExpr(Expr::CompoundIdentifier(parts)) if parts.len() == 2 => {
                columns.push((parts[0].to_string(), parts[1].value.clone()));
            }
            _ => {}
        }
    }
    let repeated = columns
        .into_iter()
        .filter(|(table, _)| tables.contains(table));
    repeated.map(|(_, column)| column).collect()
}

fn item_name(item: &SelectItem) -> String {
    match item {
        SelectItem::ExprWithAlias { alias, .. } => alias.value.clone(),
        SelectItem::UnnamedExpr(expr) => match as_call(expr) {
            Some((function, _)) => function,
            None => as_column(expr).unwrap_or(UNNAMED_COLUMN).to_owned(),
        },
        _ => UNNAMED_COLUMN.to_owned(),
    }
}

fn unique_name(name: String, position: usize, used: &mut HashSet<String>) -> Ident {
    if used.insert(name.clone()) {
        Ident::with_quote('"', name)
    } else {
        Ident::with_quote('"', format!("{name}_{}", position + 1))
    }
}

/// Moves `expr` out of its tree. Cloning would recurse over it without growing the stack.
pub(crate) fn take(expr: &mut Expr) -> Expr {
    std::mem::replace(expr, Expr::value(Value::Null))
}

fn parse_template(template: &str) -> Expr {
    Parser::new(&GenericDialect)
        .try_with_sql(template)
        .and_then(|mut parser| parser.parse_expr())
        .expect("built-in templates are valid SQL")
}

fn typed_null(sql_type: &str) -> Expr {
    parse_template(&format!("CAST(NULL AS {sql_type})"))
}

/// Returns a call of the built-in function `name`.
fn call(name: &str, arguments: Vec<Expr>) -> Expr {
    let mut expr = parse_template(&format!("{name}()"));
    if let Expr::Function(call) = &mut expr
        && let FunctionArguments::List(list) = &mut call.args
    {
        let arguments = arguments.into_iter().map(FunctionArgExpr::Expr);
        list.args = arguments.map(FunctionArg::Unnamed).collect();
    }
    expr
}

/// Returns the positional arguments of a function call.
fn arguments_mut(expr: &mut Expr) -> Vec<&mut Expr> {
    let Expr::Function(call) = expr else {
        return Vec::new();
    };
    let FunctionArguments::List(list) = &mut call.args else {
        return Vec::new();
    };
    let arguments = list.args.iter_mut().filter_map(|argument| match argument {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) => Some(value),
        _ => None,
    });
    arguments.collect()
}

/// Returns the expression of a `SELECT` that has one column.
fn only_column(query: &mut Query) -> Option<&mut Expr> {
    let SetExpr::Select(select) = &mut *query.body else {
        return None;
    };
    match &mut select.projection[..] {
        [SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. }] => Some(expr),
        _ => None,
    }
}

/// Returns whether `expr` is a parameter, which has no value while a statement is only described.
fn is_placeholder(expr: &Expr) -> bool {
    match expr {
        Expr::Cast { expr: inner, .. } => is_placeholder(inner),
        _ => matches!(expr, Expr::Value(literal) if matches!(literal.value, Value::Placeholder(_))),
    }
}

/// Parses the built-in expression `template` and moves `argument` into the place of its identifier
/// `x`. A template uses `x` once, so nested expansions grow linearly.
fn apply_template(template: &str, argument: &mut Expr) -> Expr {
    let mut expr = parse_template(template);
    let _ = visit_expressions_mut(&mut expr, |part| {
        if matches!(part, Expr::Identifier(name) if name.value == "x") {
            *part = take(argument);
        }
        ControlFlow::<()>::Continue(())
    });
    expr
}

#[cfg(test)]
mod tests {
    use super::*;
    use sql::limits::tokenize;

    #[test]
    fn ordinary_queries_are_not_rewritten() {
        for (sql, expected) in [
            (
                "SELECT user, version, pg_rate FROM cpu WHERE a = 'pg_class'",
                false,
            ),
            ("SELECT * FROM public.cpu", true),
            ("SELECT version()", true),
            ("SELECT * FROM INFORMATION_SCHEMA.TABLES", true),
        ] {
            assert_eq!(
                needs_rewrite(&tokenize(sql, 1_000).unwrap()),
                expected,
                "{sql}"
            );
        }
    }

    #[test]
    fn qualifiers_operators_and_collations_are_removed() {
        let sql = "SELECT OID FROM pg_catalog.pg_class WHERE \"N\" OPERATOR(pg_catalog.~) 'a' \
                   COLLATE pg_catalog.default AND b OPERATOR(pg_catalog.~~) 'c'";
        let tokens = rewrite_tokens(&tokenize(sql, 1_000).unwrap());
        let words: Vec<String> = tokens.iter().map(|token| token.token.to_string()).collect();
        assert_eq!(
            words.join(" "),
            "select oid from pg_class where \"N\" ~ 'a' and b LIKE 'c'"
        );
    }
}
