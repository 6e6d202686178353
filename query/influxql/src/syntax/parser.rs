//! Recursive-descent parser for InfluxQL statements. `SELECT` and expressions are in `select`.

use std::collections::BTreeMap;

use super::ast::{Measurement, Page, Statement};
use super::lexer::{Lexeme, Token, check_escapes, check_limit, tokenize};
use super::matcher::{NameMatcher, Pattern};
use super::policy::PolicyAction;
use super::value::Value;

/// Maximum number of statements per request.
const MAX_STATEMENTS: usize = 100;

/// Keywords that are names only when quoted.
pub(super) const RESERVED: &str = "and as by from group into limit offset on or order select slimit soffset \
                        where with";

/// The statements of a request.
#[derive(Debug, PartialEq)]
pub(crate) struct ParsedRequest {
    pub statements: Vec<Statement>,
    /// The regular expressions in the statements. They have not been compiled or validated yet.
    pub patterns: Vec<Pattern>,
}

/// Parses semicolon-separated statements. `parameters` are the values of `$name`.
///
/// # Errors
///
/// Returns a message for the client if a statement is invalid, unsupported or too complex.
pub(crate) fn parse(
    query: &str,
    parameters: &BTreeMap<String, Value>,
) -> Result<ParsedRequest, String> {
    let mut parser = Parser::new(query, parameters)?;
    let mut statements = Vec::new();
    while parser.peek().is_some() {
        if parser.accept(";") {
            continue;
        }
        let count = statements.len() + 1;
        check_limit(count, MAX_STATEMENTS, "statements", "max_statements")?;
        parser.operators = 0;
        statements.push(parser.statement()?);
        if parser.peek().is_some() {
            parser.expect(";")?;
        }
    }

    Ok(ParsedRequest {
        statements,
        patterns: parser.into_patterns(),
    })
}

pub(super) fn is_one_of(word: &str, list: &str) -> bool {
    list.split(' ').any(|item| item.eq_ignore_ascii_case(word))
}

/// The state of parsing one request.
pub(super) struct Parser<'a> {
    query: &'a str,
    pub lexemes: Vec<Lexeme<'a>>,
    pub position: usize,
    /// Number of enclosing parentheses and signs.
    pub depth: usize,
    /// Number of binary operators in the current statement.
    pub operators: usize,
}

