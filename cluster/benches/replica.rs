//! Measures the overhead of Raft in a single-voter group: writes through `ShardRouter::write` are
//! compared with the same WAL and shard without Raft.
//!
//! Run with `cargo bench -p cluster --bench replica [-- SECONDS]`. There are two workloads, each
//! with 64 closed-loop writers: 1 row per write (a single device) and 5,000 rows per write (a
//! gateway). The `direct` baseline is one thread that performs the steps of a replica (drain the
//! queue, encode, append, sync, apply, acknowledge) on `storage::wal` and `storage::Shard`. Neither
//! path flushes, so a run holds all its rows in memory, which takes several gigabytes. CPU time is
//! that of the whole process, including the clients.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cluster::{Cluster, ClusterOptions};
use crossbeam::channel::{Sender, bounded};
use model::schema::NewColumn;
use model::{
    ColumnType, Epoch, FieldColumn, LogIndex, PointBatch, ReplicaId, SeriesKey, ShardId,
    TableSchema, Term, Timestamp, Values,
};
use storage::fs::{FileSystem, LocalFileSystem};
use storage::log_entry::{ApplyOutcome, Entry, MAX_ENTRY_BYTES, RetryWindow, ShardWrite};
use storage::wal::{NewRecord, Syncer, Wal, WalOptions};
use storage::{Shard, ShardOptions};
use tokio::sync::oneshot;

const WRITERS: u64 = 64;
const NOW: Timestamp = Timestamp(1_780_000_000_000_000_000);
/// Larger than the volume of one run, so that no flush happens.
const FLUSH_BYTES: usize = 64 << 30;
const LAST_CACHE_BYTES: usize = 16 << 20;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    let seconds = std::env::args()
        .filter_map(|a| a.parse().ok())
        .next()
        .unwrap_or(5.0);
    let duration = Duration::from_secs_f64(seconds);

    println!(
        "| load | path | requests/s | rows/s | CPU µs/request | CPU s/million rows | median ms | \
         99 % ms |"
    );
    println!("|---|---|--:|--:|--:|--:|--:|--:|");

    for rows in [1, 5_000] {
        for direct in [false, true] {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .build()
                .expect("build runtime");
            // Use the target directory: the system's temporary directory may be a tmpfs, where
            // fsync is free.
            let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))
                .expect("create temporary directory");
            runtime.block_on(run(dir.path(), rows, direct, duration));
        }
    }
}

async fn run(dir: &Path, rows: usize, direct: bool, duration: Duration) {
    let disk: Arc<dyn FileSystem> = Arc::new(LocalFileSystem);
    let node = Cluster::start(ClusterOptions {
        fs: disk.clone(),
        flush_bytes: FLUSH_BYTES,
        last_cache_bytes: LAST_CACHE_BYTES,
        ..ClusterOptions::standalone("bench", dir.join("node"), Arc::new(|| NOW), 1)
    })
    .await
    .expect("start node");
    let table = create_table(&node).await;
    let write_path = Arc::new(if direct {
        WritePath::Direct(DirectWriter::start(&dir.join("direct"), disk))
    } else {
        WritePath::Raft(node.clone())
    });

    let next = Arc::new(AtomicU64::new(0));
    let started_at = Instant::now();
    let cpu = cpu_seconds();
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let write_path = write_path.clone();
            let table = table.clone();
            let next = next.clone();
            tokio::spawn(async move {
                let mut latencies = Vec::new();
                let mut time = 0;
                while started_at.elapsed() < duration {
                    let write = shard_write(
                        &table,
                        next.fetch_add(1, Ordering::Relaxed),
                        writer,
                        &mut time,
                        rows,
                    );
                    let sent_at = Instant::now();
                    if write_path.write(write).await {
                        latencies.push(sent_at.elapsed());
                    }
                }
                latencies
            })
        })
        .collect();

    let mut latencies = Vec::new();
    for writer in writers {
        latencies.extend(writer.await.expect("writer panicked"));
    }
    let elapsed = started_at.elapsed().as_secs_f64();
    let cpu = cpu_seconds() - cpu;

    latencies.sort_unstable();
    let requests = latencies.len() as f64;
    let quantile_ms =
        |quantile: f64| latencies[((requests - 1.0) * quantile) as usize].as_secs_f64() * 1e3;
    println!(
        "| {rows} rows | {} | {:.0} | {:.0} | {:.1} | {:.3} | {:.2} | {:.2} |",
        if direct { "direct" } else { "raft" },
        requests / elapsed,
        requests * rows as f64 / elapsed,
        cpu * 1e6 / requests,
        cpu * 1e6 / (requests * rows as f64),
        quantile_ms(0.5),
        quantile_ms(0.99),
    );
    node.shutdown().await;
}

async fn create_table(node: &Cluster) -> Arc<TableSchema> {
    node.catalog_service()
        .create_database("bench", None, None)
        .await
        .expect("create database");

    let mut columns = vec![NewColumn {
        name: "device_id".into(),
        field: None,
    }];
    columns.extend(["celsius", "battery", "signal"].map(|name| NewColumn {
        name: name.into(),
        field: Some(ColumnType::F64),
    }));
    let snapshot = node
        .catalog_service()
        .add_columns("bench", vec![("phone".into(), columns)])
        .await
        .expect("create table");

    snapshot
        .catalog
        .database("bench")
        .expect("database exists")
        .tables["phone"]
        .clone()
}

