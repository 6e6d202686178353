//! How old a replica's rows may be that does not lead: what `consistency=stale` reads, and how stale it is.
//!
//! With each sign of life a leader tells how far it has committed, unless it has not heard from a majority for so long that there
//! may be another (`group/network.rs`). Once this replica has applied that far, its rows are at least as new as that sign. Only this
//! node's steady clock is asked: how long ago did it come?

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Signs that are remembered until what they told is applied; then every other one goes, which makes the answer too old,
/// never too young.
const MAX_MARKS: usize = 64;

/// What leaders told, and when.
#[derive(Debug, Default)]
pub(crate) struct Heard(Mutex<Marks>);

#[derive(Debug, Default)]
struct Marks {
    /// When a sign came, and the last index that it told to be committed.
    waiting: VecDeque<(Instant, u64)>,
    /// When the newest sign came of which all is applied.
    reached: Option<Instant>,
    /// What the first sign told to be committed.
    first: Option<u64>,
}

impl Heard {
    /// A leader's sign of life came.
    pub(crate) fn note(&self, committed: Option<u64>) {
        let Some(committed) = committed else { return };
        let now = Instant::now();
        let mut marks = self.0.lock();
        marks.first.get_or_insert(committed);
        match marks.waiting.back_mut() {
            // The same again, but younger.
            Some((at, last)) if *last == committed => *at = now,
            _ => {
                if marks.waiting.len() >= MAX_MARKS {
                    // Not the oldest: a replica that stays further behind than all of them would never reach one.
                    let mut is_kept = false;
                    marks.waiting.retain(|_| {
                        is_kept = !is_kept;
                        is_kept
                    });
                }
                marks.waiting.push_back((now, committed));
            }
        }
    }

    /// Whether everything is here that was committed when the first sign came.
    pub(crate) fn has_caught_up(&self, applied: Option<u64>) -> bool {
        self.0.lock().first.is_some_and(|first| applied >= Some(first))
    }

    /// How old rows are of which everything up to `applied` is here; `None`: nobody knows.
    pub(crate) fn age(&self, applied: Option<u64>) -> Option<Duration> {
        let mut marks = self.0.lock();
        while let Some((at, committed)) = marks.waiting.front().copied()
            && applied.is_some_and(|applied| applied >= committed)
        {
            marks.reached = Some(at);
            if marks.waiting.len() == 1 {
                break;
            }
            marks.waiting.pop_front();
        }
        marks.reached.map(|at| at.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_as_old_as_the_newest_sign_of_which_all_is_applied() {
        let heard = Heard::default();
        assert_eq!(heard.age(Some(9)), None);
        assert!(!heard.has_caught_up(Some(9)), "nobody has said so");
        heard.note(Some(5));
        let first = Instant::now();
        heard.note(Some(7));
        assert_eq!(heard.age(Some(4)), None);
        assert!(heard.age(Some(5)).unwrap() >= first.elapsed());
        let before = heard.age(Some(6)).unwrap();
        heard.note(Some(7));
        assert!(heard.age(Some(7)).unwrap() <= before);
        assert!(heard.age(Some(6)).is_some(), "what was reached stays reached");
        assert_eq!([None, Some(4), Some(5)].map(|applied| heard.has_caught_up(applied)), [false, false, true]);
    }

    #[test]
    fn a_replica_that_stays_far_behind_does_not_seem_ever_older() {
        let (heard, behind) = (Heard::default(), 3 * MAX_MARKS as u64);
        let mut half_way = Instant::now();
        for committed in behind..20 * behind {
            if committed == 10 * behind {
                half_way = Instant::now();
            }
            heard.note(Some(committed));
            heard.age(Some(committed - behind));
        }
        assert!(heard.0.lock().reached >= Some(half_way));
    }
}
