//! Compares the import of Parquet with line protocol that has the same rows in the same order.
//!
//! Every measurement starts an empty server, and the three kinds take turns in each round.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::load::{Bodies, Load};
use crate::server::Server;

const ROUNDS: usize = 3;
const TABLES: [&str; 2] = ["phone", "watch"];

/// A directory that is removed when it is dropped.
pub(crate) struct Scratch(pub(crate) PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Returns the median rates of the bulk load, and of `alluvium write` with both formats.
pub(crate) fn run(bodies: &Bodies, binary: &Path, dir: &Path, flags: &[String]) -> Result<Value> {
    let scratch = Scratch(dir.join(format!("alluvium-bench-{}-files", std::process::id())));
    std::fs::create_dir_all(&scratch.0)?;
    let path = |table: &str, format: &str| scratch.0.join(format!("{table}.{format}"));
    let cli = |subcommand: &str, server: &Server| {
        let mut command = Command::new(binary);
        command.args([subcommand, "--db", "bench", "--url", server.address()]);
        command
    };
    let bulk = Load {
        connections: 2,
        bodies,
    };

    let source = Server::start(binary, dir, flags)?;
    bulk.run(source.address())?;
    let rows = count_rows(&source)?;
    for table in TABLES {
        for format in ["lp", "parquet"] {
            let sql = format!("SELECT * FROM {table} ORDER BY time, device_id");
            let status = cli("sql", &source)
                .args(["--timeout", "10m", "--format", format, sql.as_str()])
                .stdout(File::create(path(table, format))?)
                .status()?;
            ensure!(status.success(), "could not export {table} as {format}");
        }
    }
    source.stop()?;

    let import = |server: &Server, format: &str| -> Result<()> {
        for table in TABLES {
            let output = cli("write", server)
                .args(["--table", table])
                .arg(path(table, format))
                .stdin(Stdio::null())
                .output()?;
            ensure!(
                output.status.success(),
                "{}",
                String::from_utf8_lossy(&output.stderr)
            );
        }
        Ok(())
    };
    let mut rates: [Vec<f64>; 3] = Default::default();
    for _ in 0..ROUNDS {
        for (kind, rates) in ["bulk", "lp", "parquet"].into_iter().zip(&mut rates) {
            let server = Server::start(binary, dir, flags)?;
            let started = Instant::now();
            if kind == "bulk" {
                bulk.run(server.address())?;
            } else {
                import(&server, kind)?;
            }
            rates.push(rows as f64 / started.elapsed().as_secs_f64());
            let stored = count_rows(&server)?;
            ensure!(stored == rows, "{kind} stored {stored} of {rows} rows");
            server.stop()?;
        }
    }
    let [bulk_rate, lp_rate, parquet_rate] = rates.map(|mut rates| {
        rates.sort_by(f64::total_cmp);
        rates[ROUNDS / 2]
    });
    Ok(json!({
        "rows": rows,
        "bulk_rows_per_s": bulk_rate.round(),
        "lp_import_rows_per_s": lp_rate.round(),
        "parquet_import_rows_per_s": parquet_rate.round(),
        "parquet_to_bulk": parquet_rate / bulk_rate,
        "parquet_to_lp_import": parquet_rate / lp_rate,
    }))
}

fn count_rows(server: &Server) -> Result<u64> {
    TABLES.iter().map(|table| server.count(table)).sum()
}
