//! Checks the decoder of `COPY` on arbitrary data. It does not panic, and its rows, lines and errors
//! do not depend on how the bytes arrive. The first byte selects the options.
//!
//! The module that includes this file provides the decoder's types.

use arrow::array::RecordBatch;
use arrow::compute::kernels::cast_utils::string_to_timestamp_nanos;
use arrow::datatypes::{DataType, Field, Schema, TimeUnit};
use model::Timestamp;

use super::{CopyDecoder, DataError, Format, Header, Options};

/// Returns the number of rows that were decoded.
pub(crate) fn check(input: &[u8]) -> usize {
    let Some((&flags, data)) = input.split_first() else {
        return 0;
    };
    let formats = [Format::Text, Format::Csv, Format::Binary, Format::Csv];
    let mut options = Options::new(formats[usize::from(flags & 3)]);
    if flags & 3 == 3 {
        options.delimiter = b';';
        options.escape = b'\\';
    }
    if flags & 4 != 0 && options.format != Format::Binary {
        options.header = Header::Present;
    }

    let whole = decode(&options, data, usize::MAX);
    assert_eq!(decode(&options, data, 1), whole);
    whole.map_or(0, |rows| rows.len())
}

/// Returns a decoder for one column of each type.
pub(crate) fn new_decoder(options: Options) -> CopyDecoder {
    let columns = [
        ("time", DataType::Timestamp(TimeUnit::Nanosecond, None)),
        ("s", DataType::Utf8),
        ("f", DataType::Float64),
        ("i", DataType::Int64),
        ("u", DataType::UInt64),
        ("b", DataType::Boolean),
    ];
    let fields = columns.map(|(name, data_type)| Field::new(name, data_type, true));
    let parse_time = |text: &str| string_to_timestamp_nanos(text).ok().map(Timestamp);

    let schema = Schema::new(fields.to_vec());
    let mut decoder = CopyDecoder::new(options, &schema, Box::new(parse_time));
    decoder.follows_header = true;
    decoder
}

/// Feeds `data` in chunks, and returns each row with its line.
fn decode(
    options: &Options,
    data: &[u8],
    chunk_bytes: usize,
) -> Result<Vec<(u64, RecordBatch)>, DataError> {
    let mut decoder = new_decoder(options.clone());
    let mut rows = Vec::new();
    for chunk in data.chunks(chunk_bytes).chain([&[][..]]) {
        decoder.push(chunk);
        let decoded = decoder.decode(chunk.is_empty())?;
        assert_eq!(decoded.lines.len(), decoded.batch.num_rows());
        for (row, line) in decoded.lines.into_iter().enumerate() {
            rows.push((line, decoded.batch.slice(row, 1)));
        }
    }
    Ok(rows)
}
