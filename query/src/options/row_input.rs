//! The rows that a client sends for `COPY … FROM STDIN`. Each protocol decodes its own format.

use std::fmt;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::Schema;
use futures::stream::BoxStream;
use parking_lot::Mutex;

/// The target columns of a statement.
pub struct InputColumns {
    /// Their names, and their declared types.
    pub schema: Schema,
    /// The names of those that are tags.
    pub tags: Vec<String>,
}

/// Rows from the client, with their columns in the order of the statement.
pub struct InputBatch {
    /// The values, which are converted like those of `INSERT`.
    pub rows: RecordBatch,
    /// The word by which errors refer to a position: `line` or `row`.
    pub unit: &'static str,
    /// The position of each row in the client's data.
    pub positions: Vec<u64>,
}

/// The batches of a statement. An error is the reason why the client's data is invalid.
pub type InputStream = BoxStream<'static, Result<InputBatch, String>>;

type Open = Box<dyn FnOnce(InputColumns) -> InputStream + Send>;

/// The source of the rows of one statement.
pub struct RowInput(Mutex<Option<Open>>);

impl RowInput {
    /// Creates a source. `open` receives the target columns once the statement has been admitted
    /// and checked. Its stream is polled on the query runtime, and counts as the query's memory.
    pub fn new(open: impl FnOnce(InputColumns) -> InputStream + Send + 'static) -> RowInput {
        RowInput(Mutex::new(Some(Box::new(open))))
    }

    /// Returns the rows, or `None` if they have been taken.
    pub(crate) fn open(&self, columns: InputColumns) -> Option<InputStream> {
        let open = self.0.lock().take()?;
        Some(open(columns))
    }
}

impl fmt::Debug for RowInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RowInput").finish_non_exhaustive()
    }
}
