//! Randomized writes, flushes and compactions. After every step, optimized and unoptimized plans
//! must agree, and `latest(TABLE)` must match the equivalent SQL.

use query::{Optimizations, RunOptions};
use test_support::TestNode;

use crate::plans::{SINGLE_DEVICE_TEMPLATES, render_query};

/// Deterministic linear congruential generator.
struct TestRng(u64);

impl TestRng {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % n
    }

    fn point(&mut self) -> String {
        let mut series = "phone".to_owned();
        if self.below(10) > 0 {
            series += &format!(",device_id=p{}", self.below(6));
        }
        if self.below(3) > 0 {
            series += &format!(",os={}", ["a", "b"][self.below(2) as usize]);
        }
        // Use few distinct timestamps to cause overwrites, spread over two days to produce several
        // files.
        let time = self.below(40) as i64 * 3_600_000_000_000 - 3_600_000_000_000;
        let fields = [
            format!("v={}", self.below(100)),
            format!("n={}i", self.below(100)),
            format!("s=\"x{}\"", self.below(9)),
        ];
        let field_mask = 1 + self.below(7);
        let fields: Vec<String> = fields
            .into_iter()
            .enumerate()
            .filter(|(i, _)| field_mask >> i & 1 == 1)
            .map(|(_, f)| f)
            .collect();
        format!("{series} {} {time}", fields.join(","))
    }
}

const QUERIES: [&str; 23] = [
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
async fn optimized_and_unoptimized_plans_agree_after_every_step() {
    for seed in [1, 2] {
        let node = TestNode::start().await;
        let mut rng = TestRng(seed);
        let mut param_rng = TestRng(seed + 2);
        node.write("phone,device_id=p0,os=a v=0,n=0i,s=\"x\" 0")
            .await;

        for step in 0..6 {
            let points: Vec<String> = (0..1 + rng.below(30)).map(|_| rng.point()).collect();
            node.write(&points.join("\n")).await;
            match rng.below(8) {
                0 | 1 => drop(node.query("FLUSH").await),
                2 => drop(node.query("COMPACT").await),
                _ => {}
            }

            let device_queries = SINGLE_DEVICE_TEMPLATES.map(|template| {
                render_query(
                    template,
                    param_rng.below(6),
                    param_rng.below(20),
                    10 + param_rng.below(30),
                )
            });
            for sql in QUERIES
                .into_iter()
                .chain(device_queries.iter().map(String::as_str))
            {
                let unoptimized = RunOptions {
                    optimizations: Optimizations::Off,
                    ..RunOptions::default()
                };
                let optimized = node.query(sql).await;
                let unoptimized = node.try_query(sql, unoptimized).await.unwrap();
                assert_eq!(optimized, unoptimized, "seed {seed}, step {step}: {sql}");
            }

            assert_eq!(
                node.query(LATEST).await,
                node.query(LATEST_IN_SQL).await,
                "seed {seed}, step {step}"
            );
        }

        node.cluster.shutdown().await;
    }
}
