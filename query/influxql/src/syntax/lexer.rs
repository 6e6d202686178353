//! InfluxQL lexer. It also substitutes bound parameters, which therefore are always literals.

use std::collections::BTreeMap;

use model::time::SECOND;

use super::matcher::Pattern;
use super::value::Value;

/// Maximum number of tokens per request.
const MAX_TOKENS: usize = 50_000;
/// Maximum number of regular expressions per request. Each one takes memory and time to compile.
const MAX_PATTERNS: usize = 20;
/// Maximum total size of the strings that parameters insert, counting every use.
const MAX_BOUND_BYTES: usize = 1 << 20;

/// Operators and punctuation. Each precedes its prefixes.
const SYMBOLS: [&str; 24] = [
    "::", "=~", "!~", "!=", "<>", "<=", ">=", "=", "<", ">", "+", "-", "*", "/", "%", "(", ")",
    ",", ".", ";", ":", "&", "|", "^",
];

#[derive(Debug)]
pub(super) enum Token {
    /// A keyword or an unquoted identifier.
    Word(String),
    /// A quoted identifier: `"name"`.
    Quoted(String),
    /// A string, a number or the value of a parameter.
    Literal(Value),
    /// A duration in nanoseconds.
    Duration(i64),
    /// `/pattern/`
    Regex(Pattern),
    Symbol(&'static str),
    /// A character that no supported statement contains.
    Unknown,
}

/// A token with its text and its byte offset in the query.
#[derive(Debug)]
pub(super) struct Lexeme<'a> {
    pub token: Token,
    pub text: &'a str,
    pub offset: usize,
}

/// Splits `query` into tokens, without white space and comments.
pub(super) fn tokenize<'a>(
    query: &'a str,
    parameters: &BTreeMap<String, Value>,
) -> Result<Vec<Lexeme<'a>>, String> {
    let mut lexemes: Vec<Lexeme<'a>> = Vec::new();
    let mut patterns = 0;
    let mut bound_bytes = 0;
    let mut rest = skip_blanks(query);

    while let Some(first) = rest.chars().next() {
        let expects_operand = lexemes.last().is_none_or(|l| precedes_operand(&l.token));
        let (token, length) = match first {
            '"' => quoted(rest, first).map(|(name, length)| (Token::Quoted(name), length))?,
            '\'' => {
                let (text, length) = quoted(rest, first)?;
                (Token::Literal(Value::string(&text)), length)
            }
            '/' if rest.starts_with("/*") => return Err("missing closing */".to_owned()),
            '/' if expects_operand => {
                patterns += 1;
                check_limit(patterns, MAX_PATTERNS, "regular expressions", "max_regexes")?;
                let (text, length) = quoted(rest, first)?;
                (Token::Regex(Pattern::new(&text)), length)
            }
            '$' => {
                let name = prefix(&rest[1..], is_word_char);
                let value = parameters
                    .get(name)
                    .ok_or_else(|| format!("missing parameter: {name:.40}"))?;
                bound_bytes += value.as_str().map_or(0, str::len);
                let unit = "bytes of parameters";
                check_limit(bound_bytes, MAX_BOUND_BYTES, unit, "max_parameter_bytes")?;
                (Token::Literal(value.clone()), 1 + name.len())
            }
            _ if starts_with_number(rest) => {
                let text = prefix(rest, |c| is_word_char(c) || c == '.');
                (number(text)?, text.len())
            }
            _ if is_word_char(first) => {
                let word = prefix(rest, is_word_char);
                (Token::Word(word.to_owned()), word.len())
            }
            _ => match SYMBOLS.into_iter().find(|symbol| rest.starts_with(*symbol)) {
                Some("<>") => (Token::Symbol("!="), 2),
                Some(symbol) => (Token::Symbol(symbol), symbol.len()),
                None => (Token::Unknown, first.len_utf8()),
            },
        };

        lexemes.push(Lexeme {
            token,
            text: &rest[..length],
            offset: query.len() - rest.len(),
        });
        check_limit(lexemes.len(), MAX_TOKENS, "tokens", "max_tokens")?;
        rest = skip_blanks(&rest[length..]);
    }

    Ok(lexemes)
}

