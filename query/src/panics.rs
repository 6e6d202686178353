//! Panics on query threads: an answer during which there was one is not taken for whole.
//!
//! Steps of a plan run in tasks that hand their rows on through channels. A task that panics drops its end, and to whoever
//! reads the rows they have ended well. So each task knows the query that it works for ([`noted`]), and gives that on to the
//! tasks that DataFusion spawns from it: the query fails, and no other. Where nobody knows whose a task was, all queries
//! that are under way fail, and can be asked again. Where storage reads bytes that may be damaged, it takes a panic of the decoder for
//! that by itself.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Once};

use datafusion::common::runtime::{JoinSetTracer, set_join_set_tracer};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use crate::error::Error;
use crate::memory::heap::Payer;

/// The name of threads that run queries.
pub(crate) const THREAD: &str = "query";
/// Queries that panicked and are remembered. Of one that is forgotten it is as if nobody knew whose the panic was.
const REMEMBERED: usize = 1_000;

tokio::task_local! {
    /// The query that a task works for.
    static QUERY: Arc<str>;
}

static OF_NOBODY: AtomicU64 = AtomicU64::new(0);
static OF_QUERIES: Mutex<VecDeque<Arc<str>>> = Mutex::new(VecDeque::new());
static COUNTED: Once = Once::new();

/// Notes panics of query threads from now on, beside what else is done about them.
pub(crate) fn count() {
    COUNTED.call_once(|| {
        set_join_set_tracer(&Inherited).expect("nobody else traces tasks");
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if std::thread::current().name() == Some(THREAD) && !storage::damage_is_expected() {
                note(QUERY.try_with(Arc::clone).ok());
            }
            before(panic);
        }));
    });
}

fn note(query: Option<Arc<str>>) {
    let Some(query) = query else {
        OF_NOBODY.fetch_add(1, Ordering::SeqCst);
        return;
    };
    let mut queries = OF_QUERIES.lock();
    if queries.len() == REMEMBERED {
        queries.pop_front();
        OF_NOBODY.fetch_add(1, Ordering::SeqCst);
    }
    queries.push_back(query);
}

/// A name that no other query of this process has.
pub(crate) fn name() -> Arc<str> {
    static NAMES: AtomicU64 = AtomicU64::new(0);
    NAMES.fetch_add(1, Ordering::Relaxed).to_string().into()
}

/// Work for a query, whose panics are those of all tasks that it spawns through DataFusion.
pub(crate) fn noted<F: Future>(query: Arc<str>, work: F) -> impl Future<Output = F::Output> {
    QUERY.scope(query, work)
}

/// Gives the query of a task, and who pays for its memory, on to those that it spawns.
struct Inherited;

type Anything = Box<dyn Any + Send>;

impl JoinSetTracer for Inherited {
    fn trace_future(&self, work: BoxFuture<'static, Anything>) -> BoxFuture<'static, Anything> {
        let work = Payer::current().pays_task(work);
        match QUERY.try_with(Arc::clone) {
            Ok(query) => QUERY.scope(query, work).boxed(),
            Err(_) => work.boxed(),
        }
    }

    fn trace_block(&self, work: Box<dyn FnOnce() -> Anything + Send>) -> Box<dyn FnOnce() -> Anything + Send> {
        let payer = Payer::current();
        let work = move || payer.pays(work);
        match QUERY.try_with(Arc::clone) {
            Ok(query) => Box::new(move || QUERY.sync_scope(query, work)),
            Err(_) => Box::new(work),
        }
    }
}

/// What was seen until some moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Until {
    query: Option<Arc<str>>,
    of_nobody: u64,
}

impl Until {
    /// For a query, or for whoever is to hear only of panics that are nobody's.
    pub(crate) fn now(query: Option<Arc<str>>) -> Until {
        Until { query, of_nobody: OF_NOBODY.load(Ordering::SeqCst) }
    }

    /// An error if there was a panic since.
    pub(crate) fn none_since(&self) -> Result<(), Error> {
        let own = self.query.as_ref().is_some_and(|query| OF_QUERIES.lock().contains(query));
        match own || OF_NOBODY.load(Ordering::SeqCst) != self.of_nobody {
            false => Ok(()),
            true => Err(Error::Engine { message: "a step of a query panicked, and the rows may lack some: the log says where".to_owned() }),
        }
    }
}

#[cfg(test)]
mod tests {
    use datafusion::common::runtime::SpawnedTask;

    use super::*;

    #[test]
    fn a_panic_of_a_query_thread_is_seen_by_its_query_and_else_by_all() {
        count();
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).thread_name(THREAD).build().unwrap();
        let [a, b] = ["a", "b"].map(|name| (Arc::<str>::from(name), Until::now(Some(name.into()))));
        let spawns = async { SpawnedTask::spawn(async { panic!("on purpose") }).await.is_err() };
        assert!(runtime.block_on(runtime.spawn(noted(a.0, spawns))).unwrap());
        assert!(a.1.none_since().is_err());
        assert!(b.1.none_since().is_ok());

        let panics = |name: &str| std::thread::Builder::new().name(name.to_owned()).spawn(|| panic!("on purpose")).unwrap().join().is_err();
        assert!(panics("another"));
        assert!(b.1.none_since().is_ok());
        assert!(panics(THREAD));
        assert!(b.1.none_since().is_err());
        assert!(Until::now(Some(b.0)).none_since().is_ok());
    }
}
