//! Deferred deletion of files that were removed from the manifest.
//!
//! Compaction inputs are deleted as soon as no read view uses them. Files removed by retention or
//! `DROP TABLE` stay on disk for a day, so that an operator can undo a mistake by hand; this is not
//! a backup. When disk space is low they stay for only an hour, because they would block new
//! writes.
//!
//! Only this replica's uptime counts, measured with a monotonic clock. It is persisted in whole
//! hours, so after a restart a file may stay longer, but never shorter.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::manifest::FileMeta;

const HOUR: Duration = Duration::from_secs(3600);
/// Grace period for files removed by retention or `DROP TABLE`.
pub(crate) const DROP_GRACE_PERIOD: Duration = HOUR.saturating_mul(24);
/// The grace period when disk space is low.
pub(crate) const LOW_SPACE_DROP_GRACE_PERIOD: Duration = HOUR;

/// Obsolete files awaiting deletion. Holding a clone of a file's `Arc` pins the file.
#[derive(Debug, Default)]
pub(crate) struct FilePurger {
    compacted: Vec<Arc<FileMeta>>,
    dropped: Vec<DroppedFile>,
    /// When [`hours_to_persist`](FilePurger::hours_to_persist) last returned a value, or was first
    /// called.
    last_reported: Option<Instant>,
}

#[derive(Debug)]
struct DroppedFile {
    path: String,
    /// `None` if the file was dropped before this process started, so it has no readers.
    file: Option<Arc<FileMeta>>,
    since: Instant,
    /// Time for which earlier processes retained the file.
    previously_retained: Duration,
}

impl DroppedFile {
    fn retained_for(&self, now: Instant) -> Duration {
        self.previously_retained + now.saturating_duration_since(self.since)
    }
}

impl FilePurger {
    /// Adds a file whose rows are now in other files.
    pub(crate) fn add_compacted(&mut self, file: Arc<FileMeta>) {
        self.compacted.push(file);
    }

    /// Adds a file whose rows were dropped.
    pub(crate) fn add_dropped(&mut self, file: Arc<FileMeta>) {
        self.dropped.push(DroppedFile {
            path: file.path.clone(),
            file: Some(file),
            since: Instant::now(),
            previously_retained: Duration::ZERO,
        });
    }

    /// Adds a file that was dropped before this process started and has been retained for `hours`
    /// hours.
    pub(crate) fn restore_dropped(&mut self, path: String, hours: u32) {
        self.dropped.push(DroppedFile {
            path,
            file: None,
            since: Instant::now(),
            previously_retained: HOUR * hours,
        });
    }

    /// Returns the file if it is awaiting deletion.
    pub(crate) fn find(&self, path: &str) -> Option<Arc<FileMeta>> {
        let dropped = self
            .dropped
            .iter()
            .filter_map(|dropped| dropped.file.as_ref());
        self.compacted
            .iter()
            .chain(dropped)
            .find(|file| file.path == path)
            .cloned()
    }

    /// Returns the paths of all files that await deletion.
    pub(crate) fn paths(&self) -> impl Iterator<Item = &String> {
        let dropped = self.dropped.iter().map(|dropped| &dropped.path);
        self.compacted.iter().map(|file| &file.path).chain(dropped)
    }

    /// Ends the grace period of the dropped files for which `is_due` holds.
    pub(crate) fn end_grace_period(&mut self, is_due: impl Fn(&str) -> bool) {
        for dropped in &mut self.dropped {
            if is_due(&dropped.path) {
                dropped.previously_retained = DROP_GRACE_PERIOD;
            }
        }
    }

    /// Cancels the deletion of a path that is in use again.
    pub(crate) fn cancel(&mut self, path: &str) {
        self.compacted.retain(|file| file.path != path);
        self.dropped.retain(|dropped| dropped.path != path);
    }

    /// Removes and returns the paths of compacted files that are no longer pinned.
    pub(crate) fn take_compacted(&mut self) -> Vec<String> {
        self.compacted
            .extract_if(.., |file| Arc::strong_count(file) == 1)
            .map(|file| file.path.clone())
            .collect()
    }

    /// Removes and returns the paths of dropped files that are unpinned, have been retained for
    /// `grace_period`, and satisfy `can_delete`.
    pub(crate) fn take_dropped(
        &mut self,
        now: Instant,
        grace_period: Duration,
        can_delete: impl Fn(&str) -> bool,
    ) -> Vec<String> {
        let mut deletable = Vec::new();
        self.dropped.retain(|dropped| {
            let pinned = dropped
                .file
                .as_ref()
                .is_some_and(|file| Arc::strong_count(file) > 1);
            let should_keep =
                pinned || dropped.retained_for(now) < grace_period || !can_delete(&dropped.path);
            if !should_keep {
                deletable.push(dropped.path.clone());
            }
            should_keep
        });
        deletable
    }

    /// Returns, at most once an hour, the hours for which each dropped file has been retained.
    pub(crate) fn hours_to_persist(&mut self, now: Instant) -> Option<BTreeMap<String, u32>> {
        let last_reported = *self.last_reported.get_or_insert(now);
        if self.dropped.is_empty() || now.saturating_duration_since(last_reported) < HOUR {
            return None;
        }
        self.last_reported = Some(now);
        let hours = |dropped: &DroppedFile| {
            u32::try_from(dropped.retained_for(now).as_secs() / HOUR.as_secs()).unwrap_or(u32::MAX)
        };
        Some(
            self.dropped
                .iter()
                .map(|dropped| (dropped.path.clone(), hours(dropped)))
                .collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::tests::file;

    #[test]
    fn compacted_file_stays_while_it_is_pinned() {
        let mut purger = FilePurger::default();
        let pinned = Arc::new(file("a", 1, 1..=2));
        let view = pinned.clone();
        purger.add_compacted(pinned);
        purger.add_compacted(Arc::new(file("b", 1, 3..=4)));
        assert_eq!(purger.take_compacted(), [file("b", 1, 3..=4).path]);
        drop(view);
        assert_eq!(purger.take_compacted(), [file("a", 1, 1..=2).path]);
        assert!(purger.take_compacted().is_empty());
    }

    #[test]
    fn dropped_file_stays_for_a_day() {
        let mut purger = FilePurger::default();
        let start = Instant::now();
        purger.add_dropped(Arc::new(file("a", 1, 1..=2)));
        let take_deletable =
            |purger: &mut FilePurger, now| purger.take_dropped(now, DROP_GRACE_PERIOD, |_| true);
        assert!(take_deletable(&mut purger, start + DROP_GRACE_PERIOD - HOUR).is_empty());
        assert_eq!(
            take_deletable(&mut purger, Instant::now() + DROP_GRACE_PERIOD).len(),
            1
        );
        assert!(take_deletable(&mut purger, Instant::now() + DROP_GRACE_PERIOD).is_empty());
    }

    #[test]
    fn grace_period_accumulates_across_restarts() {
        let path = "a".to_owned();
        let uptime = HOUR * 10 + HOUR / 2;
        let mut hours = 0;
        let mut processes = 0;
        loop {
            let mut purger = FilePurger::default();
            let start = Instant::now();
            purger.restore_dropped(path.clone(), hours);
            assert_eq!(purger.hours_to_persist(start), None);
            processes += 1;
            if !purger
                .take_dropped(Instant::now() + uptime, DROP_GRACE_PERIOD, |_| true)
                .is_empty()
            {
                break;
            }
            hours = purger.hours_to_persist(Instant::now() + uptime).unwrap()[&path];
        }
        assert_eq!((hours, processes), (20, 3));
    }
}
