//! Column encoding selection: fixed rules for flushes, sampling for compactions.
//!
//! Flushes limit sustained write throughput and their files live for minutes, so they use the
//! fastest encodings. Compacted files are long-lived and read often, so the first rows of each
//! column are encoded with every suitable encoding and compressed with zstd. The smallest results
//! decide whether the file is tiled (see `tiling`), or else how small its pages are. Columns then
//! switch to LZ4 or to a faster encoding, within a budget of bytes (see `decode_cost`).
//! The first rows also decide whether a float field is packed (see `packed_floats`).
//!
//! On the fleet of `benches/fleet`, with unpacked floats, sampling with zstd 1 gave 21.4 bytes per
//! row for 540 ns of CPU time. Plain floats with LZ4 gave 30.4 for 330 ns, and zstd 3 gave 20.7 for
//! 730 ns. Always using a dictionary gave 22.4, and always `BYTE_STREAM_SPLIT` 36.0.

use std::io;
use std::sync::Arc;

use arrow::array::{Array, AsArray, RecordBatch};
use arrow::compute::concat_batches;
use arrow::datatypes::{DataType, Field, Float64Type, Schema};
use model::{ColumnKind, ColumnType, TableSchema};
use parquet::arrow::ArrowSchemaConverter;
use parquet::arrow::arrow_writer::{ArrowRowGroupWriterFactory, compute_leaves};
use parquet::basic::{Compression, Encoding, ZstdLevel};
use parquet::errors::ParquetError;
use parquet::file::metadata::SortingColumn;
use parquet::file::properties::{EnabledStatistics, WriterProperties, WriterPropertiesBuilder};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::types::ColumnPath;

use super::decode_cost::{self, EncodedSample};
use super::packed_floats::FloatForm;
use super::survey::Survey;
use super::tiling::{self, TileShape};
use super::time_unit::TimeUnit;
use crate::merge::SeriesRuns;
use crate::parallel;
use crate::scan_request::{ScanColumn, full_layout};
use crate::series_keys::KeyColumns;

/// Maximum rows per row group, the unit buffered while a file is written.
pub(crate) const ROW_GROUP_ROWS: usize = 128 * 1024;
/// Maximum rows per page, the unit that a query reads, verifies and decodes. In most compacted
/// files, only the pages of tags are this large.
pub(super) const PAGE_ROWS: usize = 16 * 1024;
/// Rows sampled to choose encodings. One page is enough to distinguish drifting floats from
/// repeating ones.
pub(crate) const SAMPLE_ROWS: usize = PAGE_ROWS;

/// The zstd levels that are sampled for a sorted file. On fleet data, level 3 is 3% smaller than
/// level 1 but makes compaction use 25% more CPU.
const SORTED_LEVELS: &[i32] = &[1];
/// The levels for a tiled file, where level 3 recovers part of the growth of some columns.
const TILED_LEVELS: &[i32] = &[1, 3];
/// Maximum size of a tiled file, relative to the sorted one. On fleet data, that allows about 1.3 bytes
/// more per row.
const MAX_TILED_GROWTH: f64 = 1.25;
/// The rows per page that are tried for a sorted file, best first.
const SMALL_PAGE_ROWS: [usize; 2] = [PAGE_ROWS / 4, PAGE_ROWS / 2];
/// Maximum size of a sorted file with small pages, relative to one with full pages.
const MAX_SMALL_PAGE_GROWTH: f64 = 1.03;
/// Maximum average number of rows per value of the first tag, for a file to have [short
/// runs](FileFormat::has_short_runs).
const MAX_SHORT_RUN_ROWS: usize = 8;
/// Bytes that the checksum table and the offset index take per page.
const PAGE_INDEX_BYTES: usize = 32;

/// A column with fewer values in the sample keeps zstd, because they say little about later ones.
const MIN_SAMPLE_VALUES: usize = 256;

/// Bytes that an exception of a packed field takes.
const EXCEPTION_BYTES: usize = 10;

