//! The ordering and the constants that a scan declares.

use std::sync::Arc;

use datafusion::arrow::compute::SortOptions;
use datafusion::common::ScalarValue;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::{AcrossPartitions, ConstExpr, PhysicalSortExpr};
use storage::ScanColumn;

use super::{ScanConfig, ShardScanExec};

impl ShardScanExec {
    /// Returns whether the declared ordering still holds when days are read one after the other.
    /// That is the case if every tag in it is restricted to one value.
    pub(super) fn can_read_by_day(&self) -> bool {
        let request = &self.config.request;
        let is_preserved = |key: &PhysicalSortExpr| match key
            .expr
            .downcast_ref::<Column>()
            .map(|column| request.projection[column.index()])
        {
            Some(ScanColumn::Column(tag)) => request
                .tags
                .iter()
                .any(|filter| filter.column == tag && filter.values.len() == 1),
            Some(ScanColumn::Time) => true,
            None => false,
        };
        self.unfiltered_properties()
            .output_ordering()
            .is_none_or(|order| order.iter().all(is_preserved))
    }
}

/// Returns the projected tags that the scan restricts to one value.
pub(super) fn constant_tags(config: &ScanConfig) -> Vec<ConstExpr> {
    let request = &config.request;
    // The value of a slot or a scope must not become a property of the plan.
    let is_variable = config
        .template
        .as_ref()
        .is_some_and(|template| template.has_variable_tags());
    let constant = |filter: &storage::TagFilter| {
        let [value] = &filter.values[..] else {
            return None;
        };
        let index = request
            .projection
            .iter()
            .position(|column| *column == ScanColumn::Column(filter.column))?;
        let value = ScalarValue::Utf8View(Some(value.clone()?));
        Some(ConstExpr::new(
            Arc::new(Column::new(config.schema.field(index).name(), index)),
            AcrossPartitions::Uniform((!is_variable).then_some(value)),
        ))
    };
    match config.summary {
        Some(_) => Vec::new(),
        None => request.tags.iter().filter_map(constant).collect(),
    }
}

/// Returns the longest prefix of the order of each partition that the projection contains: some
/// tags, then the time. A tag that is restricted to one value need not be projected.
pub(super) fn declared_ordering(config: &ScanConfig) -> Option<Vec<PhysicalSortExpr>> {
    let request = &config.request;
    let schema = &config.schema;
    let tags = if config.by_device.is_some() && config.partitions >= config.shards.len() {
        1
    } else if config.ordered && config.time_order.is_none() {
        usize::MAX
    } else {
        return None;
    };
    let key = request
        .table
        .tags()
        .into_iter()
        .take(tags)
        .filter(|tag| {
            let mut filters = request.tags.iter();
            request.projection.contains(&ScanColumn::Column(tag.id))
                || !filters.any(|filter| filter.column == tag.id && filter.values.len() == 1)
        })
        .map(|c| ScanColumn::Column(c.id))
        .chain([ScanColumn::Time]);

    let options = SortOptions {
        descending: false,
        nulls_first: config.by_device.is_none_or(|order| order.nulls_first),
    };
    let order: Vec<PhysicalSortExpr> = key
        .map_while(|column| request.projection.iter().position(|p| *p == column))
        .map(|i| PhysicalSortExpr {
            expr: Arc::new(Column::new(schema.field(i).name(), i)),
            options,
        })
        .collect();
    (!order.is_empty()).then_some(order)
}
