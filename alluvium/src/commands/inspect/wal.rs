//! `alluvium inspect wal`: lists WAL segments and verifies their checksums.
//!
//! A WAL that is being written can appear corrupt to a concurrent reader. Real corruption stays at
//! the same offset, so only errors that repeat are reported.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::{Value, json};
use storage::fs::LocalFileSystem;
use storage::wal::{self, WalReport};

use crate::commands::doctor::list_wal_dirs;
use crate::commands::print_line;
use crate::exit::ExitError;
use crate::output::format::Column::{Number, Text};
use crate::output::format::{self, OutputFormat, OutputSchema};

const COLUMNS: OutputSchema = OutputSchema {
    table_columns: &[
        Text("segment"),
        Number("first"),
        Number("last"),
        Number("records"),
        Number("marks"),
        Number("used_bytes"),
        Number("bytes"),
        Text("state"),
    ],
    hide_first: &["marks", "used_bytes", "bytes"],
    extra_columns: &[Number("format"), Number("number"), Number("torn_bytes")],
    table_headers: &[("marks", "sync_marks")],
    table_states: &[("whole", "intact")],
};
/// Maximum number of times to read a WAL that returns a different error each time.
const MAX_READ_ATTEMPTS: usize = 5;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
         alluvium inspect wal ./alluvium-data\n  \
         alluvium inspect wal ./alluvium-data/shards/0/wal")]
pub(super) struct WalArgs {
    /// Data directory, WAL directory or single segment file
    path: PathBuf,

    /// Output format [default: table on a terminal, otherwise csv]
    #[arg(long, value_name = "FORMAT")]
    format: Option<OutputFormat>,
}

pub(super) fn run(args: &WalArgs) -> anyhow::Result<()> {
    let segment_filter = args.path.is_file().then(|| args.path.clone());
    let dir = match &segment_filter {
        Some(file) => super::parent_dir(file).to_owned(),
        None => args.path.clone(),
    };
    anyhow::ensure!(
        dir.is_dir(),
        "{} is not a file or directory",
        args.path.display()
    );

    let logs = match list_wal_dirs(&dir)? {
        none if none.is_empty() => vec![dir],
        logs => logs,
    };

    let mut rows = Vec::new();
    let mut corruption = Vec::new();
    for log in &logs {
        let report = inspect_until_stable(log, || wal::inspect(&LocalFileSystem, log))?;
        rows.extend(
            report
                .segments
                .iter()
                .filter(|s| {
                    segment_filter.as_ref().is_none_or(|segment_filter| {
                        segment_filter.file_name() == s.path.file_name()
                    })
                })
                .map(segment_row),
        );
        corruption.extend(report.corruption);
    }

    anyhow::ensure!(
        !rows.is_empty() || !corruption.is_empty(),
        "no WAL segments found in {}",
        args.path.display()
    );

    // Defer the print error: reporting corruption takes precedence over a broken pipe.
    let print_result = format::print(
        &mut std::io::stdout().lock(),
        OutputFormat::or_default(args.format),
        &COLUMNS,
        &rows,
    );
    for error in &corruption {
        print_line(std::io::stderr(), &format!("corrupt  {error}"))?;
    }

    match corruption.len() {
        0 => print_result,
        n => Err(ExitError::Failed(format!("{n} of {} WALs are corrupt", logs.len())).into()),
    }
}

/// Repeats the inspection until it succeeds or reports the same error twice in a row.
fn inspect_until_stable(
    log: &Path,
    mut inspect: impl FnMut() -> storage::Result<WalReport>,
) -> anyhow::Result<WalReport> {
    let mut previous_error = None;
    for _ in 0..MAX_READ_ATTEMPTS {
        let result = inspect();
        let current_error = result
            .as_ref()
            .map_or_else(Some, |result| result.corruption.as_ref())
            .map(ToString::to_string);
        if current_error.is_none() || current_error == previous_error {
            return Ok(result?);
        }
        previous_error = current_error;
    }
    let message = format!(
        "{} keeps changing while it is being read; retry, or stop the node and run 'alluvium \
         doctor'",
        log.display()
    );
    Err(ExitError::Failed(message).into())
}

fn segment_row(segment: &wal::SegmentReport) -> Value {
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
    fn only_corruption_at_a_stable_offset_is_reported() {
        let reports_corruption = |offsets: &[Option<u64>]| {
            let mut offsets = offsets.iter();
            let inspect = || {
                let corruption = offsets.next().unwrap().map(|at| storage::Error::Corrupt {
                    path: "wal".into(),
                    offset: at,
                    reason: "bad".to_owned(),
                });
                Ok(WalReport {
                    segments: Vec::new(),
                    hard_state: None,
                    corruption,
                })
            };
            inspect_until_stable(Path::new("wal"), inspect)
                .map(|report| report.corruption.is_some())
                .ok()
        };
        assert_eq!(reports_corruption(&[None]), Some(false));
        assert_eq!(reports_corruption(&[Some(1), Some(2), None]), Some(false));
        assert_eq!(reports_corruption(&[Some(1), Some(2), Some(2)]), Some(true));
        assert_eq!(reports_corruption(&[1, 2, 3, 4, 5].map(Some)), None);
    }
}
