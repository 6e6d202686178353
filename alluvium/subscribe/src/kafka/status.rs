//! The status lines of one topic: its partitions, its lag, rejections and lost offsets.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use client::RejectedLines;
use model::log_limiter::LogLimiter;

use super::protocol::{Event, KafkaUrl, PartitionFetch};
use crate::report::{LOG_WINDOW, Reporter};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Prints the status of one topic at a limited rate.
pub(super) struct Status<'a> {
    topic: &'a str,
    broker: &'a KafkaUrl,
    reporter: Reporter,
    retries: LogLimiter,
    rejections: LogLimiter,
    /// The lag of each partition after its last commit.
    lags: RefCell<BTreeMap<i32, Option<i64>>>,
    records: Cell<u64>,
    rejected_lines: Cell<u64>,
    /// The time and the text of the last progress line.
    last_progress: RefCell<Option<(Instant, String)>>,
}

impl<'a> Status<'a> {
    pub(super) fn new(topic: &'a str, broker: &'a KafkaUrl, reporter: Reporter) -> Status<'a> {
        Status {
            topic,
            broker,
            reporter,
            retries: LogLimiter::new(LOG_WINDOW),
            rejections: LogLimiter::new(LOG_WINDOW),
            lags: RefCell::default(),
            records: Cell::default(),
            rejected_lines: Cell::default(),
            last_progress: RefCell::default(),
        }
    }

    pub(super) fn report_event(&self, event: Event) {
        let Status { topic, broker, .. } = self;
        match event {
            Event::Assigned { partitions, total } => {
                let mut lags = self.lags.borrow_mut();
                lags.retain(|partition, _| partitions.contains(partition));
                for partition in &partitions {
                    lags.entry(*partition).or_default();
                }
                self.reporter.report(&format!(
                    "subscribed to '{topic}' on {broker}: partitions {partitions:?} of {total}"
                ));
            }
            Event::Recreated => self.reporter.report(&format!(
                "warning: topic '{topic}' was re-created; reading the new topic from its start"
            )),
            Event::Moved {
                partition,
                from,
                to,
            } if to > from => self.reporter.report(&format!(
                "warning: offsets {from} to {} of '{topic}' partition {partition} expired before \
                 they were read, and are lost: raise the retention of the topic",
                to - 1
            )),
            Event::Moved {
                partition,
                from,
                to,
            } => self.reporter.report(&format!(
                "warning: offset {from} of '{topic}' partition {partition} is no longer valid; \
                 reading again from offset {to}"
            )),
            Event::Retrying(error) => {
                let line = format!("could not read topic '{topic}': {error}; retrying");
                self.reporter.report_limited(&self.retries, &line);
            }
        }
    }

    pub(super) fn count_record(&self) {
        self.records.update(|count| count + 1);
    }

    pub(super) fn report_rejections(&self, rejected: &RejectedLines) {
        self.rejected_lines.update(|count| count + rejected.count());
        let line = format!(
            "rejected a record on '{}': see system.rejected_lines",
            self.topic
        );
        for _ in &rejected.listed {
            self.reporter.report_limited(&self.rejections, &line);
        }
    }

    /// Prints the lag after `committed` and the totals since the start, if they have changed.
    pub(super) fn report_progress(&self, committed: &[PartitionFetch]) {
        let mut lags = self.lags.borrow_mut();
        for fetched in committed {
            lags.insert(fetched.partition, fetched.position.lag);
        }
        let mut last = self.last_progress.borrow_mut();
        let is_due = last
            .as_ref()
            .is_none_or(|(at, _)| at.elapsed() >= PROGRESS_INTERVAL);
        if !is_due || lags.values().all(Option::is_none) {
            return;
        }

        let lag = lags
            .values()
            .flatten()
            .copied()
            .fold(0, i64::saturating_add);
        let bound = if lags.values().all(Option::is_some) {
            ""
        } else {
            "at least "
        };
        let line = format!(
            "'{}': lag {bound}{lag}, {} records read, {} lines rejected",
            self.topic,
            self.records.get(),
            self.rejected_lines.get()
        );
        if last.as_ref().is_none_or(|(_, text)| *text != line) {
            self.reporter.report(&line);
            *last = Some((Instant::now(), line));
        }
    }
}
