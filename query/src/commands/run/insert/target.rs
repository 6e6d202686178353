//! The columns that the result of a query is written to.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, FieldRef, Schema};
use datafusion::logical_expr::{Expr, LogicalPlan, Projection, cast};
use datafusion::sql::sqlparser::ast::{
    self, CastKind, ExactNumberInfo, Ident, SelectItem, SetExpr, TimezoneInfo, Value,
};
use model::schema::TIME_COLUMN;
use model::{ColumnType, DeclaredType, TableSchema};
use sql::session_zone::INSTANT;

use crate::Result;
use crate::catalog::parser::StatementRewrite;
use crate::commands::columns::{self, ColumnDef, Role};
use crate::error::{Error, SqlErrorCause};
use crate::execution::describe::parameter_field;

/// The columns of an existing table that an `INSERT` may write, by position.
pub(super) struct Candidates {
    columns: Vec<ColumnDef>,
    /// The columns of `SELECT *`, with and without the since columns. Empty if the statement lists
    /// its columns.
    wildcards: Vec<Vec<ColumnDef>>,
    is_attribute_table: bool,
}

impl Candidates {
    /// Returns the `listed` columns, or else all but the since columns in their declared order.
    pub(super) fn new(table: &TableSchema, listed: &[String]) -> Result<Candidates> {
        if !listed.is_empty() {
            let columns = listed.iter().map(|name| find_column(table, name));
            return Ok(Candidates {
                columns: columns.collect::<Result<_>>()?,
                wildcards: Vec::new(),
                is_attribute_table: table.is_attribute_table,
            });
        }

        let wildcard = columns::wildcard_order(table);
        Ok(Candidates {
            columns: columns::without_since(table, columns::declared_order(table)),
            wildcards: vec![columns::without_since(table, wildcard.clone()), wildcard],
            is_attribute_table: table.is_attribute_table,
        })
    }

    /// Returns `columns` as the targets of a `VALUES` list that has only some of a statement's.
    pub(super) fn for_values(columns: Vec<ColumnDef>) -> Candidates {
        Candidates {
            columns,
            wildcards: Vec::new(),
            is_attribute_table: false,
        }
    }

    /// Returns the columns for rows that have a value for each.
    pub(super) fn into_all(self) -> Result<Vec<ColumnDef>> {
        validate(&self.columns, self.is_attribute_table)?;
        Ok(self.columns)
    }

    /// Returns the target of each column of a query with `schema`. As in PostgreSQL, a query may
    /// omit the last columns unless they are listed.
    pub(super) fn resolve(self, schema: &Schema) -> Result<Vec<ColumnDef>> {
        let is_listed = self.wildcards.is_empty();
        // `SELECT *` from a table with the same columns may differ from the declared order.
        let wildcard = self.wildcards.into_iter().find(|wildcard| {
            let names = schema.fields().iter().map(|field| field.name());
            names.eq(wildcard.iter().map(|column| &column.name))
        });
        let mut columns = wildcard.unwrap_or(self.columns);

        let given = schema.fields().len();
        let expected = columns.len();
        if given > expected || (given < expected && is_listed) {
            return Err(Error::sql(format!(
                "INSERT has {given} values per row, but {expected} target columns: list one \
                 column for each value"
            )));
        }
        columns.truncate(given);
        validate(&columns, self.is_attribute_table)?;
        Ok(columns)
    }
}

impl StatementRewrite for Candidates {
    /// Removes two rules of queries that do not apply to `INSERT`: that the columns of a `SELECT`
    /// have distinct names, and that a literal in `VALUES` has a type of its own.
    fn rewrite(&self, statement: &mut ast::Statement) {
        let ast::Statement::Query(query) = statement else {
            return;
        };
        match &mut *query.body {
            SetExpr::Select(select) => name_repeated_items(&mut select.projection),
            SetExpr::Values(values) => {
                for row in &mut values.rows {
                    for (value, column) in row.content.iter_mut().zip(&self.columns) {
                        assign_literal_type(value, column.role);
                    }
                }
            }
            _ => {}
        }
    }
}

fn validate(columns: &[ColumnDef], is_attribute_table: bool) -> Result<()> {
    if is_attribute_table {
        columns::validate_attributes(columns)
    } else {
        columns::validate(columns)
    }
}

fn find_column(table: &TableSchema, name: &str) -> Result<ColumnDef> {
    if name == TIME_COLUMN && !table.is_attribute_table {
        return Ok(ColumnDef::time());
    }
    let column = table.column(name).map(ColumnDef::from);
    column.ok_or_else(|| Error::Sql {
        message: format!(
            "column '{name}' not found in table '{}': INSERT does not add columns, but line \
             protocol and JSON do",
            table.name
        ),
        position: None,
        cause: SqlErrorCause::ColumnNotFound(name.to_owned()),
    })
}

fn name_repeated_items(items: &mut [SelectItem]) {
    let mut seen = HashSet::new();
    for (position, item) in items.iter_mut().enumerate() {
        if let SelectItem::UnnamedExpr(expr) = item
            && !seen.insert(expr.to_string())
        {
            *item = SelectItem::ExprWithAlias {
                expr: expr.clone(),
                alias: Ident::with_quote('"', format!("column {}", position + 1)),
            };
        }
    }
}

