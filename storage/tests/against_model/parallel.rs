//! Makes the model test use tiled files, the page cache and parallel scans.

use std::sync::LazyLock;

use arrow::array::{ArrayRef, RecordBatchOptions};
use arrow::datatypes::DataType;
use storage::RunColumns;
use storage::page_cache::{PageCache, PageCacheMetrics};
use storage::scan::ParallelScan;
use storage::sst::{TileShape, TilingPolicy};

use super::*;

/// Returns a cache that is too small for all pages.
pub(super) fn page_cache() -> Arc<PageCache> {
    static CACHE: LazyLock<Arc<PageCache>> = LazyLock::new(|| {
        let metrics = PageCacheMetrics::default();
        Arc::new(PageCache::new(64 << 10, metrics, |work| work()))
    });
    CACHE.clone()
}

/// Returns the tiling for a compaction at log index `index`. The small shapes give files several
/// bands and row groups.
pub(super) fn tiling_at(index: usize) -> TilingPolicy {
    let fixed = |band_rows, page_rows| {
        TilingPolicy::Fixed(TileShape {
            band_rows,
            page_rows,
        })
    };
    [TilingPolicy::Off, fixed(16, 4), fixed(64, 8)][index % 3]
}

/// Checks that the streams of a parallel scan together return each `expected` row once, also if they
/// pause. It takes small batches for a few rows to be worth several tasks, which is slow, so only some
/// requests are checked.
pub(super) fn check_parallel_scans(
    view: &ReadView,
    expected: Vec<Vec<Option<FieldValue>>>,
    request: &ScanRequest,
) {
    if request.batch_rows > 70 {
        return;
    }
    let request = ScanRequest {
        batch_rows: 2 + request.batch_rows % 5,
        ..request.clone()
    };
    let options = ParallelScan {
        max_streams: 3,
        skips_sorting: true,
        runs: [RunColumns::None, RunColumns::Tags][request.batch_rows % 2],
    };
    let mut streams = view.scan_parallel(&request, options).unwrap();
    let mut batches: Vec<storage::Result<RecordBatch>> = Vec::new();
    while !streams.is_empty() {
        streams.retain_mut(|rows| {
            let count = batches.len();
            let mut next = storage::until_blocked(|| rows.next());
            while let Some(Err(storage::Error::WouldBlock)) = next {
                next = rows.next();
            }
            batches.extend(next.map(|batch| batch.map(expand_runs)));
            batches.len() > count
        });
    }
    let [actual, expected] = [read(batches, &request), expected].map(|mut rows| {
        rows.sort_by_cached_key(|row| format!("{row:?}"));
        rows
    });
    assert_eq!(actual, expected, "parallel {request:?}");
}

pub(super) fn expand_column(column: &ArrayRef) -> ArrayRef {
    match column.data_type() {
        DataType::RunEndEncoded(..) => arrow::compute::cast(column, &DataType::Utf8View).unwrap(),
        _ => column.clone(),
    }
}

pub(super) fn expand_runs(batch: RecordBatch) -> RecordBatch {
    let columns: Vec<ArrayRef> = batch.columns().iter().map(expand_column).collect();

    let fields = batch.schema_ref().fields().iter().zip(&columns);
    let fields = fields.map(|(field, column)| {
        let field = field.as_ref().clone();
        field.with_data_type(column.data_type().clone())
    });
    let schema = arrow::datatypes::Schema::new(fields.collect::<Vec<_>>());
    let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
    RecordBatch::try_new_with_options(Arc::new(schema), columns, &options).unwrap()
}
