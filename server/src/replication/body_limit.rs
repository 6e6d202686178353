//! The size of the next body. It adapts to the link and the target, and is halved to find the rows
//! that a target has rejected without naming them. All sizes are in bytes before compression.

use std::time::Duration;

/// Size of the first body after a failure. Each quick success doubles it, so that a slow or
/// unsteady link still makes progress.
const FIRST_BODY_BYTES: usize = 32 << 10;
/// Maximum size of a body, which is that of the permission `append`.
const MAX_BODY_BYTES: usize = 1 << 20;
/// Duration of a request beyond which the next body is smaller.
const SLOW_REQUEST: Duration = Duration::from_secs(5);

pub(super) struct BodyLimit {
    bytes: usize,
    /// The highest limit that the target may accept.
    max_bytes: usize,
    /// The size of the next rows, if they are known to include a rejected one, and 0 otherwise.
    suspect_bytes: usize,
}

impl BodyLimit {
    pub(super) fn new() -> BodyLimit {
        BodyLimit {
            bytes: FIRST_BODY_BYTES,
            max_bytes: MAX_BODY_BYTES,
            suspect_bytes: 0,
        }
    }

    /// Returns the limit of the next body. A single row may exceed it.
    pub(super) fn bytes(&self) -> usize {
        match self.suspect_bytes {
            0 => self.bytes,
            suspect => self.bytes.min(suspect / 2),
        }
    }

    /// Records that the outcome of each row of a body is known.
    pub(super) fn record_progress(&mut self, size: usize, elapsed: Duration, may_grow: bool) {
        self.suspect_bytes = self.suspect_bytes.saturating_sub(size);
        if elapsed > SLOW_REQUEST {
            self.bytes = (size / 2).max(FIRST_BODY_BYTES / 8).min(self.bytes);
        } else if may_grow {
            self.bytes = self.bytes.max(2 * size).min(self.max_bytes);
        }
    }

    /// Starts or continues the search for a rejected row within the next `size` bytes.
    pub(super) fn start_search(&mut self, size: usize) {
        self.suspect_bytes = size;
    }

    /// Ends the search at rejected rows of this `size`. The limit grows again from that size, so
    /// that a run of rows with one outcome takes a logarithmic number of requests.
    pub(super) fn end_search(&mut self, size: usize, elapsed: Duration) {
        self.suspect_bytes = 0;
        self.bytes = size;
        self.record_progress(size, elapsed, true);
    }

    /// Lowers the limit until the next success.
    pub(super) fn shrink_to(&mut self, size: usize) {
        self.bytes = size;
    }

    /// Lowers the limit for good.
    pub(super) fn cap_at(&mut self, size: usize) {
        self.max_bytes = size;
        self.bytes = size;
    }
}
