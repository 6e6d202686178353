//! Aborts work whose results are invalidated by a process pause, such as a stop signal or a
//! suspended VM.
//!
//! After a pause every timeout has expired, so all probed nodes appear unreachable although this
//! process was simply not running.

use std::time::Duration;

use tokio::time::Instant;

use crate::{Error, Result};

/// Interval between clock checks.
const TICK: Duration = Duration::from_millis(100);
/// A tick that is delayed by this much indicates a process pause rather than scheduling delay.
pub(crate) const PAUSE_THRESHOLD: Duration = Duration::from_secs(3);

/// Runs `work` and returns its result. Aborts it with an error if the process is paused for longer
/// than `threshold`.
pub(crate) async fn abort_on_pause<T>(
    threshold: Duration,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let paused = async {
        loop {
            let before = Instant::now();
            tokio::time::sleep(TICK).await;
            if before.elapsed() > TICK + threshold {
                return before.elapsed();
            }
        }
    };
    tokio::select! {
        // Check for a pause first, regardless of what woke the task.
        biased;
        paused = paused => Err(Error::Unavailable(format!("this node was paused for {} s, so its view of node liveness is stale", paused.as_secs()))),
        result = work => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn timeout_that_expired_during_a_pause_is_not_acted_on() {
        let times_out = || async {
            Ok(tokio::time::timeout(2 * TICK, std::future::pending::<()>())
                .await
                .is_err())
        };
        assert!(
            abort_on_pause(Duration::from_secs(60), times_out())
                .await
                .unwrap()
        );
        let block_thread = async {
            let until = Instant::now() + 3 * TICK;
            while Instant::now() < until {
                std::hint::spin_loop();
            }
        };
        let (result, ()) = tokio::join!(biased; abort_on_pause(TICK, times_out()), block_thread);
        assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
    }
}