impl<'a> Parser<'a> {
    pub(super) fn new(
        query: &'a str,
        parameters: &BTreeMap<String, Value>,
    ) -> Result<Parser<'a>, String> {
        Ok(Parser {
            query,
            lexemes: tokenize(query, parameters)?,
            position: 0,
            depth: 0,
            operators: 0,
        })
    }

    /// Returns the regular expressions of the whole text.
    pub(super) fn into_patterns(self) -> Vec<Pattern> {
        let tokens = self.lexemes.into_iter().map(|lexeme| lexeme.token);
        let patterns = tokens.filter_map(|token| match token {
            Token::Regex(pattern) => Some(pattern),
            _ => None,
        });
        patterns.collect()
    }

    pub(super) fn peek(&self) -> Option<&Token> {
        self.lexemes.get(self.position).map(|lexeme| &lexeme.token)
    }

    /// Returns whether the token `ahead` positions away is the keyword or symbol `text`.
    pub(super) fn is_at(&self, ahead: usize, text: &str) -> bool {
        match self.lexemes.get(self.position + ahead).map(|l| &l.token) {
            Some(Token::Word(word)) => word.eq_ignore_ascii_case(text),
            Some(Token::Symbol(symbol)) => *symbol == text,
            _ => false,
        }
    }

    /// Consumes the space-separated keywords or symbols of `phrase`, if all of them follow.
    pub(super) fn accept(&mut self, phrase: &str) -> bool {
        let is_present = phrase
            .split(' ')
            .enumerate()
            .all(|(ahead, text)| self.is_at(ahead, text));
        if is_present {
            self.position += phrase.split(' ').count();
        }
        is_present
    }

    pub(super) fn expect(&mut self, phrase: &str) -> Result<(), String> {
        if self.accept(phrase) {
            Ok(())
        } else {
            Err(self.unexpected(phrase))
        }
    }

    /// Returns the error for the next token, in InfluxDB's words.
    pub(super) fn unexpected(&self, expected: &str) -> String {
        let (found, offset) = match self.lexemes.get(self.position) {
            Some(lexeme) => (lexeme.text, lexeme.offset),
            None => ("EOF", self.query.len()),
        };
        let before = &self.query[..offset];
        let line = 1 + before.matches('\n').count();
        let column = 1 + before.chars().rev().take_while(|c| *c != '\n').count();
        format!("found {found:.40}, expected {expected} at line {line}, char {column}")
    }

    /// Fails if a name or a string in the rest of the statement has an unknown escape. Only queries
    /// may read `'web\1'` as `web1`.
    pub(super) fn check_escapes(&self) -> Result<(), String> {
        let mut statement = self.lexemes[self.position..]
            .iter()
            .take_while(|lexeme| !matches!(lexeme.token, Token::Symbol(";")));
        statement.try_for_each(|lexeme| check_escapes(lexeme.text))
    }

    /// Consumes the next token if `convert` accepts it.
    pub(super) fn take<T>(&mut self, convert: impl FnOnce(&Token) -> Option<T>) -> Option<T> {
        let converted = convert(self.peek()?)?;
        self.position += 1;
        Some(converted)
    }

    pub(super) fn name(&mut self) -> Result<String, String> {
        let name = self.take(|token| match token {
            Token::Word(word) if !is_one_of(word, RESERVED) => Some(word.clone()),
            Token::Quoted(name) => Some(name.clone()),
            _ => None,
        });
        name.ok_or_else(|| self.unexpected("identifier"))
    }

    pub(super) fn pattern(&mut self) -> Option<Pattern> {
        self.take(|token| match token {
            Token::Regex(pattern) => Some(pattern.clone()),
            _ => None,
        })
    }

    pub(super) fn count(&mut self) -> Result<usize, String> {
        let count = self.take(|token| match token {
            Token::Literal(Value::Integer(count)) => usize::try_from(*count).ok(),
            _ => None,
        });
        count.ok_or_else(|| self.unexpected("non-negative integer"))
    }

    /// Parses one or more comma-separated items.
    pub(super) fn list<T>(
        &mut self,
        item: fn(&mut Self) -> Result<T, String>,
    ) -> Result<Vec<T>, String> {
        let mut items = vec![item(self)?];
        while self.accept(",") {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Parses `item` if it is introduced by `phrase`.
    pub(super) fn clause<T>(
        &mut self,
        phrase: &str,
        item: fn(&mut Self) -> Result<T, String>,
    ) -> Result<Option<T>, String> {
        if self.accept(phrase) {
            item(self).map(Some)
        } else {
            Ok(None)
        }
    }

    /// Parses the optional clauses called `limit` and `offset`. A limit of zero means no limit.
    pub(super) fn page(&mut self, limit: &str, offset: &str) -> Result<Page, String> {
        let limit = self.clause(limit, Self::count)?.filter(|limit| *limit > 0);
        Ok(Page {
            limit: limit.unwrap_or(usize::MAX),
            offset: self.clause(offset, Self::count)?.unwrap_or(0),
        })
    }

    /// Parses `name`, `policy.name`, `database.policy.name` or `database..name`.
    pub(super) fn measurement(&mut self) -> Result<Measurement, String> {
        let mut measurement = self.qualifiers()?;
        measurement.name = self.name_or_pattern()?;
        Ok(measurement)
    }

    /// Parses the database and the policy before a name, and returns all their measurements.
    pub(super) fn qualifiers(&mut self) -> Result<Measurement, String> {
        let mut qualifiers = Vec::new();
        while qualifiers.len() < 2 && self.is_at(1, ".") {
            qualifiers.push(Some(self.name()?));
            self.expect(".")?;
            if qualifiers.len() == 1 && self.accept(".") {
                qualifiers.push(None);
            }
        }
        let policy = qualifiers.pop().flatten();
        let database = qualifiers.pop().flatten();
        Ok(Measurement {
            database,
            policy,
            name: NameMatcher::all(),
        })
    }

    pub(super) fn name_or_pattern(&mut self) -> Result<NameMatcher, String> {
        Ok(match self.pattern() {
            Some(pattern) => NameMatcher::matching(pattern),
            None => NameMatcher::listed([self.name()?]),
        })
    }

    fn statement(&mut self) -> Result<Statement, String> {
        if self.is_at(0, "SELECT") {
            let select = Box::new(self.select()?);
            Ok(match select.target {
                Some(_) => Statement::SelectInto(select),
                None => Statement::Select(select),
            })
        } else if self.accept("CREATE CONTINUOUS QUERY") {
            self.continuous_query(true)
        } else if self.accept("DROP CONTINUOUS QUERY") {
            self.continuous_query(false)
        } else if self.accept("SHOW CONTINUOUS QUERIES") {
            Ok(Statement::ShowContinuousQueries)
        } else if self.accept("CREATE DATABASE") {
            self.create_database()
        } else if self.accept("CREATE RETENTION POLICY") {
            self.retention_policy(PolicyAction::Create)
        } else if self.accept("ALTER RETENTION POLICY") {
            self.retention_policy(PolicyAction::Alter)
        } else if self.accept("DROP RETENTION POLICY") {
            self.check_escapes()?;
            self.retention_policy(PolicyAction::Drop)
        } else if self.accept("DROP DATABASE") {
            self.check_escapes()?;
            Ok(Statement::DropDatabase(self.name()?))
        } else if self.accept("DELETE") {
            self.delete(false)
        } else if self.accept("DROP SERIES") {
            self.delete(true)
        } else if self.accept("DROP MEASUREMENT") {
            self.check_escapes()?;
            let name = NameMatcher::listed([self.name()?]);
            Ok(Statement::DropMeasurement(Measurement::unqualified(name)))
        } else if self.accept("SHOW DATABASES") {
            Ok(Statement::ShowDatabases)
        } else if self.accept("SHOW RETENTION POLICIES") {
            let database = self.clause("ON", Self::name)?;
            Ok(Statement::ShowRetentionPolicies { database })
        } else {
            self.show()?.ok_or_else(|| self.unsupported_statement())
        }
    }
}
