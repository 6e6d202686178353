//! Is this text small and flat enough to be planned?
//!
//! The parser bounds nested parentheses by itself, but `1+1+…`, `x['a']['a']…`, long chains of OR and chains of UNION become trees
//! as deep as the chain is long, and recursion over such a tree overflows the stack and ends the process
//! (<https://github.com/apache/datafusion/issues/22229>); a chain in parentheses is as deep as it and the one around it. Planning
//! takes time with the square of a chain's length, and queries in queries may become one chain. CUBE makes twice as many groups
//! with each expression. Each table of a FROM adds its columns to those of all before it, so that memory grows with the square of
//! their number, before any pool is asked; those of a list are counted once it is parsed (`corrections/ignored.rs`). A WITH whose
//! queries each name the one before twice doubles with every step, and planning cannot be interrupted. All others are counted in
//! the tokens, before anything recurses, rather too high than too low. Long IN lists and VALUES are flat and only bounded by the
//! text's length; other lists are planned with the square of their length, and each item is a column of a batch.

pub(crate) mod copies;
mod inlined;
pub(crate) mod references;

use std::collections::HashMap;
use std::ops::ControlFlow;

use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::ast::{
    Expr, Function, FunctionArg, FunctionArgExpr, FunctionArgumentClause, FunctionArguments, GroupByExpr, NamedWindowExpr, OrderBy,
    OrderByExpr, OrderByKind, Query, Select, Statement, Visit, Visitor, WindowSpec, WindowType,
};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan, Tokenizer};

use crate::Result;
use crate::error::Error;
use crate::run::dialect::Statements;

/// Operators of one kind in one expression, between two commas, and in what it has in parentheses.
const MAX_CHAIN: usize = 1_000;
/// Operators in all such chains.
const MAX_OPERATORS: usize = 5_000;
/// Sets of columns by which one GROUP BY groups: CUBE of twelve.
const MAX_GROUPING_SETS: usize = 1 << 12;
/// What is joined, united or listed in FROM, in the whole statement: the columns of all are held for each.
const MAX_RELATIONS: usize = 100;
/// Words without anything else between them. EXPLAIN and INTERVAL nest without the parser's bound.
const MAX_WORDS: usize = 1_000;
/// Open parentheses and brackets.
const MAX_DEPTH: usize = 100;
/// Types with others in angle brackets, in the whole statement. They too nest without the parser's bound.
const MAX_TYPES: usize = 100;
/// Items of one SELECT, GROUP BY, ORDER BY or PARTITION BY; values of one call or list that are not written out.
const MAX_ITEMS: usize = 4_096;
/// Those of all such lists.
const MAX_ALL_ITEMS: usize = 4 * MAX_ITEMS;
/// Operators of a plan, each use of a WITH query counted.
const MAX_PLAN_NODES: usize = 5_000;
/// Bytes of the copies that stand in the place of names. The planner holds them a few times.
const MAX_COPIED_BYTES: usize = 128 << 20;
/// What a part of an expression takes in a plan, beside its text.
const PART_BYTES: usize = 128;

/// What was counted in one pair of parentheses; operators since the last comma or clause.
#[derive(Default)]
struct Level {
    /// Where it was opened.
    open: usize,
    /// How often it uses queries of a WITH, and they others.
    uses: usize,
    /// AND, OR.
    logic: usize,
    /// Everything that binds tighter.
    arithmetic: usize,
    /// Of the longest chain in parentheses.
    within: usize,
    /// Of the clauses before, since the last comma: a word that begins one may as well be a column's name in the middle of a chain.
    clauses: usize,
    /// In all chains that have ended, but for the first of each: `a = 1`, `-1` and `t.a` are no chains, however many a list has.
    operators: usize,
    /// The longest chain before the last comma or clause, with what it has in parentheses.
    longest: usize,
    commas: usize,
    /// By how many sets of columns its GROUP BY groups.
    sets: usize,
}

impl Level {
    fn new(open: usize) -> Level {
        Level { open, sets: 1, ..Level::default() }
    }

    /// The chain that is being read, with whatever it may be a part of.
    fn chain(&self) -> usize {
        self.logic.max(self.arithmetic) + self.clauses + self.within
    }

