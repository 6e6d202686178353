//! The message loop of a session, and the simple query protocol.

use std::collections::HashMap;
use std::sync::Arc;

use cluster::auth::Usage;
use pgwire::messages::response::{
    CommandComplete, EmptyQueryResponse, ReadyForQuery, TransactionStatus,
};
use query::client_session::Session;
use tokio::sync::mpsc;
use tokio::task::coop::consume_budget;

use super::batch::InsertBatch;
use super::control::Transaction;
use super::copy::{DataRequests, watch_client};
use super::cursors::Protocol;
use super::error::{ADMIN_SHUTDOWN, INVALID_AUTHORIZATION, PgError, QUERY_CANCELED, Result};
use super::extended::{Portal, Statement};
use super::rows::{Rows, wire_schema};
use super::settings::SettingChanges;
use super::wire::{Formats, Reader, Request, Writer};
use super::{Services, Shutdown, wait_for_shutdown};
use crate::auth::verifier::{AuthError, Credential};
use crate::net::slots::ConnectionSlot;

/// The state of a client that has logged in.
pub(super) struct Connection {
    pub(super) services: Arc<Services>,
    credential: Credential,
    pub(super) session: Session,
    pub(super) writer: Writer,
    /// Prepared statements by name. The unnamed statement has the empty name.
    pub(super) statements: HashMap<String, Arc<Statement>>,
    /// Portals by name.
    pub(super) portals: HashMap<String, Portal>,
    /// The executions that have been received, but have not run.
    pub(super) batch: Option<InsertBatch>,
    /// The cursor that an error ended last. Drivers still close it.
    pub(super) failed_cursor: Option<String>,
    /// The channel to the task's reader, once the connection is served.
    pub(super) data_requests: Option<DataRequests>,
    /// The open transaction block.
    pub(super) transaction: Option<Transaction>,
    pub(super) setting_changes: SettingChanges,
}

impl Connection {
    pub(super) fn new(
        services: Arc<Services>,
        session: Session,
        credential: Credential,
        writer: Writer,
    ) -> Connection {
        Connection {
            services,
            credential,
            session,
            writer,
            statements: HashMap::new(),
            portals: HashMap::new(),
            batch: None,
            failed_cursor: None,
            data_requests: None,
            transaction: None,
            setting_changes: SettingChanges::default(),
        }
    }

    /// Serves the client until it disconnects, a fatal error occurs, its token is revoked or the
    /// node shuts down. Its queries end with it.
    pub(super) async fn serve(
        mut self,
        mut reader: Reader,
        slot: &ConnectionSlot,
        mut shutdown: Shutdown,
    ) {
        let verifier = self.services.options.verifier.clone();
        let credential = self.credential.clone();
        let outcome = tokio::select! {
            biased;
            error = verifier.wait_for_revocation(credential) => Err(revoked_error(&error)),
            outcome = self.serve_requests(&mut reader, &mut shutdown) => outcome,
        };

        // Closing can take long if the client does not read.
        slot.demote();
        self.portals.clear();
        match outcome {
            Ok(()) => self.writer.close().await,
            Err(error) => {
                self.services.options.metrics.errors.inc();
                self.writer.close_with(error).await;
            }
        }
    }

    async fn serve_requests(&mut self, reader: &mut Reader, shutdown: &mut Shutdown) -> Result<()> {
        self.send_ready().await?;

        let (data_requests, mut pending_copies) = mpsc::channel(1);
        self.data_requests = Some(data_requests);
        let idle_timeout = self.services.options.engine.options().default_timeout;
        let cancel_handle = self.session.cancel_handle();
        // After an error in the extended protocol, messages are ignored up to the next Sync.
        let mut is_idle = true;
        let mut is_skipping = false;
        // A request that waits until the batch has run.
        let mut postponed = None;
        loop {
            // Many buffered messages can be handled without waiting for the socket.
            consume_budget().await;
            let due = self.batch_due();
            let mut request = match postponed.take() {
                Some(request) => Some(request),
                None => tokio::select! {
                    biased;
                    _ = wait_for_shutdown(shutdown), if is_idle => {
                        let message = "the node is shutting down: reconnect";
                        return Err(PgError::new(ADMIN_SHUTDOWN, message));
                    }
                    request = reader.next() => Some(request?),
                    () = due.wait() => None,
                },
            };
            postponed = request.take_if(|request| !self.can_precede_batch(request));

            match request {
                Some(Request::Terminate) => return Ok(()),
                Some(Request::Sync) => is_skipping = false,
                // The client may still be sending the data of a `COPY` that has failed.
                Some(Request::CopyData(_) | Request::CopyDone | Request::CopyFail(_)) => continue,
                _ if is_skipping => continue,
                _ => {}
            }

            is_idle = matches!(request, Some(Request::Query(_) | Request::Sync));
            if is_idle {
                self.session.end_batch();
            }
            let outcome = tokio::select! {
                biased;
                outcome = cancel_handle.run(self.handle(request)) => outcome,
                end = watch_client(reader, &mut pending_copies, idle_timeout) => return end,
            };
            // A `COPY` may have failed before its request was taken.
            drop(pending_copies.try_recv());

            let cancelled =
                || PgError::new(QUERY_CANCELED, "canceling statement due to user request");
            if let Err(error) = outcome.unwrap_or_else(|| Err(cancelled())) {
                if error.is_fatal {
                    return Err(error);
                }
                self.abandon_batch();
                self.services.options.metrics.errors.inc();
                self.writer.send(error.into_response())?;
                is_skipping = !is_idle;
            }

            if is_idle {
                self.send_ready().await?;
            } else if is_skipping || self.writer.is_full() {
                self.writer.flush().await?;
            }
        }
    }

