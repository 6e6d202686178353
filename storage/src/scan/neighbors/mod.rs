//! Finds the values next to a time range, from which steps lead into it and out of it.
//!
//! The latest rows list the series, and show which of them have rows after the range. The others are
//! not searched forwards, and a device that ended before the range is not searched at all.
//!
//! A *sequence* is the series whose values the caller puts into one order, such as those of a device
//! before and after an update of its firmware tag.
//!
//! | Module | Contents |
//! |---|---|
//! | `search` | The search in one direction, in windows that grow geometrically |
//! | `depth` | The number of values that a counter needs |

mod depth;
mod search;

use std::borrow::Cow;
use std::iter::Peekable;
use std::ops::RangeInclusive;
use std::sync::Arc;

use arrow::array::{Array, RecordBatch};
use hashbrown::HashMap;
use model::point::KeyTags;
use model::{ColumnId, ColumnKind};
use serde::{Deserialize, Serialize};

pub use self::depth::NeighborDepth;
use self::search::Search;
use super::device_starts::hide_earlier_rows;
use super::last_values::times_of;
use super::sources::{coalesce_batches, merge_request, project_batches};
use super::{BatchIter, DeviceStarts, ReadView, ScanColumn, ScanDirection, ScanRequest};
use crate::Result;
use crate::field_masks::{mask_of, masks_of};
use crate::merge::{SeriesRuns, projection_indices};
use crate::scan_request::chain_streams;
use crate::series_keys::KeyColumns;

/// Number of series that are searched together, unless their rows take too much memory.
const CHUNK_SERIES: usize = 16_384;

/// The rows that [`ReadView::scan_neighbors`] looks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Neighbors {
    /// The values, each of which has its own nearest rows.
    pub values: Vec<NeighborValue>,
    /// The tags that tell sequences apart.
    pub sequence_tags: Vec<ColumnId>,
    /// Tags that no step changes. A *group* of series that agree in them is omitted if all its rows
    /// lie on one side of the range.
    pub group_tags: Vec<ColumnId>,
    /// The earliest time that may be read.
    pub not_before: i64,
}

/// A value of which the nearest ones are wanted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NeighborValue {
    /// The fields that a row must have. They must be projected.
    pub fields: Vec<ColumnId>,
    /// The number of values on each side.
    pub depth: NeighborDepth,
    /// Maximum distance from the range, in nanoseconds.
    pub max_gap: u64,
}

impl Neighbors {
    /// Returns the fields of all values.
    pub fn fields(&self) -> impl Iterator<Item = ColumnId> {
        self.values.iter().flat_map(|value| &value.fields).copied()
    }

    /// Returns the times in which the neighbors of `range` lie.
    pub fn reach(&self, range: &RangeInclusive<i64>) -> RangeInclusive<i64> {
        let gaps = self.values.iter().map(|value| value.max_gap);
        let gap = gaps.max().unwrap_or(0);
        let first = range.start().saturating_sub_unsigned(gap);
        first.max(self.not_before)..=range.end().saturating_add_unsigned(gap)
    }
}

impl ReadView {
    /// Returns rows from before and after `request.times`, each at most once and in no order. They
    /// include the `wanted` ones among the rows that `starts` does not hide.
    ///
    /// # Errors
    ///
    /// The same as for [`scan`](ReadView::scan).
    ///
    /// # Panics
    ///
    /// If a field of `wanted` is not projected.
    pub fn scan_neighbors(
        &self,
        request: &ScanRequest,
        wanted: &Neighbors,
        starts: Option<&Arc<DeviceStarts>>,
    ) -> Result<BatchIter> {
        let range = request.times.clone();
        let keyed_request = self.prepare_request(&ScanRequest {
            times: wanted.reach(&range),
            ..merge_request(request)
        })?;
        if range.is_empty() || range.end() < keyed_request.times.start() {
            return Ok(Box::new(std::iter::empty()));
        }

        let reach = self.stored_times(&keyed_request);
        if range.start() <= reach.start() && reach.end() <= range.end() {
            return Ok(Box::new(std::iter::empty()));
        }

        let columns = projection_indices(&keyed_request.projection, &request.projection);
        let mut chunks = Chunks {
            series: self.list_series(&keyed_request, starts)?.peekable(),
            postponed: Vec::new(),
            scan: NeighborScan {
                view: self.clone(),
                request: keyed_request,
                range,
                reach,
                wanted: wanted.clone(),
                starts: starts.cloned(),
            },
        };
        let rows = chain_streams(std::iter::from_fn(move || chunks.next_rows().transpose()));
        let rows = project_batches(rows, columns);
        Ok(coalesce_batches(rows, request.batch_rows))
    }

