//! Measures the bytes that an incremental backup copies, relative to the full backup before it.
//!
//! A fleet reports for 100 days and is backed up at once, while compactions may still be due. The
//! second backup follows one more day, which is 1 % more rows.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use simulator::FleetOptions;

use crate::import::Scratch;
use crate::load::{Bodies, Load};
use crate::server::Server;

const HISTORY_DAYS: u64 = 100;
const DAY_NS: i64 = 86_400_000_000_000;

/// Returns the bytes of each backup and their ratios. `fleet` determines the rows of the history.
pub(crate) fn run(
    fleet: FleetOptions,
    binary: &Path,
    dir: &Path,
    flags: &[String],
) -> Result<Value> {
    let name = format!("alluvium-bench-{}-backup", std::process::id());
    let target = Scratch(std::path::absolute(dir.join(name))?);
    std::fs::create_dir_all(&target.0)?;
    let devices = u64::from(fleet.devices);
    let reports_per_day = (fleet.points.unwrap_or_default() / HISTORY_DAYS / devices).max(1);
    let server = Server::start(binary, dir, flags)?;
    let write_days = |first: u64, days: u64| {
        let options = FleetOptions {
            points: Some(days * reports_per_day * devices),
            interval_ns: DAY_NS / reports_per_day as i64,
            start_ns: fleet.start_ns + first as i64 * DAY_NS,
            ..fleet.clone()
        };
        let bodies = Bodies::generate(options, 5_000);
        let load = Load {
            connections: 2,
            bodies: &bodies,
        };
        load.run(server.address())?;
        Ok::<_, anyhow::Error>(bodies.lines())
    };
    // Returns the growth of the target in bytes, which includes the index, and the seconds taken.
    let back_up = || {
        let before = total_bytes(&target.0)?;
        let started = Instant::now();
        let status = Command::new(binary)
            .args(["backup", "--url", server.address(), "--to"])
            .arg(format!("file://{}", target.0.display()))
            .stdout(Stdio::null())
            .status()?;
        ensure!(status.success(), "the backup failed");
        let seconds = started.elapsed().as_secs_f64();
        Ok::<_, anyhow::Error>((total_bytes(&target.0)? - before, seconds))
    };

    let rows = write_days(0, HISTORY_DAYS)?;
    let (first_bytes, first_seconds) = back_up()?;
    let new_rows = write_days(HISTORY_DAYS, 1)?;
    server.wait_until_idle()?;
    let (second_bytes, second_seconds) = back_up()?;
    // Imported history is rewritten once more when it has been idle for an hour or two.
    server.sql("COMPACT")?;
    let (compacted_bytes, _) = back_up()?;
    write_days(HISTORY_DAYS + 1, 1)?;
    server.sql("COMPACT")?;
    let (steady_bytes, _) = back_up()?;
    server.stop()?;
    Ok(json!({
        "rows": rows,
        "new_rows": new_rows,
        "first_bytes": first_bytes,
        "first_seconds": first_seconds,
        "second_bytes": second_bytes,
        "second_seconds": second_seconds,
        "second_to_first": second_bytes as f64 / first_bytes as f64,
        "after_first_full_compaction_to_first": compacted_bytes as f64 / first_bytes as f64,
        "second_to_first_if_both_compacted": steady_bytes as f64 / compacted_bytes as f64,
    }))
}

fn total_bytes(dir: &Path) -> Result<u64> {
    let mut total = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        total += if entry.file_type()?.is_dir() {
            total_bytes(&entry.path())?
        } else {
            entry.metadata()?.len()
        };
    }
    Ok(total)
}
