//! The Arrow decoder: each row of an IPC stream is one point of a fixed table.
//!
//! `ipc` reads the stream and `cells` casts its columns. Names are resolved once per body, and
//! `checks` keeps rows from overwriting each other. `fast_path` appends the rows that fit their table
//! by columns. The mapping of types is specified in `docs/reference/writing.md`.

mod cells;
mod checks;
mod fast_path;
mod ipc;
#[cfg(test)]
mod tests;

use arrow::array::{Array, RecordBatch};
use arrow::datatypes::{DataType, Schema};
use hashbrown::HashSet;
use model::Timestamp;
use model::schema::TIME_COLUMN;

use self::cells::Cells;
use self::checks::RowChecks;
use self::fast_path::FastPath;
pub(crate) use self::ipc::encode;
use self::ipc::invalid;
use crate::error::Error;
use crate::mapping::{Duplicates, Mapping, NO_DEVICE_TAG, TimeParser};
use crate::rows::line_error::LineError;
use crate::rows::record::{Record, Span, Value};
use crate::rows::{Decoder, MAX_ORIGINAL_LINE_BYTES, Precision, RecordSink};

/// Number of values that are cast at a time. A value of one bit can become a string view.
const SLICE_VALUES: usize = 1 << 17;
/// Minimum number of rows that are cast at a time, which amortizes the cost per column.
const MIN_SLICE_ROWS: usize = 16;

/// Decodes an Arrow IPC stream without buffer compression.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArrowDecoder {
    /// The table of all rows.
    pub table: String,
    /// The columns that are tags, in addition to the routing tag and the table's tags.
    pub tag_columns: Vec<String>,
    /// The column that is stored in the device tag, and that every row must have.
    pub device_column: Option<String>,
    /// The column with the timestamps. Rows without one get the arrival time. The column must
    /// exist, unless it is called `time`.
    pub time_column: String,
    /// The position from which all columns are fields, even if a tag has the same name.
    pub first_field: Option<usize>,
    /// `None` for the rows of a statement, which has applied its own rules.
    pub rules: Option<BodyRules>,
}

/// The options by which the rows of a client's stream are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BodyRules {
    duplicates: Duplicates,
    allows_no_tags: bool,
}

impl ArrowDecoder {
    /// Creates a decoder for `table` with no declared tags and the time column `time`.
    pub fn new(table: &str) -> ArrowDecoder {
        ArrowDecoder {
            table: table.to_owned(),
            tag_columns: Vec::new(),
            device_column: None,
            time_column: TIME_COLUMN.to_owned(),
            first_field: None,
            rules: None,
        }
    }

    /// Creates a decoder for a client's stream. Of `mapping`, it takes `device_key`, `tags`,
    /// `time_key` and `duplicates`.
    pub fn with_mapping(table: &str, mapping: Mapping) -> ArrowDecoder {
        ArrowDecoder {
            tag_columns: mapping.tags,
            device_column: mapping.device_key,
            time_column: mapping.time_key.unwrap_or_else(|| TIME_COLUMN.to_owned()),
            rules: Some(BodyRules {
                duplicates: mapping.duplicates.unwrap_or_default(),
                allows_no_tags: mapping.allows_no_tags,
            }),
            ..ArrowDecoder::new(table)
        }
    }
}

impl Decoder for ArrowDecoder {
    fn decode(&self, body: &[u8], sink: &mut RecordSink<'_>) -> Result<(), Error> {
        let schema = ipc::open(body)?.schema();
        let names: Vec<&str> = schema
            .fields()
            .iter()
            .map(|field| field.name().as_str())
            .collect();
        let mut checks = self
            .rules
            .map(|rules| RowChecks::new(self, rules, body, names.len(), sink));
        let spelling = checks
            .as_ref()
            .and_then(|checks| checks.find_device_spelling(&names));
        let layout = Layout::new(self, &schema, spelling, sink)?;
        if let Some(checks) = &checks {
            checks.check_tag_names(&layout)?;
        }

        let mut shared_bytes = ipc::viewed_bytes(body, &schema)?;
        sink.ensure_can_fit(shared_bytes)?;
        layout.for_each_slice(body, |slice| {
            shared_bytes += dictionary_bytes(&slice.columns);
            sink.ensure_can_fit(shared_bytes)?;
            layout.append_rows(slice, checks.as_mut(), sink);
            Ok(!sink.is_done())
        })?;

        if let Some(checks) = checks {
            checks.finish(sink);
        }
        Ok(())
    }

