//! Randomized writes, deletes, flushes, compactions, schema changes and splits. After every step,
//! optimized and unoptimized plans must agree, and `latest(TABLE)` must match the equivalent SQL.
//!
//! `ALLUVIUM_SEED` sets the first seed. With `ALLUVIUM_SECONDS`, further seeds run for that long.

use std::time::{Duration, Instant};

use query::{Optimizations, RunOptions};
use test_support::{TestCluster, TestNode};

use crate::panels::Dashboard;
use crate::plans::{SINGLE_DEVICE_TEMPLATES, plan_cache_hits, render_query};
use crate::present::{self, PRESENT_QUERIES};

const HOUR: i64 = 3_600_000_000_000;

/// Deterministic linear congruential generator.
pub(crate) struct TestRng(u64);

impl TestRng {
    pub(crate) fn below(&mut self, n: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % n
    }

    pub(crate) fn choose<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.below(values.len() as u64) as usize]
    }

    /// Returns one of few times, which cause overwrites and span three days.
    pub(crate) fn time(&mut self) -> i64 {
        (self.below(40) as i64 - 1) * HOUR
    }

    fn point(&mut self) -> String {
        let time = self.time();
        let field_mask = 1 + self.below(7);
        format!("{} {} {time}", self.series(), self.fields(field_mask))
    }

    pub(crate) fn series(&mut self) -> String {
        let mut series = "phone".to_owned();
        if self.below(10) > 0 {
            series += &format!(",device_id=p{}", self.below(6));
        }
        if self.below(3) > 0 {
            series += &format!(",os={}", ["a", "b"][self.below(2) as usize]);
        }
        series
    }

    fn fields(&mut self, field_mask: u64) -> String {
        let fields: Vec<String> = [
            format!("v={}", self.below(100)),
            format!("n={}i", self.below(100)),
            format!("s=\"x{}\"", self.below(9)),
        ]
        .into_iter()
        .enumerate()
        .filter(|(i, _)| field_mask >> i & 1 == 1)
        .map(|(_, f)| f)
        .collect();
        fields.join(",")
    }

    fn delete(&mut self) -> String {
        let device = self.below(6);
        let start = self.below(38);
        let times = format!(
            "time >= to_timestamp({}) AND time < to_timestamp({})",
            start * 3_600,
            (start + 1 + self.below(4)) * 3_600
        );
        match self.below(4) {
            0 => format!("DELETE FROM phone WHERE device_id = 'p{device}'"),
            1 => format!("DELETE FROM phone WHERE {times}"),
            2 => format!("DELETE FROM phone WHERE device_id = 'p{device}' AND {times}"),
            _ => format!("DELETE FROM phone WHERE v = {}", self.below(100)),
        }
    }
}

/// Devices that report in time order, apart from some rows that arrive late or again.
#[derive(Default)]
struct Fleet {
    now: i64,
    /// The series and time of each row that was measured, and of those that were not sent yet.
    measured: Vec<(String, i64)>,
    delayed: Vec<(String, i64)>,
}

impl Fleet {
    /// Returns about `rows` lines for the next six hours. A repeated row has new values, and may
    /// have only some of the fields.
    fn report(&mut self, rng: &mut TestRng, rows: u64) -> Vec<String> {
        const ALL_FIELDS: u64 = 7;
        let mut sent = Vec::new();
        for _ in 0..rows {
            self.now += 6 * HOUR / rows as i64;
            let row = (rng.series(), self.now);
            self.measured.push(row.clone());
            match rng.below(20) {
                0 => self.delayed.push(row),
                _ => sent.push((row, ALL_FIELDS)),
            }

            if rng.below(25) == 0 && !self.delayed.is_empty() {
                let late = rng.below(self.delayed.len() as u64) as usize;
                sent.push((self.delayed.swap_remove(late), ALL_FIELDS));
            }
            if rng.below(25) == 0 {
                let measured = self.measured.len() as u64;
                let max_age = [measured, measured.min(3)][rng.below(2) as usize];
                let row = self.measured[(measured - 1 - rng.below(max_age)) as usize].clone();
                sent.push((row, ALL_FIELDS.min(1 + rng.below(12))));
            }
        }

        let line = |((series, time), fields)| format!("{series} {} {time}", rng.fields(fields));
        sent.into_iter().map(line).collect()
    }
}

