//! Builds one column of a `VALUES` list from its constants and the results of its expressions.
//!
//! As in a query, the column has the common type of its cells.

use std::collections::HashMap;

use datafusion::arrow::array::{Array, ArrayRef, new_empty_array, new_null_array};
use datafusion::arrow::compute::interleave;
use datafusion::arrow::datatypes::DataType;
use datafusion::logical_expr::binary::type_union_resolution;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use sql::session_zone::TimeZone;

use super::constants::{LiteralGroup, TypedLiteral};
use super::convert::{cast, convert};
use crate::commands::columns::Role;

/// Maximum size in bytes that the copies of the results of repeated expressions may reach.
const MAX_COPIED_BYTES: usize = 64 << 20;

/// The cells of one column.
#[derive(Default)]
pub(super) struct ValueColumn<'a> {
    groups: Vec<LiteralGroup<'a>>,
    /// The distinct expressions, and one constant of each group, which affects their common type.
    planned: Vec<&'a [TokenWithSpan]>,
    /// The position of each expression in `planned`.
    expressions: HashMap<Vec<&'a Token>, usize>,
    has_repeated_expression: bool,
    /// For each row, the source of its value and the position in it. Source 0 is `planned`, and the
    /// groups follow.
    positions: Vec<(usize, usize)>,
}

impl<'a> ValueColumn<'a> {
    /// Appends the value of the cell that consists of `tokens`.
    pub(super) fn push_literal(&mut self, typed: TypedLiteral<'a>, tokens: &'a [TokenWithSpan]) {
        let position = match self.groups.iter().position(|group| group.accepts(&typed)) {
            Some(group) => (group + 1, self.groups[group].push(typed)),
            None => {
                self.groups.push(LiteralGroup::new(typed));
                self.planned.push(tokens);
                (self.groups.len(), 0)
            }
        };
        self.positions.push(position);
    }

    /// Appends a cell that the planner must evaluate.
    pub(super) fn push_expression(&mut self, tokens: &'a [TokenWithSpan]) {
        let key = tokens.iter().map(|token| &token.token).collect();
        let position = *self.expressions.entry(key).or_insert(self.planned.len());
        if position == self.planned.len() {
            self.planned.push(tokens);
        } else {
            self.has_repeated_expression = true;
        }
        self.positions.push((0, position));
    }

    /// Returns the cells whose values [`finish`](Self::finish) needs, if there are any.
    pub(super) fn planned_cells(&self) -> Option<&[&'a [TokenWithSpan]]> {
        (!self.expressions.is_empty()).then_some(&self.planned[..])
    }

    /// Returns whether several rows share the result of one expression.
    pub(super) fn has_repeated_expression(&self) -> bool {
        self.has_repeated_expression
    }

    /// Returns the column, given the `results` of its [planned cells](Self::planned_cells). Returns
    /// `None` if only the planner can compute it.
    pub(super) fn finish(
        &self,
        results: Option<ArrayRef>,
        zone: Option<&TimeZone>,
    ) -> Option<ArrayRef> {
        let groups = self.groups.iter().map(|group| group.evaluate(zone));
        let groups: Vec<ArrayRef> = groups.collect::<Option<_>>()?;
        let results = match results {
            Some(results) => results,
            None => new_empty_array(&common_type(&groups)?),
        };

        let copied_bytes = results
            .get_array_memory_size()
            .saturating_mul(self.positions.len());
        if self.has_repeated_expression
            && !results.data_type().is_primitive()
            && copied_bytes > MAX_COPIED_BYTES
        {
            return None;
        }
        self.merge(results, &groups)
    }

    /// Returns the column of constants that belong to different statements. Returns `None` if one of
    /// them could change how another is stored in a column with `role`.
    pub(super) fn finish_independent(
        &self,
        role: Role,
        zone: Option<&TimeZone>,
    ) -> Option<ArrayRef> {
        let stored = role.data_type();
        let mut groups = Vec::new();
        for group in &self.groups {
            let mut values = group.evaluate(zone)?;
            if values.data_type().is_numeric() && stored.is_numeric() {
                // Numbers that do not fit keep their type, which is a schema conflict.
                values = convert(&values, role).ok()??;
                if *values.data_type() != stored {
                    return None;
                }
            }
            groups.push(values);
        }

        let common = common_type(&groups)?;
        if !value_types(&groups).all(|own| *own == common) {
            return None;
        }
        self.merge(new_empty_array(&common), &groups)
    }

    /// Casts `groups` to the type of `results`, and puts all values into the order of the rows.
    fn merge(&self, results: ArrayRef, groups: &[ArrayRef]) -> Option<ArrayRef> {
        let common = results.data_type().clone();
        let mut sources = vec![results];
        for values in groups {
            sources.push(match values.data_type() {
                DataType::Null => new_null_array(&common, values.len()),
                own if is_plain_widening(own, &common) => cast(values, &common).ok()?,
                _ => return None,
            });
        }
        let sources: Vec<&dyn Array> = sources.iter().map(|values| values.as_ref()).collect();
        interleave(&sources, &self.positions).ok()
    }
}

/// Returns the types of `groups`, except that of an untyped NULL.
fn value_types(groups: &[ArrayRef]) -> impl Iterator<Item = &DataType> {
    let types = groups.iter().map(|values| values.data_type());
    types.filter(|own| !own.is_null())
}

/// Returns the type that DataFusion gives to a column of `VALUES`.
fn common_type(groups: &[ArrayRef]) -> Option<DataType> {
    let mut types = value_types(groups).cloned();
    let first = types.next().unwrap_or(DataType::Null);
    types.try_fold(first, |common, own| type_union_resolution(&[common, own]))
}

/// Returns whether the planner would leave the cast from `own` to `common` to Arrow.
fn is_plain_widening(own: &DataType, common: &DataType) -> bool {
    own == common
        || (own.is_string() && common.is_string())
        || (own.is_integer() && common.is_integer())
        || (own.is_numeric() && common.is_floating())
}
