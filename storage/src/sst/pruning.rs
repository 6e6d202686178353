//! Row group and page pruning, based on the statistics in the footer. Performs no I/O.
//!
//! Pruning is conservative: it may keep rows that do not match, but never drops one that does
//! (`tests/files/reading.rs` compares it with a full scan). A request has field filters only
//! if the file is not merged with another source (docs/design/guarantees.md#1).

use std::ops::{Range, RangeInclusive};

use parquet::basic::SortOrder;
use parquet::file::metadata::{ColumnChunkMetaData, ParquetMetaData, RowGroupMetaData};
use parquet::file::page_index::column_index::ColumnIndexMetaData;
use parquet::file::statistics::Statistics;

use super::packed_floats::FloatForm;
use super::reader::PackedLeaf;
use crate::scan_request::{FieldFilter, TagFilter};

/// A scan's filters, with columns resolved to leaf indexes in the file.
#[derive(Debug)]
pub(crate) struct PruningPredicate<'a> {
    /// The time range to read.
    pub(crate) times: RangeInclusive<i64>,
    /// The same in the unit of the file, which its statistics have.
    pub(crate) stored_times: RangeInclusive<i64>,
    /// Leaf index of the time column.
    pub(crate) time_leaf: usize,
    /// Leaf index and filter of each filtered tag. The caller resolves filters on tags that the
    /// file does not have.
    pub(crate) tags: Vec<(usize, &'a TagFilter)>,
    /// Leaf index of the first tag, and its values within the request's key range.
    pub(crate) leading_tag: Option<(usize, RangeInclusive<Option<Vec<u8>>>)>,
    pub(crate) fields: Vec<FieldPredicate<'a>>,
}

/// A filter on a field, and the leaves that have its values.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FieldPredicate<'a> {
    pub(crate) leaf: usize,
    pub(crate) packing: Option<PackedLeaf>,
    pub(crate) filter: &'a FieldFilter,
}

impl FieldPredicate<'_> {
    /// Returns each leaf with its form. A row may pass if it does in either.
    fn leaves(&self) -> impl Iterator<Item = (usize, Option<FloatForm>)> {
        let exceptions = self.packing.map(|packing| (packing.exceptions, None));
        std::iter::once((self.leaf, self.packing.map(|packing| packing.form))).chain(exceptions)
    }
}

/// Returns the row groups that may contain matching rows.
pub(crate) fn prune_row_groups(
    meta: &ParquetMetaData,
    predicate: &PruningPredicate<'_>,
) -> Vec<usize> {
    (0..meta.num_row_groups())
        .filter(|&i| may_match(meta.row_group(i), predicate))
        .collect()
}

fn may_match(group: &RowGroupMetaData, predicate: &PruningPredicate<'_>) -> bool {
    let time = match group.column(predicate.time_leaf).statistics() {
        Some(Statistics::Int64(s)) => match (s.min_opt(), s.max_opt()) {
            (Some(min), Some(max)) => {
                min <= predicate.stored_times.end() && max >= predicate.stored_times.start()
            }
            _ => true,
        },
        _ => true,
    };
    let has_keys = predicate.leading_tag.as_ref().is_none_or(|(leaf, range)| {
        let statistics = group.column(*leaf).statistics();
        statistics.is_none_or(|s| tag_may_be_within(range, s.min_bytes_opt(), s.max_bytes_opt()))
    });
    let has_values = |field: &FieldPredicate<'_>| {
        let mut leaves = field.leaves();
        leaves.any(|(leaf, form)| chunk_may_match(group.column(leaf), form, field.filter))
    };
    time && has_keys
        && predicate.fields.iter().all(has_values)
        && predicate
            .tags
            .iter()
            .all(|(leaf, filter)| match group.column(*leaf).statistics() {
                Some(statistics) => tag_may_match(
                    &sorted_values(filter),
                    statistics.min_bytes_opt(),
                    statistics.max_bytes_opt(),
                    statistics.null_count_opt().is_none_or(|n| n > 0),
                ),
                None => true,
            })
}

/// Returns whether the column chunk of a field may have a value that passes `filter`.
fn chunk_may_match(
    chunk: &ColumnChunkMetaData,
    form: Option<FloatForm>,
    filter: &FieldFilter,
) -> bool {
    let Some(statistics) = chunk.statistics() else {
        return true;
    };
    let bounds = match statistics {
        Statistics::Double(s) => [s.min_opt(), s.max_opt()].map(|v| v.copied()),
        Statistics::Float(s) => [s.min_opt(), s.max_opt()].map(|v| v.map(|v| f64::from(*v))),
        Statistics::Int64(s) => {
            [s.min_opt(), s.max_opt()].map(|v| v.map(|v| to_float(*v, chunk, form)))
        }
        Statistics::Boolean(s) => [s.min_opt(), s.max_opt()].map(|v| v.map(|v| f64::from(*v))),
        _ => [None, None],
    };
    statistics.null_count_opt() != Some(chunk.num_values() as u64)
        && field_may_match(filter, bounds)
}

