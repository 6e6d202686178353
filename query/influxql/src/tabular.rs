//! Returns the result of one statement as a table, like InfluxDB 3.
//!
//! The columns are `iox::measurement`, `time`, the tags of `GROUP BY` and the selected values. A
//! missing tag is null. Timestamps are UTC nanoseconds without a zone, as in SQL results.

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::{DataType, Field, Schema, SchemaRef, TimeUnit};
use datafusion::common::DataFusionError;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use query::{BATCH_ROWS, Engine, Error, Format, Result, RunOptions};
use sql::runtime::cancel::check_current;

use crate::arrays::{data_type, to_array};
use crate::context::{Context, Output};
use crate::execute::{StatementResult, prepare, start};
use crate::plan::Scope;
use crate::series::{Row, SeriesKey};
use crate::show::ShowExecutor;
use crate::syntax::{Statement, Value};

/// Size of the strings at which a batch ends early.
const MAX_BATCH_STRING_BYTES: usize = 1 << 20;

/// Executes one `SELECT` or `SHOW` statement. Returns once its first rows are available.
///
/// `options.parameters` are the values of `$name`. Dropping the stream cancels the statement.
///
/// # Errors
///
/// Fails if `text` is not exactly one valid statement, if `options.access` does not permit it, or
/// if execution fails before the first rows. Later errors end the stream.
pub async fn execute_tabular(
    engine: &Arc<Engine>,
    database: &str,
    text: &str,
    options: RunOptions,
) -> Result<(SchemaRef, BoxStream<'static, Result<RecordBatch>>)> {
    let (context, statement) = prepare_one(engine, database, text, options).await?;
    let mut batches =
        context.spawn(move |context, output| send_batches(context, statement, output));
    let first = batches.try_next().await?.ok_or_else(|| Error::Internal {
        message: "the InfluxQL statement ended without a result".to_owned(),
    })?;
    let schema = first.schema();
    let first: Option<Result<RecordBatch>> = (first.num_rows() > 0).then_some(Ok(first));
    Ok((schema, futures::stream::iter(first).chain(batches).boxed()))
}

/// Like [`execute_tabular`], but returns the table in `format`. Errors of the execution, even early
/// ones, are items of the stream.
///
/// # Errors
///
/// Fails if `text` is not exactly one valid statement, or if `options.access` does not permit it.
pub async fn encode_tabular(
    engine: &Arc<Engine>,
    database: &str,
    text: &str,
    options: RunOptions,
    format: Format,
) -> Result<BoxStream<'static, Result<Vec<u8>>>> {
    let (context, statement) = prepare_one(engine, database, text, options).await?;
    Ok(context.spawn(move |context, output| send_encoded(context, statement, format, output)))
}

async fn prepare_one(
    engine: &Arc<Engine>,
    database: &str,
    text: &str,
    options: RunOptions,
) -> Result<(Context, Statement)> {
    let scope = Scope {
        database: database.to_owned(),
        policy: String::new(),
    };
    let (context, mut statements) = prepare(engine, scope, text, options).await?;
    match (statements.pop(), statements.is_empty()) {
        (Some(Statement::CreateDatabase { .. }), _) => Err(Error::NotAllowed {
            statement: "CREATE DATABASE".to_owned(),
            hint: "send it to /query or /sql".to_owned(),
        }),
        (Some(Statement::DropDatabase(_)), _) => Err(Error::NotAllowed {
            statement: "DROP DATABASE".to_owned(),
            hint: "send it to /query or /sql".to_owned(),
        }),
        (Some(Statement::RetentionPolicy(change)), _) => Err(Error::NotAllowed {
            statement: change.statement_name().to_owned(),
            hint: "send it to /query".to_owned(),
        }),
        (Some(Statement::Delete(_) | Statement::DropMeasurement(_)), _) => Err(Error::NotAllowed {
            statement: "Deleting with InfluxQL".to_owned(),
            hint: "send the statement to /query, or use SQL".to_owned(),
        }),
        (Some(Statement::SelectInto(_)), _) => Err(Error::NotAllowed {
            statement: "SELECT INTO".to_owned(),
            hint: "send it to /query, or use INSERT … SELECT in SQL".to_owned(),
        }),
        (Some(Statement::ContinuousQuery(change)), _) => Err(Error::NotAllowed {
            statement: change.statement_name().to_owned(),
            hint: "send it to /query".to_owned(),
        }),
        (Some(statement), true) => Ok((context, statement)),
        _ => Err(Error::sql(
            "expected exactly one InfluxQL statement: send each separately, or use /query",
        )),
    }
}

