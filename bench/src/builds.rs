//! Compares several server binaries under the same load, interleaved in sub-second rounds.
//!
//! The speed of a shared machine can vary by a factor of two between runs, but varies little
//! between consecutive rounds. The ratio of adjacent measurements therefore resolves differences of
//! a few percent. All servers run at the same time, so a flush started by one continues while
//! another is measured. The result compares the acknowledgement path, not the background work.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::load::{Bodies, Load};
use crate::server::Server;

/// Number of rounds per binary, if there are enough requests.
const ROUNDS: usize = 60;

/// Sends all `bodies` to each binary. Speeds are reported relative to the first one.
pub(crate) fn compare(
    binaries: &[PathBuf],
    bodies: &Bodies,
    connections: usize,
    dir: &Path,
    flags: &[String],
) -> Result<Value> {
    ensure!(bodies.len() > 0, "no requests to send; increase --rows");
    let rounds = (bodies.len() / connections).clamp(1, ROUNDS);
    let requests = bodies.len() / rounds;
    let mut candidates = Vec::new();
    for binary in binaries {
        let server = Server::start(binary, dir, flags)?;
        Load {
            connections: 1,
            bodies: bodies.first(1),
        }
        .run(server.address())?;
        candidates.push(Candidate {
            cpu_s_before: server.usage()?.cpu_s,
            server,
            seconds: Vec::new(),
        });
    }
    for round in 0..rounds {
        // Rotate the order so that no binary always runs first.
        for slot in (0..binaries.len()).map(|slot| (slot + round) % binaries.len()) {
            let candidate = &mut candidates[slot];
            let load = Load {
                connections,
                bodies: bodies.slice(round * requests..(round + 1) * requests),
            }
            .run(candidate.server.address())?;
            ensure!(
                load.failed == 0,
                "{} failed {} requests",
                binaries[slot].display(),
                load.failed
            );
            candidate.seconds.push(load.seconds);
        }
    }
    let sent = (rounds * requests) as f64;
    let results = binaries.iter().zip(&candidates).map(|(binary, candidate)| {
        let rounds_paired = candidates[0].seconds.iter().zip(&candidate.seconds);
        let mut ratios: Vec<f64> = rounds_paired
            .map(|(first, current)| first / current)
            .collect();
        ratios.sort_by(f64::total_cmp);
        let cpu_s = candidate.server.usage()?.cpu_s - candidate.cpu_s_before;
        Ok(json!({
            "binary": binary,
            "requests_per_s": (sent / candidate.seconds.iter().sum::<f64>()).round(),
            "server_cpu_us_per_request": cpu_s / sent * 1e6,
            "relative_speed": {
                "p25": ratios[rounds / 4],
                "p50": ratios[rounds / 2],
                "p75": ratios[rounds * 3 / 4],
            },
        }))
    });
    results.collect()
}

struct Candidate {
    server: Server,
    cpu_s_before: f64,
    /// Duration of each round.
    seconds: Vec<f64>,
}