/// Returns whether a page of the column chunk of a field may have a value that passes `filter`.
fn field_page_may_match(
    chunk: &ColumnChunkMetaData,
    form: Option<FloatForm>,
    index: &ColumnIndexMetaData,
    page: usize,
    filter: &FieldFilter,
) -> bool {
    let bounds = match index {
        ColumnIndexMetaData::DOUBLE(i) => {
            [i.min_value(page), i.max_value(page)].map(|v| v.copied())
        }
        ColumnIndexMetaData::FLOAT(i) => {
            [i.min_value(page), i.max_value(page)].map(|v| v.map(|v| f64::from(*v)))
        }
        ColumnIndexMetaData::INT64(i) => {
            [i.min_value(page), i.max_value(page)].map(|v| v.map(|v| to_float(*v, chunk, form)))
        }
        ColumnIndexMetaData::BOOLEAN(i) => {
            [i.min_value(page), i.max_value(page)].map(|v| v.map(|v| f64::from(*v)))
        }
        ColumnIndexMetaData::BYTE_ARRAY(_) => [None, None],
        _ => return true,
    };
    !index.is_null_page(page) && field_may_match(filter, bounds)
}

fn field_may_match(filter: &FieldFilter, [min, max]: [Option<f64>; 2]) -> bool {
    min.zip(max)
        .is_none_or(|(min, max)| filter.may_match_range(min, max))
}

/// Converts a bound of an integer column. Parquet stores unsigned integers as signed ones.
fn to_float(bits: i64, chunk: &ColumnChunkMetaData, form: Option<FloatForm>) -> f64 {
    match (form, chunk.column_descr().sort_order()) {
        (Some(form), _) => form.value_of(bits),
        (None, SortOrder::UNSIGNED) => bits.cast_unsigned() as f64,
        _ => bits as f64,
    }
}

fn sorted_values(filter: &TagFilter) -> Vec<Option<&[u8]>> {
    let mut values: Vec<_> = filter
        .values
        .iter()
        .map(|v| v.as_deref().map(str::as_bytes))
        .collect();
    values.sort_unstable();
    values
}

/// Returns whether one of the sorted `values` may occur. `min` and `max` may be truncated. They are
/// still valid lower and upper bounds.
fn tag_may_match(
    values: &[Option<&[u8]>],
    min: Option<&[u8]>,
    max: Option<&[u8]>,
    has_null: bool,
) -> bool {
    let (min, max) = min.zip(max).unzip();
    let next = values.get(values.partition_point(|value| value.is_none() || *value < min));
    (has_null && values.first() == Some(&None))
        || next.is_some_and(|value| max.is_none() || *value <= max)
}

/// Returns whether a tag with these bounds, or without a value, may be in `range`.
fn tag_may_be_within(
    range: &RangeInclusive<Option<Vec<u8>>>,
    min: Option<&[u8]>,
    max: Option<&[u8]>,
) -> bool {
    match (range.start(), range.end(), min.zip(max)) {
        (Some(first), Some(last), Some((min, max))) => {
            min <= last.as_slice() && first.as_slice() <= max
        }
        _ => true,
    }
}

/// Returns the rows of a row group that are in pages which may match.
pub(crate) fn prune_pages(
    meta: &ParquetMetaData,
    group: usize,
    predicate: &PruningPredicate<'_>,
) -> Vec<Range<usize>> {
    let rows = meta.row_group(group).num_rows() as usize;
    let all = || Vec::from_iter(std::iter::once(0..rows));
    let (Some(columns), Some(offsets)) = (meta.column_index(), meta.offset_index()) else {
        return all();
    };

    let pages_where = |leaf: usize, may_match: &dyn Fn(&ColumnIndexMetaData, usize) -> bool| {
        let (Some(index), Some(offset)) = (columns[group].get(leaf), offsets[group].get(leaf))
        else {
            return all();
        };
        let starts: Vec<usize> = offset
            .page_locations()
            .iter()
            .map(|p| p.first_row_index as usize)
            .collect();
        let matching = (0..starts.len())
            .filter(|&page| may_match(index, page))
            .map(|page| starts[page]..starts.get(page + 1).copied().unwrap_or(rows));
        coalesce(matching)
    };

    let mut selected = pages_where(predicate.time_leaf, &|index, page| {
        page_may_match(index, page, predicate, None)
    });
    let mut restrict = |rows: Vec<Range<usize>>| selected = intersect(&selected, &rows);
    for (leaf, tag) in &predicate.tags {
        let values = sorted_values(tag);
        restrict(pages_where(*leaf, &|index, page| {
            page_may_match(index, page, predicate, Some(&values))
        }));
    }
    if let Some((leaf, range)) = &predicate.leading_tag {
        restrict(pages_where(*leaf, &|index, page| match index {
            ColumnIndexMetaData::BYTE_ARRAY(index) => {
                tag_may_be_within(range, index.min_value(page), index.max_value(page))
            }
            _ => true,
        }));
    }
    for field in &predicate.fields {
        let mut matching = Vec::new();
        for (leaf, form) in field.leaves() {
            let chunk = meta.row_group(group).column(leaf);
            matching.extend(pages_where(leaf, &|index, page| {
                field_page_may_match(chunk, form, index, page, field.filter)
            }));
        }
        matching.sort_by_key(|rows| rows.start);
        restrict(coalesce(matching.into_iter()));
    }

    selected
}

