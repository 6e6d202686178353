//! Finds the last (most recent) row of each series in a memtable.

use std::cmp::Reverse;
use std::sync::Arc;

use model::ColumnId;

use super::{FEW_SERIES, SortedRows, for_each_row_of_series};
use crate::memtable::TableRows;
use crate::memtable::chunk::{Chunk, RowAddress};
use crate::scan_request::ScanRequest;

/// The most recent row of a series found so far.
#[derive(Clone, Copy)]
struct LastRowCandidate {
    time: i64,
    /// Address of one of its versions.
    row: RowAddress,
    /// Number of times the row was written; 0 if no row has been found.
    versions: u32,
}

impl TableRows {
    /// Returns all versions of the last row of each series that matches `request`. Rows before the
    /// start of the request's time range are skipped, and it must have no end.
    ///
    /// If the request has [masks](crate::field_masks), the result also includes an earlier row for
    /// each field that a last row lacks, if there is one. Those may lack some of their versions.
    pub(crate) fn last_rows(self: &Arc<TableRows>, request: &ScanRequest) -> SortedRows {
        let last = self.only_last_rows(request);
        let fields = request.masked_fields().into_iter().flatten();
        let is_optional = |field: &ColumnId| {
            let is_complete = |chunk: &Chunk| {
                let column = chunk.column(*field);
                column.is_some_and(|c| c.valid.is_none() && c.values.len() == chunk.rows())
            };
            self.chunks.iter().any(|c| c.column(*field).is_some())
                && !self.chunks.iter().all(|chunk| is_complete(chunk))
        };
        let optional: Vec<ColumnId> = fields.map(|(_, id)| id).filter(is_optional).collect();

        let mut rows = self.rows_with_missing_fields(&last, &optional, *request.times.start());
        if rows.is_empty() {
            return last;
        }
        rows.extend(&last.rows);
        rows.sort_unstable_by_key(|row| row.0);
        rows.dedup();
        let positions = rows.iter().map(|row| row.0 as usize..row.0 as usize + 1);
        self.sorted_at(request, positions.collect())
    }

    /// Returns, for each series of `last` and each of `fields` that its last row lacks, one row from
    /// the time `start` on that has the field, if there is one.
    fn rows_with_missing_fields(
        &self,
        last: &SortedRows,
        fields: &[ColumnId],
        start: i64,
    ) -> Vec<RowAddress> {
        const NO_SLOT: u32 = u32::MAX;
        if fields.is_empty() {
            return Vec::new();
        }

        // A slot is an index into `last.runs`. Only a series that lacks a field has one.
        let mut slots = vec![NO_SLOT; self.series];
        let mut is_missing = Vec::with_capacity(fields.len() * last.runs.len());
        for &field in fields {
            for (slot, &(series, end)) in (0..).zip(&last.runs) {
                let row = last.rows[end as usize - 1];
                let has_field = self.chunks[row.chunk()].has_field(field, row.row());
                is_missing.push(!has_field);
                if !has_field {
                    slots[series as usize] = slot;
                }
            }
        }

        let few: Vec<u32> = last
            .runs
            .iter()
            .take(FEW_SERIES + 1)
            .map(|run| run.0)
            .collect();
        let mut missing = is_missing.iter().filter(|is_missing| **is_missing).count();
        let mut found = Vec::new();
        let mut candidates: Vec<(usize, usize)> = Vec::new();
        for (c, chunk) in self.chunks.iter().enumerate().rev() {
            if missing == 0 {
                break;
            }

            candidates.clear();
            let mut visit = |row: usize| {
                let slot = slots[chunk.series()[row] as usize];
                if slot != NO_SLOT && chunk.times()[row] >= start {
                    candidates.push((slot as usize, row));
                }
            };
            if few.len() <= FEW_SERIES {
                for_each_row_of_series(chunk, &few, |_, row| visit(row));
            } else {
                (0..chunk.rows()).for_each(visit);
            }

            for (field, is_missing) in fields.iter().zip(is_missing.chunks_mut(last.runs.len())) {
                let Some(column) = chunk.column(*field) else {
                    continue;
                };
                for &(slot, row) in &candidates {
                    if is_missing[slot] && row < column.values.len() && column.is_valid(row) {
                        is_missing[slot] = false;
                        missing -= 1;
                        found.push(RowAddress::new(c, row));
                    }
                }
            }
        }
        found
    }

