//! Topology of a development cluster: its nodes, their ports and their command lines.
//!
//! ```text
//! DIR/cluster.json       {"nodes": [{"id", "role", "pid", "http", "rpc", "data_dir", "log"}],
//!                         "control"}
//! DIR/alluvium.toml      settings shared by all nodes, editable by the user
//! DIR/ID/                data directory of a node
//! DIR/ID.log             log output of a node
//! ```
//!
//! Ports are reused across runs as long as they are still free.

use std::net::TcpListener;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::{Deserialize, Serialize};

/// Node counts, replication factor and shard count of a development cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Topology {
    pub(crate) ingest: u16,
    pub(crate) storage: u16,
    pub(crate) query: u16,
    pub(crate) replicas: u32,
    pub(crate) shards: Option<u32>,
}

/// One node of a development cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) id: String,
    pub(crate) role: String,
    pub(crate) pid: u32,
    pub(crate) http: String,
    pub(crate) rpc: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) log: PathBuf,
}

/// Contents of `cluster.json`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ClusterFile {
    pub(crate) nodes: Vec<Member>,
    /// Address on which the `cluster dev` supervisor accepts restart requests.
    pub(crate) control: String,
}

impl ClusterFile {
    pub(crate) fn path(dir: &Path) -> PathBuf {
        dir.join("cluster.json")
    }

    /// Reads the file of the cluster that is running in `dir`. Returns `None` if it is unreadable.
    pub(crate) fn read(dir: &Path) -> Option<ClusterFile> {
        serde_json::from_slice(&std::fs::read(ClusterFile::path(dir)).ok()?).ok()
    }

    fn backup_path(dir: &Path) -> PathBuf {
        dir.join("cluster.json.before")
    }

    /// Reads the file written by the previous run, or its backup.
    pub(crate) fn read_previous(dir: &Path) -> Option<ClusterFile> {
        ClusterFile::read(dir).or_else(|| {
            serde_json::from_slice(&std::fs::read(ClusterFile::backup_path(dir)).ok()?).ok()
        })
    }

    /// Renames the previous run's file to the backup path and returns its contents.
    ///
    /// Scripts that wait for the file must not see the stale one. The backup preserves the ports
    /// even if this start fails.
    pub(crate) fn back_up_previous(dir: &Path) -> Option<ClusterFile> {
        // The file is missing on the first start and after a failed start.
        let _ = std::fs::rename(ClusterFile::path(dir), ClusterFile::backup_path(dir));
        ClusterFile::read_previous(dir)
    }

    /// Returns the number of nodes with `role`.
    pub(crate) fn count_with_role(&self, role: &str) -> u16 {
        self.nodes
            .iter()
            .filter(|member| member.role == role)
            .count() as u16
    }

    /// Writes the file atomically.
    pub(crate) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        let path = ClusterFile::path(dir);
        let temp_path = dir.join("cluster.json.new");
        let text = serde_json::to_string_pretty(self)? + "\n";
        std::fs::write(&temp_path, text)
            .and_then(|()| std::fs::rename(&temp_path, &path))
            .with_context(|| format!("could not write {}", path.display()))
    }
}

impl Topology {
    /// Returns the ID and role of each node. Storage nodes come first because the others depend on
    /// them.
    fn node_ids_and_roles(&self) -> Vec<(String, &'static str)> {
        let nodes_with_role = |role: &'static str, count: u16| {
            (1..=count).map(move |number| (format!("{role}-{number}"), role))
        };
        nodes_with_role("storage", self.storage)
            .chain(nodes_with_role("ingest", self.ingest))
            .chain(nodes_with_role("query", self.query))
            .collect()
    }

    /// Creates the members and assigns their ports: consecutive ports from `base_port` if given
    /// (the caller checks that the range fits), otherwise the previous run's ports, otherwise free
    /// ports.
    pub(crate) fn create_members(
        &self,
        dir: &Path,
        base_port: Option<u16>,
        previous: Option<&ClusterFile>,
    ) -> anyhow::Result<Vec<Member>> {
        let mut ports = PortAllocator {
            next: base_port,
            reserved: Vec::new(),
        };

        let mut members = Vec::new();
        for (id, role) in self.node_ids_and_roles() {
            let previous_member = previous
                .and_then(|file| file.nodes.iter().find(|m| m.id == id))
                .filter(|_| base_port.is_none());
            let http = ports.allocate(previous_member.map(|m| m.http.as_str()))?;
            let rpc = ports.allocate(previous_member.map(|m| m.rpc.as_str()))?;
            members.push(Member {
                data_dir: dir.join(&id),
                log: dir.join(format!("{id}.log")),
                id,
                role: role.to_owned(),
                pid: 0,
                http,
                rpc,
            });
        }

        // Release the ports only now, so that none is assigned twice.
        drop(ports);
        Ok(members)
    }
}

struct PortAllocator {
    next: Option<u16>,
    reserved: Vec<TcpListener>,
}

