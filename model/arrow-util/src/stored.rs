//! The form in which a view stores a sketch or a summary: base64 in a string column.
//!
//! The first byte of each state is its format. A frozen state cannot be computed again, so a format
//! is never changed or dropped, and a new one needs a cluster version.
//!
//! A state that grows with its rows has a limit, so that one device cannot exhaust the memory.
//! Beyond it, the state is *incomplete* and yields no value.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;

/// The format of an incomplete state. It needs cluster version 15.
pub const INCOMPLETE_FORMAT: u8 = 2;

/// A state that is damaged, or has a format that this version does not know. The text names its kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid or unknown {0} in a materialized view: run the release that wrote it, or remove the \
     bucket with DELETE FROM the view"
)]
pub struct InvalidState(pub(crate) &'static str);

/// Returns the text of a state.
pub fn to_text(state: &[u8]) -> String {
    STANDARD_NO_PAD.encode(state)
}

/// Returns whether `text` is that of an incomplete state.
pub fn is_incomplete(text: &str) -> bool {
    let start = STANDARD_NO_PAD.decode(text.get(..4).unwrap_or(text));
    start.is_ok_and(|start| start.first() == Some(&INCOMPLETE_FORMAT))
}

/// Replaces the contents of `state` with the bytes of `text`.
///
/// # Errors
///
/// Fails if the text is not base64.
pub fn from_text(text: &str, state: &mut Vec<u8>) -> Result<(), InvalidState> {
    state.clear();
    let decoded = STANDARD_NO_PAD.decode_vec(text, state);
    decoded.map_err(|_| InvalidState("text of a state"))
}
