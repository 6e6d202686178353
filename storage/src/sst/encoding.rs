//! Column encoding selection: fixed rules for flushes, sampling for compactions.
//!
//! Flushes limit sustained write throughput and their files live for minutes, so they use the
//! fastest encodings. Compacted files are long-lived and read often, so the first rows of each
//! column are encoded and compressed with every suitable encoding, and the smallest result wins.
//! See `docs/design/file-formats.md` for measurements.

use std::io;
use std::sync::Arc;

use arrow::array::ArrayRef;
use arrow::datatypes::{DataType, Field, Schema};
use model::{ColumnKind, ColumnType, TableSchema};
use parquet::arrow::ArrowSchemaConverter;
use parquet::arrow::arrow_writer::{ArrowRowGroupWriterFactory, compute_leaves};
use parquet::basic::{Compression, Encoding, ZstdLevel};
use parquet::errors::ParquetError;
use parquet::file::metadata::SortingColumn;
use parquet::file::properties::{EnabledStatistics, WriterProperties, WriterPropertiesBuilder};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::types::ColumnPath;

use crate::scan_request::{ScanColumn, full_layout};

/// Maximum rows per row group, the unit buffered while a file is written.
pub(crate) const ROW_GROUP_ROWS: usize = 128 * 1024;
/// Maximum rows per page, the unit that a query reads, verifies and decodes.
pub(super) const PAGE_ROWS: usize = 16 * 1024;
/// Rows sampled to choose encodings. One page is enough to distinguish drifting floats from
/// repeating ones.
pub(crate) const SAMPLE_ROWS: usize = PAGE_ROWS;

/// The trade-off between encoding speed and file size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EncodingProfile {
    /// Minimizes CPU time. Used by flushes.
    Fast,
    /// Minimizes file size. Used by compactions.
    Compact,
}

/// The encoding of one column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ColumnEncoding {
    /// Dictionary encoding, falling back to plain if the dictionary grows too large.
    Dictionary,
    /// The given encoding, without a dictionary.
    NonDictionary(Encoding),
}

const PLAIN: ColumnEncoding = ColumnEncoding::NonDictionary(Encoding::PLAIN);
const DELTA: ColumnEncoding = ColumnEncoding::NonDictionary(Encoding::DELTA_BINARY_PACKED);

/// The kind of a column; `None` is the time column.
pub(super) type EncodingKind = Option<ColumnKind>;

/// Returns the fastest encoding for a column.
fn fastest_encoding(kind: EncodingKind) -> ColumnEncoding {
    match kind {
        Some(ColumnKind::Tag { .. }) => ColumnEncoding::Dictionary,
        None | Some(ColumnKind::Field(ColumnType::I64 | ColumnType::U64)) => DELTA,
        Some(ColumnKind::Field(_)) => PLAIN,
    }
}

/// Returns the encodings worth sampling. The first wins a tie.
fn candidates(kind: EncodingKind) -> &'static [ColumnEncoding] {
    match kind {
        None => &[DELTA, ColumnEncoding::Dictionary],
        Some(ColumnKind::Tag { .. }) => &[ColumnEncoding::Dictionary],
        Some(ColumnKind::Field(ColumnType::F64)) => &[
            PLAIN,
            ColumnEncoding::Dictionary,
            ColumnEncoding::NonDictionary(Encoding::BYTE_STREAM_SPLIT),
        ],
        Some(ColumnKind::Field(ColumnType::I64 | ColumnType::U64)) => {
            &[DELTA, ColumnEncoding::Dictionary, PLAIN]
        }
        Some(ColumnKind::Field(ColumnType::Bool)) => &[PLAIN],
        Some(ColumnKind::Field(ColumnType::Str)) => &[
            ColumnEncoding::Dictionary,
            ColumnEncoding::NonDictionary(Encoding::DELTA_LENGTH_BYTE_ARRAY),
            PLAIN,
        ],
    }
}

/// Returns the page compression for a column.
pub(super) fn compression(profile: EncodingProfile, kind: EncodingKind) -> Compression {
    match (profile, kind) {
        // Flushed files live for minutes. Compressing their numeric columns halved the bytes
        // written, but cost a third of the flush time.
        (EncodingProfile::Fast, Some(ColumnKind::Field(ColumnType::Str))) => Compression::LZ4_RAW,
        (EncodingProfile::Fast, _) => Compression::UNCOMPRESSED,
        // On fleet data, level 3 is 3% smaller than level 1 but makes compaction use 25% more CPU.
        (EncodingProfile::Compact, _) => {
            Compression::ZSTD(ZstdLevel::try_new(1).expect("1 is a valid zstd level"))
        }
    }
}