    /// Another begins.
    fn next_chain(&mut self) {
        self.longest = self.longest.max(self.chain());
        self.next_clause();
        (self.clauses, self.within) = (0, 0);
    }

    /// Another begins, if what was read is no name.
    fn next_clause(&mut self) {
        self.clauses += self.logic.max(self.arithmetic);
        self.operators += self.arithmetic.saturating_sub(1);
        (self.logic, self.arithmetic) = (0, 0);
    }
}

/// The text's tokens without white space, if none of its chains is too long.
pub(crate) fn tokens(sql: &str, max_bytes: usize) -> Result<Vec<TokenWithSpan>> {
    if sql.len() > max_bytes {
        return Err(too_large("the statement's bytes are too many", max_bytes, " (setting query_max_sql_bytes)"));
    }
    let tokens = Tokenizer::new(&Statements::default(), sql).tokenize_with_location();
    let mut tokens = tokens.map_err(|e| Error::sql_at(e.message, e.location))?;
    tokens.retain(|t| !matches!(t.token, Token::Whitespace(_)));
    check(&tokens)?;
    Ok(tokens)
}

fn check(tokens: &[TokenWithSpan]) -> Result<()> {
    let mut open = vec![Level::new(0)];
    let mut opened_at = vec![0; tokens.len()];
    let mut uses_of: HashMap<String, usize> = HashMap::new();
    let (mut relations, mut words, mut types) = (0, 0, 0);
    for (at, token) in tokens.iter().enumerate() {
        let outermost = open.len() == 1;
        let here = open.last_mut().expect("the outermost level is never closed");
        let next_is =
            |any_of: &[Keyword]| matches!(tokens.get(at + 1).map(|next| &next.token), Some(Token::Word(w)) if any_of.contains(&w.keyword));
        words = if matches!(token.token, Token::Word(_)) { words + 1 } else { 0 };
        // A text is no use of one: `corrections/ignored.rs` refuses that.
        if !uses_of.is_empty()
            && matches!(token.token, Token::Word(_))
            && let Some(uses) = name_of(&token.token).and_then(|name| uses_of.get(&name))
        {
            here.uses = here.uses.saturating_add(*uses);
        }
        match &token.token {
            Token::LParen | Token::LBracket | Token::LBrace => {
                // `x['a']` and `f(x)[1]` reach into what is before them.
                here.arithmetic += usize::from(token.token == Token::LBracket);
                open.push(Level::new(at));
            }
            Token::RParen | Token::RBracket | Token::RBrace if !outermost => {
                here.next_chain();
                let (start, uses, longest, operators) = (here.open, here.uses, here.longest, here.operators);
                let sets = grouping_sets(&tokens[..start], here);
                open.pop();
                opened_at[at] = start;
                if let Some(name) = defined(tokens, start, &opened_at) {
                    let most = uses_of.entry(name).or_default();
                    *most = uses.saturating_add(1).max(*most);
                }
                let outer = open.last_mut().expect("the outermost level is never closed");
                outer.uses = outer.uses.saturating_add(uses);
                outer.within = outer.within.max(longest);
                outer.operators += operators;
                outer.sets = outer.sets.saturating_mul(sets);
            }
            Token::Comma | Token::SemiColon => {
                here.next_chain();
                here.commas += 1;
            }
            Token::Word(word) => match word.keyword {
                Keyword::AND | Keyword::OR => {
                    here.operators += here.arithmetic.max(1);
                    (here.logic, here.arithmetic) = (here.logic + 1, 0);
                }
                Keyword::JOIN | Keyword::APPLY | Keyword::PIVOT | Keyword::UNPIVOT | Keyword::MATCH_RECOGNIZE => relations += 1,
                Keyword::UNION | Keyword::INTERSECT | Keyword::EXCEPT | Keyword::MINUS => {
                    relations += 1;
                    // No name has another word behind it in the middle of a chain.
                    if next_is(&[Keyword::SELECT, Keyword::ALL, Keyword::DISTINCT]) {
                        here.next_chain();
                    }
                }
                Keyword::STRUCT | Keyword::ARRAY if tokens.get(at + 1).is_some_and(|next| next.token == Token::Lt) => types += 1,
                Keyword::FROM if compares(&tokens[..at]) => {}
                Keyword::SELECT | Keyword::FROM | Keyword::WHERE => here.next_clause(),
                Keyword::GROUP if next_is(&[Keyword::BY]) => here.sets = 1,
                Keyword::IS | Keyword::NOTNULL | Keyword::NOT | Keyword::IN | Keyword::BETWEEN => here.arithmetic += 1,
                Keyword::LIKE | Keyword::ILIKE | Keyword::RLIKE | Keyword::REGEXP | Keyword::SIMILAR => here.arithmetic += 1,
                Keyword::MATCH | Keyword::MEMBER | Keyword::OVERLAPS | Keyword::OPERATOR => here.arithmetic += 1,
                Keyword::XOR | Keyword::DIV | Keyword::COLLATE | Keyword::AT => here.arithmetic += 1,
                _ => {}
            },
            Token::Number(..) | Token::SingleQuotedString(_) | Token::Placeholder(_) => {}
            // `.` too: in `(x).a.a` each reaches into what is before it.
            _ => here.arithmetic += 1,
        }
        let depth = open.len();
        let here = open.last().expect("the outermost level is never closed");
        if depth > MAX_DEPTH {
            return Err(too_large("parentheses are nested too deeply", MAX_DEPTH, ""));
        }
        if types > MAX_TYPES {
            return Err(too_large("too many types such as STRUCT<…> and ARRAY<…>", MAX_TYPES, ""));
        }
        if here.chain() > MAX_CHAIN {
            return Err(too_large("too many operators in one expression (use IN for long lists)", MAX_CHAIN, ""));
        }
        if here.operators > MAX_OPERATORS {
            return Err(too_large("too many operators in all expressions (use IN for long lists)", MAX_OPERATORS, ""));
        }
        if here.sets > MAX_GROUPING_SETS {
            return Err(too_large("CUBE, ROLLUP and GROUPING SETS make too many sets of columns", MAX_GROUPING_SETS, ""));
        }
        check_relations(relations)?;
        if words > MAX_WORDS {
            return Err(too_large("too many words in a row", MAX_WORDS, ""));
        }
        if here.uses > MAX_PLAN_NODES {
            return Err(too_large("the queries of WITH use each other too often", MAX_PLAN_NODES, ""));
        }
    }
    Ok(())
}

