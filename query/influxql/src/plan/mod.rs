//! Plans a `SELECT` against a catalog. Planning reads no rows and runs no SQL.
//!
//! | Module | Contents |
//! |---|---|
//! | `bind` | resolves expressions to inputs and calls |
//! | `fields` | wildcards and column names |
//! | `function`, `math`, `term` | the functions; resolved expressions |
//! | `source`, `names` | databases, tables and their columns |
//! | `grid`, `time` | time buckets; time ranges |

mod bind;
mod fields;
mod function;
mod grid;
mod math;
mod names;
mod source;
mod term;
mod time;

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::array::timezone::Tz;
use model::schema::TIME_COLUMN;
use model::{Catalog, DatabaseId};

use self::bind::Binder;
pub(crate) use self::bind::invalid_condition;
pub(crate) use self::fields::ranking_columns;
pub(crate) use self::function::{Aggregate, Call, Transform};
pub(crate) use self::grid::Grid;
pub(crate) use self::math::Math;
pub(crate) use self::names::{find_field, find_tag, written_name};
use self::source::SourceColumns;
pub(crate) use self::source::{Scope, Table, kind_of, qualified_condition, qualified_kind};
pub(crate) use self::term::{Term, holds};
pub(crate) use self::time::{TimeEvaluator, TimeRange};
use super::series::{Column, Shape};
use super::syntax::{Expr, Fill, Kind, Measurement, Page, Qualifier, Select, Sources};
use query::{Error, Result};
use sql::runtime::cancel::check_current;

/// The plan of one `SELECT` or subquery.
#[derive(Debug)]
pub(crate) struct Plan {
    pub source: Source,
    /// The columns that are read from the source.
    pub inputs: Vec<Column>,
    /// The distinct function calls. There are none in a raw query.
    pub calls: Vec<Call>,
    /// One expression for each column of `shape`.
    pub outputs: Vec<Term>,
    /// Whether an output uses an input directly: in a raw query, or beside a single selector.
    pub returns_inputs: bool,
    pub shape: Arc<Shape>,
    pub timeline: Timeline,
    /// The time of an aggregate that has neither a bucket nor a point.
    pub default_time: i64,
    pub fill: Fill,
    pub rows: Page,
    pub series: Page,
}

impl Plan {
    /// Returns the databases that the plan and its subqueries read.
    pub(crate) fn databases(&self) -> BTreeSet<DatabaseId> {
        match &self.source {
            Source::Tables(tables, _) => tables.iter().map(|t| t.schema.database).collect(),
            Source::Subqueries(plans, _) => plans.iter().flat_map(|p| p.databases()).collect(),
        }
    }
}

/// The source of a plan's rows, with the conditions other than those on time.
#[derive(Debug)]
pub(crate) enum Source {
    Tables(Vec<Table>, Option<Expr>),
    Subqueries(Vec<Arc<Plan>>, Option<Term>),
}

/// The time range of a statement, its buckets and its direction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeline {
    pub range: TimeRange,
    pub grid: Option<Grid>,
    pub is_descending: bool,
    /// The range that the outermost statement reads. As in InfluxDB, a transform in a subquery does
    /// not look beyond it.
    readable: TimeRange,
}

impl Timeline {
    /// Returns the range of the points that a call with this `lookback` reads.
    pub(super) fn read_range(&self, lookback: i64) -> TimeRange {
        self.extended_range(lookback).intersect(self.readable)
    }

    /// Returns the range, extended by `lookback` buckets at the end where the result begins.
    pub(super) fn extended_range(&self, lookback: i64) -> TimeRange {
        let margin = self.grid.map_or(0, |g| g.width.saturating_mul(lookback));
        let TimeRange { mut start, mut end } = self.range;
        if self.is_descending {
            end = end.saturating_add(margin);
        } else {
            start = start.saturating_sub(margin);
        }
        TimeRange { start, end }
    }

    /// Orders two times as they appear in the result.
    pub(super) fn order(&self, left: i64, right: i64) -> std::cmp::Ordering {
        if self.is_descending {
            right.cmp(&left)
        } else {
            left.cmp(&right)
        }
    }
}

