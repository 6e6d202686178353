//! Work whose findings are worth nothing once this process has stood still: stopped by a signal, or in a machine that was paused.
//!
//! Every time limit has run out then, so whoever was asked seems silent, though nobody has listened.

use std::time::Duration;

use tokio::time::Instant;

use crate::{Error, Result};

/// Between two looks at the time.
const TICK: Duration = Duration::from_millis(100);
/// A look that is so late was not only kept waiting by other work.
pub(crate) const PAUSE: Duration = Duration::from_secs(3);

/// Gives what `work` does; it goes no further once the process has stood still for longer than `pause`.
pub(crate) async fn unless_paused<T>(pause: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    let paused = async {
        loop {
            let before = Instant::now();
            tokio::time::sleep(TICK).await;
            if before.elapsed() > TICK + pause {
                return before.elapsed();
            }
        }
    };
    tokio::select! {
        // The time first, whatever else has woken the task.
        biased;
        paused = paused => Err(Error::TryAgain(format!("this node has stood still for {} s and knows no more who is there", paused.as_secs()))),
        done = work => done,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_time_limit_that_ran_out_while_the_thread_stood_still_is_not_acted_on() {
        let silent = || async { Ok(tokio::time::timeout(2 * TICK, std::future::pending::<()>()).await.is_err()) };
        assert!(unless_paused(Duration::from_secs(60), silent()).await.unwrap());
        let stands_still = async {
            let until = Instant::now() + 3 * TICK;
            while Instant::now() < until {
                std::hint::spin_loop();
            }
        };
        let (found, ()) = tokio::join!(biased; unless_paused(TICK, silent()), stands_still);
        assert!(matches!(found, Err(Error::TryAgain(_))), "{found:?}");
    }
}
