//! A blocking client of the object store, for the threads that scan and upload files.
//!
//! Requests run on a runtime of their own, so that transfers delay neither Raft nor clients.

use std::future::Future;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt};
use storage::tier::{ObjectClient, UploadSource};
use tokio::runtime::Runtime;

use super::archive::is_archived;
use crate::ObjectStoreUrl;
use crate::maintenance::claimed_store::{CLAIMS_DIR, RETRY_PERIOD};

/// A request may take this long, plus one second for each `MIN_BYTES_PER_S` that it transfers.
const BASE_TIMEOUT: Duration = Duration::from_secs(5);
const MIN_BYTES_PER_S: u64 = 256 << 10;
/// Larger objects are uploaded in parts of this size. S3 accepts at most `MAX_PARTS` of them.
const PART_BYTES: u64 = 8 << 20;
const MAX_PARTS: u64 = 10_000;
const RUNTIME_THREADS: usize = 2;

/// An [`ObjectClient`] for any [`ObjectStoreUrl`].
pub(super) struct BlockingClient {
    url: String,
    directory: Option<PathBuf>,
    store: Arc<dyn ObjectStore>,
    /// `None` only while this is dropped.
    runtime: Option<Runtime>,
}

impl BlockingClient {
    /// Creates a client whose keys are relative to `url`. Sends no request.
    pub(super) fn open(url: &ObjectStoreUrl) -> io::Result<BlockingClient> {
        let store = url.open(RETRY_PERIOD).map_err(io::Error::other)?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(RUNTIME_THREADS)
            .thread_name("object-store")
            .enable_all()
            .build()?;
        Ok(BlockingClient {
            url: url.to_string(),
            directory: url.directory(),
            store,
            runtime: Some(runtime),
        })
    }

    /// Runs a request that transfers `bytes`, and waits for its result.
    fn run<T: Send + 'static>(
        &self,
        bytes: u64,
        request: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let timeout = BASE_TIMEOUT + Duration::from_secs(bytes / MIN_BYTES_PER_S);
        let (result_tx, result_rx) = mpsc::sync_channel(1);
        let runtime = self.runtime.as_ref().expect("the client is not dropped");
        runtime.spawn(async move {
            let result = match tokio::time::timeout(timeout, request).await {
                Ok(result) => result.map_err(io::Error::other),
                Err(_) => Err(io::Error::other(format!("no response within {timeout:?}"))),
            };
            let _ = result_tx.send(result);
        });
        result_rx.recv().map_err(io::Error::other)?
    }

    fn write_parts(&self, path: Path, len: u64, source: UploadSource<'_>) -> io::Result<()> {
        let store = self.store.clone();
        let mut upload: Box<dyn MultipartUpload> =
            self.run(0, async move { store.put_multipart(&path).await })?;
        let part_bytes = PART_BYTES.max(len.div_ceil(MAX_PARTS)) as usize;
        let sent = (0..len).step_by(part_bytes).try_for_each(|offset| {
            let part = source(offset, part_bytes)?;
            self.run(part.len() as u64, upload.put_part(part.into()))
        });
        match sent {
            // A directory syncs the entire file now.
            Ok(()) => self.run(len.min(4 * PART_BYTES), async move {
                upload.complete().await.map(drop)
            }),
            Err(error) => {
                let _ = self.run(0, async move { upload.abort().await });
                Err(error)
            }
        }
    }
}

impl ObjectClient for BlockingClient {
    fn url(&self) -> &str {
        &self.url
    }

    fn ensure_exists(&self) -> io::Result<()> {
        match &self.directory {
            Some(directory) => std::fs::metadata(directory).map(drop),
            None => Ok(()),
        }
    }

    fn read(&self, key: &str, range: Range<u64>) -> io::Result<Bytes> {
        let path = Path::parse(key).map_err(io::Error::other)?;
        let store = self.store.clone();
        let bytes = range.end - range.start;
        let read = self.run(bytes, async move {
            let end = range.end;
            match store.get_range(&path, range).await {
                Ok(bytes) => Ok(Ok(bytes)),
                Err(error) if is_archived(&error) => Ok(Err(io::ErrorKind::PermissionDenied)),
                Err(error) => diagnose(&*store, &path, end).await.map(Err).ok_or(error),
            }
        });

        read?.or_else(|loss| {
            self.ensure_exists().map_err(io::Error::other)?;
            Err(loss.into())
        })
    }

    fn write(&self, key: &str, len: u64, source: UploadSource<'_>) -> io::Result<()> {
        let path = Path::parse(key).map_err(io::Error::other)?;
        if len > PART_BYTES {
            return self.write_parts(path, len, source);
        }
        let store = self.store.clone();
        let bytes = source(0, len as usize)?;
        self.run(len, async move {
            store.put(&path, bytes.into()).await.map(drop)
        })
    }
}

/// Examines an object after a read up to the offset `end` has failed. Returns `NotFound` if it is
/// missing, `UnexpectedEof` if it is truncated, and `None` if the store is at fault.
async fn diagnose(store: &dyn ObjectStore, path: &Path, end: u64) -> Option<io::ErrorKind> {
    match store.head(path).await {
        Ok(object) => (object.size < end).then_some(io::ErrorKind::UnexpectedEof),
        Err(object_store::Error::NotFound { .. }) => {
            // A missing bucket and a misrouted request get the same response, but cannot be listed.
            let claims = Path::from(CLAIMS_DIR);
            let listed = store.list_with_delimiter(Some(&claims)).await;
            listed.is_ok().then_some(io::ErrorKind::NotFound)
        }
        Err(_) => None,
    }
}

impl Drop for BlockingClient {
    /// The last handle may be dropped by a task, which must not block.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
