//! Chooses the order of tasks, their slots, and the scheduled times that a run covers. Pure.

use std::ops::RangeInclusive;

use model::Timestamp;
use model::time::SECOND;

/// Delay of a run after its scheduled time, in which the last writes of its interval can finish.
pub(super) const START_DELAY: i64 = SECOND;
/// Age beyond which an overdue run is skipped, unless it is the latest one.
const MAX_CATCH_UP: i64 = 7 * model::time::DAY;
/// Maximum distance between the first and the last scheduled time of one run.
const MAX_MERGED_SPAN: i64 = 600 * SECOND;
/// Difference between clocks that is waited out, instead of being treated as a clock error.
const MAX_CLOCK_SKEW: i64 = 60 * SECOND;
/// Earliest plausible time (2020). A clock that reads earlier is not synchronized yet.
const MIN_VALID_TIME: Timestamp = Timestamp(1_577_836_800 * SECOND);

/// Maximum number of concurrent runs of one database.
const MAX_RUNS_PER_DATABASE: usize = 4;
/// Number of concurrent runs beyond which each database has only one.
const MAX_SHARED_RUNS: usize = 8;

/// Returns whether a database that has `own` of the `total` current runs may start another, on a node
/// that admits `max_queries` at a time.
///
/// Tasks take at most half of those. Half of their slots or more are kept for databases that run
/// nothing, so the slow tasks of one database delay no other.
pub(super) fn has_free_slot(own: usize, total: usize, max_queries: usize) -> bool {
    let slots = (max_queries / 2).max(2);
    if own == 0 {
        total < slots
    } else {
        own < MAX_RUNS_PER_DATABASE && total < MAX_SHARED_RUNS.min(slots / 2)
    }
}

/// The times at which a task is due.
pub(super) trait Schedule {
    /// Returns the latest scheduled time that is not after `time`.
    fn latest_run(&self, time: Timestamp) -> Timestamp;

    /// Returns the first scheduled time after `time`.
    fn next_run(&self, time: Timestamp) -> Timestamp;
}

/// The work of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RunPlan {
    /// The scheduled times that it covers.
    pub scheduled: RangeInclusive<Timestamp>,
    /// Whether earlier times are skipped because they are too old.
    pub skips_runs: bool,
    /// Whether later times are due as well.
    pub is_catching_up: bool,
}

/// Returns the next run of a task that has completed all times before `next_run`, if one is due.
/// Its inputs are complete for the times before `inputs_next_run`, if other tasks write them.
pub(super) fn plan_run(
    schedule: &dyn Schedule,
    next_run: Timestamp,
    inputs_next_run: Option<Timestamp>,
    now: Timestamp,
    may_merge: bool,
) -> Option<RunPlan> {
    if now < MIN_VALID_TIME {
        return None;
    }
    let due_until = Timestamp(now.0 - START_DELAY);
    let latest = schedule.latest_run(due_until);

    // Progress that was recorded under a clock far ahead would stop the task until that time.
    let upcoming = schedule.next_run(Timestamp(now.0.saturating_add(MAX_CLOCK_SKEW)));
    let next_run = if next_run > upcoming {
        latest
    } else {
        next_run
    };

    let oldest = schedule.next_run(Timestamp(now.0 - MAX_CATCH_UP));
    let first = next_run.max(oldest.min(latest));
    let ready_until =
        inputs_next_run.map_or(due_until, |time| due_until.min(Timestamp(time.0 - 1)));
    if first > ready_until {
        return None;
    }

    let span = if may_merge { MAX_MERGED_SPAN } else { 0 };
    let reach = ready_until.min(Timestamp(first.0.saturating_add(span)));
    let last = schedule.latest_run(reach).max(first);

    Some(RunPlan {
        scheduled: first..=last,
        skips_runs: first > next_run,
        is_catching_up: last < latest,
    })
}

