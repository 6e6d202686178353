//! The kinds of Raft messages. Their paths are `raft/GROUP/METHOD`, and `raft/GROUP/METHOD/REPLICA`
//! for one specific replica.

use std::fmt;
use std::str::FromStr;

use serde::de::value::StrDeserializer;
use serde::{Deserialize, Serialize};

use crate::Error;

/// A kind of Raft message. `raft::codec` has the formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum RaftMethod {
    Append,
    Stream,
    Replicate,
    Ping,
    Snapshot,
    PreVote,
    Vote,
    CurrentVote,
    Transfer,
}

impl fmt::Display for RaftMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl FromStr for RaftMethod {
    type Err = Error;

    fn from_str(name: &str) -> Result<RaftMethod, Error> {
        RaftMethod::deserialize(StrDeserializer::<serde::de::value::Error>::new(name))
            .map_err(|_| Error::peer_failed("a peer", "malformed request: unknown Raft endpoint"))
    }
}
