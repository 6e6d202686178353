//! Rejects conditions that are valid in a query, but probably match more rows than was meant.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable, LogicalPlan, Operator};
use model::text::quote_identifier;
use sql::walk::{WalkPlan, WalkTree};

use crate::Result;
use crate::error::Error;

/// The name of DataFusion's analyzer rule that inserts implicit casts.
const COERCION_RULE: &str = "type_coercion";

/// Checks `rows`, the unoptimized plan of the rows that a statement selects. `outcome` is what it
/// does to them, such as `deleted`.
pub(super) fn check(rows: &LogicalPlan, session: &SessionState, outcome: &str) -> Result<()> {
    if let Some(name) = name_in_single_quotes(rows)? {
        return Err(Error::sql(format!(
            "'{name}' is a string, not the column, so nothing was {outcome}: put names in double \
             quotes, as in {}",
            quote_identifier(&name)
        )));
    }
    if let Some(text) = text_used_as_number(rows, session)? {
        return Err(Error::sql(format!(
            "{text:.100} is text, and as numbers '007' and '7' are equal, so nothing was {outcome}: \
             put the value in single quotes, or compare numbers with CAST"
        )));
    }
    Ok(())
}

/// Returns a string that names a column, from a test that has the same result for all rows, such as
/// `'room' <> 'hall'`.
fn name_in_single_quotes(rows: &LogicalPlan) -> Result<Option<String>> {
    let mut found = None;
    let mut visit_constant = |part: &Expr| {
        if let Some(text) = part.as_literal().and_then(|value| value.try_as_str()?)
            && rows
                .schema()
                .fields()
                .iter()
                .any(|field| field.name().eq_ignore_ascii_case(text))
        {
            found = Some(text.to_owned());
        }
        Ok(TreeNodeRecursion::Continue)
    };

    rows.apply_expressions_dyn(|condition| {
        condition.apply_dyn(|part| match part {
            Expr::Not(_)
            | Expr::BinaryExpr(BinaryExpr {
                op: Operator::And | Operator::Or,
                ..
            }) => Ok(TreeNodeRecursion::Continue),
            test => {
                if !test.any_column_refs() {
                    test.apply_dyn(&mut visit_constant)?;
                }
                Ok(TreeNodeRecursion::Jump)
            }
        })
    })?;
    Ok(found)
}

/// Returns an expression of stored text that is implicitly cast to a number, as in
/// `device_id = 007`.
///
/// Many constructs coerce their operands, so this looks at the casts that type coercion adds.
fn text_used_as_number(rows: &LogicalPlan, session: &SessionState) -> Result<Option<String>> {
    let mut before = rows.clone();
    let mut after = None;
    let config = session.config_options();
    let analyzer = session.analyzer();
    let analysis = analyzer.execute_and_check(rows.clone(), config, |plan, rule| {
        if after.is_none() && rule.name() == COERCION_RULE {
            after = Some(plan.clone());
        } else if after.is_none() {
            before = plan.clone();
        }
    });
    // A later rule may need the values of subqueries. Planning reports any real error again.
    let after = match after {
        Some(coerced) => coerced,
        None => analysis?,
    };

    let explicit = texts_cast_to_numbers(&before)?;
    let mut all = texts_cast_to_numbers(&after)?;
    if all.len() <= explicit.len() {
        return Ok(None);
    }
    let implicit = all.iter().position(|text| !explicit.contains(text));
    Ok(Some(all.swap_remove(implicit.unwrap_or(0))))
}

/// Returns the operands, other than constants, of all casts from text to a number.
fn texts_cast_to_numbers(plan: &LogicalPlan) -> Result<Vec<String>> {
    let mut operands = Vec::new();
    plan.apply_with_subqueries_dyn(|node| {
        let schema = merge_schema(&node.inputs());
        node.apply_expressions_dyn(|expr| {
            expr.apply_dyn(|part| {
                if let Expr::Cast(cast) = part
                    && (cast.expr.any_column_refs() || cast.expr.contains_outer())
                    && let Ok(from) = cast.expr.get_type(&schema)
                    && parses_numbers(&from, cast.field.data_type())
                {
                    operands.push(cast.expr.to_string());
                }
                Ok(TreeNodeRecursion::Continue)
            })
        })
    })?;
    Ok(operands)
}

/// Returns whether a cast between these types turns text into a number.
fn parses_numbers(from: &DataType, to: &DataType) -> bool {
    match (from, to) {
        (DataType::Struct(from), DataType::Struct(to)) => {
            let mut pairs = from.iter().zip(to.iter());
            pairs.any(|(from, to)| parses_numbers(from.data_type(), to.data_type()))
        }
        (DataType::List(from), DataType::List(to)) => {
            parses_numbers(from.data_type(), to.data_type())
        }
        _ => from.is_string() && to.is_numeric(),
    }
}
