//! Arrow IPC streams and Parquet files.

use std::io::{self, Write};
use std::sync::Arc;

use datafusion::arrow::array::{RecordBatch, RecordBatchOptions};
use datafusion::arrow::compute::{CastOptions, cast_with_options};
use datafusion::arrow::datatypes::{DataType, FieldRef, Fields, Schema, SchemaRef, TimeUnit};
use datafusion::arrow::ipc::writer::StreamWriter;
use parking_lot::Mutex;
use parquet::arrow::ArrowWriter;
use parquet::basic::Compression;
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;

use super::{Encoder, cannot};
use crate::Result;
use crate::wide_rows::trimmed;

/// Rows and bytes of one row group of an answer: what is held until it is written.
const ROW_GROUP_ROWS: usize = 128 << 10;
const ROW_GROUP_BYTES: usize = 64 << 20;

/// What a writer has written and nobody has taken yet.
#[derive(Clone, Default)]
struct Written(Arc<Mutex<Vec<u8>>>);

impl Written {
    fn take(&self) -> Vec<u8> {
        std::mem::take(&mut self.0.lock())
    }
}

impl Write for Written {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct Arrow {
    written: Written,
    writer: StreamWriter<Written>,
}

impl Arrow {
    pub(super) fn new(schema: &SchemaRef) -> Result<Arrow> {
        let written = Written::default();
        let writer = StreamWriter::try_new(written.clone(), schema).map_err(|e| cannot("Arrow", &e))?;
        Ok(Arrow { written, writer })
    }
}

impl Encoder for Arrow {
    fn rows(&mut self, batch: &RecordBatch) -> Result<Vec<u8>> {
        self.writer.write(&trimmed(batch.clone())).map_err(|e| cannot("Arrow", &e))?;
        Ok(self.written.take())
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        self.writer.finish().map_err(|e| cannot("Arrow", &e))?;
        Ok(self.written.take())
    }
}

pub(super) struct Parquet {
    written: Written,
    writer: ArrowWriter<Written>,
    /// The columns as the file has them.
    schema: SchemaRef,
}

/// Parquet has no times in seconds: readers would take them for numbers.
fn in_parquet(field: &FieldRef) -> FieldRef {
    let kind = match field.data_type() {
        DataType::Timestamp(TimeUnit::Second, zone) => DataType::Timestamp(TimeUnit::Millisecond, zone.clone()),
        DataType::Time32(TimeUnit::Second) => DataType::Time32(TimeUnit::Millisecond),
        DataType::List(item) => DataType::List(in_parquet(item)),
        DataType::Struct(fields) => DataType::Struct(fields.iter().map(in_parquet).collect()),
        _ => return field.clone(),
    };
    Arc::new(field.as_ref().clone().with_data_type(kind))
}

impl Parquet {
    pub(super) fn new(schema: &SchemaRef) -> Result<Parquet> {
        let written = Written::default();
        let schema =
            Arc::new(Schema::new_with_metadata(schema.fields().iter().map(in_parquet).collect::<Fields>(), schema.metadata().clone()));
        let properties = WriterProperties::builder()
            .set_compression(Compression::ZSTD(Default::default()))
            .set_max_row_group_row_count(Some(ROW_GROUP_ROWS))
            .build();
        let writer = ArrowWriter::try_new(written.clone(), schema.clone(), Some(properties)).map_err(|e| cannot("Parquet", &e))?;
        Ok(Parquet { written, writer, schema })
    }
}

impl Encoder for Parquet {
    fn rows(&mut self, batch: &RecordBatch) -> Result<Vec<u8>> {
        let exactly = CastOptions { safe: false, ..CastOptions::default() };
        let columns =
            batch.columns().iter().zip(self.schema.fields()).map(|(column, to)| cast_with_options(column, to.data_type(), &exactly));
        let rows = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
        let batch =
            columns.collect::<Result<_, _>>().and_then(|columns| RecordBatch::try_new_with_options(self.schema.clone(), columns, &rows));
        batch.map_err(ParquetError::from).and_then(|batch| self.writer.write(&batch)).map_err(|e| cannot("Parquet", &e))?;
        if self.writer.memory_size() > ROW_GROUP_BYTES {
            self.writer.flush().map_err(|e| cannot("Parquet", &e))?;
        }
        Ok(self.written.take())
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        self.writer.finish().map_err(|e| cannot("Parquet", &e))?;
        Ok(self.written.take())
    }
}
