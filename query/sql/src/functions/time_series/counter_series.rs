//! The rule that the series of a group are one counter, and the error that shows its remedies.
//!
//! They are if they belong to one device and follow each other in time, as when a firmware tag changes.

use std::collections::BTreeSet;

use datafusion::common::{Result, plan_err};
use model::schema::sql_name;
use model::text::quote_literal;
use model::view::Statistic;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// The length that stands for NULL in the key of a series.
const NULL_LENGTH: u32 = u32::MAX;

/// The spans of a group, which mostly has one series.
pub(crate) type SeriesSpans = SmallVec<SeriesSpan, 1>;

/// The times of the first and the last value of a series, in nanoseconds since the Unix epoch.
#[derive(Clone, Debug)]
pub(crate) struct SeriesSpan {
    /// The values of [`CounterSeries::tags`], each after its length as a `u32`.
    pub(crate) key: SmallVec<u8, 40>,
    pub(crate) first: i64,
    pub(crate) last: i64,
}

impl SeriesSpan {
    /// Appends the value of the next tag to `key`.
    pub(super) fn encode_tag(value: Option<&str>, key: &mut Vec<u8>) {
        let length = value.map_or(NULL_LENGTH, |value| value.len() as u32);
        key.extend_from_slice(&length.to_be_bytes());
        key.extend_from_slice(value.unwrap_or_default().as_bytes());
    }

    fn values(&self) -> impl Iterator<Item = Option<&[u8]>> {
        let mut key = &*self.key;
        std::iter::from_fn(move || {
            let (length, rest) = key.split_first_chunk()?;
            key = rest;
            match u32::from_be_bytes(*length) {
                NULL_LENGTH => Some(None),
                length => key.split_off(..length as usize).map(Some),
            }
        })
    }

    /// Returns whether the two spans have a time in common.
    pub(crate) fn overlaps(&self, other: &SeriesSpan) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Extends the span to include the times of `other`.
    pub(super) fn include(&mut self, other: &SeriesSpan) {
        self.first = self.first.min(other.first);
        self.last = self.last.max(other.last);
    }

    /// Leaves one span for each series, in the order of their keys.
    pub(crate) fn merge(spans: &mut SeriesSpans) {
        spans.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        spans.dedup_by(|span, kept| {
            let is_same = span.key == kept.key;
            if is_same {
                kept.include(span);
            }
            is_same
        });
    }

    /// Returns, for each span that overlaps an earlier one, the positions of the tags in which they
    /// differ.
    pub(crate) fn find_overlaps(spans: &[SeriesSpan]) -> Vec<Vec<usize>> {
        let mut spans = Vec::from_iter(spans);
        spans.sort_by_key(|span| span.first);

        let mut overlaps = Vec::new();
        let mut latest: Option<&SeriesSpan> = None;
        for span in spans {
            if let Some(earlier) = latest.filter(|earlier| earlier.overlaps(span)) {
                let pairs = earlier.values().zip(span.values()).enumerate();
                let differing = pairs.filter_map(|(tag, (a, b))| (a != b).then_some(tag));
                overlaps.push(differing.collect());
            }
            if latest.is_none_or(|earlier| earlier.last < span.last) {
                latest = Some(span);
            }
        }
        overlaps
    }
}

/// The series that one call of a sum over steps may join, and the names that its error shows.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CounterSeries {
    /// The function of the call.
    pub statistic: Statistic,
    /// The table, as SQL.
    pub(crate) table: String,
    pub(crate) field: String,
    pub(crate) time: String,
    /// The tags that can differ within a group.
    pub(crate) tags: Vec<String>,
    /// Whether the first of them is the device tag.
    pub(crate) has_device: bool,
    /// The tags that cannot.
    pub(crate) fixed_tags: Vec<String>,
    /// Whether the call is a window function, whose groups are its partitions.
    pub(crate) is_window: bool,
}

