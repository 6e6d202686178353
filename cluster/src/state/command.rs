//! Commands of the metadata group, their results and their encoding.
//!
//! ```text
//! entry = | format u8 = 2 | JSON array of commands |
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use model::schema::{ColumnChange, NewColumn, SchemaError};
use model::view::ViewDefinition;
use model::{
    DatabaseId, DatabaseOption, DeclaredType, DecodeError, Epoch, NodeId, PlainView, ShardId,
    TableChange, TableId, Timestamp, UndoWindow,
};
use serde::{Deserialize, Serialize};

use super::node_info::{NodeInfo, NodeState};
use super::shard_map::ShardMap;
use super::views::ViewReplacement;
use crate::auth::{Issuer, IssuerChange, IssuerError, Token};
use crate::state::backups::BackupProgress;
use crate::state::claims::Claim;
use crate::state::erasures::ErasureCommand;
use crate::state::policies::PolicyCommand;
use crate::state::replication::ReplicationCommand;
use crate::state::restores::{RestoreCommand, restoring_error};
use crate::state::retention::RetentionCommand;
use crate::state::saved_changes::ChangeCommand;
use crate::state::tasks::{MAX_TASKS, MAX_TASKS_PER_DATABASE, TaskCommand};
use crate::{ClusterVersion, Error, Result};

const FORMAT: u8 = 2;
/// Approximate maximum bytes of names per entry. With JSON overhead, the entry stays below the size
/// limit of a shard entry.
pub(crate) const MAX_ENTRY_NAME_BYTES: usize = 128 << 10;
/// Approximate encoded size of a command or column, excluding its names.
pub(crate) const OVERHEAD_BYTES: usize = 64;

