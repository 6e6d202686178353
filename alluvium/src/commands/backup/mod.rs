//! `alluvium backup` and `alluvium restore`. They use the credentials of this process.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `create` | copies a snapshot of the cluster to the repository |
//! | `inspect` | `--list` and `--verify` |
//! | `prune` | `--keep` |
//! | `restore` | downloads a backup into a new data directory |
//! | `lock` | keeps pruning from deleting the files of a running backup |
//! | `repository` | the objects at the target URL |

mod create;
mod inspect;
mod lock;
mod prune;
mod repository;
pub(super) mod restore;

use std::fs::DirBuilder;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::Context;
use clap::Args;
use cluster::ObjectStoreUrl;
use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};
use storage::fs::{FileSystem, LocalFileSystem};

use self::repository::Repository;
use super::connection::ConnectionArgs;
use super::interruptible;
use crate::output::format::OutputFormat;
use crate::output::table::{escape_control_chars, format_thousands};

/// Number of files that are transferred concurrently.
const CONCURRENT_FILES: usize = 4;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    alluvium backup --to file:///var/backups/alluvium\n  \
    alluvium backup --to s3://bucket/alluvium --keep 7\n  \
    alluvium backup --to s3://bucket/alluvium --list\n  \
    alluvium backup --to s3://bucket/alluvium --verify\n\n\
    A backup contains every write acknowledged before it began, and copies only the files that the \
    target lacks. It needs an admin token for all databases. S3 is configured by the AWS_* \
    variables.")]
pub(crate) struct BackupArgs {
    /// Target: file:///absolute/path or s3://bucket/prefix
    #[arg(long, value_name = "URL")]
    to: ObjectStoreUrl,

    /// After the backup, delete all but the newest N backups at the target
    #[arg(long, value_name = "N", conflicts_with_all = ["list", "verify"], value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,

    /// List the complete backups, oldest first, instead of making one
    #[arg(long, conflicts_with = "verify")]
    list: bool,

    /// Output format of --list [default: table on a terminal, otherwise csv]
    #[arg(long, value_name = "FORMAT", requires = "list")]
    format: Option<OutputFormat>,

    /// Read the existing backups and verify all checksums, instead of making one
    #[arg(long)]
    verify: bool,

    /// Backup to verify [default: all]
    #[arg(long, value_name = "ID", requires = "verify")]
    backup: Option<String>,

    #[command(flatten)]
    server: ConnectionArgs,
}

pub(crate) async fn run(args: BackupArgs) -> anyhow::Result<()> {
    let repository = Repository::open(args.to)?;
    if args.list {
        return interruptible(inspect::list(&repository, args.format)).await;
    }
    if args.verify {
        return interruptible(inspect::verify(&repository, args.backup)).await;
    }
    let id = create::run(&repository, &args.server.client()?).await?;
    match args.keep {
        Some(keep) => prune::run(&repository, &id, keep as usize).await,
        None => Ok(()),
    }
}

/// Creates a bar for `bytes` that is cleared when it is dropped, and hidden without a terminal.
fn progress_bar(label: &'static str, bytes: u64) -> ProgressBar {
    let template = "{prefix} {wide_bar} {bytes}/{total_bytes} · {bytes_per_sec} · {eta} left";
    ProgressBar::new(bytes)
        .with_style(ProgressStyle::with_template(template).expect("the template is constant"))
        .with_prefix(label)
        .with_finish(ProgressFinish::AndClear)
}

/// Prints a message for the operator. A closed stderr must not affect the outcome.
fn notify(message: &str) {
    let _ = writeln!(std::io::stderr(), "{}", escape_control_chars(message));
}

/// Formats a count with its noun, such as "1 file" or "1,000 files".
fn format_count(count: usize, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{} {noun}{plural}", format_thousands(count as u64))
}

/// Formats the number and total size of files, such as "2 files, 1.50 KiB".
fn format_files(count: usize, bytes: u64) -> String {
    format!("{}, {}", format_count(count, "file"), HumanBytes(bytes))
}

/// Creates a directory, if it is missing, that only its owner can read.
fn create_private_dir(dir: &Path) -> anyhow::Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.with_context(|| format!("could not create {}", dir.display()))
}

fn random_number() -> anyhow::Result<u64> {
    LocalFileSystem
        .nonce()
        .context("could not generate a random number")
}