impl CounterSeries {
    fn device_of<'a>(&self, span: &'a SeriesSpan) -> Option<&'a [u8]> {
        span.values().next().flatten().filter(|_| self.has_device)
    }

    /// Merges `spans`, and keeps only two devices, which suffice to refuse the group.
    pub(super) fn compact(&self, spans: &mut SeriesSpans) {
        if spans.len() < 2 {
            return;
        }
        SeriesSpan::merge(spans);
        let devices = spans.chunk_by(|a, b| self.device_of(a) == self.device_of(b));
        let kept = devices.take(2).map(<[_]>::len).sum();
        spans.truncate(kept);
    }

    /// Fails unless the `spans` of one group are one counter.
    pub(crate) fn ensure_one_counter(&self, mut spans: SeriesSpans) -> Result<()> {
        self.compact(&mut spans);
        let [first, .., last] = &spans[..] else {
            return Ok(());
        };

        // Rows without a device sort last, and may belong to any.
        if let (Some(one), Some(other)) = (self.device_of(first), self.device_of(last))
            && one != other
        {
            let devices = spans.chunk_by(|a, b| self.device_of(a) == self.device_of(b));
            let overlaps = devices.flat_map(SeriesSpan::find_overlaps).collect();
            let [one, other] = [one, other].map(|id| quote_literal(&String::from_utf8_lossy(id)));
            let tag = sql_name(&self.tags[0]);
            let problem = format!("several devices in one group, such as {tag} {one} and {other}");
            return self.refuse(&problem, &separating_tags(overlaps), false);
        }

        let separating = separating_tags(SeriesSpan::find_overlaps(&spans));
        if separating.is_empty() {
            return Ok(());
        }
        let names: Vec<String> = separating
            .iter()
            .map(|&t| sql_name(&self.tags[t]))
            .collect();
        let problem = format!(
            "series in one group that overlap in time and differ in {}",
            names.join(", ")
        );
        self.refuse(&problem, &separating, true)
    }

    /// Returns the error for a group with this `problem`, whose counters differ in the tags at the
    /// positions `separating`, and in the device unless `is_one_device` is set.
    fn refuse(
        &self,
        problem: &str,
        separating: &BTreeSet<usize>,
        is_one_device: bool,
    ) -> Result<()> {
        let keys = |is_key: &dyn Fn(usize) -> bool| -> Vec<String> {
            let tags = self.tags.iter().enumerate();
            let tags = tags.filter_map(|(position, tag)| is_key(position).then_some(tag));
            let tags = self.fixed_tags.iter().chain(tags);
            tags.map(|tag| sql_name(tag)).collect()
        };
        let is_device = |tag: usize| self.has_device && tag == 0;
        let apart = keys(&|tag| is_device(tag) || separating.contains(&tag)).join(", ");
        let together = keys(&|tag| is_device(tag) && is_one_device && !separating.contains(&tag));

        let table = &self.table;
        let function = self.statistic.name();
        let field = sql_name(&self.field);
        let time = sql_name(&self.time);
        let mut arguments = vec![field.clone(), time.clone()];
        arguments.extend(self.statistic.options().iter().map(|o| quote_literal(o)));
        let call = format!("{function}({})", arguments.join(", "));
        let total = match self.statistic {
            Statistic::LinearAverage | Statistic::LocfAverage { .. } => "avg",
            _ => "sum",
        };

        let selected: String = together.iter().map(|tag| format!("{tag}, ")).collect();
        let clause = |keyword: &str| match &together[..] {
            [] => String::new(),
            tags => format!("{keyword} BY {}", tags.join(", ")),
        };
        let merged = format!(
            "(SELECT {selected}{time}, max({field}) AS {field} FROM {table} GROUP BY {selected}{time})"
        );
        let (verb, separately, jointly) = if self.is_window {
            let window = format!("{} ORDER BY {time}", clause("PARTITION"));
            (
                "partition",
                format!("{call} OVER (PARTITION BY {apart} ORDER BY {time}) FROM {table}"),
                format!("{call} OVER ({}) FROM {merged}", window.trim_start()),
            )
        } else {
            (
                "group",
                format!("{total}(part) FROM (SELECT {call} AS part FROM {table} GROUP BY {apart})"),
                format!("{call} FROM {merged}{}", clause(" GROUP")),
            )
        };
        plan_err!(
            "{function} has {problem}, but a step cannot join two counters: {verb} by {apart}, as in \
             SELECT {separately}; or, if the series are one counter, merge them in a subquery, as in \
             SELECT {selected}{jointly}"
        )
    }
}

/// Returns few tags that include one from each of the `overlaps`. A tag that only happens to differ
/// as well, such as a firmware version, would cut the counters.
fn separating_tags(mut overlaps: Vec<Vec<usize>>) -> BTreeSet<usize> {
    overlaps.sort_by_key(Vec::len);
    let mut separating = BTreeSet::new();
    for tags in overlaps {
        if !tags.iter().any(|tag| separating.contains(tag)) {
            separating.extend(tags);
        }
    }
    separating
}
