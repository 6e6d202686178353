//! The body of one request: the first rows that fit, as gzipped line protocol.
//!
//! Line protocol cannot express every name and tag value. An alluvium target gets such rows as Arrow,
//! in a request of their own. A row that no format delivers unchanged is rejected.

use std::cell::LazyCell;
use std::io::Write;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::{DataType, TimestampNanosecondType};
use arrow::error::ArrowError;
use arrow::ipc::writer::StreamWriter;
use cluster::replication::{Failure, FailureClass, PassBatch, Receipt, Rejection};
use flate2::Compression;
use flate2::write::GzEncoder;
use model::schema::{DEFAULT_ROUTING_TAG, REPLICATION_STATUS_TABLE};
use model::{TableSchema, Timestamp};
use query::output::lines::{LineWriter, Spelling};

use super::own_status::OwnStatus;
use super::{Product, influxdb};

/// Maximum size of the names of an Arrow body's tags. They are in its URL, where escaping can triple
/// them, and a target accepts 64 KiB of headers.
const MAX_ARROW_TAG_BYTES: usize = 16 << 10;

/// The format of a body.
pub(super) enum Format {
    Lines,
    /// An Arrow stream with rows of `table`. `tags` has the names of its tags, separated by commas.
    Arrow {
        table: Arc<str>,
        tags: String,
    },
}

/// A row of the input, and its place in a body.
pub(super) struct Record {
    /// Its position among all rows of the input.
    pub row: usize,
    /// The position of its batch.
    batch: usize,
    time: Timestamp,
    /// The number by which the target's errors refer to it.
    pub line_number: usize,
    /// The size of the body up to its end, before compression.
    end: usize,
}

pub(super) struct Body {
    pub format: Format,
    pub gzip: Vec<u8>,
    /// Its lines, unless the target is alluvium. The errors of InfluxDB quote them.
    text: String,
    /// The number of leading rows of the input that it accounts for. Those without a value have no
    /// record.
    pub rows: usize,
    /// The rows that it contains.
    pub records: Vec<Record>,
    /// The rows that this target cannot receive.
    skipped: Vec<Record>,
    /// The table of each batch.
    tables: Vec<Arc<TableSchema>>,
}

impl Body {
    /// Encodes as many leading `rows` as fit in `limit` bytes, and at least one.
    pub(super) fn encode(
        mut rows: Vec<PassBatch>,
        product: Product,
        limit: usize,
        own_status: &OwnStatus,
    ) -> Result<Body, Failure> {
        if rows.iter().any(|rows| own_status.has_probe(rows)) {
            return Err(Failure::new(
                FailureClass::Cycle,
                "its own probe has come back",
            ));
        }
        // Other targets do not name the rejected rows, which are often all rows of one table.
        if product != Product::Alluvium {
            let table = rows.first().map(|rows| rows.table.id);
            rows.truncate(
                rows.iter()
                    .take_while(|rows| Some(rows.table.id) == table)
                    .count(),
            );
        }

        let mut body = Body {
            format: Format::Lines,
            gzip: Vec::new(),
            text: String::new(),
            rows: 0,
            records: Vec::new(),
            skipped: Vec::new(),
            tables: rows.iter().map(|rows| rows.table.clone()).collect(),
        };
        let text = body.push_lines(&rows, product, limit, own_status);
        body.gzip = match rows.first() {
            Some(first) if body.rows == 0 => {
                let stream = body.push_arrow(first, limit, own_status);
                compress(&stream.map_err(|e| Failure::new(FailureClass::Source, e.to_string()))?)
            }
            _ => compress(text.as_bytes()),
        };
        if product != Product::Alluvium {
            body.text = text;
        }
        Ok(body)
    }

