//! Rejects SQL syntax that DataFusion 55.2 accepts but ignores or misinterprets, silently returning
//! the result of a different query:
//!
//! ```sql
//! -- https://github.com/apache/datafusion/issues/13563
//! SELECT count(*) FROM generate_series(1, 1000) TABLESAMPLE (0 PERCENT)
//! -- correct: 0
//! -- stock: 1000
//! ```
//!
//! Clauses that sqlparser parses only on request, such as `PREWHERE`, are already disabled in
//! `syntax::dialect`.
//!
//! The other constructs that DataFusion ignores or misinterprets:
//!
//! ```sql
//! SELECT * FROM (VALUES (1), (1)) EXCEPT ALL SELECT 1
//! -- correct: 1
//! -- stock: no rows
//!
//! SELECT * FROM (VALUES (1), (1)) INTERSECT ALL SELECT 1
//! -- correct: 1
//! -- stock: 1; 1
//!
//! SELECT count(*) FROM (VALUES (1), (2)) t(x) GROUP BY x GROUPING SETS (())
//! -- correct: error: not supported
//! -- stock: 1; 1
//!
//! SELECT count(*) FROM (SELECT DISTINCT ON (1) x FROM (VALUES (1), (2)) t(x))
//! -- correct: 2
//! -- stock: 1
//!
//! SELECT x FROM (FROM (VALUES (1)) t(x))
//! -- correct: 1
//! -- stock: error: No field named x
//!
//! SELECT count(*) FROM range(2) a JOIN range(2) b
//! -- correct: error: join condition
//! -- stock: 4
//!
//! SELECT * ILIKE 'a' FROM (VALUES (1, 2)) t(a, b)
//! -- correct: 1
//! -- stock: 1, 2
//!
//! SELECT x FROM (VALUES (1), (2)) t(x) START WITH x = 1 CONNECT BY x = 0
//! -- correct: 1
//! -- stock: 1; 2
//!
//! SELECT * FROM range(1) WITH ORDINALITY
//! -- correct: 0, 1
//! -- stock: 0
//!
//! WITH t(x) AS (VALUES (1)) SELECT x FROM t PARTITION (missing)
//! -- correct: error: missing
//! -- stock: 1
//!
//! SELECT 'abc' SIMILAR TO 'a%'
//! -- correct: true
//! -- stock: false
//!
//! SELECT cardinality('{a,b}'::TEXT[])
//! -- correct: 2
//! -- stock: 1
//!
//! SELECT sum(2)(x) FROM (VALUES (1)) t(x)
//! -- correct: error: not supported
//! -- stock: 1
//!
//! SELECT regr_count(DISTINCT x, x), count(x) FROM (VALUES (1), (1)) t(x)
//! -- correct: 1, 2
//! -- stock: 2, 2
//!
//! SELECT abs(1) FILTER (WHERE false)
//! -- correct: error: FILTER
//! -- stock: 1
//!
//! SELECT 'abc'::CHAR(1)
//! -- correct: a
//! -- stock: abc
//!
//! SELECT 16777217::FLOAT(53)
//! -- correct: 16777217.0
//! -- stock: 16777216.0
//! ```
//!
//! The remaining checks have no case. Most of them enforce a limit of this project or add a hint to
//! an error.

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::execution::session_state::SessionState;
use datafusion::sql::sqlparser::ast::{
    ArrayElemTypeDef, CharacterLength, DataType, Distinct, DuplicateTreatment, ExactNumberInfo,
    Expr, Function, FunctionArguments, GroupByExpr, Ident, Join, JoinConstraint, JoinOperator,
    Query, Select, SelectFlavor, SelectItem, SetExpr, SetOperator, SetQuantifier, Spanned,
    Statement, TableFactor, TableWithJoins, TypedString, Value, Visitor,
};
use datafusion::sql::sqlparser::tokenizer::Span;

use crate::Result;
use crate::error::Error;
use crate::functions::casts::MAX_TYPE_DEPTH;
use crate::limits::check_relations;
use crate::walk::WalkSyntax;

const MISSING_JOIN_CONDITION: &str =
    "JOIN requires ON or USING; use CROSS JOIN for a Cartesian product";

/// Returns an error if the statement contains unsupported syntax.
pub fn ensure_supported(statement: &Statement, session: &SessionState) -> Result<()> {
    statement
        .visit_dyn(&mut UnsupportedSyntaxVisitor {
            session,
            join_count: 0,
            cte_names: HashSet::new(),
        })
        .break_value()
        .map_or(Ok(()), Err)
}

