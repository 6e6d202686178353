//! The listing of a cluster's tiered files, in batches.

use std::io;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{BoxStream, Chunks};
use object_store::{ObjectMeta, ObjectStore};

/// Maximum number of objects in a batch.
pub(super) const BATCH_KEYS: usize = 10_000;
const BATCH_TIMEOUT: Duration = Duration::from_secs(120);

/// A listing in progress. It has every object that exists from its start to its end.
pub(super) struct ObjectLister(Chunks<BoxStream<'static, object_store::Result<ObjectMeta>>>);

impl ObjectLister {
    pub(super) fn start(client: &dyn ObjectStore) -> ObjectLister {
        ObjectLister(client.list(None).chunks(BATCH_KEYS))
    }

    /// Returns the next objects, or `None` at the end.
    pub(super) async fn next_batch(&mut self) -> io::Result<Option<Vec<ObjectMeta>>> {
        let Some(batch) = tokio::time::timeout(BATCH_TIMEOUT, self.0.next()).await? else {
            return Ok(None);
        };
        let objects: object_store::Result<Vec<ObjectMeta>> = batch.into_iter().collect();
        let mut objects = objects.map_err(io::Error::other)?;
        objects.retain(|object| is_tiered_file(object.location.as_ref()));
        Ok(Some(objects))
    }
}

/// Returns whether `key` has the form `<database>/<table>/<day>/<name>.parquet`. Anything else is a
/// claim, or was put there by someone else.
fn is_tiered_file(key: &str) -> bool {
    key.split('/').count() == 4 && key.ends_with(".parquet")
}
