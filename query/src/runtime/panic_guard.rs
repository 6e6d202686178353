//! Detection of panics on query threads, so that a truncated result is never reported as complete.
//!
//! Operators run in tasks that pass their batches through channels. A task that panics drops its
//! sender, which the consumer sees as a normal end of stream. Each task therefore records its query
//! ([`with_query_key`]) and passes it on to the tasks that DataFusion spawns from it, so that a
//! panic fails only that query. A panic that cannot be attributed fails all running queries, which
//! clients can retry. Decoder panics on possibly corrupt data are excluded, because storage reports
//! them as corruption.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Once};

use datafusion::common::runtime::{JoinSetTracer, set_join_set_tracer};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use sql::runtime::accounting::MemoryAccount;

use crate::error::Error;

/// Name of the query runtime's threads.
pub(crate) const QUERY_THREAD_NAME: &str = "query";
/// Maximum number of panicked queries tracked. An evicted entry counts as an unattributed panic.
const MAX_TRACKED_QUERIES: usize = 1_000;

tokio::task_local! {
    /// Key of the query that the task belongs to.
    static QUERY: Arc<str>;
}

static UNATTRIBUTED_PANICS: AtomicU64 = AtomicU64::new(0);
static PANICKED_QUERIES: Mutex<VecDeque<Arc<str>>> = Mutex::new(VecDeque::new());
static INSTALL_HOOK: Once = Once::new();

/// Installs a panic hook that records panics of query threads and then calls the previous hook.
pub(crate) fn install_hook() {
    INSTALL_HOOK.call_once(|| {
        set_join_set_tracer(&QueryTaskTracer).expect("no other task tracer is installed");
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if std::thread::current().name() == Some(QUERY_THREAD_NAME)
                && !storage::is_catching_decode_panics()
            {
                record_panic(QUERY.try_with(Arc::clone).ok());
            }
            previous_hook(panic);
        }));
    });
}

fn record_panic(query: Option<Arc<str>>) {
    let Some(query) = query else {
        UNATTRIBUTED_PANICS.fetch_add(1, Ordering::SeqCst);
        return;
    };
    let mut queries = PANICKED_QUERIES.lock();
    if queries.len() == MAX_TRACKED_QUERIES {
        queries.pop_front();
        UNATTRIBUTED_PANICS.fetch_add(1, Ordering::SeqCst);
    }
    queries.push_back(query);
}

/// Returns a query key that is unique within this process.
pub(crate) fn next_query_key() -> Arc<str> {
    static NEXT_KEY: AtomicU64 = AtomicU64::new(0);
    NEXT_KEY.fetch_add(1, Ordering::Relaxed).to_string().into()
}

/// Runs `work` so that its panics, and those of the tasks that it spawns through DataFusion, are
/// attributed to `query`.
pub(crate) fn with_query_key<F: Future>(
    query: Arc<str>,
    work: F,
) -> impl Future<Output = F::Output> {
    QUERY.scope(query, work)
}

/// Propagates a task's query key and memory account to the tasks that it spawns.
struct QueryTaskTracer;

type AnyOutput = Box<dyn Any + Send>;

impl JoinSetTracer for QueryTaskTracer {
    fn trace_future(&self, work: BoxFuture<'static, AnyOutput>) -> BoxFuture<'static, AnyOutput> {
        let work = MemoryAccount::current().charge_future(work);
        match QUERY.try_with(Arc::clone) {
            Ok(query) => QUERY.scope(query, work).boxed(),
            Err(_) => work.boxed(),
        }
    }

    fn trace_block(
        &self,
        work: Box<dyn FnOnce() -> AnyOutput + Send>,
    ) -> Box<dyn FnOnce() -> AnyOutput + Send> {
        let account = MemoryAccount::current();
        let work = move || account.charge(work);
        match QUERY.try_with(Arc::clone) {
            Ok(query) => Box::new(move || QUERY.sync_scope(query, work)),
            Err(_) => Box::new(work),
        }
    }
}

/// Detects the panics that occur after its creation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PanicGuard {
    query: Option<Arc<str>>,
    unattributed_panics: u64,
}

impl PanicGuard {
    /// Creates a guard for `query`. With `None`, it detects only unattributed panics.
    pub(crate) fn new(query: Option<Arc<str>>) -> PanicGuard {
        PanicGuard {
            query,
            unattributed_panics: UNATTRIBUTED_PANICS.load(Ordering::SeqCst),
        }
    }

    /// Fails if a relevant panic has occurred since the guard was created.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let has_panicked = self
            .query
            .as_ref()
            .is_some_and(|query| PANICKED_QUERIES.lock().contains(query));
        if has_panicked || UNATTRIBUTED_PANICS.load(Ordering::SeqCst) != self.unattributed_panics {
            Err(Error::Internal {
                message:
                    "a query operator panicked and the result may be incomplete: see the server log"
                        .to_owned(),
            })
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use datafusion::common::runtime::SpawnedTask;

    use super::*;

    #[test]
    fn panic_fails_its_own_query_or_all_if_unattributed() {
        install_hook();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name(QUERY_THREAD_NAME)
            .build()
            .unwrap();
        let [a, b] =
            ["a", "b"].map(|name| (Arc::<str>::from(name), PanicGuard::new(Some(name.into()))));
        let spawns = async {
            SpawnedTask::spawn(async { panic!("on purpose") })
                .await
                .is_err()
        };
        assert!(
            runtime
                .block_on(runtime.spawn(with_query_key(a.0, spawns)))
                .unwrap()
        );
        assert!(a.1.check().is_err());
        assert!(b.1.check().is_ok());

        let panics = |name: &str| {
            std::thread::Builder::new()
                .name(name.to_owned())
                .spawn(|| panic!("on purpose"))
                .unwrap()
                .join()
                .is_err()
        };
        assert!(panics("another"));
        assert!(b.1.check().is_ok());
        assert!(panics(QUERY_THREAD_NAME));
        assert!(b.1.check().is_err());
        assert!(PanicGuard::new(Some(b.0)).check().is_ok());
    }
}
