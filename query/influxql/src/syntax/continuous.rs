//! Parser for the target of `SELECT … INTO` and for continuous queries.
//!
//! A continuous query is stored and listed in InfluxDB's canonical form: keywords in upper case,
//! names quoted only where necessary, and every measurement with its retention policy. That text is
//! derived from the tokens, so that it keeps the client's parentheses.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::ops::Range;

use model::text::quote_influxql;
use model::time::SECOND;

use super::ast::{Measurement, Select, Statement};
use super::lexer::{Lexeme, Token};
use super::matcher::{NameMatcher, Pattern};
use super::parser::{Parser, RESERVED, is_one_of};
use super::value::Value;

/// InfluxDB's keywords that are names here, unless they are [`RESERVED`]. It quotes them as names.
const KEYWORDS: &str = "all alter analyze any asc begin cardinality continuous create database \
                        databases default delete desc destinations diagnostics distinct drop \
                        duration end every exact explain false field for grant grants groups in \
                        inf insert key keys kill measurement measurements name password policies \
                        policy privileges queries query read replication resample retention \
                        revoke series set shard shards show stats subscription subscriptions tag \
                        to true user users values write";

/// The units of a duration, largest first.
const UNITS: [(&str, i64); 8] = [
    ("w", 7 * 86_400 * SECOND),
    ("d", 86_400 * SECOND),
    ("h", 3_600 * SECOND),
    ("m", 60 * SECOND),
    ("s", SECOND),
    ("ms", 1_000_000),
    ("u", 1_000),
    ("ns", 1),
];

/// `CREATE CONTINUOUS QUERY` or `DROP CONTINUOUS QUERY`.
#[derive(Debug, PartialEq)]
pub(crate) struct ContinuousChange {
    pub name: String,
    pub database: String,
    /// The query to create, or `None` to drop it.
    pub definition: Option<Definition>,
}

impl ContinuousChange {
    pub(crate) fn statement_name(&self) -> &'static str {
        match self.definition {
            Some(_) => "CREATE CONTINUOUS QUERY",
            None => "DROP CONTINUOUS QUERY",
        }
    }
}

/// `[RESAMPLE [EVERY d] [FOR d]] BEGIN SELECT … INTO … END`. Durations are in nanoseconds.
#[derive(Debug, PartialEq)]
pub(crate) struct Definition {
    pub every_ns: Option<i64>,
    pub for_ns: Option<i64>,
    pub select: Select,
    /// The canonical text of `select`.
    pieces: Vec<Piece>,
}

/// Text that may be followed by the qualifiers of a measurement.
#[derive(Debug, PartialEq)]
struct Piece {
    text: String,
    measurement: Option<Measurement>,
}

impl Definition {
    /// Parses a stored definition, and returns it with its regular expressions.
    pub(crate) fn parse(text: &str) -> Result<(Definition, Vec<Pattern>), String> {
        let mut parser = Parser::new(text, &BTreeMap::new())?;
        let definition = parser.definition()?;
        Ok((definition, parser.into_patterns()))
    }

    /// Returns the target and all sources, including those of subqueries.
    pub(crate) fn measurements(&self) -> impl Iterator<Item = &Measurement> {
        self.pieces.iter().filter_map(|p| p.measurement.as_ref())
    }

    /// Returns the text to store. It names no database, because `UNDROP … AS` can rename that.
    /// Measurements without a retention policy get `default_policy`.
    pub(crate) fn to_stored(&self, default_policy: &str) -> String {
        self.render("", default_policy)
    }

    /// Returns the statement that creates a stored definition as `name` in `database`.
    pub(crate) fn to_statement(&self, name: &str, database: &str) -> String {
        let name = quote_name(name);
        let database = quote_name(database);
        let definition = self.render(&format!("{database}."), "");
        format!("CREATE CONTINUOUS QUERY {name} ON {database} {definition}")
    }

