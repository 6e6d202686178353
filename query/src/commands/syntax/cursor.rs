//! A cursor over the tokens of a statement, with the elements that all commands share.

use std::ops::Range;

use datafusion::sql::sqlparser::tokenizer::{Location, Token, TokenWithSpan};

use crate::Result;
use crate::error::{Error, SqlPosition};
use crate::names::CATALOG;

/// A table name, optionally qualified with a database other than the request's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableName {
    pub database: Option<String>,
    pub table: String,
}

/// Returns the parts of `sql` at `ranges`, which are in order.
pub(super) fn slices<'a>(sql: &'a str, ranges: &[Range<Location>]) -> Vec<&'a str> {
    let mut rest = sql.chars();
    let mut location = (1, 1);
    let mut offset_of = |target: Location| {
        while location < (target.line, target.column)
            && let Some(character) = rest.next()
        {
            location = match character {
                '\n' => (location.0 + 1, 1),
                _ => (location.0, location.1 + 1),
            };
        }
        sql.len() - rest.as_str().len()
    };
    let slice = |range: &Range<Location>| &sql[offset_of(range.start)..offset_of(range.end)];
    ranges.iter().map(slice).collect()
}

/// A cursor over the tokens of a statement.
#[derive(Clone)]
pub(super) struct TokenCursor<'a> {
    pub tokens: &'a [TokenWithSpan],
    pub position: usize,
    /// The client's name for the request's database, such as `public`.
    pub database_alias: Option<&'a str>,
    /// The client's name for the catalog. In PostgreSQL, that is the request's database.
    pub catalog_alias: Option<&'a str>,
}

impl TokenCursor<'_> {
    pub(super) fn peek(&self) -> Option<&Token> {
        self.tokens
            .get(self.position)
            .map(|t| &t.token)
            .filter(|t| **t != Token::EOF)
    }

    /// Consumes the next token if it is an unquoted word, and returns it in upper case.
    pub(super) fn next_word(&mut self) -> Option<String> {
        match self.peek() {
            Some(Token::Word(word)) if word.quote_style.is_none() => {
                let word = word.value.to_ascii_uppercase();
                self.position += 1;
                Some(word)
            }
            _ => None,
        }
    }

    pub(super) fn peek_keyword(&self, word: &str) -> bool {
        matches!(self.peek(), Some(Token::Word(w)) if w.quote_style.is_none() && w.value.eq_ignore_ascii_case(word))
    }

    pub(super) fn consume_keyword(&mut self, word: &str) -> bool {
        let matched = self.peek_keyword(word);
        self.position += usize::from(matched);
        matched
    }

    /// Consumes `words` if all of them follow.
    pub(super) fn consume_keywords(&mut self, words: &[&str]) -> bool {
        let mut ahead = self.clone();
        let matched = words.iter().all(|word| ahead.consume_keyword(word));
        if matched {
            self.position = ahead.position;
        }
        matched
    }

    pub(super) fn consume_token(&mut self, token: &Token) -> bool {
        let matched = self.peek() == Some(token);
        self.position += usize::from(matched);
        matched
    }

    pub(super) fn expect_keyword(&mut self, word: &str) -> Result<bool> {
        if self.consume_keyword(word) {
            Ok(true)
        } else {
            Err(self.expected_error(word))
        }
    }

    pub(super) fn expect_token(&mut self, token: &Token) -> Result<()> {
        if self.consume_token(token) {
            Ok(())
        } else {
            Err(self.expected_error(&token.to_string()))
        }
    }

    /// Parses a bare or double-quoted identifier.
    pub(super) fn parse_identifier(&mut self, expected: &str) -> Result<String> {
        match self.peek() {
            Some(Token::Word(word)) => {
                let name = word.value.clone();
                self.position += 1;
                Ok(name)
            }
            _ => Err(self.expected_error(expected)),
        }
    }

    /// Parses `[[catalog.]database.]table`, with the names that a query accepts.
    pub(super) fn parse_table_name(&mut self) -> Result<TableName> {
        let start = self.position;
        let mut parts = vec![self.parse_identifier("a table name")?];
        while parts.len() < 3 && self.consume_token(&Token::Period) {
            parts.push(self.parse_identifier("a table name")?);
        }

        if let [catalog, database, table] = &parts[..]
            && catalog != CATALOG
            && Some(catalog.as_str()) != self.catalog_alias
        {
            let message = format!(
                "cannot use the catalog {catalog} here: write {database}.{table}, or \
                 {catalog}.{table} if {catalog} is the database"
            );
            return Err(Error::sql_at(message, self.tokens[start].span.start));
        }
        let table = parts.pop().unwrap_or_default();
        let database = parts.pop();
        Ok(TableName {
            database: database.filter(|name| Some(name.as_str()) != self.database_alias),
            table,
        })
    }

    pub(super) fn parse_optional_table(&mut self) -> Result<Option<TableName>> {
        if self.consume_keyword("TABLE") {
            self.parse_table_name().map(Some)
        } else {
            Ok(None)
        }
    }

    /// Parses a string or number literal.
    pub(super) fn parse_literal(&mut self) -> Option<String> {
        let text = match self.peek() {
            Some(Token::SingleQuotedString(text) | Token::Number(text, _)) => text.clone(),
            _ => return None,
        };
        self.position += 1;
        Some(text)
    }

    /// Parses one or more comma-separated items.
    pub(super) fn parse_list<T>(
        &mut self,
        mut parse_item: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        let mut items = vec![parse_item(self)?];
        while self.consume_token(&Token::Comma) {
            items.push(parse_item(self)?);
        }
        Ok(items)
    }

    /// Consumes `IF NOT EXISTS` if it follows.
    pub(super) fn parse_if_not_exists(&mut self) -> Result<bool> {
        Ok(self.consume_keyword("IF")
            && self.expect_keyword("NOT")?
            && self.expect_keyword("EXISTS")?)
    }

    pub(super) fn expect_end(&mut self) -> Result<()> {
        while self.consume_token(&Token::SemiColon) {}
        match self.peek() {
            None => Ok(()),
            Some(_) => Err(self.expected_error("the end of the statement")),
        }
    }

    pub(super) fn expected_error(&self, expected: &str) -> Error {
        let found = self
            .peek()
            .map_or("the end".to_owned(), ToString::to_string);
        let location = self
            .tokens
            .get(self.position)
            .map(|t| t.span.start)
            .or(self.tokens.last().map(|t| t.span.end));
        let position = location.map(|at| SqlPosition {
            line: at.line,
            column: at.column,
        });
        Error::sql_with_position(format!("expected {expected}, found {found}"), position)
    }
}