    fn settings(&self) -> Vec<&str> {
        let mut settings = vec!["arrow", self.table.as_str(), self.time_column.as_str()];
        settings.extend(self.tag_columns.iter().map(String::as_str));
        if let Some(column) = &self.device_column {
            settings.extend(["device_key", column]);
        }
        if let Some(rules) = self
            .rules
            .filter(|rules| rules.duplicates != Duplicates::Reject)
        {
            settings.extend(["duplicates", rules.duplicates.as_str()]);
        }
        settings
    }
}

/// Reads the first batch of an untrusted IPC stream, or an empty one if it has only a schema.
///
/// # Errors
///
/// Fails if the stream is malformed, if a type cannot be stored, or if validating its strings would
/// take much longer than reading it.
pub fn read_batch(body: &[u8]) -> Result<RecordBatch, Error> {
    /// Number of times that string views may refer to each byte, on average.
    const MAX_VIEW_EXPANSION: u64 = 64;

    let mut reader = ipc::open(body)?;
    let schema = reader.schema();
    for field in schema.fields() {
        ensure_supported(field.name(), field.data_type())?;
    }
    if ipc::viewed_bytes(body, &schema)? > body.len() as u64 * MAX_VIEW_EXPANSION {
        return Err(invalid(
            "the string views repeat too much text: send plain strings",
        ));
    }

    let batch = ipc::next_batch(&mut reader)?.unwrap_or_else(|| RecordBatch::new_empty(schema));
    if batch.num_rows() > body.len() {
        return Err(invalid(
            "the stream has more rows than bytes: add a time column",
        ));
    }
    Ok(batch)
}

fn ensure_supported(name: &str, data_type: &DataType) -> Result<(), Error> {
    if cells::is_supported(data_type) {
        return Ok(());
    }
    Err(invalid(format!(
        "column '{name:.255}' has the unsupported type {data_type}: cast it to a number or a \
         string, or leave it out"
    )))
}

#[derive(Clone, Copy)]
enum Role {
    /// The timestamp, with the unit of its numbers.
    Time(Precision),
    Tag,
    Field,
}

/// A column of one batch.
struct BatchColumn {
    name: Span,
    role: Role,
    cells: Cells,
}

/// Consecutive rows of a stream.
struct Slice {
    columns: Vec<BatchColumn>,
    rows: usize,
    /// The number of rows before them in the stream.
    preceding_rows: usize,
}

/// Returns the total length of the text that the dictionary columns expand to.
fn dictionary_bytes(columns: &[BatchColumn]) -> u64 {
    let expanded = columns.iter().map(|column| match &column.cells {
        Cells::Dictionary(dictionary) => dictionary.expanded_bytes(),
        _ => 0,
    });
    expanded.sum()
}

/// Copies a string into `record`, unless that would exceed `max_bytes`.
#[inline]
fn copy_text(record: &mut Record, text: &str, max_bytes: usize) -> Result<Value, LineError> {
    if record.copied_bytes() + text.len() > max_bytes {
        return Err(LineError::record_too_long(max_bytes));
    }
    Ok(Value::Str(record.copy(text)))
}

/// The names and roles of the columns of a stream.
struct Layout {
    /// The table name and all column names. It is the source text of every record.
    names: String,
    table: Span,
    columns: Vec<(Span, Role)>,
    /// The name of the device tag, if every row must have it.
    device_tag: Option<Span>,
    arrival: Timestamp,
}

