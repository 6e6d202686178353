//! Executes a request to InfluxDB 1's `/query` and writes its response.
//!
//! ```text
//! {"results": [{"statement_id": 0, "series": [{"name", "tags", "columns", "values"}, …]}, …]}
//! ```
//!
//! A plain response is buffered, so that a late error can still replace a statement's series. A
//! chunked response is streamed as one such document per chunk, with `"partial": true` on a series
//! or a result that continues in the next one.

use std::num::{NonZeroU64, NonZeroUsize};
use std::ops::Range;
use std::sync::Arc;

use futures::stream::BoxStream;
use query::output::cells::{Cell, DisplayZone};
use query::{Engine, Error, Result, RunOptions};
use sql::runtime::cancel::check_current;

use crate::context::{Context, Output};
use crate::encoder::{Encoder, Encoding, PART_BYTES};
use crate::execute::{prepare, start};
use crate::plan::Scope;
use crate::series::{Series, SeriesBatch, SeriesKey, Shape};
use crate::show::ShowExecutor;
use crate::syntax::{Statement, Value};

/// Maximum size of one item of the output stream.
const MAX_ITEM_BYTES: usize = 2 * PART_BYTES;

/// The form of a response from `/query`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResponseFormat {
    /// JSON or MessagePack.
    pub encoding: Encoding,
    /// If set, times are integers in units of this many nanoseconds.
    pub epoch_ns: Option<NonZeroU64>,
    /// If set, the response is streamed in chunks of at most this many rows.
    pub chunk_rows: Option<NonZeroUsize>,
}

/// The parsed and authorized statements of one request.
pub struct InfluxQuery {
    context: Context,
    statements: Vec<Statement>,
}

impl InfluxQuery {
    /// Parses semicolon-separated statements. `database` and `policy`, which may be empty, apply to
    /// measurements that name none. `options.parameters` are the values of `$name`.
    ///
    /// # Errors
    ///
    /// Fails if a statement is malformed or not supported, or if `options.access` does not permit
    /// it.
    pub async fn parse(
        engine: &Arc<Engine>,
        database: &str,
        policy: &str,
        text: &str,
        options: RunOptions,
    ) -> Result<InfluxQuery> {
        let scope = Scope {
            database: database.to_owned(),
            policy: policy.to_owned(),
        };
        let (context, statements) = prepare(engine, scope, text, options).await?;
        Ok(InfluxQuery {
            context,
            statements,
        })
    }

    /// Returns the name of the first statement that changes something even in a read-only request,
    /// because InfluxDB's clients send it with `GET`.
    pub fn change_allowed_with_get(&self) -> Option<&'static str> {
        self.statements
            .iter()
            .find_map(|statement| match statement {
                Statement::CreateDatabase { .. } => Some("CREATE DATABASE"),
                Statement::SelectInto(_) => Some("SELECT INTO"),
                Statement::ContinuousQuery(change) => Some(change.statement_name()),
                _ => None,
            })
    }

    /// Executes the statements in order and returns the body of the response.
    ///
    /// An invalid statement is reported in its entry of `results`, and later ones still run unless
    /// they can remove data. Any other failure, such as a timeout or an unavailable shard, ends the
    /// stream with an error.
    pub fn execute(self, format: ResponseFormat) -> BoxStream<'static, Result<Vec<u8>>> {
        let InfluxQuery {
            context,
            statements,
        } = self;
        context.spawn(move |context, output| respond(context, statements, format, output))
    }
}

async fn respond(
    context: Context,
    statements: Vec<Statement>,
    format: ResponseFormat,
    output: Output<Vec<u8>>,
) -> Result<()> {
    let mut shows = ShowExecutor::new(&context);
    let mut writer = ResponseWriter::new(format);
    let mut has_failed = false;
    for statement in &statements {
        if has_failed && statement.can_remove_data() {
            writer.end_statement(Some("not executed"));
            continue;
        }

        let written = write_series(&context, statement, &mut shows, &mut writer, &output).await;
        let error = match written {
            Ok(()) => None,
            // InfluxDB's wording has no quotes.
            Err(Error::DatabaseNotFound { name }) => Some(format!("database not found: {name}")),
            Err(error @ (Error::Sql { .. } | Error::TooLarge { .. })) => Some(error.to_string()),
            Err(error) => return Err(error),
        };
        has_failed |= error.is_some();
        writer.end_statement(error.as_deref());
    }
    if format.chunk_rows.is_none() || statements.is_empty() {
        writer.end_document();
    }
    writer.send(&output).await
}

