//! Serialization of shard scans for execution on another node.
//!
//! The table and its columns are sent by id, together with the schema version that the query was
//! planned with. The receiving node resolves them in its own catalog. If it knows tags that the
//! planner did not, the row order would differ, so it fails the scan and the query is planned
//! again. Dynamic filters stay linked to the operator that updates them, provided that it runs on
//! the same node.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cluster::Cluster;
use datafusion::arrow::datatypes::Schema;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::TaskContext;
use datafusion::physical_plan::ExecutionPlan;
use datafusion_proto::bytes::{
    physical_plan_from_bytes_with_proto_converter, physical_plan_to_bytes_with_proto_converter,
};
use datafusion_proto::physical_plan::{
    DeduplicatingProtoConverter, PhysicalExtensionCodec, PhysicalPlanDecodeContext,
    PhysicalProtoConverterExtension,
};
use datafusion_proto::protobuf::PhysicalExprNode;
use model::{ColumnId, ColumnKind, Epoch, NodeId, ShardId, TableId};
use prost::Message;
use serde::{Deserialize, Serialize};
use sql::workarounds::reset_properties::ResetPropertiesExec;
use storage::scan::{
    BucketScope, DeviceStarts, LatestRows, Neighbors, ScanDirection, summary_schema,
};
use storage::{FieldFilter, ScanColumn, ScanRequest, Statistic, TagFilter};

use crate::error::Error;
use crate::rpc::release::accepts_plans;
use crate::runtime::context::QueryContext;
use crate::scan::exec::{DeviceOrder, ScanConfig, ShardScanExec, routing_tag};
use crate::scan::series_filter::SeriesFilter;
use crate::scan::table_provider::{ScanKind, projected_schema};
use crate::scan::time_filter::DynamicTimeFilter;
use crate::window::{self, WindowExec};

/// Wire format of a scan, without its dynamic filters.
///
/// Nodes of different releases exchange it, so its JSON must keep its meaning. A new key that
/// changes the result needs a cluster version. `tests/fixtures/0.3/scans.json` has examples.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ScanSpec {
    name: String,
    table: TableId,
    /// Schema version that the planner used.
    schema_version: u32,
    /// Number of tags in the planner's schema. The tags determine the row order.
    tag_columns: usize,
    /// The projected columns that are integers in the planner's schema.
    integer_columns: Vec<ColumnId>,
    latest: bool,
    #[serde(default)]
    with_expired: bool,
    /// Set if the scan may omit all but these rows.
    latest_rows: Option<LatestRows>,
    /// Set if the scan returns these rows in place of those within `times`. Since cluster version 15.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    neighbors: Option<Neighbors>,
    /// The protobuf form of the series filter, which only saves work. Other releases receive none.
    series_filter: Option<Vec<u8>>,
    /// Set for the state table of a materialized view.
    buckets: Option<BucketScope>,
    /// Projected columns; `None` is the time column.
    columns: Vec<Option<ColumnId>>,
    times: (i64, i64),
    tags: Vec<(ColumnId, Vec<Option<String>>)>,
    /// The tag and the first visible times of resold devices. Since cluster version 15.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    starts: Option<(ColumnId, BTreeMap<String, i64>)>,
    /// Field filters, with the bits of their bounds.
    fields: Vec<(ColumnId, u64, u64)>,
    /// The statistics to return in place of rows.
    summary: Option<Vec<Statistic>>,
    batch_rows: usize,
    shards: Vec<ShardId>,
    /// Range version of each shard at planning time.
    versions: BTreeMap<ShardId, Epoch>,
    partitions: usize,
    nodes: BTreeMap<ShardId, NodeId>,
    limit: Option<usize>,
    ordered: bool,
    /// Set if the scan returns its rows by device and time. Since cluster version 15.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    by_device: Option<DeviceOrder>,
    newest_first: Option<bool>,
}

fn is_integer(column: &model::Column) -> bool {
    matches!(column.kind, ColumnKind::Field(kind) if kind.is_integer())
}

