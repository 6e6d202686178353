//! End-to-end query latency on one node, from SQL text to the last row: `cargo bench -p query`.
//!
//! The data set has 1,000 phones with 200 rows each. Most rows are in files, and the latest are in
//! the memtable. Point queries run both with a different device each time and with the same device,
//! whose plan is cached.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use divan::Bencher;
use test_support::TestNode;
use tokio::runtime::Runtime;

const DEVICES: usize = 1_000;
const ROWS: usize = 200;

fn main() {
    divan::main();
}

fn populated_node() -> &'static (Runtime, TestNode) {
    static NODE: OnceLock<(Runtime, TestNode)> = OnceLock::new();
    NODE.get_or_init(|| {
        let runtime = Runtime::new().expect("failed to create the runtime");
        let node = runtime.block_on(async {
            let node = TestNode::start().await;
            for round in 0..ROWS {
                let timestamp = round as i64 * 60_000_000_000;
                let line = |d: usize| {
                    format!(
                        "phone,device_id=p{d},os=a celsius={}.5,steps={}i {timestamp}",
                        d % 40,
                        round % 9
                    )
                };
                node.write(&(0..DEVICES).map(line).collect::<Vec<_>>().join("\n"))
                    .await;
                if round + 10 == ROWS {
                    node.query("COMPACT").await;
                }
            }
            node
        });

        (runtime, node)
    })
}

fn bench_query(bencher: Bencher, sql: impl Fn() -> String + Sync) {
    let (runtime, node) = populated_node();
    bencher.bench_local(|| runtime.block_on(node.query(&sql())));
}

/// Returns a different device on each call.
fn next_device() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(7, Ordering::Relaxed) % DEVICES as u64
}

#[divan::bench]
fn latest_of_one_device(bencher: Bencher) {
    bench_query(bencher, || {
        format!(
            "SELECT * FROM latest(phone) WHERE device_id = 'p{}'",
            next_device()
        )
    });
}

#[divan::bench]
fn latest_of_the_same_device(bencher: Bencher) {
    bench_query(bencher, || {
        "SELECT * FROM latest(phone) WHERE device_id = 'p7'".to_owned()
    });
}

#[divan::bench]
fn latest_rows_of_one_device(bencher: Bencher) {
    bench_query(bencher, || {
        format!(
            "SELECT time, celsius FROM phone WHERE device_id = 'p{}' ORDER BY time DESC LIMIT 10",
            next_device()
        )
    });
}

#[divan::bench]
fn time_range_of_one_device(bencher: Bencher) {
    bench_query(bencher, || {
        let device = next_device();
        format!(
            "SELECT time_bucket('10m', time) AS t, avg(celsius) FROM phone WHERE device_id = \
             'p{device}' AND time >= '1970-01-01T00:{:02}:00Z' AND time < \
             '1970-01-01T02:{:02}:00Z' GROUP BY t ORDER BY t",
            device % 60,
            device % 60
        )
    });
}

#[divan::bench]
fn latest_rows_of_all_devices(bencher: Bencher) {
    bench_query(bencher, || {
        "SELECT time, device_id, celsius FROM phone ORDER BY time DESC LIMIT 10".to_owned()
    });
}

#[divan::bench(sample_count = 10, sample_size = 1)]
fn buckets_per_device(bencher: Bencher) {
    bench_query(bencher, || {
        "SELECT device_id, time_bucket('1h', time) AS t, avg(celsius) FROM phone GROUP BY \
         device_id, t"
            .to_owned()
    });
}

#[divan::bench(sample_count = 10, sample_size = 1)]
fn buckets_over_all_devices(bencher: Bencher) {
    let functions = "avg(celsius), max(celsius), count(*)";
    bench_query(bencher, || {
        format!(
            "SELECT time_bucket('1h', time) AS t, {functions} FROM phone WHERE steps > 1 GROUP BY t"
        )
    });
}

/// Every row falls into a different bucket than the previous one.
#[divan::bench(sample_count = 10, sample_size = 1)]
fn short_buckets_over_all_devices(bencher: Bencher) {
    bench_query(bencher, || {
        "SELECT time_bucket('1m', time) AS t, avg(celsius), max(celsius), count(*) FROM phone \
         GROUP BY t"
            .to_owned()
    });
}

#[divan::bench(sample_count = 10, sample_size = 1)]
fn count_all_rows(bencher: Bencher) {
    bench_query(bencher, || {
        "SELECT count(*), avg(celsius) FROM phone".to_owned()
    });
}
