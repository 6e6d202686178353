//! Executes `SELECT … INTO`: writes the result of a query in batches, through the write path.
//!
//! As in InfluxDB, the tags of `GROUP BY`, `top` and `bottom` stay tags, every other column becomes
//! a field, and a row without a value is left out. A rejected row does not stop the others.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use arrow::datatypes::{DataType, TimeUnit};
use cluster::{Permission, StatementStart};
use datafusion::common::DataFusionError;
use model::schema::TIME_COLUMN;
use model::{Catalog, ErrorKind};
use query::options::batch_writer::{RejectedRows, TargetTable, UnstoredRows, WriteError};
use query::{BATCH_ROWS, Error, Result};

use crate::arrays::{data_type, to_array};
use crate::context::Context;
use crate::plan::{Planner, Scope, ranking_columns};
use crate::select::Cursor;
use crate::series::{Column, Row, Series, SeriesKey, Shape};
use crate::show::Listing;
use crate::syntax::{Expr, Kind, Measurement, Select, Value};

/// Approximate memory of the buffered rows at which they are written.
const MAX_BATCH_BYTES: usize = 2 << 20;
/// Delay before a batch is offered again to an overloaded write path.
const OVERLOAD_DELAY: Duration = Duration::from_millis(100);

/// The outcome of a statement that has offered all its rows to the target.
#[derive(Debug, Default)]
pub struct Written {
    /// Number of stored rows.
    pub rows: u64,
    unstored: UnstoredRows,
}

impl Written {
    /// Describes the rejected rows in InfluxDB's words, if there were any.
    pub fn rejection(&self) -> Option<String> {
        let RejectedRows { count, reason } = self.unstored.rejected.as_ref()?;
        Some(format!("partial write: {reason} dropped={count}"))
    }
}

/// Checks that the client may write to the target of `select`.
pub(crate) fn authorize(context: &Context, select: &Select) -> Result<()> {
    let database = context.scope.database_of(target_of(select));
    let access = &context.options.access;
    Ok(access.check(Permission::Write, Some(&database))?)
}

/// Executes a client's statement, and returns InfluxDB's series `result`.
pub(crate) async fn execute(context: &Context, select: &Select) -> Result<Listing> {
    let written = write_result(context, select, context.now()).await?;
    if let Some(message) = written.rejection() {
        return Err(Error::sql(message));
    }

    let shape = Shape {
        time: Some(TIME_COLUMN.to_owned()),
        columns: vec![Column {
            name: "written".into(),
            kind: Some(Kind::Integer),
        }],
        ..Shape::default()
    };
    let series = Series {
        key: SeriesKey {
            measurement: "result".into(),
            tags: Vec::new(),
        },
        rows: vec![Row {
            time: 0,
            values: vec![Value::Integer(written.rows as i64)],
        }],
    };
    Ok(Listing {
        shape,
        series: vec![series],
    })
}

/// Runs `select` with this value of `now()`, and writes its result to its target.
pub(crate) async fn write_result(context: &Context, select: &Select, now: i64) -> Result<Written> {
    context.options.consistency.ensure_rows_may_be_copied()?;
    context.refresh_catalog().await?;
    let catalog = context.cluster().catalog();
    check_target(&context.scope, &catalog, select)?;
    let plan = Arc::new(Planner::new(&catalog, &context.scope, now).plan(select)?);

    let erasures = context.cluster().erasure_service();
    let start = erasures.start_statement(plan.databases());
    let mut sink = Sink::new(context, select, start, plan.shape.clone());
    match sink.write_all(Cursor::new(plan)).await {
        Ok(()) => Ok(sink.written),
        Err(error) if sink.written.rows == 0 || matches!(error, Error::Sql { .. }) => Err(error),
        Err(error) => Err(Error::PartlyApplied {
            rows: sink.written.rows,
            cause: Box::new(error),
            remedy: String::new(),
        }),
    }
}

