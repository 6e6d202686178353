//! `alluvium inspect`: prints the contents of storage files and verifies their checksums.
//!
//! All subcommands are read-only and can be used while the node is running. Data that is being
//! written at that moment may appear incomplete.

mod manifest;
mod parquet;
mod wal;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};

use crate::output::format::OutputFormat;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    alluvium inspect manifest ./alluvium-data --format json\n  \
    alluvium inspect wal ./alluvium-data/shards/0/wal\n  \
    alluvium inspect parquet FILE.parquet")]
pub(crate) struct InspectArgs {
    #[command(subcommand)]
    command: InspectCommand,
}

#[derive(Debug, Subcommand)]
enum InspectCommand {
    /// List the live Parquet files of a data directory or shard
    #[command(after_help = "Examples:\n  \
        alluvium inspect manifest ./alluvium-data --format json\n  \
        alluvium inspect manifest ./alluvium-data/shards/0")]
    Manifest(PathArgs),
    /// List the WAL segments of a data directory, a WAL directory or a single segment file
    Wal(wal::WalArgs),
    /// Show the columns and statistics of a Parquet file and verify its checksums
    #[command(after_help = "Examples:\n  \
             alluvium inspect parquet FILE.parquet    use 'inspect manifest' to list the files")]
    Parquet(PathArgs),
}

#[derive(Args, Debug)]
struct PathArgs {
    /// File or directory to inspect
    path: PathBuf,

    /// Output format [default: table on a terminal, otherwise csv]
    #[arg(long, value_name = "FORMAT")]
    format: Option<OutputFormat>,
}

pub(crate) fn run(args: &InspectArgs) -> anyhow::Result<()> {
    match &args.command {
        InspectCommand::Manifest(args) => manifest::run(args),
        InspectCommand::Wal(args) => wal::run(args),
        InspectCommand::Parquet(args) => parquet::run(args),
    }
}

/// Returns the directory that contains `file`, or `.` for a bare file name.
fn parent_dir(file: &Path) -> &Path {
    file.parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// Formats nanoseconds since the Unix epoch as RFC 3339.
fn format_timestamp(ns: i64) -> String {
    let array = arrow::array::TimestampNanosecondArray::from(vec![ns]);
    let options = arrow::util::display::FormatOptions::new()
        .with_timestamp_format(Some("%Y-%m-%dT%H:%M:%S%.fZ"));
    arrow::util::display::ArrayFormatter::try_new(&array, &options)
        .map_or_else(|_| ns.to_string(), |f| f.value(0).to_string())
}