/// A change to the cluster state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Creates the cluster with these shards. Only the first such command takes effect.
    Bootstrap {
        /// The cluster id.
        cluster: u128,
        /// The initial shards.
        shards: ShardMap,
        /// The replication factor, provided that there are enough storage nodes.
        replication: u32,
        /// The initial nodes.
        nodes: Vec<NodeInfo>,
        /// The latest version that all initial nodes support.
        version: ClusterVersion,
    },
    /// Raises the cluster version, provided that no node has registered since the proposer checked that
    /// all of them support it.
    SetVersion {
        version: ClusterVersion,
        /// The incarnation of every node that is not dead.
        incarnations: Vec<(NodeId, u64)>,
    },
    /// Registers a new node, or updates the record of one that has restarted.
    Register(NodeInfo),
    /// Sets whether shards may be placed on a node.
    SetNodeState {
        node: NodeId,
        state: NodeState,
        /// If set, the command fails when any other node outside this list is draining.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expected_draining: Option<Vec<NodeId>>,
    },
    /// Permanently removes a node, at an operator's request.
    RemoveNode { node: NodeId },
    /// Sets a shard's placement, provided that the current placement equals `expected`.
    SetPlacement {
        shard: ShardId,
        expected: Vec<NodeId>,
        replicas: Vec<NodeId>,
        /// The request time by the proposer's clock.
        requested_at: Timestamp,
    },
    /// Marks a move as complete, provided that `replicas` is still the shard's placement.
    CompleteMove {
        shard: ShardId,
        replicas: Vec<NodeId>,
        at: Timestamp,
    },
    /// Starts splitting a shard, provided that its range still has this version.
    StartSplit {
        shard: ShardId,
        at: u64,
        version: Epoch,
        requested_at: Timestamp,
    },
    /// Restores the record of a split that the shard has performed but that was lost in metadata
    /// recovery.
    RestoreSplit {
        shard: ShardId,
        child: ShardId,
        at: u64,
        version: Epoch,
        requested_at: Timestamp,
    },
    /// Adds the child shard to the shard map, once a quorum of its replicas holds it.
    CompleteSplit {
        shard: ShardId,
        child: ShardId,
        at: Timestamp,
    },
    /// Creates a database. Succeeds if an identical one exists.
    CreateDatabase {
        name: Arc<str>,
        /// `None` selects the default, or matches any existing database.
        routing_tag: Option<Arc<str>>,
        /// `None` retains rows forever, or matches any existing database.
        retention_ns: Option<i64>,
    },
    /// Adds tables and columns. Identical existing ones are accepted. A conflict prevents all of a
    /// table's columns from being added.
    AddColumns {
        database: Arc<str>,
        tables: Vec<(Arc<str>, Vec<NewColumn>)>,
        /// The proposer's limit on columns per table.
        column_limit: usize,
    },
    /// Alters a column. Has no effect if it is missing or has already been altered.
    AlterColumn {
        database: Arc<str>,
        change: ColumnChange,
    },
    /// Sets [`declared_time_position`](model::TableSchema::declared_time_position) of a new table.
    DeclareColumnOrder {
        database: Arc<str>,
        table: Arc<str>,
        time_position: u16,
    },
    /// Creates an attribute table. Has no effect if there is one of that name.
    CreateAttributeTable {
        database: Arc<str>,
        table: Arc<str>,
        /// The proposer has checked that they form a valid table.
        columns: Vec<NewColumn>,
    },
    /// Applies `addition`, and declares the types of the fields that it adds to `table`. It is one
    /// command, so that no write meets such a field without its type.
    DeclareTypes {
        database: Arc<str>,
        table: Arc<str>,
        types: BTreeMap<Arc<str>, DeclaredType>,
        /// [`AddColumns`](Command::AddColumns) or
        /// [`CreateAttributeTable`](Command::CreateAttributeTable).
        addition: Box<Command>,
    },
    /// Sets options of a database.
    SetDatabaseOptions {
        database: Arc<str>,
        options: Vec<DatabaseOption>,
    },
    /// Names the device tag of a database and its policies, for new tables and for those that lack
    /// their own.
    SetDeviceTag { database: Arc<str>, tag: Arc<str> },
    /// Drops a database.
    DropDatabase {
        name: Arc<str>,
        /// The period in which the drop can be undone. `None` purges the database at once.
        window: Option<UndoWindow>,
        /// A random id chosen by the proposer. A retry with the same id gets the same result.
        request_id: u128,
    },
    /// Drops a table, like [`DropDatabase`](Command::DropDatabase).
    DropTable {
        database: Arc<str>,
        table: Arc<str>,
        window: Option<UndoWindow>,
        request_id: u128,
    },
    /// Drops a materialized view, like [`DropDatabase`](Command::DropDatabase).
    DropView {
        id: TableId,
        window: Option<UndoWindow>,
        request_id: u128,
    },
    /// Undoes a drop or a shortened retention. An object comes back under `name`, if that is set.
    Undrop {
        id: u64,
        name: Option<Arc<str>>,
        now: Timestamp,
        request_id: u128,
    },
    /// Ends the undo window of a drop or a shortened retention.
    Purge {
        id: u64,
        now: Timestamp,
        request_id: u128,
    },
    /// Saves the rows of a `DELETE` or an `UPDATE`, or records the progress of an update.
    Change(ChangeCommand),
    /// Changes a retention period or its cutoffs.
    Retention(RetentionCommand),
    /// Creates or alters a retention policy.
    Policy(PolicyCommand),
    /// Alters a table, or renames a view. Succeeds if the change has already been made.
    AlterTable { table: TableId, change: TableChange },
    /// Creates a materialized view. Succeeds if an identical one exists.
    CreateView {
        source: TableId,
        view: ViewDefinition,
    },
    /// Gives a materialized view another definition.
    ReplaceView {
        replacement: ViewReplacement,
        request_id: u128,
    },
    /// Creates a plain view, or replaces one if `or_replace` is set.
    CreatePlainView {
        database: DatabaseId,
        view: PlainView,
        or_replace: bool,
        request_id: u128,
    },
    /// Drops a plain view. Succeeds if it does not exist.
    DropPlainView { database: DatabaseId, id: TableId },
    /// Records the progress of a backup, and renews its lease.
    RecordBackup {
        progress: BackupProgress,
        at: Timestamp,
    },
    /// Adds a mark of the process `writer` to the history that exports check.
    MarkExport { writer: u64 },
    /// Records that a shard is about to be recovered, which may lose acknowledged writes.
    RecordLoss,
    /// Resumes the retention that a restore has paused, in all databases.
    ResumeRetention,
    /// Like [`ResumeRetention`](Command::ResumeRetention), in some retention policies.
    ResumeRetentionOf { policies: Vec<DatabaseId> },
    /// Begins or advances the restore of one database.
    Restore(RestoreCommand),
    /// Records a claim that is about to be written to the object store.
    RecordClaim(Claim),
    /// Makes all claims up to a sequence number count as those of this history.
    AcceptClaims { through: u64 },
    /// Starts or advances an erasure.
    Erasure(ErasureCommand),
    /// Creates or drops a scheduled task, or records its progress.
    Task(TaskCommand),
    /// Creates, restarts, stops or drops a replication to another cluster.
    Replication(ReplicationCommand),
    /// Creates an access token. Succeeds if an identical one exists.
    CreateToken { token: Token },
    /// Creates an access token, replacing any with the same name.
    ResetToken { token: Token },
    /// Revokes an access token. Succeeds if it does not exist.
    RevokeToken { name: Arc<str> },
    /// Creates an issuer. Succeeds if an identical one exists.
    CreateIssuer(Arc<Issuer>),
    /// Changes or revokes an issuer, or denies one of its devices.
    ChangeIssuer {
        name: Arc<str>,
        change: IssuerChange,
        request_id: u128,
    },
}

