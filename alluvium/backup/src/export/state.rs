//! What a target records about the files of one table, and what a run does with each of them.

use std::collections::BTreeMap;

use cluster::export::TablePlan;
use model::{TableId, Timestamp};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::part::Part;

/// The records of one table. Every exported file has one, which is saved before the file appears.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TableState {
    /// The id of the table that the files are from.
    pub(super) table: TableId,
    /// The part of [`TablePlan::erased_rows`] that the files have already lost.
    #[serde(default)]
    pub(super) erased_rows: u64,
    #[serde(with = "pairs")]
    pub(super) parts: BTreeMap<Part, PartRecord>,
}

/// The state of one part when it was last read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PartRecord {
    /// The result of [`fingerprint`] before the read. It is `None` while the file is replaced.
    pub(super) fingerprint: Option<u64>,
    /// Number of rows. A part without rows has no file.
    pub(super) rows: u64,
    /// The size of the file. A file of another size was truncated or replaced by something else.
    pub(super) bytes: u64,
    /// Whether a later run has counted the same number of rows. Until then, the file may have a
    /// row that arrived after the fingerprint and was deleted without leaving a trace in the next.
    pub(super) is_confirmed: bool,
    /// The time of the last row, if the day was not over yet.
    pub(super) last_time: Option<Timestamp>,
    /// The table's retention generation.
    pub(super) retention_generation: u64,
}

/// The work that one part needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PartAction {
    /// The file is current.
    Keep,
    /// The file may have rows that the table has lost to retention, so it must not be replaced.
    Preserve,
    /// The file is current if the part still has this number of rows.
    Confirm(u64),
    /// The file is missing or may be outdated.
    Write,
}

impl PartAction {
    /// Returns whether the run reads the part, and may replace its file.
    pub(super) fn is_due(self) -> bool {
        matches!(self, PartAction::Confirm(_) | PartAction::Write)
    }
}

impl TableState {
    /// Returns the action for each part that has rows in `plan`, or a record. `files` has the sizes
    /// of the table's files.
    pub(super) fn actions(
        &self,
        plan: &TablePlan,
        parts: u32,
        files: &BTreeMap<String, u64>,
    ) -> BTreeMap<Part, PartAction> {
        let parts_of_day = |&day| (0..parts).map(move |index| Part { day, index });
        let visible_days = plan.days.range(plan.expired_before.day()..);
        visible_days
            .flat_map(|(day, _)| parts_of_day(day))
            .chain(self.parts.keys().copied())
            .map(|part| {
                let file_bytes = files.get(&part.key(plan)).copied();
                (part, self.action(plan, part, file_bytes))
            })
            .collect()
    }

    fn action(&self, plan: &TablePlan, part: Part, file_bytes: Option<u64>) -> PartAction {
        let record = self.parts.get(&part);
        let read_in = record.map_or(0, |record| record.retention_generation);
        if file_bytes.is_some() && part.starts_before(lost_before(plan, read_in)) {
            return PartAction::Preserve;
        }

        let latest = fingerprint(plan, part);
        let current = record.filter(|record| {
            let expected_bytes = (record.rows > 0).then_some(record.bytes);
            latest.is_some() && record.fingerprint == latest && file_bytes == expected_bytes
        });
        match current {
            None => PartAction::Write,
            Some(record) if record.is_confirmed => PartAction::Keep,
            Some(record) => PartAction::Confirm(record.rows),
        }
    }
}

/// Returns the time before which retention may have taken rows that were read in `generation`.
fn lost_before(plan: &TablePlan, generation: u64) -> Timestamp {
    match plan.retention_gap {
        Some(gap) if generation < gap.generation => gap.removed_before.max(plan.expired_before),
        _ => plan.expired_before,
    }
}

/// Returns a hash of the files, tombstones and columns of a part's day. There is none for a day
/// without files, or for one that has begun to expire, whose rows change with the time.
pub(super) fn fingerprint(plan: &TablePlan, part: Part) -> Option<u64> {
    if part.starts_before(plan.expired_before) {
        return None;
    }

    let day = plan.days.get(&part.day)?;
    let hash = plan.columns.iter().fold(day.fingerprint, |hash, column| {
        let text = format!("{} {} {}", column.id, column.kind, column.name);
        xxh3_64_with_seed(text.as_bytes(), hash)
    });
    Some(hash)
}

/// Encodes a map as a list of pairs, because the keys of JSON are text.
mod pairs {
    use serde::{Deserializer, Serializer};

    use super::*;

    type Records = BTreeMap<Part, PartRecord>;

    pub(super) fn serialize<S: Serializer>(records: &Records, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(records)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Records, D::Error> {
        Vec::<(Part, PartRecord)>::deserialize(from).map(Records::from_iter)
    }
}

#[cfg(test)]
mod tests {
    use cluster::export::{DaySummary, RetentionGap};
    use model::time::DAY;

    use super::*;

    const PART: Part = Part { day: 10, index: 0 };

    /// Returns a table with one day, and the state after an export of it in generation 3.
    fn exported_table() -> (TablePlan, TableState) {
        let plan = TablePlan {
            id: TableId(1),
            is_attribute_table: false,
            columns: Vec::new(),
            described_at: Timestamp(30 * DAY),
            expired_before: Timestamp(10 * DAY),
            retention_generation: 3,
            retention_gap: None,
            erased_rows: 0,
            erasing_rows: 0,
            days: BTreeMap::from([(PART.day, DaySummary::default())]),
        };
        let record = PartRecord {
            fingerprint: fingerprint(&plan, PART),
            rows: 7,
            bytes: 900,
            is_confirmed: false,
            last_time: None,
            retention_generation: 3,
        };
        let state = TableState {
            table: plan.id,
            erased_rows: 0,
            parts: BTreeMap::from([(PART, record)]),
        };
        (plan, state)
    }

    #[test]
    fn file_is_preserved_from_the_first_expired_nanosecond() {
        let (mut plan, state) = exported_table();
        assert_eq!(state.action(&plan, PART, Some(900)), PartAction::Confirm(7));

        plan.expired_before.0 += 1;
        assert_eq!(state.action(&plan, PART, Some(900)), PartAction::Preserve);
        assert_eq!(state.action(&plan, PART, None), PartAction::Write);
    }

    #[test]
    fn gap_preserves_only_files_that_were_read_before_it() {
        let (mut plan, state) = exported_table();
        plan.days.clear();

        for (generation, action) in [(3, PartAction::Write), (4, PartAction::Preserve)] {
            plan.retention_gap = Some(RetentionGap {
                generation,
                removed_before: Timestamp(20 * DAY),
            });
            assert_eq!(state.action(&plan, PART, Some(900)), action);
        }
    }
}
