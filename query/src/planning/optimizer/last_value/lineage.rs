//! Follows the rows of a plan down to the scans that they come from.
//!
//! The nodes in between must treat each row on its own, so that omitting a row changes no other. For
//! most consumers they must also pass the latest row of a series if they pass any older one. Filters
//! on tags and lower bounds on time do. An upper bound is left to the scan, which looks for the
//! latest rows within its time range. So is `field IS NOT NULL`.
//!
//! A join on tags repeats a whole series for each match. Each repetition counts as a series of its
//! own, within which the columns of the other side are constant.

use std::ops::RangeInclusive;

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, JoinType, ScalarValue};
use datafusion::logical_expr::expr::NullTreatment;
use datafusion::logical_expr::utils::{split_binary, split_conjunction};
use datafusion::logical_expr::{
    BinaryExpr, Expr, Filter, Join, LogicalPlan, Operator, SortExpr, TableScan, lit,
};
use model::schema::TIME_COLUMN;
use model::{ColumnId, ColumnKind};
use sql::expr_util::unaliased;
use sql::functions::time_series::LAST_SERIES_TIMES;
use sql::indexed_schema::IndexedSchema;
use sql::walk::WalkTree;
use storage::scan::RequiredFields;

use super::windows;
use crate::planning::plan_paths::{PlanPath, sharded_table};
use crate::scan::pruning::{self, ScanBounds};
use crate::scan::slots::has_slot;
use crate::scan::table_provider::{ScanKind, ShardedTable};

/// Maximum number of scans that are followed through one join, which limits the planning time.
const MAX_JOINED_SCANS: usize = 8;
/// Functions that are NULL exactly if an argument is. The first five are inserted by
/// `sql::workarounds`.
const CONVERSION_FUNCTIONS: [&str; 10] = [
    "alluvium.round_to_even",
    "+",
    "-",
    "*",
    "alluvium.nan",
    "alluvium.opaque",
    "abs",
    "ceil",
    "floor",
    "round",
];

/// Describes how an expression varies within a series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExprKind {
    /// The value of a tag.
    Tag(ColumnId),
    /// A constant that is not before any time of the series.
    LatestTime,
    /// Any other value that is constant within a series.
    SeriesConstant,
    /// The time column.
    Time,
    /// A value that is NULL exactly if this field is.
    Field(ColumnId),
    /// `field IS NOT NULL`, which becomes a column if several calls have it as their filter.
    HasField(ColumnId),
    /// `time <= constant`, with the constant in nanoseconds. It becomes a column likewise.
    TimeLimit(i64),
    Other,
}

impl ExprKind {
    pub(super) fn is_series_constant(self) -> bool {
        matches!(
            self,
            ExprKind::Tag(_) | ExprKind::LatestTime | ExprKind::SeriesConstant
        )
    }
}

/// The relation of a node's output to one scan below it.
pub(super) struct Lineage {
    pub path: PlanPath,
    pub provider: ShardedTable,
    /// The time range of the scan, which slots may narrow.
    pub times: RangeInclusive<i64>,
    /// Whether the range has no end, whatever the values of the slots.
    pub is_open_ended: bool,
    /// The node's output columns, and their kinds.
    pub schema: IndexedSchema,
    pub columns: Vec<ExprKind>,
    /// The filters on tags that the rows have passed, in terms of the table's columns.
    pub tag_filters: Vec<Expr>,
    /// The fields that the rows are required to have.
    pub required: RequiredFields,
    /// The conditions whose latest rows the nodes on the path depend on themselves.
    pub inner_conditions: Vec<RequiredFields>,
    /// Whether a row passes whenever an older row of its series does, provided that it has the
    /// `required` fields.
    pub keeps_latest: bool,
    /// Whether the path has only projections and the filters that the other fields describe.
    pub is_direct: bool,
}

