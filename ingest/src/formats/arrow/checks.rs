//! Applies the rules for [anonymous](crate::formats::anonymous) records and for
//! [duplicates](crate::formats::duplicates) to the rows of a client's stream.
//!
//! A frame is usually sorted by time within each series, and so has no duplicates. Its rows are
//! therefore remembered only once one of them lies within the time range of its series.

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use model::{ColumnType, Timestamp};

use super::{ArrowDecoder, BodyRules, Layout, Role};
use crate::error::Error;
use crate::formats::anonymous::{AnonymousRecords, TagSources, describe_anonymous};
use crate::formats::duplicates::EarlierRows;
use crate::formats::misspelled_tags::MissingTags;
use crate::mapping::Duplicates;
use crate::rows::line_error::LineError;
use crate::rows::record::Record;
use crate::rows::{DefaultTags, RecordSink};

/// Approximate size in bytes of an entry of [`TimeRanges`], in a half-empty table.
const RANGE_BYTES: usize = 48;

/// The first and last time of each series so far, by its hash.
type TimeRanges = HashMap<u64, (Timestamp, Timestamp)>;

/// The state of the checks of one stream.
pub(super) struct RowChecks<'a> {
    decoder: &'a ArrowDecoder,
    body: &'a [u8],
    sources: TagSources<'a>,
    anonymous: AnonymousRecords<'a>,
    /// They are added before rows are compared.
    default_tags: DefaultTags<'a>,
    /// `None` if rows may overwrite each other.
    earlier_rows: Option<EarlierRows>,
    /// `None` once `earlier_rows` has the rows.
    ranges: Option<TimeRanges>,
}

impl<'a> RowChecks<'a> {
    /// Creates the checks for `body`, which has this many `columns`.
    pub(super) fn new<'s: 'a>(
        decoder: &'a ArrowDecoder,
        rules: BodyRules,
        body: &'a [u8],
        columns: usize,
        sink: &RecordSink<'s>,
    ) -> RowChecks<'a> {
        let sources = TagSources {
            listed: &decoder.tag_columns,
            allows_no_tags: rules.allows_no_tags,
            ..TagSources::default()
        };
        let rows = body.len() / size_of::<u64>() / columns.max(1);
        let earlier_rows = (rules.duplicates != Duplicates::Overwrite)
            .then(|| EarlierRows::new(rules.duplicates, false, true, columns, rows));
        RowChecks {
            decoder,
            body,
            sources,
            anonymous: AnonymousRecords::new(&decoder.table, sources, sink),
            default_tags: sink.options().default_tags(&decoder.table),
            earlier_rows,
            ranges: (rules.duplicates == Duplicates::Reject).then(TimeRanges::default),
        }
    }

    /// Returns the one of the column `names` that is the device tag in another spelling, and the tag.
    /// With an empty `tags`, as from a replication, every column keeps its name.
    pub(super) fn find_device_spelling<'n>(&self, names: &[&'n str]) -> Option<(&'n str, &'a str)> {
        let tag = self.anonymous.expected_tag()?;
        if self.sources.allows_no_tags || names.contains(&tag) {
            return None;
        }

        let mut spellings = names.iter().filter(|name| {
            self.anonymous.is_device_spelling(name)
                && **name != self.decoder.time_column
                && !self.sources.listed.iter().any(|listed| listed == *name)
        });
        let name = *spellings.next()?;
        spellings.next().is_none().then_some((name, tag))
    }

    /// Fails if a name in `tags` is a near miss of a column of `layout`.
    pub(super) fn check_tag_names(&self, layout: &Layout) -> Result<(), Error> {
        let names: Vec<&str> = layout
            .columns
            .iter()
            .filter(|(_, role)| !matches!(role, Role::Time(_)))
            .map(|&(name, _)| layout.name(name))
            .collect();
        let device_key = self.decoder.device_column.as_deref();
        MissingTags::find(
            &self.decoder.table,
            self.anonymous.schema(),
            self.sources,
            device_key,
        )
        .and_then(|mut missing| missing.describe_near_miss(&names))
        .map_or(Ok(()), |reason| Err(Error::AmbiguousSchema { reason }))
    }

    /// Checks the current record of `sink`, which is row `number`. It may change the record's time.
    #[inline]
    pub(super) fn check(
        &mut self,
        layout: &Layout,
        number: usize,
        sink: &mut RecordSink<'_>,
    ) -> Result<(), LineError> {
        let record = sink.record();
        if record.fields.is_empty() {
            return Ok(());
        }
        let Some(time) = time_of(record) else {
            self.anonymous.accept();
            return Ok(());
        };

        let device_tag = self.anonymous.expected_tag();
        let has_device = device_tag.is_some_and(|tag| record.has_tag(&layout.names, tag));
        if has_device
            || !self
                .anonymous
                .is_anonymous(|| !record.tags.is_empty(), sink)
        {
            self.anonymous.accept();
        } else {
            let table = self.decoder.table.as_str();
            let describe = || describe_record(table, record, &layout.names);
            self.anonymous.reject(&[], number, describe, sink)?;
        }

        self.compare(layout, time, number, sink)
    }

    /// Returns whether a row with fields and a time must be [checked](Self::check) as a whole record.
    /// `has_device` and `has_tag` describe its own tags.
    #[inline]
    pub(super) fn needs_record(
        &self,
        has_device: bool,
        has_tag: bool,
        sink: &RecordSink<'_>,
    ) -> bool {
        let compares_fields = |rows: &EarlierRows| !rows.is_deferring();
        self.earlier_rows.as_ref().is_some_and(compares_fields)
            || (!has_device && self.anonymous.is_anonymous(|| has_tag, sink))
    }

    /// Returns whether rows are compared with each other.
    #[inline]
    pub(super) fn compares_rows(&self) -> bool {
        self.earlier_rows.is_some()
    }

    /// Accepts row `number`, which [needs no record](Self::needs_record). Returns `None` instead if an
    /// earlier row has its tags and time. If rows are compared, the current record has those tags.
    #[inline]
    pub(super) fn accept_unique(
        &mut self,
        layout: &Layout,
        time: Timestamp,
        number: usize,
        sink: &mut RecordSink<'_>,
    ) -> Option<()> {
        self.keeps_time(layout, time, number, sink)
            .then(|| self.anonymous.accept())
    }

    /// Ends the stream.
    pub(super) fn finish(self, sink: &mut RecordSink<'_>) {
        self.anonymous.finish(sink);
    }

    /// Returns whether the tags of the current record and its `time` show that it needs no comparison
    /// of fields. If they do not, a second call has the same result.
    #[inline]
    fn keeps_time(
        &mut self,
        layout: &Layout,
        time: Timestamp,
        number: usize,
        sink: &mut RecordSink<'_>,
    ) -> bool {
        let Some(earlier_rows) = &mut self.earlier_rows else {
            return true;
        };
        for &tag in self.default_tags.iter().flatten() {
            sink.record_mut().add_missing_tag(&layout.names, tag);
        }

        if let Some(ranges) = &mut self.ranges {
            let series = earlier_rows.series_of(sink.record(), &layout.names);
            if extend_range(ranges, series, time, sink) {
                return true;
            }
            self.ranges = None;
            reread(layout, self.body, number, sink, |record, time, earlier| {
                for &tag in self.default_tags.iter().flatten() {
                    record.add_missing_tag(&layout.names, tag);
                }
                earlier_rows.defer(record, &layout.names, time, earlier);
                earlier_rows.take_cost()
            });
        }
        let is_deferred = earlier_rows.defer(sink.record(), &layout.names, time, number);
        sink.charge_bytes(earlier_rows.take_cost());
        is_deferred
    }

    /// Compares the current record, whose time is `time`, with the earlier rows.
    #[inline]
    fn compare(
        &mut self,
        layout: &Layout,
        time: Timestamp,
        number: usize,
        sink: &mut RecordSink<'_>,
    ) -> Result<(), LineError> {
        if self.keeps_time(layout, time, number, sink) {
            return Ok(());
        }

        let earlier_rows = self.earlier_rows.as_mut().expect("rows are compared");
        if earlier_rows.is_deferring() {
            let mut deferred = earlier_rows.take_deferred().into_iter().peekable();
            reread(layout, self.body, number, sink, |record, _, earlier| {
                if let Some(row) = deferred.next_if(|row| row.number == earlier) {
                    earlier_rows.restore(row, record, &layout.names);
                }
                earlier_rows.take_cost()
            });
        }
        let placement = earlier_rows.place(sink.record(), &layout.names, time);
        sink.charge_bytes(earlier_rows.take_cost());
        sink.set_time(Some(placement?.time));
        Ok(())
    }
}

