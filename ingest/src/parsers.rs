//! Parsers that wait for the next body.
//!
//! A parser that has seen many bodies of a database knows its tables and series by heart, and may be used by one body at a
//! time. So they are lent: as many as bodies are parsed at once, which is a few, however many connections there are.

use std::thread::{self, ThreadId};

use model::DatabaseId;
use parking_lot::Mutex;

use crate::line_protocol::Parser;

/// Parsers that are kept; more are made when more bodies come at once and forgotten afterwards.
const IDLE_PARSERS: usize = 16;

/// The parsers that nobody uses now, with the thread that did; the last used last.
#[derive(Default)]
pub(crate) struct Parsers {
    idle: Mutex<Vec<(DatabaseId, ThreadId, Box<Parser>)>>,
}

impl Parsers {
    /// The parser of a database that this thread has used last, whose memory is in its cache; else the last used, or a new one.
    pub(crate) fn take(&self, database: DatabaseId) -> Box<Parser> {
        let me = thread::current().id();
        let mut idle = self.idle.lock();
        let own = idle.iter().rposition(|(of, by, _)| (*of, *by) == (database, me));
        match own.or_else(|| idle.iter().rposition(|(of, ..)| *of == database)) {
            Some(at) => idle.remove(at).2,
            None => Box::default(),
        }
    }

    /// Keeps a parser for the next body of its database; the one that has waited longest gives way.
    pub(crate) fn give_back(&self, database: DatabaseId, parser: Box<Parser>) {
        let mut idle = self.idle.lock();
        let given_up = (idle.len() == IDLE_PARSERS).then(|| idle.remove(0));
        idle.push((database, thread::current().id(), parser));
        drop(idle);
        // Freeing a large memory is done without the lock.
        drop(given_up);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parser_of_a_database_that_this_thread_has_used_last_comes_first() {
        let parsers = Parsers::default();
        let (one, two) = (parsers.take(DatabaseId(1)), parsers.take(DatabaseId(1)));
        let last: *const Parser = &*two;
        parsers.give_back(DatabaseId(1), one);
        parsers.give_back(DatabaseId(1), two);
        parsers.give_back(DatabaseId(2), Box::default());
        thread::scope(|other| _ = other.spawn(|| parsers.give_back(DatabaseId(1), Box::default())));
        assert_eq!(&*parsers.take(DatabaseId(1)) as *const Parser, last);
        for n in 0..100 {
            parsers.give_back(DatabaseId(n), Box::default());
        }
        assert_eq!(parsers.idle.lock().len(), IDLE_PARSERS);
    }
}
