//! Habits from InfluxQL and Flux in a statement that has failed, and how SQL says the same.
//!
//! Whoever writes line protocol is likely to have them. Nothing is translated: a statement is SQL or is refused.

use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};

/// InfluxQL's units of time, and SQL's.
const UNITS: [(&str, &str); 6] = [("ms", "millisecond"), ("s", "second"), ("m", "minute"), ("h", "hour"), ("d", "day"), ("w", "week")];

/// What to add to the `message` of a statement with these `tokens`, if one of the habits explains it.
pub(super) fn hint(message: &str, tokens: &[TokenWithSpan]) -> Option<String> {
    let tokens: Vec<&Token> = tokens.iter().map(|token| &token.token).collect();
    let is_unread = message.starts_with("sql parser error");
    whole_statement(&tokens).map(str::to_owned).or_else(|| {
        (0..tokens.len()).find_map(|at| match tokens[at..] {
            [before, time, Token::LParen, ..] if is_unread && is(time, "time") && (is(before, "by") || *before == Token::Comma) => {
                Some("SQL has time_bucket(INTERVAL '1 minute', time) for time(1m)".to_owned())
            }
            [Token::Plus | Token::Minus, Token::Number(count, _), unit, ..] if is_unread && count.len() < 20 => {
                let (short, unit) = UNITS.iter().find(|(short, _)| is(unit, short))?;
                Some(format!("SQL has INTERVAL '{count} {unit}' for {count}{short}"))
            }
            [Token::Tilde | Token::ExclamationMarkTilde, Token::Div, ..] if is_unread => {
                Some("SQL has tag ~ 'pattern' for tag =~ /pattern/".to_owned())
            }
            [Token::Eq | Token::Neq, Token::Word(word), ..]
                if word.quote_style == Some('"') && message.starts_with(&format!("column '{}' not found", word.value)) =>
            {
                Some("a text stands in single quotes, a name in double ones".to_owned())
            }
            _ => None,
        })
    })
}

fn whole_statement(tokens: &[&Token]) -> Option<&'static str> {
    match tokens {
        [from, Token::LParen, _, Token::Colon, ..] if is(from, "from") => Some("this is Flux, and alluvium speaks SQL"),
        [show, what, ..] if is(show, "show") && is(what, "measurements") => Some("SQL has SHOW TABLES for it"),
        [show, _, what, ..] if is(show, "show") && is(what, "keys") => Some("SQL has SHOW COLUMNS FROM t for it"),
        [show, _, what, ..] if is(show, "show") && is(what, "values") => Some("SQL has SELECT DISTINCT tag FROM t for it"),
        _ => None,
    }
}

fn is(token: &Token, word: &str) -> bool {
    matches!(token, Token::Word(written) if written.quote_style.is_none() && written.value.eq_ignore_ascii_case(word))
}