/// The ways in which the columns of a file may be packed. The default packs none.
#[derive(Debug, Default)]
pub(super) struct Packings {
    /// For each column, its possible forms, the probably smallest first.
    floats: Vec<Vec<FloatForm>>,
    time_unit: TimeUnit,
}

/// The trade-off between encoding speed and file size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EncodingProfile {
    /// Minimizes CPU time. Used by flushes.
    Fast,
    /// Minimizes decoding time at nearly the smallest file size. Used by compactions.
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

/// The encoding and compression of one column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ColumnFormat {
    encoding: ColumnEncoding,
    compression: Compression,
    packing: Option<FloatForm>,
    /// Nanoseconds, unless it is the time column.
    time_unit: TimeUnit,
}

/// The way in which the rows of one file are stored.
#[derive(Clone, Debug)]
pub(super) struct FileFormat {
    columns: Vec<ColumnFormat>,
    /// Rows per page of the time and the fields, if the file is sorted.
    page_rows: usize,
    /// `None` if the file is sorted.
    pub(super) tiles: Option<TileShape>,
    /// Whether the file has many devices with few rows each. Reading one would then mostly decode the
    /// tags of others, so the first tag has no dictionary, and all have the pages of the fields.
    pub(super) has_short_runs: bool,
}

impl FileFormat {
    pub(super) fn time_unit(&self) -> TimeUnit {
        self.columns[0].time_unit
    }

    /// Returns the packed columns with their forms.
    pub(super) fn packed_columns(&self) -> impl Iterator<Item = (usize, FloatForm)> {
        let columns = self.columns.iter().enumerate();
        columns.filter_map(|(leaf, column)| Some((leaf, column.packing?)))
    }

    /// Returns the rows per page of the tags.
    pub(super) fn tag_page_rows(&self) -> usize {
        if self.has_short_runs {
            self.page_rows
        } else {
            PAGE_ROWS
        }
    }

    /// Switches to [short runs](FileFormat::has_short_runs), with this encoding of the first tag.
    fn use_short_runs(&mut self, encoding: Encoding) {
        self.has_short_runs = true;
        self.page_rows = SMALL_PAGE_ROWS[0];
        self.columns[1].encoding = ColumnEncoding::NonDictionary(encoding);
    }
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

/// Returns the encodings worth sampling. The first wins a tie. Integers are not split into byte
/// streams, which DuckDB 1.5 cannot read.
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

/// Returns the kind of column whose encodings suit one of `kind` that has this `packing`.
fn stored_kind(kind: EncodingKind, packing: Option<FloatForm>) -> EncodingKind {
    match packing {
        None | Some(FloatForm::Single) => kind,
        Some(_) => Some(ColumnKind::Field(ColumnType::I64)),
    }
}

impl Packings {
    /// Returns the packings for a file that starts with the rows of `sample`.
    pub(super) fn choose(table: &TableSchema, sample: &[RecordBatch], survey: &Survey) -> Packings {
        let forms_of = |(leaf, column): (usize, ScanColumn)| {
            if let ScanColumn::Column(id) = column
                && let Some(values) = survey.floats.get(&id)
            {
                return FloatForm::candidates(values);
            }
            let columns = sample.iter().map(|batch| batch.column(leaf));
            let floats = columns.filter_map(|column| column.as_primitive_opt::<Float64Type>());
            FloatForm::candidates(&Vec::from_iter(floats.flatten().flatten()))
        };
        let columns = full_layout(table).into_iter().enumerate();
        Packings {
            floats: columns.map(forms_of).collect(),
            time_unit: survey.time_unit,
        }
    }

