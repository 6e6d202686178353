//! The writer of one column of a row group.
//!
//! An encoder of the Parquet library holds a compressor and up to 1 MiB of buffers, however few values
//! it gets. The fields of a wide table are therefore collected without their nulls, and encoded one
//! after the other when the row group ends.

use std::io::{self, Write};
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray};
use arrow::datatypes::{DataType, Schema};
use bytes::Bytes;
use parquet::arrow::ArrowSchemaConverter;
use parquet::arrow::arrow_writer::{
    ArrowColumnChunk, ArrowColumnWriter, ArrowRowGroupWriterFactory, compute_leaves,
};
use parquet::column::writer::ColumnCloseResult;
use parquet::errors::{ParquetError, Result};
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};

use super::packed_floats::FloatForm;
use super::tag_encoder::TagEncoder;
use super::time_unit::TimeUnit;
use crate::sparse::SparseColumnBuilder;

/// Rows of a deferred column that are expanded at a time.
const EXPANDED_ROWS: usize = 4_096;

/// The types and encodings of the columns of one file.
pub(super) struct ColumnFormats {
    /// The schema of the file, which ends with the columns of exceptions.
    pub(super) schema: Schema,
    /// The packed leaves in order.
    pub(super) packed: Vec<(usize, FloatForm)>,
    /// The properties for the columns of the table, and for those of exceptions.
    pub(super) properties: Arc<WriterProperties>,
    pub(super) exception_properties: Arc<WriterProperties>,
}

impl ColumnFormats {
    /// Returns the number of columns without those of exceptions.
    pub(super) fn table_columns(&self) -> usize {
        self.schema.fields().len() - self.packed.len()
    }

    /// Returns the form of `leaf` and the leaf of its exceptions, if it is packed.
    fn packing(&self, leaf: usize) -> Option<(FloatForm, usize)> {
        let found = self.packed.binary_search_by_key(&leaf, |packed| packed.0);
        found
            .ok()
            .map(|index| (self.packed[index].1, self.table_columns() + index))
    }

    /// Creates the library's encoder for `leaf`. Its chunk can be added to any file with that column.
    fn create_encoder(&self, leaf: usize) -> Result<ArrowColumnWriter> {
        let properties = if leaf < self.table_columns() {
            &self.properties
        } else {
            &self.exception_properties
        };
        let schema = Arc::new(Schema::new(vec![self.schema.fields()[leaf].clone()]));
        let root = ArrowSchemaConverter::new()
            .convert(&schema)?
            .root_schema_ptr();
        let unused = SerializedFileWriter::new(io::sink(), root, properties.clone())?;
        let factory = ArrowRowGroupWriterFactory::new(&unused, schema);
        let encoder = factory.create_column_writers(0)?.pop();
        Ok(encoder.expect("the schema has a column"))
    }

    fn encode(&self, encoder: &mut ArrowColumnWriter, leaf: usize, array: &ArrayRef) -> Result<()> {
        let leaves = compute_leaves(self.schema.field(leaf), array)?;
        leaves.iter().try_for_each(|values| encoder.write(values))
    }
}

/// The writer for one column of a row group.
pub(super) enum ColumnWriter {
    Tag(TagEncoder),
    Other(Box<ArrowColumnWriter>),
    Packed(Box<PackedWriter>),
    /// A field that is encoded when it is closed, and its number of rows.
    Deferred(SparseColumnBuilder, usize),
}

/// The encoders of a packed field and of its exceptions.
pub(super) struct PackedWriter {
    form: FloatForm,
    values: ArrowColumnWriter,
    exceptions: ArrowColumnWriter,
    exception_leaf: usize,
}

impl ColumnWriter {
    /// Creates a writer that encodes `leaf` with the library as its rows arrive.
    pub(super) fn new(leaf: usize, formats: &ColumnFormats) -> Result<ColumnWriter> {
        let values = formats.create_encoder(leaf)?;
        Ok(match formats.packing(leaf) {
            Some((form, exception_leaf)) => ColumnWriter::Packed(Box::new(PackedWriter {
                form,
                values,
                exceptions: formats.create_encoder(exception_leaf)?,
                exception_leaf,
            })),
            None => ColumnWriter::Other(Box::new(values)),
        })
    }

