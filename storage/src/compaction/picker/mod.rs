//! Compaction picker: a pure function from a shard's live files to the next compaction, if any.
//!
//! Within a partition (one day of one table), only files that are adjacent in write order are
//! compacted together, which preserves write order (docs/design/guarantees.md#2). The policy is
//! size-tiered: files are compacted once there are enough of similar size. A row is rewritten about
//! log6(rows per day / rows per flush) times, which is once or twice in practice. Rows of small
//! tables are rewritten a few more times, because small files are compacted as soon as none
//! outweighs the rest. A day that receives no more files would never reach the threshold, so it is
//! compacted once it is idle. The files of a load that has ended are compacted fully, once.
//!
//! `late/` files contain rows of several days. They are compacted with each other, and a day with
//! enough rows in them is split into its own file. The other days stay together, so that rows
//! spread over very many days do not create as many files. This is safe because of one invariant:
//! the files that contain rows of a given day have disjoint log ranges. Every plan preserves it
//! (`tests::every_plan_preserves_write_order`). A corrupt file is left in place, and no compaction
//! spans it.
//!
//! Runs of small days are merged into `late/` files too, which then stay whole (`small_days`).

mod small_days;
mod tier;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use model::time::DAY;
use model::{Cutoffs, DatabaseId, LogIndex, TableId};

use crate::file_meta::{FileMeta, MIN_OWN_FILE_ROWS};
use crate::hash_range::HashRange;

/// Number of similarly sized files that triggers a compaction.
const FAN_IN: usize = 6;
/// Maximum number of input files per compaction. Each needs memory for a decoder.
const MAX_INPUTS: usize = 32;
/// Maximum number of output rows, except in a full compaction. Larger files gain little from
/// further compaction.
const MAX_ROWS: u64 = 256 << 20;
/// Maximum total input size, except in a full compaction. The data is on disk twice while the
/// compaction runs.
const MAX_BYTES: u64 = 32 << 30;
/// Bytes that count as one row when weighing a file (see [`weight`]). Typical rows are smaller.
const LARGE_ROW_BYTES: u64 = 1 << 10;
/// In a full compaction, a `late/` file with at most this many days is split into one file per day,
/// regardless of row counts.
const MAX_DAYS_TO_SPLIT: usize = 32;

/// A compaction of adjacent files of one table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompactionPlan {
    /// Id of the table.
    pub table: TableId,
    /// The files to be replaced, oldest first.
    pub inputs: Vec<FileMeta>,
    /// The action that determines the outputs.
    pub action: CompactionAction,
}

/// The action that a compaction performs on its inputs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompactionAction {
    /// Drops the inputs without output, because all their rows have expired or were deleted.
    Expire,
    /// Merges the inputs into one file for this day.
    Merge(i32),
    /// Rewrites files of several days: one file for each listed day and each day with enough rows,
    /// and one `late/` file for the rest.
    RewriteLate(Vec<i32>),
}

impl CompactionPlan {
    /// Returns the range of log indexes that the outputs cover.
    pub fn log_range(&self) -> (LogIndex, LogIndex) {
        log_range(&self.inputs)
    }

    /// Returns the level of the outputs.
    pub fn level(&self) -> u8 {
        self.inputs
            .iter()
            .map(|f| f.level)
            .max()
            .unwrap_or(0)
            .saturating_add(1)
    }
}

fn log_range<'a>(files: impl IntoIterator<Item = &'a FileMeta>) -> (LogIndex, LogIndex) {
    let ranges = files.into_iter().map(|f| (f.from, f.to));
    ranges
        .reduce(|(from, to), (f, t)| (from.min(f), to.max(t)))
        .unwrap_or_default()
}

