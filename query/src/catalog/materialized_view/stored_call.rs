//! Converts one aggregate call in the query of a view to the aggregate that the view stores.

use std::sync::Arc;

use datafusion::logical_expr::Expr;
use datafusion::sql::sqlparser::ast;
use model::schema::sql_name;
use model::view::{
    AggregateKind, ExpressionText, FieldAggregate, RowExpression, RowFilter, ViewDefinition,
    ViewOutput,
};
use model::{ColumnId, TableSchema};
use sql::bucket_steps::state_columns;

use super::calls::{FUNCTIONS, NUMERIC, accepts, parse_call};
use super::operations::ONE_ROW;
use super::written::{argument_of, filter_of, to_text};
use crate::Result;
use crate::error::Error;

/// An expression of one row, with the meaning that it has in this release.
pub(crate) struct ResolvedExpression {
    pub(crate) expression: RowExpression,
    /// Its analyzed form.
    pub(crate) value: Expr,
    /// Whether it has the values of an integer tag.
    pub(crate) is_integer_tag: bool,
}

/// Resolves the text of an expression of a table. An [`Error::Sql`] has the reason and the remedy.
pub(crate) type Resolve<'a> =
    &'a dyn Fn(ExpressionText, &Arc<TableSchema>) -> Result<ResolvedExpression>;

/// The converter for the calls of one view.
pub(super) struct StoredCalls<'a> {
    table: &'a Arc<TableSchema>,
    /// The keys of the view.
    keys: &'a [ViewOutput],
    resolve: Resolve<'a>,
    /// The expressions that the view already has. They keep their meaning and their states.
    known: Vec<Arc<RowExpression>>,
}