    /// Creates a writer for a field that needs an encoder only while it is closed.
    pub(super) fn deferred() -> ColumnWriter {
        ColumnWriter::Deferred(SparseColumnBuilder::default(), 0)
    }

    /// Appends the rows of `array`.
    pub(super) fn write(
        &mut self,
        array: &ArrayRef,
        leaf: usize,
        formats: &ColumnFormats,
    ) -> Result<()> {
        match self {
            ColumnWriter::Tag(tag) => tag.append(array.as_string_view()),
            ColumnWriter::Other(encoder) => {
                let unit = TimeUnit::of_column(formats.schema.field(leaf).data_type());
                formats.encode(encoder, leaf, &unit.pack(array)?)
            }
            ColumnWriter::Packed(packed) => {
                let (values, exceptions) = packed.form.pack(array.as_primitive());
                formats.encode(&mut packed.values, leaf, &values)?;
                formats.encode(&mut packed.exceptions, packed.exception_leaf, &exceptions)
            }
            ColumnWriter::Deferred(column, rows) => {
                column.push(array);
                *rows += array.len();
                Ok(())
            }
        }
    }

    /// Returns the bytes that it buffers.
    pub(super) fn memory_bytes(&self) -> usize {
        match self {
            ColumnWriter::Tag(tag) => tag.memory_bytes(),
            ColumnWriter::Other(encoder) => encoder.memory_size(),
            ColumnWriter::Packed(packed) => {
                packed.values.memory_size() + packed.exceptions.memory_size()
            }
            ColumnWriter::Deferred(column, _) => column.bytes(),
        }
    }

    /// Returns the column's chunk, and that of its exceptions if it is packed.
    pub(super) fn close(
        self,
        leaf: usize,
        formats: &ColumnFormats,
    ) -> Result<(EncodedChunk, Option<EncodedChunk>)> {
        let close = |encoder: ArrowColumnWriter| encoder.close().map(EncodedChunk::Other);
        match self {
            ColumnWriter::Tag(tag) => {
                let (bytes, result, sizes) = tag.close()?;
                Ok((EncodedChunk::Tag(bytes, result, sizes), None))
            }
            ColumnWriter::Other(encoder) => Ok((close(*encoder)?, None)),
            ColumnWriter::Packed(packed) => {
                Ok((close(packed.values)?, Some(close(packed.exceptions)?)))
            }
            ColumnWriter::Deferred(column, rows) => {
                let column = column.finish(match formats.packing(leaf) {
                    Some(_) => &DataType::Float64,
                    None => formats.schema.field(leaf).data_type(),
                });
                let mut writer = ColumnWriter::new(leaf, formats)?;
                for start in (0..rows).step_by(EXPANDED_ROWS) {
                    let array = column.expand(start..rows.min(start + EXPANDED_ROWS));
                    writer.write(&array, leaf, formats)?;
                }
                writer.close(leaf, formats)
            }
        }
    }
}

/// A column chunk that is not in the file yet.
pub(super) enum EncodedChunk {
    /// The bytes, metadata and page sizes of a tag.
    Tag(Bytes, ColumnCloseResult, Vec<u32>),
    Other(ArrowColumnChunk),
}

impl EncodedChunk {
    /// Appends it to `row_group`. Returns its page sizes in order, starting with the dictionary page
    /// if there is one.
    pub(super) fn append_to<W: Write + Send>(
        self,
        row_group: &mut SerializedRowGroupWriter<'_, W>,
    ) -> Result<Vec<u32>> {
        match self {
            EncodedChunk::Tag(bytes, result, sizes) => {
                row_group.append_column(&bytes, result)?;
                Ok(sizes)
            }
            EncodedChunk::Other(chunk) => {
                let sizes = page_sizes(chunk.close())?;
                chunk.append_to_row_group(row_group)?;
                Ok(sizes)
            }
        }
    }
}

fn page_sizes(chunk: &ColumnCloseResult) -> Result<Vec<u32>> {
    let index = chunk
        .offset_index
        .as_ref()
        .ok_or(ParquetError::General("no offset index".to_owned()))?;
    let pages = index
        .page_locations()
        .iter()
        .map(|p| p.compressed_page_size as u32);
    let dictionary = chunk.bytes_written - pages.clone().map(u64::from).sum::<u64>();
    Ok((dictionary > 0)
        .then_some(dictionary as u32)
        .into_iter()
        .chain(pages)
        .collect())
}
