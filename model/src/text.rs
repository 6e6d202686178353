//! Names and values inside SQL statements and messages.

/// The length in bytes to which a message shortens the input that it quotes.
pub const EXCERPT_BYTES: usize = 64;

/// Returns the longest start of `text` that has at most `max_bytes` and splits no character.
pub fn truncate(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}

/// Returns `name` as a quoted SQL identifier, which cannot be taken for a keyword.
pub fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns `text` as a string literal of SQL.
pub fn quote_literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
