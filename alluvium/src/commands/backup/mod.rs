//! `alluvium backup`, `restore` and `export`. The [`backup`] crate implements the repository, with
//! the credentials of this process.

pub(super) mod export;
mod report;
pub(super) mod restore;

use std::time::Instant;

use anyhow::Context;
use backup::{Backup, FileTotals, Prune, Repository};
use clap::Args;
use client::Client;
use cluster::ObjectStoreUrl;
use indicatif::HumanBytes;
use model::Timestamp;
use serde_json::json;
use storage::fs::{FileSystem, LocalFileSystem};

use self::report::{format_files, notify, show_progress};
use super::connection::ConnectionArgs;
use super::{interruptible, now_ns, print_line};
use crate::exit::ExitError;
use crate::output::format::Column::{Number, Text};
use crate::output::format::{self, OutputFormat, OutputSchema};
use crate::output::table::format_count;

const LIST_COLUMNS: OutputSchema = OutputSchema {
    table_columns: &[
        Text("id"),
        Text("started_at"),
        Number("files"),
        Number("bytes"),
    ],
    extra_columns: &[Text("cluster")],
    ..OutputSchema::EMPTY
};

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    alluvium backup --to file:///var/backups/alluvium\n  \
    alluvium backup --to s3://bucket/alluvium --keep 7\n  \
    alluvium backup --to s3://bucket/alluvium --list\n  \
    alluvium backup --to s3://bucket/alluvium --verify\n\n\
    A backup contains every write acknowledged before it began, and copies only the files that the \
    target lacks. It needs an admin token for all databases. The AWS_*, GOOGLE_* or AZURE_* \
    variables configure the target.")]
pub(crate) struct BackupArgs {
    /// Target: file:///absolute/path, or s3://, gs:// or az:// with a bucket and a prefix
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
        return interruptible(list(&repository, args.format)).await;
    }
    if args.verify {
        return interruptible(verify(&repository, args.backup)).await;
    }

    let id = create(&repository, &args.server.client()?).await?;
    match args.keep {
        Some(keep) => prune(&repository, &id, keep as usize).await,
        None => Ok(()),
    }
}

/// Makes a backup, prints its id and returns it.
async fn create(repository: &Repository, client: &Client) -> anyhow::Result<String> {
    let started = Instant::now();
    let now = Timestamp(now_ns());
    let backup = Backup::start(repository, client, now, random_number()? as u16).await?;
    let result = interruptible(async { Ok(backup.run(&show_progress("copying")).await?) }).await;
    let reported = backup.finish().await;
    let progress = result?;

    if let Err(error) = reported {
        notify(&format!(
            "warning: the backup is complete, but system.backups will show it as failed: {error}"
        ));
    }
    let files = FileTotals {
        count: progress.files as usize,
        bytes: progress.bytes,
    };
    notify(&format!(
        "backup complete: {}; copied {} in {:.1} s",
        format_files(files),
        HumanBytes(progress.copied_bytes),
        started.elapsed().as_secs_f64()
    ));
    print_line(std::io::stdout(), &progress.id)?;
    Ok(progress.id)
}

/// Deletes all but `keep` backups of the cluster of the backup `new_id`.
async fn prune(repository: &Repository, new_id: &str, keep: usize) -> anyhow::Result<()> {
    let prune = Prune::new(repository, new_id);
    let result = interruptible(async { Ok(prune.run(keep).await?) }).await;
    prune.finish().await;
    let deleted =
        result.context("the backup is complete, but old backups were not fully deleted")?;

    let backups = format_count(deleted.backups as u64, "backup");
    notify(&match deleted.files {
        Some(files) => format!("deleted {backups} ({})", format_files(files)),
        None => format!(
            "deleted {backups}; a later --keep deletes the files, because another backup is \
             running or was just interrupted"
        ),
    });
    Ok(())
}

/// Prints the complete backups, oldest first.
async fn list(repository: &Repository, format: Option<OutputFormat>) -> anyhow::Result<()> {
    let listing = backup::list(repository, &show_progress("listing")).await?;

    let mut rows = Vec::new();
    for backup in &listing.backups {
        rows.push(json!({
            "id": backup.id,
            "started_at": backup.started_at.to_rfc3339(),
            "files": backup.files.count,
            "bytes": backup.files.bytes,
            "cluster": format!("{:032x}", backup.cluster_id),
        }));
    }
    let format = OutputFormat::or_default(format);
    format::print(&mut std::io::stdout(), format, &LIST_COLUMNS, &rows)?;

    if listing.unreadable > 0 {
        let message = format!(
            "could not read {}",
            format_count(listing.unreadable as u64, "backup")
        );
        return Err(ExitError::Failed(message).into());
    }
    Ok(())
}

/// Verifies the `requested` backup, or all, and prints each object that is damaged.
async fn verify(repository: &Repository, requested: Option<String>) -> anyhow::Result<()> {
    let verification = backup::verify(repository, requested, &show_progress("verifying")).await?;
    if verification.damaged > 0 {
        return Err(ExitError::Failed(format!(
            "verification failed for {}: delete any corrupt object, then make a new backup",
            format_count(verification.damaged as u64, "object")
        ))
        .into());
    }

    notify(&format!(
        "verified {} ({}); no corruption found",
        format_count(verification.backups as u64, "backup"),
        format_files(verification.files)
    ));
    Ok(())
}

fn random_number() -> anyhow::Result<u64> {
    LocalFileSystem
        .nonce()
        .context("could not generate a random number")
}