/// Fails if `count` exceeds the fixed limit called `name`.
pub(super) fn check_limit(
    count: usize,
    limit: usize,
    unit: &str,
    name: &str,
) -> Result<(), String> {
    if count > limit {
        Err(format!(
            "the query has more than {limit} {unit} (limit {name}, fixed): split or simplify it"
        ))
    } else {
        Ok(())
    }
}

/// Returns whether a slash after `token` starts a regular expression rather than a division.
fn precedes_operand(token: &Token) -> bool {
    match token {
        Token::Symbol(symbol) => *symbol != ")",
        Token::Word(word) => ["select", "from", "by"]
            .iter()
            .any(|keyword| word.eq_ignore_ascii_case(keyword)),
        _ => false,
    }
}

fn skip_blanks(mut text: &str) -> &str {
    loop {
        text = text.trim_start();
        if text.starts_with("--") {
            text = text.split_once('\n').map_or("", |(_, rest)| rest);
        } else if let Some((_, rest)) = text.strip_prefix("/*").and_then(|s| s.split_once("*/")) {
            text = rest;
        } else {
            return text;
        }
    }
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn starts_with_number(text: &str) -> bool {
    let digits = text.strip_prefix('.').unwrap_or(text);
    digits.starts_with(|c: char| c.is_ascii_digit())
}

/// Returns the longest prefix of `text` whose characters satisfy `accepts`.
fn prefix(text: &str, accepts: impl Fn(char) -> bool) -> &str {
    &text[..text.find(|c: char| !accepts(c)).unwrap_or(text.len())]
}

/// Reads the text between the `quote` at the start of `source` and the next unescaped one. Returns
/// it with the number of bytes consumed.
pub(super) fn quoted(source: &str, quote: char) -> Result<(String, usize), String> {
    let mut text = String::new();
    let mut chars = source.char_indices().skip(1);
    while let Some((offset, c)) = chars.next() {
        match c {
            _ if c == quote => return Ok((text, offset + 1)),
            '\\' => match chars.next() {
                // Leave other escapes to the regex engine.
                Some((_, escaped)) if quote == '/' && escaped != '/' => {
                    text.extend(['\\', escaped]);
                }
                Some((_, 'n')) => text.push('\n'),
                Some((_, escaped)) => text.push(escaped),
                None => {}
            },
            _ => text.push(c),
        }
    }
    Err(format!("missing closing {quote}"))
}

/// Fails if `token` is quoted and has a backslash that starts none of InfluxDB's escapes.
pub(super) fn check_escapes(token: &str) -> Result<(), String> {
    if !token.starts_with(['"', '\'']) {
        return Ok(());
    }
    let mut chars = token.chars();
    while chars.any(|c| c == '\\') {
        if !matches!(chars.next(), Some('n' | '\\' | '"' | '\'')) {
            return Err(format!(
                r"invalid escape in {token:.40}: write a backslash as \\"
            ));
        }
    }
    Ok(())
}

fn number(text: &str) -> Result<Token, String> {
    let float = || text.parse::<f64>().ok().filter(|value| value.is_finite());
    let literal = text
        .parse()
        .map(Value::Integer)
        .or_else(|_| text.parse().map(Value::Unsigned))
        .ok()
        .or_else(|| float().map(Value::Float));
    literal
        .map(Token::Literal)
        .or_else(|| duration_ns(text).map(Token::Duration))
        .ok_or_else(|| {
            format!(
                "invalid number or duration {text:.40}: the units are ns, u, ms, s, m, h, d, w \
                 and y, and a duration is at most 292 years"
            )
        })
}

/// Parses a duration such as `90d` or `1h30m`. A year, which Grafana sends, has 365 days.
fn duration_ns(mut text: &str) -> Option<i64> {
    let mut total: i64 = 0;
    while !text.is_empty() {
        let count = prefix(text, |c| c.is_ascii_digit());
        let unit = prefix(&text[count.len()..], char::is_alphabetic);
        let ns = match unit {
            "ns" => 1,
            "u" | "µ" | "us" => 1_000,
            "ms" => 1_000_000,
            "s" => SECOND,
            "m" => 60 * SECOND,
            "h" => 3_600 * SECOND,
            "d" => 86_400 * SECOND,
            "w" => 7 * 86_400 * SECOND,
            "y" => 365 * 86_400 * SECOND,
            _ => return None,
        };
        total = total.checked_add(count.parse::<i64>().ok()?.checked_mul(ns)?)?;
        text = &text[count.len() + unit.len()..];
    }
    Some(total)
}
