//! `alluvium restore`: downloads a backup into the data directory of a new standalone node.

use std::path::{Path, PathBuf};

use backup::RestoreOptions;
use clap::Args;
use cluster::ObjectStoreUrl;
use cluster::backup::RestoreSummary;
use server::os::host;

use super::random_number;
use super::report::{format_count, format_files, notify, show_progress};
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
    crate::commands::ensure_owner_keeps_access(&args.data_dir)?;

    let options = RestoreOptions {
        from: args.from,
        backup: args.backup,
        data_dir: args.data_dir.clone(),
        node_name: host::hostname(),
        seed: random_number()?,
    };
    let restore = async { Ok(backup::restore(options, &show_progress("restoring")).await?) };
    let outcome = interruptible(restore).await?;

    notify(&format!(
        "restored backup {} ({})",
        outcome.id,
        format_files(outcome.files)
    ));
    print_next_steps(&args.data_dir, &outcome.node);
    Ok(())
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
    if summary.issuers > 0 {
        notify(&format!(
            "warning: restored {}, but denials after the backup are lost; repeat each later \
             'alluvium issuer deny', 'remove-key' and 'revoke'",
            format_count(summary.issuers, "issuer")
        ));
    }
    if !summary.paused_databases.is_empty() {
        notify(&format!(
            "retention is paused in {}; resume it with: alluvium cluster resume-retention",
            summary.paused_databases.join(", ")
        ));
    }
}