    /// Returns the series with rows from the start of `request` on, in key order. A series may be
    /// repeated with later times. The request must use the merge layout.
    fn list_series(
        &self,
        request: &ScanRequest,
        starts: Option<&Arc<DeviceStarts>>,
    ) -> Result<SeriesIter> {
        let tags = KeyColumns::for_table(&request.table);
        let masked = self.has_field_masks(request.table.id);
        let masked = masked.then(|| request.with_masks());
        let listing = masked.as_ref().unwrap_or(request);
        let (rows, fields) = match self.latest_rows_in_layout(listing)? {
            Some(latest) => (
                hide_earlier_rows(latest, listing, starts),
                masked.and_then(|masked| masked.masked_fields()),
            ),
            None => {
                let keys = ScanRequest {
                    projection: request.projection[..=tags.count()].to_vec(),
                    times: *request.times.start()..=i64::MAX,
                    ..request.clone()
                };
                (hide_earlier_rows(self.scan(&keys)?, &keys, starts), None)
            }
        };

        let series_of = move |batch: RecordBatch| -> Vec<Result<Series>> {
            let runs = SeriesRuns::with_keys(&batch, tags);
            let masks = fields.as_ref().map(|fields| (fields, masks_of(&batch)));
            let series = (0..runs.len()).map(|run| {
                let row = runs.end(run) - 1;
                let fields = masks.as_ref().map_or(u64::MAX, |(fields, masks)| {
                    let present = fields
                        .iter()
                        .filter(|(i, _)| batch.column(*i).is_valid(row));
                    masks[row] | mask_of(present.map(|(_, field)| *field))
                });
                Ok(Series {
                    key: runs.key(run).to_vec(),
                    latest: times_of(&batch)[row],
                    fields,
                })
            });
            series.collect()
        };
        Ok(Box::new(rows.flat_map(move |batch| match batch {
            Ok(batch) => series_of(batch),
            Err(error) => vec![Err(error)],
        })))
    }
}

type SeriesIter = Box<dyn Iterator<Item = Result<Series>> + Send>;

struct Series {
    key: Vec<u8>,
    /// The time of its latest row.
    latest: i64,
    /// The [mask](crate::field_masks) of the fields that it may have.
    fields: u64,
}

impl Series {
    /// Returns the values of the tags at these positions of the key.
    fn tags(&self, positions: &[usize]) -> Vec<Option<Cow<'_, str>>> {
        let tag = |position: &usize| {
            let tag = KeyTags::new(&self.key).nth(*position)?;
            tag.expect("series keys are well-formed")
        };
        positions.iter().map(tag).collect()
    }

    fn has_routing_tag(&self) -> bool {
        self.key.first() == Some(&1)
    }

    fn has_device_of(&self, other: &Series) -> bool {
        // A component ends with two zeros, which an escaped value never has.
        let end = self.key.array_windows().position(|pair| *pair == [0, 0]);
        self.has_routing_tag() && end.is_some_and(|end| other.key.starts_with(&self.key[..end + 2]))
    }
}

/// Divides the series into chunks of whole devices, and searches one after the other.
struct Chunks {
    scan: NeighborScan,
    series: Peekable<SeriesIter>,
    /// The halves of chunks that took too much memory.
    postponed: Vec<Vec<Series>>,
}

impl Chunks {
    /// Returns the rows of the next chunk, or `None` after the last.
    fn next_rows(&mut self) -> Result<Option<BatchIter>> {
        loop {
            let mut chunk = match self.postponed.pop() {
                Some(chunk) => chunk,
                None => self.read_chunk()?,
            };
            if chunk.is_empty() {
                return Ok(None);
            }

            let is_new_device = |index: &usize| !chunk[*index].has_device_of(&chunk[index - 1]);
            let middle = chunk.len().div_ceil(2);
            let later_cut = (middle..chunk.len()).find(is_new_device);
            let cut = later_cut.or_else(|| (1..middle).rfind(is_new_device));
            if let Some(rows) = self.scan.search_chunk(&chunk, cut.is_some())? {
                return Ok(Some(Box::new(rows.into_iter().map(Ok))));
            }
            let rest = chunk.split_off(cut.expect("only a divisible chunk has a memory limit"));
            self.postponed.extend([rest, chunk]);
        }
    }