/// A call of an aggregate or a window function.
pub(super) struct Call<'a> {
    pub name: &'a str,
    pub arguments: &'a [Expr],
    pub order_by: &'a [SortExpr],
    pub filter: Option<&'a Expr>,
    pub is_distinct: bool,
    pub null_treatment: Option<NullTreatment>,
}

impl Call<'_> {
    pub(super) fn of_aggregate(expr: &Expr) -> Option<Call<'_>> {
        let Expr::AggregateFunction(call) = unaliased(expr) else {
            return None;
        };
        Some(Call {
            name: call.func.name(),
            arguments: &call.params.args,
            order_by: &call.params.order_by,
            filter: call.params.filter.as_deref(),
            is_distinct: call.params.distinct,
            null_treatment: call.params.null_treatment,
        })
    }
}

/// Returns a lineage for each scan whose rows reach the output of `plan` independently of each other.
pub(super) fn trace(plan: &LogicalPlan) -> Vec<Lineage> {
    let through_input = |step: &dyn Fn(Lineage) -> Option<Lineage>| -> Vec<Lineage> {
        let inputs = plan.inputs().into_iter().enumerate();
        let lineages = inputs.flat_map(|(index, input)| {
            let lineages = trace(input).into_iter().filter_map(step);
            lineages.map(move |lineage| lineage.seen_from(plan, index))
        });
        lineages.collect()
    };

    match plan {
        LogicalPlan::TableScan(scan) => Vec::from_iter(Lineage::of_scan(scan)),
        LogicalPlan::SubqueryAlias(_) => through_input(&Some),
        LogicalPlan::Sort(sort) if sort.fetch.is_none() => through_input(&Some),
        LogicalPlan::Union(_) => through_input(&|lineage| {
            Some(Lineage {
                is_direct: false,
                ..lineage
            })
        }),
        LogicalPlan::Projection(projection) => through_input(&|lineage| {
            let columns = projection.expr.iter().map(|expr| lineage.classify(expr));
            Some(Lineage {
                columns: columns.collect(),
                ..lineage
            })
        }),
        LogicalPlan::Filter(filter) => through_input(&|lineage| Some(lineage.filtered(filter))),
        LogicalPlan::Window(window) => {
            through_input(&|lineage| windows::with_latest_values(lineage, window))
        }
        LogicalPlan::Join(join) => {
            let sides = [&join.left, &join.right].into_iter().enumerate();
            let lineages = sides.flat_map(|(side, input)| {
                trace(input).into_iter().filter_map(move |lineage| {
                    Some(lineage.joined(join, side)?.seen_from(plan, side))
                })
            });
            lineages.take(MAX_JOINED_SCANS).collect()
        }
        _ => Vec::new(),
    }
}

impl Lineage {
    fn of_scan(scan: &TableScan) -> Option<Lineage> {
        let provider = sharded_table(scan)?;
        if !matches!(provider.parts().2, ScanKind::All | ScanKind::LatestIfCached) {
            return None;
        }

        let table = provider.table();
        let kind_of = |name: &str| match table.column(name) {
            _ if name == TIME_COLUMN => ExprKind::Time,
            Some(column) => match column.kind {
                ColumnKind::Tag { .. } => ExprKind::Tag(column.id),
                ColumnKind::Field(_) => ExprKind::Field(column.id),
            },
            None => ExprKind::Other,
        };
        let is_on_tags = |filter: &&Expr| {
            filter
                .column_refs()
                .into_iter()
                .all(|column| matches!(kind_of(&column.name), ExprKind::Tag(_)))
        };
        let tag_filters = scan
            .filters
            .iter()
            .filter(is_on_tags)
            .filter_map(|filter| rename_columns(filter, &|column| Some(column.name.clone())));

        let times = ScanBounds::from_filters(&scan.filters, table).times();
        let may_bound_time = |filter: &Expr| has_slot(filter) && !is_on_tags(&filter);
        let fields = scan.projected_schema.fields().iter();
        Some(Lineage {
            path: PlanPath::default(),
            is_open_ended: *times.end() == i64::MAX && !scan.filters.iter().any(may_bound_time),
            times,
            schema: IndexedSchema::new(&scan.projected_schema),
            columns: fields.map(|field| kind_of(field.name())).collect(),
            tag_filters: tag_filters.collect(),
            required: RequiredFields::new(),
            inner_conditions: Vec::new(),
            keeps_latest: true,
            is_direct: true,
            provider,
        })
    }

