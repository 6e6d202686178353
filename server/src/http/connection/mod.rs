//! The connections of the client port.
//!
//! | Module | Contents |
//! |---|---|
//! | `listener`, `socket` | accept loop and connection lifecycle |
//! | `fast_path` | small writes, which bypass hyper |
//! | `dispatch` | the path of one request to its handler |
//! | `body_limits` | the limits of request bodies |
//! | `startup_responder` | 503 responses while the node is starting |

mod body_limits;
mod dispatch;
mod fast_path;
pub(crate) mod listener;
mod socket;
pub(crate) mod startup_responder;
