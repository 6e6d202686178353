//! Parser for `SELECT` statements and expressions.
//!
//! Every later stage recurses over the syntax tree. The two limits below bound its height.

use super::ast::{Expr, Field, Fill, Operator, Qualifier, Select, Sources};
use super::lexer::{Token, check_limit};
use super::parser::Parser;
use super::value::{Kind, Value};

/// Maximum nesting of parentheses, function calls, signs and subqueries.
const MAX_DEPTH: usize = 50;
/// Maximum number of binary operators per statement.
const MAX_OPERATORS: usize = 1_000;

const QUALIFIERS: [(&str, Qualifier); 7] = [
    ("field", Qualifier::Field),
    ("tag", Qualifier::Kind(Kind::Tag)),
    ("float", Qualifier::Kind(Kind::Float)),
    ("integer", Qualifier::Kind(Kind::Integer)),
    ("unsigned", Qualifier::Kind(Kind::Unsigned)),
    ("string", Qualifier::Kind(Kind::String)),
    ("boolean", Qualifier::Kind(Kind::Boolean)),
];

impl Parser<'_> {
    pub(super) fn select(&mut self) -> Result<Select, String> {
        self.expect("SELECT")?;
        let fields = self.list(Self::field)?;
        let target = self.clause("INTO", Self::target)?;

        self.expect("FROM")?;
        let sources = if self.is_at(0, "(") {
            Sources::Subqueries(self.list(Self::subquery)?)
        } else {
            Sources::Measurements(self.list(Self::measurement)?)
        };
        let condition = self.clause("WHERE", Self::expr)?;
        let dimensions = self.clause("GROUP BY", Self::exprs)?;

        Ok(Select {
            fields,
            target,
            sources,
            condition,
            dimensions: dimensions.unwrap_or_default(),
            fill: self.clause("fill (", Self::fill)?.unwrap_or(Fill::Null),
            is_descending: self.clause("ORDER BY", Self::direction)?,
            rows: self.page("LIMIT", "OFFSET")?,
            series: self.page("SLIMIT", "SOFFSET")?,
            zone: self.clause("tz (", Self::zone)?.filter(|z| !z.is_empty()),
        })
    }

    /// Parses `item` one level deeper.
    fn nested<T>(&mut self, item: fn(&mut Self) -> Result<T, String>) -> Result<T, String> {
        self.depth += 1;
        check_limit(self.depth, MAX_DEPTH, "levels of nesting", "max_depth")?;
        let parsed = item(self)?;
        self.depth -= 1;
        Ok(parsed)
    }

    fn parenthesized<T>(&mut self, item: fn(&mut Self) -> Result<T, String>) -> Result<T, String> {
        self.expect("(")?;
        let parsed = self.nested(item)?;
        self.expect(")")?;
        Ok(parsed)
    }

    fn subquery(&mut self) -> Result<Select, String> {
        self.parenthesized(Self::select)
    }

    fn field(&mut self) -> Result<Field, String> {
        Ok(Field {
            expr: self.expr()?,
            alias: self.clause("AS", Self::name)?.filter(|a| !a.is_empty()),
        })
    }

    /// Parses the rest of `fill(…)`.
    fn fill(&mut self) -> Result<Fill, String> {
        let start = self.position;
        let fill = match self.expr()? {
            Expr::Literal(value) if value.as_f64().is_some() => Some(Fill::Number(value)),
            Expr::Column(word, None) => match word.to_ascii_lowercase().as_str() {
                "null" => Some(Fill::Null),
                "none" => Some(Fill::None),
                "previous" => Some(Fill::Previous),
                "linear" => Some(Fill::Linear),
                _ => None,
            },
            _ => None,
        };
        let Some(fill) = fill else {
            self.position = start;
            return Err(self.unexpected("null, none, previous, linear or a number"));
        };
        self.expect(")")?;
        Ok(fill)
    }

    /// Parses the rest of `ORDER BY`, and returns whether the order is descending.
    pub(super) fn direction(&mut self) -> Result<bool, String> {
        let time = self.take(|token| match token {
            Token::Word(name) | Token::Quoted(name) if name.eq_ignore_ascii_case("time") => {
                Some(())
            }
            _ => None,
        });
        if self.accept("DESC") {
            Ok(true)
        } else if self.accept("ASC") || time.is_some() {
            Ok(false)
        } else {
            Err(self.unexpected("time, ASC or DESC"))
        }
    }

    /// Parses the rest of `tz('Zone/Name')`.
    fn zone(&mut self) -> Result<String, String> {
        let zone = self
            .take(|token| match token {
                Token::Literal(value) => value.as_str().map(str::to_owned),
                _ => None,
            })
            .ok_or_else(|| self.unexpected("string"))?;
        self.expect(")")?;
        Ok(zone)
    }

    pub(super) fn expr(&mut self) -> Result<Expr, String> {
        self.binary(0)
    }

    pub(super) fn exprs(&mut self) -> Result<Vec<Expr>, String> {
        self.list(Self::expr)
    }

    /// Parses an expression whose operators bind tighter than `precedence`.
    fn binary(&mut self, precedence: u8) -> Result<Expr, String> {
        let mut left = self.operand()?;
        loop {
            let operator = Operator::ALL.into_iter().find(|operator| {
                operator.precedence() > precedence && self.is_at(0, operator.text())
            });
            let Some(operator) = operator else {
                return Ok(left);
            };
            self.position += 1;
            self.operators += 1;
            check_limit(self.operators, MAX_OPERATORS, "operators", "max_operators")?;
            let right = match operator {
                Operator::Matches | Operator::NotMatches => {
                    let pattern = self.pattern();
                    Expr::Regex(pattern.ok_or_else(|| self.unexpected("regex"))?)
                }
                _ => self.binary(operator.precedence())?,
            };
            left = Expr::binary(operator, left, right);
        }
    }

    fn operand(&mut self) -> Result<Expr, String> {
        let constant = self.take(|token| match token {
            Token::Literal(value) => Some(Expr::Literal(value.clone())),
            Token::Duration(ns) => Some(Expr::Duration(*ns)),
            Token::Regex(pattern) => Some(Expr::Regex(pattern.clone())),
            _ => None,
        });

        if let Some(constant) = constant {
            Ok(constant)
        } else if self.is_at(0, "(") {
            self.parenthesized(Self::expr)
        } else if self.accept("*") {
            Ok(Expr::Wildcard(self.clause("::", Self::qualifier)?))
        } else if self.accept("+") {
            self.nested(Self::operand)
        } else if self.accept("-") {
            self.nested(Self::operand).map(negate)
        } else if self.accept("true") {
            Ok(Expr::Literal(Value::Boolean(true)))
        } else if self.accept("false") {
            Ok(Expr::Literal(Value::Boolean(false)))
        } else if !self.is_at(1, "(") && self.accept("DISTINCT") {
            Ok(Expr::Call("distinct".to_owned(), vec![self.column()?]))
        } else if self.is_at(1, "(") {
            let name = self.name()?.to_ascii_lowercase();
            let arguments = if self.accept("( )") {
                Vec::new()
            } else {
                self.parenthesized(Self::exprs)?
            };
            Ok(Expr::Call(name, arguments))
        } else {
            self.column()
        }
    }

    /// Parses a column. Unquoted dots are part of its name.
    fn column(&mut self) -> Result<Expr, String> {
        let mut name = self.name()?;
        while self.accept(".") {
            name.push('.');
            name.push_str(&self.name()?);
        }
        Ok(Expr::Column(name, self.clause("::", Self::qualifier)?))
    }

    fn qualifier(&mut self) -> Result<Qualifier, String> {
        for (name, qualifier) in QUALIFIERS {
            if self.accept(name) {
                return Ok(qualifier);
            }
        }
        Err(self.unexpected("tag, field, float, integer, unsigned, string or boolean"))
    }
}

fn negate(expr: Expr) -> Expr {
    let minus_one = Value::Integer(-1);
    match expr {
        Expr::Duration(ns) => Expr::Duration(-ns),
        Expr::Literal(value) if value.as_f64().is_some() => {
            Expr::Literal(value.calculate(Operator::Multiply, &minus_one))
        }
        other => Expr::binary(Operator::Multiply, Expr::Literal(minus_one), other),
    }
}
