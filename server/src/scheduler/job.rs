//! The kinds of task, as the scheduler runs them.

use std::ops::RangeInclusive;
use std::sync::Arc;

use cluster::{Access, ListedTask, Permission, Task, TaskKind};
use influxql::ContinuousQuery;
use model::Timestamp;
use query::{Engine, Error, RunOptions};

use super::policy::Schedule;

/// The parsed definition of a task.
#[derive(Clone)]
pub(super) enum Job {
    ContinuousQuery(ContinuousQuery),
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
    pub(super) fn failed(error: &Error) -> Outcome {
        Outcome {
            rows: match error {
                Error::PartlyApplied { rows, .. } => *rows,
                _ => 0,
            },
            error: Some(error.to_string()),
            is_complete: false,
        }
    }
}

impl Job {
    pub(super) fn load(task: &Task) -> Result<Job, Error> {
        match task.kind {
            TaskKind::ContinuousQuery => {
                ContinuousQuery::load(&task.definition).map(Job::ContinuousQuery)
            }
        }
    }

    /// Returns whether one run may cover several scheduled times.
    pub(super) fn can_merge_runs(&self) -> bool {
        match self {
            Job::ContinuousQuery(query) => query.can_merge_runs(),
        }
    }

    /// Returns whether this job may read what `other`, of the same database, writes.
    pub(super) fn may_read_from(&self, other: &Job) -> bool {
        match (self, other) {
            (Job::ContinuousQuery(query), Job::ContinuousQuery(other)) => {
                query.may_read_from(other)
            }
        }
    }

    pub(super) async fn run(
        &self,
        engine: &Arc<Engine>,
        listed: &ListedTask,
        scheduled: RangeInclusive<Timestamp>,
    ) -> Outcome {
        let options = RunOptions {
            access: database_access(listed),
            ..RunOptions::default()
        };
        let Job::ContinuousQuery(query) = self;
        match query
            .run(engine, options, &listed.database, scheduled)
            .await
        {
            Ok(written) => Outcome {
                rows: written.rows,
                error: written.rejection(),
                is_complete: true,
            },
            Err(error) => Outcome::failed(&error),
        }
    }
}

impl Schedule for Job {
    fn latest_run(&self, time: Timestamp) -> Timestamp {
        match self {
            Job::ContinuousQuery(query) => query.latest_run(time),
        }
    }

    fn next_run(&self, time: Timestamp) -> Timestamp {
        match self {
            Job::ContinuousQuery(query) => query.next_run(time),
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