/// The result of applying a command; identical on every member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CommandResult {
    /// The command took effect, now or earlier.
    Done,
    /// All columns were added except those in `rejected`.
    ColumnsAdded { rejected: Vec<SchemaError> },
    /// The split has started, and the child shard has this id.
    SplitStarted { child: ShardId },
    /// Rows were hidden or released for removal.
    Dropped {
        /// The id under which the change can be undone.
        id: Option<u64>,
        /// The purged tables. A drop entry in every shard removes their rows.
        tables: Vec<TableId>,
    },
    /// A name is invalid, or a schema limit was reached.
    Schema(SchemaError),
    /// The database does not exist.
    DatabaseNotFound,
    /// The table does not exist.
    TableNotFound,
    /// The database exists with a different routing tag or retention period.
    DatabaseExists { routing_tag: Arc<str> },
    /// Another token has this name.
    TokenExists,
    /// The maximum number of tokens has been reached.
    TooManyTokens,
    /// The token is the last admin token for all databases, which is needed to manage tokens.
    LastAdminToken,
    /// A change to the issuers was refused.
    Issuer(IssuerError),
    /// A plain view cannot be created, for this reason.
    InvalidPlainView(String),
    /// A replication cannot be created, for this reason.
    InvalidReplication(String),
    /// A database cannot be restored, for this reason.
    InvalidRestore(String),
    /// The name belongs to a database that is being restored.
    Restoring,
    /// The maximum number of tasks has been reached.
    TooManyTasks,
    /// The command was based on stale state, or refers to something that does not exist.
    PreconditionFailed,
}

impl From<std::result::Result<(), IssuerError>> for CommandResult {
    fn from(result: std::result::Result<(), IssuerError>) -> CommandResult {
        result.map_or_else(CommandResult::Issuer, |()| CommandResult::Done)
    }
}

impl CommandResult {
    /// Converts a failed result into an error. `name` is the database or token that the command
    /// referred to.
    pub(crate) fn into_result(self, name: &str, table: Option<&str>) -> Result<()> {
        match self {
            CommandResult::Done
            | CommandResult::ColumnsAdded { .. }
            | CommandResult::Dropped { .. }
            | CommandResult::SplitStarted { .. } => Ok(()),
            CommandResult::Schema(error) => Err(Error::Schema(error)),
            CommandResult::DatabaseNotFound => Err(Error::DatabaseNotFound {
                name: name.to_owned(),
            }),
            CommandResult::TokenExists => Err(Error::TokenExists {
                name: name.to_owned(),
            }),
            CommandResult::Issuer(reason) => Err(Error::Issuer {
                name: name.to_owned(),
                reason,
            }),
            CommandResult::InvalidPlainView(reason) => Err(Error::InvalidRequest(format!(
                "cannot create view '{}': {reason}",
                table.unwrap_or_default()
            ))),
            CommandResult::InvalidReplication(reason) => Err(Error::InvalidRequest(format!(
                "cannot create replication '{name}': {reason}"
            ))),
            CommandResult::InvalidRestore(reason) => Err(Error::InvalidRequest(format!(
                "cannot restore database '{name}': {reason}"
            ))),
            CommandResult::Restoring => Err(restoring_error(name)),
            CommandResult::TooManyTokens => Err(Error::TooManyTokens),
            CommandResult::TooManyTasks => Err(Error::InvalidRequest(format!(
                "too many tasks: database '{name}' may have {MAX_TASKS_PER_DATABASE}, and the \
                 cluster {MAX_TASKS} (limit max_tasks, fixed); drop one that system.tasks lists, \
                 or purge a dropped database that has some"
            ))),
            CommandResult::LastAdminToken => Err(Error::AdminTokenRequired),
            CommandResult::TableNotFound => Err(Error::TableNotFound {
                name: table.unwrap_or_default().to_owned(),
            }),
            CommandResult::DatabaseExists { routing_tag } => Err(Error::DatabaseExists {
                name: name.to_owned(),
                routing_tag: routing_tag.to_string(),
            }),
            CommandResult::PreconditionFailed => Err(Error::PreconditionFailed {
                detail: name.to_owned(),
            }),
        }
    }
}

