//! Resolves and evaluates the expressions of materialized views (docs/design/reasons.md#views).
//!
//! ```text
//! text ──planner, analyzer──▶ operations (stored) ──simplifier──▶ matching, or physical expression
//! ```
//!
//! Both steps use sessions without a catalog, a clock or a caller, so every node gets the same result.
//! The first runs once, when the view is defined, and again only for a field that has been widened.

use std::sync::{Arc, LazyLock};

use datafusion::arrow::array::{ArrayRef, AsArray, BooleanArray, RecordBatch, RecordBatchOptions};
use datafusion::arrow::compute::{CastOptions, cast_with_options};
use datafusion::arrow::datatypes::{DataType, SchemaRef};
use datafusion::common::{DFSchema, exec_err};
use datafusion::datasource::provider_as_source;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder};
use datafusion::optimizer::Optimizer;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::sql::sqlparser::ast::ExprWithAlias;
use model::plain_view::ZoneRules;
use model::view::{ExpressionText, Operation, RowExpression};
use model::{Catalog, ColumnType, DatabaseSchema, DeclaredType, TableSchema};
use sql::conformance::apply_number_types;
use sql::expr_util::unaliased;
use sql::functions::operators::limit_regex_operators;
use sql::session_zone::{self, INSTANT, TimeZone};
use sql::workarounds::numeric::negative_zero::ExpandInListZeros;
use sql::workarounds::predicate::short_circuit::short_circuit_predicates;
use storage::materialized::{CompiledExpression, Evaluator, arrow_type};

use super::integer_tags::integer_tag_columns;
use super::rules;
use super::session::expression_session;
use crate::Result;
use crate::catalog::materialized_view::operations::{decode, encode};
use crate::catalog::materialized_view::stored_call::ResolvedExpression;
use crate::catalog::materialized_view::written::selected;
use crate::catalog::parser::{SqlText, sql_statement};
use crate::error::Error;
use crate::options::Dialect;
use crate::scan::table_provider::{ScanKind, ShardedTable};

/// The evaluator of the expressions of materialized views, for shards and for the files of a backup.
pub const VIEW_EVALUATOR: Evaluator = Evaluator(|expression, table| {
    compile(expression, table).map_err(|error| storage::Error::ValidationFailed {
        resource: format!("the expression {}", expression.text.to_sql(table)),
        reason: format!("{error}; run the release that created its view"),
    })
});

/// Maximum size of a computed text. A longer one is a failure, so that memory stays bounded.
const MAX_TEXT_BYTES: usize = 4 << 10;

static NATIVE: LazyLock<SessionState> = LazyLock::new(|| expression_session(None));
static POSTGRES: LazyLock<SessionState> =
    LazyLock::new(|| expression_session(Some(&TimeZone::utc())));

fn session_with(rules: ZoneRules) -> &'static SessionState {
    match rules {
        ZoneRules::Native => &NATIVE,
        ZoneRules::Postgres => &POSTGRES,
    }
}

/// Gives the expressions of one statement their meaning.
pub(crate) struct ExpressionResolver {
    rules: ZoneRules,
    /// A session in the statement's time zone, unless that is UTC.
    zoned: Option<SessionState>,
}

impl ExpressionResolver {
    /// Creates the resolver for a statement, which has a `zone` if it is from a PostgreSQL session.
    pub(crate) fn new(zone: Option<&TimeZone>) -> ExpressionResolver {
        let other_zone = zone.filter(|zone| !zone.is_utc());
        ExpressionResolver {
            rules: session_zone::session_rules(zone),
            zoned: other_zone.map(|zone| expression_session(Some(zone))),
        }
    }

