//! Evaluates an expression once for each class of rows on which it is known to be constant.
//!
//! That applies to any expression that is not volatile, and reads only tags, calendar functions of
//! the time, and conditions of `CASE`. Any other expression is evaluated for each row, after its
//! largest such parts. If either way fails, the expression is evaluated as written, because a part
//! may have been evaluated for rows that a `CASE` excludes.

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, RecordBatch, RecordBatchOptions, UInt32Array,
};
use datafusion::arrow::buffer::BooleanBuffer;
use datafusion::arrow::compute::take;
use datafusion::arrow::datatypes::{DataType, Schema, SchemaRef, TimestampNanosecondType};
use datafusion::common::cast::as_boolean_array;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{DataFusionError, Result};
use datafusion::logical_expr::ColumnarValue;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::{CaseExpr, Column};
use datafusion::physical_expr_common::physical_expr::is_volatile;
use sql::arrays::row_size::CopySize;
use sql::walk::WalkTree;

use super::calendar::{Grid, classify_times};
use super::classes::Classes;
use super::comparison::Comparison;
use super::encoded_runs::{RunBatch, decode};

/// Maximum size of a value that is copied to the rows of its class. Functions limit the size of a
/// batch of larger ones themselves.
const MAX_COPIED_BYTES: usize = 1_024;

/// An expression as DataFusion evaluates it.
pub(crate) type Expression = Arc<dyn PhysicalExpr>;

/// The columns of a [`RunBatch`].
pub(crate) struct InputColumns {
    pub(crate) schema: SchemaRef,
    /// The strings that have few values in a batch, such as tags.
    pub(crate) tags: BTreeSet<usize>,
    /// A timestamp with nanoseconds and without a zone.
    pub(crate) time: Option<usize>,
}

impl InputColumns {
    /// Returns whether `expr` reads more of the time than its day in UTC.
    pub(super) fn reads_time_of_day(&self, expr: &Expression) -> bool {
        if let Some(column) = expr.downcast_ref::<Column>() {
            return Some(column.index()) == self.time;
        }
        match self.grids_of(expr) {
            Some(grids) => !grids.iter().all(Grid::has_whole_days),
            None => expr
                .children()
                .into_iter()
                .any(|child| self.reads_time_of_day(child)),
        }
    }

    fn grids_of(&self, expr: &Expression) -> Option<Vec<Grid>> {
        Grid::of(expr, self.time?)
    }
}

/// The input on which an expression depends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Dependency {
    Tags,
    Calendar,
    Other,
}

/// The values of an expression for a batch, as one for each class of rows.
pub(super) struct ClassValues {
    pub(super) classes: Classes,
    pub(super) values: ArrayRef,
}

/// An expression that has been prepared for the batches of one input.
pub(crate) struct RunExpr {
    /// The expression as written, and the columns that are its operands.
    whole: Formula,
    columns: Vec<usize>,
    method: Method,
    dependency: Dependency,
}

enum Method {
    /// The expression is a column.
    Column,
    /// The expression is evaluated as written.
    Rows,
    /// The expression compares a column with a constant.
    Comparison(Comparison),
    /// The expression is evaluated for the first row of each class.
    Classes(Vec<Classifier>),
    /// The operands are evaluated on their own, and then the rest for each row.
    Parts {
        rest: Formula,
        operands: Vec<RunExpr>,
    },
}

