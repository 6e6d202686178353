//! The limits on the number of live subscriptions of a node, in total and for each token.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::Error;
use crate::config::MemoryOptions;

/// The reason why a subscription did not start.
#[derive(Debug, thiserror::Error)]
pub enum SubscribeError {
    /// The subscriber's token has reached its limit.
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
    /// Their number by the name of the token. No entry is zero.
    by_token: BTreeMap<String, usize>,
}

/// The place of one subscription, which is released on drop.
pub(super) struct Slot {
    table: Arc<Mutex<SlotTable>>,
    token: String,
}

impl Slot {
    /// Takes a place for `token`. Clients without one have the empty name. They cannot be told
    /// apart, so only the limit of the node applies to them.
    pub(super) fn acquire(
        table: &Arc<Mutex<SlotTable>>,
        limits: &MemoryOptions,
        token: &str,
    ) -> Result<Slot, SubscribeError> {
        let mut slots = table.lock();
        let limit = limits.max_live_subscriptions_per_token;
        if !token.is_empty() && slots.by_token.get(token).is_some_and(|own| *own >= limit) {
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
        *slots.by_token.entry(token.to_owned()).or_default() += 1;
        Ok(Slot {
            table: table.clone(),
            token: token.to_owned(),
        })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut slots = self.table.lock();
        slots.total -= 1;
        match slots.by_token.get_mut(&self.token) {
            Some(own) if *own > 1 => *own -= 1,
            _ => _ = slots.by_token.remove(&self.token),
        }
    }
}