struct UnsupportedSyntaxVisitor<'a> {
    session: &'a SessionState,
    /// Number of joins so far, including implicit ones.
    join_count: usize,
    /// Lower-cased names of the CTEs seen so far.
    cte_names: HashSet<String>,
}

impl Visitor for UnsupportedSyntaxVisitor<'_> {
    type Break = Error;

    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<Error> {
        self.cte_names.extend(
            query
                .with
                .iter()
                .flat_map(|with| &with.cte_tables)
                .map(|cte| cte.alias.name.value.to_lowercase()),
        );

        let mut bodies = vec![&*query.body];
        while let Some(body) = bodies.pop() {
            let SetExpr::SetOperation {
                op,
                set_quantifier,
                left,
                right,
            } = body
            else {
                continue;
            };
            let keeps_duplicates = matches!(
                set_quantifier,
                SetQuantifier::All | SetQuantifier::AllByName
            );
            if keeps_duplicates && matches!(op, SetOperator::Intersect | SetOperator::Except) {
                let hint = "omit ALL to get distinct rows, or add row_number() OVER (PARTITION BY <all \
                     columns>) to both sides to keep duplicates";
                return reject(format!("{op} ALL is not supported; {hint}"), query.span());
            }
            bodies.extend([&**left, &**right]);
        }

        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<Error> {
        let (GroupByExpr::All(modifiers) | GroupByExpr::Expressions(_, modifiers)) =
            &select.group_by;
        if !modifiers.is_empty() {
            return reject(
                "GROUP BY x GROUPING SETS (…) is not supported; use GROUP BY GROUPING SETS ((x, \
                 …), …)"
                    .to_owned(),
                select.group_by.span(),
            );
        }

        // A serialized plan cannot represent grouping sets without columns, so remote nodes would
        // ignore them (datafusion-physical-plan 55.2).
        if let GroupByExpr::Expressions(keys, _) = &select.group_by
            && !keys.is_empty()
            && keys.iter().all(
                |key| matches!(key, Expr::GroupingSets(sets) if sets.iter().all(Vec::is_empty)),
            )
        {
            return reject(
                "GROUPING SETS without any column is not supported; omit GROUP BY to compute \
                 only the total"
                    .to_owned(),
                select.span(),
            );
        }

        // DataFusion would treat the number as a constant key.
        if let Some(Distinct::On(keys)) = &select.distinct
            && let Some(key) = keys
                .iter()
                .find(|key| matches!(as_literal(key), Some(Value::Number(..))))
        {
            return reject(
                format!("DISTINCT ON ({key}) does not accept a column position; name the column"),
                key.span(),
            );
        }
        if select.flavor == SelectFlavor::FromFirstNoSelect {
            return reject(
                "FROM without SELECT is not supported; use SELECT * FROM".to_owned(),
                select.span(),
            );
        }

        self.join_count += select
            .from
            .iter()
            .map(|table| 1 + table.joins.len())
            .sum::<usize>()
            .saturating_sub(1);
        if let Err(error) = check_relations(self.join_count) {
            return ControlFlow::Break(error);
        }
        if let Some(join) = select.from.iter().find_map(find_unconstrained_join) {
            return reject(MISSING_JOIN_CONDITION.to_owned(), join.relation.span());
        }

        let ilike = |item: &SelectItem| match item {
            SelectItem::Wildcard(options) | SelectItem::QualifiedWildcard(_, options) => {
                options.opt_ilike.is_some()
            }
            _ => false,
        };
        if let Some(item) = select.projection.iter().find(|item| ilike(item)) {
            return reject(
                "* ILIKE is not supported; list the columns, which information_schema.columns \
                 shows"
                    .to_owned(),
                item.span(),
            );
        }

        if select.connect_by.is_empty() {
            ControlFlow::Continue(())
        } else {
            reject(
                "CONNECT BY is not supported; use WITH RECURSIVE".to_owned(),
                select.span(),
            )
        }
    }

    fn pre_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<Error> {
        use TableFactor::{Derived, Function, NestedJoin, Table};
        let message = match table {
            // Such references would bypass the CTE expansion limit that is checked before planning.
            Table { name, .. }
                if name
                    .0
                    .iter()
                    .filter_map(|name_part| name_part.as_ident())
                    .any(|name| self.is_single_quoted_cte(name)) =>
            {
                "a CTE name cannot be in single quotes; use double quotes or none"
            }
            Table {
                sample: Some(_), ..
            }
            | Derived {
                sample: Some(_), ..
            } => {
                "TABLESAMPLE is not supported; use WHERE random() < 0.1 to sample about 10% of \
                 the rows"
            }
            Table {
                with_ordinality: true,
                ..
            }
            | Function {
                with_ordinality: true,
                ..
            } => "WITH ORDINALITY is not supported; use row_number() OVER ()",
            Table { partitions, .. } if !partitions.is_empty() => {
                "PARTITION (…) is not supported; filter on time and tags to limit what is read"
            }
            NestedJoin {
                table_with_joins, ..
            } if find_unconstrained_join(table_with_joins).is_some() => MISSING_JOIN_CONDITION,
            _ => return ControlFlow::Continue(()),
        };
        reject(message.to_owned(), table.span())
    }

    fn pre_visit_expr(&mut self, expression: &Expr) -> ControlFlow<Error> {
        if matches!(expression, Expr::SimilarTo { .. }) {
            let message = "SIMILAR TO is not supported; use LIKE for % and _ wildcards, or ~ for a regular \
                 expression";
            return reject(message.to_owned(), expression.span());
        }

        if let Expr::Cast {
            data_type: sql_type,
            ..
        }
        | Expr::TypedString(TypedString {
            data_type: sql_type,
            ..
        }) = expression
            && let Some(hint) = unsupported_type_hint(sql_type, 0)
        {
            return reject(
                format!("type {sql_type} is not supported; {hint}"),
                expression.span(),
            );
        }

        if let Expr::AtTimeZone {
            time_zone: zone, ..
        } = expression
            && !matches!(**zone, Expr::Value(_))
        {
            let message = "AT TIME ZONE requires a constant time zone; for several zones use CASE WHEN … \
                 THEN to_local_time(time AT TIME ZONE 'Asia/Tokyo') … END";
            return reject(message.to_owned(), zone.span());
        }

        // DataFusion would produce a list with this string as its only element.
        if let Expr::Cast {
            expr: text,
            data_type: DataType::Array(_),
            ..
        } = expression
            && matches!(as_literal(text), Some(Value::SingleQuotedString(text)) if text.trim_start().starts_with('{'))
        {
            return reject(
                "array literals such as '{a,b}' are not supported; use ['a', 'b'] or \
                 string_to_array('a,b', ',')"
                    .to_owned(),
                text.span(),
            );
        }

        let Expr::Function(call) = expression else {
            return ControlFlow::Continue(());
        };
        let name = &call.name;
        if name
            .0
            .iter()
            .filter_map(|name_part| name_part.as_ident())
            .any(|name_part| {
                name_part
                    .value
                    .split('.')
                    .next()
                    .is_some_and(|first| first.eq_ignore_ascii_case("alluvium"))
            })
        {
            return reject(
                format!("function {name} is internal and cannot be called from SQL"),
                name.span(),
            );
        }

        if call.parameters != FunctionArguments::None {
            return reject(
                format!(
                    "{name}(…)(…) is not supported; put all arguments in one pair of parentheses"
                ),
                name.span(),
            );
        }
        // Every row would hold its own copy of the list.
        if call.over.is_some() && (is_named(call, "forecast") || is_named(call, "lttb")) {
            return reject(
                format!("{name} is not supported as a window function; use it with GROUP BY"),
                name.span(),
            );
        }
        if is_distinct_bivariate(call) {
            return reject(
                format!(
                    "{name}(DISTINCT …) is not supported; apply the function to a subquery with \
                     SELECT DISTINCT"
                ),
                name.span(),
            );
        }

        match aggregate_only_clause(call) {
            Some(clause) if self.is_scalar_function(call) => reject(
                format!(
                    "{name} is a scalar function; {clause} is only allowed with aggregate and \
                     window functions"
                ),
                name.span(),
            ),
            _ => ControlFlow::Continue(()),
        }
    }
}