/// Partitions the days of `late/` files, given their row counts, into days that get their own file
/// (including `separate_days`) and days that share one.
pub(super) fn partition_late_days(
    rows: &BTreeMap<i32, u64>,
    separate_days: &[i32],
) -> (Vec<i32>, Vec<i32>) {
    let (own, shared): (Vec<i32>, Vec<i32>) = rows.keys().copied().partition(|day| {
        rows[day] >= MIN_OWN_FILE_ROWS || separate_days.binary_search(day).is_ok()
    });
    // A `late/` file with a single day would only have to be rewritten again.
    if shared.len() == 1 {
        (rows.keys().copied().collect(), Vec::new())
    } else {
        (own, shared)
    }
}

/// Controls how aggressively files are compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionMode {
    /// Runs only the compactions that are worth their cost.
    Incremental,
    /// Like `Incremental`, but also compacts idle days that never accumulated enough similarly
    /// sized files.
    IncludeIdleDays {
        /// The flushed index at an earlier time. A day is idle if it has received no file since.
        since: LogIndex,
    },
    /// Like `IncludeIdleDays`, for days that have been idle only briefly. Deletes keep waiting.
    IncludeFinishedDays {
        /// A day is finished if it has received no file since this flushed index.
        since: LogIndex,
        /// The first log index of a load that has ended at `since`. Its files are compacted as by
        /// `Full`, within the limits of a background compaction.
        load_start: Option<LogIndex>,
    },
    /// Compacts until every row is stored once and highly compressed, considering only files up to
    /// a fixed log index. Without that limit, a shard that is being written to would never finish.
    Full {
        /// The flushed index at the time of the request.
        up_to: LogIndex,
    },
}

impl CompactionMode {
    /// Returns the log index after which an idle day has no file, if idle days are compacted.
    pub(crate) fn idle_since(self) -> Option<LogIndex> {
        match self {
            CompactionMode::IncludeIdleDays { since }
            | CompactionMode::IncludeFinishedDays { since, .. } => Some(since),
            CompactionMode::Incremental | CompactionMode::Full { .. } => None,
        }
    }
}

/// Constraints on the choice of input files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompactionConstraints {
    /// Paths of corrupt or unreachable files, which must not be read.
    pub corrupt_files: BTreeSet<String>,
    /// Maximum total size in bytes of the inputs of one compaction.
    pub max_input_bytes: u64,
    /// Maximum number of inputs of one compaction, other than one of small days.
    pub max_input_files: usize,
    /// A lower limit, also for small days, for each table whose many columns need more memory.
    pub max_wide_input_files: BTreeMap<TableId, usize>,
    /// Paths of files that must be rewritten, alone if they are not merged with others.
    pub rewrite: BTreeSet<String>,
    /// Paths of files whose rows are all deleted. They are dropped without being read.
    pub deleted: BTreeSet<String>,
    /// For each tiered database, the day before which files are prepared for the object store.
    pub first_local_days: BTreeMap<DatabaseId, i32>,
    /// The state tables of materialized views. A refresh rewrites whole files, so the `late/` files
    /// that it has written must not grow beyond a run of small days.
    pub view_tables: BTreeSet<TableId>,
    /// For each replicated database, log indexes that separate sent from unsent rows. Files that end
    /// on different sides of one are not merged.
    pub barriers: BTreeMap<DatabaseId, Vec<LogIndex>>,
}

impl Default for CompactionConstraints {
    /// Returns no constraints.
    fn default() -> CompactionConstraints {
        CompactionConstraints {
            corrupt_files: BTreeSet::new(),
            max_input_bytes: u64::MAX,
            max_input_files: usize::MAX,
            max_wide_input_files: BTreeMap::new(),
            rewrite: BTreeSet::new(),
            deleted: BTreeSet::new(),
            first_local_days: BTreeMap::new(),
            view_tables: BTreeSet::new(),
            barriers: BTreeMap::new(),
        }
    }
}

