//! Reads an Arrow IPC stream from an untrusted sender, and writes one.
//!
//! The library allocates whatever a message declares, and panics on some inconsistencies. The
//! framing is therefore checked first, and a panic is caught.
//!
//! ```text
//! message = | 0xffffffff (optional) | metadata length u32 | metadata (FlatBuffers) | buffers |
//! ```

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, RecordBatch, RecordBatchOptions};
use arrow::error::ArrowError;
use arrow::ipc::reader::StreamReader;
use arrow::ipc::root_as_message;
use arrow::ipc::writer::StreamWriter;
use bytes::Bytes;

use crate::error::Error;

const CONTINUATION_MARKER: [u8; 4] = [0xff; 4];

pub(super) fn invalid(reason: impl ToString) -> Error {
    Error::InvalidBody {
        reason: reason.to_string(),
    }
}

/// Opens the stream in `body`.
pub(super) fn open(body: &[u8]) -> Result<StreamReader<&[u8]>, Error> {
    check_framing(body).map_err(|reason| invalid(format!("invalid Arrow IPC stream: {reason}")))?;
    guarded(|| StreamReader::try_new(body, None))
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
fn check_framing(mut rest: &[u8]) -> Result<(), &'static str> {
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

        let message = root_as_message(metadata).map_err(|_| "a message is malformed")?;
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