    /// Returns the lines of the rows before the limit, or before one that needs Arrow.
    fn push_lines(
        &mut self,
        rows: &[PassBatch],
        product: Product,
        limit: usize,
        own_status: &OwnStatus,
    ) -> String {
        let mut text = String::with_capacity(limit + 4096);
        let mut line_number = 1;
        let mut has_probe = false;
        // The target refuses a body that starts like JSON.
        let starts_like_json = |rows: &PassBatch| rows.table.name.starts_with(['{', '[']);
        if product == Product::Alluvium && rows.iter().any(starts_like_json) {
            text.push_str("#\n");
            line_number += 1;
        }

        for (batch, rows) in rows.iter().enumerate() {
            let mut encoder = LineEncoder::new(rows, product);
            let arrow = LazyCell::new(|| ArrowLimits::new(rows));
            for row in 0..rows.batch.num_rows() {
                let start = text.len();
                let lines = if !own_status.is_echo(rows, row) {
                    encoder.push_row(&mut text, row)
                } else if has_probe {
                    Some(0)
                } else {
                    has_probe = true;
                    text.push_str(&own_status.probe());
                    Some(1)
                };
                let is_full = text.len() > limit && !self.records.is_empty();
                let needs_arrow =
                    lines.is_none() && product == Product::Alluvium && arrow.allows(row);
                if is_full || needs_arrow {
                    text.truncate(start);
                    return text;
                }

                let record = Record {
                    row: self.rows,
                    batch,
                    time: Timestamp(encoder.times[row]),
                    line_number,
                    end: text.len(),
                };
                match lines {
                    Some(0) => {}
                    Some(_) => self.records.push(record),
                    None => self.skipped.push(record),
                }
                line_number += lines.unwrap_or(0);
                self.rows += 1;
            }
        }
        text
    }

    /// Returns an Arrow stream with the leading `rows` that line protocol cannot express.
    fn push_arrow(
        &mut self,
        rows: &PassBatch,
        limit: usize,
        own_status: &OwnStatus,
    ) -> Result<Vec<u8>, ArrowError> {
        let mut encoder = LineEncoder::new(rows, Product::Alluvium);
        let arrow = ArrowLimits::new(rows);
        let mut end = 0;
        for row in 0..rows.batch.num_rows() {
            end += arrow_bytes(&rows.batch, row);
            let is_expressible = own_status.is_echo(rows, row)
                || encoder.push_row(&mut String::new(), row).is_some();
            if is_expressible || !arrow.allows(row) || (end > limit && row > 0) {
                break;
            }
            self.records.push(Record {
                row,
                batch: 0,
                time: Timestamp(encoder.times[row]),
                line_number: row + 1,
                end,
            });
        }
        self.rows = self.records.len();
        assert!(self.rows > 0, "the first row needs Arrow");

        // The target need not have the columns that have no value here.
        let batch = rows.batch.slice(0, self.rows);
        let mut columns = Vec::<(&str, ArrayRef)>::new();
        for (field, array) in batch.schema_ref().fields().iter().zip(batch.columns()) {
            match array.data_type() {
                _ if array.null_count() == array.len() => {}
                DataType::Utf8View => {
                    columns.push((field.name(), arrow::compute::cast(array, &DataType::Utf8)?));
                }
                _ => columns.push((field.name(), array.clone())),
            }
        }
        let is_tag = |name: &&str| {
            rows.table
                .column(name)
                .is_some_and(|column| column.is_tag())
        };
        let tags = Vec::from_iter(columns.iter().map(|(name, _)| *name).filter(is_tag));
        self.format = Format::Arrow {
            table: rows.table.name.clone(),
            tags: tags.join(","),
        };

        let batch = RecordBatch::try_from_iter(columns)?;
        let mut writer = StreamWriter::try_new(Vec::new(), batch.schema_ref())?;
        writer.write(&batch)?;
        writer.into_inner()
    }

    /// Returns the table of a record.
    pub(super) fn table(&self, record: &Record) -> &TableSchema {
        &self.tables[record.batch]
    }

    /// Returns the size of its first `records`, before compression.
    pub(super) fn size_of(&self, records: usize) -> usize {
        let last = self.records.iter().take(records).next_back();
        last.map_or(0, |record| record.end)
    }

    /// Returns the line of each record, without its last line break. The target must not be alluvium.
    pub(super) fn lines(&self) -> impl ExactSizeIterator<Item = &str> {
        let mut start = 0;
        self.records.iter().map(move |record| {
            let start = std::mem::replace(&mut start, record.end);
            &self.text[start..record.end - 1]
        })
    }

    /// Returns the receipt for the rejection of its first `count` records.
    pub(super) fn reject_first(&self, count: usize) -> Receipt {
        let (rejected, rest) = self.records.split_at(count);
        let rows = rest.first().map_or(self.rows, |next| next.row);
        self.receipt(rows, rejected.iter().collect())
    }

    /// Returns the receipt for its first `rows` rows. Status rows do not count as rejected.
    pub(super) fn receipt(&self, rows: usize, rejected: Vec<&Record>) -> Receipt {
        let rejected = rejected.into_iter().chain(&self.skipped);
        let counted = rejected.filter(|record| record.row < rows && !self.is_status(record));
        let rejected = counted.map(|record| Rejection {
            table: self.table(record).id,
            time: record.time,
        });
        Receipt {
            rows,
            rejected: rejected.collect(),
        }
    }

