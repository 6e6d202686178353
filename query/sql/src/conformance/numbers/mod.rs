//! The pass that gives numbers the values that they have with PostgreSQL's types.
//!
//! It derives both types of each column from the leaves of a plan upwards, so that the rewrite of an
//! expression does not depend on the subqueries, views or windows between it and its operands. A
//! rewrite can change a type, so the pass runs right after SQL planning, and rebuilds the schemas
//! above.
//!
//! | Module | Contents |
//! |---|---|
//! | `types` | the types of an expression |
//! | `expressions` | quotients, roundings and casts to `NUMERIC` |
//! | `set_operations` | the common types in `UNION`, `INTERSECT` and `EXCEPT` |

mod expressions;
mod set_operations;
mod types;

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, Schema};
use datafusion::catalog::cte_worktable::CteWorkTable;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Result, plan_err};
use datafusion::datasource::{provider_as_source, source_as_provider};
use datafusion::logical_expr::utils::{grouping_set_to_exprlist, merge_schema};
use datafusion::logical_expr::{
    Distinct, Expr, ExprSchemable, LogicalPlan, LogicalPlanBuilder, RecursiveQuery, TableScan,
    Union,
};

pub(super) use self::expressions::{is_whole, plan_dividend};
use self::set_operations::{is_set_operation, unify_inputs};
use self::types::{NumberType, Relation, Scope, SubqueryTypes};
use crate::expr_util::{rewrite_all_exprs_with_schema, rewrite_node_exprs};
use crate::indexed_schema::IndexedSchema;
use crate::limits;
use crate::walk::{WalkPlan, WalkTree};
use crate::workarounds::comparison_operands;

/// Rewrites a plan that comes from the SQL planner and is within the limits of its size.
///
/// # Errors
///
/// Fails if an expression or a set operation is invalid with PostgreSQL's types, or if the plan
/// then exceeds those limits.
pub fn apply_number_types(plan: LogicalPlan) -> crate::Result<LogicalPlan> {
    let (plan, _) = Pass::default().visit(plan)?;
    // Some rewrites repeat an operand, which multiplies as the optimizer pushes a filter down.
    if plan.transformed {
        limits::check_plan(&plan.data)?;
    }
    Ok(plan.data)
}

/// Corrects the parameters that the SQL planner took for integers, because they meet a quotient
/// that [`apply_number_types`] has made a float.
pub fn infer_float_parameters(plan: LogicalPlan) -> Result<LogicalPlan> {
    rewrite_all_exprs_with_schema(plan, |mut expr, schema| {
        let operands = match &mut expr {
            Expr::BinaryExpr(binary) => vec![&mut *binary.left, &mut *binary.right],
            other => comparison_operands(other),
        };
        let is_float = |operand: &Expr| matches!(operand.get_type(schema), Ok(DataType::Float64));
        if !operands
            .iter()
            .any(|part| matches!(part, Expr::Placeholder(_)))
            || !operands.iter().any(|part| is_float(part))
        {
            return Ok(Transformed::no(expr));
        }

        for operand in operands {
            if let Expr::Placeholder(parameter) = operand
                && let Some(field) = &mut parameter.field
                && field.data_type().is_integer()
            {
                Arc::make_mut(field).set_data_type(DataType::Float64);
            }
        }
        Ok(Transformed::yes(expr))
    })
}

/// The state of [`apply_number_types`].
#[derive(Default)]
struct Pass {
    /// The relations that the current node can refer to from outside, with the innermost last.
    outer: Vec<Relation>,
    /// The name and the first term of each enclosing recursive query.
    work_tables: Vec<(String, Relation)>,
}

/// A rewritten node and its columns.
type Outcome = (Transformed<LogicalPlan>, Relation);

impl Pass {
    fn visit(&mut self, plan: LogicalPlan) -> Result<Outcome> {
        let mut relation = None;
        // This traversal ends at the root. It serves to grow the stack for a deep plan.
        let plan = plan.transform_down_dyn(|node| {
            let (mut node, columns) = self.visit_node(node)?;
            relation = Some(columns);
            node.tnr = TreeNodeRecursion::Jump;
            Ok(node)
        })?;
        Ok((plan, relation.expect("a traversal visits the root")))
    }