async fn write_series(
    context: &Context,
    statement: &Statement,
    shows: &mut ShowExecutor<'_>,
    writer: &mut ResponseWriter,
    output: &Output<Vec<u8>>,
) -> Result<()> {
    let mut result = start(context, statement, shows).await?;
    writer.shape = result.shape.clone();
    writer.warning = result.warning.take();
    let zone = result
        .shape
        .zone
        .map_or(DisplayZone::Utc, DisplayZone::Local);
    writer.rows.encoder.set_zone(zone);

    if let Some(mut projection) = result.as_projection() {
        while let Some(mut batch) = projection.next(context).await? {
            for (key, rows) in std::mem::take(&mut batch.series) {
                writer.push_columns(key, &batch, rows)?;
                writer.send(output).await?;
            }
        }
        return Ok(());
    }
    while let Some(series) = result.next(context).await? {
        writer.push(series)?;
        writer.send(output).await?;
    }
    Ok(())
}

/// Encoded elements of an array whose length is not known yet.
struct Elements {
    encoder: Encoder,
    len: usize,
}

impl Elements {
    /// Starts another element, and returns the encoder to write it to.
    fn add(&mut self) -> &mut Encoder {
        self.len += 1;
        self.encoder.split_if_full();
        &mut self.encoder
    }

    fn clear(&mut self) {
        self.encoder.take_parts();
        self.len = 0;
    }

    /// Writes the array to `parent` under `key`, and starts a new one.
    fn move_to(&mut self, key: &str, parent: &mut Encoder) {
        parent.key(key);
        parent.array(std::mem::take(&mut self.len), &mut self.encoder);
    }
}

/// Builds the documents of a response from the inside out.
struct ResponseWriter {
    format: ResponseFormat,
    statement_id: i64,
    shape: Arc<Shape>,
    warning: Option<String>,
    /// The series that `rows` belong to.
    key: Option<SeriesKey>,
    rows: Elements,
    series: Elements,
    results: Elements,
    /// Complete documents that have not been sent.
    documents: Encoder,
}

impl ResponseWriter {
    fn new(format: ResponseFormat) -> ResponseWriter {
        let elements = || Elements {
            encoder: Encoder::new(format.encoding),
            len: 0,
        };
        ResponseWriter {
            format,
            statement_id: 0,
            shape: Arc::default(),
            warning: None,
            key: None,
            rows: elements(),
            series: elements(),
            results: elements(),
            documents: Encoder::new(format.encoding),
        }
    }

    fn push(&mut self, series: Series) -> Result<()> {
        self.continue_series(series.key);
        for row in series.rows {
            self.push_row(row.time, &row.values, Value::as_cell)?;
        }
        Ok(check_current()?)
    }

    fn push_columns(
        &mut self,
        key: SeriesKey,
        batch: &SeriesBatch,
        rows: Range<usize>,
    ) -> Result<()> {
        self.continue_series(key);
        for row in rows {
            self.push_row(
                batch.time(row),
                &batch.columns,
                #[inline(always)]
                |column| column.get(row),
            )?;
        }
        Ok(check_current()?)
    }

    /// Sets the series of the following rows, and ends the current one if it is another.
    fn continue_series(&mut self, key: SeriesKey) {
        if self.key.as_ref().is_some_and(|current| *current != key) {
            self.end_series(false);
            self.end_chunk();
        }
        self.key = Some(key);
    }

    fn push_row<'a, T>(
        &mut self,
        time: i64,
        columns: &'a [T],
        cell_of: impl Fn(&'a T) -> Cell<'a>,
    ) -> Result<()> {
        if self
            .format
            .chunk_rows
            .is_some_and(|max| max.get() == self.rows.len)
        {
            self.end_series(true);
            self.end_chunk();
            check_current()?;
        }

        let time = self
            .shape
            .time
            .as_ref()
            .map(|_| match self.format.epoch_ns {
                None => Cell::time(time, 1),
                Some(unit) => Cell::Integer(time / i64::try_from(unit.get()).unwrap_or(i64::MAX)),
            });
        self.rows.add().row(time, columns, cell_of)
    }

