//! The data directory as others see it: its folder, who serves it, and whether that node has had peers.
//!
//! `DIR/node.json` = `{"node_id", "pid", "http", "rpc"}`; `http` is `host:port`; `rpc` is null where a node is
//! alone. `DIR/peers` is there once the node has had any: from then on it opens its port for them however it is started.

use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use super::Error;
use crate::config::Settings;

/// Says that the node has had peers.
pub(crate) const PEERS_FILE: &str = "peers";

/// Makes the folder, readable by its owner only; `true` if there was nothing in it.
pub(super) fn make(path: &Path) -> Result<bool, Error> {
    let failed = |doing| move |source| Error::DataDir { doing, path: path.to_owned(), source };
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed("make the data directory"))?;
    let mut entries = std::fs::read_dir(path).map_err(failed("read the data directory"))?;
    Ok(entries.next().is_none())
}

/// Whether the node belongs to a cluster of several, by its settings or because it has done so.
pub(super) fn has_peers(settings: &Settings) -> bool {
    settings.is_clustered() || settings.data_dir.join(PEERS_FILE).exists()
}

pub(super) fn leave_peers_file(data_dir: &Path) -> Result<(), Error> {
    let path = data_dir.join(PEERS_FILE);
    let text = "This node belongs to a cluster of several: it opens its port for peers however it is started.\n";
    if path.exists() {
        return Ok(());
    }
    std::fs::write(&path, text).map_err(|source| Error::DataDir { doing: "write", path, source })
}

/// Leaves the file whole or not at all: whoever waits for it must never read half of it.
pub(super) fn write_node_file(path: &Path, node_id: &str, http: SocketAddr, rpc: Option<SocketAddr>) -> Result<(), Error> {
    let rpc = rpc.map(|rpc| rpc.to_string());
    let content = serde_json::json!({"node_id": node_id, "pid": std::process::id(), "http": http.to_string(), "rpc": rpc});
    let beside = path.with_extension("json.new");
    let written = File::create(&beside).and_then(|mut file| writeln!(file, "{content}")).and_then(|()| std::fs::rename(&beside, path));
    match written {
        // What is kept can be read all the same.
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            tracing::warn!(%error, file = %path.display(), "where this node can be reached is not written down");
            Ok(())
        }
        written => written.map_err(|source| Error::DataDir { doing: "write", path: path.to_owned(), source }),
    }
}

pub(super) fn remove_if_there(path: &Path) -> Result<(), Error> {
    match std::fs::remove_file(path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(Error::DataDir { doing: "remove", path: path.to_owned(), source }),
        _ => Ok(()),
    }
}
