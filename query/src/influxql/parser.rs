//! Parser for the supported InfluxQL statements. It does not access the catalog.

use cluster::Permission;
use model::schema::TIME_COLUMN;

use super::lexer::{Token, tokenize};
use super::matcher::{NameMatcher, Pattern, TagCondition, WhereClause};

/// Maximum number of statements per request.
pub(super) const MAX_STATEMENTS: usize = 100;
/// Maximum number of regular expressions per request. Each one takes memory and time to compile.
pub(super) const MAX_PATTERNS: usize = 20;

/// A supported statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Statement {
    /// `CREATE DATABASE name [WITH [DURATION d] … [NAME policy]]`
    CreateDatabase {
        name: String,
        retention_ns: Option<i64>,
        policy: Option<String>,
    },
    /// `SHOW DATABASES`
    ShowDatabases,
    /// A `SHOW` statement that is scoped to one database.
    Show {
        database: Option<String>,
        show: ShowStatement,
    },
}

/// A database-scoped `SHOW` statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ShowStatement {
    pub(super) kind: ShowKind,
    pub(super) tables: NameMatcher,
    /// Restricts the result to rows that satisfy these conditions.
    pub(super) conditions: WhereClause,
    pub(super) limit: usize,
    pub(super) offset: usize,
}

/// The kind of object that a `SHOW` statement lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ShowKind {
    Measurements,
    TagKeys,
    /// The values of the matching tags.
    TagValues(NameMatcher),
    FieldKeys,
    RetentionPolicies,
}

/// Error message for an unsupported statement.
pub(super) const UNSUPPORTED_STATEMENT: &str = "unsupported InfluxQL statement. Supported statements: CREATE DATABASE, SHOW DATABASES, SHOW \
     RETENTION POLICIES, SHOW MEASUREMENTS [WITH MEASUREMENT = m] [WHERE …], SHOW FIELD KEYS \
     [FROM m], SHOW TAG KEYS [FROM m] [WHERE …], SHOW TAG VALUES [FROM m] WITH KEY = k [WHERE …]; \
     with ON, LIMIT and OFFSET, with =, !=, =~ and !~ (IN for keys), and with WHERE \"tag\" = \
     'text' or =~ /pattern/, joined by AND and OR without parentheses. For anything else use SQL: \
     POST /sql?db=… or /api/v3/query_sql";

impl Statement {
    /// Returns the permission that the statement requires and the database it applies to.
    /// `database` is the default if the statement names none.
    pub(super) fn required_permission<'a>(
        &'a self,
        database: &'a str,
    ) -> Option<(Permission, &'a str)> {
        match self {
            Statement::CreateDatabase { name, .. } => Some((Permission::Write, name)),
            // Write-only clients send this too. The result is filtered by the client's access.
            Statement::ShowDatabases => None,
            Statement::Show { database: on, .. } => {
                Some((Permission::Read, on.as_deref().unwrap_or(database)))
            }
        }
    }

    /// Parses the semicolon-separated statements of the `q` parameter.
    pub(super) fn parse_all(q: &str) -> Result<Vec<Statement>, String> {
        let tokens = tokenize(q)?;
        if tokens
            .iter()
            .filter(|word| matches!(word, Token::Pattern(_)))
            .count()
            > MAX_PATTERNS
        {
            return Err(format!(
                "the query has more than {MAX_PATTERNS} regular expressions (limit max_regexes, \
                 fixed): send fewer at a time"
            ));
        }
        let mut statements = Vec::new();
        for tokens in tokens
            .split(|w| *w == Token::Symbol(';'))
            .filter(|w| !w.is_empty())
        {
            if statements.len() == MAX_STATEMENTS {
                return Err(format!(
                    "the query has more than {MAX_STATEMENTS} statements (limit max_statements, \
                     fixed): send fewer at a time"
                ));
            }
            let mut parser = StatementParser {
                tokens,
                position: 0,
                pattern_error: None,
            };
            let statement = parser
                .statement()
                .filter(|_| parser.position == tokens.len());
            let reason = || {
                parser
                    .pattern_error
                    .as_deref()
                    .unwrap_or(UNSUPPORTED_STATEMENT)
            };
            statements.push(statement.ok_or_else(|| format!("error parsing query: {}", reason()))?);
        }
        Ok(statements)
    }
}