impl Plan {
    /// Returns the range that is read from the source.
    pub(super) fn read_range(&self) -> TimeRange {
        let lookback = self.calls.iter().map(|call| call.lookback).max();
        self.timeline.read_range(lookback.unwrap_or(0))
    }

    /// Returns whether a row has the time of the point that it was selected from.
    pub(super) fn keeps_point_time(&self) -> bool {
        self.timeline.grid.is_none() && matches!(&self.calls[..], [call] if call.is_selector())
    }

    /// Returns whether SQL computes the aggregates. Otherwise it returns the points in order.
    pub(super) fn aggregates_in_sql(&self) -> bool {
        let has_sql_form = |call: &Call| match &call.aggregate {
            None | Some(Aggregate::Mode) => false,
            Some(aggregate) => aggregate.is_per_bucket(),
        };
        matches!(self.source, Source::Tables(..))
            && !self.calls.is_empty()
            && self.calls.iter().all(has_sql_form)
    }
}

/// The properties that a subquery takes from the statement around it.
struct OuterQuery {
    timeline: Timeline,
    /// The tags that an enclosing statement groups by.
    tags: BTreeSet<Arc<str>>,
}

/// Plans the statements of one catalog version.
pub(super) struct Planner<'a> {
    catalog: &'a Catalog,
    scope: &'a Scope,
    now: i64,
    /// Whether a plan would change if the catalog had more tables or columns.
    pub depends_on_new_names: bool,
}

impl<'a> Planner<'a> {
    pub(super) fn new(catalog: &'a Catalog, scope: &'a Scope, now: i64) -> Planner<'a> {
        Planner {
            catalog,
            scope,
            now,
            depends_on_new_names: false,
        }
    }

    /// Plans a statement.
    ///
    /// # Errors
    ///
    /// Fails if the statement is invalid, or if its database or retention policy does not exist. A
    /// missing table or column is not an error: it has no values.
    pub(super) fn plan(&mut self, select: &Select) -> Result<Plan> {
        self.plan_select(select, None)
    }

    fn plan_select(&mut self, select: &Select, outer: Option<&OuterQuery>) -> Result<Plan> {
        check_current()?;
        let zone = select.zone.as_deref().map(parse_zone).transpose()?;
        let times = TimeEvaluator {
            now: self.now,
            zone,
        };

        let (mut condition, range) = times.split(select.condition.as_ref())?;
        let (mut tags, own_grid) = dimensions(select, &times)?;
        let timeline = timeline(select, range, own_grid, &times, outer)?;
        let mut grouped = tags.clone();
        tags.extend(outer.iter().flat_map(|outer| outer.tags.iter().cloned()));

        let mut tables = Vec::new();
        let mut merged = Vec::new();
        let selects = match &select.sources {
            Sources::Subqueries(selects) => selects,
            Sources::Measurements(measurements) => {
                tables = self.scope.tables(self.catalog, measurements)?;
                self.depends_on_new_names |=
                    depends_on_new_names(select, measurements, &tables, &tags);

                // The series of one measurement in several policies are merged like subqueries.
                if tables
                    .windows(2)
                    .any(|pair| pair[0].schema.name == pair[1].schema.name)
                {
                    let condition = condition.take();
                    for table in tables.drain(..) {
                        merged.push(table.to_subquery(condition.clone(), timeline.is_descending));
                    }
                }
                &merged
            }
        };

        let mut columns = SourceColumns::default();
        for table in &tables {
            columns.add_table(&table.schema);
        }

        let mut subqueries = Vec::new();
        if !selects.is_empty() {
            let lookback = select
                .fields
                .iter()
                .map(|f| function::lookback(&f.expr))
                .max();
            let range = timeline.extended_range(lookback.unwrap_or(0));
            let inherited = OuterQuery {
                timeline: Timeline {
                    range,
                    readable: if outer.is_some() {
                        timeline.readable
                    } else {
                        range
                    },
                    ..timeline
                },
                tags: tags.clone(),
            };

            for select in selects {
                let plan = self.plan_select(select, Some(&inherited))?;
                columns.add_subquery(&plan.shape);
                subqueries.push(Arc::new(plan));
            }
        }

        // After `GROUP BY /regex/`, even the tags that do not match are left out of `SELECT *`.
        for wildcard in select.dimensions.iter().filter(|d| d.is_wildcard()) {
            let matching = columns
                .tags
                .iter()
                .filter(|tag| fields::selects(wildcard, tag, Kind::Tag));
            tags.extend(matching.cloned());
            grouped.clone_from(&columns.tags);
        }

        let mut binder = Binder {
            source: &columns,
            reads_subqueries: !subqueries.is_empty(),
            bucket_width: timeline.grid.map(|grid| grid.width),
            groups_by_time: own_grid.is_some(),
            inputs: Vec::new(),
            calls: Vec::new(),
            returns_inputs: false,
        };
        let (outputs, result_columns) = bind_fields(select, &grouped, &mut binder)?;
        let source = if binder.reads_subqueries {
            let condition = condition.map(|c| binder.condition(&c)).transpose()?;
            Source::Subqueries(subqueries, condition)
        } else {
            condition.iter_mut().for_each(|c| columns.qualify(c));
            Source::Tables(tables, condition)
        };

        let time_field = select.fields.iter().find(|field| field.expr.is_time());
        let time_name = time_field.and_then(|field| field.alias.as_deref());
        let plan = Plan {
            source,
            default_time: default_time(&binder, timeline.range),
            inputs: binder.inputs,
            calls: binder.calls,
            outputs,
            returns_inputs: binder.returns_inputs,
            shape: Arc::new(Shape {
                time: Some(time_name.unwrap_or(TIME_COLUMN).to_owned()),
                tags: tags.into_iter().collect(),
                columns: result_columns,
                zone,
            }),
            timeline,
            // The enclosing statement or the target would ignore rows of nulls.
            fill: match &select.fill {
                Fill::Null if outer.is_some() || select.target.is_some() => Fill::None,
                fill => fill.clone(),
            },
            rows: select.rows,
            series: select.series,
        };

        if let Some(grid) = own_grid
            && plan.fill != Fill::None
            && timeline.range.start != i64::MIN
        {
            grid.check_size(timeline.range)?;
        }
        Ok(plan)
    }
}

