//! What is known of each table's newest rows, as of the flushed index: for sure, to be read from files, or too large to be kept.

use super::*;

/// So often the newest rows of a table are read in vain because files changed meanwhile: a busy shard would read large tables
/// without end.
pub(super) const MAX_LATE: u32 = 3;
/// Flushes of a table after which it is tried again when it was given up; then after twice as many each time.
const AGAIN_AFTER: u64 = 8;

/// What a flush of this process has worked out for when its edit is applied.
pub(super) struct ExpectedFlush {
    end: LogIndex,
    last_rows: HashMap<TableId, Option<Arc<TableLastRows>>>,
    max_bytes: usize,
}

impl State {
    /// The tables whose newest rows should be read from files, and how often that came too late; each is given once.
    pub(in crate::shard) fn take_unsure(&mut self) -> BTreeMap<TableId, u32> {
        std::mem::take(&mut self.unsure)
    }

    /// Whether the files hold the rows of the same entries as in a view.
    pub(in crate::shard) fn is_flushed_as(&self, view: &View) -> bool {
        self.held().flushed.map(|(_, index)| index) == view.flushed && self.range.version == view.range.version
    }

    /// Takes the newest rows of a table as its files had them in a view; `None`: they are too large, or too many rows
    /// would be read for them. `late` is how often this came too late before.
    pub(in crate::shard) fn recalled(
        &mut self,
        table: TableId,
        view: &View,
        rows: Option<Arc<TableLastRows>>,
        max_bytes: usize,
        late: u32,
    ) {
        let flushed = view.flushed;
        let Some(rows) = rows else {
            self.give_up(table);
            return;
        };
        let dropped = self.manifest.dropped.get(&table.0).is_some_and(|&at| flushed.is_none_or(|flushed| at > flushed.0));
        if dropped {
            return;
        }
        if self.is_flushed_as(view) {
            self.keep_last_rows(table, rows, max_bytes);
        } else if late + 1 < MAX_LATE {
            // A flush or a split came between: next time.
            self.unsure.insert(table, late + 1);
        } else {
            self.unsure.remove(&table);
            self.give_up(table);
        }
    }

    pub(in crate::shard) fn expect_flush(
        &mut self,
        end: LogIndex,
        view: &View,
        last_rows: HashMap<TableId, Option<Arc<TableLastRows>>>,
        max_bytes: usize,
    ) {
        // Where a split came between, they are both halves'.
        self.expected = (view.range.version == self.range.version).then_some(ExpectedFlush { end, last_rows, max_bytes });
    }

    /// The sealed memtables up to `last` are in files now.
    pub(super) fn flushed(&mut self, end: LogIndex, last: usize) {
        let gone: Vec<Arc<Sealed>> = self.sealed.drain(..=last).collect();
        let mut expected = self.expected.take().filter(|e| e.end == end);
        for &table in gone.iter().flat_map(|sealed| sealed.tables.keys()) {
            let sure = expected.as_mut().and_then(|e| Some((e.last_rows.remove(&table)??, e.max_bytes)));
            let dropped = self.manifest.dropped.get(&table.0).is_some_and(|&at| at > end.0);
            match sure.filter(|_| !dropped) {
                Some((rows, max_bytes)) => self.keep_last_rows(table, rows, max_bytes),
                None => {
                    self.last_rows.remove(table);
                    if !dropped && self.may_recall_after_flush(table) {
                        // How often they were read too late still counts.
                        self.unsure.entry(table).or_insert(0);
                    }
                }
            }
        }
    }

    fn give_up(&mut self, table: TableId) {
        self.too_large.entry(table).or_insert_with(|| {
            tracing::info!(%table, "latest() reads this table's files for now: its newest rows take too long to find, or more than last_rows_bytes");
            0
        });
    }

    /// Counts a flush of the table. Its rows may have been large, or the shard busy, for a while only.
    fn may_recall_after_flush(&mut self, table: TableId) -> bool {
        let Some(flushes) = self.too_large.get_mut(&table) else { return true };
        *flushes += 1;
        *flushes >= AGAIN_AFTER && flushes.is_power_of_two()
    }

    /// These tables are being dropped. Where that frees memory, those that found none are tried again.
    pub(super) fn make_room_of(&mut self, dropped: &[TableId]) {
        self.too_large.retain(|table, _| !dropped.contains(table));
        if dropped.iter().any(|&table| self.last_rows.get(table).is_some()) {
            self.unsure.extend(std::mem::take(&mut self.too_large).into_keys().map(|table| (table, 0)));
        }
    }

    /// Keeps a table's newest rows as of the flushed index, if all tables' together fit.
    fn keep_last_rows(&mut self, table: TableId, rows: Arc<TableLastRows>, max_bytes: usize) {
        self.last_rows.remove(table);
        if self.last_rows.bytes() + rows.bytes() <= max_bytes {
            self.last_rows.insert(table, rows);
            self.too_large.remove(&table);
        } else {
            self.give_up(table);
        }
    }
}
