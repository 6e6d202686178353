//! Size and complexity limits, checked before a statement is planned.
//!
//! - The parser limits nested parentheses, but `1+1+…`, `x['a']['a']…` and long chains of `OR` or
//!   `UNION` become trees as deep as the chain is long. Recursing over such a tree overflows the
//!   stack and aborts the process (<https://github.com/apache/datafusion/issues/22229>). The depth
//!   of a parenthesized chain adds to that of the enclosing one.
//! - Planning time is quadratic in the length of a chain, and nested queries may be merged into one
//!   chain.
//! - `CUBE` doubles the number of grouping sets with each expression.
//! - Each table in a `FROM` adds its columns to those of all tables before it, so memory is
//!   quadratic in their number, and no pool tracks it. Comma-separated tables are counted after
//!   parsing, in `workarounds::unsupported_syntax`.
//! - CTEs that each reference the previous one twice double the plan with every step, and planning
//!   cannot be interrupted.
//!
//! Unless noted otherwise, these are overestimated from the tokens, before anything recurses. Long
//! `IN` lists and `VALUES` are flat and limited only by the statement length. Other lists take
//! quadratic planning time, and each of their items is a column of a batch.

pub mod expr_expansion;
pub mod name_expansion;
pub mod patterns;
mod pushdown_expansion;

use std::collections::HashMap;
use std::ops::ControlFlow;

use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::ast::{
    Expr, Function, FunctionArg, FunctionArgExpr, FunctionArgumentClause, FunctionArguments,
    GroupByExpr, NamedWindowExpr, OrderBy, OrderByExpr, OrderByKind, Query, Select, Statement,
    Visitor, WindowSpec, WindowType,
};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};

use crate::Result;
use crate::error::Error;
use crate::syntax::tokenizer;
use crate::walk::{WalkPlan, WalkSyntax};

/// Maximum size of operator output that cannot be split into smaller batches.
pub const MAX_UNSPLITTABLE_BYTES: usize = 512 << 20;
/// Maximum number of operators of one kind in one expression, including its parenthesized parts.
const MAX_CHAIN_LEN: usize = 1_000;
/// Maximum number of operators in all chains together.
const MAX_OPERATORS: usize = 5_000;
/// Maximum number of grouping sets in one `GROUP BY`: a `CUBE` of twelve columns.
const MAX_GROUPING_SETS: usize = 1 << 12;
/// Maximum number of joined, unioned or listed relations in a statement. Each holds the columns of
/// all others.
const MAX_RELATIONS: usize = 100;
/// Maximum number of consecutive words. `EXPLAIN` and `INTERVAL` nest without counting against the
/// parser's limit.
const MAX_CONSECUTIVE_WORDS: usize = 1_000;
/// Maximum nesting depth of parentheses and brackets.
const MAX_DEPTH: usize = 100;
/// Maximum nesting depth of casts, as in `x::a::b`. The planner and the rewrites for PostgreSQL
/// clients recurse over them.
const MAX_CAST_DEPTH: usize = 500;
/// Maximum number of types with angle brackets in a statement. They also nest without counting
/// against the parser's limit.
const MAX_NESTED_TYPES: usize = 100;
/// Maximum number of items in one `SELECT`, `GROUP BY`, `ORDER BY` or `PARTITION BY`, and of
/// non-literal values in one call or list.
const MAX_ITEMS: usize = 4_096;
/// Maximum number of items in all such lists together.
const MAX_TOTAL_ITEMS: usize = 4 * MAX_ITEMS;
/// Maximum number of nodes in a plan, counting each reference to a CTE separately.
const MAX_PLAN_NODES: usize = 5_000;
/// Maximum size in bytes of the expression copies that replace names. The planner holds several
/// copies of them.
const MAX_COPIED_BYTES: usize = 128 << 20;
/// Approximate size of an expression node in a plan, excluding its text.
const EXPR_NODE_BYTES: usize = 128;

