//! Refuses what a statement may say and DataFusion reads over: its answer would be that of another question.
//!
//! Clauses that sqlparser reads only where it is told to, such as `PREWHERE`, are not read in the first place (`dialect`).

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::execution::session_state::SessionState;
use datafusion::sql::sqlparser::ast::{
    ArrayElemTypeDef, CharacterLength, DataType, Distinct, DuplicateTreatment, ExactNumberInfo, Expr, Function, FunctionArguments,
    GroupByExpr, Ident, Join, JoinConstraint, JoinOperator, Query, Select, SelectFlavor, SelectItem, SetExpr, SetOperator, SetQuantifier,
    Spanned, Statement, TableFactor, TableWithJoins, TypedString, Value, Visit, Visitor,
};
use datafusion::sql::sqlparser::tokenizer::Span;

use crate::Result;
use crate::error::Error;
use crate::functions::casts::MAX_DEPTH;
use crate::limits::check_relations;

const EVERY_PAIR: &str = "JOIN needs ON or USING: CROSS JOIN is for every row with every other";

/// Refuses a statement with such a clause in it.
pub(crate) fn check(statement: &Statement, session: &SessionState) -> Result<()> {
    statement.visit(&mut Clauses { session, relations: 0, defined: HashSet::new() }).break_value().map_or(Ok(()), Err)
}

struct Clauses<'a> {
    session: &'a SessionState,
    /// What stands in FROM beside others.
    relations: usize,
    /// What WITH has named, in lower case.
    defined: HashSet<String>,
}

