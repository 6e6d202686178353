//! Refuses the steps that cannot be divided between keys that recur, such as the hour of the day.
//!
//! A *run* is a stretch of time in which the bucket keys do not change. Steps are divided between the
//! runs that have points. That is wrong if a step passes over another run of one of the series' groups,
//! or leaves a group and returns to it. The runs are found by evaluating the keys at every whole minute.

use std::collections::{HashMap, HashSet};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use arrow_util::steps::Point;
use arrow_util::summary::Summary;
use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch, StringArray};
use datafusion::arrow::row::{RowConverter, SortField};
use datafusion::common::{Result, plan_err};
use datafusion::execution::memory_pool::MemoryReservation;
use datafusion::logical_expr::Aggregate;
use model::view::Statistic;

use super::boundaries::evaluate;
use super::divide::{Division, SummaryColumn};
use super::states::Period;
use super::timelines::decode_summaries;
use crate::runtime::cancel::check_current;

const MINUTE: i64 = 60_000_000_000;
/// The number of times at which the keys are evaluated at once.
const BATCH_MINUTES: usize = 8192;
/// Memory for a run, and for an entry in the map of values apart from the value.
const RUN_BYTES: usize = 128;

/// The indices of the bucket keys that a series is grouped by, and its zone.
type SeriesKeys = (Vec<usize>, Option<String>);

/// The check for a batch of whole series, which share the runs of their keys.
pub(super) struct RecurringKeys<'a> {
    division: &'a Division,
    input: &'a RecordBatch,
    memory: &'a MemoryReservation,
    runs: HashMap<SeriesKeys, Runs>,
}