/// Counters for one level of parentheses. Operators are counted since the last comma or clause
/// keyword.
#[derive(Default)]
struct NestingLevel {
    /// Index of the opening token.
    open: usize,
    /// Number of CTE references, including transitive ones.
    cte_references: usize,
    /// Number of `AND` and `OR` operators.
    logical_operators: usize,
    /// Number of operators that bind more tightly.
    other_operators: usize,
    /// Length of the longest chain in nested parentheses.
    nested_chain_len: usize,
    /// Total chain length of the earlier clauses since the last comma. A clause keyword may also be
    /// a column name in the middle of a chain.
    clauses: usize,
    /// Operators in all finished chains, excluding the first of each, so that a long list of
    /// `a = 1`, `-1` or `t.a` does not count.
    operators: usize,
    /// Length of the longest finished chain, including its parenthesized parts.
    longest: usize,
    commas: usize,
    /// Number of grouping sets in this level's `GROUP BY`.
    sets: usize,
}

impl NestingLevel {
    fn new(open: usize) -> NestingLevel {
        NestingLevel {
            open,
            sets: 1,
            ..NestingLevel::default()
        }
    }

    /// Returns the length of the current chain, including everything that may belong to it.
    fn chain_len(&self) -> usize {
        self.logical_operators.max(self.other_operators) + self.clauses + self.nested_chain_len
    }

    /// Ends the current chain.
    fn end_chain(&mut self) {
        self.longest = self.longest.max(self.chain_len());
        self.end_clause();
        (self.clauses, self.nested_chain_len) = (0, 0);
    }

    /// Ends the current clause. The chain continues, in case the keyword was a column name.
    fn end_clause(&mut self) {
        self.clauses += self.logical_operators.max(self.other_operators);
        self.operators += self.other_operators.saturating_sub(1);
        (self.logical_operators, self.other_operators) = (0, 0);
    }
}

/// Tokenizes `sql`, removes whitespace and checks the token-level limits.
pub fn tokenize(sql: &str, max_bytes: usize) -> Result<Vec<TokenWithSpan>> {
    if sql.len() > max_bytes {
        return Err(too_large(
            "the statement has too many bytes",
            max_bytes,
            " (setting query_max_sql_bytes)",
        ));
    }
    let tokens = tokenizer::tokenize(sql).map_err(|e| Error::sql_at(e.message, e.location))?;
    check(&tokens)?;
    Ok(tokens)
}