struct StatementParser<'a> {
    tokens: &'a [Token],
    position: usize,
    /// The error from an invalid regular expression, if any.
    pattern_error: Option<String>,
}

impl StatementParser<'_> {
    fn keyword(&mut self, keyword: &str) -> Option<()> {
        match self.tokens.get(self.position) {
            Some(Token::Bare(word)) if word.eq_ignore_ascii_case(keyword) => self.position += 1,
            _ => return None,
        }
        Some(())
    }

    fn symbol(&mut self, symbol: char) -> Option<()> {
        (self.tokens.get(self.position) == Some(&Token::Symbol(symbol))).then(|| self.position += 1)
    }

    /// Consumes a multi-character operator.
    fn operator(&mut self, operator: &str) -> Option<()> {
        let end = self.position + operator.len();
        let same = self
            .tokens
            .get(self.position..end)?
            .iter()
            .zip(operator.chars())
            .all(|(word, symbol)| *word == Token::Symbol(symbol));
        same.then(|| self.position = end)
    }

    fn name(&mut self) -> Option<String> {
        let (Token::Bare(name) | Token::Quoted(name)) = self.tokens.get(self.position)? else {
            return None;
        };
        self.position += 1;
        Some(name.clone())
    }

    fn string_literal(&mut self) -> Option<String> {
        let Token::StringLiteral(text) = self.tokens.get(self.position)? else {
            return None;
        };
        self.position += 1;
        Some(text.clone())
    }

    fn pattern(&mut self) -> Option<Pattern> {
        let Token::Pattern(text) = self.tokens.get(self.position)? else {
            return None;
        };
        self.position += 1;
        Pattern::new(text)
            .map_err(|reason| self.pattern_error = Some(reason))
            .ok()
    }

    fn number(&mut self) -> Option<usize> {
        self.name()?.parse().ok()
    }

    fn statement(&mut self) -> Option<Statement> {
        if self.keyword("create").is_some() {
            self.keyword("database")?;
            let name = self.name()?;
            let (retention_ns, policy) = if self.keyword("with").is_some() {
                self.policy()?
            } else {
                (None, None)
            };
            return Some(Statement::CreateDatabase {
                name,
                retention_ns,
                policy,
            });
        }
        self.keyword("show")?;
        match self.keyword("databases") {
            Some(()) => Some(Statement::ShowDatabases),
            None => self.show(),
        }
    }

    /// Parses the rest of a database-scoped `SHOW`.
    fn show(&mut self) -> Option<Statement> {
        let mut kind = if self.keyword("measurements").is_some() {
            ShowKind::Measurements
        } else if self.keyword("retention").is_some() {
            self.keyword("policies")?;
            ShowKind::RetentionPolicies
        } else if self.keyword("field").is_some() {
            self.keyword("keys")?;
            ShowKind::FieldKeys
        } else {
            self.keyword("tag")?;
            match self.keyword("keys") {
                Some(()) => ShowKind::TagKeys,
                None => {
                    self.keyword("values")?;
                    ShowKind::TagValues(NameMatcher::default())
                }
            }
        };
        let database = if self.keyword("on").is_some() {
            Some(self.name()?)
        } else {
            None
        };
        let mut tables = NameMatcher::all();
        if !matches!(kind, ShowKind::Measurements | ShowKind::RetentionPolicies)
            && self.keyword("from").is_some()
        {
            tables = self.tables()?;
        }
        if kind == ShowKind::Measurements && self.keyword("with").is_some() {
            self.keyword("measurement")?;
            tables = self.comparison(StatementParser::name)?;
        }
        if let ShowKind::TagValues(tags) = &mut kind {
            self.keyword("with")?;
            self.keyword("key")?;
            if self.keyword("in").is_some() {
                self.symbol('(')?;
                *tags = NameMatcher::listed([self.name()?]);
                while self.symbol(',').is_some() {
                    tags.listed.insert(self.name()?);
                }
                self.symbol(')')?;
            } else {
                *tags = self.comparison(StatementParser::name)?;
            }
        }
        let takes_conditions = matches!(
            kind,
            ShowKind::Measurements | ShowKind::TagKeys | ShowKind::TagValues(_)
        );
        let conditions = if takes_conditions && self.keyword("where").is_some() {
            self.conditions()?
        } else {
            WhereClause::default()
        };
        let limit = if self.keyword("limit").is_some() {
            self.number()?
        } else {
            usize::MAX
        };
        let offset = if self.keyword("offset").is_some() {
            self.number()?
        } else {
            0
        };
        Some(Statement::Show {
            database,
            show: ShowStatement {
                kind,
                tables,
                conditions,
                limit,
                offset,
            },
        })
    }

    /// Parses `= name`, `!= name`, `=~ /pattern/` or `!~ /pattern/`. `name` parses the literal
    /// operand.
    fn comparison(&mut self, name: fn(&mut Self) -> Option<String>) -> Option<NameMatcher> {
        // Try the regex operators first, because `=` is a prefix of `=~`.
        for (operator, negated) in [("=~", false), ("!~", true)] {
            if self.operator(operator).is_some() {
                return Some(NameMatcher {
                    negated,
                    ..NameMatcher::matching(self.pattern()?)
                });
            }
        }
        for (operator, negated) in [("=", false), ("!=", true), ("<>", true)] {
            if self.operator(operator).is_some() {
                return Some(NameMatcher {
                    negated,
                    ..NameMatcher::listed([name(self)?])
                });
            }
        }
        None
    }

    /// Parses `"tag" = 'text' AND "tag" =~ /pattern/ OR …`.
    fn conditions(&mut self) -> Option<WhereClause> {
        let mut disjuncts = vec![vec![self.condition()?]];
        loop {
            if self.keyword("and").is_some() {
                let condition = self.condition()?;
                disjuncts
                    .last_mut()
                    .expect("the list is never empty")
                    .push(condition);
            } else if self.keyword("or").is_some() {
                disjuncts.push(vec![self.condition()?]);
            } else {
                return Some(WhereClause(disjuncts));
            }
        }
    }

    fn condition(&mut self) -> Option<TagCondition> {
        let tag = self.name().filter(|name| name != TIME_COLUMN)?;
        if self.operator("::").is_some() {
            self.keyword("tag")?;
        }
        Some(TagCondition {
            tag,
            values: self.comparison(StatementParser::string_literal)?,
        })
    }

    /// Parses a list of table names and patterns. In `policy.table`, `database.policy.table` and
    /// `database..table` only the last component is used.
    fn tables(&mut self) -> Option<NameMatcher> {
        let mut tables = NameMatcher::default();
        loop {
            if matches!(self.tokens.get(self.position), Some(Token::Pattern(_))) {
                tables.patterns.push(self.pattern()?);
            } else {
                let name = self.name()?;
                if self.symbol('.').is_some() {
                    self.symbol('.');
                    continue;
                }
                tables.listed.insert(name);
            }
            if self.symbol(',').is_none() {
                return Some(tables);
            }
        }
    }

    /// Parses `[DURATION d] [REPLICATION n] [SHARD DURATION d] [NAME n]`. Returns the duration and
    /// the name and ignores the other options.
    fn policy(&mut self) -> Option<(Option<i64>, Option<String>)> {
        let (mut retention_ns, mut name) = (None, None);
        let start = self.position;
        loop {
            if self.keyword("duration").is_some() {
                retention_ns = duration_ns(&self.name()?)?;
            } else if self.keyword("name").is_some() {
                name = Some(self.name()?);
            } else if self.keyword("replication").is_some() {
                self.name()?;
            } else if self.keyword("shard").is_some() {
                self.keyword("duration")?;
                self.name()?;
            } else {
                return (self.position > start).then_some((retention_ns, name));
            }
        }
    }
}

/// Parses a retention duration such as `90d` or `1h30m`. Returns `Some(None)` for `INF` or zero,
/// which mean unlimited, and `None` if `text` is invalid.
fn duration_ns(text: &str) -> Option<Option<i64>> {
    if text.eq_ignore_ascii_case("inf") {
        return Some(None);
    }
    let mut total: i64 = 0;
    let mut rest = text;
    while !rest.is_empty() {
        let digits = rest.len() - rest.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        let (number, after) = rest.split_at(digits);
        let unit = after.len() - after.trim_start_matches(|c: char| c.is_alphabetic()).len();
        let ns: i64 = match &after[..unit] {
            "ns" => 1,
            "u" | "µ" | "us" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            "d" => 86_400_000_000_000,
            "w" => 604_800_000_000_000,
            _ => return None,
        };
        total = total.checked_add(number.parse::<i64>().ok()?.checked_mul(ns)?)?;
        rest = &after[unit..];
    }
    Some(Some(total).filter(|&ns| ns > 0))
}
