//! Compactions that prepare old days for the object store, where a rewrite costs a download.
//!
//! A day that is due is treated as idle: its local files are merged and highly compressed. Its
//! tiered files take no part, so late rows become another small object. A `late/` file is split
//! until its days are either all due or all recent. A file of merged days waits until all are due.

use model::LogIndex;

use super::{
    Candidate, CompactionAction, CompactionMode, InputLimits, MAX_DAYS_TO_SPLIT, clone_files,
    pick_idle,
};
use crate::file_meta::FileMeta;

/// Picks local files of one table that have days before `first_local_day` and are not yet in their
/// final form.
pub(super) fn pick_for_tier(
    files: &[&FileMeta],
    first_local_day: i32,
    limits: InputLimits,
    is_eligible: impl Fn(&FileMeta) -> bool,
) -> Option<Candidate> {
    let is_due = |file: &FileMeta| {
        !file.is_tiered() && file.first_day() < first_local_day && is_eligible(file)
    };

    let mut unmerged = files.iter().filter(|file| !file.has_merged_days());
    let late = unmerged.find_map(|&file| {
        let days = file
            .days
            .as_deref()
            .filter(|_| file.day.is_none() && is_due(file))?;
        let (old, recent) = days.split_at(days.partition_point(|&day| day < first_local_day));
        let separate = if old.len() <= MAX_DAYS_TO_SPLIT.max(recent.len()) {
            old
        } else {
            recent
        };
        (!separate.is_empty() || file.level == 0).then(|| {
            let action = CompactionAction::RewriteLate(separate.to_vec());
            (clone_files(&[file]), action)
        })
    });

    let since = LogIndex(u64::MAX);
    late.or_else(|| {
        let mode = CompactionMode::IncludeIdleDays { since };
        pick_idle(files, mode, limits, |file| {
            file.day.is_some() && is_due(file)
        })
    })
}

#[cfg(test)]
mod tests {

    use model::time::DAY;

    use super::*;
    use crate::manifest::tests::file;

    const FIRST_LOCAL_DAY: i32 = 100;

    /// Returns a file with rows on `days` that was flushed at log index `index`.
    fn file_with(days: &[i32], index: u64, level: u8) -> FileMeta {
        let is_late = days.len() > 1;
        FileMeta {
            day: (!is_late).then_some(days[0]),
            days: Some(if is_late { days.to_vec() } else { Vec::new() }),
            min_time: i64::from(days[0]) * DAY,
            max_time: i64::from(days[days.len() - 1]) * DAY,
            level,
            ..file(&index.to_string(), 1, index..=index)
        }
    }

    fn pick(files: &[&FileMeta]) -> Option<Candidate> {
        let limits = InputLimits {
            bytes: u64::MAX,
            files: super::super::MAX_INPUTS,
            small_files: super::super::MAX_INPUTS,
        };
        pick_for_tier(files, FIRST_LOCAL_DAY, limits, |_| true)
    }

    #[test]
    fn late_rows_are_compacted_without_the_tiered_file_of_their_day() {
        let tiered = FileMeta {
            path: "tier/db/t/day=1970-04-10/a.parquet".to_owned(),
            ..file_with(&[99], 1, 1)
        };
        let old = file_with(&[99], 2, 0);
        let recent = file_with(&[100], 3, 0);
        assert_eq!(
            pick(&[&tiered, &old, &recent]),
            Some((vec![old.clone()], CompactionAction::Merge(99)))
        );
        assert_eq!(pick(&[&tiered, &file_with(&[99], 2, 1), &recent]), None);
    }

    #[test]
    fn late_file_is_split_at_the_first_local_day_into_few_files() {
        let action = |days: Vec<i32>| Some(pick(&[&file_with(&days, 1, 1)])?.1);
        let split_off = |days: &[i32]| Some(CompactionAction::RewriteLate(days.to_vec()));
        assert_eq!(action((98..=140).collect()), split_off(&[98, 99]));
        assert_eq!(action((0..=101).collect()), split_off(&[100, 101]));
        assert_eq!(action((0..=99).collect()), None);
        assert_eq!(action((100..=140).collect()), None);
    }
}