    fn visit_node(&mut self, node: LogicalPlan) -> Result<Outcome> {
        if let LogicalPlan::TableScan(scan) = &node
            && let Some(first_term) = self.work_table(scan)
        {
            return scan_work_table(scan, first_term);
        }

        let (node, inputs) = self.visit_inputs(node)?;
        let mut subqueries = SubqueryTypes::new();
        let mut node =
            node.transform_data(|node| self.visit_subqueries(node, &inputs, &mut subqueries))?;

        let schema = merge_schema(&node.data.inputs());
        let scope = Scope {
            schema: &schema,
            inputs: &inputs,
            outer: &self.outer,
            subqueries: Some(&subqueries),
        };
        node = node.transform_data(|node| {
            rewrite_node_exprs(node, |expr| expressions::rewrite(expr, &scope))
        })?;
        node.transformed |= unify_inputs(&mut node.data)?;
        if node.transformed {
            node = node.map_data(rebuild)?;
        }

        let relation = Relation {
            schema: IndexedSchema::new(node.data.schema()),
            types: column_types(&node.data, &scope)?,
        };
        debug_assert_eq!(relation.types.len(), relation.schema.fields().len());
        Ok((node, relation))
    }

    /// Rewrites the inputs of `node`, and returns their columns.
    fn visit_inputs(
        &mut self,
        node: LogicalPlan,
    ) -> Result<(Transformed<LogicalPlan>, Vec<Relation>)> {
        let is_join = matches!(&node, LogicalPlan::Join(join) if !is_set_operation(join));
        let recursion = match &node {
            LogicalPlan::RecursiveQuery(query) => Some(query.name.clone()),
            _ => None,
        };
        let outer_count = self.outer.len();
        let work_table_count = self.work_tables.len();

        let mut inputs: Vec<Relation> = Vec::new();
        let node = node.map_children_dyn(|input| {
            // A `LATERAL` table and a recursive term refer to the first input.
            if let [first] = &inputs[..] {
                self.outer.extend(is_join.then(|| first.clone()));
                let work_table = recursion.clone().map(|name| (name, first.clone()));
                self.work_tables.extend(work_table);
            }

            let (input, relation) = self.visit(input)?;
            inputs.push(relation);
            Ok(input)
        })?;

        self.outer.truncate(outer_count);
        self.work_tables.truncate(work_table_count);
        Ok((node, inputs))
    }

    /// Rewrites the subqueries in the expressions of `node`, and adds them to `types`.
    fn visit_subqueries(
        &mut self,
        node: LogicalPlan,
        inputs: &[Relation],
        types: &mut SubqueryTypes,
    ) -> Result<Transformed<LogicalPlan>> {
        node.map_subqueries_dyn(|subquery| {
            let outer_count = self.outer.len();
            self.outer.extend_from_slice(inputs);
            let (subquery, relation) = self.visit(subquery)?;
            self.outer.truncate(outer_count);

            if let LogicalPlan::Subquery(query) = &subquery.data
                && let Some(first) = relation.types.first()
            {
                types.insert(Arc::as_ptr(&query.subquery), *first);
            }
            Ok(subquery)
        })
    }

    /// Returns the first term of the recursive query whose work table `scan` reads, if it reads one.
    fn work_table(&self, scan: &TableScan) -> Option<&Relation> {
        let mut tables = self.work_tables.iter().rev();
        let (_, first_term) = tables.find(|(name, _)| name == scan.table_name.table())?;
        let provider = source_as_provider(&scan.source).ok()?;
        let is_work_table = (provider.as_ref() as &dyn std::any::Any).is::<CteWorkTable>();
        is_work_table.then_some(first_term)
    }
}

/// Returns a replacement of `scan` that has the types of `first_term`.
fn scan_work_table(scan: &TableScan, first_term: &Relation) -> Result<Outcome> {
    let fields = scan.projected_schema.fields();
    let fields: Vec<Field> = fields
        .iter()
        .zip(first_term.schema.fields())
        .map(|(field, source)| Field::clone(field).with_data_type(source.data_type().clone()))
        .collect();
    let schema = Schema::new(fields);

    let node = if schema.fields() == scan.projected_schema.fields() {
        Transformed::no(LogicalPlan::TableScan(scan.clone()))
    } else {
        let table = CteWorkTable::new(scan.table_name.table(), Arc::new(schema));
        let source = provider_as_source(Arc::new(table));
        Transformed::yes(LogicalPlanBuilder::scan(scan.table_name.clone(), source, None)?.build()?)
    };
    let relation = Relation {
        schema: IndexedSchema::new(node.data.schema()),
        types: first_term.types.clone(),
    };
    Ok((node, relation))
}