/// Returns the time buckets of a statement's own `GROUP BY`. They must not depend on `now()`.
pub(crate) fn own_grid(select: &Select) -> Result<Option<Grid>> {
    let zone = select.zone.as_deref().map(parse_zone).transpose()?;
    let (_, grid) = dimensions(select, &TimeEvaluator { now: 0, zone })?;
    Ok(grid)
}

fn parse_zone(name: &str) -> Result<Tz> {
    name.parse().map_err(|_| {
        Error::sql(format!(
            "unable to find time zone {name:.40}: use a name such as 'Europe/Berlin'"
        ))
    })
}

/// Returns the tags that `GROUP BY` lists by name, and its time buckets.
fn dimensions(
    select: &Select,
    times: &TimeEvaluator,
) -> Result<(BTreeSet<Arc<str>>, Option<Grid>)> {
    let mut tags = BTreeSet::new();
    let mut grid = None;
    let invalid = || {
        Error::sql(
            "invalid GROUP BY: list tags, *, regular expressions and at most one \
             time(duration[, offset])",
        )
    };

    for dimension in &select.dimensions {
        match dimension {
            Expr::Column(name, _) if !dimension.is_time() => {
                tags.insert(Arc::from(name.as_str()));
            }
            Expr::Wildcard(_) | Expr::Regex(_) => {}
            Expr::Call(name, arguments) if name == "time" && grid.is_none() => {
                let (width, offset) = match arguments.as_slice() {
                    [width] => (width, 0),
                    [width, offset] => (width, times.nanoseconds(offset)?),
                    _ => return Err(invalid()),
                };
                if !width.any(&|expr| matches!(expr, Expr::Duration(_))) {
                    return Err(invalid());
                }
                let width = times.nanoseconds(width)?;
                grid = (width > 0).then(|| Grid {
                    width,
                    offset: offset % width,
                    zone: times.zone,
                });
            }
            _ => return Err(invalid()),
        }
    }

    Ok((tags, grid))
}

