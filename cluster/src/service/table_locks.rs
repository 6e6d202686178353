//! Orders the statements of all nodes that read rows of a table and then change them
//! (docs/design/reasons.md#deletes).
//!
//! A statement queues a request in the metadata, and runs once no earlier one conflicts with it. It
//! renews the request until it ends, and stops if it cannot. Waiting statements remove the requests
//! that are no longer renewed. Each node measures only durations, so clocks need not agree.

use std::sync::Arc;
use std::time::Duration;

use model::TableId;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::catalog::CatalogService;
use crate::state::command::{Command, CommandResult};
use crate::state::saved_changes::ChangeCommand;
use crate::state::table_locks::{LockMode, LockRequest};
use crate::{Error, Result};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// Time for which a statement may continue after it has sent its last successful renewal.
const VALIDITY: Duration = Duration::from_secs(8);
/// Time without a renewal after which others remove a request. The margin is for writes in flight.
const EXPIRY: Duration = Duration::from_secs(10);

/// The request of one statement. Dropping it releases the lock.
struct Lease<'a> {
    service: &'a CatalogService,
    table: TableId,
    id: u128,
    mode: LockMode,
}

impl CatalogService {
    /// Runs `work` once the conflicting statements of other nodes have ended. The caller orders those
    /// of its own node, which is all that a standalone node needs.
    ///
    /// # Errors
    ///
    /// Fails if the lock cannot be taken or renewed. `work` is then cancelled.
    pub async fn with_table_lock<T>(
        &self,
        table: TableId,
        mode: LockMode,
        work: impl Future<Output = T>,
    ) -> Result<T> {
        // During an upgrade, no statement computes values.
        if self.context.peers.is_none() || self.ensure_changes_can_be_saved().is_err() {
            return Ok(work.await);
        }

        let lease = Lease {
            service: self,
            table,
            id: self.context.new_id(),
            mode,
        };
        let sent_at = Instant::now();
        match lease.renew(0).await {
            Ok(()) => {}
            // A delete is the way to free a disk, and no update gets the lock meanwhile.
            Err(Error::DiskFull(_) | Error::Storage(storage::Error::DiskFull { .. }))
                if mode == LockMode::Shared =>
            {
                return Ok(work.await);
            }
            Err(error) => return Err(error),
        }

        let locked = async {
            lease.wait_for_turn().await?;
            Ok::<T, Error>(work.await)
        };
        tokio::select! {
            biased;
            error = lease.renew_until_lost(sent_at) => Err(error),
            result = locked => result,
        }
    }
}

impl Lease<'_> {
    fn request(&self, renewals: u64) -> LockRequest {
        LockRequest {
            id: self.id,
            mode: self.mode,
            renewals,
        }
    }

    fn unlock_command(&self, request: LockRequest) -> Command {
        let table = self.table;
        Command::Change(ChangeCommand::Unlock { table, request })
    }

    /// Commits the renewal with this number. The number 0 queues the request.
    async fn renew(&self, renewals: u64) -> Result<()> {
        let command = Command::Change(ChangeCommand::Lock {
            table: self.table,
            request: self.request(renewals),
        });
        match self.service.metadata.propose(command).await? {
            CommandResult::Done => Ok(()),
            _ => Err(lock_lost()),
        }
    }

    /// Renews the request, which was sent at `sent_at`, and returns the error that ends its validity.
    async fn renew_until_lost(&self, mut sent_at: Instant) -> Error {
        let mut renewals = 0;
        loop {
            let deadline = sent_at + VALIDITY;
            sleep_until(sent_at + RENEWAL_INTERVAL).await;
            sent_at = Instant::now();
            renewals += 1;
            match timeout_at(deadline, self.renew(renewals)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return error,
                Err(_) => return lock_lost(),
            }
        }
    }

    async fn wait_for_turn(&self) -> Result<()> {
        let metadata = &self.service.metadata;
        let find_blocking = || -> Result<Vec<LockRequest>> {
            let requests = metadata.state().blocking_requests(self.table, self.id);
            requests.ok_or_else(lock_lost)
        };

        let mut changes = metadata.subscribe();
        let mut observed = find_blocking()?;
        let mut deadline = Instant::now() + EXPIRY;
        while !find_blocking()?.is_empty() {
            match timeout_at(deadline, changes.changed()).await {
                Ok(Ok(())) if Instant::now() < deadline => continue,
                Ok(Err(_)) => return Err(Error::ShuttingDown),
                _ => {}
            }

            // This has no effect on those that were renewed since.
            for request in observed {
                metadata.propose(self.unlock_command(request)).await?;
            }
            observed = find_blocking()?;
            deadline = Instant::now() + EXPIRY;
        }
        Ok(())
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        let command = self.unlock_command(self.request(u64::MAX));
        let metadata = Arc::clone(&self.service.metadata);
        self.service.context.runtime.spawn(async move {
            if let Err(error) = metadata.propose(command).await {
                tracing::debug!(%error, "failed to release a table lock; it will expire");
            }
        });
    }
}

fn lock_lost() -> Error {
    Error::Unavailable(
        "the statement was stopped, because it could not renew the lock of its table in time: \
         check that this node reaches the metadata leader"
            .to_owned(),
    )
}
