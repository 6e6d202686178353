//! The accept loop of the client ports.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::slots::{ConnectionSlot, ConnectionSlots};

/// Delay after a failed `accept`, for example when file descriptors are exhausted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Publishes the drain deadline when the node shuts down.
pub(crate) type Shutdown = watch::Receiver<Option<Instant>>;

/// A new connection.
pub(crate) struct AcceptedConnection {
    pub(crate) stream: TcpStream,
    pub(crate) peer: SocketAddr,
    pub(crate) slot: Arc<ConnectionSlot>,
    pub(crate) shutdown: Shutdown,
}

/// The connections that are open when shutdown starts. Dropping this closes them.
pub(crate) struct OpenConnections {
    protocol: &'static str,
    tasks: JoinSet<()>,
    /// The drain deadline.
    deadline: Instant,
}

impl OpenConnections {
    /// Waits until all connections have closed, or until `grace` after the drain deadline. Returns
    /// whether they have closed.
    pub(crate) async fn wait_until_closed(&mut self, grace: Duration) -> bool {
        let deadline = self.deadline + grace;
        let all_closed = async { while self.tasks.join_next().await.is_some() {} };
        tokio::time::timeout_at(deadline, all_closed).await.is_ok()
    }

    /// Waits for the connections until the drain deadline, and then closes the remaining ones.
    pub(crate) async fn drain(mut self) {
        if !self.wait_until_closed(Duration::ZERO).await {
            let protocol = self.protocol;
            tracing::warn!("drain timeout exceeded; closing the remaining {protocol} connections");
        }
    }
}

/// Runs `serve` in a task for each connection until `shutdown` yields a deadline.
pub(crate) async fn accept_connections<F: Future<Output = ()> + Send + 'static>(
    protocol: &'static str,
    listener: TcpListener,
    slots: ConnectionSlots,
    mut shutdown: Shutdown,
    serve: impl Fn(AcceptedConnection) -> F,
) -> OpenConnections {
    let mut tasks = JoinSet::new();
    let deadline = loop {
        let accepted = tokio::select! {
            biased;
            deadline = wait_for_shutdown(&mut shutdown) => break deadline,
            Some(_) = tasks.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept {protocol} connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        slots.acquire().await.spawn(&mut tasks, |slot| {
            serve(AcceptedConnection {
                stream,
                peer,
                slot,
                shutdown: shutdown.clone(),
            })
        });
    };

    OpenConnections {
        protocol,
        tasks,
        deadline,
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
