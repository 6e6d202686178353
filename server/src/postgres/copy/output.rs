//! `COPY … TO STDOUT`. The values are those of ordinary result rows, with another framing.
//!
//! As in PostgreSQL, each row is one message, and the binary header is part of the first. Drivers
//! rely on both.

use bytes::{BufMut, BytesMut};
use ingest::formats::copy::{BINARY_SIGNATURE, Format, Header, Options};
use ingest::rows::BYTE_ORDER_MARK;
use model::escape::is_padded;
use pgwire::messages::copy::{CopyData, CopyDone, CopyOutResponse};
use query::ResultStream;

use super::format_code;
use crate::postgres::connection::Connection;
use crate::postgres::error::Result;
use crate::postgres::rows::{Rows, wire_schema, with_nanoseconds};
use crate::postgres::wire::{Formats, get_value};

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

        let mut line = LineEncoder {
            options,
            has_one_column: names.len() == 1,
            output: BytesMut::new(),
        };
        if is_binary {
            line.output.put_slice(BINARY_SIGNATURE);
            // No flags and no extension.
            line.output.put_u64(0);
        } else if options.header != Header::Absent {
            for (position, name) in names.iter().enumerate() {
                line.put_value(position, Some(name.as_bytes()), false);
            }
            self.writer.send(line.finish())?;
        }

        let is_forced = |name: &&str| options.force_quote.contains(name);
        let forced_quotes: Vec<bool> = names.iter().map(is_forced).collect();
        let mut count = 0;
        while let Some(row) = rows.next().await? {
            if is_binary {
                line.output.put_i16(row.field_count);
                line.output.put_slice(&row.data);
            } else {
                let mut values = row.data.freeze();
                for (position, &is_forced) in forced_quotes.iter().enumerate() {
                    line.put_value(position, get_value(&mut values)?.as_deref(), is_forced);
                }
            }
            self.writer.send(line.finish())?;
            self.writer.flush_if_full().await?;
            count += 1;
        }

        if is_binary {
            line.output.put_i16(-1);
            self.writer.send(line.finish())?;
        }
        self.writer.send(CopyDone::new())?;
        Ok(count)
    }
}

/// Builds one message after the other.
struct LineEncoder<'a> {
    options: &'a Options,
    has_one_column: bool,
    output: BytesMut,
}

impl LineEncoder<'_> {
    fn put_value(&mut self, position: usize, value: Option<&[u8]>, must_quote: bool) {
        if position > 0 {
            self.output.put_u8(self.options.delimiter);
        }
        match value {
            None => self.output.put_slice(self.options.null.as_bytes()),
            Some(value) if self.options.format == Format::Text => self.put_escaped(value),
            Some(value) if must_quote || self.needs_quotes(value) => self.put_quoted(value),
            Some(value) => self.output.put_slice(value),
        }
    }

    fn put_escaped(&mut self, value: &[u8]) {
        // At the start of the data, the mark would not be read back.
        if value.starts_with(BYTE_ORDER_MARK) {
            self.output.put_u8(b'\\');
        }
        for &byte in value {
            match byte {
                0x08..=0x0d => {
                    let letter = b"btnvfr"[usize::from(byte - 0x08)];
                    self.output.put_slice(&[b'\\', letter]);
                }
                _ if byte == b'\\' || byte == self.options.delimiter => {
                    self.output.put_slice(&[b'\\', byte]);
                }
                _ => self.output.put_u8(byte),
            }
        }
    }

    fn needs_quotes(&self, value: &[u8]) -> bool {
        let special = [self.options.delimiter, self.options.quote, b'\n', b'\r'];
        value == self.options.null.as_bytes()
            || value.iter().any(|byte| special.contains(byte))
            || is_padded(value)
            // Such a line would end the data.
            || (self.has_one_column && value == b"\\.")
    }

    fn put_quoted(&mut self, value: &[u8]) {
        let Options { quote, escape, .. } = *self.options;
        self.output.put_u8(quote);
        for &byte in value {
            if byte == quote || byte == escape {
                self.output.put_u8(escape);
            }
            self.output.put_u8(byte);
        }
        self.output.put_u8(quote);
    }

    fn finish(&mut self) -> CopyData {
        if self.options.format != Format::Binary {
            self.output.put_u8(b'\n');
        }
        CopyData::new(self.output.split().freeze())
    }
}
