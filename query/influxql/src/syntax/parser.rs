//! Recursive-descent parser for InfluxQL statements. `SELECT` and expressions are in `select`.

use std::collections::BTreeMap;

use super::ast::{Measurement, Page, PolicyAction, RetentionPolicy, Show, ShowKind, Statement};
use super::lexer::{Lexeme, Token, check_escapes, check_limit, tokenize};
use super::matcher::{NameMatcher, Pattern};
use super::value::Value;

/// Maximum number of statements per request.
const MAX_STATEMENTS: usize = 100;

/// Keywords that are names only when quoted.
const RESERVED: &str = "and as by from group into limit offset on or order select slimit soffset \
                        where with";
/// The first words of InfluxDB's statements.
const VERBS: &str = "alter create delete drop explain grant kill revoke set show";
/// The words that follow a verb in the name of a statement.
const OBJECTS: &str = "analyze cardinality continuous database diagnostics exact field grants \
                       groups key measurement password policy queries query retention series \
                       shard shards stats subscription subscriptions tag user users values";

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

    let patterns = parser
        .lexemes
        .into_iter()
        .filter_map(|lexeme| match lexeme.token {
            Token::Regex(pattern) => Some(pattern),
            _ => None,
        });
    Ok(ParsedRequest {
        statements,
        patterns: patterns.collect(),
    })
}

fn is_one_of(word: &str, list: &str) -> bool {
    list.split(' ').any(|item| item.eq_ignore_ascii_case(word))
}

/// The state of parsing one request.
pub(super) struct Parser<'a> {
    query: &'a str,
    lexemes: Vec<Lexeme<'a>>,
    pub position: usize,
    /// Number of enclosing parentheses and signs.
    pub depth: usize,
    /// Number of binary operators in the current statement.
    pub operators: usize,
}

impl<'a> Parser<'a> {
    fn new(query: &'a str, parameters: &BTreeMap<String, Value>) -> Result<Parser<'a>, String> {
        Ok(Parser {
            query,
            lexemes: tokenize(query, parameters)?,
            position: 0,
            depth: 0,
            operators: 0,
        })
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
        let rest = self.lexemes[self.position..].iter();
        let mut statement = rest.take_while(|lexeme| !matches!(lexeme.token, Token::Symbol(";")));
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

    fn count(&mut self) -> Result<usize, String> {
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
            name: self.name_or_pattern()?,
        })
    }

    fn name_or_pattern(&mut self) -> Result<NameMatcher, String> {
        Ok(match self.pattern() {
            Some(pattern) => NameMatcher::matching(pattern),
            None => NameMatcher::listed([self.name()?]),
        })
    }

    fn statement(&mut self) -> Result<Statement, String> {
        if self.is_at(0, "SELECT") {
            Ok(Statement::Select(Box::new(self.select()?)))
        } else if self.accept("CREATE DATABASE") {
            self.create_database()
        } else if self.accept("CREATE RETENTION POLICY") {
            self.retention_policy(true)
        } else if self.accept("ALTER RETENTION POLICY") {
            self.retention_policy(false)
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
        } else if self.accept("SHOW MEASUREMENTS") {
            self.show(ShowKind::Measurements)
        } else if self.accept("SHOW FIELD KEYS") {
            self.show(ShowKind::FieldKeys)
        } else if self.accept("SHOW TAG KEYS") {
            self.show(ShowKind::TagKeys)
        } else if !self.is_at(3, "CARDINALITY")
            && !self.is_at(3, "EXACT")
            && self.accept("SHOW TAG VALUES")
        {
            self.show(ShowKind::TagValues(NameMatcher::default()))
        } else {
            Err(self.unsupported_statement())
        }
    }

    /// Returns the error for a statement that is not supported, with its name if it has one.
    fn unsupported_statement(&self) -> String {
        let mut words = self.lexemes[self.position..].iter().map(|l| l.text);
        let name = match words.next() {
            Some(verb) if is_one_of(verb, VERBS) => {
                let objects = words.take(4).take_while(|word| is_one_of(word, OBJECTS));
                let words: Vec<&str> = std::iter::once(verb).chain(objects).collect();
                words.join(" ").to_ascii_uppercase()
            }
            Some("from" | "import") => "Flux".to_owned(),
            _ => return self.unexpected("SELECT, SHOW or CREATE DATABASE"),
        };
        format!(
            "{name} is not supported. The InfluxQL statements are SELECT, DELETE, DROP SERIES, \
             DROP MEASUREMENT, CREATE DATABASE, CREATE and ALTER RETENTION POLICY, and SHOW \
             DATABASES, RETENTION POLICIES, MEASUREMENTS, FIELD KEYS, TAG KEYS and TAG VALUES. \
             For anything else use SQL: POST /sql?db=… or /api/v3/query_sql"
        )
    }

