//! Turns any predicate on tags, such as `device_id LIKE 'pump-%'`, into lists of tag values.
//!
//! Only such lists prune files and pages. A shard knows its series from their latest rows, so the
//! scan evaluates the predicate on those before it reads anything else. The lists only save work, so
//! the predicate is also evaluated on the rows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use datafusion::arrow::array::{AsArray, RecordBatch};
use datafusion::arrow::compute::filter_record_batch;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::Result;
use datafusion::execution::TaskContext;
use datafusion::physical_expr::utils::{collect_columns, reassign_expr_columns};
use datafusion::physical_expr::{PhysicalExpr, conjunction};
use datafusion::physical_expr_common::physical_expr::is_volatile;
use datafusion_proto::physical_plan::DefaultPhysicalExtensionCodec;
use datafusion_proto::physical_plan::from_proto::parse_physical_expr;
use datafusion_proto::physical_plan::to_proto::serialize_physical_expr;
use datafusion_proto::protobuf::PhysicalExprNode;
use model::{ColumnKind, TableSchema};
use prost::Message;
use storage::{ReadView, ScanColumn, ScanRequest, TagFilter};

use super::slots::SlotValues;
use super::table_provider::projected_schema;

/// Maximum total size in bytes of the lists for one shard. With more, all series are read.
const MAX_LIST_BYTES: usize = 2 << 20;
/// A predicate on other tags also lists the devices, unless they are more than this many and more
/// than one series in [`SPARSE_SERIES`] matches. Such a list would skip hardly any page.
const FEW_DEVICES: usize = 1_024;
const SPARSE_SERIES: usize = 32;
/// If the scan evaluates the predicate on the runs of tags anyway, listing the series pays only if
/// they have this many rows on average.
const MIN_SERIES_ROWS: u64 = 1_024;

/// A predicate over all tags of a table, in key order.
#[derive(Clone, Debug)]
pub(crate) struct SeriesFilter(Arc<dyn PhysicalExpr>);

impl SeriesFilter {
    /// Returns the conjunction of those `terms` that depend only on tags of `table`, if there are
    /// any. Their columns must have the table's names.
    pub(crate) fn from_terms<'a>(
        terms: impl Iterator<Item = &'a Arc<dyn PhysicalExpr>>,
        table: &TableSchema,
    ) -> Option<SeriesFilter> {
        let tags = tag_schema(table);
        let is_on_tags = |term: &&Arc<dyn PhysicalExpr>| {
            let columns = collect_columns(term);
            !columns.is_empty()
                && columns
                    .iter()
                    .all(|c| tags.column_with_name(c.name()).is_some())
                && !is_volatile(term)
        };
        let terms: Vec<_> = terms.filter(is_on_tags).cloned().collect();
        if terms.is_empty() {
            return None;
        }
        let predicate = reassign_expr_columns(conjunction(terms), &tags);
        predicate.ok().map(SeriesFilter)
    }

    /// Returns the filter for `table` with `values` in its slots.
    pub(super) fn bind(&self, values: &SlotValues, table: &TableSchema) -> Result<SeriesFilter> {
        values
            .bind_physical(&self.0, &tag_schema(table))
            .map(SeriesFilter)
    }

    pub(crate) fn predicate(&self) -> &Arc<dyn PhysicalExpr> {
        &self.0
    }

    /// Serializes the filter, if possible. A scan is correct without it.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let node = serialize_physical_expr(&self.0, &DefaultPhysicalExtensionCodec {});
        node.ok().map(|node| node.encode_to_vec())
    }

    /// Deserializes a filter, if `context` has its functions.
    pub(crate) fn decode(
        bytes: &[u8],
        table: &TableSchema,
        context: &TaskContext,
    ) -> Option<SeriesFilter> {
        let node = PhysicalExprNode::decode(bytes).ok()?;
        let codec = DefaultPhysicalExtensionCodec {};
        let predicate = parse_physical_expr(&node, context, &tag_schema(table), &codec);
        predicate.ok().map(SeriesFilter)
    }

    /// Restricts `request` to the tag values of the matching series, if those are a minority.
    pub(crate) fn narrow(&self, view: &ReadView, request: &mut ScanRequest) -> storage::Result<()> {
        if !request.predicates.is_empty()
            && view.expected_rows(request) / MIN_SERIES_ROWS < view.expected_latest_rows(request)
        {
            return Ok(());
        }

        let tags = request.table.tags();
        let listing = ScanRequest {
            projection: tag_columns(&request.table),
            predicates: Vec::new(),
            ..request.clone()
        };
        let Some(batches) = view.latest_rows(&listing)? else {
            return Ok(());
        };

        let used: BTreeSet<usize> = collect_columns(&self.0).iter().map(|c| c.index()).collect();
        let mut lists: BTreeMap<usize, BTreeSet<Option<String>>> = (0..tags.len())
            .filter(|i| used.contains(i) || tags[*i].kind == ColumnKind::Tag { position: 0 })
            .map(|i| (i, BTreeSet::new()))
            .collect();
        let mut all_series = 0;
        let mut matching_series = 0;
        let mut bytes = 0;
        for batch in batches {
            let batch = batch?;
            let Some(matching) = self.matching_rows(&batch) else {
                return Ok(());
            };
            all_series += batch.num_rows();
            matching_series += matching.num_rows();

            for (index, list) in &mut lists {
                for value in matching.column(*index).as_string_view() {
                    if list.insert(value.map(str::to_owned)) {
                        bytes += size_of::<String>() + value.map_or(0, str::len);
                    }
                }
            }
            if matching_series > all_series / SPARSE_SERIES {
                lists.retain(|index, list| used.contains(index) || list.len() <= FEW_DEVICES);
            }
            if bytes > MAX_LIST_BYTES {
                return Ok(());
            }
        }

        if matching_series <= all_series / 2 {
            for (index, list) in lists {
                let column = tags[index].id;
                let values = list.into_iter().collect();
                request.tags.retain(|filter| filter.column != column);
                request.tags.push(TagFilter { column, values });
            }
        }
        Ok(())
    }

    /// Returns the rows that pass, or `None` if the predicate fails. It may be guarded by another
    /// one, or fail only for series that have no rows in the time range.
    fn matching_rows(&self, tags: &RecordBatch) -> Option<RecordBatch> {
        let passes = self
            .0
            .evaluate(tags)
            .ok()?
            .into_array(tags.num_rows())
            .ok()?;
        filter_record_batch(tags, passes.as_boolean_opt()?).ok()
    }
}

fn tag_columns(table: &TableSchema) -> Vec<ScanColumn> {
    table
        .tags()
        .into_iter()
        .map(|tag| ScanColumn::Column(tag.id))
        .collect()
}

fn tag_schema(table: &TableSchema) -> SchemaRef {
    projected_schema(table, &tag_columns(table)).expect("the table has its own tags")
}
