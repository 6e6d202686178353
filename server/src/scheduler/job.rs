//! The kinds of task, as the scheduler runs them.

use std::ops::RangeInclusive;
use std::sync::Arc;

use cluster::{Access, DeliveryProgress, ListedTask, Permission, TaskKind};
use influxql::ContinuousQuery;
use model::Timestamp;
use query::alerts::Evaluation;
use query::{Engine, Error, RunOptions};

use super::policy::Schedule;
use crate::alerts::{RunningAlert, Targets};

/// The parsed definition of a task.
#[derive(Clone)]
pub(super) enum Job {
    ContinuousQuery(ContinuousQuery),
    Alert(Arc<RunningAlert>),
}

/// The result of one run.
pub(super) struct Outcome {
    /// Number of rows that were written.
    pub rows: u64,
    pub error: Option<String>,
    /// Whether the run need not be repeated. That holds even if rows were rejected, because they
    /// would be rejected again and hold up all later runs.
    pub is_complete: bool,
}

impl Outcome {
    pub(super) fn failed(error: &Error, listed: &ListedTask) -> Outcome {
        Outcome {
            rows: match error {
                Error::PartlyApplied { rows, .. } => *rows,
                _ => 0,
            },
            error: Some(error.text_without_values(&listed.task.definition)),
            is_complete: false,
        }
    }

    fn of_alert(evaluation: &Evaluation, listed: &ListedTask) -> Outcome {
        match &evaluation.error {
            Some(error) => Outcome::failed(error, listed),
            None => Outcome {
                rows: evaluation.changes as u64,
                error: None,
                is_complete: evaluation.time.is_some(),
            },
        }
    }
}

impl Job {
    pub(super) fn load(
        engine: &Arc<Engine>,
        targets: &Arc<Targets>,
        listed: &ListedTask,
    ) -> Result<Job, Error> {
        match listed.task.kind {
            TaskKind::Alert => Ok(Job::Alert(Arc::new(RunningAlert::start(
                engine, targets, listed,
            )?))),
            TaskKind::ContinuousQuery => {
                ContinuousQuery::load(&listed.task.definition).map(Job::ContinuousQuery)
            }
        }
    }

    /// Returns whether missed runs are made up for. An alert can only examine the present.
    pub(super) fn catches_up(&self) -> bool {
        matches!(self, Job::ContinuousQuery(_))
    }

    /// Returns the progress of the job's notifications, if it sends any.
    pub(super) fn delivery(&self) -> Option<DeliveryProgress> {
        match self {
            Job::ContinuousQuery(_) => None,
            Job::Alert(alert) => alert.delivery(),
        }
    }

    /// Returns whether one run may cover several scheduled times.
    pub(super) fn can_merge_runs(&self) -> bool {
        match self {
            Job::ContinuousQuery(query) => query.can_merge_runs(),
            Job::Alert(_) => false,
        }
    }

    /// Returns whether this job may read what `other`, of the same database, writes.
    pub(super) fn may_read_from(&self, other: &Job) -> bool {
        match (self, other) {
            (Job::ContinuousQuery(query), Job::ContinuousQuery(other)) => {
                query.may_read_from(other)
            }
            // A continuous query that fails must not hold up an alert.
            (Job::Alert(_), _) | (_, Job::Alert(_)) => false,
        }
    }

    pub(super) async fn run(
        &self,
        engine: &Arc<Engine>,
        listed: &ListedTask,
        scheduled: RangeInclusive<Timestamp>,
    ) -> Outcome {
        let query = match self {
            Job::ContinuousQuery(query) => query,
            Job::Alert(alert) => return Outcome::of_alert(&alert.run().await, listed),
        };

        let options = RunOptions {
            access: database_access(listed),
            ..RunOptions::default()
        };

        match query
            .run(engine, options, &listed.database, scheduled)
            .await
        {
            Ok(written) => Outcome {
                rows: written.rows,
                error: written.rejection(),
                is_complete: true,
            },
            Err(error) => Outcome::failed(&error, listed),
        }
    }
}

impl Schedule for Job {
    fn latest_run(&self, time: Timestamp) -> Timestamp {
        match self {
            Job::ContinuousQuery(query) => query.latest_run(time),
            // Counting from the creation spreads the runs of different alerts.
            Job::Alert(running) => {
                let age = time.0 - running.alert.listed.task.created.0;
                Timestamp(time.0 - age.rem_euclid(running.alert.definition.every_ns))
            }
        }
    }

    fn next_run(&self, time: Timestamp) -> Timestamp {
        match self {
            Job::ContinuousQuery(query) => query.next_run(time),
            Job::Alert(running) => Timestamp(
                self.latest_run(time)
                    .0
                    .saturating_add(running.alert.definition.every_ns),
            ),
        }
    }
}

/// Returns the access of a task: it reads and writes its own database.
fn database_access(listed: &ListedTask) -> Access {
    let name = format!("{} {}", listed.task.kind.name(), listed.task.name);
    Access::internal(
        &name,
        &listed.database,
        &[Permission::Read, Permission::Write],
    )
}
