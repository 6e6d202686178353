//! Finds the databases of this cluster whose erasures must reach a restored copy.
//!
//! A name alone proves nothing, because every cluster has a `default`, and device ids repeat.

use std::collections::BTreeSet;

use model::{DatabaseSchema, Originals};

use crate::backup::RestorePlan;
use crate::state::ClusterState;

/// Returns the originals of the database that `plan` restores into the cluster with `state`.
pub(super) fn find_originals(state: &ClusterState, plan: &RestorePlan) -> Originals {
    let database = &plan.source.database;
    let stored = state.catalog.stored_databases();
    let namesakes = stored.filter(|policy| policy.is_within(database));
    let namesakes = Vec::from_iter(namesakes.map(|policy| &**policy));

    let mut originals = Originals {
        names: BTreeSet::new(),
        policies: BTreeSet::new(),
        clusters: lineage(plan.cluster, &plan.ancestors, &plan.policies),
        restored_in: state.cluster.unwrap_or_default(),
    };
    let local = lineage(
        originals.restored_in,
        &state.ancestors,
        namesakes.iter().copied(),
    );
    // Earlier releases have recorded no ancestors, but a common erasure also proves one.
    let mut erasures = state.erasures.all();
    let shares_erasure =
        erasures.any(|job| plan.erasure_requests.contains(&job.request.request_id));
    if originals.clusters.is_disjoint(&local) && !shares_erasure {
        return originals;
    }

    originals.names.insert(database.clone());
    // The ids of another cluster mean nothing here.
    let has_same_ids = state.cluster == Some(plan.cluster);
    let in_backup = plan.policies.iter().map(|policy| (policy, has_same_ids));
    for (policy, is_local) in in_backup.chain(namesakes.into_iter().map(|policy| (policy, true))) {
        let earlier = policy.options.originals.as_deref();
        let names = earlier.iter().flat_map(|earlier| &earlier.names);
        originals.names.extend(names.cloned());
        if is_local {
            let ids = earlier.iter().flat_map(|earlier| &earlier.policies);
            originals.policies.extend(ids.copied().chain([policy.id]));
        }
    }
    originals
}

/// Returns the ids of the clusters from which the rows of `policies` in `cluster` descend.
fn lineage<'a>(
    cluster: u128,
    ancestors: &BTreeSet<u128>,
    policies: impl IntoIterator<Item = &'a DatabaseSchema>,
) -> BTreeSet<u128> {
    let mut clusters = ancestors.clone();
    clusters.insert(cluster);
    for policy in policies {
        if let Some(originals) = &policy.options.originals {
            clusters.extend(&originals.clusters);
        }
    }
    clusters
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::begin_command;
    use super::*;
    use crate::ClusterVersion;
    use crate::state::command::{Command, CommandResult};
    use crate::state::erasure_scope::ErasureScope;
    use crate::state::restores::{RestoreCommand, RestoreSource};

    fn cluster(id: u128) -> ClusterState {
        let mut state = ClusterState::default();
        state.cluster = Some(id);
        state.version = ClusterVersion::DEFAULTS;
        state
    }

    fn cluster_with_acme(id: u128) -> ClusterState {
        let mut state = cluster(id);
        state.apply(&Command::CreateDatabase {
            name: "acme".into(),
            routing_tag: None,
            retention_ns: None,
        });
        state
    }

    /// Restores `acme` of `source` into `target` as `name`.
    fn restore(source: &ClusterState, target: &mut ClusterState, name: &str) {
        let plan = RestorePlan {
            name: name.into(),
            source: RestoreSource {
                backup: "backup".to_owned(),
                database: "acme".into(),
                tables: BTreeSet::new(),
            },
            policies: vec![DatabaseSchema::clone(&source.catalog.databases["acme"])],
            cutoffs: Default::default(),
            version: source.version,
            cluster: source.cluster.unwrap(),
            ancestors: BTreeSet::clone(&source.ancestors),
            erasure_requests: BTreeSet::new(),
            last_erasure: 0,
            applied_erasure: 0,
        };
        target.apply(&Command::Restore(begin_command(target, &plan)));
        let (id, _) = target.restore_of(name).unwrap();
        let finish = Command::Restore(RestoreCommand::Finish { id });
        assert_eq!(target.apply(&finish), CommandResult::Done);
    }

    /// Returns whether an erasure in `acme` of `target` reaches a copy of that of `source`.
    fn is_reached(source: &ClusterState, mut target: ClusterState) -> bool {
        restore(source, &mut target, "copy");
        let scope = ErasureScope::new(&target.catalog, "acme");
        scope.policies.iter().any(|policy| &*policy.name == "copy")
    }

    #[test]
    fn erasure_reaches_a_copy_only_from_a_related_database() {
        let source = cluster_with_acme(1);
        assert!(is_reached(&source, source.clone()));
        assert!(!is_reached(&source, cluster_with_acme(2)));

        let mut descendant = cluster_with_acme(3);
        descendant.ancestors = Arc::new(BTreeSet::from([1]));
        assert!(is_reached(&source, descendant.clone()));
        assert!(is_reached(&descendant, source.clone()));

        let mut migrated = cluster(4);
        restore(&source, &mut migrated, "acme");
        assert!(is_reached(&source, migrated.clone()));
        assert!(is_reached(&migrated, source));
        assert!(!is_reached(&cluster_with_acme(2), migrated));
    }
}