    /// Returns the expression of the rows of `table` that `text` is.
    ///
    /// # Errors
    ///
    /// Fails if it is invalid or not immutable, or if no field can have its type.
    pub(crate) fn resolve(
        &self,
        text: ExpressionText,
        table: &Arc<TableSchema>,
    ) -> Result<ResolvedExpression> {
        let session = session_with(self.rules);
        let plan = plan_text(session, &text, table)?;
        let is_integer_tag = integer_tag_columns(&plan)?.contains(&true);
        let plan = analyze(session, plan)?;
        let operations = operations_of(&plan, &text, table)?;
        if let Some(zoned) = &self.zoned {
            let plan = analyze(zoned, plan_text(zoned, &text, table)?)?;
            if operations_of(&plan, &text, table)? != operations {
                return Err(Error::sql(
                    "an expression depends on the time zone of the session; name the zone, as in \
                     extract(hour FROM time AT TIME ZONE 'Europe/Berlin')",
                ));
            }
        }

        let data_type = plan.schema().field(0).data_type();
        // Arithmetic on unsigned integers yields decimals. Rounded, they serve no query on the table.
        let rounded = data_type.is_decimal().then_some((ColumnType::F64, None));
        let Some((stored, declared)) = stored_type(data_type).or(rounded) else {
            return Err(Error::sql(format!(
                "no field can hold its type, {data_type}; cast it to DOUBLE, BIGINT or TEXT, or use \
                 extract(epoch FROM …) for an interval"
            )));
        };
        let expression = RowExpression {
            text,
            zone_rules: self.rules,
            operations,
            stored,
            declared,
            needs_all_fields: false,
        };
        // Shards must not be the first to find that it cannot be evaluated.
        drop(compile(&expression, table)?);
        Ok(ResolvedExpression {
            value: value_of(&plan)?.0.clone(),
            expression,
            is_integer_tag,
        })
    }
}

/// Returns `expression` as the optimizer has it in a query, unless its stored values have another type.
pub(super) fn simplified(expression: &RowExpression, table: &Arc<TableSchema>) -> Option<Expr> {
    let plan = simplified_plan(expression, table).ok()?;
    let stored = (expression.value_type(table), expression.declared);
    let (value, _) = value_of(&plan).ok()?;
    (stored_type(plan.schema().field(0).data_type()) == Some(stored)).then(|| value.clone())
}

/// Returns the unanalyzed plan that computes `text` for the rows of `table`.
fn plan_text(
    session: &SessionState,
    text: &ExpressionText,
    table: &Arc<TableSchema>,
) -> Result<LogicalPlan> {
    let sql = format!("SELECT {}", text.to_sql(table));
    let query = SqlText::new(&sql, usize::MAX)?;
    let mut statement = query.parse(&Catalog::default(), "", Dialect::Native)?;
    let invalid = || Error::sql(format!("invalid expression in '{sql}'; simplify it"));
    let ast = sql_statement(&mut statement).ok_or_else(invalid)?;
    if session_zone::has_time_zone(session) {
        session_zone::rewrite_syntax(ast);
    }
    sql::pipeline::rewrite(ast, session, false)?;
    let expr = selected(ast, 0).ok_or_else(invalid)?.clone();

    let rows = scan_inputs(text, table)?;
    let written = ExprWithAlias { expr, alias: None };
    let value = session.create_logical_expr_from_sql_expr(written, rows.schema())?;
    let plan = project(rows, value)?;
    rules::check(&plan)?;
    Ok(apply_number_types(plan)?)
}

fn analyze(session: &SessionState, plan: LogicalPlan) -> Result<LogicalPlan> {
    let analyzer = session.analyzer();
    Ok(analyzer.execute_and_check(plan, session.config_options(), |_, _| {})?)
}

/// Returns the scan of the inputs of `text`, in their order.
fn scan_inputs(text: &ExpressionText, table: &Arc<TableSchema>) -> Result<LogicalPlanBuilder> {
    let database = Arc::new(DatabaseSchema::empty(table.database, "", ""));
    let provider = ShardedTable::new(database, table.clone(), ScanKind::All);
    let source = provider_as_source(Arc::new(provider));
    let schema = source.schema();
    let mut positions = Vec::new();
    for name in text.names(table) {
        let missing = || Error::sql("a column of an expression was dropped; try again");
        positions.push(schema.index_of(name).map_err(|_| missing())?);
    }
    Ok(LogicalPlanBuilder::scan("rows", source, Some(positions))?)
}