/// Picks the next compaction among the live files of one shard, restricted to `table` if given.
/// Returns `None` if no compaction is worthwhile.
pub fn pick_compaction<'a>(
    files: impl IntoIterator<Item = &'a FileMeta>,
    cutoffs: &Cutoffs,
    range: &HashRange,
    table: Option<TableId>,
    mode: CompactionMode,
    constraints: &CompactionConstraints,
) -> Option<CompactionPlan> {
    let mut tables: BTreeMap<TableId, Vec<&FileMeta>> = BTreeMap::new();
    for file in files
        .into_iter()
        .filter(|f| table.is_none_or(|t| f.table == t))
    {
        tables.entry(file.table).or_default().push(file);
    }

    tables.into_iter().find_map(|(table, mut files)| {
        files.sort_by_key(|f| (f.from, f.to));
        let barriers = constraints.barriers.get(&files.first()?.database);
        let barriers = barriers.filter(|_| !constraints.view_tables.contains(&table));
        let side_of = |file: &FileMeta| {
            barriers
                .into_iter()
                .flatten()
                .filter(|&&b| b < file.to)
                .count()
        };

        let sides: BTreeSet<usize> = files.iter().map(|file| side_of(file)).collect();
        let (inputs, action) = sides.into_iter().find_map(|side| {
            pick_in_table(&files, cutoffs, range, mode, constraints, |file| {
                side_of(file) == side
            })
        })?;
        Some(CompactionPlan {
            table,
            inputs,
            action,
        })
    })
}

/// Picks a compaction of selected files among the `files` of one table, which are in write order.
fn pick_in_table(
    files: &[&FileMeta],
    cutoffs: &Cutoffs,
    range: &HashRange,
    mode: CompactionMode,
    constraints: &CompactionConstraints,
    is_selected: impl Fn(&FileMeta) -> bool,
) -> Option<Candidate> {
    let is_eligible = |file: &FileMeta| {
        let is_in_scope = match mode {
            CompactionMode::Full { up_to } => file.to <= up_to,
            _ => true,
        };
        is_in_scope
            && is_selected(file)
            && !constraints.corrupt_files.contains(&file.path)
            && file.bytes <= constraints.max_input_bytes
    };
    let first = files.first()?;
    let wide_limit = constraints.max_wide_input_files.get(&first.table);
    let max_files = wide_limit.map_or(MAX_INPUTS, |&limit| limit.min(MAX_INPUTS));
    let limits = InputLimits {
        bytes: MAX_BYTES.min(constraints.max_input_bytes),
        files: max_files.min(constraints.max_input_files),
        small_files: max_files,
    };
    let first_local_day = constraints.first_local_days.get(&first.database).copied();
    // The output of a refresh covers the log from its start, unlike states that were written as rows.
    let is_view = constraints.view_tables.contains(&first.table);
    let may_grow = |file: &FileMeta| (!is_view || file.from > LogIndex(0)) && is_eligible(file);

    let candidate = pick_expired(files, cutoffs, &constraints.deleted)
        .or_else(|| pick_unknown_days(files, is_eligible))
        .or_else(|| pick_loaded(files, mode, first_local_day, limits, is_eligible))
        .or_else(|| small_days::pick_small_days(files, mode, first_local_day, limits, is_eligible))
        .or_else(|| pick_late(files, mode, limits, may_grow))
        .or_else(|| pick_day_files(files, mode, limits, is_eligible))
        .or_else(|| pick_partly_expired(files, cutoffs, is_eligible))
        .or_else(|| pick_rewrite(files, range, &constraints.rewrite, is_eligible))
        .or_else(|| tier::pick_for_tier(files, first_local_day?, limits, is_eligible));

    let is_eligible_when_idle = |file: &FileMeta| !file.is_tiered() && is_eligible(file);
    candidate.or_else(|| pick_idle(files, mode, limits, is_eligible_when_idle))
}

/// The limits on the inputs of one compaction.
#[derive(Clone, Copy)]
struct InputLimits {
    bytes: u64,
    files: usize,
    /// The number of files in a merge of small days.
    small_files: usize,
}

type Candidate = (Vec<FileMeta>, CompactionAction);