    fn forms(&self, leaf: usize) -> &[FloatForm] {
        self.floats.get(leaf).map_or(&[], Vec::as_slice)
    }
}

/// Returns the page compression for a column.
pub(super) fn compression(profile: EncodingProfile, kind: EncodingKind) -> Compression {
    match (profile, kind) {
        // Flushed files live for minutes. Compressing their numeric columns cost a third of the
        // flush time, and packed ones shrink little.
        (EncodingProfile::Fast, Some(ColumnKind::Field(ColumnType::Str))) => Compression::LZ4_RAW,
        (EncodingProfile::Fast, _) => Compression::UNCOMPRESSED,
        (EncodingProfile::Compact, _) => zstd_at(SORTED_LEVELS[0]),
    }
}

fn zstd_at(level: i32) -> Compression {
    Compression::ZSTD(ZstdLevel::try_new(level).expect("the zstd level is valid"))
}

fn column_kinds(table: &TableSchema) -> Vec<EncodingKind> {
    let kind = |column| match column {
        ScanColumn::Time => None,
        ScanColumn::Column(id) => table.column_by_id(id).map(|column| column.kind),
    };
    full_layout(table).into_iter().map(kind).collect()
}

/// Returns the format with the fastest encoding for each column.
pub(super) fn fastest_format(table: &TableSchema, packings: &Packings) -> FileFormat {
    let format = |(leaf, kind): (usize, EncodingKind)| {
        let packing = packings.forms(leaf).first().copied();
        ColumnFormat {
            encoding: fastest_encoding(stored_kind(kind, packing)),
            compression: compression(EncodingProfile::Fast, kind),
            packing,
            time_unit: TimeUnit::Nanosecond,
        }
    };
    FileFormat {
        columns: column_kinds(table)
            .into_iter()
            .enumerate()
            .map(format)
            .collect(),
        page_rows: PAGE_ROWS,
        tiles: None,
        has_short_runs: false,
    }
}

/// Returns the format of a last-value file, which is read far more often than it is written.
pub(super) fn last_values_format(table: &TableSchema) -> FileFormat {
    let mut format = fastest_format(table, &Packings::default());
    if table
        .tags()
        .first()
        .is_some_and(|tag| tag.kind == ColumnKind::Tag { position: 0 })
    {
        format.use_short_runs(Encoding::PLAIN);
    }
    format
}

/// Returns the format for a compacted file that starts with the rows of `sample`. If they include a
/// whole band and `may_tile` is set, it is the finest tiling that stays within
/// [`MAX_TILED_GROWTH`]. A sorted file has the smallest pages within [`MAX_SMALL_PAGE_GROWTH`].
pub(super) fn choose_by_sampling(
    table: &TableSchema,
    schema: &Schema,
    sample: &[RecordBatch],
    packings: &Packings,
    may_tile: bool,
) -> Result<FileFormat, ParquetError> {
    let first_page = head(sample, SAMPLE_ROWS);
    let mut sorted = FormatTrials::run(table, schema, &first_page, packings, None)?;
    let sorted_bytes = sorted.bytes_per_row();

    let rows: usize = sample.iter().map(RecordBatch::num_rows).sum();
    let count_runs = |batch: &RecordBatch| {
        let tags = KeyColumns::for_table(table).tag_arrays(batch);
        SeriesRuns::from_columns(&tags[..tags.len().min(1)], batch.num_rows()).len()
    };
    if rows >= SAMPLE_ROWS
        && !table.tags().is_empty()
        && rows <= MAX_SHORT_RUN_ROWS * sample.iter().map(count_runs).sum::<usize>()
    {
        sorted.smallest.use_short_runs(Encoding::DELTA_BYTE_ARRAY);
        return sorted.into_fastest();
    }

    if may_tile && rows >= tiling::BAND_ROWS {
        let band = concat_batches(&sample[0].schema(), &head(sample, tiling::BAND_ROWS))?;
        for shape in tiling::candidate_shapes(&band, KeyColumns::for_table(table)) {
            let slices = tiling::slice_band(&band, shape.page_rows);
            let tiled = FormatTrials::run(table, schema, &slices, packings, Some(shape))?;
            if tiled.bytes_per_row() <= MAX_TILED_GROWTH * sorted_bytes {
                return tiled.into_fastest();
            }
        }
    }

    for page_rows in SMALL_PAGE_ROWS.into_iter().filter(|&page| page < rows) {
        let mut bytes = 0;
        for (leaf, _) in measured_columns(table) {
            let format = sorted.smallest.columns[leaf];
            bytes += encode_sample(schema, &first_page, leaf, format, page_rows)?.bytes;
        }
        if bytes as f64 / rows.min(SAMPLE_ROWS) as f64 <= MAX_SMALL_PAGE_GROWTH * sorted_bytes {
            sorted.smallest.page_rows = page_rows;
            break;
        }
    }
    sorted.into_fastest()
}

/// Returns the leaves and kinds of the columns whose size is sampled. Tags have only one format and
/// take little space.
fn measured_columns(table: &TableSchema) -> impl Iterator<Item = (usize, EncodingKind)> {
    let kinds = column_kinds(table).into_iter().enumerate();
    kinds.filter(|(_, kind)| !matches!(kind, Some(ColumnKind::Tag { .. })))
}

/// Returns the first `rows` rows of `batches`.
fn head(batches: &[RecordBatch], mut rows: usize) -> Vec<RecordBatch> {
    let mut head = Vec::new();
    for batch in batches {
        let count = batch.num_rows().min(rows);
        rows -= count;
        head.extend((count > 0).then(|| batch.slice(0, count)));
    }
    head
}

/// A format of a column, and the sample in that format.
type Trial = (ColumnFormat, EncodedSample);

/// The results of encoding a sample in every suitable way, with zstd.
struct FormatTrials<'a> {
    schema: &'a Schema,
    batches: &'a [RecordBatch],
    /// The rows per page of the trials.
    page_rows: usize,
    /// The leaf and the trials of each measured column, the smallest first.
    columns: Vec<(usize, Vec<Trial>)>,
    /// The format with the smallest trial of each column.
    smallest: FileFormat,
}

