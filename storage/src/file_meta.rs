//! The description of one Parquet file, as the manifest lists it.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use model::{DatabaseId, Epoch, LogIndex, TableId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::codec::hex;
use crate::hash_range::FIRST_VERSION;
use crate::overlap::Overlap;
use crate::time_set::TimeSet;

/// The subdirectory of the shard directory that contains the Parquet files.
pub(crate) const PARQUET_DIR: &str = "parquet";

/// Takes the place of [`PARQUET_DIR`] in the path of a file that is in the object store.
pub(crate) const TIER_DIR: &str = "tier";

/// The extension of a last-value file. It is Parquet too, but must not match `*.parquet`.
pub(crate) const LAST_VALUES_EXTENSION: &str = ".last";

/// Minimum number of rows in compacted `late/` files for a day to get its own file.
pub(crate) const MIN_OWN_FILE_ROWS: u64 = 16 << 10;

/// Minimum number of small days that are merged into one file.
pub(crate) const MIN_MERGED_DAYS: usize = 8;

/// Maximum number of calendar days that such a file spans.
pub(crate) const MAX_MERGED_SPAN_DAYS: u32 = 32;

/// Metadata of one Parquet file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileMeta {
    /// Path relative to the shard directory: `parquet/<db>/<table>/day=YYYY-MM-DD/<file>.parquet`.
    /// A [tiered](FileMeta::is_tiered) file has `tier/` in place of `parquet/`.
    pub path: String,
    /// The database.
    pub database: DatabaseId,
    /// The table.
    pub table: TableId,
    /// The UTC day of its rows, in days since the Unix epoch. `None` for a `late/` file, which
    /// spans several days.
    pub day: Option<i32>,
    /// The sorted days of a `late/` file; empty for a single-day file. `None` if the list was too
    /// long for the flush edit.
    #[serde(default = "empty_days", skip_serializing_if = "is_empty_days")]
    pub days: Option<Vec<i32>>,
    /// Number of compactions its rows have been through; 0 after a flush.
    pub level: u8,
    /// First log index it may contain rows from. `from..=to` defines its position in the write
    /// order.
    pub from: LogIndex,
    /// Last log index it may contain rows from.
    pub to: LogIndex,
    /// Number of rows. Each (series, time) pair occurs once.
    pub rows: u64,
    /// File size in bytes.
    pub bytes: u64,
    /// xxh3-64 of the entire file.
    pub checksum: u64,
    /// Size in bytes of the tail: everything after the last row group, loaded with one read on
    /// open.
    pub tail_bytes: u64,
    /// xxh3-64 of the tail.
    pub tail_checksum: u64,
    /// Minimum timestamp, in nanoseconds since the Unix epoch.
    pub min_time: i64,
    /// Maximum timestamp, in nanoseconds since the Unix epoch.
    pub max_time: i64,
    /// Lower bound on the series keys: the smallest key or a prefix of it.
    #[serde(with = "hex")]
    pub min_key: Vec<u8>,
    /// Upper bound on the series keys: the largest key or a shorter key above it.
    #[serde(with = "hex")]
    pub max_key: Vec<u8>,
    /// The table schema version it was written with.
    pub schema_version: u32,
    /// The version of the shard's hash range it was written under. If that is older than the
    /// current version, the file may contain rows of other shards, which reads filter out.
    #[serde(default = "first_version", skip_serializing_if = "is_first_version")]
    pub range_version: Epoch,
    /// The log index up to which deleted rows were removed when the file was written. `None` if no
    /// delete after `to` was applied. Never above the flushed index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deletes_applied: Option<LogIndex>,
    /// The times at which it may share rows with files that precede it in write order.
    #[serde(default, skip_serializing_if = "Overlap::is_unknown")]
    pub overlap: Overlap,
    /// Whether it is a [last-value file](FileMeta::is_last_values) that records which fields the
    /// earlier rows of each series have (docs/design/reasons.md#latest-rows).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_field_masks: bool,
}

/// Returns the key of the object that a manifest path names, relative to
/// [`Tier::url`](crate::tier::Tier::url), or `None` if the path is that of a local file.
pub fn object_key(path: &str) -> Option<&str> {
    path.strip_prefix(TIER_DIR)?.strip_prefix('/')
}

fn empty_days() -> Option<Vec<i32>> {
    Some(Vec::new())
}

fn is_empty_days(days: &Option<Vec<i32>>) -> bool {
    *days == empty_days()
}

fn first_version() -> Epoch {
    FIRST_VERSION
}

fn is_first_version(version: &Epoch) -> bool {
    *version == FIRST_VERSION
}

impl FileMeta {
    /// Returns whether the file is in the object store instead of on the local disk.
    pub fn is_tiered(&self) -> bool {
        object_key(&self.path).is_some()
    }

