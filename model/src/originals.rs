//! The databases of which a restored database is a copy (docs/design/reasons.md#backups).
//!
//! An erasure in one of them also reaches the copy.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::catalog::DatabaseSchema;
use crate::ids::DatabaseId;
use crate::policy::split_policy;

/// The database that a copy was restored from, and the originals of that database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Originals {
    /// Their names. Any database of such a name counts, because the first may have been re-created.
    /// There are none if the backup is unrelated to this cluster.
    pub names: BTreeSet<Arc<str>>,
    /// The ids of their policies in this cluster. These count under any name that `UNDROP` gives them.
    pub policies: BTreeSet<DatabaseId>,
    /// The ids of the clusters from which the rows descend.
    pub clusters: BTreeSet<u128>,
    /// The id of the cluster into which the copy was restored.
    pub restored_in: u128,
}

impl DatabaseSchema {
    /// Returns whether this policy is a copy of one within `scope`, which is `D` or `D/P`.
    /// `has_policy` returns whether a policy is, or has been, within `scope`.
    pub fn is_copy_of(&self, scope: &str, has_policy: impl Fn(DatabaseId) -> bool) -> bool {
        let Some(originals) = &self.options.originals else {
            return false;
        };
        let (database, policy) = split_policy(scope);
        policy.is_none_or(|policy| *policy == **self.policy_name())
            && (originals.names.contains(database)
                || originals.policies.iter().any(|&id| has_policy(id)))
    }
}