fn clone_files(files: &[&FileMeta]) -> Vec<FileMeta> {
    files.iter().map(|&f| f.clone()).collect()
}

/// Picks the `deleted` files, and those that were already expired when they were flushed. Other
/// expired files are removed by the retention log entry itself.
fn pick_expired(
    files: &[&FileMeta],
    cutoffs: &Cutoffs,
    deleted: &BTreeSet<String>,
) -> Option<Candidate> {
    let expired: Vec<&FileMeta> = files
        .iter()
        .copied()
        .filter(|f| f.max_time < cutoffs.of(f.database, f.table).0 || deleted.contains(&f.path))
        .collect();
    (!expired.is_empty()).then(|| (clone_files(&expired), CompactionAction::Expire))
}

/// Picks a `late/` file whose newer rows keep expired rows on disk, possibly for years if a
/// device's clock was ahead. The file is rewritten alone once its oldest rows have been expired for
/// a day, so at most once per day.
fn pick_partly_expired(
    files: &[&FileMeta],
    cutoffs: &Cutoffs,
    is_eligible: impl Fn(&FileMeta) -> bool,
) -> Option<Candidate> {
    let is_overdue = |file: &FileMeta| {
        file.min_time < cutoffs.of(file.database, file.table).0.saturating_sub(DAY)
    };
    files
        .iter()
        .find(|f| f.day.is_none() && is_overdue(f) && is_eligible(f))
        .map(|file| {
            (
                clone_files(&[file]),
                CompactionAction::RewriteLate(Vec::new()),
            )
        })
}

/// Picks a `late/` file whose days are unknown, which would block compaction of every day.
/// Rewriting it alone records its days.
fn pick_unknown_days(
    files: &[&FileMeta],
    is_eligible: impl Fn(&FileMeta) -> bool,
) -> Option<Candidate> {
    files
        .iter()
        .find(|f| f.days.is_none() && is_eligible(f))
        .map(|file| {
            (
                clone_files(&[file]),
                CompactionAction::RewriteLate(Vec::new()),
            )
        })
}

/// Picks a file that is listed in `rewrite`, or that still contains rows of other shards after a
/// split. Rewriting it alone removes the rows that reads hide.
fn pick_rewrite(
    files: &[&FileMeta],
    range: &HashRange,
    rewrite: &BTreeSet<String>,
    is_eligible: impl Fn(&FileMeta) -> bool,
) -> Option<Candidate> {
    let file = files.iter().copied().find(|f| {
        // Narrowing tiered files would download a shard's entire history after every split.
        let has_foreign_rows = range.is_narrower_than(f.range_version) && !f.is_tiered();
        (rewrite.contains(&f.path) || has_foreign_rows) && is_eligible(f)
    })?;
    Some((
        clone_files(&[file]),
        file.day.map_or(
            CompactionAction::RewriteLate(Vec::new()),
            CompactionAction::Merge,
        ),
    ))
}

/// Picks adjacent `late/` files to compact into one. Days whose write order that would violate are
/// split off first.
fn pick_late(
    files: &[&FileMeta],
    mode: CompactionMode,
    limits: InputLimits,
    is_eligible: impl Fn(&FileMeta) -> bool,
) -> Option<Candidate> {
    let late = small_days::unsettled_late_files(files, mode);
    late.split(|f| !is_eligible(f)).find_map(|run| {
        let run = match mode {
            CompactionMode::Full { .. } => &run[..run.len().min(limits.files)],
            _ => &run[find_similar_size_run(run, FAN_IN, limits)?],
        };

        let separate_days: BTreeSet<i32> = match run {
            [] => return None,
            [file] if file.days().len() <= MAX_DAYS_TO_SPLIT => {
                file.days().iter().copied().collect()
            }
            // The last `late/` file: split off the days that already have their own files.
            [_] => files
                .iter()
                .filter(|f| is_eligible(f))
                .filter_map(|f| f.day)
                .collect(),
            _ => {
                let (from, to) = log_range(run.iter().copied());
                let between = files.iter().filter(|f| {
                    f.from <= to && f.to >= from && run.iter().all(|r| r.path != f.path)
                });
                between.flat_map(|f| f.days().into_owned()).collect()
            }
        };

        let split_off = run.iter().find_map(|&file| {
            let days: Vec<i32> = file
                .days()
                .iter()
                .copied()
                .filter(|day| separate_days.contains(day))
                .collect();
            (!days.is_empty()).then(|| (clone_files(&[file]), CompactionAction::RewriteLate(days)))
        });
        split_off.or_else(|| {
            (run.len() > 1 || run[0].level == 0)
                .then(|| (clone_files(run), CompactionAction::RewriteLate(Vec::new())))
        })
    })
}