async fn send_batches(
    context: Context,
    statement: Statement,
    output: Output<RecordBatch>,
) -> Result<()> {
    let mut table = TableCursor::open(&context, &statement).await?;
    // The first batch carries the schema, so it is sent even if it is empty.
    output.send(table.next_batch(&context).await?).await?;
    loop {
        let batch = table.next_batch(&context).await?;
        if batch.num_rows() == 0 {
            return Ok(());
        }
        output.send(batch).await?;
    }
}

async fn send_encoded(
    context: Context,
    statement: Statement,
    format: Format,
    output: Output<Vec<u8>>,
) -> Result<()> {
    let mut table = TableCursor::open(&context, &statement).await?;
    let mut encoder = format.encoder(&table.schema)?;
    // The bytes of a batch wait for the next one, so that a small result is sent in one piece.
    let mut bytes = Vec::new();
    loop {
        let batch = table.next_batch(&context).await?;
        if batch.num_rows() == 0 {
            bytes.extend(encoder.finish()?);
            return output.send(bytes).await;
        }
        let complete = std::mem::replace(&mut bytes, encoder.encode_batch(&batch)?);
        if !complete.is_empty() {
            output.send(complete).await?;
        }
    }
}

/// The part of a series or a row that a column of the table shows.
#[derive(Clone, Copy)]
enum Origin {
    Measurement,
    Time,
    Tag(usize),
    Value(usize),
}

/// Converts the series of a result to batches.
struct TableCursor {
    result: StatementResult,
    schema: SchemaRef,
    /// One for each field of `schema`.
    origins: Vec<Origin>,
    /// The rows of the current piece that are not in a batch yet.
    current: Option<(SeriesKey, std::vec::IntoIter<Row>)>,
}

impl TableCursor {
    async fn open(context: &Context, statement: &Statement) -> Result<TableCursor> {
        let mut shows = ShowExecutor::new(context);
        let result = start(context, statement, &mut shows).await?;

        let mut fields = Vec::new();
        let mut origins = Vec::new();
        let mut add = |name: &str, data_type: DataType, origin: Origin| {
            fields.push(Field::new(name, data_type, true));
            origins.push(origin);
        };

        let shape = &result.shape;
        if matches!(statement, Statement::ShowDatabases) {
            add("iox::database", DataType::Utf8, Origin::Value(0));
        } else {
            if !matches!(statement, Statement::ShowRetentionPolicies { .. }) {
                add("iox::measurement", DataType::Utf8, Origin::Measurement);
            }
            if let Some(name) = &shape.time {
                add(
                    name,
                    DataType::Timestamp(TimeUnit::Nanosecond, None),
                    Origin::Time,
                );
            }
            for (index, tag) in shape.tags.iter().enumerate() {
                if shape.columns.iter().all(|column| column.name != *tag) {
                    add(tag, DataType::Utf8, Origin::Tag(index));
                }
            }
            for (index, column) in shape.columns.iter().enumerate() {
                add(&column.name, data_type(column.kind), Origin::Value(index));
            }
        }

        Ok(TableCursor {
            result,
            schema: Arc::new(Schema::new(fields)),
            origins,
            current: None,
        })
    }

    /// Returns the next batch. It is empty only at the end of the result.
    async fn next_batch(&mut self, context: &Context) -> Result<RecordBatch> {
        let mut columns: Vec<Vec<Value>> = vec![Vec::new(); self.origins.len()];
        let mut row_count = 0;
        let mut string_bytes = 0;
        while row_count < BATCH_ROWS && string_bytes < MAX_BATCH_STRING_BYTES {
            if let Some((key, rows)) = &mut self.current
                && let Some(row) = rows.next()
            {
                for (column, origin) in columns.iter_mut().zip(&self.origins) {
                    let value = match *origin {
                        Origin::Measurement => Value::String(key.measurement.clone()),
                        Origin::Time => Value::Integer(row.time),
                        Origin::Tag(index) if key.tags[index].is_empty() => Value::Null,
                        Origin::Tag(index) => Value::String(key.tags[index].clone()),
                        Origin::Value(index) => row.values[index].clone(),
                    };
                    string_bytes += value.as_str().map_or(0, str::len);
                    column.push(value);
                }
                row_count += 1;
            } else if let Some(series) = self.result.next(context).await? {
                self.current = Some((series.key, series.rows.into_iter()));
            } else {
                break;
            }
        }

        let mut arrays = Vec::with_capacity(columns.len());
        for (field, values) in self.schema.fields().iter().zip(&columns) {
            arrays.push(to_array(field.data_type(), values));
            check_current()?;
        }
        Ok(RecordBatch::try_new(self.schema.clone(), arrays).map_err(DataFusionError::from)?)
    }
}