fn check(tokens: &[TokenWithSpan]) -> Result<()> {
    let mut levels = vec![NestingLevel::new(0)];
    let mut opened_at = vec![0; tokens.len()];
    let mut cte_sizes: HashMap<String, usize> = HashMap::new();
    let mut relations = 0;
    let mut words = 0;
    let mut types = 0;

    for (index, token) in tokens.iter().enumerate() {
        let outermost = levels.len() == 1;
        let level = levels
            .last_mut()
            .expect("the outermost level is never closed");
        let next_is = |any_of: &[Keyword]| matches!(tokens.get(index + 1).map(|next| &next.token), Some(Token::Word(w)) if any_of.contains(&w.keyword));
        words = if matches!(token.token, Token::Word(_)) {
            words + 1
        } else {
            0
        };

        // A string literal never references a CTE: `workarounds::unsupported_syntax` rejects that.
        if !cte_sizes.is_empty()
            && matches!(token.token, Token::Word(_))
            && let Some(cte_references) =
                identifier_of(&token.token).and_then(|name| cte_sizes.get(&name))
        {
            level.cte_references = level.cte_references.saturating_add(*cte_references);
        }

        match &token.token {
            Token::LParen | Token::LBracket | Token::LBrace => {
                // Subscripts, as in `x['a']` and `f(x)[1]`, extend the chain before them.
                level.other_operators += usize::from(token.token == Token::LBracket);
                levels.push(NestingLevel::new(index));
            }
            Token::RParen | Token::RBracket | Token::RBrace if !outermost => {
                level.end_chain();
                let start = level.open;
                let cte_references = level.cte_references;
                let longest = level.longest;
                let operators = level.operators;
                let sets = grouping_sets(&tokens[..start], level);
                levels.pop();
                opened_at[index] = start;

                if let Some(name) = cte_name(tokens, start, &opened_at) {
                    let largest = cte_sizes.entry(name).or_default();
                    *largest = cte_references.saturating_add(1).max(*largest);
                }

                let outer = levels
                    .last_mut()
                    .expect("the outermost level is never closed");
                outer.cte_references = outer.cte_references.saturating_add(cte_references);
                outer.nested_chain_len = outer.nested_chain_len.max(longest);
                outer.operators += operators;
                outer.sets = outer.sets.saturating_mul(sets);
            }
            Token::Comma | Token::SemiColon => {
                level.end_chain();
                level.commas += 1;
            }
            Token::Word(word) => match word.keyword {
                Keyword::AND | Keyword::OR => {
                    level.operators += level.other_operators.max(1);
                    (level.logical_operators, level.other_operators) =
                        (level.logical_operators + 1, 0);
                }
                Keyword::JOIN
                | Keyword::APPLY
                | Keyword::PIVOT
                | Keyword::UNPIVOT
                | Keyword::MATCH_RECOGNIZE => relations += 1,
                Keyword::UNION | Keyword::INTERSECT | Keyword::EXCEPT | Keyword::MINUS => {
                    relations += 1;
                    // A column name in the middle of a chain is never followed by another word.
                    if next_is(&[Keyword::SELECT, Keyword::ALL, Keyword::DISTINCT]) {
                        level.end_chain();
                    }
                }
                Keyword::STRUCT | Keyword::ARRAY
                    if tokens
                        .get(index + 1)
                        .is_some_and(|next| next.token == Token::Lt) =>
                {
                    types += 1
                }
                Keyword::FROM if is_distinct_from(&tokens[..index]) => {}
                Keyword::SELECT | Keyword::FROM | Keyword::WHERE => level.end_clause(),
                Keyword::GROUP if next_is(&[Keyword::BY]) => level.sets = 1,
                Keyword::IS | Keyword::NOTNULL | Keyword::NOT | Keyword::IN | Keyword::BETWEEN => {
                    level.other_operators += 1
                }
                Keyword::LIKE
                | Keyword::ILIKE
                | Keyword::RLIKE
                | Keyword::REGEXP
                | Keyword::SIMILAR => level.other_operators += 1,
                Keyword::MATCH | Keyword::MEMBER | Keyword::OVERLAPS | Keyword::OPERATOR => {
                    level.other_operators += 1
                }
                Keyword::XOR | Keyword::DIV | Keyword::COLLATE | Keyword::AT => {
                    level.other_operators += 1
                }
                _ => {}
            },
            Token::Number(..) | Token::SingleQuotedString(_) | Token::Placeholder(_) => {}
            // This includes `.`: each field access in `(x).a.a` extends the chain.
            _ => level.other_operators += 1,
        }

        let depth = levels.len();
        let level = levels.last().expect("the outermost level is never closed");
        if depth > MAX_DEPTH {
            return Err(too_large(
                "parentheses are nested too deeply",
                MAX_DEPTH,
                "",
            ));
        }
        if types > MAX_NESTED_TYPES {
            return Err(too_large(
                "too many types such as STRUCT<…> and ARRAY<…>",
                MAX_NESTED_TYPES,
                "",
            ));
        }
        if level.chain_len() > MAX_CHAIN_LEN {
            return Err(too_large(
                "too many operators in one expression (use IN for long lists)",
                MAX_CHAIN_LEN,
                "",
            ));
        }
        if level.operators > MAX_OPERATORS {
            return Err(too_large(
                "too many operators in all expressions (use IN for long lists)",
                MAX_OPERATORS,
                "",
            ));
        }
        if level.sets > MAX_GROUPING_SETS {
            return Err(too_large(
                "CUBE, ROLLUP and GROUPING SETS produce too many grouping sets",
                MAX_GROUPING_SETS,
                "",
            ));
        }
        check_relations(relations)?;
        if words > MAX_CONSECUTIVE_WORDS {
            return Err(too_large(
                "too many consecutive words",
                MAX_CONSECUTIVE_WORDS,
                "",
            ));
        }
        if level.cte_references > MAX_PLAN_NODES {
            return Err(too_large(
                "WITH queries reference each other too often",
                MAX_PLAN_NODES,
                "",
            ));
        }
    }

    Ok(())
}

