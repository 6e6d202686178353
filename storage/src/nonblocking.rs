//! Reads on a thread that must not block.
//!
//! Most short queries find all they need in memory, and a hand-off to a blocking thread would cost
//! more than their scan. Within [`without_blocking`], the read path fails at each place where it
//! would do I/O, wait for another scan or compute for long. It does so before it changes any shared
//! state, so the scan can be repeated elsewhere. Within [`until_blocked`], a scan of files pauses
//! there instead, and continues elsewhere.

use std::cell::Cell;

use parking_lot::{Mutex, MutexGuard};

use crate::{Error, Result};

/// Number of rows that one call of [`without_blocking`] may sort, examine or summarize.
const MAX_ROWS: usize = 64 << 10;

/// What the read path may do on a thread.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadMode {
    Blocking,
    NonBlocking {
        remaining_rows: usize,
        /// Whether the scan continues after a refusal, instead of starting again.
        pauses: bool,
    },
    /// An operation was refused, so the result of the work will be discarded.
    Aborted,
}

thread_local! {
    static MODE: Cell<ReadMode> = const { Cell::new(ReadMode::Blocking) };
}

/// Restores a mode when it is dropped, also during a panic.
struct ModeGuard(ReadMode);

impl Drop for ModeGuard {
    fn drop(&mut self) {
        MODE.set(self.0);
    }
}

/// Runs `work`, in which scans, summaries and lookups of the latest rows do no I/O, do not wait for
/// the I/O of others, and sort or summarize at most about 65,000 rows in total.
///
/// Returns `None` if one of them needed more. The caller must then drop every iterator that `work`
/// has used, and repeat its scan from the start on a thread that may block. Otherwise the iterators
/// remain valid on any thread.
///
/// Rows that a scan returns from cached pages are not counted, because the caller can stop pulling.
pub fn without_blocking<T>(work: impl FnOnce() -> T) -> Option<T> {
    let _guard = ModeGuard(MODE.replace(ReadMode::NonBlocking {
        remaining_rows: MAX_ROWS,
        pauses: false,
    }));
    let result = work();
    (MODE.get() != ReadMode::Aborted).then_some(result)
}

/// Runs `work` with the limits of [`without_blocking`]. It may only read streams of
/// [`scan_parallel`](crate::ReadView::scan_parallel).
///
/// Such a stream returns [`Error::WouldBlock`] when it needs more, and remains valid. It may return
/// that error once more on the next thread, which only has to read on.
pub fn until_blocked<T>(work: impl FnOnce() -> T) -> T {
    let _guard = ModeGuard(MODE.replace(ReadMode::NonBlocking {
        remaining_rows: MAX_ROWS,
        pauses: true,
    }));
    work()
}

/// Fails within [`until_blocked`]. It must precede all reads that cannot continue after a refusal.
pub(crate) fn ensure_no_pause() -> Result<()> {
    match MODE.get() {
        ReadMode::Blocking | ReadMode::NonBlocking { pauses: false, .. } => Ok(()),
        _ => Err(abort()),
    }
}

fn abort() -> Error {
    MODE.set(ReadMode::Aborted);
    Error::WouldBlock
}

/// Fails within [`without_blocking`]. It must precede all I/O of the read path.
pub(crate) fn ensure_may_block() -> Result<()> {
    match MODE.get() {
        ReadMode::Blocking => Ok(()),
        _ => Err(abort()),
    }
}

/// Within [`without_blocking`], accounts for work that costs as much as sorting `rows` rows, and
/// fails if that exceeds the limit. Elsewhere, `rows` is not called.
pub(crate) fn charge_rows(rows: impl FnOnce() -> usize) -> Result<()> {
    let ReadMode::NonBlocking {
        remaining_rows,
        pauses,
    } = MODE.get()
    else {
        return ensure_may_block();
    };
    let remaining_rows = remaining_rows.checked_sub(rows()).ok_or_else(abort)?;
    MODE.set(ReadMode::NonBlocking {
        remaining_rows,
        pauses,
    });
    Ok(())
}

/// Acquires a lock that may be held during I/O. Within [`without_blocking`], fails if it is held.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> Result<MutexGuard<'_, T>> {
    match mutex.try_lock() {
        Some(guard) => Ok(guard),
        None => ensure_may_block().map(|()| mutex.lock()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_refusal_still_discards_the_result() {
        let mutex = Mutex::new(());
        assert_eq!(without_blocking(|| lock(&mutex).is_ok()), Some(true));
        let _held = mutex.lock();
        assert_eq!(without_blocking(|| lock(&mutex).is_ok()), None);
    }

    #[test]
    fn panic_restores_the_mode() {
        let result = std::panic::catch_unwind(|| without_blocking(|| panic!("in the work")));
        assert!(result.is_err());
        assert!(ensure_may_block().is_ok());
    }
}