/// Returns whether all rows of a page of the time column are in the predicate's time range.
pub(crate) fn is_page_within_times(
    meta: &ParquetMetaData,
    group: usize,
    page: usize,
    predicate: &PruningPredicate<'_>,
) -> bool {
    let within = &predicate.stored_times;
    page_times(meta, group, page, predicate.time_leaf)
        .is_some_and(|times| within.contains(times.start()) && within.contains(times.end()))
}

/// Returns bounds of the stored values in a page of the time column, if the file has them.
pub(crate) fn page_times(
    meta: &ParquetMetaData,
    group: usize,
    page: usize,
    time_leaf: usize,
) -> Option<RangeInclusive<i64>> {
    match meta.column_index()?[group].get(time_leaf)? {
        ColumnIndexMetaData::INT64(index) => {
            Some(*index.min_value(page)?..=*index.max_value(page)?)
        }
        _ => None,
    }
}

fn page_may_match(
    index: &ColumnIndexMetaData,
    page: usize,
    predicate: &PruningPredicate<'_>,
    tag_values: Option<&[Option<&[u8]>]>,
) -> bool {
    match (index, tag_values) {
        (ColumnIndexMetaData::INT64(index), None) => {
            match (index.min_value(page), index.max_value(page)) {
                (Some(min), Some(max)) => {
                    min <= predicate.stored_times.end() && max >= predicate.stored_times.start()
                }
                _ => true,
            }
        }
        (ColumnIndexMetaData::BYTE_ARRAY(index), Some(values)) => {
            let has_null = index.null_count(page).is_none_or(|n| n > 0);
            if index.is_null_page(page) {
                return values.first() == Some(&None);
            }
            tag_may_match(
                values,
                index.min_value(page),
                index.max_value(page),
                has_null,
            )
        }
        _ => true,
    }
}

/// Coalesces adjacent and overlapping ranges, which must be sorted by their start.
fn coalesce(ranges: impl Iterator<Item = Range<usize>>) -> Vec<Range<usize>> {
    let mut coalesced: Vec<Range<usize>> = Vec::new();
    for range in ranges {
        match coalesced.last_mut() {
            Some(last) if last.end >= range.start => last.end = last.end.max(range.end),
            _ => coalesced.push(range),
        }
    }
    coalesced
}

/// Intersects two sorted lists of ranges.
fn intersect(a: &[Range<usize>], b: &[Range<usize>]) -> Vec<Range<usize>> {
    let mut i = 0;
    let mut j = 0;
    let mut intersection = Vec::new();
    while let (Some(x), Some(y)) = (a.get(i), b.get(j)) {
        let start = x.start.max(y.start);
        let end = x.end.min(y.end);
        if start < end {
            intersection.push(start..end);
        }
        if x.end < y.end {
            i += 1;
        } else {
            j += 1;
        }
    }
    intersection
}

#[cfg(test)]
mod tests {
    use model::ColumnId;

    use super::*;

    #[test]
    fn ranges_intersect_and_coalesce() {
        assert_eq!(
            intersect(&[0..10, 20..30], &[5..25, 29..40]),
            [5..10, 20..25, 29..30]
        );
        assert_eq!(coalesce([0..2, 2..4, 6..7].into_iter()), [0..4, 6..7]);
        assert!(intersect(&[0..5, 9..10], &[]).is_empty());
    }

    #[test]
    fn tag_filter_matches_within_bounds() {
        let filter = |values: &[Option<&str>]| TagFilter {
            column: ColumnId(0),
            values: values.iter().map(|v| v.map(str::to_owned)).collect(),
        };
        /// Filter values, minimum, maximum, whether there are nulls, expected result.
        type Case = (
            &'static [Option<&'static str>],
            Option<&'static str>,
            Option<&'static str>,
            bool,
            bool,
        );
        let cases: [Case; 7] = [
            (&[Some("b")], Some("a"), Some("c"), false, true),
            (&[Some("a"), Some("z")], Some("b"), Some("c"), false, false),
            (&[Some("c")], Some("a"), Some("c"), true, true),
            (&[None], Some("a"), Some("c"), true, true),
            (&[None], Some("a"), Some("c"), false, false),
            (&[Some("b")], None, None, false, true),
            (&[], Some("a"), Some("c"), true, false),
        ];
        for (values, min, max, has_null, expected) in cases {
            let bytes = |v: Option<&'static str>| v.map(str::as_bytes);
            assert_eq!(
                tag_may_match(
                    &sorted_values(&filter(values)),
                    bytes(min),
                    bytes(max),
                    has_null
                ),
                expected,
                "{values:?} in {min:?}..={max:?}"
            );
        }
    }
}
