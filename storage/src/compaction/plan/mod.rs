//! Decides which files of a shard to merge next, if any.
//!
//! A pure function of the live files. Within a partition (a table's day) only neighbours in the order of writes are merged,
//! so that the order of what is left stays the order of writes (docs/rules.md#2). Files are merged when there are enough of
//! about one size: a row is then rewritten about log6(rows of its day / rows of a flush) times, once or twice in practice; of a table
//! with few rows a few times more, because files that are small anyway are merged as soon as none outweighs the others.
//! A day that gets no more files would wait for ever: what it has is merged once it is at rest.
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
    /// That, and then what has waited in vain for enough files of its size.
    AlsoDaysAtRest {
        /// The flushed index of a good while ago: a day rests that has got no file since.
        since: LogIndex,
    },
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
            Eagerness::WhenItPays | Eagerness::AlsoDaysAtRest { .. } => true,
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
        let chosen = chosen.or_else(|| wide(&files, range, can_take));
        chosen.or_else(|| at_rest(&files, eagerness, max_bytes, can_take)).map(|(inputs, step)| Plan { table, inputs, step })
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
            Eagerness::WhenItPays | Eagerness::AlsoDaysAtRest { .. } => &run[neighbours_of_a_size(run, FAN_IN, max_bytes)?],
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

/// Of each day with a file of its own, all that have rows of it.
fn by_day<'a>(files: &[&'a FileMeta]) -> BTreeMap<i32, Vec<&'a FileMeta>> {
    let mut days: BTreeMap<i32, Vec<&FileMeta>> = files.iter().filter_map(|f| Some((f.day?, Vec::new()))).collect();
    for &file in files {
        for day in file.days().iter() {
            if let Some(of_day) = days.get_mut(day) {
                of_day.push(file);
            }
        }
    }
    days
}

fn days(files: &[&FileMeta], eagerness: Eagerness, max_bytes: u64, can_take: impl Fn(&FileMeta) -> bool) -> Option<Chosen> {
    by_day(files).into_iter().find_map(|(day, of_day)| {
        // A late file between two files of the day keeps them from being neighbours.
        let runs = of_day.split(|f| f.day.is_none() || !can_take(f));
        runs.filter(|run| !run.is_empty()).find_map(|run| {
            let chosen = match eagerness {
                Eagerness::WhenItPays | Eagerness::AlsoDaysAtRest { .. } => neighbours_of_a_size(run, FAN_IN, max_bytes)?,
                Eagerness::UntilEachRowStandsOnce { .. } if run.len() > 1 || run[0].level == 0 => 0..run.len().min(MAX_INPUTS),
                Eagerness::UntilEachRowStandsOnce { .. } => return None,
            };
            Some((owned(&run[chosen]), Step::Merge(day)))
        })
    })
}

/// The files of a day at rest become few, and none stays as a flush has packed it; nor does a `late/` one.
fn at_rest(files: &[&FileMeta], eagerness: Eagerness, max_bytes: u64, can_take: impl Fn(&FileMeta) -> bool) -> Option<Chosen> {
    let Eagerness::AlsoDaysAtRest { since } = eagerness else { return None };
    let mut resting = by_day(files).into_iter().filter(|(_, of_day)| of_day.iter().all(|f| f.day.is_none() || f.to <= since));
    let of_a_day = resting.find_map(|(day, of_day)| {
        let runs = of_day.split(|f| f.day.is_none() || !can_take(f));
        let mut longest_first = runs.flat_map(|run| (1..=run.len().min(MAX_INPUTS)).rev().flat_map(|files| run.windows(files)));
        longest_first.find(|files| pays_at_rest(files, max_bytes)).map(|files| (owned(files), Step::Merge(day)))
    });
    let late = || files.iter().find(|f| f.day.is_none() && f.level == 0 && f.to <= since && can_take(f));
    of_a_day.or_else(|| late().map(|file| (owned(&[file]), Step::Late(Vec::new()))))
}

/// A large file that is packed richly is rewritten only for at least as much again: late rows may come for ever.
fn pays_at_rest(files: &[&FileMeta], max_bytes: u64) -> bool {
    let weighs: u64 = files.iter().map(|f| weight(f)).sum();
    let fits = weighs <= MAX_ROWS && files.iter().map(|f| f.bytes).sum::<u64>() <= max_bytes;
    let is_small = files.len() > 1 && class(weighs) == 0;
    fits && (is_small || files.iter().all(|f| f.level == 0 || weight(f) * 2 <= weighs))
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
mod tests;
