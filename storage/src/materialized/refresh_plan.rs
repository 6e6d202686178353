//! Chooses the days of one refresh, and groups them into state files. Pure.
//!
//! A refresh replaces whole files. Runs of small days share a file, so a refresh also copies the clean
//! days of the files that it replaces. A day is in several files only if states were written to it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use model::Timestamp;

use crate::file_meta::{FileMeta, MAX_MERGED_SPAN_DAYS, MIN_MERGED_DAYS, MIN_OWN_FILE_ROWS};
use crate::time_set::TimeSet;

/// Maximum number of days in one edit that are large or have files of their own.
const MAX_SEPARATE_DAYS_PER_EDIT: usize = 32;
/// Maximum number of all dirty days in one edit, which lists them.
const MAX_DAYS_PER_EDIT: usize = 8_192;
/// Number of rows in files after which an edit takes no further day. A delete discards the edit
/// that is being built, and compactions wait for it.
const MAX_ROWS_PER_EDIT: u64 = 32 << 20;
/// Maximum number of rows that are read for a shared file, which any late row makes outdated.
const MAX_SHARED_ROWS: u64 = MIN_OWN_FILE_ROWS * MAX_MERGED_SPAN_DAYS as u64;
/// Maximum number of files that are read for it. Each needs memory for a decoder.
const MAX_SHARED_INPUTS: usize = 64;

/// The work of one refresh.
pub(crate) struct RefreshPlan {
    /// The last time up to which no other day needs a refresh.
    pub last: i64,
    /// Paths of the state files that are replaced.
    pub inputs: Vec<String>,
    /// The first and the last day of each new file.
    pub outputs: Vec<RangeInclusive<i32>>,
}

/// The cost of reading one day.
#[derive(Clone, Copy, Default)]
struct DayLoad {
    /// Estimated number of rows.
    rows: u64,
    /// Number of files of which it is the first day.
    files: usize,
}

impl DayLoad {
    fn is_small(self) -> bool {
        self.rows < MIN_OWN_FILE_ROWS
    }
}

/// Plans the refresh of the oldest `dirty` days, given the files of the view's `source` and `state`.
/// A day without source rows and without state needs none.
pub(crate) fn plan_refresh(
    source: &[&FileMeta],
    state: &[&FileMeta],
    dirty: &TimeSet,
) -> RefreshPlan {
    let mut dirty_loads = BTreeMap::new();
    add_loads(&mut dirty_loads, source, dirty);
    add_loads(&mut dirty_loads, state, dirty);
    let (chosen, last) = choose_days(&dirty_loads);

    let mut rewritten = chosen;
    let inputs = take_files_of_days(state, &mut rewritten);

    // A shared file is computed again from its first to its last dirty bucket.
    let recomputed = TimeSet::from_iter([dirty.within(i64::MIN..=last).hull()]);
    let mut loads = BTreeMap::new();
    add_loads(&mut loads, source, &recomputed);
    add_loads(
        &mut loads,
        state,
        &TimeSet::from_iter([i64::MIN..=i64::MAX]),
    );

    // The newest day is dirty again after every flush.
    let newest = source.iter().chain(state).map(|file| file.last_day()).max();
    let can_share = |day| Some(day) != newest && rewritten.contains(&day);
    let mut outputs = Vec::new();
    for run in group_days(&loads, can_share) {
        if run.len() >= MIN_MERGED_DAYS {
            outputs.push(run[0]..=run[run.len() - 1]);
        } else {
            let days = run.into_iter().filter(|day| rewritten.contains(day));
            outputs.extend(days.map(|day| day..=day));
        }
    }

    RefreshPlan {
        last,
        inputs: inputs.iter().map(|file| file.path.clone()).collect(),
        outputs,
    }
}

/// Returns the `files` that have one of `days`, and adds their other days, until no other file has
/// one. An output would precede such a file in write order, so its replaced states would return.
fn take_files_of_days<'a>(files: &[&'a FileMeta], days: &mut BTreeSet<i32>) -> Vec<&'a FileMeta> {
    let mut others = files.to_vec();
    let mut taken: Vec<&FileMeta> = Vec::new();
    loop {
        let count = taken.len();
        let has_day = |file: &mut &FileMeta| file.days().iter().any(|day| days.contains(day));
        taken.extend(others.extract_if(.., has_day));
        if taken.len() == count {
            return taken;
        }
        for file in &taken[count..] {
            days.extend(file.days().iter());
        }
    }
}

/// Adds the days on which `files` may have rows in `times`.
fn add_loads(loads: &mut BTreeMap<i32, DayLoad>, files: &[&FileMeta], times: &TimeSet) {
    for file in files {
        let days = file.time_ranges();
        for (index, day) in days.iter().filter(|day| times.overlaps(day)).enumerate() {
            let load = loads.entry(Timestamp(*day.start()).day()).or_default();
            load.rows += file.rows.div_ceil(days.len() as u64);
            load.files += usize::from(index == 0);
        }
    }
}

/// Returns the oldest days that fit into one edit, and the last time before the next one.
fn choose_days(loads: &BTreeMap<i32, DayLoad>) -> (BTreeSet<i32>, i64) {
    let mut days = BTreeSet::new();
    let mut separate_days = 0;
    let mut rows = 0;
    for (&day, load) in loads {
        if separate_days == MAX_SEPARATE_DAYS_PER_EDIT
            || days.len() == MAX_DAYS_PER_EDIT
            || rows >= MAX_ROWS_PER_EDIT
        {
            return (days, *Timestamp::times_of_day(day).start() - 1);
        }
        days.insert(day);
        separate_days += usize::from(!load.is_small() || load.files > 0);
        rows += load.rows;
    }
    (days, i64::MAX)
}

/// Divides all days into runs of neighbours that fit into one file.
fn group_days(loads: &BTreeMap<i32, DayLoad>, can_share: impl Fn(i32) -> bool) -> Vec<Vec<i32>> {
    let mut runs: Vec<Vec<i32>> = Vec::new();
    // The load of the last run, if it may grow.
    let mut open: Option<DayLoad> = None;
    for (&day, &load) in loads {
        let is_shareable = load.is_small() && can_share(day);
        let joined = open
            .map(|run| DayLoad {
                rows: run.rows + load.rows,
                files: run.files + load.files,
            })
            .filter(|run| {
                is_shareable && run.rows <= MAX_SHARED_ROWS && run.files <= MAX_SHARED_INPUTS
            });
        match runs.last_mut() {
            Some(run) if joined.is_some() => run.push(day),
            _ => runs.push(vec![day]),
        }
        open = joined.or(is_shareable.then_some(load));
    }
    runs
}

#[cfg(test)]
mod tests {
    use model::time::DAY;

    use super::*;
    use crate::manifest::tests::file;

    fn late_file(name: &str, days: [i32; 2], index: u64) -> FileMeta {
        FileMeta {
            day: None,
            days: Some(days.to_vec()),
            max_time: i64::from(days[1]) * DAY,
            ..file(name, days[0], index..=index)
        }
    }

    #[test]
    fn refresh_replaces_every_file_of_each_day_that_it_rewrites() {
        let files = [
            file("other", 0, 0..=1),
            late_file("older", [1, 2], 2),
            late_file("newer", [2, 3], 3),
        ];
        let dirty = TimeSet::from_iter([Timestamp::times_of_day(3)]);
        let plan = plan_refresh(&[], &files.each_ref(), &dirty);
        assert_eq!(plan.inputs, [files[2].path.clone(), files[1].path.clone()]);
        assert_eq!(plan.outputs, [1..=1, 2..=2, 3..=3]);
    }
}
