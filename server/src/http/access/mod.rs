//! Access control for requests.
//!
//! | Module | Contents |
//! |---|---|
//! | `auth` | token extraction |
//! | `host_check`, `cors` | requests from the pages of other origins |
//! | `revocation` | the effect of a revoked token on connections and responses |

pub(crate) mod auth;
pub(crate) mod cors;
pub(crate) mod host_check;
pub(crate) mod revocation;