    /// Moves the lineage from input `index` of `node` to its output. `columns` must already describe
    /// that output.
    fn seen_from(self, node: &LogicalPlan, index: usize) -> Lineage {
        Lineage {
            path: self.path.below_input(index),
            schema: IndexedSchema::new(node.schema()),
            ..self
        }
    }

    fn filtered(mut self, filter: &Filter) -> Lineage {
        for term in split_conjunction(&filter.predicate) {
            if let Some(fields) = self.required_fields(term) {
                self.required.push(fields);
            } else if !self.is_applied_by_scan(term) {
                self.keeps_latest &= self.passes_later_rows(term);
                let tag_filter = self
                    .classify(term)
                    .is_series_constant()
                    .then(|| self.in_table_terms(term))
                    .flatten();
                self.is_direct &= tag_filter.is_some();
                self.tag_filters.extend(tag_filter);
            }
        }
        self
    }

    /// Returns the lineage above `join`, of which this one is input `side`.
    fn joined(mut self, join: &Join, side: usize) -> Option<Lineage> {
        let is_left = side == 0;
        let is_null_padded = match (join.join_type, is_left) {
            (JoinType::Left, false) | (JoinType::Right, true) => true,
            (JoinType::Inner | JoinType::Left | JoinType::Right, _)
            | (JoinType::LeftSemi | JoinType::LeftAnti | JoinType::LeftMark, true)
            | (JoinType::RightSemi | JoinType::RightAnti | JoinType::RightMark, false) => false,
            _ => return None,
        };
        let is_series_key = |(left, right): &(Expr, Expr)| {
            let own = if is_left { left } else { right };
            self.classify(own).is_series_constant()
        };
        let is_series_filter = |filter: &Expr| {
            let mut columns = filter.column_refs().into_iter();
            !filter.is_volatile()
                && columns.all(|column| {
                    !self.schema.has_column(column) || self.kind_of(column).is_series_constant()
                })
        };
        if !join.on.iter().all(is_series_key) || !join.filter.iter().all(is_series_filter) {
            return None;
        }

        // A row of the other side is padded unless some row of a series arrives here.
        if is_null_padded {
            if !self.keeps_latest {
                return None;
            }
            self.inner_conditions.push(self.required.clone());
        }

        let others = join.schema.fields().len().checked_sub(self.columns.len())?;
        let others = vec![ExprKind::SeriesConstant; others];
        self.columns = if is_left || join.join_type == JoinType::RightMark {
            [self.columns, others].concat()
        } else {
            [others, self.columns].concat()
        };
        self.is_direct = false;
        Some(self)
    }

    fn kind_of(&self, column: &Column) -> ExprKind {
        let index = self.schema.position(column);
        let kind = index.and_then(|index| self.columns.get(index));
        kind.copied().unwrap_or(ExprKind::Other)
    }

