//! The copy of a backup's tiered files into the object store of the restored cluster.
//!
//! The bytes pass through memory only. An object appears once its source is verified, and is then
//! read back. An empty file in the restore's directory records that, so that the next run skips it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cluster::ObjectStoreUrl;
use cluster::backup::{BackupFile, RestoreTarget};
use object_store::path::Path;
use tokio::io::AsyncWriteExt;
use xxhash_rust::xxh3::xxh3_128;

use crate::error::Result;
use crate::progress::Event;
use crate::repository::Repository;

/// Copies files into the object store of one restore.
pub(crate) struct TierWriter {
    /// The objects of the new cluster.
    objects: Repository,
    /// The sizes of the objects that earlier runs have uploaded, by key.
    uploaded: BTreeMap<String, u64>,
    marker_dir: PathBuf,
}

impl TierWriter {
    /// Checks that `store` is reachable, and records it in `target`.
    pub(crate) async fn open(
        target: &mut RestoreTarget,
        store: &ObjectStoreUrl,
    ) -> Result<TierWriter> {
        let objects = Repository::open(target.object_url(store))?;
        let uploaded = objects.object_sizes().await?;
        target.begin_uploads(store)?;
        Ok(TierWriter {
            objects,
            uploaded,
            marker_dir: target.work_dir(),
        })
    }

    /// Copies `file` from `source` to the object `key`, unless an earlier run has.
    pub(crate) async fn copy(
        &self,
        source: &Repository,
        key: &str,
        file: &BackupFile,
        on_event: &dyn Fn(Event),
    ) -> Result<()> {
        let path = Path::parse(key).map_err(|e| self.objects.error("write", &key.into(), e))?;
        let marker_name = format!("{:032x}.verified", xxh3_128(key.as_bytes()));
        let marker = self.marker_dir.join(marker_name);

        let is_uploaded = self.uploaded.get(key) == Some(&file.bytes)
            && (tokio::fs::try_exists(&marker).await? || self.verify(&path, file).await.is_ok());
        if is_uploaded {
            on_event(Event::Transferred(file.bytes));
        } else {
            self.remove_partial_upload(key).await;
            self.upload(source, &path, file, on_event).await?;
            self.verify(&path, file).await?;
        }
        Ok(tokio::fs::write(marker, b"").await?)
    }

    async fn upload(
        &self,
        source: &Repository,
        path: &Path,
        file: &BackupFile,
        on_event: &dyn Fn(Event),
    ) -> Result<()> {
        let mut writer = self.objects.writer(path, file.bytes);
        if let Err(error) = source.read_file(file, &mut writer, on_event).await {
            // The parts of an upload that is not aborted only take up space.
            let _ = writer.abort().await;
            return Err(error);
        }
        let closed = writer.shutdown().await;
        closed.map_err(|error| self.objects.error("write", path, error))
    }

    async fn verify(&self, path: &Path, file: &BackupFile) -> Result<()> {
        let mut sink = tokio::io::sink();
        self.objects
            .read_object(path.clone(), file, &mut sink, &|_| {})
            .await
    }

    /// Removes the file in which a killed run has staged `key` in a directory. The store hides it.
    async fn remove_partial_upload(&self, key: &str) {
        if let Some(dir) = self.objects.url.directory() {
            // It exists only after a kill.
            let _ = tokio::fs::remove_file(dir.join(format!("{key}#1"))).await;
        }
    }
}