/// Returns the time of `record`, if it has a valid one of its own.
#[inline]
fn time_of(record: &Record) -> Option<Timestamp> {
    record.time.and_then(|(raw, unit)| unit.to_timestamp(raw))
}

/// Extends the range of `series` to `time`. Returns `false` if it includes that already.
#[inline]
fn extend_range(
    ranges: &mut TimeRanges,
    series: u64,
    time: Timestamp,
    sink: &mut RecordSink<'_>,
) -> bool {
    match ranges.entry(series) {
        Entry::Vacant(entry) => {
            entry.insert((time, time));
            sink.charge_bytes(RANGE_BYTES);
            true
        }
        Entry::Occupied(mut entry) => {
            let (first, last) = *entry.get();
            entry.insert((first.min(time), last.max(time)));
            time < first || last < time
        }
    }
}

/// Calls `visit` with each row of `body` before row `end` that has a field and a time, with that time
/// and the row's number. It returns the bytes to charge.
#[cold]
fn reread(
    layout: &Layout,
    body: &[u8],
    end: usize,
    sink: &mut RecordSink<'_>,
    mut visit: impl FnMut(&mut Record, Timestamp, usize) -> usize,
) {
    let max_bytes = sink.options().limits.line_bytes;
    let mut record = Record::default();
    let read = layout.for_each_slice(body, |slice| {
        let remaining = end - 1 - slice.preceding_rows;
        for row in 0..slice.rows.min(remaining) {
            record.clear();
            if layout
                .fill(&mut record, &slice.columns, row, max_bytes)
                .is_ok()
                && !record.fields.is_empty()
                && let Some(time) = time_of(&record)
            {
                sink.charge_bytes(visit(&mut record, time, slice.preceding_rows + row + 1));
            }
        }
        Ok(slice.rows < remaining && !sink.is_done())
    });
    debug_assert!(read.is_ok(), "these rows have been read before");
}

#[cold]
fn describe_record(table: &str, record: &Record, source: &str) -> String {
    let fields: Vec<_> = record
        .fields
        .iter()
        .map(|&(name, value)| (record.text(source, name), value.kind()))
        .filter(|(_, kind)| *kind != ColumnType::F64)
        .collect();
    describe_anonymous(table, &fields)
}