/// Returns the number of grouping sets that the parentheses following `before` contribute to a
/// `GROUP BY`.
fn grouping_sets(before: &[TokenWithSpan], level: &NestingLevel) -> usize {
    let keyword = match before.last().map(|token| &token.token) {
        Some(Token::Word(word)) => word.keyword,
        _ => return 1,
    };
    let expressions = level.commas + 1;
    match keyword {
        Keyword::CUBE => 1_usize
            .checked_shl(expressions as u32)
            .unwrap_or(usize::MAX),
        Keyword::ROLLUP => expressions + 1,
        Keyword::SETS => expressions.saturating_mul(level.sets),
        _ => 1,
    }
}

/// Rejects a statement with more than [`MAX_RELATIONS`] joined, unioned or listed relations.
pub(crate) fn check_relations(relations: usize) -> Result<()> {
    if relations > MAX_RELATIONS {
        Err(too_large(
            "too many tables in joins and unions",
            MAX_RELATIONS,
            "",
        ))
    } else {
        Ok(())
    }
}

/// Returns whether a `FROM` following `before` is part of `IS [NOT] DISTINCT FROM`.
fn is_distinct_from(before: &[TokenWithSpan]) -> bool {
    let keyword = |token: &TokenWithSpan| match &token.token {
        Token::Word(word) => word.keyword,
        _ => Keyword::NoKeyword,
    };
    matches!(before, [.., a, b] if matches!(keyword(a), Keyword::IS | Keyword::NOT) && keyword(b) == Keyword::DISTINCT)
}

/// Returns the name of the CTE whose body starts at token `open`: `name AS (` or
/// `name (columns) AS [NOT] MATERIALIZED (`.
fn cte_name(tokens: &[TokenWithSpan], open: usize, opened_at: &[usize]) -> Option<String> {
    let word = |index: usize| match &tokens.get(index)?.token {
        Token::Word(word) => Some(word),
        _ => None,
    };
    let mut index = open.checked_sub(1)?;
    while matches!(word(index)?.keyword, Keyword::MATERIALIZED | Keyword::NOT) {
        index = index.checked_sub(1)?;
    }
    if word(index)?.keyword != Keyword::AS {
        return None;
    }
    index = index.checked_sub(1)?;
    if tokens[index].token == Token::RParen {
        index = opened_at[index].checked_sub(1)?;
    }
    identifier_of(&tokens[index].token)
}

/// Returns the lower-cased identifier that a token may represent, whether quoted or not.
fn identifier_of(token: &Token) -> Option<String> {
    match token {
        Token::Word(word) => Some(word.value.to_lowercase()),
        Token::SingleQuotedString(text) => Some(text.to_lowercase()),
        _ => None,
    }
}

/// Rejects a statement whose lists or chains of casts are too long.
pub fn check_lists(statement: &Statement) -> Result<()> {
    statement
        .visit_dyn(&mut ListCounter::default())
        .break_value()
        .map_or(Ok(()), Err)
}

#[derive(Default)]
struct ListCounter {
    items: usize,
    /// Number of casts around the current expression.
    cast_depth: usize,
}

impl ListCounter {
    fn count(&mut self, items: usize) -> ControlFlow<Error> {
        self.items += items;
        match (items > MAX_ITEMS, self.items > MAX_TOTAL_ITEMS) {
            (true, _) => ControlFlow::Break(too_large(
                "too many columns or computed values in one list",
                MAX_ITEMS,
                "",
            )),
            (_, true) => ControlFlow::Break(too_large(
                "too many columns and computed values in all lists",
                MAX_TOTAL_ITEMS,
                "",
            )),
            _ => ControlFlow::Continue(()),
        }
    }

    fn count_window(&mut self, window: &WindowSpec) -> ControlFlow<Error> {
        self.count(window.partition_by.len() + window.order_by.len())
    }
}

