//! Executes the plan of a `SELECT`, one series at a time.
//!
//! Each table is read by one SQL query, which filters, aggregates and sorts. A subquery is a nested
//! [`Cursor`]. Rows are streamed, unless series have to be merged or reordered.
//!
//! | Module | Stage |
//! |---|---|
//! | `sql`, `table` | the query for one table, and its result as series |
//! | `projection` | the result of a query that only selects columns, without conversion to rows |
//! | `evaluate` | from the input rows of a series to its result rows |
//! | `reduce` | the aggregates that SQL does not compute |
//! | `transform` | `fill()`, and functions of consecutive points |

mod evaluate;
mod projection;
mod reduce;
pub(super) mod sql;
mod table;
mod transform;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures::future::BoxFuture;

use self::evaluate::SeriesEvaluator;
pub(super) use self::projection::Projection;
pub(super) use self::table::decode;
use self::table::{TableReader, to_rows};
use super::context::Context;
use super::plan::{Plan, Source};
use super::series::{Row, Series, SeriesKey, Shape};
use super::syntax::{Kind, Page, Value};
use ::sql::runtime::cancel::check_current;
use query::Result;

/// The result of a plan, produced on demand.
pub(super) struct Cursor {
    plan: Arc<Plan>,
    /// Number of tables or subqueries that have been opened.
    opened: usize,
    reader: Option<Reader>,
    /// Input that has been read and not yet evaluated.
    input: VecDeque<Series>,
    pager: SeriesPager,
    current: Option<SeriesEvaluator>,
}

/// An open table or subquery.
enum Reader {
    Table(Box<TableReader>),
    Subquery(Box<Cursor>),
}

impl Cursor {
    pub(super) fn new(plan: Arc<Plan>) -> Cursor {
        Cursor {
            plan,
            opened: 0,
            reader: None,
            input: VecDeque::new(),
            pager: SeriesPager::default(),
            current: None,
        }
    }

    /// Returns the next piece of the result, which is not empty, or `None` at the end.
    pub(super) fn next<'a>(
        &'a mut self,
        context: &'a Context,
    ) -> BoxFuture<'a, Result<Option<Series>>> {
        // Boxed because subqueries make it recursive.
        Box::pin(self.evaluate(context))
    }

    async fn evaluate(&mut self, context: &Context) -> Result<Option<Series>> {
        loop {
            tokio::task::coop::consume_budget().await;
            check_current()?;
            self.refill(context).await?;

            let next_key = self.input.front().map(|series| &series.key);
            let result = if let Some(mut ended) = self.current.take_if(|c| Some(&c.key) != next_key)
            {
                let rows = ended.finish(&self.plan)?;
                Series {
                    key: ended.key,
                    rows,
                }
            } else if let Some(Series { key, rows }) = self.input.pop_front() {
                let current = self
                    .current
                    .get_or_insert_with(|| SeriesEvaluator::new(&self.plan, key.clone()));
                let rows = current.push(&self.plan, rows)?;
                Series { key, rows }
            } else {
                return Ok(None);
            };

            if !result.rows.is_empty() {
                return Ok(Some(result));
            }
        }
    }

    /// Reads until `input` has a piece or the source has ended.
    async fn refill(&mut self, context: &Context) -> Result<()> {
        if self.opened == 0 && needs_sorting(&self.plan) {
            return self.read_and_sort(context).await;
        }
        while self.input.is_empty()
            && let Some(mut pieces) = self.read(context).await?
        {
            pieces.retain(|series| self.pager.admits(self.plan.series, &series.key));
            self.input = pieces.into();
        }
        Ok(())
    }

    /// Reads the whole source, and sorts it by series and time.
    async fn read_and_sort(&mut self, context: &Context) -> Result<()> {
        let mut merged: BTreeMap<SeriesKey, Vec<Row>> = BTreeMap::new();
        while let Some(pieces) = self.read(context).await? {
            check_current()?;
            for Series { key, rows } in pieces {
                merged.entry(key).or_default().extend(rows);
            }
        }
        let timeline = self.plan.timeline;
        let sorts_by_time = !lists_selected_points(&self.plan);
        for (key, mut rows) in merged {
            if self.pager.admits(self.plan.series, &key) {
                if sorts_by_time {
                    rows.sort_by(|left, right| timeline.order(left.time, right.time));
                }
                if timeline.is_descending {
                    self.input.push_front(Series { key, rows })
                } else {
                    self.input.push_back(Series { key, rows })
                }
            }
        }
        Ok(())
    }

    /// Returns the next pieces of the tables or subqueries in turn, or `None` after the last one.
    async fn read(&mut self, context: &Context) -> Result<Option<Vec<Series>>> {
        loop {
            let pieces = match &mut self.reader {
                Some(Reader::Table(table)) => table.next().await?.map(to_rows),
                Some(Reader::Subquery(cursor)) => match cursor.next(context).await? {
                    Some(series) => Some(vec![to_input(&self.plan, &cursor.plan.shape, series)]),
                    None => None,
                },
                None => None,
            };
            if pieces.is_some() || !self.open_next(context).await? {
                return Ok(pieces);
            }
        }
    }

    /// Replaces the reader with that of the next table or subquery. Returns `false` after the last.
    async fn open_next(&mut self, context: &Context) -> Result<bool> {
        self.reader = None;
        let count = match &self.plan.source {
            Source::Tables(tables, _) => tables.len(),
            Source::Subqueries(plans, _) => plans.len(),
        };
        if self.opened == count {
            return Ok(false);
        }

        self.opened += 1;
        let index = if self.plan.timeline.is_descending {
            count - self.opened
        } else {
            self.opened - 1
        };
        self.reader = open(&self.plan, index, context).await?;
        Ok(true)
    }
}

