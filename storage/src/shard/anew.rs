//! Files that nobody has any more are written anew, from what this replica reads instead of them.
//!
//! A replica that misses files when an edit is applied keeps their rows: the sealed memtables, or the inputs of the compaction. Where all
//! that had the files are gone for ever, these rows become files again, and one more edit puts them in the place of the lost ones. A part
//! that is being split off begins with the new ones too.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::array::AsArray;
use arrow::datatypes::TimestampNanosecondType;
use model::{Catalog, LogIndex, TableSchema, Timestamp};

use super::state::State;
use super::{Shard, whole};
use crate::flush::{ByDay, select};
use crate::manifest::{FileMeta, ManifestEdit};
use crate::parquet_file::{Effort, NewFile};
use crate::scan::View;
use crate::scan::view::{InMemory, LiveFiles};
use crate::{Error, Result};

/// A stretch of the log and days: all rows of a table in there are written anew.
struct Gap {
    from: LogIndex,
    to: LogIndex,
    days: BTreeSet<i32>,
}

impl Gap {
    /// What is lost, grown until no file and no memtable lies across its edge.
    fn around(state: &State, lost: &[&FileMeta]) -> Gap {
        let (table, first) = (lost[0].table, lost[0]);
        let mut gap = Gap { from: first.from, to: first.to, days: BTreeSet::new() };
        lost.iter().for_each(|file| gap.take_in(file));
        loop {
            let before = (gap.from, gap.to, gap.days.len());
            for file in state.named().filter(|file| file.table == table) {
                if gap.touches(file.from, file.to, &file.days()) {
                    gap.take_in(file);
                }
            }
            for file in state.live_files(table) {
                if gap.touches(file.from, file.to, &file.days()) {
                    gap.widen(file.from, file.to);
                }
            }
            for sealed in state.covered().filter(|sealed| sealed.tables.contains_key(&table)) {
                if gap.from <= sealed.end.1 && sealed.start <= gap.to {
                    gap.widen(sealed.start, sealed.end.1);
                }
            }
            if before == (gap.from, gap.to, gap.days.len()) {
                return gap;
            }
        }
    }

    fn touches(&self, from: LogIndex, to: LogIndex, days: &[i32]) -> bool {
        from <= self.to && self.from <= to && days.iter().any(|day| self.days.contains(day))
    }

    fn widen(&mut self, from: LogIndex, to: LogIndex) {
        (self.from, self.to) = (self.from.min(from), self.to.max(to));
    }

    fn take_in(&mut self, file: &FileMeta) {
        self.widen(file.from, file.to);
        self.days.extend(file.days().iter());
    }
}

impl Shard {
    /// Writes files of one table anew that the manifest names and that are not here, and gives the edit to propose; `None`: none is
    /// missing. Only for a replica that leads and knows that nobody has them. Once no file is missing, its own snapshot can be
    /// [adopted](Shard::adopt).
    pub fn write_anew(&self, catalog: &Catalog) -> Result<Option<ManifestEdit>> {
        let _one_at_a_time = self.compacting.lock();
        let (lost, gap, view, splitting) = {
            let state = self.state.lock();
            let lacks = state.lacks();
            let Some(first) = lacks.first() else { return Ok(None) };
            // Files from before a split have the rows of both halves, and those from after it are none of the other half's.
            let splitting = state.splitting();
            let is_before = |file: &FileMeta| splitting.is_some_and(|(split, _)| file.to <= split);
            let range = splitting.filter(|_| is_before(first)).map_or(state.range(), |(_, before)| before);
            let is_alike = |file: &&FileMeta| file.table == first.table && is_before(file) == is_before(first);
            let of_table: Vec<&FileMeta> = lacks.iter().filter(is_alike).collect();
            let gap = Gap::around(&state, &of_table);
            let named = state.named().filter(|file| file.table == first.table && gap.touches(file.from, file.to, &file.days()));
            let lost: Vec<FileMeta> = named.cloned().collect();
            let within = |file: &&Arc<FileMeta>| gap.touches(file.from, file.to, &file.days());
            let files: Vec<Arc<FileMeta>> = state.live_files(first.table).filter(within).cloned().collect();
            let sealed = state.covered().filter(|sealed| gap.from <= sealed.start && sealed.end.1 <= gap.to);
            let memtables = sealed.map(|sealed| InMemory { tables: sealed.tables.clone(), range_version: sealed.range_version });
            let files = LiveFiles::new([(first.table, files)].into());
            let view = View { files, memtables: memtables.collect(), range, ..self.capture_files(&state) };
            (lost, gap, view, splitting)
        };
        let outputs = match catalog.table(lost[0].table) {
            Some((database, schema)) => {
                let level = lost.iter().map(|file| file.level).max().unwrap_or_default();
                let new = NewFile {
                    database: database.name.clone(),
                    table: schema.clone(),
                    day: None,
                    level,
                    from: gap.from,
                    to: gap.to,
                    range_version: view.range.version,
                    // Only those of a flush are packed again.
                    effort: if level == 0 { Effort::Cheap } else { Effort::Rich },
                };
                let apart: Vec<i32> = lost.iter().filter_map(|file| file.day).collect::<BTreeSet<_>>().into_iter().collect();
                self.write_days(&view, schema, &gap.days, ByDay::with_days(&self.parquet, new, &apart))?
            }
            None if catalog.has_forgotten(lost[0].table) => Vec::new(),
            None => {
                let newest = Some(lost[0].schema_version);
                return Err(Error::StaleSchema { table: format!("number {}", lost[0].table).into(), asked: 0, newest });
            }
        };
        tracing::warn!(
            shard = %self.options.shard, table = %lost[0].table, lost = lost.len(), written = outputs.len(),
            "files that nobody has were written anew from the rows that are here"
        );
        self.state.lock().made(&outputs);
        let (inputs, replica) = (lost.into_iter().map(|file| file.path).collect(), self.options.replica);
        Ok(Some(match splitting {
            Some(_) => ManifestEdit::Anew { inputs, outputs, replica },
            // Older programs read it too.
            None => ManifestEdit::Compact { inputs, outputs, replica },
        }))
    }

    /// Writes a view's rows of these days.
    fn write_days(&self, view: &View, table: &Arc<TableSchema>, days: &BTreeSet<i32>, mut out: ByDay) -> Result<Vec<FileMeta>> {
        let mut written = Vec::new();
        let rows = view.scan(&whole(table)).and_then(|mut rows| {
            rows.try_for_each(|batch| {
                let batch = batch?;
                let times = batch.column(0).as_primitive::<TimestampNanosecondType>().values();
                out.write(&select(&batch, |row| days.contains(&Timestamp(times[row]).day())))
            })
        });
        let done = rows.and_then(|()| out.finish(&mut written)).and_then(|()| self.parquet.sync_folders(&written));
        if let Err(error) = done {
            self.parquet.remove(written.iter().map(|file| file.path.as_str()));
            return Err(error);
        }
        Ok(written)
    }
}