/// Combines a statement's own range and buckets with those of the statement around it. As in
/// InfluxDB, the time zone is not inherited, and buckets without an upper bound end now.
fn timeline(
    select: &Select,
    range: TimeRange,
    grid: Option<Grid>,
    times: &TimeEvaluator,
    outer: Option<&OuterQuery>,
) -> Result<Timeline> {
    let mut timeline = Timeline {
        range,
        grid,
        is_descending: select.is_descending.unwrap_or(false),
        readable: TimeRange::ALL,
    };

    if let Some(OuterQuery {
        timeline: outer, ..
    }) = outer
    {
        if select.is_descending == Some(!outer.is_descending) {
            return Err(Error::sql(
                "subqueries must be ordered in the same direction as the query itself",
            ));
        }
        let zone = times.zone;
        timeline = Timeline {
            range: range.intersect(outer.range),
            grid: grid.or(outer.grid.map(|grid| Grid { zone, ..grid })),
            ..*outer
        };
    }

    if timeline.grid.is_some() && timeline.range.end == i64::MAX {
        timeline.range.end = times.now;
    }
    Ok(timeline)
}

/// Binds the `SELECT` list. Returns the expression and the description of each result column.
fn bind_fields(
    select: &Select,
    grouped: &BTreeSet<Arc<str>>,
    binder: &mut Binder<'_>,
) -> Result<(Vec<Term>, Vec<Column>)> {
    if select.fields.iter().all(|field| field.expr.is_time()) {
        return Err(Error::sql("at least 1 non-time field must be queried"));
    }
    let expanded = fields::expand(&select.fields, binder.source, grouped)?;
    let mut outputs = Vec::new();
    let mut columns = Vec::new();
    for (field, name) in expanded.iter().zip(fields::column_names(&expanded)) {
        let (output, kind) = binder.output(&field.expr)?;
        if !field.expr.any(&|expr| matches!(expr, Expr::Column(..))) {
            return Err(Error::sql("field must contain at least one variable"));
        }
        let name = name.into();
        outputs.push(output);
        columns.push(Column { name, kind });
    }
    binder.validate()?;
    Ok((outputs, columns))
}

/// Returns the lower bound of `range`, or the Unix epoch if it has none. InfluxDB dates the
/// integral of a float field to the epoch in any case.
fn default_time(binder: &Binder<'_>, range: TimeRange) -> i64 {
    let is_float_integral = |call: &Call| {
        matches!(call.aggregate, Some(Aggregate::Integral(_)))
            && binder.inputs[call.input].kind == Some(Kind::Float)
    };
    if range.start == i64::MIN || binder.calls.iter().all(is_float_integral) {
        0
    } else {
        range.start
    }
}

/// Returns whether a statement has a wildcard, or names a table or a column that does not exist.
fn depends_on_new_names(
    select: &Select,
    measurements: &[Measurement],
    tables: &[Table],
    tags: &BTreeSet<Arc<str>>,
) -> bool {
    let is_missing = |name: &str, qualifier: Option<Qualifier>| {
        tables.iter().any(|table| match qualifier {
            Some(Qualifier::TAG) => find_tag(&table.schema, name).is_none(),
            Some(_) => find_field(&table.schema, name).is_none(),
            None => table.schema.column(name).is_none(),
        })
    };
    let is_unknown = |expr: &Expr| match expr {
        Expr::Column(name, qualifier) => !expr.is_time() && is_missing(name, *qualifier),
        // A function reads a field, which may have arrived after a tag of its name.
        Expr::Call(_, arguments) => {
            let field = Some(Qualifier::Field);
            matches!(&arguments[..], [Expr::Column(name, None), ..] if is_missing(name, field))
        }
        _ => false,
    };
    let mut fields = select.fields.iter().map(|field| &field.expr);
    tables.len() != measurements.len()
        || measurements.iter().any(|m| !m.name.is_list())
        || tags.iter().any(|tag| is_missing(tag, Some(Qualifier::TAG)))
        || select.dimensions.iter().any(Expr::is_wildcard)
        || select.condition.iter().any(|c| c.any(&is_unknown))
        || fields.any(|expr| expr.any(&Expr::is_wildcard) || expr.any(&is_unknown))
}
