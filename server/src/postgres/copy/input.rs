//! `COPY … FROM STDIN`.
//!
//! The connection's task reads the data and passes it through a short channel. The statement decodes
//! it on the query runtime, where its buffers count as the memory of a query.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::{StreamExt, stream};
use ingest::formats::copy::{CopyDecoder, Options};
use model::{ErrorKind, Timestamp};
use pgwire::messages::copy::CopyInResponse;
use query::Error;
use query::client_session::Bound;
use query::options::row_input::{InputBatch, InputColumns, InputStream, RowInput};
use query::session_zone::parse_timestamp;
use tokio::sync::{mpsc, oneshot};

use super::format_code;
use crate::postgres::connection::Connection;
use crate::postgres::error::{PgError, QUERY_CANCELED, Result};
use crate::postgres::wire::{Reader, Request};

/// Size from which received data is passed on. Some clients send a message for each row.
const CHUNK_BYTES: usize = 64 << 10;
/// Number of chunks that wait for the decoder.
const CHANNEL_CAPACITY: usize = 2;
/// Size of the data of one write. Each write waits for a disk sync.
const BATCH_BYTES: usize = 2 << 20;

const BAD_COPY_FORMAT: &str = "22P04";
const INVALID_TEXT: &str = "22P02";

/// A part of the client's data.
pub(in crate::postgres) enum Chunk {
    Data(Vec<u8>),
    Last(Vec<u8>),
    /// The data has ended early, for this reason.
    Aborted(String),
}

/// The channel on which a statement requests the data that the client sends next.
pub(in crate::postgres) type DataRequests = mpsc::Sender<mpsc::Sender<Chunk>>;

/// Reads from the client while a request is handled, and passes the data of each `COPY` to the
/// sender in `requests`. Completes if the client disconnects. Errors are fatal.
pub(in crate::postgres) async fn watch_client(
    reader: &mut Reader,
    requests: &mut mpsc::Receiver<mpsc::Sender<Chunk>>,
    idle_timeout: Duration,
) -> Result<()> {
    loop {
        let chunks = tokio::select! {
            Some(chunks) = requests.recv() => chunks,
            () = reader.closed() => return Ok(()),
        };

        let mut data = Vec::new();
        let last = loop {
            let Ok(request) = tokio::time::timeout(idle_timeout, reader.next()).await else {
                break Chunk::Aborted(format!(
                    "the client sent no data for {idle_timeout:?} (setting query_timeout)"
                ));
            };
            match request? {
                Request::CopyData(bytes) => data.extend_from_slice(&bytes),
                Request::CopyDone => break Chunk::Last(data),
                Request::CopyFail(reason) => {
                    break Chunk::Aborted(format!("the client aborted COPY: {reason:.256}"));
                }
                // A driver may send these before it knows that the statement is a `COPY`.
                Request::Flush | Request::Sync => {}
                Request::Terminate => return Ok(()),
                _ => return Err(PgError::protocol("unexpected message during COPY").fatal()),
            }
            if data.len() >= CHUNK_BYTES {
                // If the statement has failed, its error is about to end this future.
                let _ = chunks.send(Chunk::Data(std::mem::take(&mut data))).await;
            }
        };
        let _ = chunks.send(last).await;
    }
}

/// The rows of the client's data.
struct DecodedInput {
    chunks: mpsc::Receiver<Chunk>,
    decoder: CopyDecoder,
    is_done: bool,
    /// The SQLSTATE of the error that ended the data.
    error_code: Arc<OnceLock<&'static str>>,
}

impl DecodedInput {
    async fn next_batch(&mut self) -> Result<Option<InputBatch>, String> {
        if self.is_done {
            return Ok(None);
        }
        let mut buffered_bytes = 0;
        while buffered_bytes < BATCH_BYTES && !self.is_done {
            let chunk = self.chunks.recv().await;
            self.is_done = matches!(chunk, Some(Chunk::Last(_)));
            buffered_bytes = match chunk {
                Some(Chunk::Data(data) | Chunk::Last(data)) => self.decoder.push(&data),
                Some(Chunk::Aborted(reason)) => return Err(self.fail(QUERY_CANCELED, reason)),
                None => return Err("the client disconnected".to_owned()),
            };
        }

        let rows = self.decoder.decode(self.is_done).map_err(|error| {
            let code = if error.is_invalid_value {
                INVALID_TEXT
            } else {
                BAD_COPY_FORMAT
            };
            self.fail(code, error.to_string())
        })?;
        Ok(Some(InputBatch {
            rows: rows.batch,
            unit: "line",
            positions: rows.lines,
        }))
    }

    fn fail(&self, code: &'static str, reason: String) -> String {
        self.error_code.get_or_init(|| code);
        reason
    }

    fn into_stream(self) -> InputStream {
        let batches = stream::try_unfold(self, |mut input| async move {
            Ok(input.next_batch().await?.map(|batch| (batch, input)))
        });
        batches.boxed()
    }
}

impl Connection {
    /// Receives and stores the rows of the statement, and returns their number.
    pub(super) async fn copy_in(
        &mut self,
        options: Options,
        follows_header: bool,
        bound: &Bound,
    ) -> Result<u64> {
        let zone = self.session.time_zone();
        let parse_time = move |text: &str| {
            let instant = zone.instant_of(parse_timestamp(text)?)?;
            instant.and_utc().timestamp_nanos_opt().map(Timestamp)
        };
        let (chunk_sender, chunks) = mpsc::channel(CHANNEL_CAPACITY);
        let (schema_sender, schema) = oneshot::channel();
        let error_code = Arc::new(OnceLock::new());

        let input = {
            let options = options.clone();
            let error_code = error_code.clone();
            RowInput::new(move |InputColumns { schema, tags }| {
                let mut decoder = CopyDecoder::new(options, &schema, Box::new(parse_time));
                decoder.follows_header = follows_header;
                decoder.set_tags(&tags);
                let _ = schema_sender.send(schema);
                let input = DecodedInput {
                    chunks,
                    decoder,
                    is_done: false,
                    error_code,
                };
                input.into_stream()
            })
        };

        let session = self.session.clone();
        let mut statement = Box::pin(session.copy_in(bound, input));
        let schema = tokio::select! {
            Ok(schema) = schema => schema,
            outcome = &mut statement => return Ok(outcome?),
        };

        let names: Vec<&str> = schema.fields().iter().map(|f| f.name().as_str()).collect();
        options.check_columns(&names)?;
        let format = format_code(&options);
        let formats = vec![format.into(); names.len()];
        let response = CopyInResponse::new(format, names.len() as i16, formats);
        self.writer.send(response)?;
        self.writer.flush().await?;
        if let Some(requests) = &self.data_requests {
            let _ = requests.send(chunk_sender).await;
        }

        // The change is recorded first, because a cancel request drops this future.
        let had_changes = self.has_changes();
        self.set_has_changes(true);
        statement.await.map_err(|error| {
            self.set_has_changes(had_changes || error.may_have_changed_rows());
            to_copy_error(error, error_code.get().copied())
        })
    }
}

/// Adds the number of stored rows to an error about the data, after which that number is exact.
fn to_copy_error(error: Error, code: Option<&'static str>) -> PgError {
    let cause = error.root_cause();
    if !matches!(cause, Error::WriteFailed { .. }) || cause.kind() != ErrorKind::InvalidRequest {
        return error.into();
    }
    let stored = match error {
        Error::PartlyApplied { rows, .. } => format!("the first {rows} rows were stored"),
        _ => "0 rows were stored".to_owned(),
    };
    PgError::new(code.unwrap_or("22000"), format!("{cause} ({stored})"))
}
