//! Panels whose cached plans are reused while literals, their types, the zone and the schema
//! change. `randomized` runs them after each of its steps.

use query::{Optimizations, RunOptions, TimeZone};
use test_support::TestNode;

use crate::randomized::TestRng;

/// The test nodes' clock, in whole hours since the Unix epoch.
const NOW_HOURS: u64 = 494_444;
const ZONES: [&str; 4] = ["UTC", "Europe/Berlin", "Asia/Kolkata", "America/New_York"];

const FILTERS: [&str; 14] = [
    "device_id = {device} AND time >= {first} AND time < {last}",
    "device_id = {device} AND time BETWEEN {first} AND {last}",
    "{device} = device_id AND os = {os} AND {first} < time",
    "device_id IN ({device}, 'p1') AND time <= {last}",
    "os = {os} AND time > now() - INTERVAL '{age} hours' AND time <= now()",
    "device_id > {device} OR v < {number}",
    "device_id != {device} AND v >= {number} AND n NOT IN ({number}, 7)",
    "w > {number}",
    "device_id = {device} AND w BETWEEN 5 AND {number}",
    "time::DATE = {day}",
    "device_id = {device} AND date_trunc('day', time) = {day}",
    "time_bucket('3h', time) >= {first}",
    "extract(epoch FROM time) > {epoch}",
    "time >= {first} AND time < {last} AND s = 'x1'",
];
const PANELS: [&str; 9] = [
    "SELECT * FROM phone WHERE {filter} ORDER BY time, device_id, os",
    "SELECT time, w FROM phone WHERE {filter} ORDER BY time DESC, device_id, os LIMIT 3",
    "SELECT count(*), min(time), max(time) FROM phone WHERE {filter}",
    "SELECT time_bucket('5h', time), sum(v), max(w) FROM phone WHERE {filter} GROUP BY 1 ORDER BY 1",
    "SELECT time::DATE, upper(os), sum(n) FROM phone WHERE {filter} GROUP BY 1, 2 ORDER BY 1, 2",
    "SELECT date_trunc('day', time), device_id, count(w) FROM phone WHERE {filter} GROUP BY 1, 2 \
     ORDER BY 1, 2",
    "SELECT * FROM latest(phone) WHERE {filter} ORDER BY device_id, os",
    "SELECT device_id, os, last(v, time) FROM phone WHERE {filter} GROUP BY 1, 2 ORDER BY 1, 2",
    "SELECT time_bucket_gapfill('2h', time), locf(sum(v)) FROM phone WHERE device_id = {device} AND \
     time BETWEEN {first} AND {last} GROUP BY 1 ORDER BY 1",
];
/// The panels of one dashboard, and how often each is requested per refresh.
const DASHBOARD_PANELS: usize = 8;
const REQUESTS: usize = 4;

/// Statements that stay the same for a whole seed, apart from their literals.
pub(crate) struct Dashboard {
    rng: TestRng,
    panels: Vec<String>,
    /// A value of the type that the field `w` has now, with `{}` for a number.
    value_of_w: &'static str,
    /// Whether the device tag differs from the routing tag, until the end of the next refresh.
    has_other_device_tag: bool,
}

impl Dashboard {
    pub(crate) fn new(mut rng: TestRng) -> Dashboard {
        let panel = |_| {
            rng.choose(&PANELS)
                .replace("{filter}", rng.choose(&FILTERS))
        };
        Dashboard {
            panels: (0..DASHBOARD_PANELS).map(panel).collect(),
            rng,
            value_of_w: "{}i",
            has_other_device_tag: false,
        }
    }

    /// Writes values of `w`.
    pub(crate) async fn write(&mut self, node: &TestNode) {
        let line = |_| {
            let number = self.rng.below(40).to_string();
            let value = self.value_of_w.replace("{}", &number);
            format!("{} w={value} {}", self.rng.series(), self.rng.time())
        };
        let lines: Vec<String> = (0..10).map(line).collect();
        node.write(&lines.join("\n")).await;
    }

