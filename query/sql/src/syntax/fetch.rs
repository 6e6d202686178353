//! Translates the standard's `FETCH FIRST n ROWS ONLY`, which DataFusion rejects, into `LIMIT n`.
//!
//! It works on tokens, because sqlparser accepts only a literal as `n`.

use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};

use crate::Result;
use crate::error::Error;

/// Maximum number of tokens in a row count.
const MAX_COUNT_TOKENS: usize = 32;

/// Replaces each `FETCH` clause. The other tokens, none of which is whitespace, keep their positions.
///
/// # Errors
///
/// Fails for `WITH TIES`.
pub fn translate_fetch_clauses(tokens: &mut Vec<TokenWithSpan>) -> Result<()> {
    if !tokens.iter().any(|token| is_word(token, &["fetch"])) {
        return Ok(());
    }

    let mut output = Vec::with_capacity(tokens.len());
    let mut rest = &tokens[..];
    while let [token, after @ ..] = rest {
        let Some((count, ending)) = split_clause(rest) else {
            output.push(token.clone());
            rest = after;
            continue;
        };
        if !is_word(&ending[0], &["only"]) {
            return Err(Error::sql_at(
                "WITH TIES is not supported; filter on rank() OVER (ORDER BY …) instead",
                ending[0].span.start,
            ));
        }

        let at_clause = |new: Token| TokenWithSpan::new(new, token.span);
        output.push(at_clause(Token::make_keyword("LIMIT")));
        output.extend_from_slice(count);
        if count.is_empty() {
            output.push(at_clause(Token::Number("1".to_owned(), false)));
        }
        rest = &ending[1..];
    }

    *tokens = output;
    Ok(())
}

/// If `tokens` start with the clause, returns its count and the tokens from `ONLY` or `WITH` on.
fn split_clause(tokens: &[TokenWithSpan]) -> Option<(&[TokenWithSpan], &[TokenWithSpan])> {
    let [fetch, first, rest @ ..] = tokens else {
        return None;
    };
    if !is_word(fetch, &["fetch"]) || !is_word(first, &["first", "next"]) {
        return None;
    }
    let end = rest.windows(2).take(MAX_COUNT_TOKENS).position(|pair| {
        is_word(&pair[0], &["row", "rows"]) && is_word(&pair[1], &["only", "with"])
    })?;
    Some((&rest[..end], &rest[end + 1..]))
}

fn is_word(token: &TokenWithSpan, names: &[&str]) -> bool {
    matches!(&token.token, Token::Word(word)
        if names.iter().any(|name| word.value.eq_ignore_ascii_case(name)))
}