    /// Classifies an expression over the node's output.
    pub(super) fn classify(&self, expr: &Expr) -> ExprKind {
        let expr = unaliased(expr);
        if let Expr::Column(column) = expr {
            return self.kind_of(column);
        }
        if let Expr::IsNotNull(value) = expr
            && let ExprKind::Field(field) = self.classify(value)
        {
            return ExprKind::HasField(field);
        }
        if let Expr::BinaryExpr(BinaryExpr {
            left,
            op: Operator::LtEq,
            right,
        }) = expr
            && let Some(ScalarValue::TimestampNanosecond(Some(limit), zone)) = right.as_literal()
            && zone.as_deref().is_none_or(pruning::is_utc)
            && self.classify(left) == ExprKind::Time
        {
            return ExprKind::TimeLimit(*limit);
        }
        if let Expr::Cast(cast) = expr {
            let keeps_time = matches!(cast.field.data_type(), DataType::Timestamp(TimeUnit::Nanosecond, zone) if zone.as_deref().is_none_or(pruning::is_utc));
            match self.classify(&cast.expr) {
                kind @ ExprKind::Field(_) => return kind,
                ExprKind::Time if keeps_time => return ExprKind::Time,
                _ => {}
            }
        }
        if let Expr::BinaryExpr(BinaryExpr { left, op, right }) = expr
            && op.is_logic_operator()
            && let kind @ ExprKind::Field(_) = self.classify(left)
            && self.classify(right) == kind
        {
            return kind;
        }
        if let Some(kind @ ExprKind::Field(_)) = converted_value(expr).map(|v| self.classify(v)) {
            return kind;
        }

        let mut columns = expr.column_refs().into_iter();
        if !expr.is_volatile() && columns.all(|column| self.kind_of(column).is_series_constant()) {
            ExprKind::SeriesConstant
        } else {
            ExprKind::Other
        }
    }

    pub(super) fn are_series_constant(&self, exprs: &[Expr]) -> bool {
        exprs
            .iter()
            .all(|expr| self.classify(expr).is_series_constant())
    }

    /// Returns whether `keys` order the rows of a series by time. Keys before the time choose between
    /// series, and keys after it only break ties between equal timestamps.
    pub(super) fn is_ordered_by_time(&self, keys: &[SortExpr], descending: bool) -> bool {
        keys.iter()
            .find(|key| !self.classify(&key.expr).is_series_constant())
            .is_some_and(|key| self.classify(&key.expr) == ExprKind::Time && key.asc != descending)
    }

    /// If `call` depends only on the latest row of each series that has certain fields, returns
    /// those fields.
    pub(super) fn selected_rows(&self, call: &Call<'_>) -> Option<RequiredFields> {
        let mut required = self.required.clone();
        for term in call.filter.into_iter().flat_map(split_conjunction) {
            match self.required_fields(term) {
                Some(fields) => required.push(fields),
                None if self.passes_later_rows(term) || self.is_applied_by_scan(term) => {}
                None => return None,
            }
        }

        let arguments: Vec<ExprKind> = call.arguments.iter().map(|a| self.classify(a)).collect();
        let skips_nulls = match (call.name, &arguments[..]) {
            ("max", [ExprKind::Time]) => false,
            ("min" | "max", [value]) if value.is_series_constant() => false,
            ("count", [value]) if value.is_series_constant() && call.is_distinct => false,
            ("last", [_, ExprKind::Time]) => true,
            // The look-back of a state (`sql::bucket_steps`).
            ("alluvium.summary", [_, ExprKind::Time, _]) if call.arguments[2] == lit("last") => {
                true
            }
            (LAST_SERIES_TIMES, [_, ExprKind::Time, _, tags @ ..])
                if tags.iter().all(|tag| tag.is_series_constant()) =>
            {
                true
            }
            (name @ ("first_value" | "last_value"), [_])
                if self.is_ordered_by_time(call.order_by, name == "first_value") =>
            {
                call.null_treatment == Some(NullTreatment::IgnoreNulls)
            }
            _ => return None,
        };
        match arguments[0] {
            ExprKind::Field(field) if skips_nulls => required.push(vec![field]),
            // A computed value could be NULL in a row that has all its fields.
            ExprKind::Other if skips_nulls => return None,
            _ => {}
        }
        required.dedup();
        Some(required)
    }

    /// Returns the time at which `filter` ends, if it is a limit that the scan does not apply.
    pub(super) fn time_limit(&self, filter: &Expr) -> Option<i64> {
        match self.classify(filter) {
            ExprKind::TimeLimit(limit) if !self.is_applied_by_scan(filter) => Some(limit),
            _ => None,
        }
    }