const QUERIES: [&str; 27] = [
    "SELECT date_trunc('month', time), os || device_id, sum(CASE WHEN v > 20 THEN n END) FROM phone \
     GROUP BY 1, 2 ORDER BY 1, 2",
    "SELECT date_trunc('hour', time), os, count(v) FROM phone WHERE time > '1969-12-31T22:30:00Z' \
     GROUP BY 1, 2 ORDER BY 1, 2",
    "SELECT device_id, os, last_value(v ORDER BY time) AS v, max(time) AS t FROM phone WHERE time \
     <= '1970-01-01T20:00:00Z' GROUP BY device_id, os ORDER BY device_id, os",
    "SELECT device_id, last(v, time), last(s, time) FROM phone WHERE time > '1970-01-01T03:00:00Z' \
     AND time < '1970-01-02T03:00:00Z' GROUP BY device_id ORDER BY device_id",
    "SELECT device_id, os, time, lag(v) OVER (PARTITION BY device_id ORDER BY time DESC, os) AS v \
     FROM phone ORDER BY device_id, os, time",
    "SELECT * FROM phone ORDER BY device_id, os, time",
    "SELECT * FROM latest(phone) ORDER BY device_id, os",
    "SELECT count(*), count(v), sum(n), min(time), max(s) FROM phone",
    "SELECT * FROM phone WHERE device_id = 'p3' AND time > '1970-01-01T05:00:00Z' ORDER BY os, \
     time",
    "SELECT time, device_id, os, v, n FROM phone WHERE device_id = 'p3' AND os = 'a' ORDER BY time",
    "SELECT * FROM phone WHERE device_id IS NULL OR os = 'a' ORDER BY device_id, os, time",
    "SELECT count(*) FROM (SELECT * FROM phone LIMIT 4)",
    "SELECT 1 AS one FROM latest(phone) LIMIT 2",
    "SELECT * FROM phone ORDER BY time DESC, device_id, os LIMIT 5",
    "SELECT time, v FROM phone WHERE v > 20 ORDER BY time DESC, device_id, os LIMIT 7",
    "SELECT * FROM phone WHERE device_id = 'p3' ORDER BY time DESC, os LIMIT 3",
    "SELECT device_id, time FROM phone WHERE time > '1970-01-01T05:00:00Z' ORDER BY time, \
     device_id, os LIMIT 4",
    "SELECT (SELECT max(time) FROM phone WHERE n > 5) AS newest, (SELECT min(time) FROM phone \
     WHERE device_id = 'p1') AS oldest",
    "SELECT device_id, os, time_bucket('5h', time) AS t, count(*), sum(n), last_value(v ORDER BY \
     time) FROM phone GROUP BY device_id, os, t ORDER BY device_id, os, t",
    "SELECT * FROM (SELECT time, device_id, os, v FROM phone WHERE time BETWEEN \
     '1970-01-01T03:00:00Z' AND '1970-01-02T02:00:00Z') WHERE v > 20 ORDER BY device_id, os, time",
    "SELECT device_id, os, last_value(v ORDER BY time) AS v, first_value(s ORDER BY time DESC) \
     AS s, max(time) AS t FROM phone GROUP BY device_id, os ORDER BY device_id, os",
    "SELECT DISTINCT ON (device_id) device_id, os, time, v, n FROM phone ORDER BY device_id, \
     time DESC, os",
    "SELECT os, max(time) AS t, last_value(n ORDER BY time, device_id) AS n FROM phone WHERE \
     time > '1970-01-01T20:00:00Z' AND device_id < 'p4' GROUP BY os ORDER BY os",
    "SELECT os, last_value(v ORDER BY time, device_id) FILTER (WHERE device_id != 'p2') AS v \
     FROM phone GROUP BY os ORDER BY os",
    "SELECT count(DISTINCT device_id) AS n FROM phone WHERE time >= '1970-01-02T10:00:00Z'",
    "SELECT time_bucket('1d', time) AS t, count(*), avg(v), min(v), max(n), sum(n), count(s), \
     max(s) FROM phone GROUP BY t ORDER BY t",
    "SELECT os, time_bucket('5h', time) AS t, sum(v), max(v), min(n), min(time) FROM phone WHERE \
     n > 20 GROUP BY os, t ORDER BY os, t",
];

const LATEST: &str =
    "SELECT time, device_id, os, v, n, s FROM latest(phone) ORDER BY device_id, os";