/// Builds a write for up to 100 devices of `writer`, with increasing timestamps.
fn shard_write(
    table: &TableSchema,
    sequence: u64,
    writer: u64,
    time: &mut i64,
    rows: usize,
) -> ShardWrite {
    let mut batch = PointBatch::new(table.id, table.version);
    let devices = rows.min(100) as u64;
    for device in 0..devices {
        let device = (sequence + device) % 100;
        batch.push_series(
            SeriesKey::new([Some(format!("phone-{writer}-{device}").as_str())]).as_bytes(),
        );
    }

    batch.row_series = (0..rows).map(|row| (row as u64 % devices) as u32).collect();
    batch.times = (0..rows).map(|row| NOW.0 + *time + row as i64).collect();
    *time += rows as i64;
    for (i, name) in ["celsius", "battery", "signal"].iter().enumerate() {
        let id = table.column(name).expect("column exists").id;
        let values = Values::F64((0..rows).map(|row| (row + i) as f64 * 0.1).collect());
        batch.columns.push(FieldColumn {
            id,
            values,
            valid: None,
        });
    }

    let range_version = Epoch(1);
    ShardWrite {
        producer_id: 1,
        sequence,
        arrived_at: NOW,
        range_version,
        erasure_generation: 0,
        retry_window: RetryWindow::Recent,
        batches: vec![batch],
    }
}

enum WritePath {
    Raft(Arc<Cluster>),
    Direct(DirectWriter),
}

impl WritePath {
    /// Returns `true` if the write was stored. Rejected writes are not counted.
    async fn write(&self, part: ShardWrite) -> bool {
        match self {
            WritePath::Raft(node) => match node.router().write(ShardId(0), part).await {
                Ok(applied) => matches!(applied.outcome(), ApplyOutcome::Stored { .. }),
                Err(_) => {
                    tokio::task::yield_now().await;
                    false
                }
            },
            WritePath::Direct(direct) => direct.write(part).await,
        }
    }
}

/// Baseline write path: the WAL and the shard without Raft.
struct DirectWriter {
    sender: Sender<(ShardWrite, oneshot::Sender<ApplyOutcome>)>,
}

impl DirectWriter {
    fn start(dir: &Path, disk: Arc<dyn FileSystem>) -> DirectWriter {
        disk.create_dir_all(dir).expect("create directory");
        let (mut wal, _) = Wal::open(WalOptions {
            fs: disk.clone(),
            syncer: Syncer::start(1),
            dir: dir.join("wal"),
            first_segment_bytes: 4 << 20,
            max_segment_bytes: 64 << 20,
        })
        .expect("open WAL");
        let shard = Shard::open(ShardOptions {
            fs: disk,
            dir: dir.join("data"),
            shard: ShardId(0),
            replica: ReplicaId(1),
            memory: storage::ShardMemory::with_last_cache(LAST_CACHE_BYTES),
            compaction_budget: Default::default(),
            tier: None,
        })
        .expect("open shard");

        let (parts, receiver) = bounded::<(ShardWrite, oneshot::Sender<ApplyOutcome>)>(1_000);
        std::thread::spawn(move || {
            let mut index = 0;
            while let Ok(first) = receiver.recv() {
                let mut bytes = first.0.batches[0].encoded_len_bound();
                let mut batch = vec![first];
                while bytes < MAX_ENTRY_BYTES / 2
                    && let Ok(next_write) = receiver.try_recv()
                {
                    bytes += next_write.0.batches[0].encoded_len_bound();
                    batch.push(next_write);
                }

                let (parts, ack_senders): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
                let entry = Entry::Write(parts);
                let mut encoded = Vec::with_capacity(bytes + 128 * ack_senders.len());
                entry.encode(&mut encoded);
                let record = NewRecord {
                    kind: 1,
                    term: Term(1),
                    index: LogIndex(index),
                    payload: &encoded,
                };

                let appended = wal.append(&[record]).expect("append to WAL");
                let (done, synced) = bounded(1);
                wal.sync_async(
                    appended,
                    Box::new(move |result| done.send(result.is_ok()).expect("receiver is alive")),
                );
                assert!(
                    synced.recv().expect("sync callback is called"),
                    "WAL sync failed"
                );

                let outcomes = shard.apply(Term(1), LogIndex(index), &entry);
                index += 1;
                for (ack_sender, outcome) in ack_senders.into_iter().zip(outcomes) {
                    let _ = ack_sender.send(outcome);
                }
            }
        });
        DirectWriter { sender: parts }
    }

    async fn write(&self, part: ShardWrite) -> bool {
        let (ack_sender, outcome) = oneshot::channel();
        self.sender
            .send((part, ack_sender))
            .expect("writer thread is running");
        matches!(outcome.await, Ok(ApplyOutcome::Stored { .. }))
    }
}

/// Returns the CPU time used by this process, in seconds. `/proc` has a resolution of 10 ms, so a
/// run should last several seconds.
fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").expect("procfs is available");
    let fields: Vec<&str> = stat
        .rsplit_once(')')
        .expect("stat contains the process name")
        .1
        .split_whitespace()
        .collect();
    (fields[11].parse::<f64>().expect("user ticks")
        + fields[12].parse::<f64>().expect("system ticks"))
        / 100.0
}