    /// May change the type of `w`, the column that has this name, the tags or the device tag.
    pub(crate) async fn change_schema(&mut self, node: &TestNode, step: u64) {
        let action = match self.rng.below(8) {
            0 if self.value_of_w == "{}i" => {
                self.value_of_w = "{}.5";
                "ALTER COLUMN w TYPE DOUBLE".to_owned()
            }
            1 | 2 => {
                self.value_of_w = self.rng.choose(&["{}i", "{}.5", "\"{}\""]);
                let rename = format!("RENAME COLUMN w TO w{step}");
                self.rng.choose(&["DROP COLUMN w", &rename]).to_owned()
            }
            3 => format!("ADD COLUMN tag{step} TAG"),
            4 => {
                self.has_other_device_tag = true;
                "SET device_tag = 'os'".to_owned()
            }
            _ => return,
        };
        node.query(&format!("ALTER TABLE phone {action}")).await;
    }

    /// Requests each panel several times, and compares the results and errors with those of plans
    /// that are neither optimized nor cached. `place` identifies the step in a failure.
    pub(crate) async fn refresh(&mut self, nodes: &[&TestNode], place: &str) {
        for panel in &self.panels {
            for _ in 0..REQUESTS {
                let sql = fill_literals(panel, &mut self.rng);
                let zone = (self.rng.below(2) == 0).then(|| self.rng.choose(&ZONES));
                let node = self.rng.choose(nodes);
                let run = async |optimizations| {
                    let options = RunOptions {
                        optimizations,
                        time_zone: zone.map(|zone| TimeZone::from_name(zone).unwrap()),
                        ..RunOptions::unrestricted()
                    };
                    node.try_query(&sql, options).await.map_err(|e| e.kind())
                };

                let optimized = run(Optimizations::On).await;
                let unoptimized = run(Optimizations::Off).await;
                assert_eq!(optimized, unoptimized, "{place}, zone {zone:?}: {sql}");
                assert!(optimized.is_ok() || sql.contains(" w "), "{place}: {sql}");
            }
        }

        if std::mem::take(&mut self.has_other_device_tag) {
            let reset = "ALTER TABLE phone SET device_tag = 'device_id'";
            nodes[0].query(reset).await;
        }
    }
}

/// Replaces the placeholders of `panel` with literals of varying values and types.
fn fill_literals(panel: &str, rng: &mut TestRng) -> String {
    let first = rng.below(30);
    let last = first + 10 + rng.below(8);
    let day = format!("'1970-01-0{}'", 1 + rng.below(2));
    let number = rng.below(60).to_string();
    let literals = [
        ("{device}", format!("'p{}'", rng.below(7))),
        ("{os}", rng.choose(&["'a'", "'b'", "'c'"]).to_owned()),
        ("{first}", timestamp_literal(first, rng)),
        ("{last}", timestamp_literal(last, rng)),
        ("{day}", rng.choose(&["", "DATE "]).to_owned() + &day),
        ("{number}", number + rng.choose(&["", "", ".5"])),
        ("{epoch}", (first * 3_600).to_string()),
        ("{age}", (NOW_HOURS - first).to_string()),
    ];
    let fill = |sql: String, (name, literal): &(&str, String)| sql.replace(name, literal);
    literals.iter().fold(panel.to_owned(), fill)
}

fn timestamp_literal(hour: u64, rng: &mut TestRng) -> String {
    let text = format!("1970-01-{:02} {:02}:00:00", 1 + hour / 24, hour % 24);
    match rng.below(8) {
        0 => format!("TIMESTAMP '{text}'"),
        1 => format!("to_timestamp({})", hour * 3_600),
        2 | 3 => format!("'{text}+02:00'"),
        4 | 5 => format!("'{text}Z'"),
        _ => format!("'{text}'"),
    }
}
