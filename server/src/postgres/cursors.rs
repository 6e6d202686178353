//! Forward-only cursors. A cursor is a named portal, so `FETCH` and Execute work on both.
//!
//! Its query starts with `DECLARE` and is an ordinary one: it holds a slot until its last batches
//! are buffered, and its timeout also runs while the client is idle.

use std::sync::Arc;

use pgwire::messages::data::NoData;
use query::client_session::{Bound, Declare, Direction, Fetch, PreparedStatement, Transfer};

use super::connection::Connection;
use super::error::{PgError, Result};
use super::extended::{Lifetime, Portal, Statement};
use super::wire::Formats;

/// The way in which a statement was sent.
#[derive(Clone, Copy)]
pub(super) enum Protocol<'a> {
    /// In a Query message, whose statements form a block if there are several.
    Simple { is_block: bool },
    /// In a portal, with these formats for its rows.
    Extended(&'a Formats),
}

impl Connection {
    /// Executes `statement`, which is `transfer`.
    pub(super) async fn execute_transfer(
        &mut self,
        transfer: &Transfer,
        statement: &PreparedStatement,
        bound: &Bound,
        protocol: Protocol<'_>,
    ) -> Result<()> {
        // A failure is recorded first, because a cancel request drops this future.
        let earlier_failure;
        match transfer {
            Transfer::Declare(declare) => {
                earlier_failure = self.failed_cursor.replace(declare.name.clone());
                self.declare(declare, statement, bound, protocol).await?;
            }
            Transfer::Fetch(fetch) => {
                earlier_failure = self.failed_cursor.replace(fetch.name.clone());
                self.fetch(fetch, protocol).await?;
            }
            Transfer::Close(name) => return self.close_cursor(name.as_deref()),
            // Box this rare path to keep the future of every request small.
            Transfer::Copy(copy) => return Box::pin(self.copy(copy, statement, bound)).await,
        }
        self.failed_cursor = earlier_failure;
        Ok(())
    }

    /// Closes the cursor `name`, or all cursors.
    fn close_cursor(&mut self, name: Option<&str>) -> Result<()> {
        let Some(name) = name else {
            self.portals.clear();
            return self.send_complete("CLOSE CURSOR ALL");
        };
        let failed = self.failed_cursor.take_if(|failed| failed == name);
        if self.portals.remove(name).is_none() && failed.is_none() {
            return Err(not_found_error(name));
        }
        self.send_complete("CLOSE CURSOR")
    }

    /// Describes the rows of `transfer`. Only `FETCH` has any.
    pub(super) async fn describe_transfer(
        &mut self,
        transfer: &Transfer,
        formats: &Formats,
    ) -> Result<()> {
        match transfer {
            Transfer::Fetch(fetch) if !fetch.is_move && self.portals.contains_key(&fetch.name) => {
                let mut portal = self.take_cursor(&fetch.name)?;
                let mut rows = portal.start(&self.session, true).await?;
                rows.set_formats(formats)?;
                self.writer.send(rows.description())?;
                rows.set_formats(&portal.result_formats)?;
                portal.rows = Some(rows);
                self.portals.insert(fetch.name.clone(), portal);
                Ok(())
            }
            _ => self.writer.send(NoData::new()),
        }
    }

    async fn declare(
        &mut self,
        declare: &Declare,
        statement: &PreparedStatement,
        bound: &Bound,
        protocol: Protocol<'_>,
    ) -> Result<()> {
        let is_in_block =
            self.transaction.is_some() || matches!(protocol, Protocol::Simple { is_block: true });
        if !is_in_block && !declare.is_held {
            return Err(PgError::new(
                "25P01",
                "DECLARE CURSOR can only be used in transaction blocks: add BEGIN, or WITH HOLD",
            ));
        }
        self.make_room_for_portal(&declare.name)?;

        let query = Statement::new(statement.inner_query(), Vec::new(), 0);
        let formats = Formats::all(declare.is_binary);
        let mut portal = Portal::new(Arc::new(query), bound.clone(), formats);
        portal.lifetime = match (declare.is_held, &self.transaction) {
            (false, _) => Lifetime::Transaction,
            (true, Some(_)) => Lifetime::SessionIfCommitted,
            (true, None) => Lifetime::Session,
        };
        portal.rows = Some(portal.start(&self.session, true).await?);

        self.portals.insert(declare.name.clone(), portal);
        self.send_complete("DECLARE CURSOR")
    }

    async fn fetch(&mut self, fetch: &Fetch, protocol: Protocol<'_>) -> Result<()> {
        let portal = self.portals.get(&fetch.name);
        let rows = portal.and_then(|portal| portal.rows.as_ref());
        let Span { skipped, returned } = span(fetch, rows.map_or(0, |rows| rows.position()))?;

        let mut portal = self.take_cursor(&fetch.name)?;
        let mut rows = portal.start(&self.session, false).await?;
        rows.skip(skipped).await?;
        let tag = if fetch.is_move {
            format!("MOVE {}", rows.skip(returned).await?)
        } else {
            match protocol {
                Protocol::Simple { .. } => self.writer.send(rows.description())?,
                Protocol::Extended(formats) => rows.set_formats(formats)?,
            }
            let sent = rows.send_rows(&mut self.writer, returned).await?;
            rows.set_formats(&portal.result_formats)?;
            format!("FETCH {sent}")
        };

        portal.rows = Some(rows);
        self.portals.insert(fetch.name.clone(), portal);
        self.send_complete(&tag)
    }

    /// Removes a portal that returns rows while it is in use, so that an error ends its query.
    fn take_cursor(&mut self, name: &str) -> Result<Portal> {
        let portal = self.portals.remove(name);
        let cursor = portal.filter(|portal| portal.statement.is_query());
        cursor.ok_or_else(|| not_found_error(name))
    }

    /// Closes the portals that do not outlast a transaction.
    pub(super) fn close_transaction_portals(&mut self, is_committed: bool) {
        self.portals.retain(|_, portal| {
            if is_committed && portal.lifetime == Lifetime::SessionIfCommitted {
                portal.lifetime = Lifetime::Session;
            }
            portal.lifetime == Lifetime::Session
        });
    }
}

fn not_found_error(name: &str) -> PgError {
    PgError::new("34000", format!("cursor \"{name}\" does not exist"))
}

/// The numbers of rows by which a `FETCH` advances.
struct Span {
    skipped: usize,
    returned: usize,
}

/// Returns the rows of `fetch`, for a cursor that has passed `position` rows.
fn span(fetch: &Fetch, position: usize) -> Result<Span> {
    let distance = match fetch.direction {
        Direction::Forward(returned @ 1..) => {
            return Ok(Span {
                skipped: 0,
                returned,
            });
        }
        Direction::Forward(distance) | Direction::Relative(distance) => Some(distance),
        Direction::Absolute(row) => row.checked_sub(position),
    };

    // A distance of 0 requests the current row again.
    let is_forward = |distance: &usize| *distance > 0 || position == 0 || fetch.is_move;
    let distance = distance.filter(is_forward).ok_or_else(|| {
        let name = &fetch.name;
        let message = format!("cursor \"{name}\" can only move forward: declare a new one");
        PgError::new("55000", message)
    })?;
    Ok(Span {
        skipped: distance.saturating_sub(1),
        returned: distance.min(1),
    })
}
