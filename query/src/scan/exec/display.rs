//! The line of a scan in `EXPLAIN`.

use std::collections::BTreeSet;
use std::fmt;

use datafusion::physical_plan::{DisplayAs, DisplayFormatType, ExecutionPlan};
use model::{NodeId, TableSchema, Timestamp};
use storage::scan::ScanDirection;

use super::ShardScanExec;
use crate::scan::table_provider::ScanKind;

impl ShardScanExec {
    /// Describes the location of the shards, for `EXPLAIN`.
    fn describe_placement(&self) -> String {
        let shards = self.config.shards.iter();
        let nodes: BTreeSet<Option<NodeId>> = shards
            .map(|shard| {
                self.config
                    .nodes
                    .get(shard)
                    .copied()
                    .or_else(|| self.cluster.router().leader(*shard))
            })
            .collect();

        let name = |node: NodeId| {
            self.cluster
                .metadata()
                .node(node)
                .map_or_else(|| node.to_string(), |n| n.name)
        };
        let mut names: Vec<String> = nodes
            .into_iter()
            .map(|node| node.map_or_else(|| "unknown".to_owned(), name))
            .collect();
        names.sort();

        format!(
            "{} of {} shards, nodes=[{}]",
            self.config.shards.len(),
            self.cluster.metadata().shards().len(),
            names.join(", ")
        )
    }
}

impl DisplayAs for ShardScanExec {
    fn fmt_as(&self, _t: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.local_kind() {
            ScanKind::All if self.config.summary.is_some() => "summary",
            ScanKind::All => "rows",
            ScanKind::WithExpired => "rows, also expired ones",
            ScanKind::Buckets(_) => "materialized view",
            ScanKind::Neighbors => "values next to the range",
            ScanKind::Latest => "latest row of each series",
            ScanKind::LatestIfCached => "latest row of each series if cached",
        };
        let shards: Vec<String> = self.config.shards.iter().map(ToString::to_string).collect();
        let names: Vec<String> = self
            .schema()
            .fields()
            .iter()
            .map(|c| c.name().clone())
            .collect();

        write!(
            f,
            "ShardScanExec: table={}, {kind}, shards=[{}] ({})",
            self.config.name,
            shards.join(", "),
            self.describe_placement()
        )?;
        if self.streams.is_some() && (self.config.is_divisible() || self.config.by_device.is_some())
        {
            write!(f, ", partitions={}", self.config.partitions)?;
        }
        write!(f, ", columns=[{}]", names.join(", "))?;

        let start = *self.config.request.times.start();
        let last = *self.config.request.times.end();
        if (start, last) != (i64::MIN, i64::MAX) {
            write!(
                f,
                ", time={}..={}",
                format_time_bound(start),
                format_time_bound(last)
            )?;
        }

        for tag in &self.config.request.tags {
            write!(
                f,
                ", {}",
                format_tag_filter(&self.config.request.table, tag)
            )?;
        }
        if let Some(filter) = &self.config.series_filter {
            write!(f, ", series where {}", filter.predicate())?;
        }
        if self.local_kind() == ScanKind::LatestIfCached && self.config.latest_rows.count > 1 {
            write!(f, ", {} rows per series", self.config.latest_rows.count)?;
        }
        if self.config.kind.is_latest() && self.config.ordered {
            write!(f, ", by device")?;
        }
        if self.config.by_device.is_some() {
            write!(f, ", by device and time")?;
        }
        for field in &self.config.request.fields {
            let column = self.config.request.table.column_by_id(field.column);
            let name = column.map_or("?", |column| &column.name);
            write!(f, ", {name} in {:?}..={:?}", field.min, field.max)?;
        }

        for condition in self.filter.iter().flat_map(|filter| &filter.expressions) {
            write!(f, ", where {condition}")?;
        }
        if self.threshold.is_some() {
            write!(f, ", top rows only")?;
        }

        match self.time_ordered_params().map(|(direction, ..)| direction) {
            Some(ScanDirection::Newest) => write!(f, ", newest first")?,
            Some(ScanDirection::Oldest) => write!(f, ", oldest first")?,
            None => {}
        }
        match self.fetch() {
            Some(limit) => write!(f, ", limit={limit}"),
            None => Ok(()),
        }
    }
}

impl fmt::Debug for ShardScanExec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fmt_as(DisplayFormatType::Default, f)
    }
}

fn format_time_bound(timestamp: i64) -> String {
    match timestamp {
        i64::MIN => "beginning".to_owned(),
        i64::MAX => "end".to_owned(),
        _ => Timestamp(timestamp).to_rfc3339(),
    }
}

/// Formats a tag filter as `device_id in ('a', 'b', … 40 more)`.
fn format_tag_filter(table: &TableSchema, filter: &storage::TagFilter) -> String {
    const MAX_DISPLAYED_VALUES: usize = 3;
    let name = table.column_by_id(filter.column).map_or("?", |c| &c.name);
    let displayed: Vec<String> = filter
        .values
        .iter()
        .take(MAX_DISPLAYED_VALUES)
        .map(|v| {
            v.as_ref()
                .map_or("null".to_owned(), |v| format!("'{}'", v.escape_default()))
        })
        .collect();
    let more = match filter.values.len().saturating_sub(MAX_DISPLAYED_VALUES) {
        0 => String::new(),
        n => format!(", … {n} more"),
    };
    format!("{name} in ({}{more})", displayed.join(", "))
}
