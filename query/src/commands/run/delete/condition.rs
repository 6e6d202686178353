//! Translates a filter on tags and time into the condition of a tombstone.
//!
//! Unlike the bounds of `scan::pruning`, the result must be exact, so anything unrecognized fails
//! the whole translation. SQL has three truth values and a [`Condition`] has two. Each expression is
//! therefore translated into the rows for which it is true, or into those for which it is false.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Included, Unbounded};

use datafusion::common::ScalarValue;
use datafusion::logical_expr::utils::split_binary;
use datafusion::logical_expr::{BinaryExpr, Expr, Like, LogicalPlan, Operator};
use model::{ColumnKind, TableSchema};
use storage::Condition;
use storage::tombstone::TagPattern;

use crate::scan::pruning::{as_literal, as_string, as_tag_column, is_time, timestamp_ns};

/// Returns the condition for the rows of `plan`, an optimized plan that filters `table`. Returns
/// `None` if it cannot be expressed.
pub(super) fn of_plan(mut plan: &LogicalPlan, table: &TableSchema) -> Option<Condition> {
    let mut filters: Vec<&Expr> = Vec::new();
    loop {
        plan = match plan {
            LogicalPlan::EmptyRelation(empty) if !empty.produce_one_row => {
                return Some(constant(false));
            }
            LogicalPlan::TableScan(scan) if scan.fetch.is_none() => {
                filters.extend(&scan.filters);
                break;
            }
            LogicalPlan::Filter(filter) => {
                filters.push(&filter.predicate);
                filter.input.as_ref()
            }
            LogicalPlan::SubqueryAlias(alias) => alias.input.as_ref(),
            // The optimizer's own columns have names that no test below recognizes.
            LogicalPlan::Projection(projection) => projection.input.as_ref(),
            _ => return None,
        };
    }

    let mut parts = Vec::new();
    for filter in filters {
        for conjunct in split_binary(filter, Operator::And) {
            let part = rows_where(conjunct, true, table)?;
            // The filters of the scan repeat those above it.
            if !parts.contains(&part) {
                parts.push(part);
            }
        }
    }
    Some(Condition::And(parts))
}

fn constant(value: bool) -> Condition {
    if value {
        Condition::And(Vec::new())
    } else {
        Condition::Or(Vec::new())
    }
}

/// Returns the rows for which `expr` has the value `truth`, which excludes those for which it is
/// NULL.
fn rows_where(expr: &Expr, truth: bool, table: &TableSchema) -> Option<Condition> {
    let test = match expr {
        Expr::Alias(alias) => return rows_where(&alias.expr, truth, table),
        Expr::Not(inner) => return rows_where(inner, !truth, table),
        Expr::Literal(ScalarValue::Boolean(value), _) => {
            return Some(constant(*value == Some(truth)));
        }
        Expr::BinaryExpr(BinaryExpr {
            op: op @ (Operator::And | Operator::Or),
            ..
        }) => {
            let parts: Vec<Condition> = split_binary(expr, *op)
                .into_iter()
                .map(|part| rows_where(part, truth, table))
                .collect::<Option<_>>()?;
            return Some(if (*op == Operator::And) == truth {
                Condition::And(parts)
            } else {
                Condition::Or(parts)
            });
        }
        Expr::IsNull(tag) | Expr::IsNotNull(tag) => {
            let absent = absent(tag_position(tag, table)?);
            return Some(if matches!(expr, Expr::IsNull(_)) == truth {
                absent
            } else {
                Condition::Not(Box::new(absent))
            });
        }
        Expr::BinaryExpr(BinaryExpr { left, op, right }) => comparison(left, *op, right, table)
            .or_else(|| comparison(right, op.swap()?, left, table))?,
        Expr::InList(list) => Test {
            is_negated: list.negated,
            ..equals_any(&list.expr, &list.list, table)?
        },
        Expr::Like(like) => Test {
            is_negated: like.negated,
            ..pattern_test(tag_position(&like.expr, table)?, &like_regex(like)?)?
        },
        _ => return None,
    };

    Some(test.rows_where(truth))
}

/// A test of one tag or of the time. It is NULL for a series without the tag.
struct Test {
    /// The rows that pass the test before negation.
    passes: Condition,
    /// The position of the tag; `None` for the time.
    tag: Option<u16>,
    is_negated: bool,
}