    fn read_chunk(&mut self) -> Result<Vec<Series>> {
        let mut chunk: Vec<Series> = Vec::new();
        while let Some(series) = self.series.next_if(|next| match (next, chunk.last()) {
            (Ok(next), Some(last)) if chunk.len() >= CHUNK_SERIES => {
                next.key == last.key || next.has_device_of(last)
            }
            _ => true,
        }) {
            let series = series?;
            chunk.pop_if(|last| last.key == series.key);
            chunk.push(series);
        }
        Ok(chunk)
    }
}

/// The parameters of one call of [`ReadView::scan_neighbors`].
struct NeighborScan {
    view: ReadView,
    /// The request in the merge layout, with all times that may be read.
    request: ScanRequest,
    range: RangeInclusive<i64>,
    /// Those times of the request at which there may be rows.
    reach: RangeInclusive<i64>,
    wanted: Neighbors,
    starts: Option<Arc<DeviceStarts>>,
}

impl NeighborScan {
    /// Returns the neighbors of the `series`. If it `has_limit`, returns `None` when they take too
    /// much memory.
    fn search_chunk(&self, series: &[Series], has_limit: bool) -> Result<Option<Vec<RecordBatch>>> {
        let (first, last) = self.range.clone().into_inner();
        let (earliest, latest) = self.reach.clone().into_inner();
        let sequence_tags = self.positions(&self.wanted.sequence_tags);
        let sequences = number_by_tags(series, &sequence_tags);
        let group_tags = self.positions(&self.wanted.group_tags);
        let groups = if group_tags == sequence_tags {
            sequences.clone()
        } else {
            number_by_tags(series, &group_tags)
        };

        // A group that may have rows in other shards is never omitted.
        let is_one_series = group_tags.len() == self.request.table.tags().len();
        let is_whole = |series: &Series| {
            is_one_series || (group_tags.contains(&0) && series.has_routing_tag())
        };
        let mut has_ended = vec![true; series.len()];
        let mut has_started = vec![false; series.len()];
        for (series, &group) in series.iter().zip(&groups) {
            has_ended[group] &= is_whole(series) && series.latest < first;
            has_started[group] |= !is_whole(series) || series.latest <= last;
        }

        let new_search = |direction| Search::new(self, series, &sequences, direction, has_limit);
        let mut before = new_search(ScanDirection::Newest);
        if earliest < first && !before.run(earliest..=first - 1, |i| !has_ended[groups[i]])? {
            return Ok(None);
        }
        for (index, &group) in groups.iter().enumerate() {
            has_started[group] |= before.has_found(index);
        }

        let mut within = new_search(ScanDirection::Newest).for_one_value();
        if last < latest && !within.run(first.max(earliest)..=last, |i| !has_started[groups[i]])? {
            return Ok(None);
        }
        for (index, &group) in groups.iter().enumerate() {
            has_started[group] |= within.has_found(index);
        }

        let mut after = new_search(ScanDirection::Oldest);
        if last < latest && !after.run(last + 1..=latest, |i| has_started[groups[i]])? {
            return Ok(None);
        }
        Ok(Some([before.into_rows(), after.into_rows()].concat()))
    }

    /// Returns the positions of `tags` in a series key.
    fn positions(&self, tags: &[ColumnId]) -> Vec<usize> {
        let columns = self.request.table.tags().into_iter();
        let listed = columns.filter(|column| tags.contains(&column.id));
        let positions = listed.filter_map(|column| match column.kind {
            ColumnKind::Tag { position } => Some(usize::from(position)),
            ColumnKind::Field(_) => None,
        });
        positions.collect()
    }

    /// Returns the columns of the fields of `value` in a batch of the request.
    fn columns_of(&self, value: &NeighborValue) -> Vec<usize> {
        let fields = Vec::from_iter(value.fields.iter().copied().map(ScanColumn::Column));
        projection_indices(&self.request.projection, &fields)
    }
}

/// Returns, for each series, the index of the first one with the same tags at `positions`.
fn number_by_tags(series: &[Series], positions: &[usize]) -> Vec<usize> {
    // The series are in key order, so those of a device are adjacent. Most devices have only one.
    let is_by_device = positions.contains(&0);
    let may_agree =
        |a: &Series, b: &Series| !is_by_device || !b.has_routing_tag() || a.has_device_of(b);

    let mut numbers = Vec::with_capacity(series.len());
    for candidates in series.chunk_by(may_agree) {
        if candidates.len() == 1 {
            numbers.push(numbers.len());
            continue;
        }
        let mut firsts = HashMap::new();
        for series in candidates {
            let first = firsts.entry(series.tags(positions));
            numbers.push(*first.or_insert(numbers.len()));
        }
    }
    numbers
}
