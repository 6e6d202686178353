//! Wiring of a node's services and controllers: which component receives which handles.

use std::sync::Arc;

use tokio::task::JoinSet;

use crate::backup::BackupService;
use crate::context::NodeContext;
use crate::controller::auto_split::AutoSplitController;
use crate::controller::balancer::Balancer;
use crate::controller::erasure::ErasureController;
use crate::controller::membership::MembershipController;
use crate::controller::node_health::NodeHealth;
use crate::controller::replicas::ReplicaController;
use crate::controller::retention::RetentionController;
use crate::controller::split::SplitController;
use crate::controller::upgrade::UpgradeController;
use crate::export::ExportService;
use crate::metadata::MetadataClient;
use crate::recovery::UnsafeRecovery;
use crate::replica_manager::ReplicaManager;
use crate::replication::ReplicationService;
use crate::routing::ShardRouter;
use crate::routing::probe::PeerProbe;
use crate::service::Services;
use crate::service::catalog::CatalogService;
use crate::service::delete::DeleteService;
use crate::service::erasure::ErasureService;
use crate::service::live::LiveService;
use crate::service::maintenance::MaintenanceService;
use crate::service::placement::PlacementService;
use crate::service::rows::RowService;
use crate::service::scopes::ScopeService;
use crate::service::status::StatusService;
use crate::service::tasks::TaskService;
use crate::service::tokens::TokenService;
use crate::startup::metadata::wait_until_fenced;
use crate::startup::rejoin::ROLLED_BACK;
use crate::tier::ObjectSweeper;

/// Creates the services, from the lowest layer up.
pub(super) fn build(
    context: Arc<NodeContext>,
    metadata: Arc<MetadataClient>,
    replicas: Arc<ReplicaManager>,
) -> Services {
    let probe = Arc::new(PeerProbe {
        context: context.clone(),
        metadata: metadata.clone(),
        replicas: replicas.clone(),
    });
    let router = Arc::new(ShardRouter::new(
        context.clone(),
        metadata.clone(),
        replicas.clone(),
        probe.clone(),
    ));
    let sweeper = Arc::new(ObjectSweeper::new(
        context.clone(),
        metadata.clone(),
        replicas.clone(),
        router.clone(),
    ));

    let node_health = Arc::new(NodeHealth::new(context.clone()));
    let membership = Arc::new(MembershipController {
        context: context.clone(),
        metadata: metadata.clone(),
        replicas: replicas.clone(),
        probe: probe.clone(),
        node_health: node_health.clone(),
    });
    let splits = Arc::new(SplitController {
        context: context.clone(),
        metadata: metadata.clone(),
        replicas: replicas.clone(),
    });

    let replications = Arc::new(ReplicationService {
        context: context.clone(),
        metadata: metadata.clone(),
        replicas: replicas.clone(),
        router: router.clone(),
        metrics: Default::default(),
    });
    let retention = Arc::new(RetentionController::new(
        context.clone(),
        metadata.clone(),
        router.clone(),
        replications.clone(),
    ));
    let erasure_controller = Arc::new(ErasureController {
        context: context.clone(),
        metadata: metadata.clone(),
        replicas: replicas.clone(),
        router: router.clone(),
        sweeper: sweeper.clone(),
        listeners: Default::default(),
        cleared_through: Default::default(),
        cleared_again_through: Default::default(),
        purged: Default::default(),
    });

    let scopes = ScopeService::new(context.clone(), metadata.clone(), router.clone());
    let listener = Arc::downgrade(&scopes);
    erasure_controller.listeners.lock().push(listener);

    let erasures = ErasureService {
        context: context.clone(),
        metadata: metadata.clone(),
        replicas: replicas.clone(),
        controller: erasure_controller,
    };

    Services {
        rows: RowService {
            context: context.clone(),
            metadata: metadata.clone(),
            replicas: replicas.clone(),
            router: router.clone(),
            erasures: erasures.clone(),
            producer_id: Default::default(),
            next_sequence: Default::default(),
        },
        erasures,
        backups: BackupService::new(
            context.clone(),
            metadata.clone(),
            replicas.clone(),
            router.clone(),
        ),
        exports: ExportService {
            context: context.clone(),
            metadata: metadata.clone(),
            replicas: replicas.clone(),
            router: router.clone(),
            last_mark: Default::default(),
        },
        recovery: UnsafeRecovery {
            context: context.clone(),
            metadata: metadata.clone(),
            replicas: replicas.clone(),
            router: router.clone(),
            probe: probe.clone(),
            splits: splits.clone(),
        },
        catalog: CatalogService {
            context: context.clone(),
            metadata: metadata.clone(),
            replicas: replicas.clone(),
            router: router.clone(),
            retention: retention.clone(),
            alter_lock: tokio::sync::Mutex::default(),
        },
        deletes: DeleteService {
            context: context.clone(),
            router: router.clone(),
        },
        live: LiveService::new(
            context.clone(),
            metadata.clone(),
            replicas.clone(),
            router.clone(),
            scopes.clone(),
        ),
        replications,
        scopes,
        maintenance: MaintenanceService {
            sweeper: sweeper.clone(),
            context: context.clone(),
            metadata: metadata.clone(),
            replicas: replicas.clone(),
            router: router.clone(),
            probe: probe.clone(),
        },
        placement: PlacementService {
            context: context.clone(),
            metadata: metadata.clone(),
            probe: probe.clone(),
        },
        status: StatusService {
            context: context.clone(),
            metadata: metadata.clone(),
            replicas: replicas.clone(),
            router: router.clone(),
            node_health: node_health.clone(),
        },
        tasks: TaskService {
            context: context.clone(),
            metadata: metadata.clone(),
        },
        tokens: TokenService::new(context.clone(), metadata.clone()),
        context,
        metadata,
        replicas,
        probe,
        router,
        node_health,
        membership,
        splits,
        retention,
        sweeper,
    }
}

/// Spawns, on the current runtime, the controllers that must run before the node is ready.
pub(super) fn spawn_controllers(services: &Services, tasks: &mut JoinSet<()>) {
    let replica_controller = ReplicaController {
        context: services.context.clone(),
        metadata: services.metadata.clone(),
        replicas: services.replicas.clone(),
        probe: services.probe.clone(),
    };
    tasks.spawn(Arc::new(replica_controller).run());
    tasks.spawn(services.splits.clone().run());

    let upgrade = UpgradeController {
        context: services.context.clone(),
        metadata: services.metadata.clone(),
        probe: services.probe.clone(),
    };
    tasks.spawn(upgrade.run());

    let auto_splits = AutoSplitController {
        context: services.context.clone(),
        metadata: services.metadata.clone(),
        probe: services.probe.clone(),
    };
    tasks.spawn(auto_splits.clone().run());

    if services.context.peers.is_some() {
        let balancer = Balancer {
            context: services.context.clone(),
            metadata: services.metadata.clone(),
            router: services.router.clone(),
            probe: services.probe.clone(),
            node_health: services.node_health.clone(),
            membership: services.membership.clone(),
            splits: auto_splits,
        };

        tasks.spawn(services.membership.clone().run());
        let context = services.context.clone();
        tasks.spawn(async move {
            wait_until_fenced(&context).await;
            context
                .health
                .stop(format!("the node must be started again: {ROLLED_BACK}"));
        });
        tasks.spawn(balancer.run());
    }
}