impl<'a> RecurringKeys<'a> {
    pub(super) fn new(
        division: &'a Division,
        input: &'a RecordBatch,
        memory: &'a MemoryReservation,
    ) -> RecurringKeys<'a> {
        RecurringKeys {
            division,
            input,
            memory,
            runs: HashMap::new(),
        }
    }

    /// Fails if the steps of the series in `rows` cannot be divided. Its spans are found from
    /// `points`, and its steps continue beyond those to the bounds of `covered`.
    pub(super) fn verify(
        &mut self,
        column: &SummaryColumn,
        rows: &Range<usize>,
        points: &[Point],
        covered: Period,
    ) -> Result<()> {
        let (Some(first), Some(last)) = (points.first(), points.last()) else {
            return Ok(());
        };
        if !self.division.buckets.iter().any(|key| key.may_recur) {
            return Ok(());
        }
        let Some(runs) = self.runs_of(rows)? else {
            return Ok(());
        };

        let occupied: Vec<usize> = points.iter().map(|point| runs.at(point.time)).collect();
        let groups: HashSet<usize> = occupied.iter().map(|run| runs.values[*run]).collect();
        let has_group =
            |mut skipped: Range<usize>| skipped.any(|run| groups.contains(&runs.values[run]));

        let max_gap = match column.statistic {
            Statistic::Integral { max_gap, .. } => max_gap,
            _ => u64::MAX,
        };
        let is_ambiguous = |(step, ends): (&[Point], &[usize])| {
            let from = ends[0];
            let to = ends[1];
            from + 1 < to
                && step[1].time.abs_diff(step[0].time) <= max_gap
                && (runs.values[from] == runs.values[to] || has_group(from + 1..to))
        };

        let start = covered.start;
        let end = covered.end.filter(|end| *end > last.time);
        if points.windows(2).zip(occupied.windows(2)).any(is_ambiguous)
            || start.is_some_and(|start| has_group(runs.at(start)..runs.at(first.time)))
            || end.is_some_and(|end| has_group(runs.at(last.time) + 1..runs.at(end - 1) + 1))
        {
            return plan_err!(
                "cannot divide steps between buckets: a GROUP BY key recurs, like the hour of the \
                 day, and a series has no rows in one of its periods; group by \
                 time_bucket_gapfill('1h', time) in a subquery, and compute the key from that bucket \
                 in an outer query"
            );
        }
        Ok(())
    }

    /// Returns the runs for the series in `rows`, or `None` if its keys cannot recur.
    fn runs_of(&mut self, rows: &Range<usize>) -> Result<Option<&Runs>> {
        let division = self.division;
        let input = self.input;
        let buckets = &division.buckets;

        // A key that is not in the grouping set is NULL.
        let set_id = input.column_by_name(Aggregate::INTERNAL_GROUPING_ID);
        let is_grouped = |key: &usize| {
            let column = input.column(buckets[*key].index);
            set_id.is_none() || rows.clone().any(|row| column.is_valid(row))
        };
        let grouped: Vec<usize> = (0..buckets.len()).filter(is_grouped).collect();
        if !grouped.iter().any(|key| buckets[*key].may_recur) {
            return Ok(None);
        }

        let zone = buckets.iter().find_map(|key| key.zone).and_then(|index| {
            let zones = input.column(index).as_string::<i32>();
            let row = rows.clone().find(|row| zones.is_valid(*row))?;
            Some(zones.value(row).to_owned())
        });
        let keys = (grouped, zone);
        if !self.runs.contains_key(&keys) {
            let runs = self.find_runs(&keys)?;
            self.runs.insert(keys.clone(), runs);
        }
        Ok(self.runs.get(&keys))
    }

    fn find_runs(&self, (grouped, zone): &SeriesKeys) -> Result<Runs> {
        let mut runs = Runs::default();
        let mut numbers: HashMap<Vec<u8>, usize> = HashMap::new();
        let mut minutes = self.minutes();
        loop {
            check_current()?;
            let batch = minutes.by_ref().take(BATCH_MINUTES);
            let times: Vec<i64> = batch.map(|minute| minute.saturating_mul(MINUTE)).collect();
            if times.is_empty() {
                return Ok(runs);
            }

            let zones: ArrayRef = Arc::new(StringArray::from(vec![zone.as_deref(); times.len()]));
            let keys = grouped.iter().map(|key| &self.division.buckets[*key]);
            let columns = keys.map(|key| evaluate(key, &times, &zones));
            let columns = columns.collect::<Result<Vec<ArrayRef>>>()?;
            let types = columns.iter().map(|column| column.data_type().clone());
            let converter = RowConverter::new(types.map(SortField::new).collect())?;
            let values = converter.convert_columns(&columns)?;

            for (index, time) in times.into_iter().enumerate() {
                let value = values.row(index);
                if index > 0 && value == values.row(index - 1) {
                    continue;
                }
                let unused = numbers.len();
                let number = *numbers.entry(value.data().to_vec()).or_insert(unused);
                if runs.values.last() != Some(&number) {
                    self.memory.try_grow(RUN_BYTES + value.data().len())?;
                    runs.starts.push(time);
                    runs.values.push(number);
                }
            }
        }
    }

    /// Returns the minutes since the Unix epoch that the steps of all series cover.
    fn minutes(&self) -> RangeInclusive<i64> {
        let states = self.division.states.as_ref();
        let period = states.map(|states| states.period).unwrap_or_default();
        let summaries = self.division.summaries.iter().map(|column| column.index);

        let mut first = i64::MAX;
        let mut last = period.end.unwrap_or(i64::MIN);
        for index in summaries.chain(states.and_then(|states| states.all_points)) {
            let summaries = decode_summaries(self.input, index);
            for point in summaries.iter().flatten().flat_map(Summary::points) {
                first = first.min(point.time);
                last = last.max(point.time);
            }
        }
        let (first, last) = self.division.range.clip(first, last);
        let first = first.max(period.start.unwrap_or(i64::MIN)).min(last);
        first.div_euclid(MINUTE)..=last.div_euclid(MINUTE)
    }
}

/// The runs in time order. There is at least one.
#[derive(Default)]
struct Runs {
    starts: Vec<i64>,
    /// A number for the values of the keys in each run.
    values: Vec<usize>,
}

impl Runs {
    /// Returns the index of the run that contains `time`.
    fn at(&self, time: i64) -> usize {
        let started = self.starts.partition_point(|start| *start <= time);
        started.saturating_sub(1)
    }
}
