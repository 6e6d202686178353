//! Decides which files of a shard to merge next, if any.
//!
//! A pure function of the live files. Within a partition (a table's day) only neighbours in the order of writes are merged,
//! so that the order of what is left stays the order of writes (docs/rules.md#2). Files are merged when there are enough of
//! about one size: a row is then rewritten about log6(rows of its day / rows of a flush) times, once or twice in practice; of a table
//! with few rows a few times more, because files that are small anyway are merged as soon as none outweighs the others.
//!
//! `late/` files hold rows of several days. They are merged with each other, and a day that has enough rows in them gets a file
//! of its own; the others stay together, so that rows of very many days do not become as many files. The invariant which
//! makes this safe: the files that hold rows of one day have disjoint spans of the log. Every plan keeps it
//! (`tests::every_plan_keeps_the_order_of_writes`). A damaged file stays where it is, and others are not merged across it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use model::{DatabaseId, LogIndex, TableId, Timestamp};

use crate::manifest::FileMeta;
use crate::range::HashRange;

/// Files of about one size that are worth a merge.
const FAN_IN: usize = 6;
/// Files that one merge reads at most: each costs a decoder's memory.
const MAX_INPUTS: usize = 32;
/// Rows that the output of a merge has at most, unless everything is to be merged: a file beyond is good enough.
const MAX_ROWS: u64 = 256 << 20;
/// Bytes that the files of one merge have at most, unless everything is to be merged: they stand twice while it runs.
const MAX_BYTES: u64 = 32 << 30;
/// A file weighs as many rows as it has, or as it would have if each took so many bytes: rows of usual size take less.
const LARGE_ROW_BYTES: u64 = 1 << 10;
/// Rows in merged `late/` files from which a day gets a file of its own.
const OWN_FILE_ROWS: u64 = 16 << 10;
/// Days of a `late/` file up to which each gets a file of its own, however few rows it has, when everything is to be merged.
const FEW_DAYS: usize = 32;

/// What to do with some neighbouring files of one table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The table.
    pub table: TableId,
    /// The files that leave, oldest first.
    pub inputs: Vec<FileMeta>,
    /// What takes their place.
    pub step: Step,
}

/// What takes the place of a plan's inputs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing: all their rows are older than the retention cutoff.
    Expire,
    /// One file of this day.
    Merge(i32),
    /// A file for each of these days and for each that has enough rows, and one `late/` file for all others.
    Late(Vec<i32>),
}

impl Plan {
    /// The span of the log that the outputs cover.
    pub fn span(&self) -> (LogIndex, LogIndex) {
        span(&self.inputs)
    }

    /// The outputs' level.
    pub fn level(&self) -> u8 {
        self.inputs.iter().map(|f| f.level).max().unwrap_or(0).saturating_add(1)
    }
}

fn span<'a>(files: impl IntoIterator<Item = &'a FileMeta>) -> (LogIndex, LogIndex) {
    let spans = files.into_iter().map(|f| (f.from, f.to));
    spans.reduce(|(from, to), (f, t)| (from.min(f), to.max(t))).unwrap_or_default()
}

/// Of the days that `late/` files have so many rows of, those that get a file of their own, `apart` among them, and those that
/// share one.
pub(super) fn sift(rows: &BTreeMap<i32, u64>, apart: &[i32]) -> (Vec<i32>, Vec<i32>) {
    let (own, shared): (Vec<i32>, Vec<i32>) =
        rows.keys().copied().partition(|day| rows[day] >= OWN_FILE_ROWS || apart.binary_search(day).is_ok());
    // A `late/` file of one day would be nothing but a detour.
    if shared.len() == 1 { (rows.keys().copied().collect(), Vec::new()) } else { (own, shared) }
}

/// How eagerly files are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eagerness {
    /// Only what pays.
    WhenItPays,
    /// Until each row stands once, packed richly, that is in files which reach no further than this entry of the log. With
    /// later ones a shard that is written to would never be done.
    UntilEachRowStandsOnce {
        /// The flushed index when that was asked for.
        upto: LogIndex,
    },
}

