//! Binds new literals into a cached plan: into its filter and its scan's pruning bounds.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{DataFusionError, Result, ScalarValue};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Literal;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::filter::{FilterExec, FilterExecBuilder};
use sql::walk::WalkTree;

use super::{LiteralValue, LiteralValues};
use crate::runtime::context::QueryContext;
use crate::scan::exec::ShardScanExec;
use crate::scan::pruning;

/// Returns `plan` with the literals `from` replaced by `to`. Returns `None` unless each changed
/// literal occurs exactly once in the pruning bounds, and at most once in a filter.
pub(super) fn bind_literals(
    query_ctx: &QueryContext,
    plan: Arc<dyn ExecutionPlan>,
    from: &LiteralValues,
    to: &LiteralValues,
) -> Option<Arc<dyn ExecutionPlan>> {
    if from.len() != to.len() || !are_distinguishable(from) || !are_distinguishable(to) {
        return None;
    }
    let mut binder = LiteralBinder {
        query_ctx,
        from,
        to,
        filter_matches: vec![0; from.len()],
        pruning_matches: vec![0; from.len()],
    };
    let plan = plan
        .transform_up_dyn(|operator| binder.bind_operator(operator))
        .ok()?
        .data;
    let is_bound = |index: usize| {
        from[index] == to[index]
            || (binder.pruning_matches[index] == 1 && binder.filter_matches[index] <= 1)
    };
    (0..from.len()).all(is_bound).then_some(plan)
}

/// Returns whether the literals can be identified in a plan.
///
/// Equal literals may have been merged by simplification, and a time range of at most one timestamp
/// lets the planner remove a sort.
pub(super) fn are_distinguishable(values: &LiteralValues) -> bool {
    let mut first = i64::MIN;
    let mut last = i64::MAX;
    for value in values {
        match value {
            LiteralValue::Time {
                timestamp: at,
                is_lower_bound: true,
                ..
            } => first = *at,
            LiteralValue::Time { timestamp: at, .. } => last = *at,
            LiteralValue::Tag(_) => {}
        }
    }
    last.saturating_sub(first) > 2 && values.iter().collect::<HashSet<_>>().len() == values.len()
}

struct LiteralBinder<'a> {
    query_ctx: &'a QueryContext,
    from: &'a LiteralValues,
    to: &'a LiteralValues,
    /// Number of occurrences of each literal in filters.
    filter_matches: Vec<usize>,
    /// Number of occurrences of each literal in pruning bounds.
    pruning_matches: Vec<usize>,
}

