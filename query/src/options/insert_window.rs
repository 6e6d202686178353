//! The recent rows of an `INSERT`, which later rows must not overwrite.

use std::fmt;

use model::duplicates::DuplicateCheck;
use parking_lot::{Mutex, MutexGuard};

/// Number of rows that one statement remembers. It reserves their memory, up to about 20 MB.
const STATEMENT_ROWS: usize = 100_000;
/// Number of rows that a batch remembers. They are held between its statements, where no query is
/// charged for them, and take up to about 2 MB.
const BATCH_ROWS: usize = 10_000;

/// The hashes of the last rows of a statement, or of a batch of executions of one statement.
pub struct InsertWindow(Mutex<DuplicateCheck>);

impl InsertWindow {
    pub(crate) fn for_statement() -> InsertWindow {
        InsertWindow(Mutex::new(DuplicateCheck::new(STATEMENT_ROWS)))
    }

    pub(crate) fn for_batch() -> InsertWindow {
        InsertWindow(Mutex::new(DuplicateCheck::new(BATCH_ROWS)))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, DuplicateCheck> {
        self.0.lock()
    }
}

impl fmt::Debug for InsertWindow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InsertWindow").finish_non_exhaustive()
    }
}
