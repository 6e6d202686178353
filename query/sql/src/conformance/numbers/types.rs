//! The type that a number has in PostgreSQL, next to its representation here.
//!
//! The two differ for example for `sum` of integers, which is an integer here and a `numeric` there.
//! That shows only when the value is divided or rounded, possibly many plan nodes later.

use std::collections::HashMap;
use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Column, DFSchema, ScalarValue};
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan};

use crate::indexed_schema::IndexedSchema;
use crate::workarounds::temporal::years::is_extract;

/// A type of PostgreSQL. An operation on two of them has the greater one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PostgresType {
    /// `smallint` or `integer`.
    #[default]
    Integer,
    Bigint,
    Numeric,
    Float,
}

/// The form of a value here. An operation on two of them has the greater one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Representation {
    #[default]
    Integer,
    /// An integer whose quotient keeps all its digits, as a decimal.
    ExactInteger,
    Decimal,
    /// A float that is computed from integers alone.
    Quotient,
    Float,
}

/// Both types of a number, or of the elements of a list. Any other value has the default, which
/// does not affect an operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct NumberType {
    pub postgres: PostgresType,
    pub representation: Representation,
}

impl NumberType {
    fn new(postgres: PostgresType, representation: Representation) -> NumberType {
        NumberType {
            postgres,
            representation,
        }
    }

    /// Returns the types of a value about which only its Arrow type is known.
    pub(super) fn of(data_type: &DataType) -> NumberType {
        use PostgresType::{Bigint, Float, Numeric};
        match data_type {
            DataType::List(element) => NumberType::of(element.data_type()),
            DataType::Int64 | DataType::UInt64 => NumberType::new(Bigint, Representation::Integer),
            _ if data_type.is_decimal() => NumberType::new(Numeric, Representation::Decimal),
            _ if data_type.is_floating() => NumberType::new(Float, Representation::Float),
            _ => NumberType::default(),
        }
    }

    /// Returns the types of an operation on both numbers.
    pub(super) fn combine(self, other: NumberType) -> NumberType {
        NumberType::new(
            self.postgres.max(other.postgres),
            self.representation.max(other.representation),
        )
    }

    pub(super) fn is_float(self) -> bool {
        self.representation >= Representation::Quotient
    }

    /// Returns whether the number is a float here, and a `numeric` in PostgreSQL.
    pub(super) fn is_numeric_as_float(self) -> bool {
        self.is_float() && self.postgres == PostgresType::Numeric
    }
}

/// The columns of a plan node.
#[derive(Clone)]
pub(super) struct Relation {
    pub schema: IndexedSchema,
    /// The types of each field of `schema`.
    pub types: Vec<NumberType>,
}

impl Relation {
    /// Returns the first of `relations` that has `column`, and its position there.
    pub(super) fn find<'a>(
        mut relations: impl Iterator<Item = &'a Relation>,
        column: &Column,
    ) -> Option<(&'a Relation, usize)> {
        relations.find_map(|relation| Some((relation, relation.schema.position(column)?)))
    }
}

/// The types of the first column of each subquery, by the address of its plan.
pub(super) type SubqueryTypes = HashMap<*const LogicalPlan, NumberType>;

/// Everything that the expressions of one plan node can refer to.
pub(super) struct Scope<'a> {
    /// The columns of all inputs.
    pub schema: &'a DFSchema,
    pub inputs: &'a [Relation],
    /// The relations of the enclosing queries, with the innermost last.
    pub outer: &'a [Relation],
    pub subqueries: Option<&'a SubqueryTypes>,
}

