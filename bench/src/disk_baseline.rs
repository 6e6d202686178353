//! Baselines for a run: the machine's hardware and the latency of one small synced write.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use serde_json::{Value, json};
use simulator::LatencyHistogram;

/// Returns the CPU model and core count.
pub(crate) fn machine_info() -> Value {
    let cpu = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpu.lines().find_map(|l| {
        l.strip_prefix("model name")?
            .split_once(':')
            .map(|(_, v)| v.trim().to_owned())
    });
    json!({ "cpu": model, "cores": std::thread::available_parallelism().map_or(0, |n| n.get()) })
}

/// Measures repeated 4 KiB in-place writes with `fdatasync`, the lower bound on the latency of a
/// durable write.
pub(crate) fn measure_sync_baseline(dir: &Path) -> Result<Value> {
    let path = dir.join(format!("alluvium-bench-baseline-{}", std::process::id()));
    let file = OpenOptions::new()
        .create_new(true)
        .write(true)
        .open(&path)?;
    file.write_all_at(&vec![0; 1 << 20], 0)?;
    file.sync_all()?;
    let mut latencies = LatencyHistogram::default();
    for i in 0..500u64 {
        let start = Instant::now();
        file.write_all_at(&[i as u8; 4096], i % 256 * 4096)?;
        file.sync_data()?;
        latencies.record(start.elapsed().as_micros() as u64);
    }
    std::fs::remove_file(&path)?;
    Ok(
        json!({ "p50_ms": latencies.quantile_us(0.5) as f64 / 1e3, "p99_ms": latencies.quantile_us(0.99) as f64 / 1e3 }),
    )
}