/// What a plan has to go around.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Obstacles {
    /// Paths of files that are not to be read.
    pub damaged: BTreeSet<String>,
    /// Bytes that the files of one merge may have.
    pub room: u64,
}

impl Default for Obstacles {
    /// None at all.
    fn default() -> Obstacles {
        Obstacles { damaged: BTreeSet::new(), room: u64::MAX }
    }
}

/// The next thing to do with the live files of one shard (of `table`, or of all); `None`: nothing is worth it.
pub fn plan<'a>(
    files: impl IntoIterator<Item = &'a FileMeta>,
    cutoffs: &BTreeMap<u32, i64>,
    range: &HashRange,
    table: Option<TableId>,
    eagerness: Eagerness,
    obstacles: &Obstacles,
) -> Option<Plan> {
    let mut tables: BTreeMap<TableId, Vec<&FileMeta>> = BTreeMap::new();
    for file in files.into_iter().filter(|f| table.is_none_or(|t| f.table == t)) {
        tables.entry(file.table).or_default().push(file);
    }
    let can_take = |file: &FileMeta| {
        let is_asked_for = match eagerness {
            Eagerness::WhenItPays => true,
            Eagerness::UntilEachRowStandsOnce { upto } => file.to <= upto,
        };
        is_asked_for && !obstacles.damaged.contains(&file.path) && file.bytes <= obstacles.room
    };
    let max_bytes = MAX_BYTES.min(obstacles.room);
    tables.into_iter().find_map(|(table, mut files)| {
        files.sort_by_key(|f| (f.from, f.to));
        let chosen = expired(&files, cutoffs).or_else(|| of_unknown_days(&files, can_take));
        let chosen = chosen.or_else(|| late(&files, eagerness, max_bytes, can_take));
        let chosen = chosen.or_else(|| days(&files, eagerness, max_bytes, can_take));
        let chosen = chosen.or_else(|| partly_expired(&files, cutoffs, can_take));
        chosen.or_else(|| wide(&files, range, can_take)).map(|(inputs, step)| Plan { table, inputs, step })
    })
}

type Chosen = (Vec<FileMeta>, Step);

fn owned(files: &[&FileMeta]) -> Vec<FileMeta> {
    files.iter().map(|&f| f.clone()).collect()
}

/// Files that were flushed when the cutoff had passed them already (others leave with the retention entry itself).
fn expired(files: &[&FileMeta], cutoffs: &BTreeMap<u32, i64>) -> Option<Chosen> {
    let expired: Vec<&FileMeta> = files.iter().copied().filter(|f| f.max_time < cutoff_of(f.database, cutoffs)).collect();
    (!expired.is_empty()).then(|| (owned(&expired), Step::Expire))
}

/// A `late/` file whose newer rows keep expired ones on the disk, for years where a device's clock was ahead. It is rewritten by itself
/// once they are a day overdue: so once a day at most.
fn partly_expired(files: &[&FileMeta], cutoffs: &BTreeMap<u32, i64>, can_take: impl Fn(&FileMeta) -> bool) -> Option<Chosen> {
    let is_overdue = |file: &FileMeta| file.min_time < cutoff_of(file.database, cutoffs).saturating_sub(Timestamp::DAY);
    files.iter().find(|f| f.day.is_none() && is_overdue(f) && can_take(f)).map(|file| (owned(&[file]), Step::Late(Vec::new())))
}

fn cutoff_of(database: DatabaseId, cutoffs: &BTreeMap<u32, i64>) -> i64 {
    cutoffs.get(&database.0).copied().unwrap_or(i64::MIN)
}

/// A `late/` file that would keep the files of all days apart: rewritten by itself, it says which it has.
fn of_unknown_days(files: &[&FileMeta], can_take: impl Fn(&FileMeta) -> bool) -> Option<Chosen> {
    files.iter().find(|f| f.days.is_none() && can_take(f)).map(|file| (owned(&[file]), Step::Late(Vec::new())))
}

/// A file that holds rows of other shards since a split: it is rewritten by itself, which gives their place back.
fn wide(files: &[&FileMeta], range: &HashRange, can_take: impl Fn(&FileMeta) -> bool) -> Option<Chosen> {
    let file = files.iter().copied().find(|f| range.is_narrower_than(f.range_version) && can_take(f))?;
    Some((owned(&[file]), file.day.map_or(Step::Late(Vec::new()), Step::Merge)))
}