/// Checks that the database and the retention policy of the target exist.
pub(crate) fn check_target(scope: &Scope, catalog: &Catalog, select: &Select) -> Result<()> {
    let target = target_of(select);
    scope.tables(catalog, std::slice::from_ref(target))?;
    match catalog.database(&scope.database_of(target)) {
        Some(schema) if schema.options.policy.is_placeholder => Err(Error::sql(format!(
            "retention policy not found: {}",
            schema.policy_name()
        ))),
        _ => Ok(()),
    }
}

fn target_of(select: &Select) -> &Measurement {
    select.target.as_ref().expect("the statement has INTO")
}

/// The part that a column of the result plays in the target.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Field,
    Tag,
    /// A tag of the source outside `GROUP BY`. It becomes a field, unless it is the device tag or
    /// a tag of the target.
    Ungrouped,
    /// The column repeats a tag of `GROUP BY`.
    Omitted,
}

/// A row that waits for its batch.
struct BufferedRow {
    tags: Arc<[Arc<str>]>,
    row: Row,
}

/// Rows in the form that the write path takes.
struct Batch {
    target: TargetTable,
    rows: RecordBatch,
    /// The position from which all columns are fields.
    first_field: usize,
}

/// The writing side of one statement.
struct Sink<'a> {
    context: &'a Context,
    select: &'a Select,
    start: StatementStart,
    shape: Arc<Shape>,
    /// One for each column of `shape`.
    roles: Vec<Role>,
    /// The table that `rows` go to.
    table: String,
    rows: Vec<BufferedRow>,
    buffered_bytes: usize,
    written: Written,
}

impl<'a> Sink<'a> {
    fn new(
        context: &'a Context,
        select: &'a Select,
        start: StatementStart,
        shape: Arc<Shape>,
    ) -> Sink<'a> {
        let is_ranked = |column: &Column| {
            let mut ranked = select.fields.iter().flat_map(|f| ranking_columns(&f.expr));
            ranked.any(|expr| matches!(expr, Expr::Column(name, _) if **name == *column.name))
        };
        let role = |column: &Column| match column.kind {
            Some(Kind::Tag) if shape.tags.contains(&column.name) => Role::Omitted,
            Some(Kind::Tag) if is_ranked(column) => Role::Tag,
            Some(Kind::Tag) => Role::Ungrouped,
            _ => Role::Field,
        };