impl RunExpr {
    pub(crate) fn new(expr: &Expression, input: &InputColumns) -> Result<RunExpr> {
        let is_column = |part: &Expression| part.is::<Column>();
        let (whole, columns) = Formula::new(expr, &input.schema, &is_column)?;
        let columns = columns.iter().filter_map(|part| part.downcast_ref());
        let columns = columns.map(Column::index).collect();

        let determinants = Determinants::of(expr, input);
        let dependency = determinants
            .as_ref()
            .map_or(Dependency::Other, Determinants::dependency);
        let method = if is_column(expr) {
            Method::Column
        } else if let Some(determinants) = determinants {
            Method::Classes(determinants.into_classifiers(input)?)
        } else if let Some(comparison) = Comparison::of(expr, &input.schema) {
            Method::Comparison(comparison)
        } else {
            let is_operand = |part: &Expression| {
                is_column(part)
                    || Comparison::of(part, &input.schema).is_some()
                    || Determinants::of(part, input).is_some()
            };
            let (rest, parts) = Formula::new(expr, &input.schema, &is_operand)?;
            if parts.iter().all(is_column) {
                Method::Rows
            } else {
                let operands = RunExpr::new_all(&parts, input)?;
                Method::Parts { rest, operands }
            }
        };
        Ok(RunExpr {
            whole,
            columns,
            method,
            dependency,
        })
    }

    fn new_all(expressions: &[Expression], input: &InputColumns) -> Result<Vec<RunExpr>> {
        let prepare = |expr: &Expression| RunExpr::new(expr, input);
        expressions.iter().map(prepare).collect()
    }

    pub(super) fn dependency(&self) -> Dependency {
        self.dependency
    }

    /// Returns the value for each row of `batch`.
    pub(super) fn evaluate(&self, batch: &RunBatch) -> Result<ColumnarValue> {
        let values = match &self.method {
            Method::Column => Some(decode(&batch.columns[self.columns[0]], None)?.into()),
            Method::Rows => None,
            Method::Comparison(comparison) => {
                let values = decode(&batch.columns[self.columns[0]], None)?;
                let passes =
                    BooleanArray::new(comparison.evaluate(&values), values.nulls().cloned());
                Some(ColumnarValue::Array(Arc::new(passes)))
            }
            Method::Classes(_) => self.evaluate_classes(batch).and_then(ClassValues::expand),
            Method::Parts { rest, operands } => {
                let operands = operands.iter().map(|part| part.evaluate_array(batch));
                let operands = operands.collect::<Result<Vec<_>>>();
                operands
                    .and_then(|operands| rest.evaluate(operands, batch.rows))
                    .ok()
            }
        };
        values.map_or_else(|| self.evaluate_rows(batch, None), Ok)
    }

    pub(super) fn evaluate_array(&self, batch: &RunBatch) -> Result<ArrayRef> {
        self.evaluate(batch)?.into_array(batch.rows)
    }

    /// Returns whether the expression, which is a condition, is true for each row of `batch`.
    pub(crate) fn select(&self, batch: &RunBatch) -> Result<BooleanBuffer> {
        let is_true = |values: &ArrayRef| {
            let values = as_boolean_array(values)?;
            Ok::<_, DataFusionError>(match values.nulls() {
                Some(nulls) => values.values() & nulls.inner(),
                None => values.values().clone(),
            })
        };
        let Method::Classes(_) = self.method else {
            return is_true(&self.evaluate_array(batch)?);
        };
        match self.evaluate_classes(batch) {
            Some(found) => Ok(found.classes.numbers.select_bits(&is_true(&found.values)?)),
            None => is_true(&self.evaluate_rows(batch, None)?.into_array(batch.rows)?),
        }
    }

    /// Returns the values for `batch` with few repetitions.
    pub(super) fn classify(&self, batch: &RunBatch) -> Result<ClassValues> {
        if let Some(values) = self.evaluate_classes(batch) {
            return Ok(values);
        }
        let values = self.evaluate_array(batch)?;
        let classes = Classes::of_column(&values)?;
        let values = take(&values, &classes.first_rows, None)?;
        Ok(ClassValues { classes, values })
    }