impl ScanSpec {
    pub(crate) fn from_config(scan_config: &ScanConfig) -> ScanSpec {
        let request = &scan_config.request;
        ScanSpec {
            name: scan_config.name.clone(),
            table: request.table.id,
            schema_version: request.table.version,
            tag_columns: request.table.tags().len(),
            integer_columns: request
                .table
                .fields()
                .filter(|column| {
                    is_integer(column)
                        && request.projection.contains(&ScanColumn::Column(column.id))
                })
                .map(|column| column.id)
                .collect(),
            latest: scan_config.kind == ScanKind::Latest,
            with_expired: scan_config.kind == ScanKind::WithExpired,
            latest_rows: (scan_config.kind == ScanKind::LatestIfCached)
                .then(|| LatestRows::clone(&scan_config.latest_rows)),
            neighbors: scan_config.neighbors.as_deref().cloned(),
            series_filter: scan_config
                .series_filter
                .as_ref()
                .and_then(SeriesFilter::encode),
            buckets: match scan_config.kind {
                ScanKind::Buckets(scope) => Some(scope),
                _ => None,
            },
            columns: request
                .projection
                .iter()
                .map(|c| {
                    if let ScanColumn::Column(id) = c {
                        Some(*id)
                    } else {
                        None
                    }
                })
                .collect(),
            times: (*request.times.start(), *request.times.end()),
            tags: request
                .tags
                .iter()
                .map(|t| (t.column, t.values.clone()))
                .collect(),
            starts: scan_config.starts.as_ref().map(|starts| {
                let times = starts.iter().map(|(id, time)| (id.to_owned(), time));
                (starts.tag(), times.collect())
            }),
            fields: request
                .fields
                .iter()
                .map(|field| (field.column, field.min.to_bits(), field.max.to_bits()))
                .collect(),
            summary: scan_config.summary.as_deref().map(<[Statistic]>::to_vec),
            batch_rows: request.batch_rows,
            shards: scan_config.shards.clone(),
            versions: scan_config
                .shards
                .iter()
                .filter_map(|shard| Some((*shard, *scan_config.versions.get(shard)?)))
                .collect(),
            partitions: scan_config.partitions,
            nodes: scan_config.nodes.clone(),
            limit: scan_config.limit,
            ordered: scan_config.ordered,
            by_device: scan_config.by_device,
            newest_first: scan_config
                .time_order
                .map(|sweep| sweep == ScanDirection::Newest),
        }
    }

    /// Returns the scan restricted to one shard, to be sent to `node`, which holds that shard.
    pub(crate) fn for_shard(
        scan_config: &ScanConfig,
        shard: ShardId,
        node: NodeId,
        cluster: &Cluster,
    ) -> ScanSpec {
        // Dynamic filters are not sent, so a time-ordered scan could not stop early.
        let versions = scan_config
            .versions
            .get(&shard)
            .map(|version| (shard, *version))
            .into_iter()
            .collect();
        let whole = ScanSpec::from_config(scan_config);
        ScanSpec {
            series_filter: whole.series_filter.filter(|_| accepts_plans(cluster, node)),
            shards: vec![shard],
            versions,
            partitions: 1,
            nodes: [(shard, node)].into(),
            newest_first: None,
            ..whole
        }
    }