/// Neighbours among the `late/` files become one. What would lose its place in the order of writes is cut off before.
fn late(files: &[&FileMeta], eagerness: Eagerness, max_bytes: u64, can_take: impl Fn(&FileMeta) -> bool) -> Option<Chosen> {
    let late: Vec<&FileMeta> = files.iter().copied().filter(|f| f.day.is_none()).collect();
    late.split(|f| !can_take(f)).find_map(|run| {
        let run = match eagerness {
            Eagerness::WhenItPays => &run[neighbours_of_a_size(run, FAN_IN, max_bytes)?],
            Eagerness::UntilEachRowStandsOnce { .. } => &run[..run.len().min(MAX_INPUTS)],
        };
        let apart: BTreeSet<i32> = match run {
            [] => return None,
            [file] if file.days().len() <= FEW_DAYS => file.days().iter().copied().collect(),
            // The last one: its rows of days that have files of their own go there.
            [_] => files.iter().filter(|f| can_take(f)).filter_map(|f| f.day).collect(),
            _ => {
                let (from, to) = span(run.iter().copied());
                let between = files.iter().filter(|f| f.from <= to && f.to >= from && run.iter().all(|r| r.path != f.path));
                between.flat_map(|f| f.days().into_owned()).collect()
            }
        };
        let cut = run.iter().find_map(|&file| {
            let days: Vec<i32> = file.days().iter().copied().filter(|day| apart.contains(day)).collect();
            (!days.is_empty()).then(|| (owned(&[file]), Step::Late(days)))
        });
        cut.or_else(|| (run.len() > 1 || run[0].level == 0).then(|| (owned(run), Step::Late(Vec::new()))))
    })
}

fn days(files: &[&FileMeta], eagerness: Eagerness, max_bytes: u64, can_take: impl Fn(&FileMeta) -> bool) -> Option<Chosen> {
    let mut days: BTreeMap<i32, Vec<&FileMeta>> = files.iter().filter_map(|f| Some((f.day?, Vec::new()))).collect();
    for &file in files {
        for day in file.days().iter() {
            if let Some(of_day) = days.get_mut(day) {
                of_day.push(file);
            }
        }
    }
    days.into_iter().find_map(|(day, of_day)| {
        // A late file between two files of the day keeps them from being neighbours.
        let runs = of_day.split(|f| f.day.is_none() || !can_take(f));
        runs.filter(|run| !run.is_empty()).find_map(|run| {
            let chosen = match eagerness {
                Eagerness::WhenItPays => neighbours_of_a_size(run, FAN_IN, max_bytes)?,
                Eagerness::UntilEachRowStandsOnce { .. } if run.len() > 1 || run[0].level == 0 => 0..run.len().min(MAX_INPUTS),
                Eagerness::UntilEachRowStandsOnce { .. } => return None,
            };
            Some((owned(&run[chosen]), Step::Merge(day)))
        })
    })
}

/// What it costs to merge a file, in rows of usual size.
fn weight(file: &FileMeta) -> u64 {
    file.rows.max(file.bytes / LARGE_ROW_BYTES)
}

/// A size class: files of one class differ by less than [`FAN_IN`] times.
fn class(rows: u64) -> u32 {
    const SMALLEST: u64 = 1 << 12;
    (rows / SMALLEST).max(1).ilog(FAN_IN as u64)
}