/// Returns whether `value` is more than a literal with a sign or a cast.
fn is_computed(mut value: &Expr) -> bool {
    while let Expr::UnaryOp { expr, .. } | Expr::Cast { expr, .. } | Expr::Nested(expr) = value {
        value = expr;
    }
    match value {
        Expr::Tuple(parts) => parts.iter().any(is_computed),
        _ => !matches!(
            value,
            Expr::Value(_) | Expr::TypedString(_) | Expr::Interval(_)
        ),
    }
}

/// Returns the keys of the `ORDER BY` inside a function call.
fn call_order_by(expression: &Expr) -> impl Iterator<Item = &OrderByExpr> {
    let clauses = match expression {
        Expr::Function(Function {
            args: FunctionArguments::List(list),
            ..
        }) => list.clauses.as_slice(),
        _ => &[],
    };
    clauses.iter().flat_map(|clause| {
        if let FunctionArgumentClause::OrderBy(keys) = clause {
            keys.as_slice()
        } else {
            &[]
        }
    })
}

impl Visitor for ListCounter {
    type Break = Error;

    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<Error> {
        match &query.order_by {
            Some(OrderBy {
                kind: OrderByKind::Expressions(keys),
                ..
            }) => self.count(keys.len()),
            _ => ControlFlow::Continue(()),
        }
    }

    fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<Error> {
        if let GroupByExpr::Expressions(keys, _) = &select.group_by {
            self.count(keys.len())?;
        }
        for named in &select.named_window {
            if let NamedWindowExpr::WindowSpec(window) = &named.1 {
                self.count_window(window)?;
            }
        }
        self.count(select.projection.len())
    }

    fn pre_visit_expr(&mut self, expression: &Expr) -> ControlFlow<Error> {
        match expression {
            Expr::Cast { .. } => {
                self.cast_depth += 1;
                if self.cast_depth > MAX_CAST_DEPTH {
                    let description = "casts are nested too deeply";
                    return ControlFlow::Break(too_large(description, MAX_CAST_DEPTH, ""));
                }
                ControlFlow::Continue(())
            }
            // These values are not columns, so they only count towards the total.
            Expr::InList { list, .. } => {
                self.items += list.iter().filter(|value| is_computed(value)).count();
                self.count(0)
            }
            Expr::Case { conditions, .. } => self.count(
                conditions
                    .iter()
                    .filter(|when| is_computed(&when.condition))
                    .count()
                    .saturating_sub(1),
            ),
            Expr::Array(list) => {
                self.count(list.elem.iter().filter(|value| is_computed(value)).count())
            }
            Expr::Function(call) => {
                self.count(call_order_by(expression).count().saturating_sub(1))?;
                if let Some(WindowType::WindowSpec(window)) = &call.over {
                    self.count_window(window)?;
                }

                let FunctionArguments::List(list) = &call.args else {
                    return ControlFlow::Continue(());
                };
                let is_literal = |arg: &&FunctionArg| matches!(arg, FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) if !is_computed(value));
                // A single argument is not a list: `max(a), max(b)` are two items.
                self.count(
                    list.args
                        .iter()
                        .filter(|arg| !is_literal(arg))
                        .count()
                        .saturating_sub(1),
                )
            }
            _ => ControlFlow::Continue(()),
        }
    }

    fn post_visit_expr(&mut self, expression: &Expr) -> ControlFlow<Error> {
        self.cast_depth -= usize::from(matches!(expression, Expr::Cast { .. }));
        ControlFlow::Continue(())
    }
}

/// Rejects a plan that is too large, however short its statement.
pub fn check_plan(plan: &LogicalPlan) -> Result<()> {
    let mut nodes = 0;
    plan.apply_with_subqueries_dyn(|_| {
        nodes += 1;
        Ok(if nodes > MAX_PLAN_NODES {
            TreeNodeRecursion::Stop
        } else {
            TreeNodeRecursion::Continue
        })
    })?;
    if nodes > MAX_PLAN_NODES {
        Err(too_large("the plan has too many nodes", MAX_PLAN_NODES, ""))
    } else {
        pushdown_expansion::check(plan)
    }
}

