//! Matchers for names and tag values: regular expressions, lists and their negations.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use regex::{Regex, RegexBuilder};

/// Maximum size in bytes of a short regular expression once compiled, and of every DFA cache.
const MAX_PATTERN_BYTES: usize = 1 << 20;
/// Maximum size in bytes of a long one, such as an alternation of thousands of values, as in SQL.
const MAX_LONG_PATTERN_BYTES: usize = 10 << 20;
/// Compiled bytes that each byte of a long regular expression may take.
const MAX_EXPANSION: usize = 128;

/// A regular expression. Parsing does not compile it, because that must follow authorization.
#[derive(Clone, Debug)]
pub(crate) struct Pattern {
    text: String,
    program: Arc<Program>,
}

#[derive(Debug)]
enum Program {
    /// All strings that match. Thousands of them would exceed the size limit as a regex.
    Literals(BTreeSet<String>),
    Regex(OnceLock<Result<Regex, String>>),
}

impl Pattern {
    /// Creates the pattern for the text between the slashes of a regex literal.
    pub(crate) fn new(text: &str) -> Pattern {
        let text = from_go_syntax(text);
        let program = Arc::new(match parse_literals(&text) {
            Some(literals) => Program::Literals(literals),
            None => Program::Regex(OnceLock::new()),
        });
        Pattern { text, program }
    }

    /// Compiles the pattern and all of its clones. An invalid pattern matches nothing.
    pub(crate) fn compile(&self) -> Result<(), String> {
        match &*self.program {
            Program::Literals(_) => Ok(()),
            Program::Regex(regex) => {
                let compiled = regex.get_or_init(|| compile(&self.text));
                compiled.as_ref().map(drop).map_err(String::clone)
            }
        }
    }

    /// Returns the pattern in the syntax of SQL's `~`.
    pub(crate) fn as_str(&self) -> &str {
        &self.text
    }

    pub(crate) fn matches(&self, text: &str) -> bool {
        match &*self.program {
            Program::Literals(literals) => literals.contains(text),
            Program::Regex(regex) => {
                let compiled = regex.get_or_init(|| compile(&self.text));
                compiled.as_ref().is_ok_and(|regex| regex.is_match(text))
            }
        }
    }

    /// Returns the strings that match, if the pattern has the form `^a$` or `^(a|b\.c)$`. Grafana
    /// writes the values of a variable that way, and only a list of values prunes shards.
    pub(crate) fn literals(&self) -> Option<&BTreeSet<String>> {
        match &*self.program {
            Program::Literals(literals) => Some(literals),
            Program::Regex(_) => None,
        }
    }
}

fn compile(text: &str) -> Result<Regex, String> {
    let max_bytes = (text.len() * MAX_EXPANSION).clamp(MAX_PATTERN_BYTES, MAX_LONG_PATTERN_BYTES);
    let compiled = RegexBuilder::new(text)
        .size_limit(max_bytes)
        .dfa_size_limit(MAX_PATTERN_BYTES)
        .build();
    compiled.map_err(|error| {
        // Keep only the last line. The preceding ones point at the error position.
        let error = error.to_string();
        let reason = error.lines().last().unwrap_or_default();
        format!(
            "invalid regular expression: {}",
            reason.strip_prefix("error: ").unwrap_or(reason)
        )
    })
}

/// Translates from InfluxDB's syntax, in which `\w`, `\d`, `\s`, `\b` and their negations are ASCII
/// only. `\<`, `\>`, `&&`, `~~`, `\Q…\E`, `[` in a class and a `{` that starts no repetition are
/// plain text.
fn from_go_syntax(text: &str) -> String {
    let mut output = String::new();
    let mut chars = text.chars();
    let mut is_in_class = false;
    while let Some(c) = chars.next() {
        let rest = chars.as_str();
        let escaped = if c == '\\' { chars.next() } else { None };
        match escaped {
            Some('w') => output.push_str("[[:word:]]"),
            Some('W') => output.push_str("[[:^word:]]"),
            Some('d') => output.push_str("[[:digit:]]"),
            Some('D') => output.push_str("[[:^digit:]]"),
            Some('s') => output.push_str("[[:space:]]"),
            Some('S') => output.push_str("[[:^space:]]"),
            Some('b') => output.push_str(r"(?-u:\b)"),
            Some('B') => output.push_str(r"(?-u:\B)"),
            Some(bracket @ ('<' | '>')) => output.push(bracket),
            Some('Q') => {
                let (quoted, after) = rest[1..].split_once(r"\E").unwrap_or((&rest[1..], ""));
                output.push_str(&regex::escape(quoted));
                chars = after.chars();
            }
            Some(letter @ ('p' | 'P' | 'x')) if rest[1..].starts_with('{') => {
                output.extend([c, letter].into_iter().chain(chars.next()));
            }
            None if c == '[' && !is_in_class => {
                // A closing bracket at the start of a class is one of its characters.
                let start = ["^]", "]"]
                    .into_iter()
                    .find(|s| rest.starts_with(s))
                    .unwrap_or_default();
                output.extend(["[", start]);
                chars = rest[start.len()..].chars();
                is_in_class = true;
            }
            None if c == '[' => {
                let (name, after) = rest.split_at(named_class_len(rest));
                output.extend([if name.is_empty() { r"\[" } else { "[" }, name]);
                chars = after.chars();
            }
            None if c == ']' => {
                output.push(c);
                is_in_class = false;
            }
            None if c == '&' || c == '~' || (c == '{' && !is_repetition(rest)) => {
                output.extend(['\\', c]);
            }
            _ => output.extend([c].into_iter().chain(escaped)),
        }
    }
    output
}