impl<'a> Scope<'a> {
    /// Returns a scope in which only the Arrow types of columns are known.
    pub(super) fn of_schema(schema: &'a DFSchema) -> Scope<'a> {
        Scope {
            schema,
            inputs: &[],
            outer: &[],
            subqueries: None,
        }
    }

    /// Returns the Arrow type of `expr`. Before type coercion it may have none yet.
    pub(super) fn data_type(&self, expr: &Expr) -> DataType {
        expr.get_type(self.schema).unwrap_or(DataType::Null)
    }

    /// Returns the types of the column that selects `expr`.
    pub(super) fn column_type(&self, expr: &Expr) -> NumberType {
        match expr {
            Expr::Alias(alias) => self.column_type(&alias.expr),
            // Such a column stands for data, whose integers have 64 bits.
            Expr::Literal(ScalarValue::Int64(_), _) => NumberType::of(&DataType::Int64),
            _ => self.type_of(expr),
        }
    }

    /// Returns the types of `expr`. It recurses only into calls and casts, because a chain of
    /// operators can be long.
    pub(super) fn type_of(&self, expr: &Expr) -> NumberType {
        let mut result = NumberType::default();
        let mut pending = vec![expr];
        while let Some(part) = pending.pop() {
            match part {
                Expr::Alias(alias) => pending.push(&alias.expr),
                Expr::Negative(operand) => pending.push(operand),
                Expr::BinaryExpr(binary) if binary.op.is_numerical_operators() => {
                    pending.extend([&*binary.left, &*binary.right]);
                }
                // Type coercion is slow for a long condition, which is no number anyway.
                Expr::BinaryExpr(binary) if binary.op.is_logic_operator() => {}
                Expr::Case(case) => {
                    pending.extend(case.when_then_expr.iter().map(|(_, value)| &**value));
                    pending.extend(case.else_expr.as_deref());
                }
                operand => result = result.combine(self.type_of_operand(operand)),
            }
        }
        result
    }

    fn type_of_operand(&self, operand: &Expr) -> NumberType {
        let of_column = |(relation, index): (&Relation, usize)| relation.types[index];
        let known = match operand {
            Expr::Column(column) => Relation::find(self.inputs.iter(), column).map(of_column),
            Expr::OuterReferenceColumn(_, column) => {
                Relation::find(self.outer.iter().rev(), column).map(of_column)
            }
            Expr::ScalarSubquery(query) => self
                .subqueries
                .and_then(|types| types.get(&Arc::as_ptr(&query.subquery)).copied()),
            Expr::Literal(ScalarValue::Int64(Some(value)), _) if i32::try_from(*value).is_ok() => {
                Some(NumberType::default())
            }
            Expr::Literal(ScalarValue::Float64(_), _) => Some(NumberType::new(
                PostgresType::Numeric,
                Representation::Float,
            )),
            _ if let Some(number) = self.marked_number(operand) => {
                let representation = self.type_of(number).representation;
                Some(NumberType::new(
                    PostgresType::Numeric,
                    representation.max(Representation::Quotient),
                ))
            }
            Expr::ScalarFunction(call) if call.name() == "date_part" => {
                let mut field = NumberType::of(&self.data_type(operand));
                field.postgres = if is_extract(&call.func) {
                    PostgresType::Numeric
                } else {
                    PostgresType::Float
                };
                Some(field)
            }
            Expr::ScalarFunction(call) => self.type_of_call(operand, call.name(), &call.args),
            Expr::AggregateFunction(call) => {
                self.type_of_call(operand, call.func.name(), &call.params.args)
            }
            Expr::WindowFunction(call) => {
                self.type_of_call(operand, call.fun.name(), &call.params.args)
            }
            _ => None,
        };
        known.unwrap_or_else(|| NumberType::of(&self.data_type(operand)))
    }

    /// Returns the types of `call`, unless they follow from its Arrow type.
    fn type_of_call(&self, call: &Expr, name: &str, arguments: &[Expr]) -> Option<NumberType> {
        use PostgresType::{Bigint, Float, Integer, Numeric};

        let first = arguments.first()?;
        let own = || NumberType::of(&self.data_type(call)).representation;
        Some(match name {
            // A materialized view computes its sums with the functions `+` and `*`.
            "abs" | "coalesce" | "gcd" | "greatest" | "lcm" | "least" | "make_array" | "nullif"
            | "nvl" | "+" | "*" => {
                let types = arguments.iter().map(|value| self.type_of(value));
                types.fold(NumberType::default(), NumberType::combine)
            }
            "any_value" | "arg_max" | "arg_min" | "array_agg" | "array_element" | "first"
            | "first_value" | "lag" | "last" | "last_value" | "lead" | "locf" | "max" | "min"
            | "mode" | "nth_value" | "percentile_disc" => self.type_of(first),
            "sum" => {
                let mut sum = self.type_of(first);
                sum.postgres = match sum.postgres {
                    Integer => Bigint,
                    other => other.max(Numeric),
                };
                sum
            }
            "avg" | "stddev" | "stddev_pop" | "var" | "var_pop" => {
                NumberType::new(self.type_of(first).postgres.max(Numeric), own())
            }
            "factorial" => NumberType::new(Numeric, Representation::ExactInteger),
            "ceil" | "floor" | "round" | "trunc" => {
                let value = self.type_of(first);
                // Before type coercion, a `CASE` or a union may show a narrower type than it has.
                let representation = own().max(value.representation);
                match (arguments.len(), value.postgres) {
                    (1, Integer | Bigint) => NumberType::new(Float, representation),
                    (1, postgres) => NumberType::new(postgres, representation),
                    (_, postgres) => NumberType::new(
                        postgres.max(Numeric),
                        representation.max(Representation::ExactInteger),
                    ),
                }
            }
            _ => return None,
        })
    }

    /// Returns the operand of `expr`, if that is the result of [`numeric_as_float`].
    pub(super) fn marked_number<'e>(&self, expr: &'e Expr) -> Option<&'e Expr> {
        match expr {
            Expr::TryCast(cast) if *cast.field.data_type() == DataType::Float64 => {
                Some(&*cast.expr).filter(|number| self.data_type(number).is_numeric())
            }
            _ => None,
        }
    }
}

/// Converts `number` to a float that stands for a `numeric`.
///
/// The mark is `TRY_CAST`, which PostgreSQL lacks and which cannot fail here. Like a cast, it does
/// not show in the name of a column, and nodes of every release can evaluate it.
pub(super) fn numeric_as_float(number: Expr) -> Expr {
    datafusion::logical_expr::try_cast(number, DataType::Float64)
}