impl Test {
    fn new(passes: Condition, tag: Option<u16>) -> Test {
        Test {
            passes,
            tag,
            is_negated: false,
        }
    }

    fn rows_where(self, truth: bool) -> Condition {
        if truth != self.is_negated {
            return self.passes;
        }
        let excluded = std::iter::once(self.passes).chain(self.tag.map(absent));
        Condition::Not(Box::new(Condition::Or(excluded.collect())))
    }
}

fn absent(position: u16) -> Condition {
    Condition::TagIn {
        position,
        values: BTreeSet::from([None]),
    }
}

fn tag_position(expr: &Expr, table: &TableSchema) -> Option<u16> {
    match table.column_by_id(as_tag_column(expr, table)?)?.kind {
        ColumnKind::Tag { position } => Some(position),
        ColumnKind::Field(_) => None,
    }
}

/// Returns the timestamps in `first..=last`, which may exceed the range of timestamps.
fn times(first: i128, last: i128) -> Condition {
    let first = i64::try_from(first.max(i128::from(i64::MIN)));
    let last = i64::try_from(last.min(i128::from(i64::MAX)));
    match (first, last) {
        (Ok(first), Ok(last)) => Condition::Time(first..=last),
        _ => constant(false),
    }
}

/// Translates `column IN (values)`, if none of the values is NULL.
fn equals_any(column: &Expr, values: &[Expr], table: &TableSchema) -> Option<Test> {
    let literals = values.iter().map(as_literal);
    if is_time(column) {
        let instants: Vec<Condition> = literals
            .map(|value| timestamp_ns(value?).map(|time| times(time, time)))
            .collect::<Option<_>>()?;
        return Some(Test::new(Condition::Or(instants), None));
    }
    let position = tag_position(column, table)?;
    let values: BTreeSet<Option<String>> = literals
        .map(|value| as_string(value?).map(Some))
        .collect::<Option<_>>()?;
    let passes = Condition::TagIn { position, values };
    Some(Test::new(passes, Some(position)))
}

/// Translates `column op value`.
fn comparison(column: &Expr, op: Operator, value: &Expr, table: &TableSchema) -> Option<Test> {
    if matches!(op, Operator::Eq | Operator::NotEq) {
        return Some(Test {
            is_negated: op == Operator::NotEq,
            ..equals_any(column, std::slice::from_ref(value), table)?
        });
    }

    let value = as_literal(value)?;
    if is_time(column) {
        let time = timestamp_ns(value)?;
        let passes = match op {
            Operator::Lt => times(i128::MIN, time - 1),
            Operator::LtEq => times(i128::MIN, time),
            Operator::Gt => times(time + 1, i128::MAX),
            Operator::GtEq => times(time, i128::MAX),
            _ => return None,
        };
        return Some(Test::new(passes, None));
    }

    let position = tag_position(column, table)?;
    let text = as_string(value)?;
    let (start, end) = match op {
        Operator::Lt => (Unbounded, Excluded(text)),
        Operator::LtEq => (Unbounded, Included(text)),
        Operator::Gt => (Excluded(text), Unbounded),
        Operator::GtEq => (Included(text), Unbounded),
        Operator::RegexMatch | Operator::RegexNotMatch => {
            return Some(Test {
                is_negated: op == Operator::RegexNotMatch,
                ..pattern_test(position, &text)?
            });
        }
        _ => return None,
    };

    let passes = Condition::TagRange {
        position,
        start,
        end,
    };
    Some(Test::new(passes, Some(position)))
}

fn pattern_test(position: u16, regex: &str) -> Option<Test> {
    let pattern = TagPattern::new(regex).ok()?;
    let passes = Condition::TagMatches { position, pattern };
    Some(Test::new(passes, Some(position)))
}

/// Returns the regular expression for the pattern of a case-sensitive `LIKE`.
fn like_regex(like: &Like) -> Option<String> {
    if like.case_insensitive || like.escape_char.is_some_and(|escape| escape != '\\') {
        return None;
    }
    let pattern = as_string(as_literal(&like.pattern)?)?;
    let mut expression = "(?s)^".to_owned();
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        expression += &match character {
            '%' => ".*".to_owned(),
            '_' => ".".to_owned(),
            '\\' => regex::escape(&characters.next()?.to_string()),
            literal => regex::escape(&literal.to_string()),
        };
    }
    Some(expression + "$")
}