/// The first run of neighbours with at least `enough` of one class, in which none outweighs all others, smallest classes
/// first. Smaller ones between and behind them go along.
fn neighbours_of_a_size(files: &[&FileMeta], enough: usize, max_bytes: u64) -> Option<Range<usize>> {
    let largest = files.iter().map(|f| class(weight(f))).max()?;
    (0..=largest).find_map(|limit| {
        let mut start = 0;
        while start < files.len() {
            let (mut weighs, mut bytes) = (0, 0);
            let mut end = start;
            while let Some(file) = files.get(end).filter(|f| end - start < MAX_INPUTS && class(weight(f)) <= limit) {
                if weighs + weight(file) > MAX_ROWS || bytes + file.bytes > max_bytes {
                    break;
                }
                weighs += weight(file);
                bytes += file.bytes;
                end += 1;
            }
            let heaviest = files[start..end].iter().map(|f| weight(f)).max().unwrap_or(0);
            let peers = files[start..end].iter().filter(|f| class(weight(f)) == limit).count();
            // As many as one merge may read are enough in any case: no longer run would ever have more of one class.
            let are_many = peers >= enough || end - start == MAX_INPUTS;
            if are_many && heaviest * 2 <= weighs {
                return Some(start..end);
            }
            start = match are_many {
                // Behind the one that outweighs the others there may be enough of them by now.
                true => start + 1,
                // Only past the run: a shorter run inside it that is worth a merge is one of a smaller class.
                false => end.max(start + 1),
            };
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::manifest::tests::file;

    fn sized(name: &str, day: i32, span: std::ops::RangeInclusive<u64>, rows: u64) -> FileMeta {
        FileMeta { rows, ..file(name, day, span) }
    }

    fn late_file(name: &str, days: &[i32], span: std::ops::RangeInclusive<u64>, rows: u64) -> FileMeta {
        FileMeta {
            rows,
            day: None,
            days: Some(days.to_vec()),
            path: format!("parquet/default/phone/late/{name}.parquet"),
            ..file(name, 0, span)
        }
    }

    const EAGER: Eagerness = Eagerness::UntilEachRowStandsOnce { upto: LogIndex(u64::MAX) };

    fn next(files: &[FileMeta], eagerness: Eagerness) -> Option<(Vec<u64>, Step)> {
        let plan = plan(files, &BTreeMap::new(), &HashRange::default(), None, eagerness, &Obstacles::default())?;
        Some((plan.inputs.iter().map(|f| f.from.0).collect(), plan.step))
    }

    /// Files of one day, in order of writes, by their rows.
    fn day_of(rows: &[u64]) -> Vec<FileMeta> {
        rows.iter().enumerate().map(|(i, &rows)| sized(&format!("f{i}"), 1, i as u64 * 10..=i as u64 * 10 + 9, rows)).collect()
    }

    const M: u64 = 1 << 20;

    #[test]
    fn files_are_merged_when_enough_of_a_size_stand_together() {
        let cases: [(&[u64], Option<&[u64]>); 8] = [
            (&[M; 5], None),
            (&[M; 6], Some(&[0, 10, 20, 30, 40, 50])),
            // A large old file is not rewritten for six small new ones.
            (&[40 * M, M, M, M, M, M, M], Some(&[10, 20, 30, 40, 50, 60])),
            (&[40 * M, M, M, M, M, M], None),
            // A small one between large ones goes along.
            (&[M, M, M, 5, M, M, M], Some(&[0, 10, 20, 30, 40, 50, 60])),
            // One that outweighs the others waits until they have grown.
            (&[5, 5, 5, 4_000, 5, 5], None),
            // Files that are large enough are left alone.
            (&[MAX_ROWS / 4; 6], None),
            (
                &[100; 40],
                Some(&[
                    0, 10, 20, 30, 40, 50, 60, 70, 80, 90, 100, 110, 120, 130, 140, 150, 160, 170, 180, 190, 200, 210, 220, 230, 240, 250,
                    260, 270, 280, 290, 300, 310,
                ]),
            ),
        ];
        for (rows, expected) in cases {
            let expected = expected.map(|from| (from.to_vec(), Step::Merge(1)));
            assert_eq!(next(&day_of(rows), Eagerness::WhenItPays), expected, "{rows:?}");
        }
    }

    #[test]
    fn a_full_compaction_ends_with_one_rich_file_a_day() {
        assert_eq!(next(&day_of(&[5, 1_000_000]), EAGER), Some((vec![0, 10], Step::Merge(1))));
        // A single flushed file is packed richly, once.
        assert_eq!(next(&day_of(&[5]), EAGER), Some((vec![0], Step::Merge(1))));
        let rich = FileMeta { level: 1, ..file("a", 1, 0..=9) };
        assert_eq!(next(std::slice::from_ref(&rich), EAGER), None);
        let other_day = FileMeta { level: 1, ..file("b", 2, 0..=9) };
        assert_eq!(next(&[rich, other_day], EAGER), None);
    }

    #[test]
    fn a_full_compaction_leaves_alone_what_was_flushed_since() {
        let upto = |to| Eagerness::UntilEachRowStandsOnce { upto: LogIndex(to) };
        let files = day_of(&[5, 5, 5]);
        assert_eq!(next(&files, upto(19)), Some((vec![0, 10], Step::Merge(1))));
        let merged = FileMeta { level: 1, ..sized("m", 1, 0..=19, 10) };
        assert_eq!(next(&[merged, files[2].clone()], upto(19)), None);
        let late: Vec<FileMeta> = (0..3).map(|i| late_file(&format!("l{i}"), &[1, 2], i * 10..=i * 10 + 9, 100)).collect();
        assert_eq!(next(&late, upto(19)), Some((vec![0, 10], Step::Late(vec![]))));
        // Another leader has merged across that entry: the rows before it must not get behind that file.
        let (own, late) = (file("own", 1, 15..=40), [late_file("a", &[1, 2], 0..=9, 100), late_file("b", &[3, 4], 20..=29, 100)]);
        assert_eq!(next(&[late[0].clone(), late[1].clone(), own], upto(30)), Some((vec![0], Step::Late(vec![1]))));
    }

    #[test]
    fn late_files_are_merged_and_only_days_with_a_file_between_are_cut_off() {
        let many: Vec<i32> = (0..100).collect();
        let small: Vec<FileMeta> = (0..6).map(|i| late_file(&format!("l{i}"), &many, i * 10..=i * 10 + 9, 100)).collect();
        let pays = Eagerness::WhenItPays;
        assert_eq!(next(&small[..5], pays), None);
        assert_eq!(next(&small, pays), Some((vec![0, 10, 20, 30, 40, 50], Step::Late(vec![]))));
        // Merged with it, the late rows of day 3 would lose their place.
        let mut between = small.clone();
        between.push(file("own", 3, 25..=25));
        assert_eq!(next(&between, pays), Some((vec![0], Step::Late(vec![3]))));
        // All is asked for: they are merged first, then the last one gives up what other files have too.
        assert_eq!(next(&small, EAGER), Some((vec![0, 10, 20, 30, 40, 50], Step::Late(vec![]))));
        assert_eq!(next(&small[..1], EAGER), Some((vec![0], Step::Late(vec![]))));
        let merged = FileMeta { level: 1, ..late_file("m", &many, 0..=59, 600) };
        assert_eq!(next(std::slice::from_ref(&merged), EAGER), None);
        assert_eq!(next(&[merged, file("own", 3, 70..=79)], EAGER), Some((vec![0], Step::Late(vec![3]))));
        let of_few_days = late_file("f", &many[..FEW_DAYS], 0..=9, 100);
        assert_eq!(next(&[of_few_days], EAGER), Some((vec![0], Step::Late(many[..FEW_DAYS].to_vec()))));
    }

    #[test]
    fn a_day_with_enough_late_rows_gets_a_file() {
        /// Rows by day, days that are cut off anyway; then days with a file, and days that share one.
        type Case = (&'static [(i32, u64)], &'static [i32], &'static [i32], &'static [i32]);
        let cases: [Case; 5] = [
            (&[(1, 5), (2, 5), (3, 5)], &[], &[], &[1, 2, 3]),
            (&[(1, 5), (2, OWN_FILE_ROWS), (3, 5)], &[], &[2], &[1, 3]),
            (&[(1, 5), (2, OWN_FILE_ROWS), (3, 5), (4, 5)], &[3], &[2, 3], &[1, 4]),
            (&[(1, 5), (2, 5)], &[2], &[1, 2], &[]),
            (&[], &[2], &[], &[]),
        ];
        for (rows, apart, own, shared) in cases {
            assert_eq!(sift(&rows.iter().copied().collect(), apart), (own.to_vec(), shared.to_vec()), "{rows:?}");
        }
    }

    #[test]
    fn a_late_file_between_keeps_a_days_files_apart() {
        let mut files = day_of(&[M; 8]);
        files[3] = late_file("l", &[0, 1], 30..=39, 10);
        assert_eq!(next(&files, Eagerness::WhenItPays), None);
        files[3] = late_file("l", &[0, 2], 30..=39, 10);
        assert_eq!(next(&files, Eagerness::WhenItPays), Some((vec![0, 10, 20, 40, 50, 60, 70], Step::Merge(1))));
    }

    #[test]
    fn a_late_file_of_unknown_days_is_rewritten_first_and_no_day_is_merged_across_it() {
        let mut files = day_of(&[M; 8]);
        files[3] = FileMeta { days: None, min_time: 0, max_time: 3 * Timestamp::DAY, ..late_file("l", &[], 30..=39, 10) };
        assert_eq!(next(&files, Eagerness::WhenItPays), Some((vec![30], Step::Late(Vec::new()))));
        let damaged = Obstacles { damaged: BTreeSet::from([files[3].path.clone()]), ..Obstacles::default() };
        assert_eq!(plan(&files, &BTreeMap::new(), &HashRange::default(), None, Eagerness::WhenItPays, &damaged), None);
    }

    #[test]
    fn a_merge_that_would_not_fit_keeps_no_smaller_one_waiting() {
        let of_day = |day: i32, bytes: u64| day_of(&[M; 6]).into_iter().map(move |file| FileMeta { day: Some(day), bytes, ..file });
        let files: Vec<FileMeta> = of_day(1, 100).chain(of_day(2, 10)).collect();
        let step = |room| {
            let obstacles = Obstacles { room, ..Obstacles::default() };
            Some(plan(&files, &BTreeMap::new(), &HashRange::default(), None, Eagerness::WhenItPays, &obstacles)?.step)
        };
        assert_eq!([600, 599, 60, 59].map(step), [Some(Step::Merge(1)), Some(Step::Merge(2)), Some(Step::Merge(2)), None]);
    }

    #[test]
    fn a_damaged_file_is_not_read_and_keeps_its_neighbours_apart() {
        let next = |files: &[FileMeta], damaged: &FileMeta| {
            let damaged = Obstacles { damaged: BTreeSet::from([damaged.path.clone()]), ..Obstacles::default() };
            let plan = plan(files, &BTreeMap::new(), &HashRange::default(), None, Eagerness::WhenItPays, &damaged)?;
            Some((plan.inputs.iter().map(|f| f.from.0).collect::<Vec<_>>(), plan.step))
        };
        let files = day_of(&[M; 9]);
        assert_eq!(next(&files, &files[3]), None);
        assert_eq!(next(&files, &files[2]), Some((vec![30, 40, 50, 60, 70, 80], Step::Merge(1))));
        let late: Vec<FileMeta> = (0..7).map(|i| late_file(&format!("l{i}"), &[0, 1], i * 10..=i * 10 + 9, 10)).collect();
        assert_eq!(next(&late, &late[0]), Some((vec![10, 20, 30, 40, 50, 60], Step::Late(vec![]))));
        assert_eq!(next(&late, &late[3]), None);
    }

    #[test]
    fn expired_files_go_first_and_only_those_of_their_database() {
        let files = [file("a", 1, 0..=9), file("b", 3, 10..=19)];
        let cutoffs = |database: u32| BTreeMap::from([(database, 2 * Timestamp::DAY)]);
        let plan_with = |cutoffs| plan(&files, &cutoffs, &HashRange::default(), None, Eagerness::WhenItPays, &Obstacles::default());
        assert_eq!(plan_with(cutoffs(2)), None);
        let expired = plan_with(cutoffs(1)).unwrap();
        assert_eq!((expired.step, expired.inputs), (Step::Expire, vec![files[0].clone()]));
    }

    #[test]
    fn a_late_file_is_rewritten_once_rows_of_it_are_a_day_overdue() {
        let files = [FileMeta { min_time: Timestamp::DAY, max_time: 900 * Timestamp::DAY, ..late_file("a", &[1, 900], 0..=9, 2) }];
        let step = |cutoff| {
            let cutoffs = BTreeMap::from([(files[0].database.0, cutoff)]);
            plan(&files, &cutoffs, &HashRange::default(), None, Eagerness::WhenItPays, &Obstacles::default()).map(|plan| plan.step)
        };
        assert_eq!([i64::MIN, 2 * Timestamp::DAY, 2 * Timestamp::DAY + 1].map(step), [None, None, Some(Step::Late(Vec::new()))]);
    }

    #[test]
    fn files_of_large_rows_weigh_what_their_bytes_do() {
        let of = |rows: u64, bytes: &[u64]| -> Vec<FileMeta> {
            let files = day_of(&vec![rows; bytes.len()]);
            files.into_iter().zip(bytes).map(|(file, &bytes)| FileMeta { bytes, ..file }).collect()
        };
        let next = |files: &[FileMeta]| next(files, Eagerness::WhenItPays).map(|(inputs, _)| inputs.len());
        const G: u64 = 1 << 30;
        // A few large rows stand in a file of some GiB: it is not rewritten for small ones.
        assert_eq!(next(&of(1_000, &[G, 9_000, 9_000, 9_000, 9_000, 9_000])), None);
        assert_eq!(next(&of(1_000, &[G; 6])), Some(6));
        // What one merge would have to write twice has an end.
        assert_eq!(next(&of(1_000, &[G; 40])), Some(32));
        assert_eq!(next(&of(1_000, &[5 * G; 20])), Some(6));
        assert_eq!(next(&of(1_000, &[7 * G; 20])), None);
    }

    #[test]
    fn only_the_asked_table_is_looked_at() {
        let files = day_of(&[M; 6]);
        let of = |table| {
            plan(&files, &BTreeMap::new(), &HashRange::default(), Some(TableId(table)), Eagerness::WhenItPays, &Obstacles::default())
        };
        assert!(of(1).is_some());
        assert!(of(2).is_none());
    }

    /// The outputs that a plan would give, without any rows: each day has as many of a file as the others.
    fn outputs(plan: &Plan, number: usize) -> Vec<FileMeta> {
        let (from, to) = plan.span();
        let mut rows: BTreeMap<i32, u64> = BTreeMap::new();
        for file in &plan.inputs {
            file.days().iter().for_each(|&day| *rows.entry(day).or_default() += file.rows.div_ceil(file.days().len() as u64));
        }
        let of_day = |day: i32| FileMeta { level: plan.level(), ..sized(&format!("o{number}-{day}"), day, from.0..=to.0, rows[&day]) };
        match &plan.step {
            Step::Expire => Vec::new(),
            Step::Merge(day) => vec![of_day(*day)],
            Step::Late(apart) => {
                let (own, shared) = sift(&rows, apart);
                let late_rows = shared.iter().map(|day| rows[day]).sum();
                let late = FileMeta { level: plan.level(), ..late_file(&format!("o{number}"), &shared, from.0..=to.0, late_rows) };
                own.into_iter().map(of_day).chain((!shared.is_empty()).then_some(late)).collect()
            }
        }
    }

    #[test]
    fn rows_of_very_many_days_do_not_become_as_many_files() {
        const FLUSHES: i32 = 12;
        for eagerness in [Eagerness::WhenItPays, EAGER] {
            let (mut live, mut written): (Vec<FileMeta>, usize) = (Vec::new(), 0);
            for i in 0..FLUSHES {
                // The newest day is another one each time: it always gets a file.
                let (span, newest) = (i as u64 * 10..=i as u64 * 10 + 9, 20_000 - i);
                live.push(sized(&format!("f{i}"), newest, span.clone(), 1));
                live.push(late_file(&format!("f{i}"), &(0..newest).collect::<Vec<_>>(), span, newest as u64));
            }
            while let Some(plan) = plan(&live, &BTreeMap::new(), &HashRange::default(), None, eagerness, &Obstacles::default()) {
                let new = outputs(&plan, written);
                written += new.len();
                assert!(written < 200, "{written} files");
                live.retain(|f| plan.inputs.iter().all(|input| input.path != f.path));
                live.extend(new);
            }
            if eagerness == EAGER {
                assert_eq!(live.len(), FLUSHES as usize + 1);
            }
        }
    }

    /// What one flush brings: a file for some days, a late file for others.
    fn any_flush() -> impl Strategy<Value = (BTreeMap<i32, u64>, BTreeSet<i32>, u64)> {
        (prop::collection::btree_map(0..4i32, 1..3 * M, 0..3), prop::collection::btree_set(0..5i32, 0..4), 1..200_000u64)
    }

    proptest! {
        #[test]
        fn every_plan_keeps_the_order_of_writes(flushes in prop::collection::vec(any_flush(), 1..40), full_at_end: bool) {
            let mut live: Vec<FileMeta> = Vec::new();
            let mut number = 0;
            for (i, (own, late, late_rows)) in flushes.iter().enumerate() {
                let span = i as u64 * 10..=i as u64 * 10 + 9;
                live.extend(own.iter().map(|(&day, &rows)| sized(&format!("f{i}"), day, span.clone(), rows)));
                let late: Vec<i32> = late.iter().copied().filter(|day| !own.contains_key(day)).collect();
                if late.len() > 1 {
                    live.push(late_file(&format!("f{i}"), &late, span, *late_rows));
                }
                let last = i + 1 == flushes.len();
                let eagerness =
                    if last && full_at_end { EAGER } else { Eagerness::WhenItPays };
                let mut steps = 0;
                while let Some(plan) = plan(&live, &BTreeMap::new(), &HashRange::default(), None, eagerness, &Obstacles::default()) {
                    steps += 1;
                    prop_assert!(steps < 1_000, "planning comes to an end");
                    number += 1;
                    let new = outputs(&plan, number);
                    live.retain(|f| plan.inputs.iter().all(|input| input.path != f.path));
                    live.extend(new);
                    for day in 0..5 {
                        let mut spans: Vec<_> = live.iter().filter(|f| f.days().contains(&day)).map(|f| (f.from, f.to)).collect();
                        spans.sort();
                        prop_assert!(spans.windows(2).all(|w| w[0].1 < w[1].0), "day {}: {:?} after {:?}", day, spans, plan.step);
                    }
                }
                if last && full_at_end {
                    for day in 0..5 {
                        prop_assert!(live.iter().filter(|f| f.days().contains(&day)).count() <= 1);
                    }
                    prop_assert!(live.iter().all(|f| f.day.is_some()));
                }
            }
        }

        #[test]
        fn files_of_a_table_with_few_rows_do_not_pile_up(
            few in 1..4_000u64,
            many in 20_000..100_000u64,
            many_every in 2usize..40,
            flushes in 100usize..1_000,
        ) {
            let mut live: Vec<FileMeta> = Vec::new();
            for i in 0..flushes {
                let rows = if i % many_every == 0 { many } else { few };
                live.push(sized(&format!("f{i}"), 1, i as u64 * 10..=i as u64 * 10 + 9, rows));
                while let Some(plan) = plan(&live, &BTreeMap::new(), &HashRange::default(), None, Eagerness::WhenItPays, &Obstacles::default()) {
                    let new = outputs(&plan, i);
                    live.retain(|f| plan.inputs.iter().all(|input| input.path != f.path));
                    live.extend(new);
                }
                prop_assert!(live.len() <= 2 * MAX_INPUTS, "{} files", live.len());
            }
        }

        #[test]
        fn a_row_is_rewritten_twice_at_most_in_a_busy_day(flushes in 1usize..200) {
            let mut live: Vec<FileMeta> = Vec::new();
            let (mut written, mut rewritten) = (0, 0);
            for i in 0..flushes {
                live.push(sized(&format!("f{i}"), 1, i as u64 * 10..=i as u64 * 10 + 9, M));
                written += M;
                while let Some(plan) = plan(&live, &BTreeMap::new(), &HashRange::default(), None, Eagerness::WhenItPays, &Obstacles::default()) {
                    rewritten += plan.inputs.iter().map(|f| f.rows).sum::<u64>();
                    let new = outputs(&plan, i);
                    live.retain(|f| plan.inputs.iter().all(|input| input.path != f.path));
                    live.extend(new);
                }
            }
            prop_assert!(rewritten <= 2 * written, "{} of {}", rewritten, written);
            prop_assert!(live.len() <= 3 * FAN_IN, "{} files", live.len());
        }
    }
}