impl UnsupportedSyntaxVisitor<'_> {
    fn is_single_quoted_cte(&self, name: &Ident) -> bool {
        name.quote_style == Some('\'') && self.cte_names.contains(&name.value.to_lowercase())
    }

    fn is_scalar_function(&self, call: &Function) -> bool {
        let [name] = &call.name.0[..] else {
            return false;
        };
        let Some(name) = name.as_ident() else {
            return false;
        };
        let name = if name.quote_style.is_some() {
            name.value.clone()
        } else {
            name.value.to_ascii_lowercase()
        };
        self.session.scalar_functions().contains_key(&name)
            || self.session.higher_order_functions().contains_key(&name)
    }
}

/// Returns the literal that `expression` consists of, ignoring parentheses.
fn as_literal(mut expression: &Expr) -> Option<&Value> {
    while let Expr::Nested(inner) = expression {
        expression = inner;
    }
    if let Expr::Value(value) = expression {
        Some(&value.value)
    } else {
        None
    }
}

fn is_named(call: &Function, expected: &str) -> bool {
    let name = call.name.0.last().and_then(|name| name.as_ident());
    name.is_some_and(|name| name.value.eq_ignore_ascii_case(expected))
}

/// Returns whether `call` is a correlation, covariance or regression with `DISTINCT`.
fn is_distinct_bivariate(call: &Function) -> bool {
    let is_distinct = matches!(&call.args, FunctionArguments::List(list) if list.duplicate_treatment == Some(DuplicateTreatment::Distinct));
    let name = call
        .name
        .0
        .last()
        .and_then(|name| name.as_ident())
        .filter(|_| is_distinct)
        .map(|name| name.value.to_lowercase());
    name.is_some_and(|name| {
        ["corr", "covar", "regr_"]
            .iter()
            .any(|prefix| name.starts_with(prefix))
    })
}

