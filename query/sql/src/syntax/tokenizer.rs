//! Splits SQL text into sqlparser's tokens, without whitespace and comments.
//!
//! sqlparser copies each token by character, and stores one for each space. That would be most of
//! the cost of a long list of literals. The tokens that such lists consist of are therefore cut
//! from the text here. sqlparser reads the rest from the first other token on, and reports all
//! errors.

use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{
    Location, Span, Token, TokenWithSpan, Tokenizer, TokenizerError,
};

use super::dialect::AlluviumDialect;

/// Returns the tokens of `sql`. It checks no [limits](crate::limits::tokenize).
///
/// # Errors
///
/// Fails for an invalid token, such as an unterminated string.
pub fn tokenize(sql: &str) -> Result<Vec<TokenWithSpan>, TokenizerError> {
    let mut lexer = Lexer::new(sql);
    let mut tokens = Vec::new();
    while let Some(lexeme) = lexer.next_lexeme() {
        tokens.push(lexeme.to_token());
    }
    lexer.append_rest(tokens)
}

/// Like [`tokenize`], but may omit rows of an `INSERT` that have only literals and are neither its
/// first nor its last. The other tokens keep their locations.
///
/// # Errors
///
/// Fails like [`tokenize`].
pub fn tokenize_outline(sql: &str) -> Result<Vec<TokenWithSpan>, TokenizerError> {
    let mut lexer = Lexer::new(sql);
    let mut tokens: Vec<TokenWithSpan> = Vec::new();
    let mut statement_start = 0;
    let mut depth = 0_usize;
    while let Some(lexeme) = lexer.next_lexeme() {
        tokens.push(lexeme.to_token());
        match lexeme.kind {
            LexemeKind::LParen => depth += 1,
            LexemeKind::RParen => depth = depth.saturating_sub(1),
            LexemeKind::SemiColon => (statement_start, depth) = (tokens.len(), 0),
            LexemeKind::Comma if depth == 0 && is_between_rows(&tokens[statement_start..]) => {
                while let Some(after) = lexer.after_literal_row() {
                    lexer = after;
                }
            }
            _ => {}
        }
    }
    lexer.append_rest(tokens)
}

/// Returns whether `statement`, which ends with a comma, is an `INSERT` with a row before that.
fn is_between_rows(statement: &[TokenWithSpan]) -> bool {
    matches!(statement, [first, .., close, _]
        if matches!(&first.token, Token::Word(word) if word.keyword == Keyword::INSERT)
            && close.token == Token::RParen)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LexemeKind {
    Comma,
    LParen,
    RParen,
    SemiColon,
    DoubleColon,
    Period,
    Minus,
    Number,
    Text,
    Word,
    QuotedWord,
    Placeholder,
}

/// A token as it is written.
#[derive(Clone, Copy)]
struct Lexeme<'a> {
    kind: LexemeKind,
    text: &'a str,
    span: Span,
}

impl Lexeme<'_> {
    #[inline]
    fn to_token(self) -> TokenWithSpan {
        let token = match self.kind {
            LexemeKind::Comma => Token::Comma,
            LexemeKind::LParen => Token::LParen,
            LexemeKind::RParen => Token::RParen,
            LexemeKind::SemiColon => Token::SemiColon,
            LexemeKind::DoubleColon => Token::DoubleColon,
            LexemeKind::Period => Token::Period,
            LexemeKind::Minus => Token::Minus,
            LexemeKind::Number => Token::Number(self.text.to_owned(), false),
            LexemeKind::Text => Token::SingleQuotedString(unquote(self.text, "''")),
            LexemeKind::Word => Token::make_word(self.text, None),
            LexemeKind::QuotedWord => Token::make_word(&unquote(self.text, "\"\""), Some('"')),
            LexemeKind::Placeholder => Token::Placeholder(self.text.to_owned()),
        };
        TokenWithSpan::new(token, self.span)
    }

    /// Returns whether it is a literal, its sign, or the comma between two literals.
    fn is_in_literal_list(self) -> bool {
        match self.kind {
            LexemeKind::Comma | LexemeKind::Minus | LexemeKind::Number | LexemeKind::Text => true,
            LexemeKind::Word => ["null", "true", "false"]
                .iter()
                .any(|word| self.text.eq_ignore_ascii_case(word)),
            _ => false,
        }
    }
}

