//! PostgreSQL 15's keywords, and the quoting of names.

use model::text::quote_identifier;

/// The keywords that are not always accepted as a name, by their `catcode` in `pg_get_keywords()`.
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

/// Returns each keyword with its category.
pub(crate) fn keywords() -> impl Iterator<Item = (&'static str, &'static str)> {
    KEYWORDS
        .into_iter()
        .flat_map(|(category, words)| words.split(' ').map(move |word| (word, category)))
}

/// Quotes `name` if PostgreSQL would.
pub(crate) fn quote_ident(name: &str) -> String {
    let is_plain = name.starts_with(|first: char| !first.is_ascii_digit())
        && name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'))
        && keywords().all(|(word, _)| word != name);
    if is_plain {
        name.to_owned()
    } else {
        quote_identifier(name)
    }
}

/// Returns the template for [`quote_ident`] in SQL. It quotes the name, removes the quotes if it is
/// a plain word, and restores them if it is a keyword.
pub(super) fn quote_ident_template() -> String {
    let keywords: Vec<&str> = keywords().map(|(word, _)| word).collect();
    let keywords = keywords.join("|");
    let quoted = r#"'"' || replace(CAST(x AS TEXT), '"', '""') || '"'"#;
    let plain = format!(r#"regexp_replace({quoted}, '^"([a-z_][a-z0-9_]*)"$', '\1')"#);
    format!(r#"regexp_replace({plain}, '^({keywords})$', '"\1"')"#)
}

/// Splits a qualified name into its parts and removes their quotes. Case is preserved, as in all of
/// alluvium's names.
pub(crate) fn parse_ident(name: &str) -> Vec<String> {
    let mut parts = Vec::new();
    let mut part = String::new();
    let mut is_quoted = false;
    let mut characters = name.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '"' if is_quoted && characters.next_if_eq(&'"').is_some() => part.push('"'),
            '"' => is_quoted = !is_quoted,
            '.' if !is_quoted => parts.push(std::mem::take(&mut part)),
            // A dot may have a space on each side.
            ' ' if !is_quoted && (part.is_empty() || characters.peek() == Some(&'.')) => {}
            other => part.push(other),
        }
    }
    parts.push(part);
    parts
}