/// How many sets of columns a pair of parentheses after these tokens stands for in a GROUP BY.
fn grouping_sets(before: &[TokenWithSpan], level: &Level) -> usize {
    let keyword = match before.last().map(|token| &token.token) {
        Some(Token::Word(word)) => word.keyword,
        _ => return 1,
    };
    let expressions = level.commas + 1;
    match keyword {
        Keyword::CUBE => 1_usize.checked_shl(expressions as u32).unwrap_or(usize::MAX),
        Keyword::ROLLUP => expressions + 1,
        Keyword::SETS => expressions.saturating_mul(level.sets),
        _ => 1,
    }
}

/// Refuses a statement that joins, unites or lists so many relations.
pub(crate) fn check_relations(relations: usize) -> Result<()> {
    match relations > MAX_RELATIONS {
        true => Err(too_large("too many tables are joined or united", MAX_RELATIONS, "")),
        false => Ok(()),
    }
}

/// Whether a FROM after these tokens is that of `IS [NOT] DISTINCT FROM`.
fn compares(before: &[TokenWithSpan]) -> bool {
    let keyword = |token: &TokenWithSpan| match &token.token {
        Token::Word(word) => word.keyword,
        _ => Keyword::NoKeyword,
    };
    matches!(before, [.., a, b] if matches!(keyword(a), Keyword::IS | Keyword::NOT) && keyword(b) == Keyword::DISTINCT)
}