impl<'a> StoredCalls<'a> {
    /// Creates the converter for a view of `table`, which may replace a `previous` one of that table.
    pub(super) fn new(
        table: &'a Arc<TableSchema>,
        keys: &'a [ViewOutput],
        previous: Option<&ViewDefinition>,
        resolve: Resolve<'a>,
    ) -> StoredCalls<'a> {
        let aggregates = previous.into_iter().flat_map(ViewDefinition::aggregates);
        let known = aggregates.flat_map(|(_, stored)| [&stored.expression, &stored.condition]);
        StoredCalls {
            table,
            keys,
            resolve,
            known: known.flatten().cloned().collect(),
        }
    }

    /// Returns the aggregate that `call` is. `written` is its syntax tree.
    ///
    /// # Errors
    ///
    /// [`Error::Sql`] with the reason and the remedy, if a view cannot store it.
    pub(super) fn convert(
        &mut self,
        call: &Expr,
        written: Option<&ast::Expr>,
    ) -> Result<FieldAggregate> {
        let call = parse_call(call, self.table).map_err(Error::sql)?;
        if call.is_summary || call.series_arguments.is_some() {
            return Err(Error::sql(FUNCTIONS));
        }

        let mut aggregate = call.aggregate;
        if !call.other_terms.is_empty() {
            let condition = self.resolve(written.and_then(filter_of))?;
            aggregate.condition = Some(self.share(condition.expression));
            aggregate.filter = None;
            aggregate.tag_filter = None;
        }
        if is_state(&aggregate) {
            self.ensure_only_tags_are_tested(&aggregate)?;
        }

        if call.computed.is_some() {
            let mut argument = self.resolve(written.and_then(argument_of))?;
            check_type(aggregate.kind, &argument)?;
            if is_state(&aggregate) {
                let fields = self.reporting_fields(&argument)?;
                argument.expression.needs_all_fields = fields.len() > 1;
                let has_any = RowFilter::any(fields.into_iter().map(RowFilter::IsNotNull));
                aggregate.filter = has_any.map(Arc::new);
            }
            aggregate.expression = Some(self.share(argument.expression));
        }

        if matches!(aggregate.kind, AggregateKind::Steps(_)) {
            self.ensure_one_device()?;
        }
        Ok(aggregate)
    }

    fn resolve(&self, written: Option<&ast::Expr>) -> Result<ResolvedExpression> {
        let text = written.and_then(|written| to_text(written, self.table));
        (self.resolve)(text.ok_or_else(|| Error::sql(ONE_ROW))?, self.table)
    }

    /// Returns the known expression with the text or the operations of `new`, or else adds that.
    fn share(&mut self, new: RowExpression) -> Arc<RowExpression> {
        let sql = new.text.to_sql(self.table);
        let is_same = |known: &&Arc<RowExpression>| {
            let has_same_operations =
                known.text.inputs == new.text.inputs && known.operations == new.operations;
            known.needs_all_fields == new.needs_all_fields
                && (has_same_operations || known.text.to_sql(self.table) == sql)
        };
        if let Some(known) = self.known.iter().find(is_same) {
            return known.clone();
        }
        let new = Arc::new(new);
        self.known.push(new.clone());
        new
    }

    fn ensure_only_tags_are_tested(&self, state: &FieldAggregate) -> Result<()> {
        let is_tag = |id| self.table.column_by_id(id).is_some_and(|c| c.is_tag());
        let mut inputs = state.condition.iter().flat_map(|test| &test.text.inputs);
        if state.filter.is_none() && inputs.all(|input| input.column.is_some_and(is_tag)) {
            return Ok(());
        }
        Err(Error::sql(
            "a value would hold through the rows that FILTER leaves out, so test only tags",
        ))
    }

    /// Returns the fields of which a row must have one to report `state`, as in a query. There are
    /// none if every row reports it.
    fn reporting_fields(&self, state: &ResolvedExpression) -> Result<Vec<ColumnId>> {
        let inputs = &state.expression.text.inputs;
        if inputs.iter().any(|input| input.column.is_none()) {
            return Err(Error::sql(
                "a state cannot depend on the time; select among the buckets when you read the view",
            ));
        }

        let mut fields = Vec::new();
        let mut reads_value = false;
        for (column, is_read) in state_columns(&state.value)? {
            if let Some(field) = self.table.column(&column.name).filter(|c| !c.is_tag()) {
                fields.push(field.id);
                reads_value |= is_read;
            }
        }
        Ok(if reads_value { fields } else { Vec::new() })
    }

    fn ensure_one_device(&self) -> Result<()> {
        // Without a device tag, any tag may be the one that names a device.
        let table = self.table;
        let mut required = table
            .device_column()
            .map_or_else(|| table.tags(), |tag| vec![tag]);
        required.retain(|tag| !self.keys.contains(&ViewOutput::Tag(tag.id)));
        if required.is_empty() {
            return Ok(());
        }
        let names = Vec::from_iter(required.iter().map(|tag| sql_name(&tag.name)));
        Err(Error::sql(format!(
            "the rows of several devices do not form one series; add {} to SELECT and GROUP BY, and \
             sum or average when you read the view",
            names.join(", ")
        )))
    }
}

/// Returns whether the values of `aggregate` hold until the next one. Its filter on fields is then
/// not one that was written, but selects the rows that report the state.
pub(super) fn is_state(aggregate: &FieldAggregate) -> bool {
    matches!(aggregate.kind, AggregateKind::Steps(statistic) if statistic.max_hold().is_some())
}

fn check_type(kind: AggregateKind, argument: &ResolvedExpression) -> Result<()> {
    use AggregateKind::{Count, First, Last, Max, Min};
    let expression = &argument.expression;
    if argument.is_integer_tag && matches!(kind, Min | Max) {
        return Err(Error::sql(
            "it would compare an integer tag as text; cast the tag, as in max(floor::BIGINT)",
        ));
    }
    if expression.declared.is_some() && !matches!(kind, Count | Min | Max | First | Last) {
        return Err(Error::sql(
            "it needs a number in place of a time or date; use extract(epoch FROM …)",
        ));
    }
    if accepts(kind, expression.stored) {
        Ok(())
    } else {
        Err(Error::sql(NUMERIC))
    }
}
