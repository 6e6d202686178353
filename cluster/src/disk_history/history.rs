//! The history of one data directory, and the comparison of two copies of it. Pure: no I/O and no
//! clock.

use std::cmp::Ordering;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// Number of runs retained. Copies that are further apart are compared by length alone.
const MAX_RUNS: usize = 64;

/// One run of a node, from a start to the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Run {
    /// A random id, which distinguishes two runs that started from the same state.
    id: u64,
    /// Increases while the node's logs grow.
    generation: u64,
}

/// The number and random id of a run.
pub(super) type RunId = (u64, u64);

/// The latest runs of a data directory. It only ever grows, unless the directory is rolled back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct History {
    /// The number of the first run in `runs`, counted from zero.
    first_run: u64,
    runs: VecDeque<Run>,
}

impl History {
    pub(super) fn start_run(&mut self, id: u64) {
        self.runs.push_back(Run { id, generation: 0 });
        if self.runs.len() > MAX_RUNS {
            self.runs.pop_front();
            self.first_run += 1;
        }
    }

    pub(super) fn advance_generation(&mut self) {
        if let Some(run) = self.runs.back_mut() {
            run.generation += 1;
        }
    }

    pub(super) fn current_run(&self) -> Option<RunId> {
        let run = self.runs.back()?;
        Some((self.end() - 1, run.id))
    }

    /// Returns whether `run` may be part of this history. Runs that are no longer retained count.
    pub(super) fn may_contain(&self, (number, id): RunId) -> bool {
        number < self.first_run || self.run(number).is_some_and(|run| run.id == id)
    }

    /// Returns the number after that of the last run.
    fn end(&self) -> u64 {
        self.first_run.saturating_add(self.runs.len() as u64)
    }

    fn run(&self, number: u64) -> Option<Run> {
        self.runs
            .get(number.checked_sub(self.first_run)? as usize)
            .copied()
    }

    /// Returns which of two copies is further ahead, or `None` if neither continues the other. The
    /// directory was then rolled back and started again.
    pub(super) fn compare(&self, other: &History) -> Option<Ordering> {
        for number in self.first_run.max(other.first_run)..self.end().min(other.end()) {
            let ours = self.run(number)?;
            let theirs = other.run(number)?;
            // A run that has a successor has reached its final generation.
            let is_consistent = match ours.generation.cmp(&theirs.generation) {
                Ordering::Less => number + 1 == self.end(),
                Ordering::Equal => true,
                Ordering::Greater => number + 1 == other.end(),
            };
            if ours.id != theirs.id || !is_consistent {
                return None;
            }
        }
        let position =
            |history: &History| (history.end(), history.runs.back().map(|run| run.generation));
        Some(position(self).cmp(&position(other)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a history from (run id, generation) pairs.
    fn history(runs: &[(u64, u64)]) -> History {
        let mut history = History::default();
        for &(id, generation) in runs {
            history.start_run(id);
            (0..generation).for_each(|_| history.advance_generation());
        }
        history
    }

    #[test]
    fn stale_copy_is_behind_and_not_a_conflict() {
        let current = history(&[(1, 5), (2, 3)]);
        for stale in [&[][..], &[(1, 2)], &[(1, 5)], &[(1, 5), (2, 0)]] {
            assert_eq!(history(stale).compare(&current), Some(Ordering::Less));
            assert_eq!(current.compare(&history(stale)), Some(Ordering::Greater));
        }
    }

    #[test]
    fn restart_from_an_older_copy_conflicts_however_far_it_advances() {
        let seen = history(&[(1, 5), (2, 3)]);
        for restored in [
            &[(9, 0)][..],
            &[(1, 5), (9, 50)],
            &[(1, 5), (2, 2), (9, 0), (10, 50)],
        ] {
            let restored = history(restored);
            assert_eq!(
                (restored.compare(&seen), seen.compare(&restored)),
                (None, None)
            );
        }
    }

    #[test]
    fn old_runs_are_forgotten() {
        let runs: Vec<(u64, u64)> = (0..200).map(|id| (id, 1)).collect();
        let long = history(&runs);
        assert_eq!(long.runs.len(), MAX_RUNS);
        for length in [1, 150] {
            assert_eq!(
                history(&runs[..length]).compare(&long),
                Some(Ordering::Less)
            );
        }
    }
}