impl LiteralBinder<'_> {
    fn bind_operator(
        &mut self,
        operator: Arc<dyn ExecutionPlan>,
    ) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
        if let Some(filter) = operator.downcast_ref::<FilterExec>() {
            let predicate = self.bind_predicate(filter.predicate().clone())?;
            return Ok(Transformed::yes(Arc::new(
                FilterExecBuilder::from(filter)
                    .with_predicate(predicate)
                    .build()?,
            )));
        }
        if let Some(scan) = operator.downcast_ref::<ShardScanExec>() {
            return Ok(Transformed::yes(Arc::new(self.bind_scan(scan)?)));
        }

        let mut found = false;
        operator.apply_expressions(&mut |expression| {
            found |= self.has_changed_literal(expression)?;
            Ok(TreeNodeRecursion::Continue)
        })?;
        if found {
            Err(bind_error())
        } else {
            Ok(Transformed::no(operator))
        }
    }

    fn has_changed_literal(&self, expression: &Arc<dyn PhysicalExpr>) -> Result<bool> {
        expression.exists_dyn(|e| {
            Ok(e.downcast_ref::<Literal>()
                .is_some_and(|e| self.position_of(e.value()).is_some()))
        })
    }

    /// Returns the position of the changed literal that equals `literal`.
    fn position_of(&self, literal: &ScalarValue) -> Option<usize> {
        let is_match = |from: &LiteralValue| match (from, literal) {
            (
                LiteralValue::Time { timestamp: at, .. },
                ScalarValue::TimestampNanosecond(value_ns, _),
            ) => *value_ns == Some(*at),
            (LiteralValue::Tag(text), literal) => {
                literal.try_as_str().flatten() == Some(text.as_str())
            }
            _ => false,
        };
        self.from
            .iter()
            .zip(self.to)
            .position(|(from, to)| from != to && is_match(from))
    }

    fn bind_predicate(
        &mut self,
        predicate: Arc<dyn PhysicalExpr>,
    ) -> Result<Arc<dyn PhysicalExpr>> {
        let bound = predicate.transform_up_dyn(|expression| {
            let Some(literal) = expression.downcast_ref::<Literal>() else {
                return Ok(Transformed::no(expression));
            };
            let Some(position) = self.position_of(literal.value()) else {
                return Ok(Transformed::no(expression));
            };

            self.filter_matches[position] += 1;
            let value = match (literal.value(), &self.to[position]) {
                (ScalarValue::Utf8(_), LiteralValue::Tag(text)) => {
                    ScalarValue::Utf8(Some(text.clone()))
                }
                (ScalarValue::Utf8View(_), LiteralValue::Tag(text)) => {
                    ScalarValue::Utf8View(Some(text.clone()))
                }
                (ScalarValue::LargeUtf8(_), LiteralValue::Tag(text)) => {
                    ScalarValue::LargeUtf8(Some(text.clone()))
                }
                (
                    ScalarValue::TimestampNanosecond(_, zone),
                    LiteralValue::Time { timestamp: at, .. },
                ) => ScalarValue::TimestampNanosecond(Some(*at), zone.clone()),
                _ => return Err(bind_error()),
            };

            Ok(Transformed::yes(
                Arc::new(Literal::new(value)) as Arc<dyn PhysicalExpr>
            ))
        })?;
        Ok(bound.data)
    }

    fn bind_scan(&mut self, scan: &ShardScanExec) -> Result<ShardScanExec> {
        let mut scan_config = scan.config().clone();
        if let Some(filter) = &scan_config.series_filter
            && self.has_changed_literal(filter.predicate())?
        {
            return Err(bind_error());
        }

        for tag in &mut scan_config.request.tags {
            let positions: Vec<usize> = tag
                .values
                .iter()
                .flatten()
                .filter_map(|value| self.position_of(&ScalarValue::from(value.as_str())))
                .collect();
            match (&positions[..], &mut tag.values[..]) {
                ([], _) => {}
                ([index], [value]) if let LiteralValue::Tag(text) = &self.to[*index] => {
                    self.pruning_matches[*index] += 1;
                    *value = Some(text.clone());
                }
                _ => return Err(bind_error()),
            }
        }

        let (mut first, mut last) = scan_config.request.times.into_inner();
        for (position, values) in self
            .from
            .iter()
            .zip(self.to)
            .enumerate()
            .filter(|(_, (from, to))| from != to)
        {
            let (
                LiteralValue::Time {
                    timestamp: from,
                    is_lower_bound: is_first,
                    ..
                },
                LiteralValue::Time { timestamp: to, .. },
            ) = values
            else {
                continue;
            };

            let end = if *is_first { &mut first } else { &mut last };
            // `>` and `<` exclude the timestamp itself.
            let offset = end
                .checked_sub(*from)
                .filter(|offset| (-1..=1).contains(offset));
            *end = offset
                .and_then(|offset| to.checked_add(offset))
                .ok_or_else(bind_error)?;
            self.pruning_matches[position] += 1;
        }
        scan_config.request.times = first..=last;

        let table = &scan_config.request.table;
        let database = self
            .query_ctx
            .catalog
            .databases
            .values()
            .find(|d| d.id == table.database)
            .ok_or_else(bind_error)?;
        let all_shards = self
            .query_ctx
            .shard_map
            .ranges
            .iter()
            .map(|range| range.shard)
            .collect();

        let shards = pruning::shards_for_tags(
            database,
            table,
            &scan_config.request.tags,
            &self.query_ctx.shard_map,
            all_shards,
        );
        if shards.len() != scan_config.shards.len() {
            return Err(bind_error());
        }

        scan_config.versions = self.query_ctx.range_versions(&shards);
        scan_config.shards = shards;
        scan_config.row_estimates = Vec::new();
        Ok(ShardScanExec::new(
            scan_config,
            self.query_ctx.cluster.clone(),
        ))
    }
}

/// Returns the error that aborts binding. The statement is then planned normally.
fn bind_error() -> DataFusionError {
    DataFusionError::Plan("cannot bind the literals into the cached plan".to_owned())
}
