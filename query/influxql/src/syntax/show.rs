//! Parser for the `SHOW` statements about measurements.

use super::ast::{Cardinality, Measurement, Page, Show, ShowKind, Statement};
use super::matcher::NameMatcher;
use super::parser::Parser;

impl Parser<'_> {
    /// Parses a `SHOW` statement about measurements, if one follows.
    pub(super) fn show(&mut self) -> Result<Option<Statement>, String> {
        let tag_values = || ShowKind::TagValues(NameMatcher::default());
        let countable = [
            ("SERIES", ShowKind::Series),
            ("MEASUREMENT", ShowKind::Measurements),
            ("TAG KEY", ShowKind::TagKeys),
            ("TAG VALUES", tag_values()),
            ("FIELD KEY", ShowKind::FieldKeys),
        ];
        for (name, kind) in countable {
            let is_exact = self.accept(&format!("SHOW {name} EXACT CARDINALITY"));
            if is_exact || self.accept(&format!("SHOW {name} CARDINALITY")) {
                return self.cardinality(kind, is_exact).map(Some);
            }
        }

        let listable = [
            ("SHOW SERIES", ShowKind::Series),
            ("SHOW MEASUREMENTS", ShowKind::Measurements),
            ("SHOW TAG KEYS", ShowKind::TagKeys),
            ("SHOW TAG VALUES", tag_values()),
            ("SHOW FIELD KEYS", ShowKind::FieldKeys),
        ];
        match listable.into_iter().find(|(name, _)| self.accept(name)) {
            Some((_, kind)) => self.listing(kind).map(Some),
            None => Ok(None),
        }
    }

    /// Parses the rest of a statement that lists objects.
    fn listing(&mut self, mut kind: ShowKind) -> Result<Statement, String> {
        let sources = self.show_sources(kind != ShowKind::Measurements)?;
        self.tag_keys(&mut kind)?;
        let condition = match kind {
            ShowKind::FieldKeys => None,
            _ => self.clause("WHERE", Self::expr)?,
        };

        // InfluxDB accepts `ORDER BY`, and `SLIMIT` in `SHOW TAG KEYS`, and ignores both.
        self.clause("ORDER BY", Self::direction)?;
        let page = self.page("LIMIT", "OFFSET")?;
        if kind == ShowKind::TagKeys {
            self.page("SLIMIT", "SOFFSET")?;
        }

        Ok(Statement::Show(Box::new(Show {
            kind,
            sources,
            condition,
            page,
        })))
    }

    /// Parses the rest of `SHOW … CARDINALITY`.
    fn cardinality(&mut self, mut counted: ShowKind, is_exact: bool) -> Result<Statement, String> {
        let has_from = self.is_at(0, "FROM") || (self.is_at(0, "ON") && self.is_at(2, "FROM"));
        let sources = self.show_sources(true)?;
        self.tag_keys(&mut counted)?;
        let condition = self.clause("WHERE", Self::expr)?;
        let dimensions = self.clause("GROUP BY", Self::exprs)?;
        let page = self.page("LIMIT", "OFFSET")?;

        let has_clause =
            has_from || condition.is_some() || dimensions.is_some() || page != Page::ALL;
        let has_estimate = matches!(counted, ShowKind::Series | ShowKind::Measurements);
        let cardinality = Cardinality {
            counted,
            is_estimate: has_estimate && !is_exact && !has_clause,
            dimensions: dimensions.unwrap_or_default(),
        };
        Ok(Statement::Show(Box::new(Show {
            kind: ShowKind::Cardinality(Box::new(cardinality)),
            sources,
            condition,
            page,
        })))
    }

    /// Parses `[ON database] [FROM … | WITH MEASUREMENT …]`.
    fn show_sources(&mut self, accepts_from: bool) -> Result<Vec<Measurement>, String> {
        let database = self.clause("ON", Self::name)?;
        let mut sources = if accepts_from && self.accept("FROM") {
            self.list(Self::measurement)?
        } else {
            let name = self.clause("WITH MEASUREMENT", Self::name_comparison)?;
            vec![name.map_or_else(Measurement::all, Measurement::unqualified)]
        };
        for source in sources.iter_mut().filter(|s| s.database.is_none()) {
            source.database.clone_from(&database);
        }
        Ok(sources)
    }

    /// Parses `WITH KEY …` if the statement is about tag values.
    fn tag_keys(&mut self, kind: &mut ShowKind) -> Result<(), String> {
        if let ShowKind::TagValues(tags) = kind {
            self.expect("WITH KEY")?;
            *tags = self.name_comparison()?;
        }
        Ok(())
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
}
