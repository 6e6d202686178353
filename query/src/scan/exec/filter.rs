//! The conditions that a scan evaluates itself, in place of the filters above it.
//!
//! They are attached just before a plan runs (`planning::optimizer::local_plan`), so they are never
//! cached or sent to another node.

use std::fmt;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, RecordBatch};
use datafusion::arrow::buffer::BooleanBuffer;
use datafusion::common::{DataFusionError, Result};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::{ExecutionPlan, PlanProperties};
use storage::scan::{RowPredicate, apply_predicates};
use storage::{ScanColumn, ScanRequest};

use super::ShardScanExec;
use crate::scan::limiter::ScannedRows;
use crate::scan::local::to_datafusion_error;
use crate::scan::table_provider::ScanKind;

/// The filters that a scan has taken over.
#[derive(Clone)]
pub(super) struct ScanFilter {
    /// The predicates of the filters, from the lowest one up.
    pub(super) expressions: Vec<Arc<dyn PhysicalExpr>>,
    /// Their terms, in the order of evaluation.
    predicates: Vec<Arc<dyn RowPredicate>>,
    /// The columns that the last filter returns.
    projection: Vec<ScanColumn>,
    /// The number of rows after which each partition of that filter ends.
    pub(super) fetch: Option<usize>,
    /// The properties of the scan without the filters.
    unfiltered: Arc<PlanProperties>,
}

impl ShardScanExec {
    /// Returns whether the scan can evaluate conditions on the rows that it returns now.
    pub(crate) fn accepts_predicates(&self) -> bool {
        self.config.kind == ScanKind::All && self.config.summary.is_none() && self.fetch().is_none()
    }

    /// Returns the scan that has the output of `filter`, whose input it is. `predicates` must amount
    /// to the filter's.
    pub(crate) fn with_filter(
        &self,
        filter: &FilterExec,
        predicates: Vec<Arc<dyn RowPredicate>>,
    ) -> ShardScanExec {
        assert!(self.accepts_predicates(), "a limit precedes no filter");
        let mut own = self.filter.clone().unwrap_or_else(|| ScanFilter {
            expressions: Vec::new(),
            predicates: Vec::new(),
            projection: self.config.request.projection.clone(),
            fetch: None,
            unfiltered: self.properties.clone(),
        });
        own.expressions.push(filter.predicate().clone());
        own.predicates.extend(predicates);
        own.fetch = filter.fetch();
        if let Some(indexes) = filter.projection() {
            own.projection = indexes.iter().map(|index| own.projection[*index]).collect();
        }
        ShardScanExec {
            filter: Some(own),
            properties: filter.properties().clone(),
            ..self.clone()
        }
    }

    /// Returns the scan that may omit the rows which fail `threshold`, unless it must read a row
    /// twice with the same result.
    pub(crate) fn with_threshold(&self, threshold: Arc<dyn RowPredicate>) -> Option<ShardScanExec> {
        (self.accepts_predicates() && self.config.by_device.is_none()).then(|| ShardScanExec {
            threshold: Some(threshold),
            ..self.clone()
        })
    }

    /// Returns the columns of the table that the scan returns, unless it is a summary.
    pub(crate) fn output_columns(&self) -> &[ScanColumn] {
        match &self.filter {
            Some(filter) => &filter.projection,
            None => &self.config.request.projection,
        }
    }

    /// Returns the properties that refer to the columns of the scan's configuration.
    pub(super) fn unfiltered_properties(&self) -> &PlanProperties {
        self.filter
            .as_ref()
            .map_or(&self.properties, |filter| &filter.unfiltered)
    }

    /// Returns the request for a local shard, whose storage evaluates the filters. The rows that fail
    /// count as scanned, except those of series that are skipped by their tags.
    pub(super) fn filtered_request(&self, scanned: &ScannedRows) -> ScanRequest {
        let request = &self.config.request;
        let tags = request.table.tags();
        let is_tag = |column: &ScanColumn| tags.iter().any(|t| ScanColumn::Column(t.id) == *column);
        let counted = |predicate: &Arc<dyn RowPredicate>| -> Arc<dyn RowPredicate> {
            if predicate.columns().iter().all(is_tag) {
                return predicate.clone();
            }
            Arc::new(CountedPredicate {
                predicate: predicate.clone(),
                counter: scanned.clone(),
            })
        };
        let predicates = self.filter.iter().flat_map(|filter| &filter.predicates);
        ScanRequest {
            projection: self.output_columns().to_vec(),
            predicates: self
                .threshold
                .iter()
                .chain(predicates)
                .map(counted)
                .collect(),
            ..request.clone()
        }
    }

    /// Returns a function that applies the filters to a batch of a remote shard.
    pub(super) fn remote_filter(&self) -> impl Fn(RecordBatch) -> Result<RecordBatch> + use<> {
        let filter = self.filter.clone();
        let columns = self.config.request.projection.clone();
        move |batch| match &filter {
            Some(filter) => {
                apply_predicates(&filter.predicates, batch, &columns, &filter.projection)
                    .map_err(|e| to_datafusion_error(e, |e| DataFusionError::External(Box::new(e))))
            }
            None => Ok(batch),
        }
    }
}

/// A predicate that counts the rows which fail.
struct CountedPredicate {
    predicate: Arc<dyn RowPredicate>,
    counter: ScannedRows,
}

impl fmt::Debug for CountedPredicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.predicate.fmt(f)
    }
}

impl RowPredicate for CountedPredicate {
    fn columns(&self) -> Vec<ScanColumn> {
        self.predicate.columns()
    }

    fn evaluate(&self, columns: Vec<ArrayRef>, rows: usize) -> storage::Result<BooleanBuffer> {
        let passes = self.predicate.evaluate(columns, rows)?;
        self.counter.add(rows - passes.count_set_bits());
        Ok(passes)
    }

    fn is_active(&self) -> bool {
        self.predicate.is_active()
    }
}
