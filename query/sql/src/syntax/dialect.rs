//! The SQL dialect: sqlparser's `GenericDialect` with a few fixes.
//!
//! - Operators have PostgreSQL's precedence: `-2 ^ 2` is 4, and `a | b & c` is read from the left.
//! - sqlparser parses `a IS DISTINCT FROM b AND c` with `b AND c` as the right operand. Here the
//!   operand is `b`.
//! - Clauses that DataFusion would silently ignore are not parsed: `PREWHERE`,
//!   `GROUP BY x WITH ROLLUP`, `SETTINGS` and `FORMAT`. `workarounds::unsupported_syntax` rejects
//!   the rest.
//! - `/*! … */` is a comment. sqlparser would read its content as SQL, like MySQL.
//! - If a construct such as `CAST` fails to parse, sqlparser backtracks and parses it again as a
//!   function call. Each nesting level doubles the time, and nothing can interrupt it, so the
//!   number of attempts is limited.

use std::any::TypeId;
use std::cell::Cell;

use datafusion::sql::sqlparser::ast::{Expr, UnaryOperator};
use datafusion::sql::sqlparser::dialect::{Dialect, GenericDialect, PostgreSqlDialect, Precedence};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::parser::{Parser, ParserError};
use datafusion::sql::sqlparser::tokenizer::Token;

/// Maximum number of attempts to parse an expression: about 100 ms of work.
const MAX_PARSE_ATTEMPTS: usize = 100_000;
/// Additional attempts allowed per consumed token, for long statements.
const PARSE_ATTEMPTS_PER_TOKEN: usize = 16;

/// The dialect for parsing one statement.
#[derive(Debug, Default)]
pub struct AlluviumDialect {
    /// Number of attempts to parse an expression so far.
    parse_attempts: Cell<usize>,
}

macro_rules! as_generic {
    ($($name:ident),* $(,)?) => {
        $(
            fn $name(&self) -> bool {
                GenericDialect.$name()
            }
        )*
    };
}

impl Dialect for AlluviumDialect {
    fn dialect(&self) -> TypeId {
        GenericDialect.dialect()
    }

    fn is_delimited_identifier_start(&self, c: char) -> bool {
        GenericDialect.is_delimited_identifier_start(c)
    }

    fn is_identifier_start(&self, c: char) -> bool {
        GenericDialect.is_identifier_start(c)
    }

    fn is_identifier_part(&self, c: char) -> bool {
        GenericDialect.is_identifier_part(c)
    }

    fn parse_prefix(&self, parser: &mut Parser<'_>) -> Option<Result<Expr, ParserError>> {
        self.parse_attempts.set(self.parse_attempts.get() + 1);
        let is_within_budget = self.parse_attempts.get()
            <= MAX_PARSE_ATTEMPTS + PARSE_ATTEMPTS_PER_TOKEN * parser.index();
        if !is_within_budget {
            return Some(Err(ParserError::RecursionLimitExceeded));
        }

        // A sign binds more tightly than `^`.
        let op = match parser.peek_token_ref().token {
            Token::Minus => UnaryOperator::Minus,
            Token::Plus => UnaryOperator::Plus,
            _ => return None,
        };
        parser.advance_token();
        let operand = parser.parse_subexpr(self.prec_value(Precedence::Caret));
        Some(operand.map(|operand| Expr::UnaryOp {
            op,
            expr: Box::new(operand),
        }))
    }

    fn prec_value(&self, precedence: Precedence) -> u8 {
        PostgreSqlDialect {}.prec_value(precedence)
    }

    fn get_next_precedence(&self, parser: &Parser<'_>) -> Option<Result<u8, ParserError>> {
        let is_other_operator = matches!(
            parser.peek_token_ref().token,
            Token::StringConcat
                | Token::ShiftLeft
                | Token::ShiftRight
                | Token::Tilde
                | Token::TildeAsterisk
                | Token::ExclamationMarkTilde
                | Token::ExclamationMarkTildeAsterisk
                | Token::DoubleTilde
                | Token::DoubleTildeAsterisk
                | Token::ExclamationMarkDoubleTilde
                | Token::ExclamationMarkDoubleTildeAsterisk
        );
        is_other_operator.then(|| Ok(self.prec_value(Precedence::PgOther)))
    }