    /// Verifies the credential again, since the notification of a revocation may still be pending.
    /// Returns its counters.
    fn refresh_access(&mut self) -> Result<Usage> {
        let access = self
            .services
            .options
            .verifier
            .verify(&self.credential)
            .map_err(|error| revoked_error(&error))?;
        self.session.set_identity(access.identity);
        Ok(access.usage)
    }

    /// Handles `request`, or runs the batch if there is none.
    async fn handle(&mut self, request: Option<Request>) -> Result<()> {
        let usage = self.refresh_access()?;
        let Some(request) = request else {
            return Box::pin(self.run_batch()).await;
        };
        if matches!(request, Request::Query(_) | Request::Execute { .. }) {
            usage.add_requests(1);
        }

        let outcome = self.dispatch(request).await;
        if outcome.as_ref().is_err_and(|error| !error.is_fatal) {
            // The results of the earlier executions precede the error.
            Box::pin(self.run_batch()).await?;
        }
        outcome
    }

    async fn dispatch(&mut self, request: Request) -> Result<()> {
        match request {
            Request::Query(sql) => self.simple_query(sql).await,
            Request::Parse {
                name,
                sql,
                type_oids,
            } => self.parse(name, sql, &type_oids).await,
            Request::Bind(bind) => self.bind(bind).await,
            Request::Describe(target) => self.describe(target).await,
            Request::Execute { portal, max_rows } => self.execute(portal, max_rows).await,
            Request::Close(target) => self.close(target),
            Request::Flush => match &mut self.batch {
                Some(batch) => {
                    batch.request_flush();
                    Ok(())
                }
                None => self.writer.flush().await,
            },
            Request::Sync
            | Request::Terminate
            | Request::CopyData(_)
            | Request::CopyDone
            | Request::CopyFail(_) => Ok(()),
            Request::Password(_) => Err(PgError::protocol("unexpected password message").fatal()),
        }
    }

    /// Runs the statements of a Query message, up to the first that fails.
    async fn simple_query(&mut self, sql: String) -> Result<()> {
        let input_bytes = sql.len();
        let prepare = move |session: &Session| session.prepare_all(&sql);
        let statements = self.session.process_input(input_bytes, prepare).await??;
        if statements.is_empty() {
            return self.writer.send(EmptyQueryResponse::new());
        }

        for statement in &statements {
            consume_budget().await;
            self.refresh_access()?;
            let bound = self.session.bind(statement, &[])?;
            if let Some(transfer) = statement.transfer() {
                let is_block = statements.len() > 1;
                self.execute_transfer(transfer, statement, &bound, Protocol::Simple { is_block })
                    .await?;
            } else if statement.kind().returns_rows() {
                self.ensure_allowed_in_transaction(statement)?;
                let results = self
                    .session
                    .execute(&bound)
                    .await
                    .map_err(|error| PgError::in_statement(error, statement))?;
                let schema = wire_schema(results.schema());
                let mut rows = Rows::new(
                    results,
                    schema,
                    &Formats::default(),
                    self.session.time_zone(),
                )?;
                self.writer.send(rows.description())?;
                rows.send(&mut self.writer, usize::MAX).await?;
            } else {
                self.execute_without_rows(statement, &bound).await?;
            }

            if self.writer.is_full() {
                self.writer.flush().await?;
            }
        }
        Ok(())
    }

    pub(super) fn send_complete(&mut self, tag: &str) -> Result<()> {
        self.writer.send(CommandComplete::new(tag.to_owned()))
    }

    async fn send_ready(&mut self) -> Result<()> {
        // A failed statement does not abort the block, because the earlier ones have committed.
        let status = match self.transaction {
            Some(_) => TransactionStatus::Transaction,
            None => {
                self.close_transaction_portals(true);
                self.restore_settings(false)?;
                TransactionStatus::Idle
            }
        };
        self.report_settings()?;
        self.writer.send(ReadyForQuery::new(status))?;
        self.writer.flush().await
    }
}

fn revoked_error(error: &AuthError) -> PgError {
    PgError::new(INVALID_AUTHORIZATION, error.to_string()).fatal()
}
