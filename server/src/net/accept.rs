//! The accept loop of the PostgreSQL and MQTT ports.

use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Delay after a failed `accept`, for example when file descriptors are exhausted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Publishes the drain deadline when the node shuts down.
pub(crate) type Shutdown = watch::Receiver<Option<Instant>>;

/// Runs `serve` in a task for each connection until `shutdown` yields a deadline, and then waits
/// for the tasks until that deadline.
///
/// Each connection receives one of `slots` permits. Nothing is accepted while all are held.
pub(crate) async fn accept_connections<F: Future<Output = ()> + Send + 'static>(
    protocol: &'static str,
    listener: TcpListener,
    slots: usize,
    mut shutdown: Shutdown,
    serve: impl Fn(TcpStream, OwnedSemaphorePermit, Shutdown) -> F,
) {
    let slots = Arc::new(Semaphore::new(slots));
    let mut connections = JoinSet::new();
    let deadline = loop {
        let accept = async {
            let permit = slots.clone().acquire_owned().await;
            (
                permit.expect("the semaphore is never closed"),
                listener.accept().await,
            )
        };
        let (permit, accepted) = tokio::select! {
            biased;
            deadline = wait_for_shutdown(&mut shutdown) => break deadline,
            Some(_) = connections.join_next() => continue,
            accepted = accept => accepted,
        };

        match accepted {
            Ok((stream, _)) => {
                connections.spawn(serve(stream, permit, shutdown.clone()));
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept {protocol} connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    };

    drop(listener);
    let all_closed = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout_at(deadline, all_closed).await.is_err() {
        tracing::warn!("drain timeout exceeded; closing the remaining {protocol} connections");
    }
}

/// Waits for shutdown to start and returns the drain deadline.
pub(crate) async fn wait_for_shutdown(shutdown: &mut Shutdown) -> Instant {
    let deadline = shutdown
        .wait_for(Option::is_some)
        .await
        .map(|deadline| *deadline);
    deadline.ok().flatten().unwrap_or_else(Instant::now)
}
