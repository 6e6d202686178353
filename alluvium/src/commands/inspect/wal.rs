//! `alluvium inspect wal`: the segments of a log, and whether their checksums are right.
//!
//! A log that a node writes to may look damaged to who reads it meanwhile. Real damage stays where it is, so only that is told.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::{Value, json};
use storage::disk::RealDisk;
use storage::wal::{self, LogSurvey};

use crate::commands::doctor::logs_in;
use crate::commands::rows::Column::{Number, Text};
use crate::commands::rows::{self, Columns, Format};
use crate::commands::say;
use crate::exit::Exit;

const COLUMNS: Columns = Columns {
    shown: &[
        Text("segment"),
        Number("first"),
        Number("last"),
        Number("records"),
        Number("marks"),
        Number("used_bytes"),
        Number("bytes"),
        Text("state"),
    ],
    spare: &["marks", "used_bytes", "bytes"],
    more: &[Number("format"), Number("number"), Number("torn_bytes")],
};
/// Times that a log is read whose trouble is another one each time.
const LOOKS: usize = 5;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  alluvium inspect wal ./alluvium-data\n  alluvium inspect wal ./alluvium-data/shards/0/wal")]
pub(super) struct WalArgs {
    /// A data directory, the folder of a log, or one segment of it
    path: PathBuf,

    /// How it is printed [default: table on a terminal, csv otherwise]
    #[arg(long, value_name = "FORMAT")]
    format: Option<Format>,
}

pub(super) fn run(args: &WalArgs) -> anyhow::Result<()> {
    let only = args.path.is_file().then(|| args.path.clone());
    let dir = match &only {
        Some(file) => super::folder_of(file).to_owned(),
        None => args.path.clone(),
    };
    anyhow::ensure!(dir.is_dir(), "{} is neither a folder nor a file", args.path.display());
    let logs = match logs_in(&dir)? {
        none if none.is_empty() => vec![dir],
        logs => logs,
    };
    let mut rows = Vec::new();
    let mut damage = Vec::new();
    for log in &logs {
        let survey = settled(log, || wal::survey(&RealDisk, log))?;
        rows.extend(survey.segments.iter().filter(|s| only.as_ref().is_none_or(|only| only.file_name() == s.path.file_name())).map(row));
        damage.extend(survey.damage);
    }
    anyhow::ensure!(!rows.is_empty() || !damage.is_empty(), "there is no segment of a log in {}", args.path.display());
    // Damage counts for more than a reader that has gone away.
    let printed = rows::print(&mut std::io::stdout().lock(), Format::or_usual(args.format), &COLUMNS, &rows);
    for error in &damage {
        say(std::io::stderr(), &format!("damaged  {error}"))?;
    }
    match damage.len() {
        0 => printed,
        n => Err(Exit::Failed(format!("{n} of {} logs are damaged", logs.len())).into()),
    }
}

/// The first survey that finds nothing wrong, or the same as the one before it.
fn settled(log: &Path, mut survey: impl FnMut() -> storage::Result<LogSurvey>) -> anyhow::Result<LogSurvey> {
    let mut before = None;
    for _ in 0..LOOKS {
        let found = survey();
        let trouble = found.as_ref().map_or_else(Some, |found| found.damage.as_ref()).map(ToString::to_string);
        if trouble.is_none() || trouble == before {
            return Ok(found?);
        }
        before = trouble;
    }
    let why = format!("{} changes faster than it is read: try again, or stop its node and run 'alluvium doctor'", log.display());
    Err(Exit::Failed(why).into())
}

fn row(segment: &wal::SegmentSurvey) -> Value {
    json!({
        "segment": segment.path,
        "number": segment.number,
        "format": wal::FORMAT,
        "first": segment.first.map(|index| index.0),
        "last": segment.last.map(|index| index.0),
        "records": segment.records,
        "marks": segment.marks,
        "used_bytes": segment.used_bytes,
        "bytes": segment.bytes,
        "torn_bytes": segment.torn_bytes,
        "state": if segment.torn_bytes > 0 { "torn tail" } else { "whole" },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_damage_that_stays_in_its_place_is_told() {
        let told = |places: &[Option<u64>]| {
            let mut places = places.iter();
            let survey = || {
                let damage = places.next().unwrap().map(|at| storage::Error::Corrupt { path: "wal".into(), at, what: "bad".to_owned() });
                Ok(LogSurvey { segments: Vec::new(), hard_state: None, damage })
            };
            settled(Path::new("wal"), survey).map(|survey| survey.damage.is_some()).ok()
        };
        assert_eq!(told(&[None]), Some(false));
        assert_eq!(told(&[Some(1), Some(2), None]), Some(false));
        assert_eq!(told(&[Some(1), Some(2), Some(2)]), Some(true));
        assert_eq!(told(&[1, 2, 3, 4, 5].map(Some)), None);
    }
}
