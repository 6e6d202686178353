//! Names and values inside SQL statements, commands and messages, and short texts as words.

/// The length in bytes to which a message shortens the input that it quotes.
pub const EXCERPT_BYTES: usize = 64;

/// The keywords that PostgreSQL 15 does not always accept as a name, by their `catcode` in
/// `pg_get_keywords()`.
const KEYWORDS: [(&str, &str); 3] = [
    (
        "R",
        "all analyse analyze and any array as asc asymmetric both case cast check collate column \
         constraint create current_catalog current_date current_role current_time \
         current_timestamp current_user default deferrable desc distinct do else end except false \
         fetch for foreign from grant group having in initially intersect into lateral leading \
         limit localtime localtimestamp not null offset on only or order placing primary \
         references returning select session_user some symmetric table then to trailing true \
         union unique user using variadic when where window with",
    ),
    (
        "T",
        "authorization binary collation concurrently cross current_schema freeze full ilike inner \
         is isnull join left like natural notnull outer overlaps right similar tablesample verbose",
    ),
    (
        "C",
        "between bigint bit boolean char character coalesce dec decimal exists extract float \
         greatest grouping inout int integer interval least national nchar none normalize nullif \
         numeric out overlay position precision real row setof smallint substring time timestamp \
         treat trim values varchar",
    ),
];

/// Returns each keyword of PostgreSQL with its category.
pub fn keywords() -> impl Iterator<Item = (&'static str, &'static str)> {
    KEYWORDS
        .into_iter()
        .flat_map(|(category, words)| words.split(' ').map(move |word| (word, category)))
}

/// Returns whether a statement may take the lowercase `word` for something else than a name.
pub fn is_reserved(word: &str) -> bool {
    // `ADD COLUMN if` would be the start of `IF NOT EXISTS`.
    word == "if" || keywords().any(|(keyword, category)| keyword == word && category != "C")
}

/// Returns the longest start of `text` that has at most `max_bytes` and splits no character.
pub fn truncate(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}

/// Like [`truncate`], for a text that an erasure must be able to search. Also removes the value at
/// the cut, because the start of an id cannot be recognized unless it is long.
///
/// A text that fills `max_bytes` counts as truncated already.
pub fn truncate_before_value(text: &str, max_bytes: usize) -> &str {
    /// The length from which a value has the start of an id that an erasure searches for.
    const SEARCHABLE_BYTES: usize = 512;

    if text.len() + char::MAX_LEN_UTF8 <= max_bytes {
        return text;
    }
    let text = truncate(text, max_bytes);
    match start_of_last_value(text.as_bytes()) {
        start if text.len() - start < SEARCHABLE_BYTES => &text[..start],
        _ => text,
    }
}

/// Returns the offset of the last value in a statement, a message, a line or a record.
fn start_of_last_value(text: &[u8]) -> usize {
    let mut start = 0;
    let mut quote = None;
    let mut previous = b' ';
    for (at, &byte) in text.iter().enumerate() {
        match (quote, byte) {
            (None | Some(b'"'), _) if previous == b'\\' => {}
            (Some(open), _) => quote = quote.filter(|_| byte != open),
            (None, b'\'' | b'"') if !previous.is_ascii_alphanumeric() => quote = Some(byte),
            (None, b',' | b'=' | b' ' | b'\n') => start = at + 1,
            (None, _) => {}
        }
        previous = byte;
    }
    start
}

/// Returns `name` as a quoted SQL identifier, which cannot be taken for a keyword.
pub fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns `text` as a string literal of SQL.
pub fn quote_literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Returns `text` as a name of InfluxQL if `quote` is `"`, or as a string if it is `'`.
pub fn quote_influxql(text: &str, quote: char) -> String {
    let escaped = text
        .replace('\\', r"\\")
        .replace('\n', r"\n")
        .replace(quote, &format!(r"\{quote}"));
    format!("{quote}{escaped}{quote}")
}

/// Quotes `text` for a POSIX shell, unless it has only plain characters.
pub fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "_-.,:/".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Returns `text` as a little-endian word that is padded with zeros, if it has one to eight bytes.
///
/// It takes overlapping loads instead of a loop, whose end the CPU would mispredict.
#[inline(always)]
pub fn short_word(text: &[u8]) -> Option<u64> {
    let length = text.len();
    let byte = |at: usize| u64::from(text[at]) << (8 * at);
    match length {
        1..4 => Some(byte(0) | byte(length / 2) | byte(length - 1)),
        4..=8 => {
            let first = u64::from(u32::from_le_bytes(*text.first_chunk()?));
            let last = u64::from(u32::from_le_bytes(*text.last_chunk()?));
            Some(first | last << (8 * (length - 4)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_word_has_the_bytes_of_its_text() {
        let text = b"12345678x";
        for length in 1..=8 {
            let mut padded = [0; 8];
            padded[..length].copy_from_slice(&text[..length]);
            assert_eq!(
                short_word(&text[..length]),
                Some(u64::from_le_bytes(padded))
            );
        }
        assert_eq!([short_word(b""), short_word(text)], [None, None]);
    }
}
