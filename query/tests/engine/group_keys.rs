//! Expressions that an aggregate evaluates once per tag value, calendar interval or branch of a
//! `CASE`, compared with their evaluation for each row.

use query::{Optimizations, RunOptions, TimeZone};
use test_support::TestNode;

const SECOND: i64 = 1_000_000_000;

/// Seconds since the epoch around which devices report.
const INSTANTS: [i64; 6] = [
    // Berlin starts and ends summer time.
    1_774_746_000,
    1_792_890_000,
    // Lord Howe Island sets its clocks back by half an hour.
    1_775_314_800,
    // St. John's sets its clocks back at 00:01, to the previous day.
    1_289_097_060,
    // Monrovia leaves its offset of -00:44:30.
    63_593_070,
    0,
];

const KEYS: [&str; 24] = [
    "date_trunc('hour', time), date_trunc('week', time)",
    "date_trunc('month', time), time::DATE, extract(dow FROM time), lower(model)",
    "date_trunc('day', time AT TIME ZONE 'Europe/Berlin'), device_id",
    "date_trunc('hour', time AT TIME ZONE 'Australia/Lord_Howe')",
    "date_trunc('minute', time AT TIME ZONE 'Africa/Monrovia')",
    "(time AT TIME ZONE 'America/St_Johns')::DATE",
    "(time AT TIME ZONE 'Africa/Monrovia')::DATE, model",
    "extract(dow FROM time AT TIME ZONE '+05:45'), extract(hour FROM time AT TIME ZONE '+05:45')",
    "extract(hour FROM time AT TIME ZONE 'Europe/Berlin') - extract(hour FROM time)",
    "((time AT TIME ZONE 'Europe/Berlin') - INTERVAL '150 minutes')::DATE",
    "extract(hour FROM (time + INTERVAL '1 day 7 minutes') AT TIME ZONE 'America/St_Johns')",
    "to_char(time AT TIME ZONE 'America/St_Johns', 'YYYY-MM-DD HH24')",
    "time_bucket('1d', time, 'America/St_Johns'), time_bucket('45m', time, 'Australia/Lord_Howe')",
    "time_bucket('1mo', time, 'Europe/Berlin'), time_bucket('2w', time)",
    "date_bin(INTERVAL '7 minutes', time, TIMESTAMP '2001-01-01T00:00:30Z'), status",
    "date_bin(INTERVAL '1 month', time, TIMESTAMP '1969-01-29T01:10:00Z')",
    "floor(extract(epoch FROM time) / 1800), substr(device_id, 20) || model",
    "model || to_char(time, '%a %H'), CASE WHEN model IS NULL THEN device_id END",
    "model, extract(hour FROM time), floor(v / 10) * 10",
    "device_id, status, n > 2",
    "CASE WHEN v < 0 THEN 'low' WHEN v < 20 THEN model WHEN n > 1 THEN 'high' END",
    // These divide by zero for rows that the `CASE` excludes.
    "CASE WHEN n = 0 THEN 0 WHEN 6 / n > 1 THEN 1 ELSE 2 END",
    "CASE WHEN time > '1971-01-01' THEN n + 99 / (extract(year FROM time) - 1970) END",
    "round(v / 100), width_bucket(v, 0, 30, 3)",
];

const CALLS: &str = "count(*), sum(n) FILTER (WHERE extract(doy FROM time) > 90), \
                     max(upper(model)), count(DISTINCT device_id), \
                     count(DISTINCT status) FILTER (WHERE n > 1)";

/// Returns the rows of `devices`, newest first. Some are just before a whole minute.
fn lines(devices: std::ops::Range<i64>) -> String {
    let mut lines = String::new();
    for device in devices {
        let model = ["", ",model=A", ",model=b", ",model=a"][device as usize % 4];
        for (instant, step) in INSTANTS
            .iter()
            .flat_map(|at| (-20..20).map(move |n| (at, -n)))
        {
            let time = (instant + step * [30, 450, 5_400][device as usize % 3]) * SECOND;
            let fields = match (step + device).rem_euclid(7) {
                0 => "n=0i".to_owned(),
                n => format!("n={n}i,v={},status=\"the status is {}\"", step * 2, n % 3),
            };
            let time = time - (step + device).rem_euclid(2);
            lines += &format!("car,device_id=a-long-device-name-{device}{model} {fields} {time}\n");
        }
    }
    lines
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_match_their_evaluation_for_each_row() {
    let node = TestNode::start().await;
    node.write(&lines(0..4)).await;
    node.query("FLUSH").await;
    node.write(&lines(4..7)).await;

    for (index, keys) in KEYS.iter().enumerate() {
        let filter = [
            "true",
            "n <> 3",
            "model <> 'b' OR extract(hour FROM time) > 1",
        ][index % 3];
        let sql = format!("SELECT {keys}, {CALLS} FROM car WHERE {filter} GROUP BY ALL");
        // A PostgreSQL session has other functions for the same text.
        for time_zone in [None, TimeZone::from_name("America/St_Johns")] {
            let mut results = Vec::new();
            for optimizations in [Optimizations::On, Optimizations::Off] {
                let options = RunOptions {
                    optimizations,
                    time_zone: time_zone.clone(),
                    ..RunOptions::unrestricted()
                };
                let csv = node.try_query(&sql, options).await.unwrap();
                let mut rows: Vec<String> = csv.lines().map(str::to_owned).collect();
                rows.sort();
                results.push(rows);
            }
            assert_eq!(results[0], results[1], "{sql} in {time_zone:?}");
        }
    }
    node.cluster.shutdown().await;
}