    fn parse_infix(
        &self,
        parser: &mut Parser<'_>,
        left: &Expr,
        _precedence: u8,
    ) -> Option<Result<Expr, ParserError>> {
        let negated = if parser.parse_keywords(&[Keyword::IS, Keyword::DISTINCT, Keyword::FROM]) {
            false
        } else if parser.parse_keywords(&[
            Keyword::IS,
            Keyword::NOT,
            Keyword::DISTINCT,
            Keyword::FROM,
        ]) {
            true
        } else {
            return None;
        };

        let right = parser.parse_subexpr(self.prec_value(Precedence::Is));
        Some(right.map(|right| {
            let left = Box::new(left.clone());
            let right = Box::new(right);
            if negated {
                Expr::IsNotDistinctFrom(left, right)
            } else {
                Expr::IsDistinctFrom(left, right)
            }
        }))
    }

    as_generic! {
        supports_unicode_string_literal, supports_partition_by_after_order_by, supports_array_join_syntax,
        supports_group_by_expr, supports_left_associative_joins_without_parens,
        supports_connect_by, supports_match_recognize, supports_start_transaction_modifier,
        supports_window_function_null_treatment_arg, supports_dictionary_syntax, supports_window_clause_named_window_reference,
        supports_parenthesized_set_variables, supports_select_wildcard_except, support_map_literal_syntax, allow_extract_custom,
        allow_extract_single_quotes, supports_extract_comma_syntax, supports_create_view_comment_syntax,
        supports_parens_around_table_factor, supports_values_as_table_factor, supports_create_index_with_clause,
        supports_explain_with_utility_options, supports_limit_comma, supports_update_order_by, supports_from_first_select,
        supports_projection_trailing_commas, supports_asc_desc_in_column_definition, supports_try_convert,
        supports_bitwise_shift_operators, supports_comment_on, supports_load_extension,
        supports_named_fn_args_with_assignment_operator, supports_struct_literal, supports_empty_projections,
        supports_nested_comments, supports_user_host_grantee, supports_string_escape_constant,
        supports_array_typedef_with_brackets, supports_match_against, supports_set_names,
        supports_comma_separated_set_assignments, supports_filter_during_aggregation, supports_select_wildcard_exclude,
        supports_data_type_signed_suffix, supports_interval_options, supports_quote_delimited_string,
        supports_select_wildcard_replace, supports_select_wildcard_ilike, supports_select_wildcard_rename,
        supports_optimize_table, supports_install, supports_detach, supports_with_fill, supports_limit_by,
        supports_interpolate, supports_comment_optimizer_hint,
        supports_constraint_keyword_without_name, supports_key_column_option, supports_comma_separated_trim,
        supports_select_item_multi_column_alias, supports_xml_expressions,
    }
}

#[cfg(test)]
mod tests {
    use datafusion::sql::sqlparser::ast::BinaryOperator;

    use super::*;

    #[test]
    fn distinct_from_binds_like_a_comparison() {
        let parse = |sql: &str| {
            Parser::new(&AlluviumDialect::default())
                .try_with_sql(sql)
                .unwrap()
                .parse_expr()
                .unwrap()
        };

        let Expr::BinaryOp {
            left,
            op: BinaryOperator::And,
            ..
        } = parse("a IS DISTINCT FROM b + 1 AND c")
        else {
            panic!()
        };
        assert!(matches!(*left, Expr::IsDistinctFrom(..)), "{left:?}");

        let Expr::BinaryOp {
            left,
            op: BinaryOperator::Or,
            ..
        } = parse("x AND a IS NOT DISTINCT FROM b OR c")
        else {
            panic!()
        };
        let Expr::BinaryOp {
            right,
            op: BinaryOperator::And,
            ..
        } = *left
        else {
            panic!()
        };
        assert!(matches!(*right, Expr::IsNotDistinctFrom(..)), "{right:?}");

        assert!(matches!(parse("a IS NOT NULL"), Expr::IsNotNull(_)));
    }

    #[test]
    fn deeply_nested_syntax_error_fails_quickly() {
        let dialect = AlluviumDialect::default();
        let sql = format!("{}1 1{}", "CAST(".repeat(40), " AS INT)".repeat(40));
        let e = Parser::new(&dialect)
            .try_with_sql(&sql)
            .unwrap()
            .parse_expr()
            .unwrap_err();
        assert!(e.to_string().contains("Expected: AS, found: 1"), "{e}");
        assert!(
            dialect.parse_attempts.get() < 2 * MAX_PARSE_ATTEMPTS,
            "{} parse attempts",
            dialect.parse_attempts.get()
        );
    }
}