/// Returns the first clause of `call` that is only meaningful for aggregate and window functions.
fn aggregate_only_clause(call: &Function) -> Option<&'static str> {
    let (distinct, clauses) = match &call.args {
        FunctionArguments::List(list) => (
            list.duplicate_treatment == Some(DuplicateTreatment::Distinct),
            !list.clauses.is_empty(),
        ),
        _ => (false, false),
    };
    [
        (call.filter.is_some(), "FILTER"),
        (distinct, "DISTINCT"),
        (call.over.is_some(), "OVER"),
        (!call.within_group.is_empty(), "WITHIN GROUP"),
        (call.null_treatment.is_some(), "IGNORE or RESPECT NULLS"),
        (clauses, "a clause after the arguments"),
    ]
    .into_iter()
    .find_map(|(is_present, clause)| is_present.then_some(clause))
}

/// Returns the first inner join that has no constraint and is not an explicit `CROSS JOIN`.
fn find_unconstrained_join(tables: &TableWithJoins) -> Option<&Join> {
    let is_unconstrained = |join: &&Join| {
        matches!(
            join.join_operator,
            JoinOperator::Join(JoinConstraint::None) | JoinOperator::Inner(JoinConstraint::None)
        )
    };
    tables.joins.iter().find(is_unconstrained)
}

/// Returns a hint if the type, or a type nested in it, is unsupported. `depth` is the current
/// nesting level.
fn unsupported_type_hint(sql_type: &DataType, depth: usize) -> Option<&'static str> {
    use ExactNumberInfo::PrecisionAndScale;
    match sql_type {
        _ if depth > MAX_TYPE_DEPTH => Some("reduce its nesting depth"),
        DataType::JSON | DataType::JSONB => Some("omit the cast, since -> and ->> apply to text"),
        // A fixed-size list takes its full size in every row, even when NULL.
        DataType::Array(ArrayElemTypeDef::SquareBracket(_, Some(_))) => {
            Some("omit the length, as in BIGINT[]")
        }
        DataType::Decimal(PrecisionAndScale(_, ..0))
        | DataType::Numeric(PrecisionAndScale(_, ..0)) => {
            Some("use round(x, -2) to round to hundreds")
        }
        // DataFusion would keep only the lowest byte.
        DataType::Decimal(PrecisionAndScale(_, 77..))
        | DataType::Numeric(PrecisionAndScale(_, 77..)) => Some("use at most 76 decimal places"),
        DataType::Char(Some(CharacterLength::IntegerLength { .. }))
        | DataType::Varchar(Some(CharacterLength::IntegerLength { .. }))
        | DataType::String(Some(_)) => {
            Some("omit the length, or use left(x, n) to truncate a string")
        }
        DataType::Float(ExactNumberInfo::Precision(_) | ExactNumberInfo::PrecisionAndScale(..)) => {
            Some("use REAL for 32 bits or DOUBLE for 64")
        }
        DataType::Array(
            ArrayElemTypeDef::AngleBracket(sql_type)
            | ArrayElemTypeDef::SquareBracket(sql_type, _)
            | ArrayElemTypeDef::Parenthesis(sql_type),
        ) => unsupported_type_hint(sql_type, depth + 1),
        DataType::Struct(fields, _) => fields
            .iter()
            .find_map(|field| unsupported_type_hint(&field.field_type, depth + 1)),
        _ => None,
    }
}

fn reject(message: String, span: Span) -> ControlFlow<Error> {
    ControlFlow::Break(Error::sql_at(message, span.start))
}