const LATEST_IN_SQL: &str = "SELECT time, device_id, os, v, n, s FROM (SELECT *, row_number() OVER (PARTITION BY \
     device_id, os ORDER BY time DESC) AS k FROM phone) WHERE k = 1 ORDER BY device_id, os";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn optimized_and_unoptimized_plans_agree_on_one_node() {
    check_seeds(1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn optimized_and_unoptimized_plans_agree_on_three_nodes() {
    check_seeds(3).await;
}

async fn check_seeds(nodes: usize) {
    let setting = |name: &str| std::env::var(name).ok()?.parse::<u64>().ok();
    let first_seed = setting("ALLUVIUM_SEED").unwrap_or(1);
    let deadline = Instant::now() + Duration::from_secs(setting("ALLUVIUM_SECONDS").unwrap_or(0));
    let seeds =
        (first_seed..).take_while(|seed| *seed < first_seed + 3 || Instant::now() < deadline);

    for seed in seeds {
        // With a small limit, a table outgrows the plans that were cached for it.
        let small_query_rows = [0, 300, u64::MAX][((seed + seed / 3) % 3) as usize];
        let roles = vec!["ingest,storage,query"; nodes];
        let test_cluster = TestCluster::start_with(&roles, 3, 1, |options| {
            options.small_query_rows = small_query_rows;
            // With more threads than shards, several partitions share a shard.
            options.threads = [2, 16][(seed % 2) as usize];
        })
        .await;

        check_seed(&test_cluster, seed).await;
        let hits: u64 = test_cluster.running_nodes().map(plan_cache_hits).sum();
        println!("nodes: {nodes}, seed {seed}: {hits} cached plans were reused");
        assert!(hits > 0, "seed {seed}");
        test_cluster.shutdown().await;
    }
}

async fn check_seed(test_cluster: &TestCluster, seed: u64) {
    let nodes: Vec<&TestNode> = test_cluster.running_nodes().collect();
    let mut fleet = Fleet::default();
    let mut rng = TestRng(seed);
    let mut dashboard = Dashboard::new(TestRng(seed + 2));
    let writer = nodes[0];
    writer
        .write("phone,device_id=p0,os=a v=0,n=0i,s=\"x\",w=0i 0")
        .await;

    for step in 0..6 {
        let mut points: Vec<String> = (0..1 + rng.below(30)).map(|_| rng.point()).collect();
        if !seed.is_multiple_of(3) {
            // A memtable of more than one batch is read in arrival order.
            let is_large = seed % 6 == 2 && step == seed % 5;
            points.truncate(1);
            points.extend(fleet.report(&mut rng, if is_large { 9_000 } else { 200 }));
        }
        writer.write(&points.join("\n")).await;
        dashboard.change_schema(writer, step).await;
        dashboard.write(writer).await;

        match rng.below(11) {
            0..=2 => drop(writer.query("FLUSH").await),
            3 => drop(writer.query("COMPACT").await),
            4 | 5 => drop(writer.query(&rng.delete()).await),
            6 | 7 => {
                let shard = rng.choose(&writer.cluster.metadata().shards());
                test_cluster.split_shard(shard).await;
            }
            _ => {}
        }

        let place = format!("seed {seed}, step {step}");
        dashboard.refresh(&nodes, &place).await;
        let reader = rng.choose(&nodes);
        for sql in queries_of_step(step, &mut rng) {
            let unoptimized = RunOptions {
                optimizations: Optimizations::Off,
                ..RunOptions::unrestricted()
            };
            let optimized = reader.query(&sql).await;
            let unoptimized = reader.try_query(&sql, unoptimized).await.unwrap();
            assert_eq!(optimized, unoptimized, "{place}: {sql}");
        }
        assert_eq!(
            reader.query(LATEST).await,
            reader.query(LATEST_IN_SQL).await,
            "{place}"
        );
    }
}

fn queries_of_step(step: u64, rng: &mut TestRng) -> Vec<String> {
    let device_queries = SINGLE_DEVICE_TEMPLATES
        .map(|template| render_query(template, rng.below(6), rng.below(20), 10 + rng.below(30)));
    // Each step runs a third of these, to keep the test short.
    let present = PRESENT_QUERIES.map(str::to_owned).into_iter();
    let present = present
        .chain(present::device_queries())
        .skip(step as usize % 3)
        .step_by(3);

    let fixed = QUERIES.map(str::to_owned).into_iter();
    fixed.chain(present).chain(device_queries).collect()
}