impl<'a> FormatTrials<'a> {
    fn run(
        table: &TableSchema,
        schema: &'a Schema,
        batches: &'a [RecordBatch],
        packings: &Packings,
        tiles: Option<TileShape>,
    ) -> Result<FormatTrials<'a>, ParquetError> {
        let (page_rows, levels) = match tiles {
            Some(shape) => (shape.page_rows, TILED_LEVELS),
            None => (PAGE_ROWS, SORTED_LEVELS),
        };
        let first_candidate = |kind| ColumnFormat {
            encoding: candidates(kind)[0],
            compression: compression(EncodingProfile::Compact, kind),
            packing: None,
            time_unit: TimeUnit::Nanosecond,
        };
        let kinds = column_kinds(table).into_iter();
        let mut formats: Vec<ColumnFormat> = kinds.map(first_candidate).collect();
        formats[0].time_unit = packings.time_unit;

        let columns = parallel::map(measured_columns(table), |(leaf, kind)| {
            let mut trials: Vec<Trial> = Vec::new();
            // A form that suits the values is never larger than doubles in the same encoding.
            let forms = packings.forms(leaf);
            let unpacked = forms.is_empty().then_some(None);
            for packing in forms.iter().copied().map(Some).chain(unpacked) {
                for &encoding in candidates(stored_kind(kind, packing)) {
                    for &level in levels {
                        let format = ColumnFormat {
                            encoding,
                            compression: zstd_at(level),
                            packing,
                            ..formats[leaf]
                        };
                        let sample = encode_sample(schema, batches, leaf, format, page_rows)?;
                        trials.push((format, sample));
                    }
                }
            }
            trials.sort_by_key(|(_, sample)| sample.bytes);
            Ok::<_, ParquetError>((leaf, trials))
        })?;

