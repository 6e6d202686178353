//! Tracks what a statement has changed. A statement with side effects is never retried, and its
//! error reports the rows that remain.

use parking_lot::Mutex;

use crate::error::Error;

/// The changes that a statement has made so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Progress {
    /// None.
    #[default]
    Unchanged,
    /// A command has started. Its own error describes a failure.
    Started,
    /// This many rows were changed, and a change of more may be in flight.
    Rows(u64),
}

/// The [`Progress`] of one statement. It outlives the attempt, which a timeout or a kill drops.
#[derive(Default)]
pub(crate) struct SideEffects {
    progress: Mutex<Progress>,
    /// The advice for a failure after rows were changed.
    remedy: Mutex<Option<String>>,
}

impl SideEffects {
    pub(crate) fn get(&self) -> Progress {
        *self.progress.lock()
    }

    pub(crate) fn set(&self, progress: Progress) {
        *self.progress.lock() = progress;
    }

    pub(crate) fn set_remedy(&self, remedy: String) {
        *self.remedy.lock() = Some(remedy);
    }

    /// Adds the changed rows to the error that ends the statement.
    pub(crate) fn annotate(&self, error: Error) -> Error {
        match self.get() {
            Progress::Rows(rows) => error.after_rows(rows, self.remedy.lock().clone()),
            Progress::Unchanged | Progress::Started => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unacknowledged_change_is_reported_as_possible() {
        let effects = SideEffects::default();
        effects.set(Progress::Rows(0));
        effects.set_remedy("undo it".to_owned());
        let message = effects.annotate(Error::Killed { id: 1 }).to_string();
        assert!(
            message.ends_with("may have changed rows): undo it"),
            "{message}"
        );
    }
}
