//! The point at which a query reads a shard: everything acknowledged before it is in the view (docs/rules.md#9).
//!
//! A leader answers a write only after it has applied it. So what it has applied is the read point, once it has applied all
//! from before it led, and as long as nobody else leads (`group/leadership.rs`). The others are asked about that while the query works
//! with the view already: it was taken after the query came, so a term that is still this member's afterwards was so then.
//!
//! What a follower may answer, for `consistency=stale`, is in `stale.rs`.

pub(crate) mod stale;

use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use model::NodeId;
use openraft::ReadPolicy;
use openraft::errors::{Fatal, LinearizableReadError, RaftError};
use storage::View;

use crate::group::term_led;
use crate::replica::Replica;
use crate::{Error, Result};

/// A shard's view, and when it may be told of.
#[derive(Clone)]
pub struct ReadPoint {
    /// What was applied after the call. It may lack acknowledged writes until that is known not to be so.
    pub view: Arc<View>,
    confirmed: Option<Shared<BoxFuture<'static, Confirmed>>>,
}

/// An error is told to all who wait for it.
type Confirmed = std::result::Result<(), Arc<Error>>;

impl ReadPoint {
    /// A view that needs no word of others.
    pub fn of(view: View) -> ReadPoint {
        ReadPoint { view: Arc::new(view), confirmed: None }
    }

    /// Returns once it is known that the view holds every write acknowledged before the call. On an error nothing of it may be told.
    pub async fn confirm(&self) -> Result<()> {
        match &self.confirmed {
            Some(confirmed) => confirmed.clone().await.map_err(|error| error.again()),
            None => Ok(()),
        }
    }

    /// The view, once that is known.
    pub(crate) async fn confirmed(self) -> Result<View> {
        self.confirm().await?;
        Ok(Arc::unwrap_or_clone(self.view))
    }
}

impl Replica {
    /// A view that holds every write acknowledged before the call.
    pub(crate) async fn read(self: &Arc<Replica>) -> Result<View> {
        self.read_point().await?.confirmed().await
    }

    /// The same before it is known to be so.
    pub(crate) async fn read_point(self: &Arc<Replica>) -> Result<ReadPoint> {
        self.refuse_if_stopped()?;
        let Some(term) = term_led(self.raft()) else {
            // It may have been elected a moment ago.
            self.ask_whether_it_leads().await?;
            return Ok(ReadPoint::of(self.view()));
        };
        let view = self.view();
        if self.log().sole_voter() {
            return Ok(ReadPoint::of(view));
        }
        let replica = self.clone();
        let asked = self.runtime().spawn(async move {
            if !replica.leadership().holds(replica.raft(), replica.log()).await {
                replica.ask_whether_it_leads().await?;
            }
            match term_led(replica.raft()) == Some(term) {
                true => Ok(()),
                // Another led meanwhile, and what it acknowledged may not be in the view.
                false => Err(replica.not_here()),
            }
        });
        let confirmed = asked.map(|asked| asked.unwrap_or(Err(Error::ShuttingDown)).map_err(Arc::new)).boxed().shared();
        Ok(ReadPoint { view: Arc::new(view), confirmed: Some(confirmed) })
    }

    /// Asks openraft, which also says why not.
    async fn ask_whether_it_leads(&self) -> Result<()> {
        let asked = self.raft().ensure_linearizable(ReadPolicy::ReadIndex).await;
        asked.map(|_| ()).map_err(|error| match error {
            RaftError::APIError(LinearizableReadError::ForwardToLeader(to)) => {
                Error::NotHere { shard: self.shard(), leader: to.leader_id.map(NodeId) }
            }
            // It takes itself for the leader, and no majority says so.
            RaftError::APIError(_) => Error::NoLeader { shard: self.shard() },
            // The node stops: whoever asks finds the next leader.
            RaftError::Fatal(Fatal::Stopped) if self.stopped().is_none() => self.not_here(),
            RaftError::Fatal(error) => {
                Error::Stopped { what: self.name().to_owned(), why: self.stopped().unwrap_or_else(|| error.to_string()) }
            }
        })
    }
}