impl Command {
    /// Returns the cluster version from which this command may be proposed.
    pub(crate) fn required_version(&self) -> ClusterVersion {
        match self {
            // These may precede the raise of an earlier version.
            Command::Bootstrap { .. }
            | Command::Register(_)
            | Command::SetNodeState { .. }
            | Command::RemoveNode { .. }
            | Command::SetVersion { .. } => ClusterVersion::OLDEST,
            Command::Change(_) => ClusterVersion::DEFAULTS,
            Command::AlterColumn { change, .. } if change.alteration.records_origin() => {
                ClusterVersion::DEFAULTS
            }
            Command::CreateToken { token } if token.query_timeout_ns.is_some() => {
                ClusterVersion::DEFAULTS
            }
            Command::CreateView { view, .. } if view.has_expressions() => ClusterVersion::DEFAULTS,
            Command::ReplaceView { replacement, .. }
                if replacement.definition.has_expressions() =>
            {
                ClusterVersion::DEFAULTS
            }
            Command::ResumeRetentionOf { .. } | Command::Restore(_) => ClusterVersion::DEFAULTS,
            Command::MarkExport { .. }
            | Command::RecordLoss
            | Command::ReplaceView { .. }
            | Command::Replication(_)
            | Command::SetDeviceTag { .. }
            | Command::DeclareTypes { .. }
            | Command::CreatePlainView { .. }
            | Command::DropPlainView { .. }
            | Command::SetPlacement { .. }
            | Command::CompleteMove { .. }
            | Command::StartSplit { .. }
            | Command::RestoreSplit { .. }
            | Command::CompleteSplit { .. }
            | Command::CreateDatabase { .. }
            | Command::AddColumns { .. }
            | Command::AlterColumn { .. }
            | Command::DeclareColumnOrder { .. }
            | Command::CreateAttributeTable { .. }
            | Command::SetDatabaseOptions { .. }
            | Command::DropDatabase { .. }
            | Command::DropTable { .. }
            | Command::Undrop { .. }
            | Command::Purge { .. }
            | Command::Retention(_)
            | Command::Policy(_)
            | Command::AlterTable { .. }
            | Command::CreateView { .. }
            | Command::DropView { .. }
            | Command::RecordBackup { .. }
            | Command::ResumeRetention
            | Command::RecordClaim(_)
            | Command::AcceptClaims { .. }
            | Command::Erasure(_)
            | Command::Task(_)
            | Command::CreateIssuer(_)
            | Command::ChangeIssuer { .. }
            | Command::CreateToken { .. }
            | Command::ResetToken { .. }
            | Command::RevokeToken { .. } => ClusterVersion::PREVIOUS,
        }
    }

    /// Encodes commands in order.
    pub(crate) fn encode(commands: &[Command]) -> Bytes {
        let mut bytes = vec![FORMAT];
        serde_json::to_writer(&mut bytes, commands).expect("serializing to memory cannot fail");
        bytes.into()
    }

    /// Decodes the commands of an entry.
    pub(crate) fn decode(bytes: &[u8]) -> std::result::Result<Vec<Command>, DecodeError> {
        match bytes {
            [FORMAT, json @ ..] => serde_json::from_slice(json).map_err(|e| DecodeError {
                element: "metadata command",
                offset: 1 + e.column(),
            }),
            _ => Err(DecodeError {
                element: "metadata command format (use the version of alluvium that wrote it, or \
                          an empty --data-dir)",
                offset: 0,
            }),
        }
    }
}