    /// Resolves the scan against the local catalog. `context` provides the functions that it calls.
    pub(crate) fn resolve(
        self,
        query_ctx: &QueryContext,
        context: &TaskContext,
    ) -> std::result::Result<ScanConfig, Error> {
        let catalog = query_ctx.cluster.catalog();
        let table = catalog.table(self.table).map(|(_, table)| table);
        let stale_schema = |reason: &str| Error::StaleSchema {
            message: format!(
                "table {} was planned with schema version {}, {reason}",
                self.name, self.schema_version
            ),
        };

        let mut table = table
            .ok_or_else(|| stale_schema("but the reading node does not know the table"))?
            .clone();
        query_ctx.cancellation.record_database(Some(table.database));
        if table.version < self.schema_version {
            return Err(stale_schema(&format!(
                "but the reading node only has version {}",
                table.version
            )));
        }
        if table.min_version > self.schema_version {
            return Err(stale_schema("but the table has since been altered"));
        }
        if table.tags().len() != self.tag_columns {
            return Err(stale_schema(&format!(
                "but the reading node has version {}, with additional tags",
                table.version
            )));
        }

        let is_widened = |id: &ColumnId| {
            table
                .column_by_id(*id)
                .is_some_and(|column| !is_integer(column))
        };
        if self.integer_columns.iter().any(is_widened) {
            return Err(stale_schema("but a column has since been widened to float"));
        }

        // A field that only this node knows is not projected. The shard itself checks that no row
        // has it.
        if table.version > self.schema_version {
            Arc::make_mut(&mut table).version = self.schema_version;
        }

        let projection: Vec<ScanColumn> = self
            .columns
            .into_iter()
            .map(|c| c.map_or(ScanColumn::Time, ScanColumn::Column))
            .collect();
        let schema = projected_schema(&table, &projection).ok_or_else(|| Error::Internal {
            message: format!(
                "invalid scan from peer: unknown column of table {}",
                self.name
            ),
        })?;

        let is_tag = |id: &ColumnId| {
            table
                .column_by_id(*id)
                .is_some_and(|column| matches!(column.kind, ColumnKind::Tag { .. }))
        };
        if !self.tags.iter().all(|(column, _)| is_tag(column))
            || !self.starts.iter().all(|(column, _)| is_tag(column))
        {
            return Err(Error::Internal {
                message: format!("invalid scan from peer: unknown tag of table {}", self.name),
            });
        }

        let is_projected_field =
            |id: &ColumnId| !is_tag(id) && projection.contains(&ScanColumn::Column(*id));
        let is_valid_summary = |statistics: &[Statistic]| {
            !statistics.is_empty() && statistics.iter().all(|s| s.is_valid_for(&table))
        };
        if !self.fields.iter().all(|(id, ..)| is_projected_field(id))
            || !self
                .latest_rows
                .iter()
                .flat_map(LatestRows::fields)
                .chain(self.neighbors.iter().flat_map(Neighbors::fields))
                .all(|id| is_projected_field(&id))
            || !self.summary.as_deref().is_none_or(is_valid_summary)
        {
            return Err(Error::Internal {
                message: format!(
                    "invalid scan from peer: unknown field of table {}",
                    self.name
                ),
            });
        }

        let schema = match &self.summary {
            Some(statistics) => summary_schema(&table, statistics),
            None => schema,
        };
        if self.partitions < self.shards.len() && (self.ordered || self.partitions == 0) {
            return Err(Error::Internal {
                message: "invalid scan from peer: more shards than partitions".to_owned(),
            });
        }

        if self.by_device.is_some() && routing_tag(&table).is_none() {
            return Err(Error::Internal {
                message: format!(
                    "invalid scan from peer: table {} has no routing tag",
                    self.name
                ),
            });
        }

        Ok(ScanConfig {
            name: self.name,
            kind: match (self.latest, self.latest_rows.is_some()) {
                (true, _) => ScanKind::Latest,
                _ if self.neighbors.is_some() => ScanKind::Neighbors,
                _ if self.with_expired => ScanKind::WithExpired,
                (false, true) => ScanKind::LatestIfCached,
                (false, false) => self.buckets.map_or(ScanKind::All, ScanKind::Buckets),
            },
            latest_rows: Arc::new(self.latest_rows.unwrap_or_default()),
            neighbors: self.neighbors.map(Arc::new),
            series_filter: self
                .series_filter
                .and_then(|bytes| SeriesFilter::decode(&bytes, &table, context)),
            request: ScanRequest {
                table,
                projection,
                times: self.times.0..=self.times.1,
                tags: self
                    .tags
                    .into_iter()
                    .map(|(column, values)| TagFilter { column, values })
                    .collect(),
                fields: self
                    .fields
                    .into_iter()
                    .map(|(column, min, max)| FieldFilter {
                        column,
                        min: f64::from_bits(min),
                        max: f64::from_bits(max),
                    })
                    .collect(),
                batch_rows: self.batch_rows,
                cancelled: Arc::default(),
                starts: None,
                key_range: None,
                predicates: Vec::new(),
                page_cache: None,
            },
            starts: self
                .starts
                .and_then(|(tag, times)| DeviceStarts::new(tag, times)),
            summary: self.summary.map(Arc::from),
            schema,
            shards: self.shards,
            versions: self.versions,
            partitions: self.partitions,
            nodes: self.nodes,
            row_estimates: Vec::new(),
            device_estimate: None,
            template: None,
            tasks: usize::MAX,
            local_decoders: None,
            can_merge: false,
            limit: self.limit,
            ordered: self.ordered,
            by_device: self.by_device,
            max_device_partitions: 0,
            time_order: self.newest_first.map(|newest| {
                if newest {
                    ScanDirection::Newest
                } else {
                    ScanDirection::Oldest
                }
            }),
            time_filter: DynamicTimeFilter::default(),
        })
    }
}

