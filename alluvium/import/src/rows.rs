//! The checks that the rows of every CSV, JSON and Parquet file pass.
//!
//! Rows with equal tags and time are one row in a table. If they disagree on a field, the import
//! stops, unless `--duplicates` says otherwise.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::Ordering::Relaxed;

use ingest::mapping::Duplicates;
use model::duplicates::{Conflict, DuplicateCheck, VALUES_PER_ROW, suggest_tag};
use model::schema::ATTRIBUTE_TIME;
use model::text::shell_word;
use model::{ColumnType, Timestamp};

use crate::batcher::TextBatch;
use crate::error::{Error, Result};
use crate::item::{Item, ReadContext};
use crate::summary::Summary;
use crate::times::Times;

/// Number of earlier rows with which a row is compared. They take at most about 200 MB.
pub(crate) const WINDOW_ROWS: usize = 1_000_000;
/// Maximum number of rows of a file with `--duplicates keep`, which must remember the times of all.
const MAX_NUMBERED_ROWS: usize = 3_500_000;

/// Identifies a column in a [`RowCheck`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ColumnId(pub(crate) u32);

impl ColumnId {
    /// The name of the table, in a file that has several.
    pub(crate) const TABLE: ColumnId = ColumnId(0);

    pub(crate) fn of(name: &str) -> ColumnId {
        ColumnId(BuildHasherDefault::<DefaultHasher>::default().hash_one(name) as u32)
    }
}

/// Resolves the time of each row, compares it with earlier rows, and summarizes the file.
///
/// For each row, call [`start_row`](Self::start_row), pass its tags, then its time, then its fields,
/// and call [`finish_row`](Self::finish_row) unless it is rejected.
pub(crate) struct RowCheck<'a> {
    pub(crate) times: Times<'a>,
    /// The reader adds its columns and counts. The time span is added here.
    pub(crate) summary: Summary,
    context: &'a ReadContext,
    rule: Duplicates,
    duplicates: DuplicateCheck,
    /// Whether `duplicates` has space for the rest of the file.
    has_reserved: bool,
    device_tag: Option<ColumnId>,
    has_device: bool,
    has_tag: bool,
    position: u64,
    time: Option<Timestamp>,
    /// Whether the time may be a local one that occurs twice, so that equal values conflict too.
    may_be_repeated_hour: bool,
    /// For an attribute table, the sum of the hashes of the row's fields.
    row_hash: Option<u64>,
}