    /// Returns the fields of a term like `a IS NOT NULL OR b IS NOT NULL`.
    fn required_fields(&self, term: &Expr) -> Option<Vec<ColumnId>> {
        let field = |test: &Expr| match self.classify(test) {
            ExprKind::HasField(field) => Some(field),
            _ => None,
        };
        let tests = split_binary(term, Operator::Or);
        tests.into_iter().map(field).collect()
    }

    /// Returns whether the later rows of a series satisfy `term` whenever an older row does.
    fn passes_later_rows(&self, term: &Expr) -> bool {
        let is_lower_bound = |time: &Expr, bound: &Expr| {
            self.classify(time) == ExprKind::Time && self.classify(bound).is_series_constant()
        };
        match term {
            _ if self.classify(term).is_series_constant() => true,
            Expr::BinaryExpr(BinaryExpr { left, op, right }) => match op {
                Operator::Gt | Operator::GtEq => is_lower_bound(left, right),
                Operator::Lt | Operator::LtEq => is_lower_bound(right, left),
                _ => false,
            },
            _ => false,
        }
    }

    /// Returns whether `term` is a bound on the time that all rows of the scan satisfy.
    fn is_applied_by_scan(&self, term: &Expr) -> bool {
        let table = self.provider.table();
        let range = self
            .in_table_terms(term)
            .and_then(|t| pruning::exact_time_range(&t, table));
        range.is_some_and(|range| {
            range.contains(self.times.start()) && range.contains(self.times.end())
        })
    }

    /// Returns `expr` with the names that the table has for its columns, if they are all tags or the
    /// time.
    fn in_table_terms(&self, expr: &Expr) -> Option<Expr> {
        rename_columns(expr, &|column| match self.kind_of(column) {
            ExprKind::Tag(id) => Some(self.provider.table().column_by_id(id)?.name.to_string()),
            ExprKind::Time => Some(TIME_COLUMN.to_owned()),
            _ => None,
        })
    }
}

/// Returns the operand of a step of a unit conversion such as `round(v * 1.8 + 32, 1)`, or of a
/// comparison with constants. The step is NULL exactly if its operand is.
fn converted_value(expr: &Expr) -> Option<&Expr> {
    use Operator::{Divide, Eq, Gt, GtEq, Lt, LtEq, Minus, Multiply, NotEq, Plus};

    let operands: Vec<&Expr> = match expr {
        Expr::Negative(value) | Expr::Not(value) => vec![value],
        Expr::InList(test) if test.list.iter().all(|item| item.as_literal().is_some()) => {
            test.list.iter().chain([&*test.expr]).collect()
        }
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Plus | Minus | Multiply | Divide | Eq | NotEq | Lt | LtEq | Gt | GtEq,
            right,
        }) => vec![left, right],
        Expr::ScalarFunction(call) if CONVERSION_FUNCTIONS.contains(&call.name()) => {
            call.args.iter().collect()
        }
        _ => return None,
    };

    let is_constant = |expr: &Expr| expr.as_literal().is_some_and(|value| !value.is_null());
    let mut variables = operands.into_iter().filter(|operand| !is_constant(operand));
    variables.next().filter(|_| variables.next().is_none())
}

/// Gives each column of `expr` an unqualified new name. Returns `None` if `name_of` does for one.
fn rename_columns(expr: &Expr, name_of: &dyn Fn(&Column) -> Option<String>) -> Option<Expr> {
    let mut is_complete = true;
    let renamed = expr.clone().transform_up_dyn(|expr| {
        let Expr::Column(column) = &expr else {
            return Ok(Transformed::no(expr));
        };
        let name = name_of(column);
        is_complete &= name.is_some();
        Ok(name.map_or(Transformed::no(expr), |name| {
            Transformed::yes(Expr::Column(Column::new_unqualified(name)))
        }))
    });
    renamed.ok().filter(|_| is_complete).map(|expr| expr.data)
}