impl Visitor for Clauses<'_> {
    type Break = Error;

    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<Error> {
        self.defined.extend(query.with.iter().flat_map(|with| &with.cte_tables).map(|named| named.alias.name.value.to_lowercase()));
        let mut bodies = vec![&*query.body];
        while let Some(body) = bodies.pop() {
            let SetExpr::SetOperation { op, set_quantifier, left, right } = body else { continue };
            let counts = matches!(set_quantifier, SetQuantifier::All | SetQuantifier::AllByName);
            if counts && matches!(op, SetOperator::Intersect | SetOperator::Except) {
                let instead =
                    "without ALL it gives each row once; with row_number() OVER (PARTITION BY all columns) on both sides it counts them";
                return refuse(format!("{op} ALL is not there: {instead}"), query.span());
            }
            bodies.extend([&**left, &**right]);
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<Error> {
        let (GroupByExpr::All(modifiers) | GroupByExpr::Expressions(_, modifiers)) = &select.group_by;
        if !modifiers.is_empty() {
            return refuse(
                "GROUP BY x GROUPING SETS (…) is not there: GROUP BY GROUPING SETS ((x, …), …) is".to_owned(),
                select.group_by.span(),
            );
        }
        // It would be read over on other nodes, whose plan has no place for a set without columns (datafusion-physical-plan 55.2).
        if let GroupByExpr::Expressions(keys, _) = &select.group_by
            && !keys.is_empty()
            && keys.iter().all(|key| matches!(key, Expr::GroupingSets(sets) if sets.iter().all(Vec::is_empty)))
        {
            return refuse("GROUPING SETS has no column: for the total alone leave GROUP BY out".to_owned(), select.span());
        }
        // It would be one key for all rows.
        if let Some(Distinct::On(keys)) = &select.distinct
            && let Some(key) = keys.iter().find(|key| matches!(written(key), Some(Value::Number(..))))
        {
            return refuse(format!("DISTINCT ON ({key}) counts no columns: write the one that is meant"), key.span());
        }
        if select.flavor == SelectFlavor::FromFirstNoSelect {
            return refuse("FROM without SELECT is not there: SELECT * FROM is".to_owned(), select.span());
        }
        self.relations += select.from.iter().map(|listed| 1 + listed.joins.len()).sum::<usize>().saturating_sub(1);
        if let Err(error) = check_relations(self.relations) {
            return ControlFlow::Break(error);
        }
        if let Some(join) = select.from.iter().find_map(every_pair) {
            return refuse(EVERY_PAIR.to_owned(), join.relation.span());
        }
        let ilike = |item: &SelectItem| match item {
            SelectItem::Wildcard(options) | SelectItem::QualifiedWildcard(_, options) => options.opt_ilike.is_some(),
            _ => false,
        };
        if let Some(item) = select.projection.iter().find(|item| ilike(item)) {
            return refuse("* ILIKE is not there: information_schema.columns tells which columns there are".to_owned(), item.span());
        }
        match select.connect_by.is_empty() {
            true => ControlFlow::Continue(()),
            false => refuse("CONNECT BY is not there: WITH RECURSIVE is".to_owned(), select.span()),
        }
    }

    fn pre_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<Error> {
        use TableFactor::{Derived, Function, NestedJoin, Table};
        let why = match table {
            // Such uses are not counted before they are planned.
            Table { name, .. } if name.0.iter().filter_map(|part| part.as_ident()).any(|name| self.is_defined_as_text(name)) => {
                "a query of WITH is named without quotes, or in double ones"
            }
            Table { sample: Some(_), .. } | Derived { sample: Some(_), .. } => {
                "TABLESAMPLE is not there: WHERE random() < 0.1 leaves about a tenth of the rows"
            }
            Table { with_ordinality: true, .. } | Function { with_ordinality: true, .. } => {
                "WITH ORDINALITY is not there: row_number() OVER () numbers rows"
            }
            Table { partitions, .. } if !partitions.is_empty() => {
                "PARTITION (…) is not there: conditions on time and tags choose what is read"
            }
            NestedJoin { table_with_joins, .. } if every_pair(table_with_joins).is_some() => EVERY_PAIR,
            _ => return ControlFlow::Continue(()),
        };
        refuse(why.to_owned(), table.span())
    }

    fn pre_visit_expr(&mut self, expression: &Expr) -> ControlFlow<Error> {
        if matches!(expression, Expr::SimilarTo { .. }) {
            let why = "SIMILAR TO is not there: LIKE compares with % and _, and ~ with a regular expression";
            return refuse(why.to_owned(), expression.span());
        }
        if let Expr::Cast { data_type: kind, .. } | Expr::TypedString(TypedString { data_type: kind, .. }) = expression
            && let Some(instead) = instead_of(kind, 0)
        {
            return refuse(format!("{kind} is not there: {instead}"), expression.span());
        }
        if let Expr::AtTimeZone { time_zone: zone, .. } = expression
            && !matches!(**zone, Expr::Value(_))
        {
            let why = "AT TIME ZONE takes one zone for all rows: for several write CASE WHEN … THEN to_local_time(time AT TIME ZONE 'Asia/Tokyo') … END";
            return refuse(why.to_owned(), zone.span());
        }
        // It would be a list of this one text.
        if let Expr::Cast { expr: text, data_type: DataType::Array(_), .. } = expression
            && matches!(written(text), Some(Value::SingleQuotedString(text)) if text.trim_start().starts_with('{'))
        {
            return refuse("'{a,b}' is no list: ['a', 'b'] is one, and so is string_to_array('a,b', ',')".to_owned(), text.span());
        }
        let Expr::Function(call) = expression else { return ControlFlow::Continue(()) };
        let name = &call.name;
        if name
            .0
            .iter()
            .filter_map(|part| part.as_ident())
            .any(|part| part.value.split('.').next().is_some_and(|first| first.eq_ignore_ascii_case("alluvium")))
        {
            return refuse(format!("{name} is for the plans that are made of statements, not for statements"), name.span());
        }
        if call.parameters != FunctionArguments::None {
            return refuse(format!("{name}(…)(…) is not there: all arguments belong into one pair of parentheses"), name.span());
        }
        if is_of_distinct_pairs(call) {
            return refuse(format!("{name}(DISTINCT …) is not there: ask it of a subquery with SELECT DISTINCT"), name.span());
        }
        match of_many_rows(call) {
            Some(clause) if self.gives_a_value_a_row(call) => {
                refuse(format!("{name} gives a value for each row: {clause} is for functions of many rows"), name.span())
            }
            _ => ControlFlow::Continue(()),
        }
    }
}

impl Clauses<'_> {
    fn is_defined_as_text(&self, name: &Ident) -> bool {
        name.quote_style == Some('\'') && self.defined.contains(&name.value.to_lowercase())
    }

    fn gives_a_value_a_row(&self, call: &Function) -> bool {
        let [name] = &call.name.0[..] else { return false };
        let Some(name) = name.as_ident() else { return false };
        let name = if name.quote_style.is_some() { name.value.clone() } else { name.value.to_ascii_lowercase() };
        self.session.scalar_functions().contains_key(&name) || self.session.higher_order_functions().contains_key(&name)
    }
}