    fn render(&self, prefix: &str, default_policy: &str) -> String {
        let mut text = String::new();
        if self.every_ns.or(self.for_ns).is_some() {
            text.push_str("RESAMPLE ");
        }
        for (keyword, duration) in [("EVERY", self.every_ns), ("FOR", self.for_ns)] {
            if let Some(ns) = duration {
                let _ = write!(text, "{keyword} {} ", format_duration(ns));
            }
        }

        text.push_str("BEGIN ");
        for piece in &self.pieces {
            text.push_str(&piece.text);
            if let Some(measurement) = &piece.measurement {
                let policy = measurement.policy.as_deref().filter(|p| !p.is_empty());
                let policy = quote_name(policy.unwrap_or(default_policy));
                let _ = write!(text, "{prefix}{policy}.");
            }
        }
        text + " END"
    }
}

impl Parser<'_> {
    /// Parses the target of `INTO`. The backreference `:MEASUREMENT` matches all names.
    pub(super) fn target(&mut self) -> Result<Measurement, String> {
        if self.depth > 0 {
            return Err(
                "INTO is not allowed in a subquery: move it to the outer SELECT".to_owned(),
            );
        }

        let start = self.position;
        let mut target = self.qualifiers()?;
        let is_qualified = self.position > start;
        if !(is_qualified && self.accept(": MEASUREMENT")) {
            target.name = NameMatcher::listed([self.name()?]);
        }
        Ok(target)
    }

    /// Parses the rest of `CREATE CONTINUOUS QUERY` or `DROP CONTINUOUS QUERY`.
    pub(super) fn continuous_query(&mut self, is_create: bool) -> Result<Statement, String> {
        let name = self.name()?;
        self.expect("ON")?;
        let database = self.name()?;
        let definition = is_create.then(|| self.definition()).transpose()?;
        Ok(Statement::ContinuousQuery(Box::new(ContinuousChange {
            name,
            database,
            definition,
        })))
    }

    fn definition(&mut self) -> Result<Definition, String> {
        let mut every_ns = None;
        let mut for_ns = None;
        if self.accept("RESAMPLE") {
            every_ns = self.clause("EVERY", Self::positive_duration)?;
            for_ns = self.clause("FOR", Self::positive_duration)?;
            if every_ns.or(for_ns).is_none() {
                return Err(self.unexpected("EVERY, FOR"));
            }
        }

        self.expect("BEGIN")?;
        let start = self.position;
        let select = self.select()?;
        if select.target.is_none() {
            return Err("a continuous query needs a target: add INTO before FROM".to_owned());
        }
        let pieces = self.canonical_text(start..self.position)?;
        self.expect("END")?;

        Ok(Definition {
            every_ns,
            for_ns,
            select,
            pieces,
        })
    }

    fn positive_duration(&mut self) -> Result<i64, String> {
        let duration = self.take(|token| match token {
            Token::Duration(ns) if *ns > 0 => Some(*ns),
            _ => None,
        });
        duration.ok_or_else(|| self.unexpected("duration"))
    }

    /// Visits the tokens of a valid `SELECT` again, and returns its canonical text.
    fn canonical_text(&mut self, tokens: Range<usize>) -> Result<Vec<Piece>, String> {
        let mut pieces = Vec::new();
        let mut text = String::new();
        let mut previous = String::new();
        let mut is_attached = true;
        let mut is_in_sources = false;

        self.position = tokens.start;
        while self.position < tokens.end {
            if self.accept("fill ( null )") {
                continue;
            }

            let starts_list = previous == "INTO" || previous == "FROM";
            let is_source = starts_list || (is_in_sources && previous == ",");
            let is_measurement = is_source && !self.is_at(0, "(");
            if is_measurement {
                pieces.push(Piece {
                    text: std::mem::take(&mut text) + " ",
                    measurement: Some(self.qualifiers()?),
                });
                is_attached = true;
            }

            let word = if self.accept(": MEASUREMENT") {
                ":MEASUREMENT".to_owned()
            } else {
                self.position += 1;
                self.canonical_word(&previous)
            };
            let is_call = word == "(" && !precedes_operand(&previous);
            let is_closing = [")", ",", ".", "::"].contains(&word.as_str());
            // Two signs in a row would start a comment.
            let is_double_sign = word.starts_with('-') && previous == "-";
            if is_double_sign || !(is_attached || is_call || is_closing) {
                text.push(' ');
            }
            text.push_str(&word);

            let is_sign = (word == "-" || word == "+") && precedes_operand(&previous);
            is_attached = is_sign || ["(", ".", "::"].contains(&word.as_str());
            is_in_sources = is_measurement || (is_in_sources && word == ",");
            previous = word;
        }

        pieces.push(Piece {
            text,
            measurement: None,
        });
        Ok(pieces)
    }

    /// Returns the canonical form of the token that was just consumed, which follows `previous`.
    fn canonical_word(&self, previous: &str) -> String {
        let Lexeme { token, text, .. } = &self.lexemes[self.position - 1];
        match token {
            Token::Word(word) if is_one_of(word, RESERVED) => word.to_ascii_uppercase(),
            Token::Word(word) if self.is_at(0, "(") && is_one_of(word, "tz") => "TZ".to_owned(),
            Token::Word(word) if self.is_at(0, "(") || previous == "::" => {
                word.to_ascii_lowercase()
            }
            Token::Word(word) if is_one_of(word, "true false") => word.to_ascii_lowercase(),
            Token::Word(word) if is_one_of(word, "asc desc") && is_one_of(previous, "by time") => {
                word.to_ascii_uppercase()
            }
            Token::Word(word) if is_one_of(word, "distinct") => word.clone(),
            Token::Word(name) | Token::Quoted(name) => quote_name(name),
            Token::Literal(value) => format_literal(value),
            Token::Duration(ns) => format_duration(*ns),
            Token::Symbol(symbol) => (*symbol).to_owned(),
            Token::Regex(_) | Token::Unknown => (*text).to_owned(),
        }
    }
}

