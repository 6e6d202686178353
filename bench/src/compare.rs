//! Several programs under the same load, in turns of a fraction of a second.
//!
//! A shared machine changes its speed by a factor of two from one run to the next, and little from one turn to the next: so the ratio of
//! neighbouring turns tells a few percent. All servers run at once, and a flush that one has begun goes on in the turn of another: this
//! compares the way to the answer, not the work behind it.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::load::{Bodies, Load};
use crate::server::Server;

/// Turns of each program, where there are requests enough.
const ROUNDS: usize = 60;

/// Sends all `bodies` to each program; ratios are to the first one.
pub(crate) fn compare(programs: &[PathBuf], bodies: &Bodies, connections: usize, dir: &Path, flags: &[String]) -> Result<Value> {
    ensure!(bodies.len() > 0, "there is nothing to send: ask for more --rows");
    let rounds = (bodies.len() / connections).clamp(1, ROUNDS);
    let requests = bodies.len() / rounds;
    let mut entrants = Vec::new();
    for program in programs {
        let server = Server::start(program, dir, flags)?;
        Load { connections: 1, bodies: bodies.first(1) }.run(server.address())?;
        entrants.push(Entrant { cpu_s_before: server.usage()?.cpu_s, server, seconds: Vec::new() });
    }
    for round in 0..rounds {
        // Nobody is always the first.
        for turn in (0..programs.len()).map(|turn| (turn + round) % programs.len()) {
            let entrant = &mut entrants[turn];
            let load = Load { connections, bodies: bodies.some(round * requests..(round + 1) * requests) }.run(entrant.server.address())?;
            ensure!(load.failed == 0, "{} did not take {} requests", programs[turn].display(), load.failed);
            entrant.seconds.push(load.seconds);
        }
    }
    let sent = (rounds * requests) as f64;
    let figures = programs.iter().zip(&entrants).map(|(program, entrant)| {
        let mut ratios: Vec<f64> = entrants[0].seconds.iter().zip(&entrant.seconds).map(|(first, own)| first / own).collect();
        ratios.sort_by(f64::total_cmp);
        Ok(json!({
            "program": program,
            "requests_per_s": (sent / entrant.seconds.iter().sum::<f64>()).round(),
            "server_cpu_us_per_request": (entrant.server.usage()?.cpu_s - entrant.cpu_s_before) / sent * 1e6,
            "speed_to_first": {"p25": ratios[rounds / 4], "p50": ratios[rounds / 2], "p75": ratios[rounds * 3 / 4]},
        }))
    });
    figures.collect()
}

struct Entrant {
    server: Server,
    cpu_s_before: f64,
    /// Of each of its turns.
    seconds: Vec<f64>,
}