/// Maps each day that has its own file to all files that contain rows of that day.
fn group_by_day<'a>(files: &[&'a FileMeta]) -> BTreeMap<i32, Vec<&'a FileMeta>> {
    let mut days: BTreeMap<i32, Vec<&FileMeta>> = files
        .iter()
        .filter_map(|f| Some((f.day?, Vec::new())))
        .collect();
    for &file in files {
        for day in file.days().iter() {
            if let Some(day_files) = days.get_mut(day) {
                day_files.push(file);
            }
        }
    }
    days
}

/// Picks adjacent files of one day to compact into one.
fn pick_day_files(
    files: &[&FileMeta],
    mode: CompactionMode,
    limits: InputLimits,
    is_eligible: impl Fn(&FileMeta) -> bool,
) -> Option<Candidate> {
    group_by_day(files)
        .into_iter()
        .find_map(|(day, day_files)| {
            // Two files of a day are not adjacent if a `late/` file lies between them.
            let runs = day_files.split(|f| f.day.is_none() || !is_eligible(f));
            runs.filter(|run| !run.is_empty()).find_map(|run| {
                let candidate = match mode {
                    CompactionMode::Full { .. } if run.len() > 1 || run[0].level == 0 => {
                        0..run.len().min(limits.files)
                    }
                    CompactionMode::Full { .. } => return None,
                    _ => find_similar_size_run(run, FAN_IN, limits)?,
                };
                Some((clone_files(&run[candidate]), CompactionAction::Merge(day)))
            })
        })
}

/// Picks what a full compaction would among the files of a load that has ended. Older files take no
/// part, so the cost is proportional to the load.
fn pick_loaded(
    files: &[&FileMeta],
    mode: CompactionMode,
    first_local_day: Option<i32>,
    limits: InputLimits,
    is_eligible: impl Fn(&FileMeta) -> bool,
) -> Option<Candidate> {
    let CompactionMode::IncludeFinishedDays {
        since: end,
        load_start: Some(start),
    } = mode
    else {
        return None;
    };

    let full = CompactionMode::Full { up_to: end };
    let is_loaded = |file: &FileMeta| {
        start <= file.from && file.to <= end && !file.is_tiered() && is_eligible(file)
    };
    let fits = |(inputs, _): &Candidate| is_within_limits(inputs.iter(), limits.bytes);
    small_days::pick_small_days(files, full, first_local_day, limits, is_loaded)
        .or_else(|| pick_late(files, full, limits, is_loaded).filter(fits))
        .or_else(|| pick_day_files(files, full, limits, is_loaded).filter(fits))
}

/// Returns whether `files` are small enough for one background compaction.
fn is_within_limits<'a>(files: impl Iterator<Item = &'a FileMeta> + Clone, max_bytes: u64) -> bool {
    files.clone().map(weight).sum::<u64>() <= MAX_ROWS
        && files.map(|file| file.bytes).sum::<u64>() <= max_bytes
}