    fn end_series(&mut self, is_partial: bool) {
        let Some(key) = &self.key else { return };
        let shape = &self.shape;
        let encoder = self.series.add();
        let has_name = !key.measurement.is_empty();
        let has_tags = !key.tags.is_empty();
        encoder
            .open_map(2 + usize::from(has_name) + usize::from(has_tags) + usize::from(is_partial));

        if has_name {
            encoder.key("name");
            encoder.string(&key.measurement);
        }
        if has_tags {
            encoder.key("tags");
            encoder.open_map(key.tags.len());
            for (name, value) in shape.tags.iter().zip(&key.tags) {
                encoder.key(name);
                encoder.string(value);
            }
            encoder.close_map();
        }

        encoder.key("columns");
        encoder.open_array(usize::from(shape.time.is_some()) + shape.columns.len());
        if let Some(name) = &shape.time {
            encoder.string(name);
        }
        shape
            .columns
            .iter()
            .for_each(|column| encoder.string(&column.name));
        encoder.close_array();

        self.rows.move_to("values", encoder);
        close_entry(encoder, is_partial);
    }

    /// In a chunked response, ends a document whose statement has more rows.
    fn end_chunk(&mut self) {
        if self.format.chunk_rows.is_some() {
            self.end_result(None, true);
            self.end_document();
        }
    }

    /// Ends the current statement. An error replaces the series that have not been sent.
    fn end_statement(&mut self, error: Option<&str>) {
        self.end_series(false);
        if error.is_some() {
            self.series.clear();
        }
        self.end_result(error, false);
        if self.format.chunk_rows.is_some() {
            self.end_document();
        }
        self.key = None;
        self.statement_id += 1;
    }

    fn end_result(&mut self, error: Option<&str>, is_partial: bool) {
        let has_series = self.series.len > 0;
        let warning = self.warning.take();
        let optional_keys = [has_series, warning.is_some(), error.is_some(), is_partial];
        let encoder = self.results.add();
        encoder.open_map(1 + optional_keys.into_iter().filter(|has_key| *has_key).count());
        encoder.key("statement_id");
        encoder.cell(Cell::Integer(self.statement_id));
        if has_series {
            self.series.move_to("series", encoder);
        }
        if let Some(text) = warning {
            encoder.key("messages");
            encoder.open_array(1);
            encoder.open_map(2);
            encoder.key("level");
            encoder.string("warning");
            encoder.key("text");
            encoder.string(&text);
            encoder.close_map();
            encoder.close_array();
        }
        if let Some(error) = error {
            encoder.key("error");
            encoder.string(error);
        }
        close_entry(encoder, is_partial);
    }

    fn end_document(&mut self) {
        self.documents.split_if_full();
        self.documents.open_map(1);
        self.results.move_to("results", &mut self.documents);
        self.documents.close_map();
        self.documents.end_document();
    }

    /// Sends the complete documents. They stay charged to the request while the client reads them.
    async fn send(&mut self, output: &Output<Vec<u8>>) -> Result<()> {
        for part in self.documents.take_parts() {
            if part.len() <= MAX_ITEM_BYTES {
                output.send(part).await?;
                continue;
            }
            for item in part.chunks(MAX_ITEM_BYTES) {
                output.send(item.to_vec()).await?;
            }
        }
        Ok(())
    }
}

/// Closes the map of a series or a result.
fn close_entry(encoder: &mut Encoder, is_partial: bool) {
    if is_partial {
        encoder.key("partial");
        encoder.cell(Cell::Boolean(true));
    }
    encoder.close_map();
}

impl Value {
    fn as_cell(&self) -> Cell<'_> {
        match self {
            Value::Null => Cell::Null,
            Value::Float(value) => Cell::Float(*value),
            Value::Integer(value) => Cell::Integer(*value),
            Value::Unsigned(value) => Cell::Unsigned(*value),
            Value::String(text) => Cell::Text(text),
            Value::Boolean(value) => Cell::Boolean(*value),
        }
    }
}