    /// Returns `None` if the expression must be evaluated for each row.
    fn evaluate_classes(&self, batch: &RunBatch) -> Option<ClassValues> {
        let classes = match &self.method {
            Method::Column => Classes::of_column(&batch.columns[self.columns[0]]).ok()?,
            Method::Classes(classifiers) => {
                let mut classes = classifiers[0].classify(batch)?;
                for classifier in &classifiers[1..] {
                    classes = classes.intersect(&classifier.classify(batch)?);
                }
                classes
            }
            Method::Rows | Method::Comparison(_) | Method::Parts { .. } => return None,
        };
        let values = self.evaluate_rows(batch, Some(&classes.first_rows)).ok()?;
        let values = values.into_array(classes.first_rows.len()).ok()?;
        Some(ClassValues { classes, values })
    }

    /// Evaluates the expression as written, for the ascending `rows` or for all.
    fn evaluate_rows(&self, batch: &RunBatch, rows: Option<&UInt32Array>) -> Result<ColumnarValue> {
        let columns = self.columns.iter();
        let columns = columns.map(|index| decode(&batch.columns[*index], rows));
        let count = rows.map_or(batch.rows, UInt32Array::len);
        self.whole.evaluate(columns.collect::<Result<_>>()?, count)
    }
}

impl ClassValues {
    /// Returns the value of each row, unless the copies could be large.
    fn expand(self) -> Option<ColumnarValue> {
        if let Some(booleans) = self.values.as_boolean_opt()
            && booleans.null_count() == 0
        {
            let bits = self.classes.numbers.select_bits(booleans.values());
            return Some(ColumnarValue::Array(Arc::new(BooleanArray::new(
                bits, None,
            ))));
        }
        if CopySize::of_array(&self.values).max_row > MAX_COPIED_BYTES {
            return None;
        }
        let indexes = UInt32Array::from(self.classes.numbers.by_row().into_owned());
        Some(take(&self.values, &indexes, None).ok()?.into())
    }
}

/// An expression in which some operands have been replaced with columns of their own.
struct Formula {
    expr: Expression,
    schema: SchemaRef,
}

impl Formula {
    /// Replaces the largest parts of `expr` that satisfy `is_operand`, which each column must.
    /// Returns them in the order of the new columns.
    fn new(
        expr: &Expression,
        input: &Schema,
        is_operand: &dyn Fn(&Expression) -> bool,
    ) -> Result<(Formula, Vec<Expression>)> {
        let mut operands: Vec<Expression> = Vec::new();
        let mut fields = Vec::new();
        let expr = expr.clone().transform_down_dyn(|part| {
            if !is_operand(&part) {
                return Ok(Transformed::no(part));
            }
            let known = operands.iter().position(|operand| **operand == *part);
            let index = known.unwrap_or(operands.len());
            if known.is_none() {
                let field = Arc::unwrap_or_clone(part.return_field(input)?);
                fields.push(field.with_nullable(true));
                operands.push(part);
            }
            let column: Expression = Arc::new(Column::new(fields[index].name(), index));
            Ok(Transformed::new(column, true, TreeNodeRecursion::Jump))
        })?;
        let formula = Formula {
            expr: expr.data,
            schema: Arc::new(Schema::new(fields)),
        };
        Ok((formula, operands))
    }

    fn evaluate(&self, operands: Vec<ArrayRef>, rows: usize) -> Result<ColumnarValue> {
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        let batch = RecordBatch::try_new_with_options(self.schema.clone(), operands, &options)?;
        self.expr.evaluate(&batch)
    }
}

/// The properties of a row that determine the value of an expression.
#[derive(Default)]
struct Determinants {
    tags: BTreeSet<usize>,
    grids: Vec<Grid>,
    /// The conditions of each `CASE` that has others than tags and the calendar.
    cases: Vec<Vec<Expression>>,
}

impl Determinants {
    /// Returns `None` for a constant, and for an expression that depends on anything else.
    fn of(expr: &Expression, input: &InputColumns) -> Option<Determinants> {
        let mut found = Determinants::default();
        found.add(expr, input)?;
        let is_constant = found.tags.is_empty() && found.grids.is_empty() && found.cases.is_empty();
        (!is_constant).then_some(found)
    }

