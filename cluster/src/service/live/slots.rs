//! The limits on the number of live subscriptions of a node, in total and for each token or scope.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::config::MemoryOptions;
use crate::{Access, AuthorizationError, Error};

/// The reason why a subscription did not start.
#[derive(Debug, thiserror::Error)]
pub enum SubscribeError {
    /// The subscriber may not read the database.
    #[error(transparent)]
    Forbidden(#[from] AuthorizationError),
    /// The subscriber's token has reached its limit, which tokens with the same scope share.
    #[error(
        "too many live subscriptions for token '{token}', the limit is {limit}: close one, or \
         select several devices in one (setting live_max_subscriptions_per_token)"
    )]
    TooManyForToken {
        /// Name of the token.
        token: String,
        /// Maximum number of subscriptions of a token on this node.
        limit: usize,
    },
    /// Any other failure, which is [`Error::Busy`] at the limit of the node.
    #[error(transparent)]
    Cluster(#[from] Error),
}

/// The open subscriptions.
#[derive(Default)]
pub(super) struct SlotTable {
    total: usize,
    /// No entry is zero.
    by_holder: BTreeMap<Holder, usize>,
}

/// The subscribers that share a limit.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    /// The users of the token with this name.
    Token(String),
    /// The users of all tokens with this database and scope, who are one customer.
    Scope(Option<Arc<str>>, String),
}

/// The place of one subscription, which is released on drop.
pub(super) struct Slot {
    table: Arc<Mutex<SlotTable>>,
    holder: Holder,
}

impl Slot {
    /// Takes a place for `access`. Clients without a token have the empty name. They cannot be told
    /// apart, so only the limit of the node applies to them.
    pub(super) fn acquire(
        table: &Arc<Mutex<SlotTable>>,
        limits: &MemoryOptions,
        access: &Access,
    ) -> Result<Slot, SubscribeError> {
        let token = access.name();
        let holder = match access.scope() {
            None => Holder::Token(token.to_owned()),
            Some(scope) => Holder::Scope(access.only_database().cloned(), scope.to_string()),
        };

        let mut slots = table.lock();
        let limit = limits.max_live_subscriptions_per_token;
        if !token.is_empty()
            && slots
                .by_holder
                .get(&holder)
                .is_some_and(|own| *own >= limit)
        {
            let token = token.to_owned();
            return Err(SubscribeError::TooManyForToken { token, limit });
        }
        if slots.total >= limits.max_live_subscriptions {
            return Err(SubscribeError::Cluster(Error::Busy {
                resource: "this node's list of live subscriptions (setting memory_bytes)"
                    .to_owned(),
                limit: limits.max_live_subscriptions,
            }));
        }

        slots.total += 1;
        *slots.by_holder.entry(holder.clone()).or_default() += 1;
        Ok(Slot {
            table: table.clone(),
            holder,
        })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut slots = self.table.lock();
        slots.total -= 1;
        match slots.by_holder.get_mut(&self.holder) {
            Some(own) if *own > 1 => *own -= 1,
            _ => _ = slots.by_holder.remove(&self.holder),
        }
    }
}
