//! The syntax tree of InfluxQL statements.

use super::continuous::ContinuousChange;
use super::matcher::{NameMatcher, Pattern};
use super::policy::{FirstPolicy, PolicyStatement};
use super::value::{Kind, Value};

/// A supported statement.
#[derive(Debug, PartialEq)]
pub(crate) enum Statement {
    /// `CREATE DATABASE name [WITH [DURATION d] … [NAME policy]]`
    CreateDatabase {
        name: String,
        policy: Option<FirstPolicy>,
    },
    /// `DROP DATABASE name`
    DropDatabase(String),
    /// `CREATE`, `ALTER` or `DROP RETENTION POLICY`
    RetentionPolicy(PolicyStatement),
    /// `SHOW DATABASES`
    ShowDatabases,
    /// `SHOW RETENTION POLICIES [ON database]`
    ShowRetentionPolicies { database: Option<String> },
    /// A `SHOW` statement about measurements.
    Show(Box<Show>),
    /// `SELECT`
    Select(Box<Select>),
    /// `SELECT` with a [`target`](Select::target)
    SelectInto(Box<Select>),
    /// `CREATE CONTINUOUS QUERY` or `DROP CONTINUOUS QUERY`
    ContinuousQuery(Box<ContinuousChange>),
    /// `SHOW CONTINUOUS QUERIES`
    ShowContinuousQueries,
    /// `DELETE` or `DROP SERIES`
    Delete(Box<Delete>),
    /// `DROP MEASUREMENT name`
    DropMeasurement(Measurement),
}

impl Statement {
    /// Returns whether the statement deletes, drops or overwrites something, or changes a retention.
    pub(crate) fn can_remove_data(&self) -> bool {
        !matches!(
            self,
            Statement::CreateDatabase { .. }
                | Statement::ShowDatabases
                | Statement::ShowContinuousQueries
                | Statement::ShowRetentionPolicies { .. }
                | Statement::Show(_)
                | Statement::Select(_)
        )
    }
}

/// A statement that deletes rows.
#[derive(Debug, PartialEq)]
pub(crate) struct Delete {
    /// Whether the statement is `DROP SERIES`, which takes no condition on time.
    pub is_drop_series: bool,
    pub sources: Vec<Measurement>,
    pub condition: Option<Expr>,
}

/// A `SHOW` statement about measurements.
#[derive(Debug, PartialEq)]
pub(crate) struct Show {
    pub kind: ShowKind,
    /// The measurements of `ON`, `FROM` and `WITH MEASUREMENT`. There is at least one entry.
    pub sources: Vec<Measurement>,
    pub condition: Option<Expr>,
    pub page: Page,
}

/// The kind of object that a `SHOW` statement lists.
#[derive(Debug, PartialEq)]
pub(crate) enum ShowKind {
    Measurements,
    TagKeys,
    /// The values of the matching tags.
    TagValues(NameMatcher),
    FieldKeys,
    Series,
    /// The number of objects of another kind.
    Cardinality(Box<Cardinality>),
}

/// The parts of `SHOW … CARDINALITY` that other `SHOW` statements lack.
#[derive(Debug, PartialEq)]
pub(crate) struct Cardinality {
    pub counted: ShowKind,
    /// Whether InfluxDB would estimate one number for the whole database.
    pub is_estimate: bool,
    /// The entries of `GROUP BY`.
    pub dimensions: Vec<Expr>,
}

/// A `SELECT` statement or a subquery.
#[derive(Debug, PartialEq)]
pub(crate) struct Select {
    pub fields: Vec<Field>,
    /// The measurement of `INTO`. That of the backreference `:MEASUREMENT` matches all names.
    pub target: Option<Measurement>,
    pub sources: Sources,
    pub condition: Option<Expr>,
    /// The entries of `GROUP BY`.
    pub dimensions: Vec<Expr>,
    pub fill: Fill,
    /// The direction of `ORDER BY`, if there is one.
    pub is_descending: Option<bool>,
    /// `LIMIT` and `OFFSET`, which count the rows of each series.
    pub rows: Page,
    /// `SLIMIT` and `SOFFSET`, which count the series of each measurement.
    pub series: Page,
    /// The argument of `tz()`.
    pub zone: Option<String>,
}

/// An entry of the `SELECT` list.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Field {
    pub expr: Expr,
    pub alias: Option<String>,
}

/// The `FROM` clause of a `SELECT`.
#[derive(Debug, PartialEq)]
pub(crate) enum Sources {
    Measurements(Vec<Measurement>),
    Subqueries(Vec<Select>),
}

/// `[[database.]policy.]name`, where the name may be a regular expression.
#[derive(Debug, PartialEq)]
pub(crate) struct Measurement {
    pub database: Option<String>,
    pub policy: Option<String>,
    pub name: NameMatcher,
}