        for (leaf, trials) in &columns {
            formats[*leaf] = trials[0].0;
        }
        Ok(FormatTrials {
            schema,
            batches,
            page_rows,
            columns,
            smallest: FileFormat {
                columns: formats,
                page_rows,
                tiles,
                has_short_runs: false,
            },
        })
    }

    /// Returns the size of the sample in the smallest format.
    fn bytes(&self) -> u64 {
        let columns = self.columns.iter();
        columns.map(|(_, trials)| trials[0].1.bytes).sum()
    }

    fn bytes_per_row(&self) -> f64 {
        let rows: usize = self.batches.iter().map(RecordBatch::num_rows).sum();
        self.bytes() as f64 / rows as f64
    }

    /// Returns the smallest format, with those faster columns that the budget of bytes allows.
    fn into_fastest(self) -> Result<FileFormat, ParquetError> {
        let budget = decode_cost::growth_budget(self.bytes());
        let columns = self.columns.iter();
        let columns = columns.filter(|(_, trials)| trials[0].1.values >= MIN_SAMPLE_VALUES);
        let columns = parallel::map(columns, |(leaf, trials)| {
            let trials = self.add_lz4_trials(*leaf, trials, budget)?;
            Ok::<_, ParquetError>((*leaf, trials))
        })?;

        let samples_of = |trials: &[Trial]| Vec::from_iter(trials.iter().map(|trial| trial.1));
        let samples = Vec::from_iter(columns.iter().map(|(_, trials)| samples_of(trials)));
        let choices = decode_cost::choose_within_budget(&samples, budget);
        let mut format = self.smallest;
        for ((leaf, trials), choice) in columns.into_iter().zip(choices) {
            format.columns[leaf] = trials[choice].0;
        }
        Ok(format)
    }

    /// Returns `trials`, followed by one with LZ4 for each encoding that is within `budget` with zstd.
    ///
    /// No column is left uncompressed. LZ4 takes almost no time for pages that it cannot shrink, and
    /// later rows may be more repetitive than the sample.
    fn add_lz4_trials(
        &self,
        leaf: usize,
        trials: &[Trial],
        budget: u64,
    ) -> Result<Vec<Trial>, ParquetError> {
        let max_bytes = trials[0].1.bytes + budget;
        let mut all = trials.to_vec();
        for (format, _) in trials.iter().filter(|trial| trial.1.bytes <= max_bytes) {
            let format = ColumnFormat {
                compression: Compression::LZ4_RAW,
                ..*format
            };
            if all.iter().all(|trial| trial.0 != format) {
                let sample =
                    encode_sample(self.schema, self.batches, leaf, format, self.page_rows)?;
                all.push((format, sample));
            }
        }
        Ok(all)
    }
}

/// Encodes one column of `batches`. Its size includes the indexes of its pages.
fn encode_sample(
    schema: &Schema,
    batches: &[RecordBatch],
    leaf: usize,
    format: ColumnFormat,
    page_rows: usize,
) -> Result<EncodedSample, ParquetError> {
    let mut field = schema.field(leaf).clone();
    if let Some(form) = format.packing {
        field.set_data_type(form.data_type());
    } else if leaf == 0 {
        field.set_data_type(format.time_unit.data_type());
    }
    let field = &field;
    let schema = Arc::new(Schema::new(vec![field.clone()]));
    let builder = WriterProperties::builder()
        .set_data_page_row_count_limit(page_rows)
        .set_statistics_enabled(EnabledStatistics::None);
    let properties = Arc::new(with_format(builder, field, format).build());
    let parquet_schema = ArrowSchemaConverter::new().convert(&schema)?;
    let writer =
        SerializedFileWriter::new(io::sink(), parquet_schema.root_schema_ptr(), properties)?;
    let factory = ArrowRowGroupWriterFactory::new(&writer, schema);
    let mut column = factory
        .create_column_writers(0)?
        .pop()
        .ok_or(ParquetError::General("no column".to_owned()))?;
    let mut rows = 0;
    let mut nulls = 0;
    let mut exceptions = 0;
    for batch in batches {
        rows += batch.num_rows();
        let mut array = format.time_unit.pack(batch.column(leaf))?;
        if let Some(form) = format.packing {
            let (packed, others) = form.pack(array.as_primitive());
            exceptions += others.len() - others.null_count();
            array = packed;
        }
        nulls += array.null_count();
        for values in compute_leaves(field, &array)? {
            column.write(&values)?;
        }
    }

    let chunk = column.close()?;
    let pages = rows.div_ceil(page_rows);
    let other_bytes = pages * PAGE_INDEX_BYTES + exceptions * EXCEPTION_BYTES;
    Ok(EncodedSample {
        encoding: match format.encoding {
            ColumnEncoding::Dictionary => Encoding::RLE_DICTIONARY,
            ColumnEncoding::NonDictionary(encoding) => encoding,
        },
        compression: format.compression,
        is_text: *field.data_type() == DataType::Utf8View,
        values: rows - nulls,
        pages,
        encoded_bytes: chunk.close().metadata.uncompressed_size() as u64,
        bytes: chunk.close().bytes_written + other_bytes as u64,
    })
}

