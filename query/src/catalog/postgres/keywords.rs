//! The quoting of names as PostgreSQL 15 does it.

pub(crate) use model::text::keywords;
use model::text::quote_identifier;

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