impl<'a> RowCheck<'a> {
    pub(crate) fn new(context: &'a ReadContext) -> RowCheck<'a> {
        let mapping = &context.options.mapping;
        let rule = mapping.duplicates.unwrap_or_default();
        let device_tag = context.existing.device_tag.as_deref();
        RowCheck {
            times: Times::new(&context.options),
            summary: Summary::default(),
            context,
            rule,
            duplicates: DuplicateCheck::new(match rule {
                Duplicates::Keep => MAX_NUMBERED_ROWS,
                Duplicates::Reject | Duplicates::Overwrite => WINDOW_ROWS,
            }),
            has_reserved: false,
            device_tag: device_tag.map(ColumnId::of),
            has_device: false,
            has_tag: false,
            position: 0,
            time: None,
            may_be_repeated_hour: false,
            row_hash: context.existing.is_attribute_table.then_some(0),
        }
    }

    /// Allocates space for the `rows` that the file is expected to have beyond its first batch, which
    /// saves rehashing and copying. Later calls have no effect.
    pub(crate) fn reserve(&mut self, rows: u64) {
        if std::mem::replace(&mut self.has_reserved, true) || self.rule != Duplicates::Reject {
            return;
        }
        let fields = self.summary.fields.len();
        let max_rows = WINDOW_ROWS * VALUES_PER_ROW / fields.max(VALUES_PER_ROW);
        self.duplicates
            .reserve(rows.min(max_rows as u64) as usize, fields);
    }

    /// Like [`reserve`](Self::reserve), for a file of text whose rows are as long as those of `batch`.
    pub(crate) fn reserve_for_file(&mut self, batch: &TextBatch) {
        if !self.has_reserved
            && let Some(path) = &self.context.regular_file
        {
            let file_bytes = path.metadata().map_or(0, |metadata| metadata.len());
            let batches = file_bytes / batch.text.len().max(1) as u64;
            self.reserve(batches.saturating_sub(1).saturating_mul(batch.lines));
        }
    }

    #[inline]
    pub(crate) fn start_row(&mut self, position: u64) {
        self.duplicates.discard_row();
        self.position = position;
        self.has_device = false;
        self.has_tag = false;
        self.time = None;
        self.may_be_repeated_hour = false;
        self.row_hash = self.row_hash.and(Some(0));
    }

    #[inline]
    pub(crate) fn tag(&mut self, column: ColumnId, value: &[u8]) {
        self.has_device |= self.device_tag == Some(column) && !value.is_empty();
        self.has_tag |= column != ColumnId::TABLE && !value.is_empty();
        self.duplicates.tag(column.0, value);
    }

    /// Sets the time of the row from its text. Fails like [`Times::resolve`].
    #[inline]
    pub(crate) fn text_time(&mut self, text: &str) -> Result<Timestamp> {
        let series = self.duplicates.series();
        let time = self.times.resolve(self.position, text, series)?;
        Ok(self.time(time))
    }

    /// Sets the time of the row like [`Times::resolve_local`].
    #[inline]
    pub(crate) fn local_time(&mut self, as_utc: Timestamp) -> Result<Timestamp> {
        let series = self.duplicates.series();
        let time = self.times.resolve_local(self.position, as_utc, series)?;
        Ok(self.time(time))
    }

    /// Sets the time of the row, and returns it.
    #[inline]
    pub(crate) fn time(&mut self, time: Timestamp) -> Timestamp {
        self.time = Some(time);
        self.may_be_repeated_hour = self.times.may_be_repeated_hour(time);
        time
    }

    /// Adds a field that is not absent. Equal values must have equal bytes.
    #[inline(always)]
    pub(crate) fn field(&mut self, column: ColumnId, value: &[u8]) {
        if self.rule != Duplicates::Reject {
            return;
        }

        if let Some(sum) = &mut self.row_hash {
            *sum = sum.wrapping_add(hash_attribute(column, value));
        } else if self.may_be_repeated_hour {
            self.duplicates.field_bits(column.0, self.position);
        } else {
            self.duplicates.field(column.0, value);
        }
    }

    /// Ends the row, and returns the time at which it is stored if it has one. `fields` returns the
    /// names and types of its fields, for the error.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] if the row would overwrite a value of an earlier one. Any other error
    /// rejects only this row.
    #[inline]
    pub(crate) fn finish_row(
        &mut self,
        fields: impl FnOnce() -> Vec<(String, ColumnType)>,
    ) -> Result<Option<Timestamp>> {
        if self.context.options.mapping.device_key.is_some() && !self.has_device {
            return Err(Error::invalid_input(
                "missing device: the row has no value in the column of --device-key; give it one",
            ));
        }
        if let Some(hash) = self.row_hash {
            return self.finish_attribute_row(hash).map(|()| self.time);
        }
        let Some(mut time) = self.time else {
            return Ok(None);
        };

        match self.rule {
            Duplicates::Reject => {
                let result = self.duplicates.finish_row(time);
                result.map_err(|conflict| self.conflict_error(time, &conflict, &fields()))?;
            }
            Duplicates::Overwrite => {}
            Duplicates::Keep => {
                time = self.duplicates.keep_row(time).ok_or_else(|| {
                    Error::refused(format!(
                        "record {} cannot be numbered, because --duplicates keep remembers at most \
                         {MAX_NUMBERED_ROWS} rows: split the file by device or by time",
                        self.position
                    ))
                })?;
            }
        }
        if !self.has_tag {
            self.context.has_untagged_rows.store(true, Relaxed);
        }
        if !self.has_device {
            self.context.has_deviceless_rows.store(true, Relaxed);
        }
        self.summary.add_time(time);
        Ok(Some(time))
    }

    /// Ends a row that replaces an earlier one with its tags, so that even an absent field conflicts.
    fn finish_attribute_row(&mut self, hash: u64) -> Result<()> {
        if self.rule == Duplicates::Overwrite {
            return Ok(());
        }

        self.duplicates.field(0, &hash.to_le_bytes());
        let result = self.duplicates.finish_row(ATTRIBUTE_TIME);
        result.map_err(|_| {
            Error::refused(format!(
                "record {} would replace an earlier one with the same {} and other values: \
                 remove one of them, or specify --overwrite to keep the later one",
                self.position,
                self.summary.tags.join(" and ")
            ))
        })
    }

    /// Emits the summary at the end of the file.
    pub(crate) fn finish(mut self) -> Result<()> {
        if self.duplicates.has_forgotten() {
            let note = "rows that are far apart were not checked for equal tags and time";
            self.context.note(note)?;
        }
        for tag in &self.context.options.structure.constant_tags {
            self.summary.add_tag(&tag.name);
        }
        self.summary.assumes_utc = self.times.assumes_utc();
        self.context.emit(Item::Summary(self.summary))
    }

    #[cold]
    fn conflict_error(
        &self,
        time: Timestamp,
        conflict: &Conflict,
        fields: &[(String, ColumnType)],
    ) -> Error {
        let fields = fields.iter().map(|(name, kind)| (name.as_str(), *kind));
        let differing: Vec<(&str, ColumnType)> = fields
            .filter(|(name, _)| conflict.columns.contains(&ColumnId::of(name).0))
            .collect();

        let remedy = match suggest_tag(differing.iter().copied()) {
            _ if self.may_be_repeated_hour => {
                "if the clocks were set back in that hour, specify the zone, such as --time-zone \
                 Europe/Berlin; otherwise list the columns that identify a series with --tags"
                    .to_owned()
            }
            Some(tag) => {
                let tags = self.summary.tags.iter().map(String::as_str).chain([tag]);
                let tags = shell_word(&tags.collect::<Vec<_>>().join(","));
                format!("if '{tag}' identifies the series, specify --tags {tags}")
            }
            None => "list the columns that identify a series with --tags".to_owned(),
        };
        let column = differing.first().map_or("", |(name, _)| name);
        Error::refused(format!(
            "record {} would overwrite '{column}' of an earlier one with the same tags and time, \
             {}: {remedy}; to store both, specify --duplicates keep; to keep the later value, \
             specify --overwrite",
            self.position,
            time.to_rfc3339()
        ))
    }
}

#[inline(never)]
fn hash_attribute(column: ColumnId, value: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((column.0, value))
}