impl Layout {
    /// `device_spelling` is the column that stands for the device tag without `device_key`, and that
    /// tag.
    fn new(
        decoder: &ArrowDecoder,
        schema: &Schema,
        device_spelling: Option<(&str, &str)>,
        sink: &mut RecordSink<'_>,
    ) -> Result<Layout, Error> {
        let mut tags: HashSet<&str> = sink.implied_tags(&decoder.table).into_iter().collect();
        tags.extend(decoder.tag_columns.iter().map(String::as_str));

        let device = match &decoder.device_column {
            None => device_spelling,
            Some(column) if schema.index_of(column).is_err() => {
                return Err(invalid(format!(
                    "the stream has no column '{column:.255}': correct device_key"
                )));
            }
            Some(column) => {
                let tag = sink.device_tag(&decoder.table);
                Some((column.as_str(), tag.ok_or_else(|| invalid(NO_DEVICE_TAG))?))
            }
        };

        let time_column = &decoder.time_column;
        if time_column != TIME_COLUMN && schema.column_with_name(time_column).is_none() {
            return Err(invalid(format!(
                "missing time: the stream has no column '{time_column:.255}'; correct time_key"
            )));
        }

        let mut device_tag = None;
        let mut names = decoder.table.clone();
        let mut columns = Vec::new();
        let mut seen: HashSet<(&str, bool)> = HashSet::new();
        for (position, field) in schema.fields().iter().enumerate() {
            let name = field.name().as_str();
            ensure_supported(name, field.data_type())?;
            let is_field = decoder.first_field.is_some_and(|first| position >= first);
            if !seen.insert((name, is_field)) {
                return Err(invalid(format!(
                    "column '{name:.255}' occurs twice: rename one of them"
                )));
            }

            let is_device = device.is_some_and(|(column, _)| name == column);
            let displaced;
            let name = match device {
                Some((_, tag)) if is_device => tag,
                Some((_, tag)) if name == tag => {
                    displaced = format!("{tag}_field");
                    &displaced
                }
                _ => name,
            };

            let role = if is_device {
                Role::Tag
            } else if is_field {
                Role::Field
            } else if name == decoder.time_column {
                Role::Time(sink.options().precision)
            } else if tags.contains(name) {
                Role::Tag
            } else {
                Role::Field
            };
            let mut span = Span::new(names.len(), names.len() + name.len());
            span.column = sink.column_index(&decoder.table, name);
            names.push_str(name);
            columns.push((span, role));
            device_tag = device_tag.or(is_device.then_some(span));
        }

        Ok(Layout {
            names,
            table: Span::new(0, decoder.table.len()),
            columns,
            device_tag: device_tag.filter(|_| decoder.device_column.is_some()),
            arrival: sink.options().arrival,
        })
    }

    /// Calls `visit` with the rows of `body` in order, until it returns `false`.
    fn for_each_slice(
        &self,
        body: &[u8],
        mut visit: impl FnMut(&Slice) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let mut reader = ipc::open(body)?;
        let slice_rows = (SLICE_VALUES / self.columns.len().max(1)).max(MIN_SLICE_ROWS);
        let mut preceding_rows = 0;
        while let Some(batch) = ipc::next_batch(&mut reader)? {
            // The parser allocates one generated timestamp per byte of the body.
            if batch.num_rows() > body.len() - preceding_rows {
                return Err(invalid(
                    "the stream has more rows than bytes: add a time column",
                ));
            }

            for start in (0..batch.num_rows()).step_by(slice_rows) {
                let rows = slice_rows.min(batch.num_rows() - start);
                let slice = Slice {
                    columns: self.cast_columns(&batch.slice(start, rows))?,
                    rows,
                    preceding_rows,
                };
                if !visit(&slice)? {
                    return Ok(());
                }
                preceding_rows += rows;
            }
        }
        Ok(())
    }

    fn append_rows(
        &self,
        slice: &Slice,
        mut checks: Option<&mut RowChecks<'_>>,
        sink: &mut RecordSink<'_>,
    ) {
        let mut fast_path = FastPath::bind(self, slice, sink);
        for row in 0..slice.rows {
            let number = slice.preceding_rows + row + 1;
            let appended = fast_path
                .as_mut()
                .and_then(|path| path.try_append(row, number, checks.as_deref_mut(), sink));
            if appended.is_none() {
                if let Some(path) = &mut fast_path {
                    path.end_run(sink);
                }
                self.append_record(&slice.columns, row, number, checks.as_deref_mut(), sink);
            }
            if sink.is_done() {
                break;
            }
        }
        if let Some(path) = &mut fast_path {
            path.end_run(sink);
        }
    }