/// Gives a string or number literal the type of its column, so that it fits with the other rows.
/// `constants` applies the same rules without a syntax tree.
pub(crate) fn assign_literal_type(value: &mut ast::Expr, role: Role) {
    let literal = match value {
        ast::Expr::Value(literal) => literal,
        // Otherwise the instants in other rows would become wall-clock times, which may be ambiguous.
        ast::Expr::Cast { data_type, .. }
        | ast::Expr::TypedString(ast::TypedString { data_type, .. })
            if role.is_instant()
                && matches!(
                    data_type,
                    ast::DataType::Timestamp(_, TimezoneInfo::None | TimezoneInfo::WithoutTimeZone)
                ) =>
        {
            return cast_value(value, ast::DataType::Timestamp(None, TimezoneInfo::Tz));
        }
        _ => return,
    };

    let data_type = match (&literal.value, role) {
        (Value::Number(digits, _), Role::Tag | Role::Field(ColumnType::Str)) => {
            literal.value = Value::SingleQuotedString(digits.clone());
            return;
        }
        (Value::SingleQuotedString(_), role) => match role {
            Role::Time | Role::Declared(DeclaredType::Timestamp) => {
                ast::DataType::Timestamp(None, TimezoneInfo::Tz)
            }
            Role::Declared(DeclaredType::Date) => ast::DataType::Date,
            Role::Field(ColumnType::F64) | Role::Declared(DeclaredType::Real) => {
                ast::DataType::Double(ExactNumberInfo::None)
            }
            Role::Field(ColumnType::I64) | Role::Declared(DeclaredType::Integer) => {
                ast::DataType::BigInt(None)
            }
            Role::Field(ColumnType::U64) => ast::DataType::BigIntUnsigned(None),
            Role::Field(ColumnType::Bool) => ast::DataType::Boolean,
            Role::Tag | Role::Field(ColumnType::Str) => return,
        },
        _ => return,
    };
    cast_value(value, data_type);
}

fn cast_value(value: &mut ast::Expr, data_type: ast::DataType) {
    *value = ast::Expr::Cast {
        kind: CastKind::Cast,
        expr: Box::new(value.clone()),
        data_type,
        array: false,
        format: None,
    };
}

/// Casts the columns of `query` that become instants or dates, so that the session's zone applies.
/// `columns` is empty for a new table.
pub(super) fn with_instants(query: LogicalPlan, columns: &[ColumnDef]) -> Result<LogicalPlan> {
    let mut values = Vec::new();
    for (position, (table, field)) in query.schema().iter().enumerate() {
        let role = match columns.get(position) {
            Some(column) => Some(column.role),
            None => ColumnDef::for_field(field, false).ok().map(|new| new.role),
        };
        let value = Expr::Column((table, field).into());
        values.push(
            match role.and_then(|role| zoned_type(field.data_type(), role)) {
                Some(target) => cast(value, target).alias_qualified(table.cloned(), field.name()),
                None => value,
            },
        );
    }
    Ok(LogicalPlan::Projection(Projection::try_new(
        values,
        Arc::new(query),
    )?))
}

/// Returns the type of `role`, if the cast to it from `source` depends on the session's zone.
pub(crate) fn zoned_type(source: &DataType, role: Role) -> Option<DataType> {
    let is_timestamp = matches!(source, DataType::Timestamp(..));
    let is_local = source.is_string() || matches!(source, DataType::Date32 | DataType::Date64);
    match role {
        Role::Declared(DeclaredType::Date) => is_timestamp.then_some(DataType::Date32),
        _ => (role.is_instant() && (is_timestamp || is_local)).then_some(INSTANT),
    }
}

/// Returns the parameters that are whole values of `query`, with the types of their `columns`.
pub(crate) fn assigned_parameters(query: &LogicalPlan, columns: &[ColumnDef]) -> Vec<FieldRef> {
    let rows = match query {
        LogicalPlan::Values(values) => values.values.as_slice(),
        LogicalPlan::Projection(projection) => std::slice::from_ref(&projection.expr),
        _ => &[],
    };
    let mut parameters = Vec::new();
    for (value, column) in rows.iter().flat_map(|row| row.iter().zip(columns)) {
        // DataFusion casts each value to the common type of all rows.
        let value = match value {
            Expr::Cast(cast) => &*cast.expr,
            Expr::Alias(alias) => &*alias.expr,
            other => other,
        };
        if let Expr::Placeholder(placeholder) = value {
            parameters.push(parameter_field(&placeholder.id, column.role.data_type()));
        }
    }
    parameters
}

/// Returns the columns of a table for rows with `schema`. `from_tags` has a flag for each column.
pub(super) fn new_columns(schema: &Schema, from_tags: &[bool]) -> Result<Vec<ColumnDef>> {
    schema
        .fields()
        .iter()
        .zip(from_tags)
        .map(|(field, &is_tag)| ColumnDef::for_field(field, is_tag))
        .collect()
}