/// Picks files of an idle day, or an idle `late/` file, so that few files remain and none keeps the
/// light compression of a flush.
fn pick_idle(
    files: &[&FileMeta],
    mode: CompactionMode,
    limits: InputLimits,
    is_eligible: impl Fn(&FileMeta) -> bool,
) -> Option<Candidate> {
    let since = mode.idle_since()?;

    let mut idle_days = group_by_day(files)
        .into_iter()
        .filter(|(_, day_files)| day_files.iter().all(|f| f.day.is_none() || f.to <= since));
    let day_candidate = idle_days.find_map(|(day, day_files)| {
        let runs = day_files.split(|f| f.day.is_none() || !is_eligible(f));
        let mut longest_first = runs.flat_map(|run| {
            (1..=run.len().min(limits.files))
                .rev()
                .flat_map(|files| run.windows(files))
        });
        longest_first
            .find(|files| is_worth_idle_compaction(files, limits.bytes))
            .map(|files| (clone_files(files), CompactionAction::Merge(day)))
    });

    let late = || {
        files
            .iter()
            .find(|f| f.day.is_none() && f.level == 0 && f.to <= since && is_eligible(f))
    };
    day_candidate.or_else(|| {
        late().map(|file| {
            (
                clone_files(&[file]),
                CompactionAction::RewriteLate(Vec::new()),
            )
        })
    })
}

/// Returns whether compacting these files of an idle day is worthwhile. A large, already compacted
/// file is rewritten only to add at least as much data again, because late rows may keep arriving
/// indefinitely.
fn is_worth_idle_compaction(files: &[&FileMeta], max_bytes: u64) -> bool {
    let total_weight: u64 = files.iter().map(|f| weight(f)).sum();
    let fits = is_within_limits(files.iter().copied(), max_bytes);
    let is_small = files.len() > 1 && size_class(total_weight) == 0;
    fits && (is_small
        || files
            .iter()
            .all(|f| f.level == 0 || weight(f) * 2 <= total_weight))
}

/// Returns the cost of compacting a file, in rows of typical size.
fn weight(file: &FileMeta) -> u64 {
    file.rows.max(file.bytes / LARGE_ROW_BYTES)
}

/// Returns the size class of a weight. Files in one class differ by less than a factor of
/// [`FAN_IN`].
fn size_class(rows: u64) -> u32 {
    const SMALLEST: u64 = 1 << 12;
    (rows / SMALLEST).max(1).ilog(FAN_IN as u64)
}

/// Finds the first run of adjacent files that has at least `min_files` of one size class and in
/// which no file outweighs all the others. Smaller classes are tried first. Smaller files between
/// and after them are included.
fn find_similar_size_run(
    files: &[&FileMeta],
    min_files: usize,
    limits: InputLimits,
) -> Option<Range<usize>> {
    let largest = files.iter().map(|f| size_class(weight(f))).max()?;
    (0..=largest).find_map(|limit| {
        let mut start = 0;
        while start < files.len() {
            let mut total_weight = 0;
            let mut bytes = 0;
            let mut end = start;
            while let Some(file) = files
                .get(end)
                .filter(|f| end - start < limits.files && size_class(weight(f)) <= limit)
            {
                if total_weight + weight(file) > MAX_ROWS || bytes + file.bytes > limits.bytes {
                    break;
                }
                total_weight += weight(file);
                bytes += file.bytes;
                end += 1;
            }

            let heaviest = files[start..end]
                .iter()
                .map(|f| weight(f))
                .max()
                .unwrap_or(0);
            let same_class = files[start..end]
                .iter()
                .filter(|f| size_class(weight(f)) == limit)
                .count();

            // A run of the maximum length always qualifies, since it cannot grow to include more
            // files of the class.
            let has_enough = same_class >= min_files || end - start == limits.files;
            if has_enough && heaviest * 2 <= total_weight {
                return Some(start..end);
            }

            start = if has_enough {
                // The files after the dominant one may qualify by themselves.
                start + 1
            } else {
                // Skip the entire run: any qualifying run inside it belongs to a smaller class.
                end.max(start + 1)
            };
        }
        None
    })
}

#[cfg(test)]
mod tests;