/// The name that the parenthesis at `open` gives a query to: `name AS (`, `name (columns) AS [NOT] MATERIALIZED (`.
fn defined(tokens: &[TokenWithSpan], open: usize, opened_at: &[usize]) -> Option<String> {
    let word = |at: usize| match &tokens.get(at)?.token {
        Token::Word(word) => Some(word),
        _ => None,
    };
    let mut at = open.checked_sub(1)?;
    while matches!(word(at)?.keyword, Keyword::MATERIALIZED | Keyword::NOT) {
        at = at.checked_sub(1)?;
    }
    if word(at)?.keyword != Keyword::AS {
        return None;
    }
    at = at.checked_sub(1)?;
    if tokens[at].token == Token::RParen {
        at = opened_at[at].checked_sub(1)?;
    }
    name_of(&tokens[at].token)
}

/// The name that a token may be, whatever its case and its quotes.
fn name_of(token: &Token) -> Option<String> {
    match token {
        Token::Word(word) => Some(word.value.to_lowercase()),
        Token::SingleQuotedString(text) => Some(text.to_lowercase()),
        _ => None,
    }
}

/// Refuses a statement with too long lists.
pub(crate) fn check_lists(statement: &Statement) -> Result<()> {
    statement.visit(&mut Lists { items: 0 }).break_value().map_or(Ok(()), Err)
}

struct Lists {
    items: usize,
}

impl Lists {
    fn count(&mut self, items: usize) -> ControlFlow<Error> {
        self.items += items;
        match (items > MAX_ITEMS, self.items > MAX_ALL_ITEMS) {
            (true, _) => ControlFlow::Break(too_large("too many columns or computed values in one list", MAX_ITEMS, "")),
            (_, true) => ControlFlow::Break(too_large("too many columns and computed values in all lists", MAX_ALL_ITEMS, "")),
            _ => ControlFlow::Continue(()),
        }
    }

    fn count_window(&mut self, window: &WindowSpec) -> ControlFlow<Error> {
        self.count(window.partition_by.len() + window.order_by.len())
    }
}

/// Whether it is more than a constant with a sign or a type.
fn is_computed(mut value: &Expr) -> bool {
    while let Expr::UnaryOp { expr, .. } | Expr::Cast { expr, .. } | Expr::Nested(expr) = value {
        value = expr;
    }
    match value {
        Expr::Tuple(parts) => parts.iter().any(is_computed),
        _ => !matches!(value, Expr::Value(_) | Expr::TypedString(_) | Expr::Interval(_)),
    }
}

/// The keys of the ORDER BY in the parentheses of a call.
fn order_of_call(expression: &Expr) -> impl Iterator<Item = &OrderByExpr> {
    let clauses = match expression {
        Expr::Function(Function { args: FunctionArguments::List(list), .. }) => list.clauses.as_slice(),
        _ => &[],
    };
    clauses.iter().flat_map(|clause| if let FunctionArgumentClause::OrderBy(keys) = clause { keys.as_slice() } else { &[] })
}

impl Visitor for Lists {
    type Break = Error;

    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<Error> {
        match &query.order_by {
            Some(OrderBy { kind: OrderByKind::Expressions(keys), .. }) => self.count(keys.len()),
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
            // They are no columns, and count only among all.
            Expr::InList { list, .. } => {
                self.items += list.iter().filter(|value| is_computed(value)).count();
                self.count(0)
            }
            Expr::Case { conditions, .. } => {
                self.count(conditions.iter().filter(|when| is_computed(&when.condition)).count().saturating_sub(1))
            }
            Expr::Array(list) => self.count(list.elem.iter().filter(|value| is_computed(value)).count()),
            Expr::Function(call) => {
                self.count(order_of_call(expression).count().saturating_sub(1))?;
                if let Some(WindowType::WindowSpec(window)) = &call.over {
                    self.count_window(window)?;
                }
                let FunctionArguments::List(list) = &call.args else { return ControlFlow::Continue(()) };
                let is_written =
                    |arg: &&FunctionArg| matches!(arg, FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) if !is_computed(value));
                // One is no list: `max(a), max(b)` are two items.
                self.count(list.args.iter().filter(|arg| !is_written(arg)).count().saturating_sub(1))
            }
            _ => ControlFlow::Continue(()),
        }
    }
}