/// The value that is written out there, in whatever parentheses.
fn written(mut expression: &Expr) -> Option<&Value> {
    while let Expr::Nested(within) = expression {
        expression = within;
    }
    if let Expr::Value(value) = expression { Some(&value.value) } else { None }
}

/// Whether it is a correlation or a trend of distinct rows.
fn is_of_distinct_pairs(call: &Function) -> bool {
    let is_distinct = matches!(&call.args, FunctionArguments::List(list) if list.duplicate_treatment == Some(DuplicateTreatment::Distinct));
    let name = call.name.0.last().and_then(|name| name.as_ident()).filter(|_| is_distinct).map(|name| name.value.to_lowercase());
    name.is_some_and(|name| ["corr", "covar", "regr_"].iter().any(|begin| name.starts_with(begin)))
}

/// What a call says that has a meaning for aggregates and window functions only.
fn of_many_rows(call: &Function) -> Option<&'static str> {
    let (distinct, clauses) = match &call.args {
        FunctionArguments::List(list) => (list.duplicate_treatment == Some(DuplicateTreatment::Distinct), !list.clauses.is_empty()),
        _ => (false, false),
    };
    [
        (call.filter.is_some(), "FILTER"),
        (distinct, "DISTINCT"),
        (call.over.is_some(), "OVER"),
        (!call.within_group.is_empty(), "WITHIN GROUP"),
        (call.null_treatment.is_some(), "IGNORE or RESPECT NULLS"),
        (clauses, "what follows the arguments"),
    ]
    .into_iter()
    .find_map(|(said, clause)| said.then_some(clause))
}

/// The first of these joins that says neither which rows belong together nor that all do.
fn every_pair(tables: &TableWithJoins) -> Option<&Join> {
    let says_nothing =
        |join: &&Join| matches!(join.join_operator, JoinOperator::Join(JoinConstraint::None) | JoinOperator::Inner(JoinConstraint::None));
    tables.joins.iter().find(says_nothing)
}

/// What to write for a type with a length, or one that has such a type in it; it stands within `depth` others.
fn instead_of(kind: &DataType, depth: usize) -> Option<&'static str> {
    use ExactNumberInfo::PrecisionAndScale;
    match kind {
        _ if depth > MAX_DEPTH => Some("it is nested too deeply"),
        // Each row would take all of it, also where it is NULL.
        DataType::Array(ArrayElemTypeDef::SquareBracket(_, Some(_))) => Some("a list has no length in its type, as in BIGINT[]"),
        DataType::Decimal(PrecisionAndScale(_, ..0)) | DataType::Numeric(PrecisionAndScale(_, ..0)) => Some("round(x, -2) gives hundreds"),
        DataType::Char(Some(CharacterLength::IntegerLength { .. }))
        | DataType::Varchar(Some(CharacterLength::IntegerLength { .. }))
        | DataType::String(Some(_)) => Some("left(x, 3) cuts a text"),
        DataType::Float(ExactNumberInfo::Precision(_) | ExactNumberInfo::PrecisionAndScale(..)) => Some("REAL has 32 bits, DOUBLE 64"),
        DataType::Array(
            ArrayElemTypeDef::AngleBracket(kind) | ArrayElemTypeDef::SquareBracket(kind, _) | ArrayElemTypeDef::Parenthesis(kind),
        ) => instead_of(kind, depth + 1),
        DataType::Struct(fields, _) => fields.iter().find_map(|field| instead_of(&field.field_type, depth + 1)),
        _ => None,
    }
}

fn refuse(message: String, at: Span) -> ControlFlow<Error> {
    ControlFlow::Break(Error::sql_at(message, at.start))
}