/// Opens one table or subquery of a plan. Returns `None` if it has no points.
async fn open(plan: &Plan, index: usize, context: &Context) -> Result<Option<Reader>> {
    check_current()?;
    let (table, condition) = match &plan.source {
        Source::Tables(tables, condition) => (&tables[index], condition.as_ref()),
        Source::Subqueries(plans, _) => {
            let cursor = Cursor::new(plans[index].clone());
            return Ok(Some(Reader::Subquery(Box::new(cursor))));
        }
    };
    let Some(query) = sql::table_query(plan, &table.schema, condition)? else {
        return Ok(None);
    };
    let results = context.run_sql(&table.database, &query.sql).await?;
    Ok(Some(Reader::Table(Box::new(TableReader {
        measurement: table.schema.name.clone(),
        query,
        results,
        default_time: plan.default_time,
    }))))
}

/// Returns whether the source does not yield the plan's series in the order in which they are
/// needed. `SLIMIT` counts in ascending order even if the result is descending.
fn needs_sorting(plan: &Plan) -> bool {
    let merges_series = match &plan.source {
        Source::Tables(..) => false,
        Source::Subqueries(plans, _) => {
            !matches!(&plans[..], [only] if only.shape.tags == plan.shape.tags)
        }
    };
    merges_series || (plan.timeline.is_descending && plan.series != Page::ALL)
}

/// Returns whether the plan is like `SELECT * FROM (SELECT last(v) FROM m GROUP BY host)`. InfluxDB
/// returns these rows in the order of the subquery's series, and not by time.
fn lists_selected_points(plan: &Plan) -> bool {
    let Source::Subqueries(plans, _) = &plan.source else {
        return false;
    };
    let has_one_selector = matches!(&plans[..], [only] if only.keeps_point_time());
    has_one_selector && plan.calls.is_empty() && !plan.timeline.is_descending
}

/// Converts a piece of a subquery's result, which has the given `shape`, to input of `plan`.
fn to_input(plan: &Plan, shape: &Shape, series: Series) -> Series {
    let Series { key, mut rows } = series;
    let tag_value = |name: &Arc<str>| {
        let position = shape.tags.iter().position(|tag| tag == name)?;
        Some(key.tags[position].clone())
    };

    // For each input: its position among the subquery's columns, and its value if it is a tag.
    let mut origins = Vec::with_capacity(plan.inputs.len());
    for input in &plan.inputs {
        let position = shape.columns.iter().position(|c| c.name == input.name);
        let tag = tag_value(&input.name);
        let position = position.filter(|_| input.kind != Some(Kind::Tag) || tag.is_none());
        origins.push((input.kind, position, tag.map_or(Value::Null, Value::String)));
    }

    for row in &mut rows {
        let inputs = origins.iter().map(|(kind, position, tag)| {
            let value = position.map_or(tag, |position| &row.values[position]);
            kind.map_or(Value::Null, |kind| value.clone().cast(kind))
        });
        row.values = inputs.collect();
    }
    if let Source::Subqueries(_, Some(condition)) = &plan.source {
        rows.retain(|row| condition.evaluate(&row.values, &[]) == Value::Boolean(true));
    }

    let tags = plan
        .shape
        .tags
        .iter()
        .map(|name| tag_value(name).unwrap_or_else(|| Arc::from("")));
    let key = SeriesKey {
        measurement: key.measurement.clone(),
        tags: tags.collect(),
    };
    Series { key, rows }
}

/// Applies `SLIMIT` and `SOFFSET` to the series of each measurement.
#[derive(Default)]
struct SeriesPager {
    latest: Option<SeriesKey>,
    /// Index of `latest` in its measurement.
    index: usize,
}

impl SeriesPager {
    fn admits(&mut self, page: Page, key: &SeriesKey) -> bool {
        if page != Page::ALL && self.latest.as_ref() != Some(key) {
            self.index = match self.latest.replace(key.clone()) {
                Some(latest) if latest.measurement == key.measurement => self.index + 1,
                _ => 0,
            };
        }
        page.contains(self.index)
    }
}