    fn only_last_rows(self: &Arc<TableRows>, request: &ScanRequest) -> SortedRows {
        let selected = self.selected_series(request);
        let few = self.few_selected_series(selected.as_deref());
        let start = *request.times.start();
        // With a few series, a slot is an index into `few`. Otherwise it is the series id.
        let slots = few.as_ref().map_or(self.series, Vec::len);
        let mut last = vec![
            LastRowCandidate {
                time: start,
                row: RowAddress::new(0, 0),
                versions: 0
            };
            slots
        ];

        // Number of selected series for which no row has been found yet.
        let mut unresolved = selected.as_ref().map_or(self.series, |selected| {
            selected.iter().filter(|&&selected| selected).count()
        });

        let mut chunks: Vec<usize> = (0..self.chunks.len())
            .filter(|&c| self.chunks[c].max_time() >= start)
            .collect();
        chunks.sort_by_key(|&c| Reverse(self.chunks[c].max_time()));

        let mut visited = Vec::new();
        // Once every series has a row, chunks that end before the oldest of those rows can be
        // skipped.
        let mut oldest = i64::MIN;
        for c in chunks {
            let chunk = &*self.chunks[c];
            if chunk.max_time() < oldest {
                break;
            }
            visited.push(c);

            let mut visit = |slot: usize, row: usize| {
                let time = chunk.times()[row];
                let last = &mut last[slot];
                if time >= last.time {
                    unresolved -= usize::from(last.versions == 0);
                    let versions = if time == last.time {
                        last.versions + 1
                    } else {
                        1
                    };
                    *last = LastRowCandidate {
                        time,
                        row: RowAddress::new(c, row),
                        versions,
                    };
                }
            };

            match (&few, &selected) {
                (Some(few), _) => for_each_row_of_series(chunk, few, visit),
                (None, Some(selected)) => {
                    let rows = chunk
                        .series()
                        .iter()
                        .enumerate()
                        .filter(|(_, series)| selected[**series as usize]);
                    rows.for_each(|(row, &series)| visit(series as usize, row));
                }
                (None, None) => chunk
                    .series()
                    .iter()
                    .enumerate()
                    .for_each(|(row, &series)| visit(series as usize, row)),
            }

            if unresolved == 0 && oldest == i64::MIN {
                oldest = last
                    .iter()
                    .filter(|last| last.versions > 0)
                    .map(|last| last.time)
                    .min()
                    .unwrap_or(i64::MAX);
            }
        }

        self.collect_versions(&last, few.as_deref(), visited)
    }

    /// Collects all versions of the rows in `last`, which is indexed by slot. The versions are all
    /// in `chunks`.
    fn collect_versions(
        self: &Arc<TableRows>,
        last: &[LastRowCandidate],
        few: Option<&[u32]>,
        mut chunks: Vec<usize>,
    ) -> SortedRows {
        let mut next: Vec<u32> = last.iter().map(|last| last.versions).collect();
        let mut sorted = SortedRows {
            table: self.clone(),
            rows: Vec::new(),
            times: Vec::new(),
            runs: Vec::new(),
            version_ends: None,
        };

        let slots: Vec<u32> = match few {
            Some(few) => (0..few.len() as u32)
                .filter(|&slot| next[slot as usize] > 0)
                .collect(),
            None => self.series_in_key_order(&next),
        };
        for slot in slots {
            let LastRowCandidate {
                time,
                row,
                versions,
            } = last[slot as usize];
            let start = sorted.rows.len();
            next[slot as usize] = start as u32;
            sorted.rows.resize(start + versions as usize, row);
            sorted.times.resize(start + versions as usize, time);
            sorted.runs.push((
                few.map_or(slot, |few| few[slot as usize]),
                sorted.rows.len() as u32,
            ));
        }

        if sorted.rows.len() > sorted.runs.len() {
            // Versions must be in arrival order.
            chunks.sort_unstable();
            for c in chunks {
                let chunk = &*self.chunks[c];
                let mut visit = |slot: usize, row: usize| {
                    let last = last[slot];
                    let next = &mut next[slot];
                    if last.versions > 1 && last.time == chunk.times()[row] {
                        sorted.rows[*next as usize] = RowAddress::new(c, row);
                        *next += 1;
                    }
                };
                match few {
                    Some(few) => for_each_row_of_series(chunk, few, visit),
                    None => chunk
                        .series()
                        .iter()
                        .enumerate()
                        .for_each(|(row, &series)| visit(series as usize, row)),
                }
            }
            sorted.version_ends = Some(sorted.runs.iter().map(|(_, end)| *end).collect());
        }

        sorted
    }

    /// Estimates the bytes needed to find the last rows for `request` and to copy them, at
    /// `row_bytes` per row.
    pub(crate) fn last_rows_bytes(&self, request: &ScanRequest, row_bytes: usize) -> usize {
        let selected = request.estimate_matching_series(self.series);
        // A few series need only their own slots, but with additional tags one device may have many
        // series.
        let slots = if selected <= FEW_SERIES && request.table.tags().len() == 1 {
            selected
        } else {
            self.series
        };
        slots * size_of::<LastRowCandidate>() + selected * row_bytes
    }
}