fn with_format(
    builder: WriterPropertiesBuilder,
    field: &Field,
    format: ColumnFormat,
) -> WriterPropertiesBuilder {
    let path = ColumnPath::new(vec![field.name().clone()]);
    let builder = builder.set_column_compression(path.clone(), format.compression);
    match format.encoding {
        ColumnEncoding::Dictionary => builder.set_column_dictionary_enabled(path, true),
        ColumnEncoding::NonDictionary(encoding) => builder
            .set_column_dictionary_enabled(path.clone(), false)
            .set_column_encoding(path, encoding),
    }
}

/// Returns the writer properties for a file of the given format.
pub(super) fn writer_properties(
    table: &TableSchema,
    schema: &Schema,
    format: &FileFormat,
) -> WriterProperties {
    // Rows are sorted by tags in key order, then time; time is the first column, tags follow in key
    // order.
    let tags = table.tags().len() as i32;
    let sorting = (1..=tags).chain([0]).map(|column_idx| SortingColumn {
        column_idx,
        descending: false,
        nulls_first: true,
    });

    let page_rows = format
        .tiles
        .map_or(format.page_rows, |shape| shape.page_rows);
    let mut builder = WriterProperties::builder()
        .set_created_by(concat!("alluvium ", env!("CARGO_PKG_VERSION")).to_owned())
        .set_max_row_group_row_count(Some(ROW_GROUP_ROWS))
        .set_data_page_row_count_limit(page_rows)
        .set_write_batch_size(match format.tiles {
            Some(_) => page_rows.min(PAGE_ROWS / 4),
            // The library ends a page only between two writes, which need not be aligned with it.
            None => page_rows / 4,
        })
        .set_statistics_enabled(EnabledStatistics::Page)
        .set_write_page_header_statistics(false)
        .set_sorting_columns(format.tiles.is_none().then(|| sorting.collect()));

    for ((field, kind), &column) in schema
        .fields()
        .iter()
        .zip(column_kinds(table))
        .zip(&format.columns)
    {
        debug_assert!(
            !matches!(field.data_type(), DataType::Struct(_)),
            "columns are never nested"
        );
        builder = with_format(builder, field, column);
        // For some strings the library finds no short upper bound, and page statistics would add a
        // megabyte per page to the footer. Those of the many pages of a tiled file would double it.
        if let Some(ColumnKind::Field(field_type)) = kind
            && (field_type == ColumnType::Str || format.tiles.is_some())
        {
            let path = ColumnPath::new(vec![field.name().clone()]);
            builder = builder.set_column_statistics_enabled(path, EnabledStatistics::Chunk);
        }
    }

    builder.build()
}

/// Returns the writer properties for the columns of exceptions, most of whose pages are empty. If a
/// field's first rows were misleading, it takes about as much space as without packing.
pub(super) fn exception_properties(profile: EncodingProfile) -> WriterProperties {
    WriterProperties::builder()
        .set_data_page_row_count_limit(PAGE_ROWS)
        .set_write_batch_size(PAGE_ROWS / 4)
        .set_compression(compression(profile, None))
        .set_statistics_enabled(EnabledStatistics::Page)
        .set_write_page_header_statistics(false)
        .build()
}