/// Returns the approximate encoded size of a command.
pub(crate) fn estimated_size(command: &Command) -> usize {
    OVERHEAD_BYTES
        + match command {
            Command::AddColumns { tables, .. } => tables
                .iter()
                .map(|(name, columns)| {
                    name.len()
                        + OVERHEAD_BYTES
                        + columns
                            .iter()
                            .map(|c| c.name.len() + OVERHEAD_BYTES)
                            .sum::<usize>()
                })
                .sum(),
            Command::Erasure(command) => command.estimated_size(),
            Command::Task(command) => command.estimated_size(),
            Command::Change(ChangeCommand::Save { saved, .. }) => 6 * saved.assigned.len(),
            Command::Restore(command) => command.estimated_size(),
            Command::CreateToken { .. }
            | Command::Replication(_)
            | Command::CreateIssuer(_)
            | Command::ChangeIssuer { .. } => Command::encode(std::slice::from_ref(command)).len(),
            Command::CreateView { view, .. } => view_size(view),
            Command::ReplaceView { replacement, .. } => view_size(&replacement.definition),
            Command::CreatePlainView { view, .. } => view.size(),
            Command::DeclareTypes { addition, .. } => 2 * estimated_size(addition),
            Command::AlterColumn { change, .. } => change.table.len() + change.column.len(),
            _ => 0,
        }
}

/// Returns the approximate encoded size of a view. A column has up to four state columns,
/// each with its filter and its expressions.
pub(super) fn view_size(view: &ViewDefinition) -> usize {
    let columns = view
        .columns
        .iter()
        .map(|(name, _)| name.len() + 4 * OVERHEAD_BYTES);
    let aggregates = || view.aggregates().map(|(_, aggregate)| aggregate);
    let expressions = aggregates()
        .flat_map(|aggregate| [&aggregate.expression, &aggregate.condition])
        .flatten()
        .map(|expression| 5 * serde_json::to_vec(expression).map_or(0, |json| json.len()));
    let filters = aggregates()
        .flat_map(|aggregate| [&aggregate.filter, &aggregate.tag_filter])
        .flatten();
    let filters = filters.map(|filter| 4 * serde_json::to_vec(filter).map_or(0, |json| json.len()));
    view.name.len()
        + view.interval.len()
        + 2 * OVERHEAD_BYTES
        + columns.chain(filters).chain(expressions).sum::<usize>()
}

/// Splits a long list of columns into lists that each fit in one entry.
pub(crate) fn split_columns(
    tables: Vec<(Arc<str>, Vec<NewColumn>)>,
) -> Vec<Vec<(Arc<str>, Vec<NewColumn>)>> {
    let mut lists: Vec<Vec<(Arc<str>, Vec<NewColumn>)>> = Vec::new();
    let mut remaining = 0;
    for (name, columns) in tables {
        let mut needs_table_header = true;
        for column in columns {
            let bytes = column.name.len() + OVERHEAD_BYTES;
            if remaining < bytes + name.len() + OVERHEAD_BYTES {
                lists.push(Vec::new());
                remaining = MAX_ENTRY_NAME_BYTES - OVERHEAD_BYTES;
                needs_table_header = true;
            }
            let list = lists.last_mut().expect("a list with free capacity exists");
            if std::mem::take(&mut needs_table_header) {
                list.push((name.clone(), Vec::new()));
                remaining -= name.len() + OVERHEAD_BYTES;
            }
            remaining -= bytes;
            list.last_mut().expect("just pushed").1.push(column);
        }
    }
    lists
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_column_lists_are_split_without_loss() {
        let column = |i: usize| NewColumn {
            name: format!("{i:0200}").into(),
            field: None,
        };
        let tables: Vec<(Arc<str>, Vec<NewColumn>)> = (0..40)
            .map(|t| (format!("t{t}").into(), (0..t * 3).map(column).collect()))
            .collect();
        let lists = split_columns(tables.clone());
        assert!(lists.len() > 1);
        for list in &lists {
            let command = Command::AddColumns {
                database: "d".into(),
                column_limit: 1_000,
                tables: list.clone(),
            };
            assert!(estimated_size(&command) <= MAX_ENTRY_NAME_BYTES);
        }
        let flat = |tables: &[(Arc<str>, Vec<NewColumn>)]| -> Vec<(Arc<str>, Arc<str>)> {
            tables
                .iter()
                .flat_map(|(t, cs)| cs.iter().map(|c| (t.clone(), c.name.clone())))
                .collect()
        };
        assert_eq!(flat(&lists.concat()), flat(&tables));
    }
}
