//! The keywords that sqlparser does not always accept as a name. A test tries all of its keywords.

use datafusion::sql::sqlparser::keywords::{
    Keyword, RESERVED_FOR_COLUMN_ALIAS, RESERVED_FOR_IDENTIFIER,
};
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};

/// The meaning that a keyword has in the place of an operand.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reservation {
    /// It is a value, such as `NULL`.
    Value,
    /// An operand follows it, as in `NOT x`.
    Prefix,
    /// It starts a clause or a construct, such as `ORDER BY` or `EXISTS (…)`.
    Construct,
}

impl Reservation {
    /// Returns `None` for a word that is always accepted as a name.
    pub(super) fn of(keyword: Keyword) -> Option<Reservation> {
        use Keyword::*;
        match keyword {
            NULL | TRUE | FALSE | CURRENT_DATE | CURRENT_TIME | CURRENT_TIMESTAMP
            | CURRENT_CATALOG | CURRENT_USER | SESSION_USER => Some(Reservation::Value),
            SELECT | DISTINCT | ALL | FROM | WHERE | WITH | NOT | CASE | WHEN | STRUCT => {
                Some(Reservation::Prefix)
            }
            ANY | SOME | CUBE | ROLLUP | ON | TABLE | UNNEST => Some(Reservation::Construct),
            _ => {
                let is_reserved = RESERVED_FOR_COLUMN_ALIAS.contains(&keyword)
                    || RESERVED_FOR_IDENTIFIER.contains(&keyword);
                is_reserved.then_some(Reservation::Construct)
            }
        }
    }
}

/// Returns `NoKeyword` for any token but an unquoted keyword.
pub(super) fn keyword_of(token: &TokenWithSpan) -> Keyword {
    match &token.token {
        Token::Word(word) => word.keyword,
        _ => Keyword::NoKeyword,
    }
}

/// Returns whether `token`, after a complete operand, is followed by another operand.
pub(super) fn introduces_operand(token: &TokenWithSpan) -> bool {
    use Keyword::*;
    is_operator(&token.token)
        || matches!(token.token, Token::Comma | Token::LParen | Token::LBracket)
        || matches!(
            keyword_of(token),
            SELECT
                | FROM
                | JOIN
                | ON
                | WHERE
                | BY
                | HAVING
                | QUALIFY
                | AND
                | OR
                | BETWEEN
                | LIKE
                | ILIKE
                | IN
                | WHEN
                | THEN
                | ELSE
        )
}

/// Returns whether `tokens` can follow a complete operand.
pub(super) fn can_follow_operand(tokens: &[&TokenWithSpan]) -> bool {
    use Keyword::*;
    let [next, rest @ ..] = tokens else {
        return true;
    };

    match keyword_of(next) {
        NOT => rest
            .first()
            .is_some_and(|word| matches!(keyword_of(word), IN | BETWEEN | LIKE | ILIKE)),
        AS | FROM | JOIN | WHERE | GROUP | HAVING | WINDOW | QUALIFY | ORDER | LIMIT | OFFSET
        | UNION | EXCEPT | INTERSECT | ASC | DESC | NULLS | AND | OR | IS | IN | BETWEEN | LIKE
        | ILIKE | WHEN | THEN | ELSE | END => true,
        _ => {
            use Token::{Comma, DoubleColon, Period, RBracket, RParen, SemiColon};
            is_operator(&next.token)
                || matches!(
                    next.token,
                    Comma | RParen | RBracket | SemiColon | DoubleColon | Period
                )
        }
    }
}

fn is_operator(token: &Token) -> bool {
    use Token::*;
    matches!(
        token,
        Eq | DoubleEq | Neq | Lt | LtEq | Gt | GtEq | Plus | Minus | Mul | Div | Mod | StringConcat
    )
}