fn too_large(description: &str, limit: usize, setting: &'static str) -> Error {
    Error::TooLarge {
        description: description.to_owned(),
        limit,
        setting,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_rejected(sql: &str) -> bool {
        matches!(tokenize(sql, 1 << 20), Err(Error::TooLarge { .. }))
    }

    #[test]
    fn chains_that_would_overflow_the_stack_are_rejected() {
        for sql in [
            format!("SELECT 1{}", "+1".repeat(2_000)),
            format!("SELECT 1{}", "||'a'".repeat(2_000)),
            format!("SELECT 1 WHERE 1=1{}", " OR 1=2".repeat(2_000)),
            format!("SELECT 1 WHERE 1=1{}", " AND x=2".repeat(2_000)),
            format!("SELECT 1{}", " UNION ALL SELECT 1".repeat(2_000)),
            format!(
                "WITH \"OR\" AS (SELECT 1) SELECT 1 WHERE 1=1{}",
                " OR 1=2".repeat(2_000)
            ),
            format!("SELECT 1{}", "::int".repeat(2_000)),
            format!("SELECT {}1", "- ".repeat(2_000)),
            format!("SELECT {}true", "NOT ".repeat(2_000)),
            format!("SELECT 1{}", " IS NULL".repeat(2_000)),
            format!("SELECT {}1{}", "(".repeat(2_000), ")".repeat(2_000)),
            format!("SELECT {}1{}", "[".repeat(2_000), "]".repeat(2_000)),
            format!("SELECT 1{}", " + CASE WHEN true THEN 1 END".repeat(2_000)),
            format!("SELECT v{} FROM t", "['a']".repeat(2_000)),
            format!("SELECT (v){} FROM t", ".a".repeat(2_000)),
            format!("SELECT v{} FROM t", ".'a'".repeat(2_000)),
            format!("SELECT true{}", " XOR true".repeat(2_000)),
            format!("SELECT 1{}", " IN (1)".repeat(2_000)),
            format!("SELECT 1{}", " DIV 1".repeat(2_000)),
            format!("SELECT 1{}", " NOTNULL".repeat(2_000)),
            format!("SELECT {}'1'", "INTERVAL ".repeat(2_000)),
            format!("{}SELECT 1", "EXPLAIN ".repeat(2_000)),
            format!("SELECT '{}'", "x".repeat(1 << 20)),
            (0..38).fold("1".to_owned(), |inner, _| {
                format!("({inner}{})", "+1".repeat(990))
            }),
            // Clause keywords can also be column names.
            format!("SELECT 1.5{} FROM t", "+where".repeat(2_000)),
            format!("SELECT 1{} FROM t", "*select*from".repeat(1_000)),
            format!("SELECT 1{} FROM t", " AND from AND where".repeat(1_000)),
            format!("SELECT 1{}", " IS DISTINCT FROM 1".repeat(2_000)),
            format!("SELECT 1{} FROM t", " + union + except".repeat(1_000)),
            (0..40).fold("1".to_owned(), |inner, _| {
                format!("({inner}{})", "+where".repeat(100))
            }),
            (0..38).fold("1=1".to_owned(), |inner, _| {
                format!("({inner}{})", " AND n=1".repeat(500))
            }),
            (0..3).fold("1".to_owned(), |inner, _| {
                format!("abs(2, {inner}{}, 3)", "+1".repeat(500))
            }),
            format!(
                "SELECT {}",
                (0..36)
                    .map(|i| format!("1{} AS a{i}", "+1".repeat(990)))
                    .collect::<Vec<_>>()
                    .join(", ")
            ),
            (0..20).fold("SELECT 1 AS x".to_owned(), |inner, _| {
                format!("SELECT x{} AS x FROM ({inner})", "+1".repeat(500))
            }),
        ] {
            assert!(is_rejected(&sql), "{}", &sql[..60]);
        }
    }

    #[test]
    fn grouping_sets_are_counted_before_expansion() {
        let columns = |n: usize| {
            (0..n)
                .map(|i| format!("c{i}"))
                .collect::<Vec<_>>()
                .join(", ")
        };
        for (groups, many) in [
            (format!("CUBE({})", columns(12)), false),
            (format!("CUBE({})", columns(13)), true),
            (format!("CUBE({})", columns(90)), true),
            (format!("CUBE({}), CUBE({})", columns(7), columns(7)), true),
            (format!("ROLLUP({})", columns(30)), false),
            (
                format!("GROUPING SETS (({}), (c1), ())", columns(30)),
                false,
            ),
            (format!("GROUPING SETS (CUBE({}), (c1))", columns(12)), true),
            (columns(90), false),
        ] {
            assert_eq!(
                is_rejected(&format!("SELECT 1 FROM t GROUP BY {groups}")),
                many,
                "{groups}"
            );
        }
        assert!(!is_rejected(
            &["SELECT 1 FROM t GROUP BY CUBE(a, b, c, d, e, f, g)"; 9].join(" UNION ALL ")
        ));
    }

    #[test]
    fn relations_are_counted_in_joins_and_unions() {
        for many in [
            format!("SELECT 1 FROM t{}", " JOIN t ON a IN (1, 2)".repeat(200)),
            format!("SELECT 1{}", " MINUS SELECT 1".repeat(200)),
            format!(
                "SELECT 1 FROM t{}",
                " PIVOT(sum(a) FOR b IN (1))".repeat(200)
            ),
        ] {
            assert!(is_rejected(&many), "{many}");
        }
    }

    #[test]
    fn exponential_ctes_are_rejected() {
        for define in [
            "c{} AS (",
            "c{} (x) AS (",
            "c{} AS MATERIALIZED (",
            "\"c{}\" AS NOT MATERIALIZED (",
        ] {
            let step = |i: usize| {
                format!(
                    "{}SELECT a.x FROM c{1} a, c{1} b)",
                    define.replace("{}", &i.to_string()),
                    i.wrapping_sub(1)
                )
            };
            let steps = |n: usize| (1..n).map(step).collect::<Vec<_>>().join(", ");
            assert!(
                is_rejected(&format!(
                    "WITH c0 AS (SELECT 1 AS x), {} SELECT * FROM c39",
                    steps(40)
                )),
                "{define}"
            );
            assert!(
                !is_rejected(&format!(
                    "WITH c0 AS (SELECT 1 AS x), {} SELECT * FROM c4",
                    steps(5)
                )),
                "{define}"
            );
        }

        let ctes = (1..90)
            .map(|i| format!("c{i} AS (SELECT * FROM c{})", i - 1))
            .collect::<Vec<_>>()
            .join(", ");
        assert!(
            !is_rejected(&format!(
                "WITH c0 AS (SELECT 1 AS x), {ctes} SELECT * FROM c89"
            )),
            "a linear chain of CTEs is accepted"
        );
    }

    #[test]
    fn long_flat_statements_are_accepted() {
        let list = (0..20_000)
            .map(|i| format!("'device-{i}'"))
            .collect::<Vec<_>>()
            .join(", ");
        assert!(!is_rejected(&format!(
            "SELECT * FROM phone WHERE device_id IN ({list})"
        )));
        let or = (0..500)
            .map(|i| format!("device_id = 'device-{i}'"))
            .collect::<Vec<_>>()
            .join(" OR ");
        assert!(!is_rejected(&format!("SELECT * FROM phone WHERE {or}")));
        let columns = (0..2_000)
            .map(|i| format!("a{i} + 1 AS b{i}"))
            .collect::<Vec<_>>()
            .join(", ");
        assert!(!is_rejected(&format!("SELECT {columns} FROM phone")));
        let pairs = (0..20_000)
            .map(|i| format!("(-{i}, p.a)"))
            .collect::<Vec<_>>()
            .join(", ");
        assert!(!is_rejected(&format!(
            "SELECT * FROM phone p WHERE v IN ({pairs})"
        )));
    }

    #[test]
    fn unterminated_string_reports_its_position() {
        let error = tokenize("SELECT\n  'abc", 1 << 20).unwrap_err();
        assert!(
            matches!(&error, Error::Sql { position: Some(position), .. } if position.line == 2),
            "{error:?}"
        );
    }
}