        Sink {
            context,
            select,
            start,
            roles: shape.columns.iter().map(role).collect(),
            shape,
            table: String::new(),
            rows: Vec::new(),
            buffered_bytes: 0,
            written: Written::default(),
        }
    }

    async fn write_all(&mut self, mut cursor: Cursor) -> Result<()> {
        while let Some(Series { key, rows }) = cursor.next(self.context).await? {
            let named = target_of(self.select).name.listed.first();
            let table = named.map_or(&*key.measurement, String::as_str);
            if table != self.table {
                self.flush().await?;
                self.table = table.to_owned();
            }

            let tag_bytes: usize = key.tags.iter().map(|tag| tag.len()).sum();
            let tags: Arc<[Arc<str>]> = key.tags.into();
            for row in rows {
                let mut cells = row.values.iter().zip(&self.roles);
                if !cells.any(|(value, role)| *role == Role::Field && !value.is_null()) {
                    continue;
                }

                let size = |value: &Value| size_of::<Value>() + value.as_str().map_or(0, str::len);
                self.buffered_bytes += tag_bytes + row.values.iter().map(size).sum::<usize>();
                let tags = tags.clone();
                self.rows.push(BufferedRow { tags, row });
                if self.rows.len() == BATCH_ROWS || self.buffered_bytes >= MAX_BATCH_BYTES {
                    self.flush().await?;
                }
            }
        }
        self.flush().await
    }

    /// Writes the buffered rows in order, and halves a batch that is too large.
    async fn flush(&mut self) -> Result<()> {
        if self.rows.is_empty() {
            return Ok(());
        }
        let Some(writer) = &self.context.engine.options().writer else {
            return Err(Error::sql("SELECT INTO needs an engine with a write path"));
        };

        let Batch {
            target,
            rows,
            first_field,
        } = self.take_batch()?;
        let mut batches = vec![rows];
        while let Some(batch) = batches.pop() {
            let rows = batch.num_rows();
            match writer.write_valid_rows(&target, &batch, first_field).await {
                Ok(unstored) => self.record(rows as u64, unstored),
                Err(WriteError::TooLarge(_)) if rows > 1 => {
                    let half = rows / 2;
                    batches.extend([batch.slice(half, rows - half), batch.slice(0, half)]);
                }
                // The statement's timeout ends these retries.
                Err(WriteError::Overloaded(_)) => {
                    tokio::time::sleep(OVERLOAD_DELAY).await;
                    batches.push(batch);
                }
                Err(WriteError::TooLarge(reason) | WriteError::RowRejected { reason, .. }) => {
                    let count = rows as u64;
                    let rejected = Some(RejectedRows { count, reason });
                    self.record(
                        count,
                        UnstoredRows {
                            rejected,
                            skipped: 0,
                        },
                    );
                }
                Err(WriteError::Failed(kind, reason)) => {
                    let table = target.table;
                    let error = Error::WriteFailed {
                        table,
                        reason,
                        kind,
                    };
                    // Only this kind of error is reported in the statement's entry of `results`.
                    return Err(match kind {
                        ErrorKind::InvalidRequest => Error::sql(error.to_string()),
                        _ => error,
                    });
                }
            }
        }
        Ok(())
    }

    fn record(&mut self, offered_rows: u64, unstored: UnstoredRows) {
        self.written.rows += offered_rows.saturating_sub(unstored.count());
        self.written.unstored.extend(unstored);
    }

    /// Converts the buffered rows to a batch, and empties the buffer.
    fn take_batch(&mut self) -> Result<Batch> {
        let mut rows = std::mem::take(&mut self.rows);
        self.buffered_bytes = 0;

        let times: Vec<Value> = rows.iter().map(|r| Value::Integer(r.row.time)).collect();
        let time_type = DataType::Timestamp(TimeUnit::Nanosecond, None);
        let mut columns = vec![(TIME_COLUMN, to_array(&time_type, &times))];
        let mut tags = Vec::new();
        for (index, name) in self.shape.tags.iter().enumerate() {
            let value = |row: &BufferedRow| Value::String(row.tags[index].clone());
            let values: Vec<Value> = rows.iter().map(value).collect();
            columns.push((name, to_array(&DataType::Utf8, &values)));
            tags.push(name.to_string());
        }

        let mut fields = Vec::new();
        for (index, (column, role)) in self.shape.columns.iter().zip(&self.roles).enumerate() {
            let take =
                |r: &mut BufferedRow| std::mem::replace(&mut r.row.values[index], Value::Null);
            let values: Vec<Value> = rows.iter_mut().map(take).collect();
            if *role == Role::Omitted || values.iter().all(Value::is_null) {
                continue;
            }

            let named = (&*column.name, to_array(&data_type(column.kind), &values));
            match role {
                Role::Field => fields.push(named),
                _ => columns.push(named),
            }
            if *role == Role::Tag {
                tags.push(column.name.to_string());
            }
        }

        let first_field = columns.len();
        columns.extend(fields);
        Ok(Batch {
            target: TargetTable {
                is_attribute_table: false,
                statement: self.start.clone(),
                access: self.context.options.access.clone(),
                database: self.context.scope.database_of(target_of(self.select)),
                table: self.table.clone(),
                tags,
            },
            rows: RecordBatch::try_from_iter(columns).map_err(DataFusionError::from)?,
            first_field,
        })
    }
}
