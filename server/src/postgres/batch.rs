//! Pipelined executions of one `INSERT`, which share their writes (docs/design/reasons.md#writes).
//!
//! An Execute message of such a statement is only queued. The batch runs before any message that
//! could observe it, when it is full, and when the client waits or pauses. Until then the responses
//! to the later messages are held. If an execution fails, those messages count as skipped: their
//! responses are discarded, and their statements are removed again.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use pgwire::messages::data::NoData;
use pgwire::messages::extendedquery::{BindComplete, ParseComplete};
use query::Parameter;
use query::client_session::{Session, Value, ValueRows};
use tokio::time::Instant;

use super::connection::Connection;
use super::control::complete_tag;
use super::error::{PgError, Result};
use super::extended::Statement;
use super::wire::{Request, Target, Writer};

/// Size in bytes at which a batch runs.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// Time for which an execution waits for further ones, unless the client requests its result.
const MAX_DELAY: Duration = Duration::from_millis(100);
/// Number of values from which a single execution is faster if it runs like a batch.
const MIN_BATCH_VALUES: usize = 64;

/// The text and the parameter types of a Parse message.
pub(super) type ParseKey = (String, Vec<u32>);

/// The queued executions of a statement.
pub(super) struct InsertBatch {
    statement: Arc<Statement>,
    /// The values of each execution, until the batch runs.
    rows: Vec<Vec<Value>>,
    /// The responses to the messages after the first execution, except CommandComplete.
    responses: Vec<Response>,
    /// For each execution, the start of the responses that follow it.
    response_starts: Vec<usize>,
    /// Number of executions that have been acknowledged.
    completed: usize,
    replaced: Vec<ReplacedStatement>,
    /// The unnamed statements, which some clients parse again for each execution.
    unnamed: HashMap<ParseKey, Arc<Statement>>,
    size_bytes: usize,
    deadline: Instant,
    is_flush_requested: bool,
}

/// The response to a message that can precede the queued executions.
#[derive(Clone, Copy)]
pub(super) enum Response {
    ParseComplete,
    BindComplete,
    NoData,
}

impl Response {
    fn send(self, writer: &mut Writer) -> Result<()> {
        match self {
            Response::ParseComplete => writer.send(ParseComplete::new()),
            Response::BindComplete => writer.send(BindComplete::new()),
            Response::NoData => writer.send(NoData::new()),
        }
    }
}

/// The meaning of a name before a Parse message.
struct ReplacedStatement {
    /// Number of executions before the message.
    executions: usize,
    name: String,
    previous: Option<Arc<Statement>>,
}

/// The time at which a batch runs if no further message has arrived.
#[derive(Clone, Copy)]
pub(super) enum Due {
    Never,
    Now,
    At(Instant),
}

impl Due {
    pub(super) async fn wait(self) {
        match self {
            Due::Never => std::future::pending().await,
            Due::Now => {}
            Due::At(deadline) => tokio::time::sleep_until(deadline).await,
        }
    }
}

impl InsertBatch {
    fn new(statement: Arc<Statement>) -> InsertBatch {
        InsertBatch {
            statement,
            rows: Vec::new(),
            responses: Vec::new(),
            response_starts: Vec::new(),
            completed: 0,
            replaced: Vec::new(),
            unnamed: HashMap::new(),
            size_bytes: 0,
            deadline: Instant::now() + MAX_DELAY,
            is_flush_requested: false,
        }
    }

    /// Records that the statement `name` is `previous`, before a Parse message may change that.
    pub(super) fn record_name(&mut self, name: &str, previous: Option<Arc<Statement>>) {
        self.size_bytes += size_of::<ReplacedStatement>() + name.len();
        self.replaced.push(ReplacedStatement {
            executions: self.response_starts.len(),
            name: name.to_owned(),
            previous,
        });
    }

    /// Records a newly parsed `statement`. Only an unnamed one has a `key`.
    pub(super) fn record_statement(&mut self, key: Option<ParseKey>, statement: &Arc<Statement>) {
        self.size_bytes += statement.size_bytes;
        if let Some(key) = key.filter(|_| statement.prepared.is_batchable()) {
            self.size_bytes += key.0.len() + size_of_val(&key.1[..]);
            self.unnamed.insert(key, statement.clone());
        }
    }

    pub(super) fn find_unnamed(&self, key: &ParseKey) -> Option<Arc<Statement>> {
        self.unnamed.get(key).cloned()
    }

    /// Handles a Flush message. The batch then runs as soon as no further message has arrived.
    pub(super) fn request_flush(&mut self) {
        self.is_flush_requested = true;
    }
}

/// Returns the approximate memory use of `value` in bytes.
fn value_bytes(value: &Value) -> usize {
    size_of::<Value>()
        + match value {
            Value::Plain(Parameter::Text(text))
            | Value::Double(text)
            | Value::Timestamp(text)
            | Value::LocalTimestamp(text)
            | Value::Date(text)
            | Value::Interval(text) => text.len(),
            Value::Plain(_) => 0,
            Value::List(elements) => elements.iter().map(value_bytes).sum(),
        }
}

impl Connection {
    pub(super) fn batch_due(&self) -> Due {
        match &self.batch {
            None => Due::Never,
            Some(batch) if batch.is_flush_requested => Due::Now,
            Some(batch) => Due::At(batch.deadline),
        }
    }

