//! Access tokens, independent of the protocol that carries them.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `verifier` | determines a client's access rights |
//! | `revocation` | notifies connections and requests when their credential becomes invalid |
//! | [`devices`] | verifies the signatures of device tokens, and remembers recent devices |
//! | `quota` | the rate limits of one device |
//! | `manager` | administration of the cluster's tokens and issuers |
//! | [`tokens`] | secrets, the configured admin token, and offline reset |

pub mod devices;
pub(crate) mod manager;
pub(crate) mod quota;
pub(crate) mod revocation;
pub mod tokens;
pub(crate) mod verifier;
