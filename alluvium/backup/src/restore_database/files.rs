//! Reads the data files of a backup for the storage engine, without the local disk.
//!
//! A scan requests single pages, and verifies each. They are fetched in larger blocks, because it
//! reads on in every column.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};

use bytes::Bytes;
use cluster::backup::BackupFile;
use object_store::path::Path;
use storage::ReadView;
use storage::manifest::Manifest;
use storage::tier::{ObjectClient, UploadSource};
use tokio::runtime::Handle;

use crate::error::Error;
use crate::repository::{FILE_DIR, Repository};

/// Size of the aligned ranges that are fetched, and the number of them that is kept.
const BLOCK_BYTES: u64 = 512 << 10;
const CACHED_BLOCKS: usize = 256;

/// The key of an object, and the number of a block in it.
type BlockId = (String, u64);

/// The data files of one repository.
pub(super) struct BackupFiles {
    repository: Arc<Repository>,
    url: String,
    runtime: Handle,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    blocks: HashMap<BlockId, Bytes>,
    /// The keys of `blocks`, oldest first.
    order: VecDeque<BlockId>,
    /// The latest failed request. The engine passes on only its text.
    failure: Option<Error>,
}

impl BackupFiles {
    /// Creates a reader whose requests run on the current runtime.
    pub(super) fn new(repository: Repository) -> Arc<BackupFiles> {
        Arc::new(BackupFiles {
            url: repository.url.to_string(),
            repository: Arc::new(repository),
            runtime: Handle::current(),
            state: Mutex::default(),
        })
    }

    /// Returns a view of the shard with `manifest`. Its scans need a blocking thread.
    pub(super) fn open_shard(self: &Arc<Self>, manifest: Manifest) -> ReadView {
        // Several files of a shard may have the same contents, and so the same object.
        ReadView::detached(
            manifest,
            Box::new(FileClient(self.clone())),
            |file, number| {
                let name = BackupFile::name_of(file.checksum, file.bytes);
                format!("{FILE_DIR}/{name}#{number}")
            },
        )
    }

    /// Translates the error of a scan, whose remedies are those for a cluster.
    pub(super) fn explain(&self, error: storage::Error) -> Error {
        let failure = self.lock().failure.take();
        match (failure, error) {
            (Some(failure), _) => failure,
            (None, storage::Error::ObjectLost { object, reason, .. }) => Error::CorruptObject {
                url: without_number(&object).to_owned(),
                reason,
            },
            (None, other) => Error::Cluster(other.into()),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a block of the object `key`. The last one is shorter.
    fn block(&self, key: &str, number: u64) -> io::Result<Bytes> {
        let id = (key.to_owned(), number);
        if let Some(block) = self.lock().blocks.get(&id) {
            return Ok(block.clone());
        }

        let (result_tx, result_rx) = mpsc::sync_channel(1);
        let repository = self.repository.clone();
        let path = Path::from(key);
        self.runtime.spawn(async move {
            let range = number * BLOCK_BYTES..(number + 1) * BLOCK_BYTES;
            let _ = result_tx.send(repository.get_range(&path, range).await);
        });
        let result = result_rx.recv().map_err(io::Error::other)?;

        let mut state = self.lock();
        match result {
            Ok(block) => {
                if state.order.len() == CACHED_BLOCKS
                    && let Some(oldest) = state.order.pop_front()
                {
                    state.blocks.remove(&oldest);
                }
                state.order.push_back(id.clone());
                state.blocks.insert(id, block.clone());
                Ok(block)
            }
            Err(error) => {
                let text = error.to_string();
                state.failure = Some(error);
                Err(io::Error::other(text))
            }
        }
    }
}

/// Removes the number of a file from the end of its key or URL.
fn without_number(key: &str) -> &str {
    key.rsplit_once('#').map_or(key, |(object, _)| object)
}

/// The files as the object store of one shard.
struct FileClient(Arc<BackupFiles>);

impl ObjectClient for FileClient {
    fn url(&self) -> &str {
        &self.0.url
    }

    fn ensure_exists(&self) -> io::Result<()> {
        Ok(())
    }

    fn read(&self, key: &str, range: Range<u64>) -> io::Result<Bytes> {
        let mut bytes = Vec::new();
        let mut offset = range.start;
        while offset < range.end {
            let number = offset / BLOCK_BYTES;
            let block = self.0.block(without_number(key), number)?;
            let start = number * BLOCK_BYTES;
            let end = range.end.min(start + BLOCK_BYTES);
            let part = block.get((offset - start) as usize..(end - start) as usize);
            bytes.extend_from_slice(part.ok_or(io::ErrorKind::UnexpectedEof)?);
            offset = end;
        }
        Ok(bytes.into())
    }

    fn write(&self, _key: &str, _len: u64, _source: UploadSource<'_>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
