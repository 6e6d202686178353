//! Bulk ingestion: `DoPut` with `CommandStatementIngest`.
//!
//! The messages are decoded one at a time while the statement runs, so a call may be of any size.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use arrow::compute::{cast, concat_batches, take};
use arrow::datatypes::{DataType, SchemaRef};
use arrow::error::ArrowError;
use arrow_flight::FlightData;
use arrow_flight::sql::{CommandStatementIngest, TableExistsOption, TableNotExistOption};
use futures::{StreamExt, stream};
use ingest::formats::arrow::read_batch;
use query::client_session::{IfExists, LoadTarget};
use query::options::row_input::{InputBatch, InputStream};
use tonic::{Status, Streaming};

use super::results::query_status;
use super::statement::Caller;
use super::{MAX_PUT_MESSAGE_BYTES, Result};

/// Approximate size of the values of one write. Each write waits for a disk sync.
const BATCH_BYTES: usize = 2 << 20;
/// Estimated size of a value without its text.
const VALUE_BYTES: usize = 8;
/// Maximum size of the message with the schema.
const MAX_SCHEMA_BYTES: usize = 1 << 20;

/// A request extension with the bytes of the body that are no longer in memory. Admission control
/// charges a request only for the rest.
#[derive(Clone, Default)]
pub(crate) struct ReleasedBytes(Arc<AtomicUsize>);

impl ReleasedBytes {
    pub(crate) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// Stores the rows of the call that starts with `first`, and returns their number.
pub(super) async fn ingest(
    caller: &Caller,
    command: CommandStatementIngest,
    first: FlightData,
    mut messages: Streaming<FlightData>,
    released: ReleasedBytes,
) -> Result<u64> {
    let target = to_target(command)?;
    let first = if first.data_header.is_empty() {
        messages.message().await?.unwrap_or_default()
    } else {
        first
    };

    let schema_message = append_ipc(Vec::new(), &first);
    let schema = read_schema(caller, schema_message.clone()).await?;
    let input = ArrowInput {
        messages,
        released,
        schema_message,
        dictionaries: BTreeMap::new(),
        pending: Vec::new(),
        rows: 0,
        is_done: false,
    };

    let session = caller.session(&caller.database);
    let loaded = session.load(target, &schema, input.into_stream()).await;
    loaded.map_err(query_status)
}

fn to_target(command: CommandStatementIngest) -> Result<LoadTarget> {
    let unsupported = if command.temporary {
        Some("a temporary table".to_owned())
    } else if command.transaction_id.is_some() {
        Some("a transaction".to_owned())
    } else {
        let option = command.options.keys().min();
        option.map(|name| format!("the option '{name:.64}'"))
    };
    if let Some(feature) = unsupported {
        return Err(Status::unimplemented(format!(
            "bulk ingestion does not support {feature}: leave it out"
        )));
    }

    let options = command.table_definition_options.unwrap_or_default();
    Ok(LoadTarget {
        database: command.schema,
        table: command.table,
        may_create: options.if_not_exist() == TableNotExistOption::Create,
        if_exists: match options.if_exists() {
            TableExistsOption::Append => IfExists::Append,
            TableExistsOption::Replace => IfExists::Replace,
            TableExistsOption::Fail | TableExistsOption::Unspecified => IfExists::Fail,
        },
    })
}

async fn read_schema(caller: &Caller, message: Vec<u8>) -> Result<SchemaRef> {
    if message.len() > MAX_SCHEMA_BYTES {
        return Err(Status::invalid_argument(format!(
            "the schema has more than {MAX_SCHEMA_BYTES} bytes: send fewer columns"
        )));
    }
    let bytes = message.len();
    let read = move || read_batch(&message).map_err(|e| Status::invalid_argument(e.to_string()));
    Ok(caller.process_input(bytes, read).await?.schema())
}

/// Appends `message` to the IPC stream `ipc`.
fn append_ipc(mut ipc: Vec<u8>, message: &FlightData) -> Vec<u8> {
    let header = &message.data_header;
    let padded_bytes = header.len().next_multiple_of(8);
    ipc.extend_from_slice(&[0xff; 4]);
    ipc.extend_from_slice(&(padded_bytes as u32).to_le_bytes());
    ipc.extend_from_slice(header);
    ipc.resize(ipc.len() + padded_bytes - header.len(), 0);

    // A sender may omit the padding at the end of the body.
    ipc.extend_from_slice(&message.data_body);
    let declared = arrow::ipc::root_as_message(header).map_or(0, |header| header.bodyLength());
    let padding = (declared as usize).saturating_sub(message.data_body.len());
    ipc.resize(ipc.len() + padding.min(64), 0);
    ipc
}

/// The rows of a call, in batches that are worth a write.
struct ArrowInput {
    messages: Streaming<FlightData>,
    released: ReleasedBytes,
    schema_message: Vec<u8>,
    /// The latest message of each dictionary, by its id.
    dictionaries: BTreeMap<i64, Vec<u8>>,
    /// The remaining rows of the current message, in reverse order.
    pending: Vec<RecordBatch>,
    /// Number of rows that were returned.
    rows: u64,
    is_done: bool,
}

impl ArrowInput {
    fn into_stream(self) -> InputStream {
        let batches = stream::try_unfold(self, |mut input| async move {
            Ok(input.next_batch().await?.map(|batch| (batch, input)))
        });
        batches.boxed()
    }