/// Refuses plans that are large however short their text is.
pub(crate) fn check_plan(plan: &LogicalPlan) -> Result<()> {
    let mut nodes = 0;
    plan.apply_with_subqueries(|_| {
        nodes += 1;
        Ok(if nodes > MAX_PLAN_NODES { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
    })?;
    match nodes > MAX_PLAN_NODES {
        true => Err(too_large("the plan has too many steps", MAX_PLAN_NODES, "")),
        false => inlined::check(plan),
    }
}

fn too_large(what: &str, limit: usize, setting: &'static str) -> Error {
    Error::TooLarge { what: what.to_owned(), limit, setting }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(sql: &str) -> bool {
        matches!(tokens(sql, 1 << 20), Err(Error::TooLarge { .. }))
    }

    #[test]
    fn chains_that_would_overflow_the_stack_are_refused() {
        for chain in [
            format!("SELECT 1{}", "+1".repeat(2_000)),
            format!("SELECT 1{}", "||'a'".repeat(2_000)),
            format!("SELECT 1 WHERE 1=1{}", " OR 1=2".repeat(2_000)),
            format!("SELECT 1 WHERE 1=1{}", " AND x=2".repeat(2_000)),
            format!("SELECT 1{}", " UNION ALL SELECT 1".repeat(2_000)),
            format!("WITH \"OR\" AS (SELECT 1) SELECT 1 WHERE 1=1{}", " OR 1=2".repeat(2_000)),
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
            (0..38).fold("1".to_owned(), |inner, _| format!("({inner}{})", "+1".repeat(990))),
            // Columns may have names that begin clauses elsewhere.
            format!("SELECT 1.5{} FROM t", "+where".repeat(2_000)),
            format!("SELECT 1{} FROM t", "*select*from".repeat(1_000)),
            format!("SELECT 1{} FROM t", " AND from AND where".repeat(1_000)),
            format!("SELECT 1{}", " IS DISTINCT FROM 1".repeat(2_000)),
            format!("SELECT 1{} FROM t", " + union + except".repeat(1_000)),
            (0..40).fold("1".to_owned(), |inner, _| format!("({inner}{})", "+where".repeat(100))),
            (0..38).fold("1=1".to_owned(), |inner, _| format!("({inner}{})", " AND n=1".repeat(500))),
            (0..3).fold("1".to_owned(), |inner, _| format!("abs(2, {inner}{}, 3)", "+1".repeat(500))),
            format!("SELECT {}", (0..36).map(|i| format!("1{} AS a{i}", "+1".repeat(990))).collect::<Vec<_>>().join(", ")),
            (0..20).fold("SELECT 1 AS x".to_owned(), |inner, _| format!("SELECT x{} AS x FROM ({inner})", "+1".repeat(500))),
        ] {
            assert!(refused(&chain), "{}", &chain[..60]);
        }
    }

    #[test]
    fn grouping_sets_are_counted_before_they_are_made() {
        let of = |n: usize| (0..n).map(|i| format!("c{i}")).collect::<Vec<_>>().join(", ");
        for (groups, many) in [
            (format!("CUBE({})", of(12)), false),
            (format!("CUBE({})", of(13)), true),
            (format!("CUBE({})", of(90)), true),
            (format!("CUBE({}), CUBE({})", of(7), of(7)), true),
            (format!("ROLLUP({})", of(30)), false),
            (format!("GROUPING SETS (({}), (c1), ())", of(30)), false),
            (format!("GROUPING SETS (CUBE({}), (c1))", of(12)), true),
            (of(90), false),
        ] {
            assert_eq!(refused(&format!("SELECT 1 FROM t GROUP BY {groups}")), many, "{groups}");
        }
        assert!(!refused(&["SELECT 1 FROM t GROUP BY CUBE(a, b, c, d, e, f, g)"; 9].join(" UNION ALL ")));
    }

    #[test]
    fn tables_are_counted_however_they_are_put_together() {
        let listed = |n: usize| (0..n).map(|i| format!("t a{i}")).collect::<Vec<_>>().join(", ");
        for many in [
            format!("SELECT 1 FROM t{}", " JOIN t ON a IN (1, 2)".repeat(200)),
            format!("SELECT 1{}", " MINUS SELECT 1".repeat(200)),
            format!("SELECT 1 FROM t{}", " PIVOT(sum(a) FOR b IN (1))".repeat(200)),
        ] {
            assert!(refused(&many), "{many}");
        }
        let session = datafusion::prelude::SessionContext::new().state();
        for many in [
            format!("SELECT 1 FROM {}", listed(200)),
            format!("SELECT 1 FROM {} (SELECT 1) x, {}", "(SELECT 1) x, ".repeat(60), listed(60)),
            format!("SELECT 1 FROM t CROSS JOIN t{}", ", t JOIN t ON a = b".repeat(60)),
            format!("SELECT * FROM {}", (0..40).map(|i| format!("(SELECT 1 FROM {}) b{i}", listed(4))).collect::<Vec<_>>().join(", ")),
            format!("SELECT 1 FROM t JOIN t b ON where, {}", listed(200)),
        ] {
            assert!(matches!(crate::run::plan::parse(&session, &many), Err(Error::TooLarge { .. })), "{many}");
        }
        let columns = (0..500).map(|i| format!("c{i}")).collect::<Vec<_>>().join(", ");
        for few in [
            format!("SELECT {columns} FROM {} WHERE x IN ({columns}) GROUP BY {columns} ORDER BY {columns}", listed(90)),
            format!("SELECT a IS NOT DISTINCT FROM b, {columns} FROM t"),
            format!("SELECT extract(year FROM time), {columns} FROM t"),
            format!("SELECT * FROM (VALUES (1){})", ", (2)".repeat(500)),
            format!("SELECT 1 FROM t UNION SELECT {columns} FROM t"),
            ["SELECT 1 FROM t WHERE a = 1 AND b = 2 AND c = 3 AND d = 4 AND e = 5 AND f = 6 AND g = 7 AND h = 8"; 90].join(" UNION ALL "),
        ] {
            assert!(!refused(&few), "{few}");
            let parsed = crate::run::plan::parse(&session, &few);
            assert!(!matches!(parsed, Err(Error::TooLarge { .. })), "{few}");
        }
    }

    #[test]
    fn queries_that_double_with_each_step_are_refused() {
        for define in ["c{} AS (", "c{} (x) AS (", "c{} AS MATERIALIZED (", "\"c{}\" AS NOT MATERIALIZED ("] {
            let step = |i: usize| format!("{}SELECT a.x FROM c{1} a, c{1} b)", define.replace("{}", &i.to_string()), i.wrapping_sub(1));
            let steps = |n: usize| (1..n).map(step).collect::<Vec<_>>().join(", ");
            assert!(refused(&format!("WITH c0 AS (SELECT 1 AS x), {} SELECT * FROM c39", steps(40))), "{define}");
            assert!(!refused(&format!("WITH c0 AS (SELECT 1 AS x), {} SELECT * FROM c4", steps(5))), "{define}");
        }
        let chain = (1..90).map(|i| format!("c{i} AS (SELECT * FROM c{})", i - 1)).collect::<Vec<_>>().join(", ");
        assert!(!refused(&format!("WITH c0 AS (SELECT 1 AS x), {chain} SELECT * FROM c89")), "one after the other is fine");
    }

    #[test]
    fn long_flat_statements_are_planned() {
        let list = (0..20_000).map(|i| format!("'device-{i}'")).collect::<Vec<_>>().join(", ");
        assert!(!refused(&format!("SELECT * FROM phone WHERE device_id IN ({list})")));
        let or = (0..500).map(|i| format!("device_id = 'device-{i}'")).collect::<Vec<_>>().join(" OR ");
        assert!(!refused(&format!("SELECT * FROM phone WHERE {or}")));
        let columns = (0..2_000).map(|i| format!("a{i} + 1 AS b{i}")).collect::<Vec<_>>().join(", ");
        assert!(!refused(&format!("SELECT {columns} FROM phone")));
        let pairs = (0..20_000).map(|i| format!("(-{i}, p.a)")).collect::<Vec<_>>().join(", ");
        assert!(!refused(&format!("SELECT * FROM phone p WHERE v IN ({pairs})")));
    }

    #[test]
    fn an_unfinished_string_names_its_place() {
        let error = tokens("SELECT\n  'abc", 1 << 20).unwrap_err();
        assert_eq!(error.place().map(|p| p.line), Some(2), "{error}");
    }
}