/// Returns, for each of `count` tasks, the tasks that must run before it. `reads(a, b)` is whether
/// task `a` reads what task `b` writes. In a cycle, the task that is reached first goes last.
pub(super) fn prerequisites(count: usize, reads: impl Fn(usize, usize) -> bool) -> Vec<Vec<usize>> {
    // A depth-first search, which ignores the edges to tasks that are still on its stack.
    let mut prerequisites = vec![Vec::new(); count];
    let mut is_reached = vec![false; count];
    let mut is_finished = vec![false; count];
    for root in (0..count).rev() {
        let is_new = !std::mem::replace(&mut is_reached[root], true);
        let mut stack = Vec::from_iter(is_new.then_some(root));
        while let Some(&task) = stack.last() {
            let inputs = (0..count).filter(|&other| reads(task, other));
            if let Some(next) = inputs.clone().find(|&other| !is_reached[other]) {
                is_reached[next] = true;
                stack.push(next);
            } else {
                prerequisites[task].extend(inputs.filter(|&other| is_finished[other]));
                is_finished[task] = true;
                stack.pop();
            }
        }
    }
    prerequisites
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A Thursday at midnight, in seconds.
    const START: i64 = 1_767_225_600;
    const DAY: i64 = 86_400;

    /// A period in seconds.
    struct Every(i64);

    impl Schedule for Every {
        fn latest_run(&self, time: Timestamp) -> Timestamp {
            Timestamp(time.0 - (time.0 - at(0).0).rem_euclid(self.0 * SECOND))
        }

        fn next_run(&self, time: Timestamp) -> Timestamp {
            Timestamp(self.latest_run(time).0 + self.0 * SECOND)
        }
    }

    fn at(seconds: i64) -> Timestamp {
        Timestamp((START + seconds) * SECOND)
    }

    fn plan(period: i64, next_run: i64, now: i64) -> Option<RunPlan> {
        plan_run(&Every(period), at(next_run), None, at(now), true)
    }

    #[test]
    fn busy_databases_leave_a_slot_for_another() {
        for (max_queries, busy_databases, expected_runs) in [(256, 100, 106), (8, 2, 3), (2, 1, 1)]
        {
            let mut total = 0;
            for _ in 0..busy_databases {
                let is_full = |&own: &usize| !has_free_slot(own, total + own, max_queries);
                total += (0..=max_queries).find(is_full).unwrap();
            }
            assert_eq!(total, expected_runs);
            assert!(has_free_slot(0, total, max_queries));
        }
    }

    #[test]
    fn run_starts_shortly_after_its_time() {
        assert_eq!(plan(60, 60, 60), None);
        let run = plan(60, 60, 61).unwrap();
        assert_eq!(run.scheduled, at(60)..=at(60));
        assert!(!run.skips_runs && !run.is_catching_up);
    }

    #[test]
    fn missed_runs_are_caught_up_in_steps() {
        let run = plan(60, 60, DAY).unwrap();
        assert_eq!(run.scheduled, at(60)..=at(660));
        assert!(!run.skips_runs && run.is_catching_up);

        let single = plan_run(&Every(60), at(60), None, at(DAY), false).unwrap();
        assert_eq!(single.scheduled, at(60)..=at(60));
    }

    #[test]
    fn runs_beyond_the_limit_are_skipped_except_for_the_latest() {
        let hourly = plan(3_600, 0, 10 * DAY).unwrap();
        assert_eq!(*hourly.scheduled.start(), at(3 * DAY + 3_600));
        assert!(hourly.skips_runs);

        let monthly = plan(30 * DAY, 30 * DAY, 50 * DAY).unwrap();
        assert_eq!(monthly.scheduled, at(30 * DAY)..=at(30 * DAY));
        assert!(!monthly.skips_runs);
    }

    #[test]
    fn run_covers_only_times_whose_inputs_are_complete() {
        let after = |inputs: i64| plan_run(&Every(60), at(60), Some(at(inputs)), at(DAY), true);
        assert_eq!(after(60), None);
        assert_eq!(after(180).unwrap().scheduled, at(60)..=at(120));
    }

    #[test]
    fn chains_are_ordered_and_cycles_follow_the_order_of_creation() {
        let chain = prerequisites(3, |a, b| [(0, 2), (1, 0)].contains(&(a, b)));
        assert_eq!(chain, [vec![2], vec![0], vec![]]);
        let cycle = prerequisites(2, |_, _| true);
        assert_eq!(cycle, [vec![], vec![0]]);
    }

    #[test]
    fn task_resumes_after_a_wrong_clock_is_corrected() {
        assert_eq!(plan(1, 30, 0), None);
        assert_eq!(plan(60, DAY, 90).unwrap().scheduled, at(60)..=at(60));
        assert_eq!(plan(60, 0, -START), None);
    }
}
