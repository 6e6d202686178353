//! Cancellation and memory checks between expressions that copy a large value for every row.
//!
//! Each expression stays within the batch size limit, but an operator evaluates all of them before
//! it emits a batch: a hundred casts to a 16 kB type take 13 GB. If a plan has more than a few such
//! expressions, each is wrapped in a function that checks whether the query may continue. A string
//! view or a dictionary, also within a list or a struct, is checked before a cast or a function
//! materializes it. So is an argument of an aggregate or window function that may repeat a large
//! constant.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result, resources_err};
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::{Cast, TryCast};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{ColumnarValue, Expr, ExprSchemable, LogicalPlan};

use crate::arrays::row_size::{is_copied_type, is_shared_type, is_view_type, view_data_bytes};
use crate::expr_util::rewrite_node_exprs;
use crate::functions::identity::IdentityFunction;
use crate::limits::MAX_UNSPLITTABLE_BYTES;
use crate::runtime::accounting::MemoryAccount;
use crate::runtime::cancel::check_current;
use crate::walk::{WalkPlan, WalkTree};

/// Maximum number of copying expressions in a plan that needs no checks.
const MAX_UNCHECKED_COPIES: usize = 4;
/// Maximum size of a copy that is made without regard to the available memory.
const MAX_UNCHECKED_BYTES: usize = 16 << 20;
/// Maximum size of a constant whose copies for a whole batch need no check.
const MAX_UNCHECKED_CONSTANT_BYTES: usize = MAX_UNCHECKED_BYTES / 8_192;
/// The functions that copy shared strings while they run, although their result may be small.
const MATERIALIZING_FUNCTIONS: [&str; 7] = [
    "array_distinct",
    "array_except",
    "array_intersect",
    "array_max",
    "array_min",
    "array_sort",
    "decode",
];

/// Registers the check function.
pub(crate) fn register(session: &mut SessionState) {
    BudgetCheck.register(session);
}

/// Inserts the checks into an optimized plan.
pub fn insert_budget_checks(plan: LogicalPlan) -> Result<LogicalPlan> {
    let mut copy_count = 0;
    let mut has_shared_strings = false;
    plan.apply_dyn(|plan_node| {
        let schema = merge_schema(&plan_node.inputs());
        plan_node.apply_expressions_dyn(|expression| {
            expression.apply_dyn(|sub_expr| {
                copy_count += usize::from(copies_large_values(sub_expr, &schema));
                has_shared_strings |=
                    materializes_views(sub_expr, &schema) || is_large_constant(sub_expr);
                Ok(TreeNodeRecursion::Continue)
            })
        })?;
        Ok(TreeNodeRecursion::Continue)
    })?;

    if copy_count <= MAX_UNCHECKED_COPIES && !has_shared_strings {
        return Ok(plan);
    }

    let plan = plan.transform_up_dyn(|plan_node| {
        // The filters of a scan are only analyzed, never evaluated as expressions.
        if plan_node.inputs().is_empty() {
            return Ok(Transformed::no(plan_node));
        }
        let schema = merge_schema(&plan_node.inputs());
        rewrite_node_exprs(plan_node, |expression| {
            wrap_expr(
                expression,
                &schema,
                copy_count > MAX_UNCHECKED_COPIES,
                false,
            )
        })
    })?;
    Ok(plan.data)
}