impl Measurement {
    /// Returns the measurements called `name` in the request's database and retention policy.
    pub(crate) fn unqualified(name: NameMatcher) -> Measurement {
        Measurement {
            database: None,
            policy: None,
            name,
        }
    }

    /// Returns all measurements of the request's database and retention policy.
    pub(crate) fn all() -> Measurement {
        Measurement::unqualified(NameMatcher::all())
    }
}

/// A limit and an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Page {
    pub limit: usize,
    pub offset: usize,
}

impl Page {
    pub(crate) const ALL: Page = Page {
        limit: usize::MAX,
        offset: 0,
    };

    /// Returns the index after the last item of the page.
    pub(crate) fn end(self) -> usize {
        self.offset.saturating_add(self.limit)
    }

    pub(crate) fn contains(self, index: usize) -> bool {
        (self.offset..self.end()).contains(&index)
    }
}

/// The value of a time bucket without points.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Fill {
    Null,
    /// The bucket is omitted.
    None,
    Number(Value),
    Previous,
    Linear,
}

/// An expression. Parentheses are not represented.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Expr {
    Literal(Value),
    /// A duration in nanoseconds.
    Duration(i64),
    Column(String, Option<Qualifier>),
    Wildcard(Option<Qualifier>),
    Regex(Pattern),
    /// A function call. The name is in lower case.
    Call(String, Vec<Expr>),
    Binary(Operator, Box<Expr>, Box<Expr>),
}

impl Expr {
    pub(crate) fn binary(operator: Operator, left: Expr, right: Expr) -> Expr {
        Expr::Binary(operator, Box::new(left), Box::new(right))
    }

    /// Returns whether this is the time column.
    pub(crate) fn is_time(&self) -> bool {
        matches!(self, Expr::Column(name, _) if name.eq_ignore_ascii_case("time"))
    }

    /// Returns whether this is `*` or a regular expression.
    pub(crate) fn is_wildcard(&self) -> bool {
        matches!(self, Expr::Wildcard(_) | Expr::Regex(_))
    }

    /// Returns whether `predicate` holds for this expression or for any part of it.
    pub(crate) fn any(&self, predicate: &dyn Fn(&Expr) -> bool) -> bool {
        predicate(self)
            || match self {
                Expr::Call(_, arguments) => arguments.iter().any(|expr| expr.any(predicate)),
                Expr::Binary(_, left, right) => left.any(predicate) || right.any(predicate),
                _ => false,
            }
    }
}

/// The suffix `::field`, or a suffix that names a type, such as `::tag` or `::float`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Qualifier {
    Field,
    Kind(Kind),
}

impl Qualifier {
    pub(crate) const TAG: Qualifier = Qualifier::Kind(Kind::Tag);
}

/// A binary operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operator {
    Or,
    And,
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Matches,
    NotMatches,
    Add,
    Subtract,
    Multiply,
    Divide,
    Modulo,
    BitAnd,
    BitOr,
    BitXor,
}

impl Operator {
    pub(crate) const ALL: [Operator; 18] = [
        Operator::Or,
        Operator::And,
        Operator::Equal,
        Operator::NotEqual,
        Operator::Less,
        Operator::LessOrEqual,
        Operator::Greater,
        Operator::GreaterOrEqual,
        Operator::Matches,
        Operator::NotMatches,
        Operator::Add,
        Operator::Subtract,
        Operator::Multiply,
        Operator::Divide,
        Operator::Modulo,
        Operator::BitAnd,
        Operator::BitOr,
        Operator::BitXor,
    ];

    pub(crate) fn text(self) -> &'static str {
        match self {
            Operator::Or => "OR",
            Operator::And => "AND",
            Operator::Equal => "=",
            Operator::NotEqual => "!=",
            Operator::Less => "<",
            Operator::LessOrEqual => "<=",
            Operator::Greater => ">",
            Operator::GreaterOrEqual => ">=",
            Operator::Matches => "=~",
            Operator::NotMatches => "!~",
            Operator::Add => "+",
            Operator::Subtract => "-",
            Operator::Multiply => "*",
            Operator::Divide => "/",
            Operator::Modulo => "%",
            Operator::BitAnd => "&",
            Operator::BitOr => "|",
            Operator::BitXor => "^",
        }
    }

    /// Returns the binding strength. Higher binds tighter.
    pub(crate) fn precedence(self) -> u8 {
        match self {
            Operator::Or => 1,
            Operator::And => 2,
            Operator::Add | Operator::Subtract | Operator::BitOr | Operator::BitXor => 4,
            Operator::Multiply | Operator::Divide | Operator::Modulo | Operator::BitAnd => 5,
            _ => 3,
        }
    }

    pub(crate) fn is_bitwise(self) -> bool {
        matches!(self, Operator::BitAnd | Operator::BitOr | Operator::BitXor)
    }

    /// Returns whether the operator computes a value, as opposed to a condition.
    pub(crate) fn is_arithmetic(self) -> bool {
        self.precedence() >= Operator::Add.precedence()
    }
}
