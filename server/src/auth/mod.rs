//! Access tokens, independent of the protocol that carries them.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `verifier` | determines a client's access rights |
//! | `revocation` | notifies connections and requests when their credential becomes invalid |
//! | `manager` | creates, lists and revokes the cluster's tokens |
//! | [`tokens`] | secrets, the configured admin token, and offline reset |

pub(crate) mod manager;
pub(crate) mod revocation;
pub mod tokens;
pub(crate) mod verifier;