    /// Returns whether a record is the status of another source, which is only passed on.
    pub(super) fn is_status(&self, record: &Record) -> bool {
        &*self.table(record).name == REPLICATION_STATUS_TABLE
    }
}

/// The columns of a batch whose kind the Arrow route would change.
struct ArrowLimits<'a> {
    excluded: Vec<&'a ArrayRef>,
}

impl<'a> ArrowLimits<'a> {
    fn new(rows: &'a PassBatch) -> ArrowLimits<'a> {
        let mut tag_bytes = 0;
        let mut excluded = Vec::new();
        let fields = rows.batch.schema_ref().fields();
        for (field, array) in fields.iter().zip(rows.batch.columns()) {
            if array.null_count() == array.len() {
                continue;
            }
            let name = field.name().as_str();
            let is_excluded = if rows
                .table
                .column(name)
                .is_some_and(|column| column.is_tag())
            {
                // The target splits the list of tags at commas, and trims the parts.
                tag_bytes += name.len() + 1;
                name.contains(',') || name.trim() != name || tag_bytes > MAX_ARROW_TAG_BYTES
            } else {
                name == DEFAULT_ROUTING_TAG
            };
            excluded.extend(is_excluded.then_some(array));
        }
        ArrowLimits { excluded }
    }

    /// Returns whether `row` arrives unchanged.
    fn allows(&self, row: usize) -> bool {
        self.excluded.iter().all(|array| array.is_null(row))
    }
}

/// Returns an upper bound on the bytes that `row` adds to an Arrow stream.
fn arrow_bytes(batch: &RecordBatch, row: usize) -> usize {
    let strings = batch
        .columns()
        .iter()
        .filter_map(|array| array.as_string_view_opt());
    let lengths = strings
        .filter(|array| array.is_valid(row))
        .map(|array| array.value(row).len());
    lengths.sum::<usize>() + 9 * batch.num_columns()
}

pub(super) fn compress(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(bytes.len() / 4), Compression::new(2));
    let written = encoder.write_all(bytes).and_then(|()| encoder.finish());
    written.expect("writing to memory does not fail")
}

/// Writes those rows of one batch as lines that the target reads as they are.
struct LineEncoder<'a> {
    writer: LineWriter<'a>,
    times: &'a [i64],
    /// The fields whose name, or the name of whose table, the target would change.
    excluded: Vec<&'a ArrayRef>,
    product: Product,
}

impl<'a> LineEncoder<'a> {
    fn new(rows: &'a PassBatch, product: Product) -> LineEncoder<'a> {
        let table = &*rows.table.name;
        let tag_count = rows.table.tags().len();
        let times = rows.batch.column(0);
        let names = rows.batch.schema_ref().fields().iter();
        let names = names.map(|field| field.name().as_str());
        let columns = names.zip(rows.batch.columns()).skip(1);
        let fields = columns.clone().skip(tag_count);
        let excluded = fields.filter(|(name, _)| {
            product != Product::Alluvium
                && !(influxdb::keeps_table(table) && influxdb::keeps_field(name))
        });
        let has_unsigned_type = product != Product::InfluxDb1;
        let spelling = Spelling {
            booleans: ["f", "t"],
            unsigned_suffix: if has_unsigned_type { 'u' } else { 'i' },
        };
        LineEncoder {
            writer: LineWriter::new(table, columns, tag_count, Some(times), spelling),
            times: times.as_primitive::<TimestampNanosecondType>().values(),
            excluded: excluded.map(|(_, array)| array).collect(),
            product,
        }
    }

    /// Appends `row`, and returns its number of line breaks, which is 0 if it has no value. Returns
    /// `None` and appends nothing if the target would not read it as it is.
    fn push_row(&mut self, out: &mut String, row: usize) -> Option<usize> {
        if self.excluded.iter().any(|array| array.is_valid(row)) {
            return None;
        }

        let start = out.len();
        let lines = self.writer.push_row(out, row).ok().filter(|&lines| {
            lines == 0
                || self.product == Product::Alluvium
                || influxdb::keeps_series(self.writer.series(), &out[start..])
        });
        if lines.is_none() {
            out.truncate(start);
        }
        lines
    }
}
