//! Hints for InfluxQL and Flux syntax in a failed statement.
//!
//! Users of line protocol are likely to write these. InfluxQL has its own endpoints, so a SQL
//! endpoint rejects it, and the hint shows the SQL equivalent.

use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};

use super::SqlErrorCause;

/// InfluxQL duration units and their SQL names.
const UNITS: [(&str, &str); 6] = [
    ("ms", "millisecond"),
    ("s", "second"),
    ("m", "minute"),
    ("h", "hour"),
    ("d", "day"),
    ("w", "week"),
];

/// Returns a hint to append to the error message if `tokens` contain InfluxQL or Flux syntax that
/// explains `cause`.
pub(super) fn hint(cause: &SqlErrorCause, tokens: &[TokenWithSpan]) -> Option<String> {
    let tokens: Vec<&Token> = tokens.iter().map(|token| &token.token).collect();
    let is_parse_error = matches!(cause, SqlErrorCause::Syntax | SqlErrorCause::UnexpectedEnd);
    statement_hint(&tokens).map(str::to_owned).or_else(|| {
        (0..tokens.len()).find_map(|index| match tokens[index..] {
            [previous, time, Token::LParen, ..]
                if is_parse_error
                    && is_word(time, "time")
                    && (is_word(previous, "by") || *previous == Token::Comma) =>
            {
                Some(
                    "in SQL, use time_bucket(INTERVAL '1 minute', time) instead of time(1m)"
                        .to_owned(),
                )
            }
            [
                Token::Plus | Token::Minus,
                Token::Number(count, _),
                unit,
                ..,
            ] if is_parse_error && count.len() < 20 => {
                let (short, unit) = UNITS.iter().find(|(short, _)| is_word(unit, short))?;
                Some(format!(
                    "in SQL, use INTERVAL '{count} {unit}' instead of {count}{short}"
                ))
            }
            [Token::Tilde | Token::ExclamationMarkTilde, Token::Div, ..] if is_parse_error => {
                Some("in SQL, use tag ~ 'pattern' instead of tag =~ /pattern/".to_owned())
            }
            [Token::Eq | Token::Neq, Token::Word(word), ..]
                if word.quote_style == Some('"')
                    && *cause == SqlErrorCause::ColumnNotFound(word.value.clone()) =>
            {
                Some("use single quotes for strings and double quotes for identifiers".to_owned())
            }
            _ => None,
        })
    })
}

fn statement_hint(tokens: &[&Token]) -> Option<&'static str> {
    match tokens {
        [from, Token::LParen, _, Token::Colon, ..] if is_word(from, "from") => {
            Some("this looks like Flux, but alluvium expects SQL")
        }
        [show, object, ..] if is_word(show, "show") && is_word(object, "measurements") => {
            Some("in SQL, use SHOW TABLES")
        }
        [show, _, object, ..] if is_word(show, "show") && is_word(object, "keys") => {
            Some("in SQL, use SHOW COLUMNS FROM t")
        }
        [show, _, object, ..] if is_word(show, "show") && is_word(object, "values") => {
            Some("in SQL, use SELECT DISTINCT tag FROM t")
        }
        _ => None,
    }
}

fn is_word(token: &Token, word: &str) -> bool {
    matches!(token, Token::Word(actual) if actual.quote_style.is_none() && actual.value.eq_ignore_ascii_case(word))
}
