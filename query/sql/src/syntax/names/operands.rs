//! Finds the keywords that are names. Operands and operators alternate, so a word is a name if it
//! stands in the place of an operand, and the next token can follow one.

use std::collections::BTreeSet;

use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use model::text::quote_identifier;

use super::keywords::{Reservation, can_follow_operand, introduces_operand, keyword_of};
use super::known::{KnownColumns, longest_spelling};
use crate::Result;
use crate::error::Error;

/// The reading of a token in the place of an operand.
enum Reading {
    /// A keyword that is a name.
    Name,
    /// The name of a column, and also a valid keyword.
    Ambiguous,
    /// The operand is still to come.
    Prefix,
    /// The parser needs no help.
    Operand,
}

/// The indexes of the reserved keywords that stand in the place of an operand.
#[derive(Default)]
pub(super) struct OperandKeywords {
    /// Those that are names.
    pub(super) names: BTreeSet<usize>,
    /// Those that are left to the parser.
    pub(super) others: Vec<usize>,
}

/// Classifies the keywords among the operands. `tokens` must contain no whitespace.
pub(super) fn find_operand_keywords(
    tokens: &[&TokenWithSpan],
    columns: &KnownColumns<'_>,
) -> Result<OperandKeywords> {
    use Keyword::{AS, BY, DISTINCT, FROM, ON, SELECT};
    // The options of `EXPLAIN` are no operands.
    let start = tokens
        .iter()
        .position(|token| matches!(keyword_of(token), SELECT | FROM));

    let mut keywords = OperandKeywords::default();
    let mut expects_operand = false;
    // For each open parenthesis, whether an operand follows its end, as after `DISTINCT ON (…)`.
    let mut parentheses = Vec::new();
    for index in start.unwrap_or(tokens.len())..tokens.len() {
        let token = tokens[index];
        let before = |distance: usize| index.checked_sub(distance).map(|index| tokens[index]);
        let keyword_before = |distance: usize| before(distance).map(keyword_of);
        let is_name_or_type = keyword_before(1) == Some(AS)
            || before(1).is_some_and(|t| matches!(t.token, Token::Period | Token::DoubleColon));

        expects_operand = match token.token {
            Token::LParen => {
                let is_on = keyword_before(1) == Some(ON);
                parentheses.push(is_on && keyword_before(2) == Some(DISTINCT));
                true
            }
            Token::RParen => parentheses.pop().unwrap_or(false),
            Token::Word(_) if is_name_or_type && !expects_operand => false,
            _ if !expects_operand => introduces_operand(token),
            _ => {
                reject_compound_name(&tokens[index..], columns)?;
                let reading =
                    read_operand(&tokens[index..], keyword_before(1) == Some(BY), columns);
                match reading {
                    Reading::Name => _ = keywords.names.insert(index),
                    Reading::Ambiguous => return Err(ambiguous_keyword(token)),
                    _ if Reservation::of(keyword_of(token)).is_some() => {
                        keywords.others.push(index)
                    }
                    _ => {}
                }
                matches!(reading, Reading::Prefix)
            }
        };
    }
    Ok(keywords)
}

/// Reads the first of `tokens`, which is in the place of an operand.
fn read_operand(
    tokens: &[&TokenWithSpan],
    follows_by: bool,
    columns: &KnownColumns<'_>,
) -> Reading {
    let token = tokens[0];
    let rest = &tokens[1..];
    let keyword = keyword_of(token);
    let reservation = match Reservation::of(keyword) {
        Some(_) if keyword == Keyword::ALL && follows_by => Reservation::Value,
        Some(reservation) => reservation,
        None if is_sign_or_opening(token) => return Reading::Prefix,
        None => return Reading::Operand,
    };

    let is_column = columns.contains_word(token);
    let next = rest.first().map(|next| &next.token);
    let has_sign = matches!(next, Some(Token::Plus | Token::Minus));
    match reservation {
        Reservation::Value if is_column && next != Some(&Token::LParen) => Reading::Ambiguous,
        Reservation::Value => Reading::Operand,
        Reservation::Prefix if is_column && has_sign => Reading::Ambiguous,
        Reservation::Prefix if is_column && !starts_operand(rest, columns) => Reading::Name,
        Reservation::Prefix => Reading::Prefix,
        Reservation::Construct if has_sign && !is_column && is_signed_interval(tokens) => {
            Reading::Operand
        }
        Reservation::Construct if can_follow_operand(rest) => Reading::Name,
        Reservation::Construct => Reading::Operand,
    }
}

/// Returns whether `tokens`, of which the second is a sign, start like `INTERVAL -1 DAY` or
/// `INTERVAL -'1 day'`.
fn is_signed_interval(tokens: &[&TokenWithSpan]) -> bool {
    let [keyword, _, value, rest @ ..] = tokens else {
        return false;
    };
    let is_string = matches!(value.token, Token::SingleQuotedString(_));
    keyword_of(keyword) == Keyword::INTERVAL && (is_string || !can_follow_operand(rest))
}

fn is_sign_or_opening(token: &TokenWithSpan) -> bool {
    matches!(token.token, Token::Plus | Token::Minus | Token::LBracket)
}

/// Returns whether `tokens` are the operand of a prefix such as `DISTINCT` before them.
fn starts_operand(tokens: &[&TokenWithSpan], columns: &KnownColumns<'_>) -> bool {
    let [first, rest @ ..] = tokens else {
        return false;
    };
    !can_follow_operand(tokens)
        || first.token == Token::Mul
        || keyword_of(first) == Keyword::WHEN
        || (columns.contains_word(first) && can_follow_operand(rest))
}

fn ambiguous_keyword(token: &TokenWithSpan) -> Error {
    let name = &token.token;
    let message = format!(
        "{name} is both a keyword and a column: write \"{name}\" in double quotes for the column, \
         or change the letter case for the keyword"
    );
    Error::sql_at(message, token.span.start)
}

/// Rejects an operand that spells a column such as `temp-1` or `temp max`, which the parser would
/// read as a difference or an alias.
fn reject_compound_name(tokens: &[&TokenWithSpan], columns: &KnownColumns<'_>) -> Result<()> {
    // A table may have a column that is named after a valid `max(v)` or `t.v`.
    let is_call_or_path = tokens
        .get(1)
        .is_some_and(|next| matches!(next.token, Token::LParen | Token::Period));
    if !columns.has_compound_names || is_call_or_path {
        return Ok(());
    }

    match longest_spelling(tokens, &|text| columns.contains(text)) {
        Some(name) => Err(Error::sql_at(
            format!(
                "column name {name} is not a single word: write {} in double quotes",
                quote_identifier(&name)
            ),
            tokens[0].span.start,
        )),
        None => Ok(()),
    }
}
