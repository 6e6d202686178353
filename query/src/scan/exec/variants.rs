//! The variants of a scan that optimizer rules request.

use storage::Statistic;
use storage::scan::{ScanDirection, summary_schema};

use super::{ScanConfig, ShardScanExec};
use crate::scan::series_filter::SeriesFilter;
use crate::scan::table_provider::ScanKind;

impl ShardScanExec {
    /// Returns the scan with more `partitions` and no order, if it can divide its shards among them.
    pub(crate) fn with_partitions(&self, partitions: usize) -> Option<ShardScanExec> {
        let config = ScanConfig {
            partitions,
            can_merge: false,
            ordered: false,
            ..self.config.clone()
        };
        (config.is_divisible() && partitions > config.shards.len())
            .then(|| ShardScanExec::new(config, self.cluster.clone()))
    }

    /// Lets the scan stop after `limit` rows per partition.
    pub(crate) fn with_limit(mut self, limit: Option<usize>) -> ShardScanExec {
        self.config.limit = limit;
        self
    }

    /// Returns the scan that omits the series which fail `filter`, if it would read their history.
    pub(crate) fn with_series_filter(&self, filter: SeriesFilter) -> Option<ShardScanExec> {
        let is_useful = (matches!(self.config.kind, ScanKind::All | ScanKind::Neighbors)
            || self.searches_older_rows())
            && self.config.limit.is_none()
            && !self.config.request.selects_devices();
        is_useful.then(|| {
            let mut scan = self.clone();
            scan.config.series_filter = Some(filter);
            scan
        })
    }

    /// Returns a time-ordered version of the scan, if `column` is its time column.
    ///
    /// That version reads one time range after the other in `direction` and declares no ordering.
    /// It only takes effect once a dynamic filter that can end it early is pushed down.
    pub(crate) fn with_time_order(
        &self,
        column: usize,
        direction: ScanDirection,
    ) -> Option<ShardScanExec> {
        if matches!(self.config.kind, ScanKind::Latest | ScanKind::Buckets(_))
            || self.config.by_device.is_some()
            || self.time_column() != Some(column)
        {
            return None;
        }
        Some(ShardScanExec::new(
            ScanConfig {
                time_order: Some(direction),
                ..self.config.clone()
            },
            self.cluster.clone(),
        ))
    }

    /// Returns the scan of latest rows that declares its ordering, in batches of at most `batch_rows`.
    pub(crate) fn with_ordered_latest_rows(&self, batch_rows: usize) -> Option<ShardScanExec> {
        let config = &self.config;
        let is_possible = config.kind.is_latest()
            && config.can_merge
            && config.time_order.is_none()
            && config.limit.is_none()
            && !config.request.selects_few_devices();
        is_possible.then(|| {
            let mut config = config.clone();
            config.ordered = true;
            config.request.batch_rows = config.request.batch_rows.min(batch_rows);
            ShardScanExec::new(config, self.cluster.clone())
        })
    }

    /// Returns the scan that outputs partial results of `statistics` in place of its rows, unless it
    /// omits rows.
    pub(crate) fn with_summary(&self, statistics: Vec<Statistic>) -> Option<ShardScanExec> {
        let is_supported = self.config.kind == ScanKind::All
            && self.config.limit.is_none()
            && self.config.summary.is_none();
        is_supported.then(|| {
            let config = ScanConfig {
                schema: summary_schema(&self.config.request.table, &statistics),
                summary: Some(statistics.into()),
                ordered: false,
                by_device: None,
                row_estimates: Vec::new(),
                // The shards return one row each, which is not worth a task.
                partitions: self
                    .config
                    .local_decoders
                    .map_or(self.config.partitions, |_| 1),
                ..self.config.clone()
            };
            ShardScanExec::new(config, self.cluster.clone())
        })
    }
}
