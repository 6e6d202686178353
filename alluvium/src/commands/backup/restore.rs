//! `alluvium restore`: downloads a backup into the data directory of a new standalone node.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use cluster::ObjectStoreUrl;
use cluster::backup::{BackupFile, RestoreSummary, RestoreTarget};
use futures::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use server::os::host;

use super::repository::Repository;
use super::{
    CONCURRENT_FILES, create_private_dir, format_count, format_files, notify, progress_bar,
    random_number,
};
use crate::commands::interruptible;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    alluvium restore --from s3://bucket/alluvium --data-dir ./restored\n  \
    alluvium restore --from file:///backups --backup ID --data-dir ./restored\n\n\
    The result is a standalone node with a new cluster id. Retention stays paused until 'alluvium \
    cluster resume-retention'. To continue an interrupted restore, run it again.")]
pub(crate) struct RestoreArgs {
    /// Location of the backups: file:///absolute/path or s3://bucket/prefix
    #[arg(long, value_name = "URL")]
    from: ObjectStoreUrl,

    /// Backup to restore, as shown by 'alluvium backup --list' [default: the newest]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,

    /// Data directory to create; it must be missing or empty
    #[arg(long, env = "ALLUVIUM_DATA_DIR", value_name = "DIR")]
    data_dir: PathBuf,
}

pub(crate) async fn run(args: RestoreArgs) -> anyhow::Result<()> {
    interruptible(restore(args)).await
}

async fn restore(args: RestoreArgs) -> anyhow::Result<()> {
    let dir = args.data_dir;
    RestoreTarget::ensure_usable(&dir)?;
    let repository = Repository::open(args.from)?;
    let mut ids = repository.select(args.backup).await?;
    let id = ids.pop().expect("the selection is not empty");
    let index = repository.read_index(&id).await?;
    let files = index.files();
    let bytes = files.values().map(|file| file.bytes).sum();

    create_private_dir(&dir)?;
    let target = RestoreTarget::open(&dir)?;
    let bar = progress_bar("restoring", bytes);
    stream::iter(files.values())
        .map(|file| download(&repository, file, target.download_path(file), &bar))
        .buffer_unordered(CONCURRENT_FILES)
        .try_collect::<()>()
        .await
        .with_context(|| format!("could not restore backup {id} to {}", dir.display()))?;
    bar.finish_and_clear();

    let name = host::hostname();
    let seed = random_number()?;
    let summary = tokio::task::spawn_blocking(move || target.finish(index, &name, seed)).await??;
    notify(&format!(
        "restored backup {id} ({})",
        format_files(files.len(), bytes)
    ));
    print_next_steps(&dir, &summary);
    Ok(())
}

/// Downloads a file, unless an earlier run has. It gets its name once it is verified and synced.
async fn download(
    repository: &Repository,
    file: &BackupFile,
    path: PathBuf,
    bar: &ProgressBar,
) -> anyhow::Result<()> {
    if tokio::fs::try_exists(&path).await? {
        bar.inc(file.bytes);
        return Ok(());
    }
    let partial_path = path.with_extension("partial");
    let mut out = tokio::fs::File::create(&partial_path).await?;
    repository.read_file(file, &mut out, bar).await?;
    out.sync_all().await?;
    Ok(tokio::fs::rename(&partial_path, &path).await?)
}

fn print_next_steps(dir: &Path, summary: &RestoreSummary) {
    notify(&format!(
        "start the node with: alluvium serve --data-dir {}",
        dir.display()
    ));
    if summary.tokens > 0 {
        notify(&format!(
            "restored {}; revoke any that were revoked after the backup",
            format_count(summary.tokens, "access token")
        ));
    }
    if !summary.paused_databases.is_empty() {
        notify(&format!(
            "retention is paused in {}; resume it with: alluvium cluster resume-retention",
            summary.paused_databases.join(", ")
        ));
    }
}