    async fn next_batch(&mut self) -> Result<Option<InputBatch>, String> {
        let mut slices = Vec::new();
        let mut bytes = 0;
        let mut retained_bytes = 0;
        while !self.is_done
            && (slices.is_empty() || (bytes < BATCH_BYTES / 2 && retained_bytes < 4 * BATCH_BYTES))
        {
            let Some(slice) = self.next_slice().map_err(|error| error.to_string())? else {
                // A slice keeps its whole message in memory.
                retained_bytes += self.receive().await?;
                continue;
            };
            bytes += value_bytes(&slice) + text_bytes(&slice);
            slices.push(slice);
        }

        let Some(first) = slices.first() else {
            return Ok(None);
        };
        let rows = concat_batches(first.schema_ref(), &slices).map_err(|e| e.to_string())?;
        let positions = (self.rows + 1..).take(rows.num_rows()).collect();
        self.rows += rows.num_rows() as u64;
        Ok(Some(InputBatch {
            rows,
            unit: "row",
            positions,
        }))
    }

    /// Returns the next rows of the current message, up to [`BATCH_BYTES`].
    fn next_slice(&mut self) -> Result<Option<RecordBatch>, ArrowError> {
        while let Some(mut batch) = self.pending.pop() {
            let rows = batch.num_rows();
            if rows == 1 || value_bytes(&batch) <= BATCH_BYTES {
                batch = without_dictionaries(&batch)?;
                if rows == 1 || text_bytes(&batch) <= BATCH_BYTES {
                    return Ok(Some(batch));
                }
            }
            let half = rows / 2;
            self.pending
                .extend([batch.slice(half, rows - half), batch.slice(0, half)]);
        }
        Ok(None)
    }

    /// Receives and decodes one message. Returns the number of bytes that its rows were read from.
    async fn receive(&mut self) -> Result<usize, String> {
        let Some(message) = self
            .messages
            .message()
            .await
            .map_err(|status| status.message().to_owned())?
        else {
            self.is_done = true;
            return Ok(0);
        };
        let bytes = message.data_header.len() + message.data_body.len();
        self.released.0.fetch_add(bytes, Ordering::Relaxed);
        if message.data_header.is_empty() {
            return Ok(0);
        }

        let header = arrow::ipc::root_as_message(&message.data_header).ok();
        if let Some(dictionary) = header.and_then(|header| header.header_as_dictionary_batch()) {
            if dictionary.isDelta() {
                return Err("delta dictionaries are not supported: send plain strings".to_owned());
            }
            self.dictionaries
                .insert(dictionary.id(), append_ipc(Vec::new(), &message));
            if self.dictionaries.values().map(Vec::len).sum::<usize>() > MAX_PUT_MESSAGE_BYTES {
                return Err("the dictionaries are too large: send plain strings".to_owned());
            }
            return Ok(0);
        }

        let mut body = self.schema_message.clone();
        for dictionary in self.dictionaries.values() {
            body.extend_from_slice(dictionary);
        }
        let body = append_ipc(body, &message);
        drop(message);

        let batch = read_batch(&body).map_err(|error| error.to_string())?;
        self.pending.extend((batch.num_rows() > 0).then_some(batch));
        Ok(body.len())
    }
}

fn value_bytes(batch: &RecordBatch) -> usize {
    batch.num_rows() * batch.num_columns() * VALUE_BYTES
}

/// Returns the total length of the strings in `batch`, counting shared ones each time.
fn text_bytes(batch: &RecordBatch) -> usize {
    let bytes = |column: &ArrayRef| match column.data_type() {
        DataType::Utf8View => {
            let lengths = column.as_string_view().lengths();
            lengths.map(|length| length as usize).sum()
        }
        DataType::Utf8 | DataType::LargeUtf8 => {
            column.to_data().get_slice_memory_size().unwrap_or(0)
        }
        _ => 0,
    };
    batch.columns().iter().map(bytes).sum()
}

/// Replaces dictionaries by their values. Strings become views, so that none is copied.
fn without_dictionaries(batch: &RecordBatch) -> Result<RecordBatch, ArrowError> {
    let mut columns = Vec::new();
    for (field, column) in batch.schema_ref().fields().iter().zip(batch.columns()) {
        let plain = match column.as_any_dictionary_opt() {
            Some(dictionary) => {
                let values = cast(dictionary.values(), &DataType::Utf8View)?;
                take(&values, dictionary.keys(), None)?
            }
            None => column.clone(),
        };
        columns.push((field.name(), plain, true));
    }
    RecordBatch::try_from_iter_with_nullable(columns)
}
