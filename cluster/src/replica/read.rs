//! Linearizable reads: a query's view of a shard contains every write acknowledged before the query
//! (docs/design/guarantees.md#9).
//!
//! A leader acknowledges a write only after applying it. Its applied index is therefore a valid
//! read index, provided that it has applied all entries of earlier terms and that no other leader
//! exists (`raft::read_index`). Leadership is confirmed while the query already uses the view. This
//! is safe because the view was taken after the query arrived: if the member still leads the same
//! term afterwards, it also led it then.
//!
//! See `replica::staleness` for follower reads (`consistency=stale`).

use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use model::NodeId;
use openraft::errors::{Fatal, LinearizableReadError, RaftError};
use storage::ReadView;

use crate::error::Component;
use crate::raft::group::{leader_term, read_index_option};
use crate::replica::Replica;
use crate::{Error, Result};

/// A view of a shard together with its pending leadership confirmation.
#[derive(Clone)]
pub struct LinearizableRead {
    /// The applied state at a point after the call. It may miss acknowledged writes until
    /// [`confirm`](Self::confirm) succeeds.
    pub view: Arc<ReadView>,
    confirmation: Option<Shared<BoxFuture<'static, ConfirmResult>>>,
}

/// The result of the confirmation, shared by all waiters.
type ConfirmResult = std::result::Result<(), Arc<Error>>;

impl LinearizableRead {
    /// Wraps a view that needs no confirmation.
    pub fn from_confirmed(view: ReadView) -> LinearizableRead {
        LinearizableRead {
            view: Arc::new(view),
            confirmation: None,
        }
    }

    /// Waits until the view is known to contain every write acknowledged before the read started.
    ///
    /// # Errors
    ///
    /// Fails if leadership cannot be confirmed. No data from the view may then be returned to the
    /// client.
    pub async fn confirm(&self) -> Result<()> {
        match &self.confirmation {
            Some(confirmation) => confirmation
                .clone()
                .await
                .map_err(|error| error.duplicate()),
            None => Ok(()),
        }
    }

    /// Waits for the confirmation and returns the view.
    pub(crate) async fn into_confirmed_view(self) -> Result<ReadView> {
        self.confirm().await?;
        Ok(Arc::unwrap_or_clone(self.view))
    }
}

impl Replica {
    /// Returns a view that contains every write acknowledged before the call.
    pub(crate) async fn read(self: &Arc<Replica>) -> Result<ReadView> {
        self.linearizable_read().await?.into_confirmed_view().await
    }

    /// Like [`read`](Self::read), but returns before leadership is confirmed.
    pub(crate) async fn linearizable_read(self: &Arc<Replica>) -> Result<LinearizableRead> {
        self.ensure_running()?;
        let Some(term) = leader_term(self.raft()) else {
            // The member may just have been elected.
            self.ensure_leadership().await?;
            return Ok(LinearizableRead::from_confirmed(self.view()));
        };

        let view = self.view();
        if self.log().is_sole_voter() {
            return Ok(LinearizableRead::from_confirmed(view));
        }

        let replica = self.clone();
        let task = self.runtime().spawn(async move {
            if !replica
                .leadership()
                .confirm(replica.raft(), replica.log())
                .await
            {
                replica.ensure_leadership().await?;
            }
            if leader_term(replica.raft()) == Some(term) {
                Ok(())
            } else {
                // There was another leader in between, and the view may miss writes that it
                // acknowledged.
                Err(replica.not_leader_error())
            }
        });

        let confirmation = task
            .map(|result| result.unwrap_or(Err(Error::ShuttingDown)).map_err(Arc::new))
            .boxed()
            .shared();
        Ok(LinearizableRead {
            view: Arc::new(view),
            confirmation: Some(confirmation),
        })
    }

    /// Confirms leadership through openraft, which also reports the cause of a failure. On success,
    /// every entry that was committed before the call is applied.
    pub(crate) async fn ensure_leadership(&self) -> Result<()> {
        // openraft sends one round of heartbeats. Further rounds follow while a request waits.
        self.log().lease().admit_request();
        let option = read_index_option(&self.parts.timeouts);
        let result = self.raft().ensure_linearizable(option).await;
        result.map(|_| ()).map_err(|error| match error {
            RaftError::APIError(LinearizableReadError::ForwardToLeader(to)) => Error::NotLeader {
                shard: self.shard(),
                leader: to.leader_id.map(NodeId),
            },
            // The member considers itself the leader, but no quorum confirms it.
            RaftError::APIError(_) => Error::NoLeader {
                shard: self.shard(),
            },
            // The node is shutting down, so redirect the caller to the next leader.
            RaftError::Fatal(Fatal::Stopped) if self.stop_reason().is_none() => {
                self.not_leader_error()
            }
            RaftError::Fatal(error) => Error::Stopped {
                component: Component::Shard(self.shard()),
                reason: self.stop_reason().unwrap_or_else(|| error.to_string()),
            },
        })
    }
}