    /// Returns whether `request` can be handled before the queued executions, if there are any.
    pub(super) fn can_precede_batch(&self, request: &Request) -> bool {
        let Some(batch) = &self.batch else {
            return true;
        };
        if batch.size_bytes + batch.responses.len() >= MAX_BATCH_BYTES {
            return false;
        }

        match request {
            Request::Parse { .. } | Request::Flush => true,
            // psycopg prepares the same text once for each combination of parameter types.
            Request::Bind(bind) => {
                let has_same_text = |other: &Arc<Statement>| {
                    other.prepared.has_same_text(&batch.statement.prepared)
                };
                bind.portal.is_empty()
                    && self
                        .statements
                        .get(&bind.statement)
                        .is_some_and(has_same_text)
            }
            // The unnamed portal has belonged to that text since the first execution.
            Request::Describe(Target::Portal(portal)) | Request::Execute { portal, .. } => {
                portal.is_empty()
            }
            _ => false,
        }
    }

    /// Queues an execution of `statement`, which is batchable, with `values`.
    pub(super) fn queue_execution(&mut self, statement: &Arc<Statement>, values: Vec<Value>) {
        let batch = self
            .batch
            .get_or_insert_with(|| InsertBatch::new(statement.clone()));
        debug_assert!(statement.prepared.has_same_text(&batch.statement.prepared));
        batch.size_bytes += size_of::<Vec<Value>>() + values.iter().map(value_bytes).sum::<usize>();
        batch.rows.push(values);
        batch.response_starts.push(batch.responses.len());
    }

    /// Sends `response`, or holds it until the queued executions have been acknowledged.
    pub(super) fn respond(&mut self, response: Response) -> Result<()> {
        let Some(batch) = &mut self.batch else {
            return response.send(&mut self.writer);
        };
        batch.responses.push(response);
        Ok(())
    }

    /// Runs the queued executions in order. If one fails or this future is dropped, the caller must
    /// [abandon](Self::abandon_batch) the rest.
    pub(super) async fn run_batch(&mut self) -> Result<()> {
        let Some(batch) = &mut self.batch else {
            return Ok(());
        };
        let statement = batch.statement.clone();
        let should_flush = batch.is_flush_requested;
        let rows: Arc<[Vec<Value>]> = std::mem::take(&mut batch.rows).into();

        // Executions that cannot share a write are halved, until the one that is the cause runs alone.
        let mut start = 0;
        let mut step = rows.len();
        while start < rows.len() {
            let count = step.min(rows.len() - start);
            let group = ValueRows::new(rows.clone(), start..start + count);
            let is_group = count > 1 || rows[start].len() >= MIN_BATCH_VALUES;
            if !(is_group && self.run_together(&statement, group).await?) {
                if count > 1 {
                    step = count / 2;
                    continue;
                }
                self.run_alone(&statement, &rows[start]).await?;
            }
            start += count;
            step = 2 * count;
        }

        self.batch = None;
        if should_flush {
            self.writer.flush().await?;
        }
        Ok(())
    }

    /// Runs and acknowledges the executions of `group`, and returns whether that was possible.
    async fn run_together(&mut self, statement: &Statement, group: ValueRows) -> Result<bool> {
        let executions = group.as_slice().len() as u64;
        // The change is recorded first, because a cancel request drops this future.
        let had_changes = self.has_changes();
        self.set_has_changes(true);

        match self
            .session
            .execute_together(&statement.prepared, group)
            .await
        {
            Ok(Some(rows)) => {
                let tag = complete_tag("INSERT", Some(rows / executions));
                for _ in 0..executions {
                    self.send_complete(&tag)?;
                    self.release_responses()?;
                }
                Ok(true)
            }
            Ok(None) => {
                self.set_has_changes(had_changes);
                Ok(false)
            }
            Err(error) => {
                self.set_has_changes(had_changes || error.may_have_changed_rows());
                Err(PgError::from(error))
            }
        }
    }

    async fn run_alone(&mut self, statement: &Arc<Statement>, values: &[Value]) -> Result<()> {
        let input_bytes = statement.size_bytes + values.iter().map(value_bytes).sum::<usize>();
        let source = statement.clone();
        let values = values.to_vec();
        let bind = move |session: &Session| session.bind(&source.prepared, &values);
        let bound = self.session.process_input(input_bytes, bind).await??;

        self.execute_without_rows(&statement.prepared, &bound)
            .await?;
        self.release_responses()
    }

    /// Sends the responses that follow the execution that has just been acknowledged.
    fn release_responses(&mut self) -> Result<()> {
        if let Some(batch) = &mut self.batch {
            let start = batch.response_starts[batch.completed];
            batch.completed += 1;
            let end = batch.response_starts.get(batch.completed).copied();
            let end = end.unwrap_or(batch.responses.len());
            for response in &batch.responses[start..end] {
                response.send(&mut self.writer)?;
            }
        }
        Ok(())
    }

    /// Discards the executions that have not been acknowledged, and the messages after the first of
    /// them.
    pub(super) fn abandon_batch(&mut self) {
        let Some(batch) = self.batch.take() else {
            return;
        };
        self.portals.remove("");
        let replaced = batch.replaced.into_iter().rev();
        for entry in replaced.take_while(|entry| entry.executions > batch.completed) {
            match entry.previous {
                Some(previous) => self.statements.insert(entry.name, previous),
                None => self.statements.remove(&entry.name),
            };
        }
    }
}
