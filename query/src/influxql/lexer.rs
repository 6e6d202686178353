//! InfluxQL lexer.

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Token {
    /// A keyword or an unquoted identifier.
    Bare(String),
    /// A quoted identifier: `"name"`.
    Quoted(String),
    /// A string literal: `'text'`.
    StringLiteral(String),
    /// A regex literal: `/pattern/`.
    Pattern(String),
    /// Any other character.
    Symbol(char),
}

/// Splits `q` into tokens.
pub(super) fn tokenize(q: &str) -> Result<Vec<Token>, String> {
    let mut tokens = Vec::new();
    let mut chars = q.chars().peekable();
    while let Some(first) = chars.next() {
        match first {
            c if c.is_whitespace() => {}
            '"' | '\'' => {
                let mut text = String::new();
                loop {
                    match chars.next() {
                        None => {
                            return Err(format!("error parsing query: missing closing {first}"));
                        }
                        Some('\\') => text.extend(chars.next()),
                        Some(c) if c == first => break,
                        Some(c) => text.push(c),
                    }
                }
                tokens.push(if first == '"' {
                    Token::Quoted(text)
                } else {
                    Token::StringLiteral(text)
                });
            }
            '/' => {
                let mut text = String::new();
                tokens.push(loop {
                    match chars.next() {
                        // No closing slash, so this is a division, which no supported statement
                        // uses.
                        None => break Token::Symbol('/'),
                        Some('/') => break Token::Pattern(text),
                        Some('\\') if chars.next_if_eq(&'/').is_some() => text.push('/'),
                        // Leave other escapes to the regex engine.
                        Some('\\') => {
                            text.push('\\');
                            text.extend(chars.next());
                        }
                        Some(c) => text.push(c),
                    }
                });
            }
            c if c.is_alphanumeric() || c == '_' => {
                let mut text = String::from(c);
                while let Some(c) = chars.next_if(|c| c.is_alphanumeric() || matches!(c, '_' | '-'))
                {
                    text.push(c);
                }
                tokens.push(Token::Bare(text));
            }
            c => tokens.push(Token::Symbol(c)),
        }
    }
    Ok(tokens)
}