/// Converts the recursive term of `query` to the types of its first term.
fn rebuild_recursion(query: RecursiveQuery) -> Result<LogicalPlan> {
    let first = query.static_term.schema().fields().iter();
    let differing = first
        .zip(query.recursive_term.schema().fields())
        .position(|(a, b)| a.data_type().is_integer() != b.data_type().is_integer());
    if let Some(index) = differing {
        return plan_err!(
            "column {} of the recursive query {} has both integers and quotients with a fraction; \
             cast it in the first SELECT, as in (x / 2)::DOUBLE",
            index + 1,
            query.name
        );
    }

    let recursive_term = Arc::unwrap_or_clone(query.recursive_term);
    LogicalPlanBuilder::from(query.static_term)
        .to_recursive_query(query.name, recursive_term, query.is_distinct)?
        .build()
}

/// Derives the schema of `node` again, after its inputs or its expressions have changed.
fn rebuild(node: LogicalPlan) -> Result<LogicalPlan> {
    match node {
        LogicalPlan::Union(union) => {
            Union::try_new_with_loose_types(union.inputs).map(LogicalPlan::Union)
        }
        LogicalPlan::Values(rows) => LogicalPlanBuilder::values(rows.values)?.build(),
        LogicalPlan::Subquery(mut query) => {
            query.outer_ref_columns = query.subquery.all_out_ref_exprs();
            Ok(LogicalPlan::Subquery(query))
        }
        LogicalPlan::RecursiveQuery(query) => rebuild_recursion(query),
        other => other.recompute_schema(),
    }
}

/// Returns the types of the columns of `node`, whose inputs are those of `scope`.
fn column_types(node: &LogicalPlan, scope: &Scope<'_>) -> Result<Vec<NumberType>> {
    let fields = node.schema().fields();
    let mut types: Vec<NumberType> = fields
        .iter()
        .map(|field| NumberType::of(field.data_type()))
        .collect();
    let selected = |exprs: &[Expr]| Vec::from_iter(exprs.iter().map(|e| scope.column_type(e)));
    let combined = |rows: Vec<Vec<NumberType>>| {
        let combine = |left: Vec<NumberType>, right: Vec<NumberType>| {
            Vec::from_iter(left.into_iter().zip(right).map(|(a, b)| a.combine(b)))
        };
        rows.into_iter().reduce(combine)
    };
    let of_inputs = || Vec::from_iter(scope.inputs.iter().map(|input| input.types.clone()));

    Ok(match node {
        LogicalPlan::Projection(projection) => selected(&projection.expr),
        LogicalPlan::Distinct(Distinct::On(distinct)) => selected(&distinct.select_expr),
        LogicalPlan::Values(rows) => {
            combined(rows.values.iter().map(|row| selected(row)).collect()).unwrap_or(types)
        }
        LogicalPlan::Aggregate(aggregate) => {
            // With grouping sets, the number of the set stands between the keys and the calls.
            let keys = grouping_set_to_exprlist(&aggregate.group_expr)?;
            for (column, key) in types.iter_mut().zip(keys) {
                *column = scope.column_type(key);
            }
            types.truncate(fields.len() - aggregate.aggr_expr.len());
            [types, selected(&aggregate.aggr_expr)].concat()
        }
        LogicalPlan::Window(window) => {
            [of_inputs().concat(), selected(&window.window_expr)].concat()
        }
        LogicalPlan::Unnest(unnest) => {
            for (column, source) in types.iter_mut().zip(&unnest.dependency_indices) {
                if !unnest.struct_type_columns.contains(source) {
                    *column = scope.inputs[0].types[*source];
                }
            }
            types
        }
        LogicalPlan::Union(_) => combined(of_inputs()).unwrap_or(types),
        LogicalPlan::Join(join) if is_set_operation(join) => {
            // The values are those of the left side.
            let sides = scope.inputs[0].types.iter().zip(&scope.inputs[1].types);
            for (column, (left, right)) in types.iter_mut().zip(sides) {
                *column = column.combine(*left);
                column.postgres = left.postgres.max(right.postgres);
            }
            types
        }
        LogicalPlan::Join(_) => {
            let columns = node.schema().columns().into_iter();
            Vec::from_iter(columns.map(|column| scope.type_of(&Expr::Column(column))))
        }
        LogicalPlan::Distinct(Distinct::All(_))
        | LogicalPlan::Filter(_)
        | LogicalPlan::Limit(_)
        | LogicalPlan::RecursiveQuery(_)
        | LogicalPlan::Sort(_)
        | LogicalPlan::Subquery(_)
        | LogicalPlan::SubqueryAlias(_) => scope.inputs[0].types.clone(),
        _ => types,
    })
}
