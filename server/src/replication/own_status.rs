//! The rows that a replication writes to its target's status table, and the detection of cycles.
//!
//! A status row that is found at its own source proves no cycle, because any writer can forge one.
//! The source sends a probe in its place: a status row whose `cluster` is a secret. Only a cycle
//! returns that. The probe has the columns of any status row, since the token may not add others.

use arrow::array::{Array, AsArray};
use cluster::replication::{Definition, PassBatch};
use cluster::{Cluster, TokenHash};
use model::Timestamp;
use model::escape::{is_valid_name, push_name};
use model::schema::REPLICATION_STATUS_TABLE;

/// The identity of a cluster as a source.
pub(super) struct Source {
    id: u128,
    /// The hash of the id, which is public.
    hash: String,
}

impl Source {
    pub(super) fn new(cluster: &Cluster) -> Source {
        Source {
            id: cluster.cluster_id(),
            hash: cluster.cluster_hash(),
        }
    }
}

/// Writes and recognizes the status rows of one replication.
pub(super) struct OwnStatus {
    cluster: String,
    /// The `cluster` of a probe. A resend changes it, so that earlier probes prove nothing.
    secret: String,
    replication: String,
    started_at: Timestamp,
}

impl OwnStatus {
    pub(super) fn new(source: &Source, definition: &Definition) -> OwnStatus {
        let started_at = definition.started_at;
        let seed = format!("probe {} {} {}", source.id, definition.id, started_at.0);
        let mut replication = definition.name.to_string();
        // A tag cannot end in a backslash.
        if !is_valid_name(&replication) {
            replication.push('_');
        }
        OwnStatus {
            cluster: source.hash.clone(),
            secret: format!("{:032x}", TokenHash::from_secret(&seed).to_u128()),
            replication,
            started_at,
        }
    }

    /// Returns the line of a status row. Its time is that of its arrival.
    pub(super) fn line(&self, caught_up_at: Timestamp) -> String {
        self.line_of(&self.cluster, caught_up_at)
    }

    /// Returns the line of a probe.
    pub(super) fn probe(&self) -> String {
        self.line_of(&self.secret, self.started_at)
    }

    /// Returns whether `row` looks like one of its status rows.
    pub(super) fn is_echo(&self, rows: &PassBatch, row: usize) -> bool {
        is_status_table(rows) && self.is_row_of(&self.cluster, rows, row)
    }

    /// Returns whether `rows` has one of its probes.
    pub(super) fn has_probe(&self, rows: &PassBatch) -> bool {
        is_status_table(rows)
            && (0..rows.batch.num_rows()).any(|row| self.is_row_of(&self.secret, rows, row))
    }

    fn line_of(&self, cluster: &str, caught_up_at: Timestamp) -> String {
        let mut line = format!("{REPLICATION_STATUS_TABLE},cluster={cluster},replication=");
        push_name(&mut line, &self.replication).expect("a name has no line break");
        format!("{line} caught_up_at={}i\n", caught_up_at.0)
    }

    fn is_row_of(&self, cluster: &str, rows: &PassBatch, row: usize) -> bool {
        let text = |name: &str| {
            let texts = rows.batch.column_by_name(name)?.as_string_view_opt()?;
            texts.is_valid(row).then(|| texts.value(row))
        };
        text("cluster") == Some(cluster) && text("replication") == Some(&*self.replication)
    }
}

fn is_status_table(rows: &PassBatch) -> bool {
    &*rows.table.name == REPLICATION_STATUS_TABLE
}