/// Protobuf form of a scan inside a serialized plan.
#[derive(Clone, PartialEq, Message)]
struct ScanProto {
    #[prost(bytes, tag = "1")]
    spec: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    dynamic_filters: Vec<PhysicalExprNode>,
}

/// Extension codec for alluvium's own operators.
#[derive(Debug)]
pub(crate) struct PlanCodec {
    pub(crate) query_ctx: Arc<QueryContext>,
}

impl PlanCodec {
    /// Serializes a plan.
    pub(crate) fn encode(&self, plan: Arc<dyn ExecutionPlan>) -> Result<Bytes> {
        physical_plan_to_bytes_with_proto_converter(
            plan,
            self,
            &DeduplicatingProtoConverter::default(),
        )
    }

    /// Deserializes a plan. `context` provides the functions that it calls.
    pub(crate) fn decode(
        &self,
        bytes: &[u8],
        context: &TaskContext,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        physical_plan_from_bytes_with_proto_converter(
            bytes,
            context,
            self,
            &DeduplicatingProtoConverter::default(),
        )
    }
}

impl PhysicalExtensionCodec for PlanCodec {
    fn try_decode(
        &self,
        bytes: &[u8],
        inputs: &[Arc<dyn ExecutionPlan>],
        context: &TaskContext,
        converter: &dyn PhysicalProtoConverterExtension,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        if let [input] = inputs {
            if bytes.is_empty() {
                return Ok(Arc::new(ResetPropertiesExec::new(input.clone())));
            }
            let window = window::codec::decode(bytes, input, context, self, converter)?;
            return Ok(Arc::new(window));
        }

        let decode_error = |e: &dyn std::fmt::Display| {
            DataFusionError::Internal(format!("failed to decode a scan in a peer's plan: {e}"))
        };
        let proto = ScanProto::decode(bytes).map_err(|e| decode_error(&e))?;
        let spec: ScanSpec = serde_json::from_slice(&proto.spec).map_err(|e| decode_error(&e))?;
        let scan_config = spec
            .resolve(&self.query_ctx, context)
            .map_err(|e| self.query_ctx.wrap_error(e))?;

        let schema: &Schema = &scan_config.schema;
        let decode = PhysicalPlanDecodeContext::new(context, self);
        let dynamic_filters = proto
            .dynamic_filters
            .iter()
            .map(|filter| converter.proto_to_physical_expr(filter, schema, &decode));
        let time_filter = DynamicTimeFilter::new(dynamic_filters.collect::<Result<Vec<_>>>()?);

        Ok(Arc::new(ShardScanExec::new(
            ScanConfig {
                time_filter,
                ..scan_config
            },
            self.query_ctx.cluster.clone(),
        )))
    }

    fn try_encode(
        &self,
        operator: Arc<dyn ExecutionPlan>,
        bytes: &mut Vec<u8>,
        converter: &dyn PhysicalProtoConverterExtension,
    ) -> Result<()> {
        // This operator has no state besides its input.
        if operator.is::<ResetPropertiesExec>() {
            return Ok(());
        }
        if let Some(window) = operator.downcast_ref::<WindowExec>() {
            bytes.extend(window::codec::encode(window, self, converter)?);
            return Ok(());
        }
        let Some(scan) = operator.downcast_ref::<ShardScanExec>() else {
            return Err(DataFusionError::NotImplemented(format!(
                "{} cannot be sent to another node",
                operator.name()
            )));
        };

        let spec =
            serde_json::to_vec(&ScanSpec::from_config(scan.config())).expect("writing to memory");
        let dynamic_filters = scan
            .config()
            .time_filter
            .filters()
            .iter()
            .map(|filter| converter.physical_expr_to_proto(filter, self));

        ScanProto {
            spec,
            dynamic_filters: dynamic_filters.collect::<Result<_>>()?,
        }
        .encode(bytes)
        .expect("encoding into a Vec cannot fail");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// The fixture has scans that a node of release 0.3 has sent.
    #[test]
    fn scans_of_the_previous_release_keep_their_form() {
        let fixture = include_str!("../../../tests/fixtures/0.3/scans.json");
        let scans: Vec<Value> = serde_json::from_str(fixture).unwrap();
        assert!(!scans.is_empty());
        for scan in scans {
            let spec: ScanSpec = serde_json::from_value(scan.clone()).unwrap();
            assert_eq!(serde_json::to_value(spec).unwrap(), scan);
        }
    }
}
