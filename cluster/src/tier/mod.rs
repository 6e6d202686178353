//! A node's connection to the object store of the tier, and the tasks that look after the store.
//!
//! ```text
//! URL/<cluster id>/<database>/<table>/day=YYYY-MM-DD/*.parquet   the tiered files
//! URL/<cluster id>/.claims/*                                     see `claimed_store`
//! DIR/object-store                                               the URL, for offline checks
//! DIR/object-store-owner                                         see `data_dir::store_owner`
//! DIR/object-store-required                                      see `ensure_restored_store`
//! DIR/object-cache/                                              ranges of them; emptied at start
//! ```
//!
//! The cluster id keeps clusters that share a URL, such as a restored one, from deleting each
//! other's objects. `maintenance::tiering` uploads files, and `storage::tier` reads them.
//!
//! | Module | Contents |
//! |---|---|
//! | `sweeper` | deletion of unreferenced objects |
//! | `audit` | detection and description of lost objects |
//! | `archive` | detection of archived objects |
//! | `claim_watcher` | renewal of the claim; detection of conflicts |
//! | `offline` | both checks for a stopped node |
//! | `client`, `listing` | transfers of files; the listing of all objects |

mod archive;
mod audit;
mod claim_watcher;
mod client;
mod listing;
mod offline;
pub(crate) mod sweeper;

use std::sync::Arc;

use futures::StreamExt;
use storage::tier::{Tier, TierConfig, TierMetrics};

pub use self::archive::{find_archived, is_archived};
pub use self::audit::LostObject;
use self::client::BlockingClient;
pub use self::offline::{StoreReport, check_object_store};
pub(crate) use self::sweeper::ObjectSweeper;
use crate::config::ClusterOptions;
use crate::data_dir::store_owner;
use crate::maintenance::claimed_store::RETRY_PERIOD;
use crate::{Error, Result};

/// The cache's directory in the data directory.
const CACHE_DIR: &str = "object-cache";

/// Fails if a restore has copied files of this node into an object store, and the node starts
/// without that store. Another URL is accepted if the cluster's objects have been moved there.
pub(crate) async fn ensure_restored_store(
    options: &ClusterOptions,
    cluster_id: u128,
) -> Result<()> {
    let Some(required) = store_owner::required_url(&*options.fs, &options.data_dir) else {
        return Ok(());
    };
    let problem = match options.tier.as_ref().map(|tier| &tier.url) {
        None => "this node has no object store".to_owned(),
        Some(url) if *url == required => return Ok(()),
        Some(url) => {
            let first_object = match url.for_cluster(cluster_id).open(RETRY_PERIOD) {
                Ok(store) => store.list(None).next().await,
                Err(error) => Some(Err(error)),
            };
            match first_object {
                Some(Ok(_)) => return Ok(()),
                Some(Err(error)) => format!("{url} cannot be listed ({error})"),
                None => format!("{url} does not have them"),
            }
        }
    };

    Err(Error::ClusterMismatch {
        reason: format!(
            "{} was restored with its tiered files in {}, and {problem}: start the node with \
             --object-store {required}",
            options.data_dir.display(),
            required.for_cluster(cluster_id),
        ),
    })
}

/// Empties the cache, and returns the node's tier if it has an object store. No request is sent, so
/// a node also starts during an outage.
pub(crate) fn open(
    options: &ClusterOptions,
    cluster_id: u128,
    metrics: TierMetrics,
) -> Result<Option<Arc<Tier>>> {
    // Do this even without a store, because the ranges may hold rows that have since been erased.
    let cache_dir = options.data_dir.join(CACHE_DIR);
    if options
        .fs
        .list(&cache_dir)
        .is_ok_and(|files| !files.is_empty())
    {
        options
            .fs
            .remove_dir_all(&cache_dir)
            .map_err(|e| storage::Error::io("remove", &cache_dir, e))?;
    }

    let Some(tier) = &options.tier else {
        return Ok(None);
    };
    let url = tier.url.for_cluster(cluster_id);
    let client = BlockingClient::open(&url).map_err(|error| {
        Error::InvalidRequest(format!(
            "invalid object store {}: {error}; check the {} variables",
            tier.url,
            tier.url.variables()
        ))
    })?;

    // A node must also start on a full disk.
    if let Err(error) = store_owner::record_use(&*options.fs, &options.data_dir, &tier.url) {
        tracing::warn!(%error, "failed to record the URL of the object store");
    }

    tracing::info!(%url, "object store configured");
    Ok(Some(Tier::new(TierConfig {
        client: Box::new(client),
        fs: options.fs.clone(),
        cache_dir,
        cache_bytes: tier.cache_bytes,
        clock: options.clock.clone(),
        metrics,
    })))
}