    /// Returns whether it is a table's last-value file instead of a data file
    /// (docs/design/reasons.md#latest-rows). It repeats the latest row of each series in the data
    /// files whose `to` is not above its own.
    pub fn is_last_values(&self) -> bool {
        self.path.ends_with(LAST_VALUES_EXTENSION)
    }

    /// Returns the path that the file has, or would have, on the local disk.
    pub fn local_path(&self) -> String {
        object_key(&self.path)
            .map_or_else(|| self.path.clone(), |key| format!("{PARQUET_DIR}/{key}"))
    }

    /// Returns the first day it has rows for.
    pub(crate) fn first_day(&self) -> i32 {
        Timestamp(self.min_time).day()
    }

    /// Returns the last day it has rows for.
    pub(crate) fn last_day(&self) -> i32 {
        Timestamp(self.max_time).day()
    }

    /// Returns the sorted days it has rows for. If they were not recorded, returns every day of its
    /// time range.
    pub fn days(&self) -> Cow<'_, [i32]> {
        match (&self.day, &self.days) {
            (Some(day), _) => Cow::Borrowed(std::slice::from_ref(day)),
            (None, Some(days)) => Cow::Borrowed(days),
            (None, None) => {
                (Timestamp(self.min_time).day()..=Timestamp(self.max_time).day()).collect()
            }
        }
    }

    /// Returns whether it is a compacted `late/` file with the shape of a run of small days, which
    /// stays whole (docs/design/reasons.md#files).
    pub(crate) fn has_merged_days(&self) -> bool {
        let days = self.days.as_deref().unwrap_or_default();
        self.level > 0
            && days.len() >= MIN_MERGED_DAYS
            && days[days.len() - 1].abs_diff(days[0]) < MAX_MERGED_SPAN_DAYS
    }

    /// Returns one time range for each of its days. Together they contain all its rows.
    pub(crate) fn time_ranges(&self) -> Vec<RangeInclusive<i64>> {
        let within_file = |&day: &i32| {
            let (first, last) = Timestamp::times_of_day(day).into_inner();
            first.max(self.min_time)..=last.min(self.max_time)
        };
        self.days().iter().map(within_file).collect()
    }

    /// Returns an SQL condition on `time` that all its rows meet. It leaves out the days on which a
    /// `late/` file has no rows.
    pub fn time_condition(&self) -> String {
        let times = TimeSet::from_iter(self.time_ranges());
        let terms = times.ranges().iter().map(|range| {
            let first = Timestamp(*range.start()).to_rfc3339();
            let last = Timestamp(*range.end()).to_rfc3339();
            format!("time >= '{first}' AND time <= '{last}'")
        });
        terms.collect::<Vec<_>>().join(" OR ")
    }

    /// Estimates the number of its rows in `times`, assuming that they are evenly spread over its
    /// days. The result is exact if `times` contains all of them or none.
    pub fn estimate_rows_in(&self, times: &TimeSet) -> u64 {
        let duration = |first: i64, last: i64| {
            (i128::from(last) - i128::from(first) + 1)
                .max(0)
                .cast_unsigned()
        };

        let mut total = 0;
        let mut inside = 0;
        for day in self.time_ranges() {
            let (first, last) = day.into_inner();
            total += duration(first, last);
            let ranges = times.ranges();
            let later = &ranges[ranges.partition_point(|range| *range.end() < first)..];
            for range in later.iter().take_while(|range| *range.start() <= last) {
                inside += duration(first.max(*range.start()), last.min(*range.end()));
            }
        }
        (u128::from(self.rows) * inside).div_ceil(total.max(1)) as u64
    }

    /// Returns whether the file may contain rows in `times`. A `late/` file has no rows for most
    /// days of its time range.
    pub(crate) fn may_overlap(&self, times: &RangeInclusive<i64>) -> bool {
        let first = *times.start();
        let last = *times.end();
        let has_day_in_range = |days: &Vec<i32>| {
            let next = days.get(days.partition_point(|&day| day < Timestamp(first).day()));
            days.is_empty() || next.is_some_and(|&day| day <= Timestamp(last).day())
        };
        self.min_time <= last
            && first <= self.max_time
            && self.days.as_ref().is_none_or(has_day_in_range)
    }

    /// Returns whether the path stays inside the shard directory. Files received from peers are
    /// written to this path.
    pub(crate) fn has_valid_path(&self) -> bool {
        let mut components = self.path.split('/');
        matches!(components.next(), Some(PARQUET_DIR | TIER_DIR))
            && (self.path.ends_with(".parquet") || (self.is_last_values() && !self.is_tiered()))
            && components.all(|component| {
                !component.is_empty()
                    && component != "."
                    && component != ".."
                    && !component.contains(['\\', '\0'])
            })
    }
}
