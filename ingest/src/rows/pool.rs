//! A pool of reusable parsers.
//!
//! A parser caches the tables and series of one database and handles one body at a time. With
//! pooling, the number of parsers depends on how many bodies are parsed concurrently, which is
//! small, and not on the number of connections.

use std::thread::{self, ThreadId};

use model::DatabaseId;
use parking_lot::Mutex;

use super::Parser;

/// Maximum number of idle parsers per core, each for one database. Additional ones are created on
/// demand and evicted later.
const IDLE_PARSERS_PER_CORE: usize = 8;

/// A parser with the database and the thread that last used it.
struct IdleParser {
    database: DatabaseId,
    thread: ThreadId,
    parser: Box<Parser>,
    /// The memory of its caches.
    bytes: usize,
}

/// Idle parsers, least recently used first.
pub(crate) struct ParserPool {
    idle: Mutex<Vec<IdleParser>>,
    max_parsers: usize,
    max_bytes: usize,
}

impl ParserPool {
    /// Creates a pool whose parsers cache up to `max_bytes`. The latest one is retained regardless.
    pub(crate) fn new(cores: usize, max_bytes: usize) -> ParserPool {
        ParserPool {
            idle: Mutex::default(),
            max_parsers: IDLE_PARSERS_PER_CORE * cores.max(2),
            max_bytes,
        }
    }

    /// Takes a parser for `database`. Prefers the one that this thread used last, whose memory is
    /// likely in the CPU cache, then the most recently used one, and otherwise creates one.
    pub(crate) fn acquire(&self, database: DatabaseId) -> Box<Parser> {
        let current_thread = thread::current().id();
        let mut idle = self.idle.lock();
        let same_thread = idle
            .iter()
            .rposition(|entry| entry.database == database && entry.thread == current_thread);
        match same_thread.or_else(|| idle.iter().rposition(|entry| entry.database == database)) {
            Some(at) => idle.remove(at).parser,
            None => Box::default(),
        }
    }

    /// Frees the idle parsers, whose caches hold series keys.
    pub(crate) fn clear(&self) {
        let parsers = std::mem::take(&mut *self.idle.lock());
        drop(parsers);
    }

    /// Returns a parser to the pool. Evicts the least recently used ones if the pool is full.
    pub(crate) fn release(&self, database: DatabaseId, parser: Box<Parser>) {
        let released = IdleParser {
            database,
            thread: thread::current().id(),
            bytes: parser.retained_bytes(),
            parser,
        };
        let is_overfull = |idle: &[IdleParser]| {
            let bytes: usize = idle.iter().map(|entry| entry.bytes).sum();
            idle.len() > self.max_parsers || bytes > self.max_bytes
        };

        let mut evicted = Vec::new();
        let mut idle = self.idle.lock();
        idle.push(released);
        while idle.len() > 1 && is_overfull(&idle) {
            evicted.push(idle.remove(0));
        }
        drop(idle);
        // Free the evicted parsers outside the lock, because their caches may be large.
        drop(evicted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_prefers_the_parser_last_used_by_this_thread() {
        let parsers = ParserPool::new(2, usize::MAX);
        let one = parsers.acquire(DatabaseId(1));
        let two = parsers.acquire(DatabaseId(1));
        let last: *const Parser = &*two;
        parsers.release(DatabaseId(1), one);
        parsers.release(DatabaseId(1), two);
        parsers.release(DatabaseId(2), Box::default());
        thread::scope(|other| _ = other.spawn(|| parsers.release(DatabaseId(1), Box::default())));
        assert_eq!(&*parsers.acquire(DatabaseId(1)) as *const Parser, last);
        for n in 0..2 * parsers.max_parsers as u32 {
            parsers.release(DatabaseId(n), Box::default());
        }
        assert_eq!(parsers.idle.lock().len(), parsers.max_parsers);
    }
}
