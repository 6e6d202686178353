//! `COPY … TO STDOUT`. The values are those of ordinary result rows, with another framing.
//!
//! As in PostgreSQL, each row is one message, and the binary header is part of the first. Drivers
//! rely on both.

use arrow::datatypes::Schema;
use bytes::Bytes;
use ingest::formats::copy::{BINARY_SIGNATURE, Format, Header, Options};
use pgwire::messages::copy::{CopyData, CopyDone, CopyOutResponse};
use query::ResultStream;
use query::output::cells::Quoter;

use super::format_code;
use crate::postgres::connection::Connection;
use crate::postgres::error::Result;
use crate::postgres::row_encoder::RowEncoder;
use crate::postgres::rows::{Rows, wire_schema, with_nanoseconds};
use crate::postgres::wire::{Formats, Writer};

impl Connection {
    /// Sends the rows of `results`, and returns their number.
    pub(super) async fn copy_out(
        &mut self,
        options: &Options,
        results: ResultStream,
    ) -> Result<u64> {
        let is_binary = options.format == Format::Binary;
        let mut schema = wire_schema(results.schema());
        if !is_binary {
            // With less, copying the rows back would store them again at other times.
            schema = with_nanoseconds(&schema);
        }
        let names: Vec<&str> = schema.fields().iter().map(|f| f.name().as_str()).collect();
        options.check_columns(&names)?;
        let zone = self.session.time_zone();
        let mut rows = Rows::new(results, schema.clone(), &Formats::all(is_binary), zone)?;

        let format = format_code(options);
        let formats = vec![format.into(); names.len()];
        let response = CopyOutResponse::new(format, names.len() as i16, formats);
        self.writer.send(response)?;

        let count = if is_binary {
            send_binary(&mut rows, &mut self.writer).await?
        } else {
            let mut lines = LineEncoder::new(options, &schema);
            if options.header != Header::Absent {
                self.writer.send(CopyData::new(lines.header(&names)))?;
            }
            let push_line = |values: &mut RowEncoder, out: &mut Vec<u8>, row: usize| {
                lines.push_line(values, out, row)
            };
            rows.send_as::<CopyData>(&mut self.writer, usize::MAX, push_line)
                .await?
        };
        self.writer.send(CopyDone::new())?;
        Ok(count as u64)
    }
}

/// Sends `rows` in the binary format, and returns their number.
async fn send_binary(rows: &mut Rows, writer: &mut Writer) -> Result<usize> {
    // The start of the next message. The header has no flags and no extension.
    let mut prefix = BINARY_SIGNATURE.to_vec();
    prefix.extend([0; 8]);
    let push_row = |values: &mut RowEncoder, out: &mut Vec<u8>, row: usize| {
        out.append(&mut prefix);
        values.push_row(out, row)
    };
    let count = rows
        .send_as::<CopyData>(writer, usize::MAX, push_row)
        .await?;

    prefix.extend((-1_i16).to_be_bytes());
    writer.send(CopyData::new(prefix.into()))?;
    Ok(count)
}

/// The rule for when the values of a column are quoted or escaped.
#[derive(Clone, Copy)]
enum QuotePolicy {
    Never,
    IfNeeded,
    Always,
}

/// Writes the lines of the text format and of CSV.
struct LineEncoder<'a> {
    options: &'a Options,
    quoter: Quoter,
    columns: Vec<QuotePolicy>,
}

impl<'a> LineEncoder<'a> {
    fn new(options: &'a Options, schema: &Schema) -> LineEncoder<'a> {
        let quoter = if options.format == Format::Text {
            Quoter::backslashes(options.delimiter)
        } else {
            let mut reserved = vec![options.null.clone()];
            if schema.fields().len() == 1 {
                // Such a line would end the data.
                reserved.push("\\.".to_owned());
            }
            Quoter::csv(options.delimiter, options.quote, options.escape, reserved)
        };

        let columns = schema.fields().iter().map(|field| {
            if options.force_quote.contains(field.name()) {
                QuotePolicy::Always
            } else if quoter.can_affect(field.data_type()) {
                QuotePolicy::IfNeeded
            } else {
                QuotePolicy::Never
            }
        });
        let columns = columns.collect();
        LineEncoder {
            options,
            quoter,
            columns,
        }
    }

    fn header(&mut self, names: &[&str]) -> Bytes {
        let mut line = Vec::new();
        for (position, name) in names.iter().enumerate() {
            if position > 0 {
                line.push(self.options.delimiter);
            }
            let start = line.len();
            line.extend_from_slice(name.as_bytes());
            self.quoter.protect(&mut line, start);
        }
        line.push(b'\n');
        line.into()
    }

    fn push_line(&mut self, values: &mut RowEncoder, out: &mut Vec<u8>, row: usize) -> Result<()> {
        for (position, policy) in self.columns.iter().enumerate() {
            if position > 0 {
                out.push(self.options.delimiter);
            }
            let start = out.len();
            match (values.push_value(out, position, row)?, policy) {
                (false, _) => out.extend_from_slice(self.options.null.as_bytes()),
                (true, QuotePolicy::Never) => {}
                (true, QuotePolicy::IfNeeded) => self.quoter.protect(out, start),
                (true, QuotePolicy::Always) => self.quoter.rewrite(out, start),
            }
        }
        out.push(b'\n');
        Ok(())
    }
}