/// Inserts checks into an expression. `is_checked_by_parent` means that the parent also copies and
/// is checked next, which keeps a chain from doubling in depth.
fn wrap_expr(
    sub_expr: Expr,
    schema: &DFSchema,
    check_all: bool,
    is_checked_by_parent: bool,
) -> Result<Transformed<Expr>> {
    let is_copy = copies_large_values(&sub_expr, schema);
    let is_materializing = materializes_views(&sub_expr, schema);
    let keeps_arguments = matches!(
        sub_expr,
        Expr::AggregateFunction(_) | Expr::WindowFunction(_)
    );
    let mut is_first = true;
    let sub_expr = sub_expr.map_children_dyn(|child| {
        let child = wrap_expr(
            child,
            schema,
            check_all,
            std::mem::take(&mut is_first) && is_copy,
        )?;
        let repeats_constant =
            keeps_arguments && child.data.exists_dyn(|part| Ok(is_large_constant(part)))?;
        Ok(if is_materializing || repeats_constant {
            Transformed::yes(BudgetCheck.wrap(child.data))
        } else {
            child
        })
    })?;
    Ok(if check_all && is_copy && !is_checked_by_parent {
        Transformed::yes(BudgetCheck.wrap(sub_expr.data))
    } else {
        sub_expr
    })
}

/// Returns whether an expression allocates new values that may be large.
fn copies_large_values(sub_expr: &Expr, schema: &DFSchema) -> bool {
    let is_large = |data_type: DataType| {
        is_copied_type(&data_type)
            || (is_view_type(&data_type) && matches!(sub_expr, Expr::ScalarFunction(_)))
    };
    matches!(
        sub_expr,
        Expr::Cast(_)
            | Expr::TryCast(_)
            | Expr::Case(_)
            | Expr::ScalarFunction(_)
            | Expr::HigherOrderFunction(_)
    ) && sub_expr.get_type(schema).is_ok_and(is_large)
}

/// Returns whether an expression is a constant with large strings, which all rows would share.
fn is_large_constant(sub_expr: &Expr) -> bool {
    let values = sub_expr
        .as_literal()
        .and_then(|value| value.to_array().ok());
    values.is_some_and(|values| view_data_bytes(&values) > MAX_UNCHECKED_CONSTANT_BYTES)
}

/// Returns whether an expression is a cast or a call that copies shared strings for each row.
fn materializes_views(sub_expr: &Expr, schema: &DFSchema) -> bool {
    if let Expr::ScalarFunction(call) = sub_expr {
        let is_shared = |arg: &Expr| arg.get_type(schema).is_ok_and(|t| is_shared_type(&t));
        return MATERIALIZING_FUNCTIONS.contains(&call.name()) && call.args.iter().any(is_shared);
    }

    let (Expr::Cast(Cast { expr, field }) | Expr::TryCast(TryCast { expr, field })) = sub_expr
    else {
        return false;
    };
    let target = field.data_type();
    let is_copied = is_copied_type(target) || matches!(target, DataType::Dictionary(..));
    // A list or a struct is also copied when it becomes the text of a view.
    (is_copied || is_shared_type(target))
        && expr
            .get_type(schema)
            .is_ok_and(|source| is_shared_type(&source) && (is_copied || source.is_nested()))
}

/// Returns the limit that applies to a copy of `bytes` bytes that is about to be made.
pub(super) fn copy_limit(bytes: usize) -> usize {
    if bytes <= MAX_UNCHECKED_BYTES {
        return MAX_UNSPLITTABLE_BYTES;
    }
    MAX_UNSPLITTABLE_BYTES.min(MemoryAccount::current().available_bytes())
}

/// Identity function that fails if the query is cancelled or its argument is too large to
/// materialize.
#[derive(Debug, PartialEq, Eq, Hash)]
struct BudgetCheck;

impl IdentityFunction for BudgetCheck {
    const NAME: &str = "alluvium.check_budget";

    fn inspect(&self, values: &ColumnarValue, rows: usize) -> Result<()> {
        check_current()?;
        let bytes = match values {
            ColumnarValue::Array(values) => view_data_bytes(values),
            // The result of the cast is repeated for every row.
            ColumnarValue::Scalar(value) => {
                view_data_bytes(&value.to_array()?).saturating_mul(rows)
            }
        };
        let limit = copy_limit(bytes);
        if bytes > limit {
            return resources_err!(
                "the strings of one batch would take {bytes} bytes, the limit is {limit}: shorten \
                 the strings first, or remove the cast if they have one"
            );
        }
        Ok(())
    }
}
