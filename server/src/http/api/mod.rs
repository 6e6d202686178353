//! The endpoints, which `router` assembles.
//!
//! | Module | Contents |
//! |---|---|
//! | `write`, [`query`], `admin` | writes, reads and administration |
//! | [`console`], `openapi` | the files of the web console; the OpenAPI document |
//! | `probes` | `/ping`, `/health`, `/ready` and `/settings` |

mod admin;
pub mod console;
mod openapi;
mod probes;
pub mod query;
pub(crate) mod router;
pub(crate) mod write;