/// Returns the length of `:name:]` at the start of `text`, or 0 if it starts with something else.
fn named_class_len(text: &str) -> usize {
    let after_name = text
        .strip_prefix(':')
        .map(|name| name.trim_start_matches(|c: char| c == '^' || c.is_ascii_lowercase()));
    let after = after_name.and_then(|rest| rest.strip_prefix(":]"));
    after.map_or(0, |after| text.len() - after.len())
}

/// Returns whether `text` starts with `n}`, `n,}` or `n,m}`.
fn is_repetition(text: &str) -> bool {
    let is_digit = |c: char| c.is_ascii_digit();
    let rest = text.trim_start_matches(is_digit);
    let maximum = rest.strip_prefix(',').unwrap_or(rest);
    text.starts_with(is_digit) && maximum.trim_start_matches(is_digit).starts_with('}')
}

fn parse_literals(text: &str) -> Option<BTreeSet<String>> {
    let body = text.strip_prefix('^')?.strip_suffix('$')?;
    let group = body.strip_prefix('(').and_then(|s| s.strip_suffix(')'));

    let mut literals = BTreeSet::new();
    let mut literal = String::new();
    let mut chars = group.unwrap_or(body).chars();
    while let Some(c) = chars.next() {
        match c {
            '|' if group.is_some() => {
                literals.insert(std::mem::take(&mut literal));
            }
            // `\<` and `\>` are word boundaries.
            '\\' => literal.push(
                chars
                    .next()
                    .filter(|c| c.is_ascii_punctuation() && !"<>".contains(*c))?,
            ),
            c if "^$.|?*+()[]{}".contains(c) => return None,
            c => literal.push(c),
        }
    }

    literals.insert(literal);
    Some(literals)
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Pattern) -> bool {
        self.as_str() == other.as_str()
    }
}

/// Matches the names of measurements or tags.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct NameMatcher {
    pub listed: BTreeSet<String>,
    pub pattern: Option<Pattern>,
    /// Whether the match is inverted.
    pub negated: bool,
}

impl NameMatcher {
    /// Matches every name.
    pub(crate) fn all() -> NameMatcher {
        NameMatcher {
            negated: true,
            ..NameMatcher::default()
        }
    }

    /// Matches exactly `names`.
    pub(crate) fn listed(names: impl IntoIterator<Item = String>) -> NameMatcher {
        NameMatcher {
            listed: names.into_iter().collect(),
            ..NameMatcher::default()
        }
    }

    /// Matches the names that match `pattern`.
    pub(crate) fn matching(pattern: Pattern) -> NameMatcher {
        NameMatcher {
            pattern: Some(pattern),
            ..NameMatcher::default()
        }
    }

    /// Returns whether exactly the listed names match.
    pub(crate) fn is_list(&self) -> bool {
        self.pattern.is_none() && !self.negated
    }

    pub(crate) fn matches(&self, name: &str) -> bool {
        let is_found =
            self.listed.contains(name) || self.pattern.as_ref().is_some_and(|p| p.matches(name));
        is_found != self.negated
    }
}

#[cfg(test)]
mod tests {
    use super::Pattern;

    #[test]
    fn only_anchored_alternatives_are_literals() {
        let literals =
            |text: &str| super::parse_literals(text).map(|set| Vec::from_iter(set).join(","));
        assert_eq!(literals(r"^(a|b\.c|)$").as_deref(), Some(",a,b.c"));
        assert_eq!(literals(r"^eu\-1$").as_deref(), Some("eu-1"));
        for text in ["a", "^a", "^a|b$", "^(a)|(b)$", r"^a\$", r"^\d$", "^a.$"] {
            assert_eq!(literals(text), None, "{text}");
        }
    }

    #[test]
    fn invalid_or_oversized_pattern_is_rejected() {
        assert_eq!(
            Pattern::new("a[").compile().unwrap_err(),
            "invalid regular expression: unclosed character class"
        );
        let error = Pattern::new(r"\w{500}{500}").compile().unwrap_err();
        assert!(error.contains("exceeds size limit"), "{error}");
    }
}