    /// Parses the rest of a `SHOW` statement about measurements.
    fn show(&mut self, mut kind: ShowKind) -> Result<Statement, String> {
        let database = self.clause("ON", Self::name)?;
        let mut sources = if kind != ShowKind::Measurements && self.accept("FROM") {
            self.list(Self::measurement)?
        } else {
            let name = self.clause("WITH MEASUREMENT", Self::name_comparison)?;
            vec![name.map_or_else(Measurement::all, Measurement::unqualified)]
        };
        for source in sources.iter_mut().filter(|s| s.database.is_none()) {
            source.database.clone_from(&database);
        }

        if let ShowKind::TagValues(tags) = &mut kind {
            self.expect("WITH KEY")?;
            *tags = self.name_comparison()?;
        }
        let condition = match kind {
            ShowKind::FieldKeys => None,
            _ => self.clause("WHERE", Self::expr)?,
        };

        Ok(Statement::Show(Box::new(Show {
            kind,
            sources,
            condition,
            page: self.page("LIMIT", "OFFSET")?,
        })))
    }

    /// Parses `= name`, `!= name`, `=~ /pattern/`, `!~ /pattern/` or `IN (name, …)`.
    fn name_comparison(&mut self) -> Result<NameMatcher, String> {
        if self.accept("IN (") {
            let names = self.list(Self::name)?;
            self.expect(")")?;
            return Ok(NameMatcher::listed(names));
        }
        let negated = self.accept("!=") || self.accept("!~");
        if !(negated || self.accept("=") || self.accept("=~")) {
            return Err(self.unexpected("=, !=, =~, !~ or IN"));
        }
        Ok(NameMatcher {
            negated,
            ..self.name_or_pattern()?
        })
    }

    /// Parses `name [WITH [DURATION d] [REPLICATION n] [SHARD DURATION d] [NAME n]]`. Replication
    /// and shard duration are ignored.
    fn create_database(&mut self) -> Result<Statement, String> {
        let name = self.name()?;
        let mut retention_ns = None;
        let mut policy = None;
        if self.accept("WITH") {
            let start = self.position;
            loop {
                if self.accept("DURATION") {
                    retention_ns = self.retention_ns()?;
                } else if self.accept("NAME") {
                    policy = Some(self.name()?);
                } else if self.accept("REPLICATION") {
                    self.count()?;
                } else if self.accept("SHARD DURATION") {
                    self.retention_ns()?;
                } else if self.position == start {
                    return Err(self.unexpected("DURATION, NAME, REPLICATION or SHARD DURATION"));
                } else {
                    break;
                }
            }
        }

        Ok(Statement::CreateDatabase {
            name,
            retention_ns,
            policy,
        })
    }

    /// Parses `name ON database [DURATION d] [REPLICATION n] [SHARD DURATION d] [DEFAULT]`.
    /// Replication and shard duration are ignored.
    fn retention_policy(&mut self, is_create: bool) -> Result<Statement, String> {
        let name = self.name()?;
        self.expect("ON")?;
        let database = self.name()?;

        let start = self.position;
        let mut duration = None;
        let mut is_default = false;
        loop {
            if self.accept("DURATION") {
                duration = Some(self.retention_ns()?);
            } else if self.accept("REPLICATION") {
                self.count()?;
            } else if self.accept("SHARD DURATION") {
                self.retention_ns()?;
            } else if self.accept("DEFAULT") {
                is_default = true;
            } else {
                break;
            }
        }

        let action = match duration {
            Some(retention_ns) if is_create => PolicyAction::Create(retention_ns),
            Some(retention_ns) => PolicyAction::SetDuration(retention_ns),
            None if is_create || self.position == start => return Err(self.unexpected("DURATION")),
            None => PolicyAction::KeepDuration,
        };
        Ok(Statement::RetentionPolicy(RetentionPolicy {
            name,
            database,
            action,
            is_default,
        }))
    }

    /// Parses a retention period. Returns `None` for `INF` and for zero, which mean unlimited.
    fn retention_ns(&mut self) -> Result<Option<i64>, String> {
        if self.accept("INF") {
            return Ok(None);
        }
        let duration = self.take(|token| match token {
            Token::Duration(ns) => Some(Some(*ns).filter(|ns| *ns > 0)),
            _ => None,
        });
        duration.ok_or_else(|| self.unexpected("duration"))
    }
}
