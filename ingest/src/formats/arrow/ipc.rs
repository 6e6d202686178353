//! Reads an Arrow IPC stream from an untrusted sender, and writes one.
//!
//! The library allocates whatever a message declares, and panics on some inconsistencies. The
//! framing is therefore checked first, and a panic is caught. The library also expands metadata that
//! refers to one table many times, and validates a string once for each view of it.
//!
//! ```text
//! message = | 0xffffffff (optional) | metadata length u32 | metadata (FlatBuffers) | buffers |
//! ```

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, RecordBatch, RecordBatchOptions};
use arrow::datatypes::{DataType, Schema};
use arrow::error::ArrowError;
use arrow::ipc::reader::StreamReader;
use arrow::ipc::writer::StreamWriter;
use arrow::ipc::{self, root_as_message_with_opts};
use bytes::Bytes;
use flatbuffers::VerifierOptions;

use crate::error::Error;

const CONTINUATION_MARKER: [u8; 4] = [0xff; 4];
/// Maximum size of a message's metadata with every reference expanded, as a multiple of its length.
const MAX_METADATA_EXPANSION: usize = 8;
/// Maximum number of FlatBuffers tables in a message. A column takes two to four.
const MAX_METADATA_TABLES: usize = 1 << 17;
/// Size of a string view, which starts with the length of its string.
const VIEW_BYTES: usize = 16;

/// A message with the values of a record batch or a dictionary.
struct BatchMessage<'a> {
    header: ipc::RecordBatch<'a>,
    is_dictionary: bool,
    /// The bytes of its buffers, all of which lie within them.
    data: &'a [u8],
}

impl BatchMessage<'_> {
    /// Returns the total length of the strings that the views in the message refer to.
    fn viewed_bytes(&self, schema: &Schema) -> u64 {
        let mut data_buffer_counts = self.header.variadicBufferCounts().into_iter().flatten();
        if self.is_dictionary {
            let has_views = data_buffer_counts.next().is_some();
            return if has_views { self.sum_lengths(1) } else { 0 };
        }

        let mut total = 0;
        let mut first_buffer = 0;
        for field in schema.fields() {
            first_buffer += match field.data_type() {
                DataType::Null => 0,
                DataType::Utf8 | DataType::LargeUtf8 => 3,
                DataType::Utf8View => {
                    total += self.sum_lengths(first_buffer + 1);
                    let count = data_buffer_counts.next().unwrap_or(0);
                    2 + count.clamp(0, i64::from(u32::MAX)) as usize
                }
                _ => 2,
            };
        }
        total
    }

    /// Sums the lengths of the views in the buffer with this index, if there is one.
    fn sum_lengths(&self, index: usize) -> u64 {
        let Some(buffers) = self
            .header
            .buffers()
            .filter(|buffers| index < buffers.len())
        else {
            return 0;
        };
        let buffer = buffers.get(index);
        let bytes = &self.data[buffer.offset() as usize..][..buffer.length() as usize];
        let (views, _) = bytes.as_chunks::<VIEW_BYTES>();
        let length = |view: &[u8; VIEW_BYTES]| u64::from(u128::from_le_bytes(*view) as u32);
        views.iter().map(length).sum()
    }
}

pub(super) fn invalid(reason: impl ToString) -> Error {
    Error::InvalidBody {
        reason: reason.to_string(),
    }
}

/// Opens the stream in `body`.
pub(super) fn open(body: &[u8]) -> Result<StreamReader<&[u8]>, Error> {
    visit_batches(body, |_| {}).map_err(invalid_framing)?;
    guarded(|| StreamReader::try_new(body, None))
}

/// Returns the total length of the strings that the views in `body` refer to. The columns of its
/// `schema` must not be nested.
pub(super) fn viewed_bytes(body: &[u8], schema: &Schema) -> Result<u64, Error> {
    let mut total = 0;
    visit_batches(body, |batch| total += batch.viewed_bytes(schema)).map_err(invalid_framing)?;
    Ok(total)
}