/// Returns the content of `quoted`, in which `escape` stands for one quote.
fn unquote(quoted: &str, escape: &str) -> String {
    let content = &quoted[1..quoted.len() - 1];
    if content.as_bytes().contains(&escape.as_bytes()[0]) {
        content.replace(escape, &escape[..1])
    } else {
        content.to_owned()
    }
}

/// A position between two tokens.
#[derive(Clone, Copy)]
struct Lexer<'a> {
    rest: &'a str,
    location: Location,
}

impl<'a> Lexer<'a> {
    fn new(sql: &'a str) -> Lexer<'a> {
        Lexer {
            rest: sql,
            location: Location::new(1, 1),
        }
    }

    /// Consumes the next lexeme. Consumes nothing at the end, or if sqlparser must read the token.
    #[inline]
    fn next_lexeme(&mut self) -> Option<Lexeme<'a>> {
        let bytes = self.rest.as_bytes();
        let spaces = skip_while(bytes, 0, is_space);
        let (kind, len) = measure_lexeme(&bytes[spaces..])?;

        self.advance(spaces);
        let start = self.location;
        let text = self.advance(len);
        let span = Span::new(start, self.location);
        Some(Lexeme { kind, text, span })
    }

    /// Consumes and returns `len` bytes.
    #[inline]
    fn advance(&mut self, len: usize) -> &'a str {
        let (text, rest) = self.rest.split_at(len);
        for byte in text.bytes() {
            if byte == b'\n' {
                self.location = Location::new(self.location.line + 1, 1);
            } else {
                let starts_character = byte & 0xc0 != 0x80;
                self.location.column += u64::from(starts_character);
            }
        }
        self.rest = rest;
        text
    }

    /// Returns the position after `(literal, …),` if that comes next, and another row follows.
    fn after_literal_row(mut self) -> Option<Lexer<'a>> {
        if self.next_lexeme()?.kind != LexemeKind::LParen {
            return None;
        }
        let mut lexeme = self.next_lexeme()?;
        while lexeme.is_in_literal_list() {
            lexeme = self.next_lexeme()?;
        }
        let is_row = lexeme.kind == LexemeKind::RParen
            && self.next_lexeme()?.kind == LexemeKind::Comma
            && self.rest.trim_ascii_start().starts_with('(');
        is_row.then_some(self)
    }

    /// Appends the tokens that sqlparser finds in the rest of the text.
    fn append_rest(
        self,
        mut tokens: Vec<TokenWithSpan>,
    ) -> Result<Vec<TokenWithSpan>, TokenizerError> {
        if self.rest.is_empty() {
            return Ok(tokens);
        }

        let shift = |at: Location| match at.line {
            0 => at,
            1 => Location::new(self.location.line, self.location.column + at.column - 1),
            line => Location::new(self.location.line + line - 1, at.column),
        };
        Tokenizer::new(&AlluviumDialect::default(), self.rest)
            .tokenize_with_location_into_buf_with_mapper(&mut tokens, |mut token| {
                token.span = Span::new(shift(token.span.start), shift(token.span.end));
                token
            })
            .map_err(|error| TokenizerError {
                location: shift(error.location),
                message: error.message,
            })?;
        tokens.retain(|token| !matches!(token.token, Token::Whitespace(_)));
        Ok(tokens)
    }
}

/// Returns the kind and the length of the lexeme at the start of `bytes`.
#[inline]
fn measure_lexeme(bytes: &[u8]) -> Option<(LexemeKind, usize)> {
    // Any other neighbor may change the token, as in `E'\n'`, `0x1f` or `$1$…$1$`.
    let if_delimited = |kind: LexemeKind, len: usize| {
        let is_delimiter =
            |byte: &u8| is_space(byte) || matches!(byte, b',' | b')' | b'(' | b';' | b':' | b'.');
        let is_delimited = bytes.get(len).is_none_or(is_delimiter);
        is_delimited.then_some((kind, len))
    };
    match bytes {
        [b',', ..] => Some((LexemeKind::Comma, 1)),
        [b'(', ..] => Some((LexemeKind::LParen, 1)),
        [b')', ..] => Some((LexemeKind::RParen, 1)),
        [b';', ..] => Some((LexemeKind::SemiColon, 1)),
        [b':', b':', ..] => Some((LexemeKind::DoubleColon, 2)),
        [b'.', b'a'..=b'z' | b'A'..=b'Z' | b'"', ..] => Some((LexemeKind::Period, 1)),
        [b'-', b'0'..=b'9', ..] => Some((LexemeKind::Minus, 1)),
        [b'\'', ..] => Some((LexemeKind::Text, measure_quoted(bytes)?)),
        [b'"', ..] => Some((LexemeKind::QuotedWord, measure_quoted(bytes)?)),
        [b'0'..=b'9', ..] => if_delimited(LexemeKind::Number, measure_number(bytes)),
        [b'a'..=b'z' | b'A'..=b'Z' | b'_', ..] => {
            if_delimited(LexemeKind::Word, skip_while(bytes, 1, is_word_part))
        }
        [b'$', b'0'..=b'9', ..] => {
            if_delimited(LexemeKind::Placeholder, skip_while(bytes, 1, is_word_part))
        }
        _ => None,
    }
}