fn project(rows: LogicalPlanBuilder, value: Expr) -> Result<LogicalPlan> {
    Ok(rows.project([value.alias("alluvium.value\t")])?.build()?)
}

/// Returns the expression of a plan from [`project`], and the schema of its inputs.
fn value_of(plan: &LogicalPlan) -> Result<(&Expr, &DFSchema)> {
    if let LogicalPlan::Projection(projection) = plan
        && let ([value], LogicalPlan::TableScan(scan)) = (&projection.expr[..], &*projection.input)
    {
        return Ok((unaliased(value), &*scan.projected_schema));
    }
    Err(Error::sql(
        "an expression depends on other rows; apply that function when you read the view",
    ))
}

fn operations_of(
    plan: &LogicalPlan,
    text: &ExpressionText,
    table: &TableSchema,
) -> Result<Vec<Operation>> {
    encode(value_of(plan)?.0, &text.names(table)).map_err(Error::sql)
}

/// Returns the type of the field that holds values of `data_type` without loss.
fn stored_type(data_type: &DataType) -> Option<(ColumnType, Option<DeclaredType>)> {
    Some(match data_type {
        DataType::Boolean => (ColumnType::Bool, None),
        DataType::Date32 => (ColumnType::I64, Some(DeclaredType::Date)),
        DataType::Timestamp(_, zone)
            if matches!(zone.as_deref(), None | Some("+00:00" | "UTC")) =>
        {
            (ColumnType::I64, Some(DeclaredType::Timestamp))
        }
        _ if data_type.is_signed_integer() => (ColumnType::I64, None),
        _ if data_type.is_unsigned_integer() => (ColumnType::U64, None),
        _ if data_type.is_floating() => (ColumnType::F64, None),
        _ if data_type.is_string() => (ColumnType::Str, None),
        _ => return None,
    })
}

fn simplified_plan(expression: &RowExpression, table: &Arc<TableSchema>) -> Result<LogicalPlan> {
    let session = session_with(expression.zone_rules);
    let plan = if expression.is_widened(table) {
        analyze(session, plan_text(session, &expression.text, table)?)?
    } else {
        let rows = scan_inputs(&expression.text, table)?;
        let value = decode(&expression.operations, &rows.schema().columns(), session)?;
        project(rows, value)?
    };
    Ok(session.optimizer().optimize(plan, session, |_, _| {})?)
}

fn compile(expression: &RowExpression, table: &Arc<TableSchema>) -> Result<CompiledExpression> {
    let session = session_with(expression.zone_rules);
    let plan = match simplified_plan(expression, table) {
        Ok(plan) => plan,
        // An expression such as `to_hex(flags)` is invalid for floats, so it fails for every row.
        Err(_) if expression.is_widened(table) => return Ok(Box::new(|_, _| None)),
        Err(error) => return Err(error),
    };

    // These are the passes after simplification that a query's expressions need to be correct.
    let zeros = Optimizer::with_rules(vec![Arc::new(ExpandInListZeros)]);
    let plan = zeros.optimize(plan, session, |_, _| {})?;
    let plan = limit_regex_operators(short_circuit_predicates(&plan)?)?;

    let (value, inputs) = value_of(&plan)?;
    let is_timestamp = expression.declared == Some(DeclaredType::Timestamp);
    let stored = arrow_type(expression.value_type(table));
    let physical = PhysicalExpression {
        value: session.create_physical_expr(value.clone(), inputs)?,
        inputs: inputs.inner().clone(),
        conversions: is_timestamp
            .then_some(INSTANT)
            .into_iter()
            .chain([stored])
            .collect(),
    };
    Ok(Box::new(move |inputs, selected| {
        physical.evaluate(inputs, selected).ok()
    }))
}

/// An expression that takes and returns values in their stored types.
struct PhysicalExpression {
    value: Arc<dyn PhysicalExpr>,
    /// The inputs with their declared types.
    inputs: SchemaRef,
    /// The types to which the results are converted, one after the other.
    conversions: Vec<DataType>,
}