    fn add(&mut self, expr: &Expression, input: &InputColumns) -> Option<()> {
        if expr.is_volatile_node() {
            return None;
        }
        if let Some(column) = expr.downcast_ref::<Column>() {
            self.tags.insert(*input.tags.get(&column.index())?);
        } else if let Some(grids) = input.grids_of(expr) {
            self.grids.extend(grids);
        } else if let Some(case) = expr.downcast_ref::<CaseExpr>()
            && case.expr().is_none()
        {
            self.add_case(case, input)?;
        } else {
            for child in expr.children() {
                self.add(child, input)?;
            }
        }
        Some(())
    }

    fn add_case(&mut self, case: &CaseExpr, input: &InputColumns) -> Option<()> {
        let branches = case.when_then_expr();
        for result in branches
            .iter()
            .map(|(_, then)| then)
            .chain(case.else_expr())
        {
            self.add(result, input)?;
        }

        let conditions = || branches.iter().map(|(condition, _)| condition);
        let mut own = Determinants::default();
        if conditions().all(|condition| own.add(condition, input).is_some()) {
            self.tags.extend(own.tags);
            self.grids.extend(own.grids);
            self.cases.extend(own.cases);
            return Some(());
        }

        // DataFusion selects between two numbers as fast as the classes could be found.
        let has_numbers = case.data_type(&input.schema).ok()?.is_primitive();
        if (has_numbers && branches.len() == 1) || conditions().any(is_volatile) {
            return None;
        }
        self.cases.push(conditions().cloned().collect());
        Some(())
    }

    fn dependency(&self) -> Dependency {
        match (self.tags.len(), self.grids.len(), self.cases.len()) {
            (_, 0, 0) => Dependency::Tags,
            (0, _, 0) => Dependency::Calendar,
            _ => Dependency::Other,
        }
    }

    fn into_classifiers(self, input: &InputColumns) -> Result<Vec<Classifier>> {
        let mut classifiers: Vec<_> = self.tags.into_iter().map(Classifier::Tag).collect();
        if let Some(time) = input.time.filter(|_| !self.grids.is_empty()) {
            let grids = self.grids;
            classifiers.push(Classifier::Calendar { time, grids });
        }
        for conditions in &self.cases {
            classifiers.push(Classifier::Branch(RunExpr::new_all(conditions, input)?));
        }
        Ok(classifiers)
    }
}

/// Divides rows by one of the [`Determinants`].
enum Classifier {
    Tag(usize),
    Calendar {
        time: usize,
        grids: Vec<Grid>,
    },
    /// The first of these conditions that holds.
    Branch(Vec<RunExpr>),
}

impl Classifier {
    fn classify(&self, batch: &RunBatch) -> Option<Classes> {
        match self {
            Classifier::Tag(index) => Classes::of_column(&batch.columns[*index]).ok(),
            Classifier::Calendar { time, grids } => {
                let column = &batch.columns[*time];
                if matches!(column.data_type(), DataType::RunEndEncoded(..)) {
                    return Classes::of_column(column).ok();
                }
                let times = column.as_primitive_opt::<TimestampNanosecondType>();
                classify_times(grids, times.filter(|t| t.null_count() == 0)?.values())
            }
            Classifier::Branch(conditions) => classify_branches(conditions, batch),
        }
    }
}

fn classify_branches(conditions: &[RunExpr], batch: &RunBatch) -> Option<Classes> {
    let mut branches = vec![u32::MAX; batch.rows];
    let mut undecided = BooleanBuffer::new_set(batch.rows);
    for (branch, condition) in (0..).zip(conditions) {
        let holds = condition.evaluate_array(batch).ok()?;
        let mut taken = &undecided & holds.as_boolean_opt()?.values();
        if let Some(nulls) = holds.nulls() {
            taken = &taken & nulls.inner();
        }
        for row in taken.set_indices() {
            branches[row] = branch;
        }

        undecided = &undecided ^ &taken;
        if undecided.count_set_bits() == 0 {
            break;
        }
    }
    Some(Classes::of_keys(None, branches.into_iter()))
}
