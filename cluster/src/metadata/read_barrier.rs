//! A read barrier that shares one read-index request among concurrent callers.
//!
//! An unknown name may just have been committed elsewhere, so every line or query that does not
//! match the local state requires a request to the leader. Thousands may arrive at once, but only
//! one request is in flight at a time.

use std::future::Future;

use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::{Error, Result};

/// Coalesces concurrent requests by remembering the last completed one.
#[derive(Default)]
pub(crate) struct ReadBarrier {
    last: Mutex<Option<CompletedRequest>>,
}

struct CompletedRequest {
    /// Callers that arrived before this time may reuse the result.
    valid_before: Instant,
    error: Option<Error>,
}

impl ReadBarrier {
    /// Waits until a `request` that started after this call has succeeded, or until any request has
    /// failed since this call. The request may be another caller's.
    pub(crate) async fn wait(&self, request: impl Future<Output = Result<()>>) -> Result<()> {
        let called_at = Instant::now();
        let mut last = self.last.lock().await;
        if let Some(last) = last.as_ref().filter(|last| called_at < last.valid_before) {
            return last
                .error
                .as_ref()
                .map_or(Ok(()), |error| Err(error.duplicate()));
        }
        let started = Instant::now();
        let result = request.await;
        let (valid_before, error) = match &result {
            Ok(()) => (started, None),
            Err(error) => (Instant::now(), Some(error.duplicate())),
        };
        *last = Some(CompletedRequest {
            valid_before,
            error,
        });
        result
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use futures::future::join_all;

    use super::*;

    /// Runs a thousand concurrent callers, and returns the number of requests sent and of callers
    /// that failed. `fails` selects the failing requests.
    async fn run_callers(fails: fn(usize) -> bool) -> (usize, usize) {
        let barrier = ReadBarrier::default();
        let request_count = AtomicUsize::new(0);
        let request = || {
            barrier.wait(async {
                tokio::task::yield_now().await;
                if fails(request_count.fetch_add(1, Relaxed)) {
                    Err(Error::NoMetadataLeader {
                        reason: "no leader is elected".to_owned(),
                    })
                } else {
                    Ok(())
                }
            })
        };
        let results = join_all((0..1_000).map(|_| request())).await;
        let shared_count = request_count.load(Relaxed);
        let _ = request().await;
        assert_eq!(
            request_count.load(Relaxed),
            shared_count + 1,
            "a stale result was reused"
        );
        (
            shared_count,
            results.iter().filter(|result| result.is_err()).count(),
        )
    }

    #[tokio::test]
    async fn concurrent_callers_share_a_request_and_never_reuse_an_older_result() {
        // The first request started before the other calls. Its success cannot be reused by them,
        // but its failure can.
        assert_eq!(run_callers(|_| false).await, (2, 0));
        assert_eq!(run_callers(|_| true).await, (1, 1_000));
        assert_eq!(run_callers(|n| n == 1).await, (2, 999));
    }
}
