//! Operations that the cluster offers to other crates.

mod alter_table;
pub(crate) mod catalog;
pub(crate) mod delete;
pub(crate) mod dropped;
pub(crate) mod erased_names;
pub(crate) mod erased_rows;
pub(crate) mod erasure;
pub(crate) mod erasure_block;
pub(crate) mod field_writes;
pub(crate) mod live;
pub(crate) mod load;
pub(crate) mod maintenance;
pub(crate) mod placement;
mod policies;
pub(crate) mod replication;
pub(crate) mod restore;
pub(crate) mod rows;
pub(crate) mod saved_changes;
mod scope_indexes;
pub(crate) mod scopes;
pub(crate) mod status;
mod table_locks;
pub(crate) mod tasks;
pub(crate) mod tokens;
mod views;
mod widening;

use std::sync::Arc;

use self::catalog::CatalogService;
use self::delete::DeleteService;
use self::erasure::ErasureService;
use self::live::LiveService;
use self::maintenance::MaintenanceService;
use self::placement::PlacementService;
use self::rows::RowService;
use self::scopes::ScopeService;
use self::status::StatusService;
use self::tasks::TaskService;
use self::tokens::TokenService;
use crate::backup::BackupService;
use crate::context::NodeContext;
use crate::controller::membership::MembershipController;
use crate::controller::node_health::NodeHealth;
use crate::controller::retention::RetentionController;
use crate::controller::split::SplitController;
use crate::export::ExportService;
use crate::metadata::MetadataClient;
use crate::recovery::UnsafeRecovery;
use crate::replica_manager::ReplicaManager;
use crate::replication::ReplicationService;
use crate::routing::ShardRouter;
use crate::routing::probe::PeerProbe;
use crate::tier::ObjectSweeper;

/// The components of a started node, for the facade and the peer RPC handlers.
///
/// Each component holds only the handles that it uses, all of them to lower layers. None holds this
/// struct, so there is no reference cycle.
pub(crate) struct Services {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) replicas: Arc<ReplicaManager>,
    pub(crate) probe: Arc<PeerProbe>,
    pub(crate) router: Arc<ShardRouter>,
    pub(crate) node_health: Arc<NodeHealth>,
    pub(crate) membership: Arc<MembershipController>,
    pub(crate) splits: Arc<SplitController>,
    pub(crate) retention: Arc<RetentionController>,
    pub(crate) sweeper: Arc<ObjectSweeper>,
    pub(crate) recovery: UnsafeRecovery,
    pub(crate) backups: BackupService,
    pub(crate) exports: ExportService,
    pub(crate) catalog: CatalogService,
    pub(crate) erasures: ErasureService,
    pub(crate) deletes: DeleteService,
    pub(crate) live: Arc<LiveService>,
    pub(crate) maintenance: MaintenanceService,
    pub(crate) placement: PlacementService,
    pub(crate) replications: Arc<ReplicationService>,
    pub(crate) rows: RowService,
    pub(crate) scopes: Arc<ScopeService>,
    pub(crate) status: StatusService,
    pub(crate) tasks: TaskService,
    pub(crate) tokens: TokenService,
}