    /// Appends or rejects `row` of `columns`, which is row `number` of the stream.
    fn append_record(
        &self,
        columns: &[BatchColumn],
        row: usize,
        number: usize,
        checks: Option<&mut RowChecks<'_>>,
        sink: &mut RecordSink<'_>,
    ) {
        let max_bytes = sink.options().limits.line_bytes;
        let mut filled = self.fill(sink.begin_record(), columns, row, max_bytes);
        if let Some(checks) = checks {
            filled = filled.and_then(|()| checks.check(self, number, sink));
        }
        if let Err(error) = filled.and_then(|()| sink.append(&self.names, number)) {
            let original = if sink.reports_rejections() {
                self.describe(columns, row)
            } else {
                String::new()
            };
            sink.reject(original.as_bytes(), number, error);
        }
    }

    fn cast_columns(&self, batch: &RecordBatch) -> Result<Vec<BatchColumn>, Error> {
        let mut columns = Vec::with_capacity(self.columns.len());
        for (&(name, role), array) in self.columns.iter().zip(batch.columns()) {
            if *array.data_type() == DataType::Null || array.null_count() == array.len() {
                continue;
            }
            let cast = match role {
                Role::Time(default) => {
                    Cells::time(array, default).map(|(cells, unit)| (cells, Role::Time(unit)))
                }
                Role::Tag => Cells::text(array).map(|cells| (cells, role)),
                Role::Field => Cells::field(array).map(|cells| (cells, role)),
            };
            let (cells, role) = cast
                .map_err(|error| invalid(format!("column '{:.255}': {error}", self.name(name))))?;
            columns.push(BatchColumn { name, role, cells });
        }
        Ok(columns)
    }

    /// Fills an empty record with one row.
    #[inline]
    fn fill(
        &self,
        record: &mut Record,
        columns: &[BatchColumn],
        row: usize,
        max_bytes: usize,
    ) -> Result<(), LineError> {
        record.table = self.table;
        for BatchColumn { name, role, cells } in columns {
            if cells.is_null(row) {
                continue;
            }
            let value = match cells {
                Cells::F64(array) if array.value(row).is_finite() => Value::F64(array.value(row)),
                Cells::F64(array) => {
                    return Err(LineError::parse(format!(
                        "field '{:.255}' is {}: only finite numbers are stored; use NULL",
                        self.name(*name),
                        array.value(row)
                    )));
                }
                Cells::I64(array) => Value::I64(array.value(row)),
                Cells::U64(array) => Value::U64(array.value(row)),
                Cells::Bool(array) => Value::Bool(array.value(row)),
                Cells::Str(array) => copy_text(record, array.value(row), max_bytes)?,
                Cells::View(array) => copy_text(record, array.value(row), max_bytes)?,
                Cells::Dictionary(texts) => copy_text(record, texts.value(row), max_bytes)?,
            };

            match (*role, value) {
                (Role::Field, _) => record.fields.push((*name, value)),
                (Role::Tag | Role::Time(_), Value::Str(text)) if text.bytes() == 0 => {}
                (Role::Tag, Value::Str(text)) => record.tags.push((*name, text)),
                (Role::Time(unit), Value::Str(text)) => {
                    let times = TimeParser {
                        format: None,
                        zone: None,
                        precision: unit,
                        now: self.arrival,
                    };
                    let text = record.text(&self.names, text);
                    let time = times.parse(text).map_err(|error| {
                        LineError::parse(format!("invalid time '{text:.64}': {error}"))
                    })?;
                    record.time = Some((time.earliest().0, Precision::Nanosecond));
                }
                (Role::Time(unit), Value::I64(raw)) => record.time = Some((raw, unit)),
                _ => unreachable!("tags are cast to text, and times to text or integers"),
            }
        }

        let lacks = |tag: Span| {
            record
                .tags
                .iter()
                .all(|(name, _)| name.start() != tag.start())
        };
        if self.device_tag.is_some_and(lacks) {
            return Err(LineError::parse(
                "missing device: the row has no value in the column of device_key; give it one"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    fn name(&self, span: Span) -> &str {
        span.text(&self.names, "")
    }

    /// Formats a row as `name=value,…` for the report of a rejection.
    fn describe(&self, columns: &[BatchColumn], row: usize) -> String {
        let present = columns.iter().filter(|column| !column.cells.is_null(row));
        let pairs: Vec<String> = present
            .take(MAX_ORIGINAL_LINE_BYTES / 4)
            .map(|column| {
                format!(
                    "{:.255}={}",
                    self.name(column.name),
                    column.cells.describe(row)
                )
            })
            .collect();
        pairs.join(",")
    }
}