fn column_kinds(table: &TableSchema) -> Vec<EncodingKind> {
    let kind = |column| match column {
        ScanColumn::Time => None,
        ScanColumn::Column(id) => table.column_by_id(id).map(|column| column.kind),
    };
    full_layout(table).into_iter().map(kind).collect()
}

/// Returns the fastest encoding for each column.
pub(crate) fn default_encodings(table: &TableSchema) -> Vec<ColumnEncoding> {
    column_kinds(table)
        .into_iter()
        .map(fastest_encoding)
        .collect()
}

/// Returns the smallest encoding for each column, measured on `columns`, the first rows of the
/// file.
pub(crate) fn choose_by_sampling(
    table: &TableSchema,
    schema: &Schema,
    columns: &[Vec<ArrayRef>],
) -> Result<Vec<ColumnEncoding>, ParquetError> {
    let mut chosen = Vec::with_capacity(columns.len());
    for ((kind, field), arrays) in column_kinds(table)
        .into_iter()
        .zip(schema.fields())
        .zip(columns)
    {
        let candidates = candidates(kind);
        let mut best = (u64::MAX, candidates[0]);
        if candidates.len() > 1 {
            for &choice in candidates {
                let size = encoded_size(field, kind, arrays, choice)?;
                if size < best.0 {
                    best = (size, choice);
                }
            }
        }
        chosen.push(best.1);
    }
    Ok(chosen)
}

fn encoded_size(
    field: &Arc<Field>,
    kind: EncodingKind,
    arrays: &[ArrayRef],
    choice: ColumnEncoding,
) -> Result<u64, ParquetError> {
    let schema = Arc::new(Schema::new(vec![field.clone()]));
    let builder = WriterProperties::builder()
        .set_compression(compression(EncodingProfile::Compact, kind))
        .set_data_page_row_count_limit(PAGE_ROWS)
        .set_statistics_enabled(EnabledStatistics::None);
    let properties = Arc::new(with_encoding(builder, field, choice).build());
    let parquet_schema = ArrowSchemaConverter::new().convert(&schema)?;
    let writer =
        SerializedFileWriter::new(io::sink(), parquet_schema.root_schema_ptr(), properties)?;
    let factory = ArrowRowGroupWriterFactory::new(&writer, schema);
    let mut column = factory
        .create_column_writers(0)?
        .pop()
        .ok_or(ParquetError::General("no column".to_owned()))?;
    for array in arrays {
        for leaf in compute_leaves(field, array)? {
            column.write(&leaf)?;
        }
    }
    Ok(column.close()?.close().bytes_written)
}

fn with_encoding(
    builder: WriterPropertiesBuilder,
    field: &Field,
    choice: ColumnEncoding,
) -> WriterPropertiesBuilder {
    let path = ColumnPath::new(vec![field.name().clone()]);
    match choice {
        ColumnEncoding::Dictionary => builder.set_column_dictionary_enabled(path, true),
        ColumnEncoding::NonDictionary(encoding) => builder
            .set_column_dictionary_enabled(path.clone(), false)
            .set_column_encoding(path, encoding),
    }
}

/// Returns the writer properties for a file with the given encodings.
pub(crate) fn writer_properties(
    table: &TableSchema,
    schema: &Schema,
    encodings: &[ColumnEncoding],
    profile: EncodingProfile,
) -> WriterProperties {
    // Rows are sorted by tags in key order, then time; time is the first column, tags follow in key
    // order.
    let tags = table.tags().len() as i32;
    let sorting = (1..=tags).chain([0]).map(|column_idx| SortingColumn {
        column_idx,
        descending: false,
        nulls_first: true,
    });
    let mut builder = WriterProperties::builder()
        .set_created_by(concat!("alluvium ", env!("CARGO_PKG_VERSION")).to_owned())
        .set_max_row_group_row_count(Some(ROW_GROUP_ROWS))
        .set_data_page_row_count_limit(PAGE_ROWS)
        .set_write_batch_size(PAGE_ROWS / 4)
        .set_statistics_enabled(EnabledStatistics::Page)
        .set_write_page_header_statistics(false)
        .set_sorting_columns(Some(sorting.collect()));
    for ((field, kind), &choice) in schema
        .fields()
        .iter()
        .zip(column_kinds(table))
        .zip(encodings)
    {
        debug_assert!(
            !matches!(field.data_type(), DataType::Struct(_)),
            "columns are never nested"
        );
        builder = with_encoding(builder, field, choice);
        let path = ColumnPath::new(vec![field.name().clone()]);
        if kind == Some(ColumnKind::Field(ColumnType::Str)) {
            // For some strings the library finds no short upper bound, and page statistics would
            // add a megabyte per page to the footer.
            builder = builder.set_column_statistics_enabled(path.clone(), EnabledStatistics::Chunk);
        }
        builder = builder.set_column_compression(path, compression(profile, kind));
    }
    builder.build()
}