fn invalid_framing(reason: &str) -> Error {
    invalid(format!("invalid Arrow IPC stream: {reason}"))
}

/// Returns the next batch, or `None` at the end of the stream.
pub(super) fn next_batch(reader: &mut StreamReader<&[u8]>) -> Result<Option<RecordBatch>, Error> {
    guarded(|| reader.next().transpose())
}

fn guarded<T>(read: impl FnOnce() -> Result<T, ArrowError>) -> Result<T, Error> {
    match catch_unwind(AssertUnwindSafe(read)) {
        Ok(result) => result.map_err(|error| invalid(format!("invalid Arrow IPC stream: {error}"))),
        Err(_) => Err(invalid(
            "invalid Arrow IPC stream: its metadata does not match its data",
        )),
    }
}

/// Checks that the stream is complete and that decoding it takes memory in proportion to its size.
/// Calls `visit` with each message that has values.
fn visit_batches(
    mut rest: &[u8],
    mut visit: impl FnMut(BatchMessage<'_>),
) -> Result<(), &'static str> {
    const TRUNCATED: &str = "it is truncated, or is not in the streaming format";
    while !rest.is_empty() {
        let unmarked = rest.strip_prefix(&CONTINUATION_MARKER[..]).unwrap_or(rest);
        let (length, after) = unmarked.split_first_chunk::<4>().ok_or(TRUNCATED)?;
        let (metadata, after) = after
            .split_at_checked(u32::from_le_bytes(*length) as usize)
            .ok_or(TRUNCATED)?;
        if metadata.is_empty() {
            return after
                .is_empty()
                .then_some(())
                .ok_or("it continues after its end marker");
        }

        let limits = VerifierOptions {
            max_apparent_size: metadata.len() * MAX_METADATA_EXPANSION,
            max_tables: MAX_METADATA_TABLES,
            ..VerifierOptions::default()
        };
        let message =
            root_as_message_with_opts(&limits, metadata).map_err(|_| "a message is malformed")?;
        let data_bytes = message.bodyLength() as u64;
        rest = usize::try_from(data_bytes)
            .ok()
            .and_then(|bytes| after.get(bytes..))
            .ok_or(TRUNCATED)?;

        let dictionary = message.header_as_dictionary_batch();
        if dictionary.is_some_and(|dictionary| dictionary.isDelta()) {
            return Err("delta dictionaries are not supported");
        }
        let Some(batch) = message
            .header_as_record_batch()
            .or(dictionary.and_then(|d| d.data()))
        else {
            continue;
        };
        if batch.compression().is_some() {
            return Err("its buffers are compressed; use Content-Encoding: gzip instead");
        }

        let mut total = 0u64;
        for buffer in batch.buffers().into_iter().flatten() {
            let offset = buffer.offset() as u64;
            let length = buffer.length() as u64;
            total = total.saturating_add(length);
            if total.max(offset.saturating_add(length)) > data_bytes {
                return Err("buffers overlap or lie outside their message");
            }
        }

        visit(BatchMessage {
            header: batch,
            is_dictionary: dictionary.is_some(),
            data: &after[..data_bytes as usize],
        });
    }

    Ok(())
}

/// Encodes one batch as a stream.
pub(crate) fn encode(batch: &RecordBatch) -> Result<Bytes, Error> {
    // A string view may refer to a buffer that is much larger than its strings.
    let compact = |column: &ArrayRef| match column.as_string_view_opt() {
        Some(strings) => Arc::new(strings.gc()) as ArrayRef,
        None => column.clone(),
    };
    let write = || -> Result<Vec<u8>, ArrowError> {
        let columns = batch.columns().iter().map(compact).collect();
        let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
        let batch = RecordBatch::try_new_with_options(batch.schema(), columns, &options)?;
        let mut writer = StreamWriter::try_new(Vec::new(), batch.schema_ref())?;
        writer.write(&batch)?;
        writer.into_inner()
    };
    write().map(Bytes::from).map_err(invalid)
}