/// Returns the length of `digits[.digits][e[+|-]digits]`.
fn measure_number(bytes: &[u8]) -> usize {
    let mut len = skip_while(bytes, 0, u8::is_ascii_digit);
    if bytes.get(len) == Some(&b'.') {
        len = skip_while(bytes, len + 1, u8::is_ascii_digit);
    }
    match bytes[len..] {
        [b'e' | b'E', b'0'..=b'9', ..] | [b'e' | b'E', b'+' | b'-', b'0'..=b'9', ..] => {
            skip_while(bytes, len + 2, u8::is_ascii_digit)
        }
        _ => len,
    }
}

/// Returns the length up to the closing quote, if there is one. The first byte is the opening quote.
fn measure_quoted(bytes: &[u8]) -> Option<usize> {
    let quote = bytes[0];
    let mut len = 0;
    while bytes.get(len) == Some(&quote) {
        len += 2 + bytes[len + 1..].iter().position(|byte| *byte == quote)?;
    }
    Some(len)
}

/// Returns the position of the first byte from `start` on that is not `is_part`.
fn skip_while(bytes: &[u8], start: usize, is_part: impl Fn(&u8) -> bool) -> usize {
    start + bytes[start..].iter().take_while(|&b| is_part(b)).count()
}

fn is_space(byte: &u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r')
}

fn is_word_part(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || *byte == b'_'
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Parts of a text, separated by `|`. Most start or end a token that is read without sqlparser.
    const FRAGMENTS: &str = " | | |,|,|(|)|;|\n|\r\n|\r|\t|::|:|.|-|--|+|=|0|1|25|1.5|e|E|e-|1e5|x|b|n|q|\
                             r|u|U&|L|_|a1|null|INSERT|'|''|'ä\n'|'a''b'|'\\'|\
                             \"|\"a\"\"é\"|$|$1|?|é|@|#|/*|*/";

    fn tokenize_with_sqlparser(sql: &str) -> Result<Vec<TokenWithSpan>, TokenizerError> {
        let mut tokens =
            Tokenizer::new(&AlluviumDialect::default(), sql).tokenize_with_location()?;
        tokens.retain(|token| !matches!(token.token, Token::Whitespace(_)));
        Ok(tokens)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20_000))]

        #[test]
        fn tokens_and_errors_equal_those_of_sqlparser(
            parts in prop::collection::vec(prop::sample::select(Vec::from_iter(FRAGMENTS.split('|'))), 0..10),
        ) {
            let sql = parts.concat();
            prop_assert_eq!(tokenize(&sql), tokenize_with_sqlparser(&sql));
        }
    }

    #[test]
    fn rows_of_literals_are_read_without_sqlparser() {
        let sql = "INSERT INTO d.\"t\" (a) VALUES\n(-1.5e-3, 'it''s'::text, NULL, $1);";
        let mut lexer = Lexer::new(sql);
        while lexer.next_lexeme().is_some() {}
        assert_eq!(lexer.rest, "");
        assert_eq!(tokenize(sql), tokenize_with_sqlparser(sql));
    }

    #[test]
    fn outline_omits_only_inner_rows_of_literals() {
        let sql = "INSERT INTO t VALUES (1), (-2, ';ä'),\n(null), (now()), (3), (4); \
                   SELECT (5), (6), (7)";
        let outline = tokenize_outline(sql).unwrap();
        let text = String::from_iter(outline.iter().map(|token| token.token.to_string()));
        assert_eq!(text, "INSERTINTOtVALUES(1),(now()),(4);SELECT(5),(6),(7)");

        let all = tokenize_with_sqlparser(sql).unwrap();
        assert!(outline.iter().all(|token| all.contains(token)));

        let trailing_comma = "INSERT INTO t SELECT (1), (2),";
        assert_eq!(tokenize_outline(trailing_comma), tokenize(trailing_comma));
    }
}
