//! A node's connection to the object store of the tier, and the deletion of unreferenced objects.
//!
//! ```text
//! URL/<cluster id>/<database>/<table>/day=YYYY-MM-DD/*.parquet   the tiered files
//! DIR/object-cache/                                              ranges of them; emptied at start
//! ```
//!
//! The cluster id keeps clusters that share a URL, such as a restored one, from deleting each
//! other's objects. `maintenance::tiering` uploads files, and `storage::tier` reads them.

mod client;
mod sweeper;

use std::sync::Arc;

use storage::tier::{Tier, TierConfig, TierMetrics};

use self::client::BlockingClient;
pub(crate) use self::sweeper::ObjectSweeper;
use crate::config::ClusterOptions;
use crate::{Error, ObjectStoreUrl, Result};

/// The cache's directory in the data directory.
const CACHE_DIR: &str = "object-cache";

/// Empties the cache, and returns the node's tier if it has an object store. No request is sent, so
/// a node also starts during an outage.
pub(crate) fn open(
    options: &ClusterOptions,
    cluster_id: u128,
    metrics: TierMetrics,
) -> Result<Option<Arc<Tier>>> {
    // Do this even without a store, because the ranges may hold rows that have since been erased.
    let cache_dir = options.data_dir.join(CACHE_DIR);
    if (options.fs.list(&cache_dir)).is_ok_and(|files| !files.is_empty()) {
        (options.fs.remove_dir_all(&cache_dir))
            .map_err(|e| storage::Error::io("remove", &cache_dir, e))?;
    }

    let Some(tier) = &options.tier else {
        return Ok(None);
    };
    let url = cluster_url(&tier.url, cluster_id);
    let client = BlockingClient::open(&url).map_err(|error| {
        Error::InvalidRequest(format!(
            "invalid object store {}: {error}; check the AWS_* variables",
            tier.url
        ))
    })?;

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

/// Returns the URL of a cluster's objects.
fn cluster_url(store: &ObjectStoreUrl, cluster_id: u128) -> ObjectStoreUrl {
    format!("{store}/{cluster_id:032x}")
        .parse()
        .expect("a valid URL stays valid with another path segment")
}
