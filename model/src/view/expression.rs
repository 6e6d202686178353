//! An expression of one row, as a view stores it (docs/design/file-formats.md).
//!
//! The meaning of SQL text depends on the dialect of a release. An expression is therefore stored as
//! the operations to which it was resolved, with every cast and function named. The `query` crate
//! writes and evaluates them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::declared_type::DeclaredType;
use crate::ids::ColumnId;
use crate::plain_view::ZoneRules;
use crate::schema::{ColumnKind, ColumnType, TIME_COLUMN, TableSchema};
use crate::text::quote_identifier;

/// A column that an expression reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpressionInput {
    /// The tag or field; `None` for the time.
    pub column: Option<ColumnId>,
    /// Whether it was an integer field when the expression was resolved.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_integer: bool,
}

/// A part of the SQL of an expression.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum TextPart {
    /// The current name of the input at this position.
    Input(usize),
    /// The text between two names.
    Sql(Arc<str>),
}

/// An expression as it was written, in a form that follows renames.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpressionText {
    /// The columns, each once.
    pub inputs: Vec<ExpressionInput>,
    /// The SQL.
    pub parts: Vec<TextPart>,
}

impl ExpressionText {
    /// Returns the tags and fields among the inputs.
    pub fn columns(&self) -> impl Iterator<Item = ColumnId> {
        self.inputs.iter().filter_map(|input| input.column)
    }

    /// Returns the current name of each input.
    pub fn names<'a>(&self, table: &'a TableSchema) -> Vec<&'a str> {
        let name = |input: &ExpressionInput| match input.column {
            Some(id) => table.column_by_id(id).map_or("", |column| &*column.name),
            None => TIME_COLUMN,
        };
        self.inputs.iter().map(name).collect()
    }

    /// Returns the SQL, with the current names of the columns.
    pub fn to_sql(&self, table: &TableSchema) -> String {
        let names = self.names(table);
        let to_sql = |part: &TextPart| match part {
            TextPart::Input(position) => quote_identifier(names.get(*position).unwrap_or(&"")),
            TextPart::Sql(sql) => sql.to_string(),
        };
        self.parts.iter().map(to_sql).collect()
    }
}

/// One step of an expression in postfix order. It replaces the latest results, its operands, with its
/// own. A tree would exceed the nesting that the decoder of the metadata allows.
///
/// Types have the names that Arrow gives them, such as `Float64`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    /// The input at this position.
    Input(usize),
    /// A constant: its type, and its text unless it is NULL.
    Constant(String, Option<String>),
    /// An operator such as `+`, `IS NULL` or `NOT IN`, and the number of its operands.
    Operator(String, usize),
    /// A scalar function, and the number of its arguments.
    Call(String, usize),
    /// The conversion to a type.
    Cast(String),
    /// The conversion to a type, or else NULL.
    TryCast(String),
    /// `LIKE`, `ILIKE` or `SIMILAR TO`, of a value and a pattern.
    Match {
        /// Whether it is `SIMILAR TO`.
        is_similar_to: bool,
        /// Whether it has `NOT`.
        is_negated: bool,
        /// Whether it is `ILIKE`.
        ignores_case: bool,
        /// The character of `ESCAPE`.
        escape: Option<char>,
    },
    /// `CASE`, with its operands in the order of SQL.
    Case {
        /// Whether a value follows `CASE`.
        has_operand: bool,
        /// The number of `WHEN` clauses.
        branches: usize,
        /// Whether it has `ELSE`.
        has_else: bool,
    },
}

/// An immutable expression of the tags, the fields and the time of one row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowExpression {
    /// Its columns and its SQL.
    pub text: ExpressionText,
    /// The rules by which the SQL is read.
    pub zone_rules: ZoneRules,
    /// Its meaning, unless it [has been widened](RowExpression::is_widened).
    pub operations: Vec<Operation>,
    /// The type in which the results of the operations are stored.
    pub stored: ColumnType,
    /// The type for which those stand, if they are times or dates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declared: Option<DeclaredType>,
    /// Whether it fails for a row that lacks one of its fields, as a state of several fields does.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_all_fields: bool,
}

impl RowExpression {
    /// Returns whether an integer field among the inputs has become a float. The operations are then
    /// those for another type, and the text must be resolved again.
    pub fn is_widened(&self, table: &TableSchema) -> bool {
        let integers = self.text.inputs.iter().filter(|input| input.is_integer);
        let mut fields = integers.filter_map(|input| table.column_by_id(input.column?));
        fields.any(|field| field.kind == ColumnKind::Field(ColumnType::F64))
    }

    /// Returns the type in which the results are stored now. Integers are widened with any input.
    pub fn value_type(&self, table: &TableSchema) -> ColumnType {
        if self.stored.is_integer() && self.declared.is_none() && self.is_widened(table) {
            ColumnType::F64
        } else {
            self.stored
        }
    }
}