impl PortAllocator {
    fn allocate(&mut self, previous: Option<&str>) -> anyhow::Result<String> {
        let listener = match (self.next, previous.map(TcpListener::bind)) {
            (Some(port), _) => {
                self.next = Some(port.saturating_add(1));
                TcpListener::bind(("127.0.0.1", port)).with_context(|| {
                    format!("port {port} is already in use; choose another --base-port")
                })?
            }
            (None, Some(Ok(listener))) => listener,
            (None, _) => bind_free_port().context("no free port available")?,
        };
        let address = listener.local_addr()?.to_string();
        self.reserved.push(listener);
        Ok(address)
    }
}

impl Member {
    /// Returns the command-line arguments that start this node.
    pub(crate) fn serve_arguments(
        &self,
        dir: &Path,
        topology: &Topology,
        members: &[Member],
    ) -> Vec<String> {
        let storage: Vec<&str> = members
            .iter()
            .filter(|m| m.role == "storage")
            .map(|m| m.rpc.as_str())
            .collect();
        let path = |path: &Path| path.to_string_lossy().into_owned();

        let mut arguments = vec!["serve".to_owned()];
        let mut add_flag = |flag: &str, value: String| arguments.extend([flag.to_owned(), value]);
        add_flag("--config", path(&dir.join("alluvium.toml")));
        add_flag("--node-id", self.id.clone());
        add_flag("--data-dir", path(&self.data_dir));
        add_flag("--listen", self.http.clone());
        add_flag("--rpc-listen", self.rpc.clone());
        add_flag("--roles", self.role.clone());
        add_flag("--join", storage.join(","));
        if self.role == "storage" {
            add_flag("--bootstrap-expect", topology.storage.to_string());
            add_flag("--replicas", topology.replicas.to_string());
            if let Some(shards) = topology.shards {
                add_flag("--shards", shards.to_string());
            }
        }

        arguments
    }
}

/// Port range below the kernel's ephemeral range. A port from it cannot be taken by another node's
/// outgoing connection before its own node binds it.
const NON_EPHEMERAL_PORTS: std::ops::Range<u16> = 20_000..32_000;

/// Binds a free port. The search starts at an offset derived from the PID, so that concurrent
/// clusters rarely collide.
fn bind_free_port() -> std::io::Result<TcpListener> {
    let count = u32::from(NON_EPHEMERAL_PORTS.end - NON_EPHEMERAL_PORTS.start);
    let first = std::process::id().wrapping_mul(97) % count;
    for i in 0..count {
        if let Ok(listener) = TcpListener::bind((
            "127.0.0.1",
            NON_EPHEMERAL_PORTS.start + ((first + i) % count) as u16,
        )) {
            return Ok(listener);
        }
    }
    TcpListener::bind("127.0.0.1:0")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPOLOGY: Topology = Topology {
        ingest: 1,
        storage: 2,
        query: 1,
        replicas: 2,
        shards: Some(4),
    };

    #[test]
    fn ports_are_unique_and_stable_across_runs() {
        let dir = tempfile::tempdir().unwrap();
        let members = TOPOLOGY.create_members(dir.path(), None, None).unwrap();
        let ids: Vec<&str> = members.iter().map(|m| m.id.as_str()).collect();
        assert_eq!(ids, ["storage-1", "storage-2", "ingest-1", "query-1"]);
        let mut addresses: Vec<&String> = members.iter().flat_map(|m| [&m.http, &m.rpc]).collect();
        addresses.sort();
        addresses.dedup();
        assert_eq!(addresses.len(), 8);
        let file = ClusterFile {
            nodes: members.clone(),
            control: String::new(),
        };
        file.write(dir.path()).unwrap();
        for _ in 0..2 {
            let previous = ClusterFile::back_up_previous(dir.path());
            assert_eq!(
                TOPOLOGY
                    .create_members(dir.path(), None, previous.as_ref())
                    .unwrap(),
                members
            );
            assert!(ClusterFile::read(dir.path()).is_none());
        }
    }

    #[test]
    fn storage_nodes_bootstrap_and_other_nodes_join() {
        let dir = Path::new("/d");
        let member = |id: &str, role: &str, port: u16| Member {
            id: id.to_owned(),
            role: role.to_owned(),
            pid: 0,
            http: format!("127.0.0.1:{port}"),
            rpc: format!("127.0.0.1:{}", port + 1),
            data_dir: dir.join(id),
            log: dir.join("log"),
        };
        let members = [
            member("storage-1", "storage", 1),
            member("storage-2", "storage", 3),
            member("query-1", "query", 5),
        ];

        let storage = members[0]
            .serve_arguments(dir, &TOPOLOGY, &members)
            .join(" ");
        for part in [
            "serve --config /d/alluvium.toml --node-id storage-1 --data-dir /d/storage-1",
            "--join 127.0.0.1:2,127.0.0.1:4",
            "--bootstrap-expect 2 --replicas 2 --shards 4",
        ] {
            assert!(storage.contains(part), "{storage}");
        }

        let query = members[2]
            .serve_arguments(dir, &TOPOLOGY, &members)
            .join(" ");
        assert!(
            query.contains("--roles query --join 127.0.0.1:2,127.0.0.1:4")
                && !query.contains("bootstrap"),
            "{query}"
        );
    }
}
