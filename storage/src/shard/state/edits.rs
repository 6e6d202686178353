//! The shard's files: which wait for an edit, which are live, which have left; and what an edit or a snapshot makes of them.

use super::*;

impl State {
    /// The files of an edit that were on the disk when the shard was opened and of which nothing is known yet.
    pub(in crate::shard) fn unknown<'a>(&self, files: &'a [FileMeta]) -> Vec<&'a FileMeta> {
        files.iter().filter(|file| self.orphans.contains(&file.path)).collect()
    }

    /// Takes note that a file which was on the disk when the shard was opened is the one that is meant.
    pub(in crate::shard) fn known(&mut self, file: &FileMeta) {
        if self.orphans.remove(&file.path) {
            self.unnamed.insert(file.path.clone(), Unnamed { file: Arc::new(file.clone()), own: false });
        }
    }

    /// A file has this name and may not keep it in a crash.
    pub(in crate::shard) fn doubtful(&mut self, file: &FileMeta) {
        if self.live_file(file).is_none() && !self.unnamed.contains_key(&file.path) {
            self.orphans.insert(file.path.clone());
        }
    }

    /// A file that was on the disk when the shard was opened is not what it should be; whether it is to be removed.
    pub(in crate::shard) fn forget_orphan(&mut self, path: &str) -> bool {
        self.orphans.remove(path)
    }

    /// Takes files that this process wrote for an edit.
    pub(in crate::shard) fn made(&mut self, files: &[FileMeta]) {
        for file in files {
            self.unnamed.insert(file.path.clone(), Unnamed { file: Arc::new(file.clone()), own: true });
        }
    }

    /// Takes a file that was received, verified and synced.
    pub(in crate::shard) fn received(&mut self, file: FileMeta) {
        // Views may still read one that has left: it stays on disk for them, whatever becomes of this one.
        let held = self.pin_other(&file.path).filter(|held| **held == file);
        self.orphans.remove(&file.path);
        self.leaving.forget(&file.path);
        self.manifest.dropped_hours.remove(&file.path);
        if self.live_file(&file).is_none() {
            self.unnamed.insert(file.path.clone(), Unnamed { file: held.unwrap_or_else(|| Arc::new(file)), own: false });
        }
    }

    pub(in crate::shard) fn live_file(&self, file: &FileMeta) -> Option<&Arc<FileMeta>> {
        self.live.get(&file.table)?.iter().find(|live| live.path == file.path)
    }

    /// Whether the file is here and not live.
    pub(in crate::shard) fn waits(&self, file: &FileMeta) -> bool {
        self.unnamed.get(&file.path).is_some_and(|here| *here.file == *file)
    }

    /// Of these files those that are not here; [`unknown`](State::unknown) ones count as not here.
    pub(in crate::shard) fn missing<'a>(&self, files: impl IntoIterator<Item = &'a FileMeta>) -> Vec<FileMeta> {
        let live: HashSet<&str> = self.live.values().flatten().map(|file| file.path.as_str()).collect();
        files.into_iter().filter(|file| !live.contains(file.path.as_str()) && !self.waits(file)).cloned().collect()
    }

    /// A file that is here and named, or waits for the edit that names it, or was named a moment ago; it stays on disk while
    /// the `Arc` is held.
    pub(in crate::shard) fn pin(&self, path: &str) -> Option<Arc<FileMeta>> {
        let live = self.live.values().flatten().find(|file| file.path == path).cloned();
        live.or_else(|| self.pin_other(path))
    }

    pub(super) fn pin_other(&self, path: &str) -> Option<Arc<FileMeta>> {
        self.unnamed.get(path).map(|here| here.file.clone()).or_else(|| self.leaving.find(path))
    }

    /// Applies an edit. Whether it fits is decided by the manifest alone; its files are looked for afterwards.
    pub(in crate::shard) fn edit(&mut self, index: LogIndex, edit: &ManifestEdit) -> Outcome {
        let before = self.applied;
        self.begin(index);
        // Once an edit of this process has come back through the log, no edit of an earlier process can follow.
        self.replayed |= edit.files().iter().any(|file| self.unnamed.get(&file.path).is_some_and(|here| here.own));
        let sealed = match edit {
            ManifestEdit::Flush { end, .. } => self.sealed.iter().position(|s| s.end.1 == *end),
            ManifestEdit::Compact { .. } | ManifestEdit::Anew { .. } => None,
        };
        let covers = match edit {
            ManifestEdit::Flush { .. } => sealed.is_some(),
            // From the split on, not only once it is in files: what is split off begins with all that is there then.
            ManifestEdit::Compact { .. } => !self.is_splitting(),
            ManifestEdit::Anew { .. } => true,
        };
        let lacks = self.behind.is_some() || !edit.files().iter().all(|file| self.waits(file));
        let held = (lacks && self.behind.is_none()).then(|| self.manifest_as_of(before));
        let fits = covers && !self.has_effect_of(index);
        let Some(left) = fits.then(|| self.manifest.apply_edit(edit)).flatten() else {
            self.leave_unnamed(edit);
            return Outcome::Ignored;
        };
        let dropped = sealed.map(|place| self.settle(place)).unwrap_or_default();
        if let Some(held) = held {
            self.behind = Some(Box::new(Behind { held, edits: 0 }));
        }
        if let Some(behind) = &mut self.behind {
            behind.edits += 1;
            self.release(&left, Leaving::compacted);
        } else {
            let is_merge = matches!(edit, ManifestEdit::Compact { .. });
            self.unsaved = self.unsaved.max(if is_merge { Unsaved::Merges } else { Unsaved::More });
            let files = edit.files().iter().map(|file| match self.unnamed.remove(&file.path) {
                Some(here) => here.file,
                None => Arc::new(file.clone()),
            });
            let files = files.collect();
            self.add_live(files);
            self.release(&left, Leaving::compacted);
            if let (ManifestEdit::Flush { end, .. }, Some(last)) = (edit, sealed) {
                self.flushed(*end, last);
            }
        }
        self.release(&dropped, Leaving::dropped);
        Outcome::Done
    }

    /// The manifest reaches the end of a sealed memtable: it takes the rest of the state as of there, and lets go of files
    /// of tables that were dropped while their rows were on their way into files. Gives these.
    fn settle(&mut self, place: usize) -> Vec<FileMeta> {
        let sealed = self.sealed[place].clone();
        let manifest = &mut self.manifest;
        manifest.range = sealed.range;
        manifest.membership.clone_from(&sealed.membership);
        manifest.retries.clone_from(sealed.retries());
        let gone = |file: &&FileMeta| manifest.dropped.get(&file.table.0).is_some_and(|&at| file.to.0 <= at);
        let dropped: Vec<FileMeta> = manifest.files.values().filter(gone).cloned().collect();
        for file in &dropped {
            manifest.files.remove(&file.path);
            manifest.dropped_files.insert(file.path.clone());
        }
        if let Some(split) = sealed.split {
            self.keep_split_off(split, sealed.end.1);
        }
        dropped
    }

    /// Lets go of files that the manifest does not name any more. While behind, views still need the inputs of compactions.
    pub(super) fn release(&mut self, left: &[FileMeta], leave: fn(&mut Leaving, Arc<FileMeta>)) {
        let dropped = |file: &FileMeta| self.manifest.dropped_files.contains(&file.path);
        let (behind, dropped): (bool, Vec<bool>) = (self.behind.is_some(), left.iter().map(dropped).collect());
        for (file, dropped) in left.iter().zip(dropped) {
            let gone = match self.unnamed.remove(&file.path) {
                Some(here) => Some(here.file),
                None if behind && !dropped => None,
                None => self.take_live(file),
            };
            if let Some(file) = gone {
                leave(&mut self.leaving, file);
            }
        }
    }

    /// What the manifest names and is not here; nothing unless this replica is behind.
    pub(in crate::shard) fn lacks(&self) -> Vec<FileMeta> {
        match self.behind {
            Some(_) => self.missing(self.manifest.files.values()),
            None => Vec::new(),
        }
    }

    /// The files that the manifest names, here or not.
    pub(in crate::shard) fn named(&self) -> impl Iterator<Item = &FileMeta> {
        self.manifest.files.values()
    }

    /// The files of a table that views read.
    pub(in crate::shard) fn live_files(&self, table: TableId) -> impl Iterator<Item = &Arc<FileMeta>> {
        self.live.get(&table).into_iter().flatten()
    }

    /// The memtables whose rows the manifest has in files: there are some only while behind.
    pub(in crate::shard) fn covered(&self) -> impl Iterator<Item = &Arc<Sealed>> {
        let flushed = self.manifest.flushed.map(|(_, index)| index);
        self.sealed.iter().take_while(move |sealed| Some(sealed.end.1) <= flushed)
    }

    /// Lets the manifest's files take the place of what this replica went by: all of them are here. Drops exactly the sealed
    /// memtables that they cover.
    pub(in crate::shard) fn catch_up(&mut self) {
        assert!(self.lacks().is_empty(), "the files are here");
        if self.behind.take().is_some() {
            let covered = self.covered().count();
            self.sealed.drain(..covered);
            self.replace_live();
            self.unsaved = Unsaved::More;
        }
    }

    /// What [`install`](State::install) is going to make the manifest, to be saved first.
    pub(in crate::shard) fn before_install(&self, manifest: Manifest) -> Manifest {
        let mut dropped_files = self.manifest.dropped_files.clone();
        dropped_files.retain(|path| !manifest.files.contains_key(path));
        Manifest { dropped_files, version: self.manifest.version, ..manifest }
    }

    /// Replaces everything by the state of a manifest that is on disk and whose files are here.
    pub(in crate::shard) fn install(&mut self, manifest: Manifest, retries: Retries) {
        let flushed = manifest.flushed.map(|(_, index)| index);
        self.applied = flushed;
        self.range = manifest.range;
        self.active = Memtable::default();
        self.pieces.clear();
        self.active_start = flushed.map_or(LogIndex(0), LogIndex::next);
        self.sealed.clear();
        self.behind = None;
        self.cutoffs = Arc::new(manifest.cutoffs.clone());
        self.dropped = Arc::new(manifest.dropped.clone());
        self.membership.clone_from(&manifest.membership);
        self.retries = retries;
        self.too_large.clear();
        self.saved_dropped.clone_from(&manifest.dropped_files);
        self.manifest = manifest;
        self.replace_live();
        self.unsaved = Unsaved::Nothing;
        self.saved = flushed;
    }

    /// Makes the manifest's files the ones that views read.
    pub(super) fn replace_live(&mut self) {
        let mut before: HashMap<String, Arc<FileMeta>> =
            std::mem::take(&mut self.live).values().flatten().map(|file| (file.path.clone(), file.clone())).collect();
        let mut files = Vec::with_capacity(self.manifest.files.len());
        for (path, file) in &self.manifest.files {
            let waited = self.unnamed.remove(path).map(|here| here.file);
            files.push(before.remove(path).or(waited).unwrap_or_else(|| Arc::new(file.clone())));
            self.orphans.remove(path);
        }
        for (path, file) in before {
            match self.manifest.dropped_files.contains(&path) {
                true => self.leaving.dropped(file),
                false => self.leaving.compacted(file),
            }
        }
        (self.file_bytes, self.file_rows) = (0, 0);
        self.unsure =
            files.iter().map(|file| file.table).filter(|table| !self.too_large.contains_key(table)).map(|table| (table, 0)).collect();
        self.last_rows = LastRows::default();
        self.expected = None;
        self.add_live(files);
    }

    /// Files of an edit that had no effect, unless an earlier one names them: no later one can.
    fn leave_unnamed(&mut self, edit: &ManifestEdit) {
        for file in edit.files() {
            if self.waits(file)
                && !self.manifest.files.contains_key(&file.path)
                && let Some(here) = self.unnamed.remove(&file.path)
            {
                self.leaving.compacted(here.file);
            }
        }
    }

    pub(super) fn add_live(&mut self, files: Vec<Arc<FileMeta>>) {
        let live = Arc::make_mut(&mut self.live);
        for file in files {
            self.file_bytes += file.bytes;
            self.file_rows += file.rows;
            let table = live.entry(file.table).or_default();
            let place = table.partition_point(|f| (f.to, f.from) <= (file.to, file.from));
            table.insert(place, file);
        }
    }

    /// Takes a file out of the live ones and gives it as views hold it; `None`: it is not live here.
    pub(super) fn take_live(&mut self, file: &FileMeta) -> Option<Arc<FileMeta>> {
        let place = self.live.get(&file.table)?.iter().position(|f| f.path == file.path)?;
        let taken = Arc::make_mut(&mut self.live).get_mut(&file.table).expect("it was found there").remove(place);
        self.file_bytes -= taken.bytes;
        self.file_rows -= taken.rows;
        Some(taken)
    }

    /// Paths of files that can be removed: no manifest on disk names them, no edit to come can, no view reads them.
    /// Files that were dropped are kept for so long.
    pub(in crate::shard) fn sweep(&mut self, now: Instant, keep_dropped: Duration) -> Vec<String> {
        let is_held_saved = self.unsaved == Unsaved::Nothing && !self.saving;
        let is_saved = is_held_saved && self.behind.is_none();
        // A shard that was split off and is not founded yet begins with its files, dropped or not.
        let begins = |path: &str| self.manifest.split.as_ref().is_some_and(|split| split.manifest.files.contains_key(path));
        // There may be no room for a newer manifest, or for the files that are missing: these make some.
        let may_go = |path: &str| (is_saved || self.saved_dropped.contains(path)) && !begins(path);
        let mut free = self.leaving.sweep_dropped(now, keep_dropped, may_go);
        // Also while behind, when the inputs that views need stay live: files that came and were merged since take the room of those it lacks.
        if is_held_saved {
            free.extend(self.leaving.sweep_compacted());
        }
        if is_saved {
            self.sweep_others(now, &mut free);
        }
        for path in &free {
            self.manifest.dropped_hours.remove(path);
            if self.manifest.dropped_files.remove(path) {
                self.changed();
            }
        }
        free
    }

    /// The same of files that no manifest has named, where the manifest on disk is the newest and its files are here.
    fn sweep_others(&mut self, now: Instant, free: &mut Vec<String>) {
        if self.replayed || self.is_long_replayed(now) {
            free.extend(self.orphans.drain());
        }
        let unnamed = std::mem::take(&mut self.unnamed);
        for (path, here) in unnamed {
            if Arc::strong_count(&here.file) > 1 || self.may_be_named(&here.file) {
                self.unnamed.insert(path, here);
            } else {
                free.push(path);
            }
        }
        if let Some(hours) = self.leaving.hours(now) {
            self.manifest.dropped_hours = hours;
            self.hours_unsaved = true;
        }
    }

    /// Whether the log that an earlier process left was applied so long ago that no edit with a file of that time is on its way.
    fn is_long_replayed(&mut self, now: Instant) -> bool {
        self.log_end.is_some_and(|end| self.applied >= Some(end))
            && now.saturating_duration_since(*self.replayed_since.get_or_insert(now)) >= KEEP_ORPHANS
    }

    /// Whether an edit, or a snapshot to be installed, may still name this file: it has rows beyond the flushed index, or is a
    /// compaction's and inputs that begin and end where it does are live. What another compaction has made of them is none.
    fn may_be_named(&self, file: &FileMeta) -> bool {
        let live = self.live.get(&file.table).map_or(&[] as &[Arc<FileMeta>], Vec::as_slice);
        // Levels do not grow beyond the last one.
        let inputs = live.iter().filter(|input| input.level < file.level || input.level == u8::MAX);
        let takes_the_place = || inputs.clone().any(|input| input.from == file.from) && inputs.clone().any(|input| input.to == file.to);
        self.manifest.flushed.is_none_or(|(_, flushed)| file.to > flushed) || takes_the_place()
    }
}
