//! The server process under test for one case: started, measured through `/proc`, queried over HTTP
//! and stopped.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

/// Ticks per second in `/proc/PID/stat` (USER_HZ, fixed at 100 for user space on Linux).
const USER_HZ: f64 = 100.0;

/// A running server and its data directory. Dropping it kills the process and removes the
/// directory.
pub(crate) struct Server {
    child: Child,
    address: String,
    dir: PathBuf,
}

/// Cumulative resource usage of the server process.
pub(crate) struct ResourceUsage {
    pub(crate) cpu_s: f64,
}

impl Server {
    pub(crate) fn start(binary: &Path, dir: &Path, flags: &[String]) -> Result<Server> {
        static NEXT_ID: AtomicUsize = AtomicUsize::new(0);
        let dir = dir.join(format!(
            "alluvium-bench-{}-{}",
            std::process::id(),
            NEXT_ID.fetch_add(1, Relaxed)
        ));
        if dir.exists() {
            std::fs::remove_dir_all(&dir)?;
        }
        let child = Command::new(binary)
            .args([
                "serve",
                "--listen",
                "127.0.0.1:0",
                "--log",
                "warn",
                "--data-dir",
            ])
            .arg(&dir)
            .args(flags)
            .stdin(Stdio::null())
            .stderr(Stdio::inherit())
            .spawn()
            .with_context(|| {
                format!(
                    "could not start {}: build it with `cargo build --release`",
                    binary.display()
                )
            })?;
        let mut server = Server {
            child,
            address: String::new(),
            dir,
        };
        let started = Instant::now();
        while server.address.is_empty() {
            if let Some(status) = server.child.try_wait()? {
                bail!("the server exited during startup: {status}");
            }
            if started.elapsed() > Duration::from_secs(30) {
                bail!("the server was not ready within 30 s");
            }
            if let Ok(text) = std::fs::read(server.dir.join("node.json"))
                && let Ok(node) = serde_json::from_slice::<serde_json::Value>(&text)
                && let Some(http) = node["http"].as_str()
            {
                server.address = http
                    .trim_start_matches("http://")
                    .trim_end_matches('/')
                    .to_owned();
            } else {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        Ok(server)
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Returns the address of the MQTT port, which must be enabled.
    pub(crate) fn mqtt_address(&self) -> Result<String> {
        let text = std::fs::read(self.dir.join("node.json"))?;
        let node: serde_json::Value = serde_json::from_slice(&text)?;
        let address = node["mqtt"].as_str().context("no MQTT port in node.json")?;
        Ok(address.to_owned())
    }

    /// Returns the resident memory of the process in MiB.
    pub(crate) fn rss_mb(&self) -> Result<f64> {
        rss_mb(self.child.id()).context("could not read the server's memory use")
    }

    pub(crate) fn usage(&self) -> Result<ResourceUsage> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id()))?;
        let fields: Vec<&str> = stat
            .rsplit_once(')')
            .context("/proc/PID/stat")?
            .1
            .split_whitespace()
            .collect();
        let ticks: f64 = fields[11].parse::<f64>()? + fields[12].parse::<f64>()?;
        Ok(ResourceUsage {
            cpu_s: ticks / USER_HZ,
        })
    }

    /// Waits, for at most two minutes, until the process uses less than 5% of one core over one
    /// second.
    pub(crate) fn wait_until_idle(&self) -> Result<()> {
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(120) {
            let before = self.usage()?.cpu_s;
            std::thread::sleep(Duration::from_secs(1));
            if self.usage()?.cpu_s - before < 0.05 {
                return Ok(());
            }
        }
        eprintln!("the server is still busy two minutes after the load");
        Ok(())
    }

    /// Samples the RSS of the process until the sampler is stopped.
    pub(crate) fn sample_memory(&self) -> MemorySampler {
        let pid = self.child.id();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let mut samples = Vec::new();
            while !stopped.load(Relaxed) {
                samples.extend(rss_mb(pid));
                std::thread::sleep(Duration::from_millis(100));
            }
            samples
        });
        MemorySampler { stop, thread }
    }

    /// Executes a SQL statement and returns the raw HTTP response.
    pub(crate) fn sql(&self, statement: &str) -> Result<String> {
        let mut stream = TcpStream::connect(&self.address)?;
        write!(
            stream,
            "POST /sql?db=bench&format=csv&timeout=600s HTTP/1.1\r\n\
             Host: 127.0.0.1\r\n\
             Connection: close\r\n\
             Content-Length: {}\r\n\
             \r\n\
             {statement}",
            statement.len()
        )?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        if !response.starts_with("HTTP/1.1 20") {
            bail!("{statement}: {response}");
        }
        Ok(response)
    }

    pub(crate) fn count(&self, table: &str) -> Result<u64> {
        let response = self.sql(&format!("SELECT count(*) AS n FROM {table}"))?;
        let digits = response.lines().rev().find_map(|l| l.trim().parse().ok());
        digits.with_context(|| format!("no count in {response}"))
    }

    /// Returns the total size in bytes of the Parquet files in the data directory.
    pub(crate) fn parquet_bytes(&self) -> Result<u64> {
        fn walk(dir: &Path, sum: &mut u64) -> Result<()> {
            for entry in std::fs::read_dir(dir)? {
                let entry = entry?;
                let kind = entry.file_type()?;
                if kind.is_dir() {
                    walk(&entry.path(), sum)?;
                } else if entry.path().extension().is_some_and(|e| e == "parquet") {
                    *sum += entry.metadata()?.len();
                }
            }
            Ok(())
        }
        let mut sum = 0;
        walk(&self.dir, &mut sum)?;
        Ok(sum)
    }

    pub(crate) fn stop(mut self) -> Result<()> {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
        let status = self.child.wait()?;
        anyhow::ensure!(status.success(), "the server exited with {status}");
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // After an error the child may still be running. After `stop` it has exited, and both calls
        // fail harmlessly.
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// Background sampler of the server's RSS during a load.
pub(crate) struct MemorySampler {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Vec<f64>>,
}

/// Peak RSS in megabytes: overall, and in each half of the load.
pub(crate) struct MemoryStats {
    pub(crate) peak_mb: f64,
    pub(crate) first_half_mb: f64,
    pub(crate) second_half_mb: f64,
}

impl MemorySampler {
    pub(crate) fn stop(self) -> MemoryStats {
        self.stop.store(true, Relaxed);
        let samples = self.thread.join().unwrap_or_default();
        let (first, second) = samples.split_at(samples.len() / 2);
        let max = |samples: &[f64]| samples.iter().copied().fold(0.0, f64::max);
        MemoryStats {
            peak_mb: max(&samples),
            first_half_mb: max(first),
            second_half_mb: max(second),
        }
    }
}

fn rss_mb(pid: u32) -> Option<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find(|l| l.starts_with("VmRSS:"))?;
    Some(line.split_whitespace().nth(1)?.parse::<f64>().ok()? / 1024.0)
}