/// Returns whether the canonical `word` is a keyword or an operator, so that an operand follows it.
fn precedes_operand(word: &str) -> bool {
    let is_operator = word != ")" && word.chars().all(|c| c.is_ascii_punctuation() && c != '_');
    let is_quoted = word.starts_with(['"', '\'']);
    is_one_of(word, RESERVED) || (is_operator && !is_quoted)
}

fn quote_name(name: &str) -> String {
    let is_plain = name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if is_plain && !is_one_of(name, RESERVED) && !is_one_of(name, KEYWORDS) {
        name.to_owned()
    } else {
        quote_influxql(name, '"')
    }
}

fn format_literal(value: &Value) -> String {
    match value {
        Value::String(text) => quote_influxql(text, '\''),
        // InfluxDB always prints three decimals, which would change some numbers.
        Value::Float(number) => Some(format!("{number:.3}"))
            .filter(|text| text.parse() == Ok(*number))
            .unwrap_or_else(|| number.to_string()),
        Value::Integer(number) => number.to_string(),
        Value::Unsigned(number) => number.to_string(),
        Value::Boolean(flag) => flag.to_string(),
        Value::Null => "null".to_owned(),
    }
}

/// Formats nanoseconds in the largest unit that divides them.
pub(crate) fn format_duration(ns: i64) -> String {
    match UNITS.iter().find(|(_, unit)| ns % unit == 0) {
        Some((name, unit)) if ns != 0 => format!("{}{name}", ns / unit),
        _ => "0s".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canonical_text_has_the_meaning_of_the_original() {
        for text in [
            r#"resample every 90s for 24h begin select mean("a b") - - -1.23456 as "x\"y",
               count(distinct v), max(/a\/b/) * (2 + 3), min(v::float) into "p q".:measurement
               from p./.*/, p."1m" where ("select" <> 'it\'s\n' or h !~ /-/) and b = TRUE
               group by time(60m, -15m), *::tag fill(-1) order by time desc limit 3 tz('UTC') end"#,
            r#"BEGIN SELECT sum("desc"), sum(a.b) INTO p."end" FROM (SELECT a AS "desc" FROM p.m,
               p.n), (SELECT * FROM p.o) GROUP BY time(1s), /h/, "name" fill(null) END"#,
        ] {
            let (original, _) = Definition::parse(text).unwrap();
            let stored = original.to_stored("unused");
            let (reparsed, _) = Definition::parse(&stored).expect(&stored);
            assert_eq!(reparsed, original, "{stored}");
        }
    }
}