impl PhysicalExpression {
    fn evaluate(
        &self,
        stored: &RecordBatch,
        selected: &BooleanArray,
    ) -> datafusion::common::Result<ArrayRef> {
        let strict = CastOptions {
            safe: false,
            ..CastOptions::default()
        };
        let mut columns = Vec::new();
        for (column, field) in stored.columns().iter().zip(self.inputs.fields()) {
            columns.push(cast_with_options(column, field.data_type(), &strict)?);
        }
        let rows = stored.num_rows();
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        let inputs = RecordBatch::try_new_with_options(self.inputs.clone(), columns, &options)?;

        let values = self.value.evaluate_selection(&inputs, selected)?;
        let mut values = values.into_array(rows)?;
        for data_type in &self.conversions {
            values = cast_with_options(&values, data_type, &strict)?;
        }

        if let Some(texts) = values.as_string_view_opt()
            && texts
                .iter()
                .flatten()
                .any(|text| text.len() > MAX_TEXT_BYTES)
        {
            return exec_err!("a computed text exceeds {MAX_TEXT_BYTES} bytes");
        }
        Ok(values)
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::{Float64Array, Int64Array, StringViewArray};
    use datafusion::arrow::util::display::array_value_to_string;
    use datafusion::execution::FunctionRegistry;
    use model::schema::{Alteration, NewColumn};
    use model::view::{ExpressionInput, TextPart};
    use model::{ColumnId, DatabaseId, TableId};

    use super::*;

    /// Returns a table with the fields `x`, `n` and `s`, whose ids are 1, 2 and 3.
    fn table() -> TableSchema {
        let mut table = TableSchema::new(TableId(1), DatabaseId(1), "t".into());
        let types = [ColumnType::F64, ColumnType::I64, ColumnType::Str];
        for (name, stored) in ["x", "n", "s"].into_iter().zip(types) {
            let column = NewColumn {
                name: name.into(),
                field: Some(stored),
            };
            table.add(&column, "device_id", 10).unwrap();
        }
        table
    }

    /// Returns `sql` as an expression whose inputs are all fields of [`table`].
    fn text(sql: &str) -> ExpressionText {
        let input = |id| ExpressionInput {
            column: Some(ColumnId(id)),
            is_integer: id == 2,
        };
        ExpressionText {
            inputs: (1..=3).map(input).collect(),
            parts: vec![TextPart::Sql(sql.into())],
        }
    }

    /// Returns the value for the row with `x` = 2.5, `n` = 7 and `s` = 'Eco', or `None` for a failure.
    fn evaluate(expression: &RowExpression, table: &TableSchema) -> Option<String> {
        let n: ArrayRef = if expression.is_widened(table) {
            Arc::new(Float64Array::from(vec![7.0]))
        } else {
            Arc::new(Int64Array::from(vec![7]))
        };
        let x: ArrayRef = Arc::new(Float64Array::from(vec![2.5]));
        let s: ArrayRef = Arc::new(StringViewArray::from(vec!["Eco"]));
        let row = RecordBatch::try_from_iter([("x", x), ("n", n), ("s", s)]).unwrap();
        let compiled = compile(expression, &Arc::new(table.clone())).unwrap();
        let values = compiled(&row, &BooleanArray::from(vec![true]))?;
        Some(array_value_to_string(&values, 0).unwrap())
    }

    fn resolve(sql: &str) -> RowExpression {
        let resolved = ExpressionResolver::new(None).resolve(text(sql), &Arc::new(table()));
        let expression = resolved.unwrap_or_else(|e| panic!("{sql}: {e}")).expression;
        serde_json::from_str(&serde_json::to_string(&expression).unwrap()).unwrap()
    }

    #[test]
    fn expressions_have_the_values_of_sql() {
        for (sql, expected) in [
            ("-x * 2 + n", Some("2.0")),
            ("n / 2", Some("3")),
            ("(x + 1)::BIGINT", Some("4")),
            ("length(s) << 1", Some("6")),
            ("coalesce(TRY_CAST(s AS DOUBLE), x)", Some("2.5")),
            (
                "CASE n WHEN 1 THEN 'a' WHEN 7 THEN lower(s) END",
                Some("eco"),
            ),
            (
                "s ILIKE 'e%' AND n NOT IN (1, 2) AND x BETWEEN 2 AND 3",
                Some("true"),
            ),
            ("(s ~ '^E') IS TRUE", Some("true")),
            ("n <> 7 AND 1 / (n - 7) > 0", Some("false")),
            ("to_timestamp(n) + INTERVAL '1 second'", Some("8000000000")),
            ("1 / (n - 7)", None),
            ("n * 9223372036854775807", None),
            ("s::DOUBLE", None),
            ("repeat(s, 2000)", None),
        ] {
            let value = evaluate(&resolve(sql), &table());
            assert_eq!(value.as_deref(), expected, "{sql}");
        }
    }

    #[test]
    fn expression_of_a_widened_field_is_resolved_again() {
        let mut widened = table();
        assert!(widened.alter("n", Alteration::WidenToFloat));
        assert_eq!(
            evaluate(&resolve("n / 2"), &widened).as_deref(),
            Some("3.5")
        );
        assert_eq!(evaluate(&resolve("to_hex(n)"), &widened), None);
    }

    /// Never edit these operations: views have stored them. The text plays no part.
    #[test]
    fn operations_of_cluster_version_15_keep_their_values() {
        let cases = [
            (
                r#"[{"input":1},{"constant":["Int64","2"]},{"operator":["/",2]},
                    {"cast":"Float64"},{"input":0},{"operator":["-",1]},{"operator":["*",2]},
                    {"call":["alluvium.nan",1]}]"#,
                Some("-7.5"),
            ),
            (
                r#"[{"input":0},{"call":["alluvium.round_to_even",1]},{"input":0},
                    {"call":["round",1]},{"operator":["-",2]}]"#,
                Some("-1.0"),
            ),
            (
                r#"[{"input":2},{"constant":["Utf8View","e%"]},{"match":{"is_similar_to":false,
                    "is_negated":false,"ignores_case":true,"escape":null}},{"input":2},
                    {"try_cast":"Float64"},{"constant":["Float64","0.0"]},{"call":["exp",1]},
                    {"call":["coalesce",2]},{"constant":["Float64",null]},
                    {"case":{"has_operand":false,"branches":1,"has_else":true}}]"#,
                Some("1.0"),
            ),
            (
                r#"[{"constant":["Utf8","day"]},{"input":1},{"cast":"Timestamp(ns)"},
                    {"constant":["Interval(MonthDayNano)","0 3 0"]},{"operator":["+",2]},
                    {"call":["date_part",2]}]"#,
                Some("4.0"),
            ),
            (
                r#"[{"input":1},{"constant":["Int64","9223372036854775807"]},{"call":["+",2]}]"#,
                None,
            ),
        ];
        for (operations, expected) in cases {
            let json = format!(
                r#"{{"text":{{"inputs":[{{"column":1}},{{"column":2,"is_integer":true}},
                    {{"column":3}}],"parts":[0," + 1"]}},"zone_rules":"native",
                    "operations":{operations},"stored":"f64"}}"#
            );
            let expression: RowExpression = serde_json::from_str(&json).unwrap();
            let value = evaluate(&expression, &table());
            assert_eq!(value.as_deref(), expected, "{operations}");
        }
    }

    /// Views may have stored calls of these. Add a new one, and never remove one.
    #[test]
    fn internal_functions_of_stored_expressions_remain() {
        let prefixed = "add_interval check_ilike check_iregex check_like check_regex format_time \
             interval_epoch interval_nanoseconds length local_date longest nan opaque parse_interval \
             resolve_time round_to_even separate_days shortest text timezone zone_offset";
        let prefixed = prefixed.split(' ').map(|name| format!("alluvium.{name}"));
        let others = [
            "+",
            "-",
            "*",
            "||",
            "->",
            "->>",
            "interval_div",
            "interval_mul",
            "numeric order",
        ];
        for name in prefixed.chain(others.map(str::to_owned)) {
            assert!(NATIVE.udf(&name).is_ok(), "{name}");
        }
    }
}
