//! Encoders for Arrow IPC streams and Parquet files.

use std::io::{self, Write};
use std::sync::Arc;

use datafusion::arrow::array::{RecordBatch, RecordBatchOptions};
use datafusion::arrow::compute::{CastOptions, cast_with_options};
use datafusion::arrow::datatypes::{
    DataType, Field, FieldRef, Fields, Schema, SchemaRef, TimeUnit,
};
use datafusion::arrow::ipc::writer::StreamWriter;
use parking_lot::Mutex;
use parquet::arrow::arrow_writer::ArrowWriterOptions;
use parquet::arrow::{ArrowWriter, add_encoded_arrow_schema_to_metadata};
use parquet::basic::Compression;
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;
use sql::arrays::compact::compact_batch;
use sql::syntax::source_table::SourceTable;

use super::{Encoder, encode_error};
use crate::Result;

/// Maximum rows and bytes of a row group in a result. A row group is buffered until it is written.
const ROW_GROUP_ROWS: usize = 128 << 10;
const ROW_GROUP_BYTES: usize = 64 << 20;
/// The memory that the Parquet writer takes for a column without rows, mostly for its dictionary.
const EMPTY_COLUMN_BYTES: usize = 72 << 10;

/// The key in a field's metadata under which InfluxDB 3 stores its role, and the value for a tag.
const ROLE_KEY: &str = "iox::column::type";
const TAG_ROLE: &str = "iox::column_type::tag";

/// Output buffer shared with a writer, and drained after each batch.
#[derive(Clone, Default)]
struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

impl SharedBuffer {
    fn take(&self) -> Vec<u8> {
        std::mem::take(&mut self.0.lock())
    }
}

impl Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct ArrowEncoder {
    buffer: SharedBuffer,
    writer: StreamWriter<SharedBuffer>,
}

impl ArrowEncoder {
    pub(super) fn new(schema: &SchemaRef) -> Result<ArrowEncoder> {
        let buffer = SharedBuffer::default();
        let writer =
            StreamWriter::try_new(buffer.clone(), schema).map_err(|e| encode_error("Arrow", &e))?;
        Ok(ArrowEncoder { buffer, writer })
    }
}

impl Encoder for ArrowEncoder {
    fn encode_batch(&mut self, batch: &RecordBatch) -> Result<Vec<u8>> {
        self.writer
            .write(&compact_batch(batch.clone()))
            .map_err(|e| encode_error("Arrow", &e))?;
        Ok(self.buffer.take())
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        self.writer
            .finish()
            .map_err(|e| encode_error("Arrow", &e))?;
        Ok(self.buffer.take())
    }
}

pub(super) struct ParquetEncoder {
    buffer: SharedBuffer,
    writer: ArrowWriter<SharedBuffer>,
    /// The schema as stored in the file.
    schema: SchemaRef,
}

/// Converts second precision to milliseconds. Parquet has no unit for seconds, so readers would see
/// plain integers.
fn to_parquet_field(field: &FieldRef) -> FieldRef {
    let data_type = match field.data_type() {
        DataType::Timestamp(TimeUnit::Second, zone) => {
            DataType::Timestamp(TimeUnit::Millisecond, zone.clone())
        }
        DataType::Time32(TimeUnit::Second) => DataType::Time32(TimeUnit::Millisecond),
        DataType::List(item) => DataType::List(to_parquet_field(item)),
        DataType::Struct(fields) => DataType::Struct(fields.iter().map(to_parquet_field).collect()),
        _ => return field.clone(),
    };
    Arc::new(field.as_ref().clone().with_data_type(data_type))
}

/// Returns the Arrow schema that a Parquet file suggests to its readers. Many of them cannot
/// process string views, and the pages are the same for plain strings.
fn without_string_views(schema: &Schema) -> Schema {
    let fields = schema.fields().iter().map(|field| match field.data_type() {
        DataType::Utf8View => Arc::new(field.as_ref().clone().with_data_type(DataType::Utf8)),
        _ => field.clone(),
    });
    Schema::new_with_metadata(fields.collect::<Fields>(), schema.metadata().clone())
}

/// Marks a text column as a tag or a field with the metadata of InfluxDB 3, for its clients and
/// for `alluvium write`.
pub(crate) fn mark_role(field: FieldRef, source: Option<&SourceTable>) -> FieldRef {
    let values = match field.data_type() {
        DataType::Dictionary(_, values) => values.as_ref(),
        plain => plain,
    };
    let is_text = matches!(
        values,
        DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View
    );
    let Some(source) = source.filter(|_| is_text) else {
        return field;
    };
    let role = if source.tags.contains(field.name()) {
        TAG_ROLE
    } else {
        "iox::column_type::field::string"
    };
    let mut metadata = field.metadata().clone();
    metadata.insert(ROLE_KEY.to_owned(), role.to_owned());
    Arc::new(field.as_ref().clone().with_metadata(metadata))
}

/// Returns whether `field` has the metadata that [`mark_role`] gives a tag.
pub(crate) fn is_marked_as_tag(field: &Field) -> bool {
    field.metadata().get(ROLE_KEY).map(String::as_str) == Some(TAG_ROLE)
}

impl ParquetEncoder {
    pub(super) fn new(schema: &SchemaRef, source: Option<&SourceTable>) -> Result<ParquetEncoder> {
        let buffer = SharedBuffer::default();
        let schema = Arc::new(Schema::new_with_metadata(
            schema
                .fields()
                .iter()
                .map(|field| mark_role(to_parquet_field(field), source))
                .collect::<Fields>(),
            schema.metadata().clone(),
        ));

        let mut properties = WriterProperties::builder()
            .set_compression(Compression::ZSTD(Default::default()))
            .set_max_row_group_row_count(Some(ROW_GROUP_ROWS))
            .build();
        add_encoded_arrow_schema_to_metadata(&without_string_views(&schema), &mut properties);
        let options = ArrowWriterOptions::new()
            .with_properties(properties)
            .with_skip_arrow_metadata(true);

        let writer = ArrowWriter::try_new_with_options(buffer.clone(), schema.clone(), options)
            .map_err(|e| encode_error("Parquet", &e))?;
        Ok(ParquetEncoder {
            buffer,
            writer,
            schema,
        })
    }
}

impl Encoder for ParquetEncoder {
    fn encode_batch(&mut self, batch: &RecordBatch) -> Result<Vec<u8>> {
        let strict = CastOptions {
            safe: false,
            ..CastOptions::default()
        };
        let columns = batch
            .columns()
            .iter()
            .zip(self.schema.fields())
            .map(|(column, field)| cast_with_options(column, field.data_type(), &strict));
        let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
        let batch = columns.collect::<Result<_, _>>().and_then(|columns| {
            RecordBatch::try_new_with_options(self.schema.clone(), columns, &options)
        });

        batch
            .map_err(ParquetError::from)
            .and_then(|batch| self.writer.write(&batch))
            .map_err(|e| encode_error("Parquet", &e))?;

        let empty_bytes = self.schema.fields().len() * EMPTY_COLUMN_BYTES;
        if self.writer.memory_size() > empty_bytes + ROW_GROUP_BYTES {
            self.writer
                .flush()
                .map_err(|e| encode_error("Parquet", &e))?;
        }
        Ok(self.buffer.take())
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        self.writer
            .finish()
            .map_err(|e| encode_error("Parquet", &e))?;
        Ok(self.buffer.take())
    }
}
