//! `alluvium restore`: downloads a backup into the data directory of a new standalone node, or copies
//! one of its databases into a running cluster.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use backup::{DatabaseRestoreOptions, RestoreOptions, RestoreOutcome};
use clap::Args;
use cluster::ObjectStoreUrl;
use cluster::backup::{LaterErasures, RestoreSummary};
use model::text::shell_word;
use model::time::format_duration;
use server::config::OptionalValue;
use server::os::host;

use super::random_number;
use super::report::{format_files, notify, show_progress};
use crate::commands::connection::ConnectionArgs;
use crate::commands::{interruptible, now_ns};
use crate::exit::ExitError;
use crate::output::table::format_count;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    alluvium restore --from s3://bucket/alluvium --data-dir ./restored\n  \
    alluvium restore --from file:///backups --backup ID --data-dir ./restored\n  \
    alluvium restore --from s3://bucket/alluvium --data-dir ./restored \\\n    \
    --object-store s3://bucket/history\n  \
    alluvium restore --from s3://bucket/alluvium --db acme --as acme_old\n\n\
    The result is a standalone node with a new cluster id. With --as, it is a new database in the \
    cluster of --url, which needs an admin token for all databases. Retention stays paused until \
    'alluvium cluster resume-retention'. To continue an interrupted restore, run it again. The \
    AWS_*, GOOGLE_* or AZURE_* variables configure the location.")]
pub(crate) struct RestoreArgs {
    /// Location of the backups: file:///absolute/path, or s3://, gs:// or az:// with a bucket and a
    /// prefix
    #[arg(long, value_name = "URL")]
    from: ObjectStoreUrl,

    /// Backup to restore, as shown by 'alluvium backup --list' [default: the newest]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,

    /// Data directory to create; it must be missing or empty
    #[arg(
        long,
        env = "ALLUVIUM_DATA_DIR",
        value_name = "DIR",
        required_unless_present_any = ["new_name", "db"]
    )]
    data_dir: Option<PathBuf>,

    /// Copy tiered files into this object store instead of onto the local disk; the node must
    /// then start with the same URL
    #[arg(
        long,
        env = "ALLUVIUM_OBJECT_STORE",
        value_name = "URL",
        default_value = "",
        hide_default_value = true
    )]
    object_store: OptionalValue<ObjectStoreUrl>,

    /// Do not apply the erasures, revocations and denials that followed the backup
    #[arg(long)]
    without_later_erasures: bool,

    /// Restore one database into a running cluster under this name, instead of creating a node
    #[arg(long = "as", value_name = "NAME", requires = "db")]
    new_name: Option<String>,

    /// Database of the backup to restore with --as; ALLUVIUM_DB does not apply
    #[arg(long, value_name = "NAME", requires = "new_name")]
    db: Option<String>,

    /// Restore only this table of --db, with its materialized views; may be repeated
    #[arg(long, value_name = "NAME", requires = "new_name")]
    table: Vec<String>,

    #[command(flatten)]
    server: ConnectionArgs,
}

pub(crate) async fn run(args: RestoreArgs, argv: &[OsString]) -> anyhow::Result<()> {
    match (&args.db, &args.new_name, &args.data_dir) {
        (Some(database), Some(name), _) => {
            refuse_flags(argv, &["--data-dir", "--object-store"], "with")?;
            restore_database(&args, database, name).await
        }
        (_, _, Some(data_dir)) => {
            refuse_flags(argv, &["--url"], "without")?;
            restore_node(&args, data_dir).await
        }
        _ => unreachable!("clap requires the flags of one mode"),
    }
}

/// Fails if `argv` has one of `flags`. Unlike clap's conflicts, this ignores their variables, which a
/// container or a shell sets for all commands.
fn refuse_flags(argv: &[OsString], flags: &[&str], mode: &str) -> Result<(), ExitError> {
    for argument in argv {
        let argument = argument.to_string_lossy();
        let flag = argument.split('=').next().unwrap_or_default();
        if flags.contains(&flag) {
            return Err(ExitError::Usage(format!(
                "{flag} cannot be used {mode} --as: pass --data-dir to create a node, or --db and \
                 --as to restore into a running cluster"
            )));
        }
    }
    Ok(())
}

async fn restore_database(args: &RestoreArgs, database: &str, name: &str) -> anyhow::Result<()> {
    let client = args.server.client()?;
    let options = DatabaseRestoreOptions {
        from: args.from.clone(),
        backup: args.backup.clone(),
        database: database.to_owned(),
        tables: args.table.iter().cloned().collect(),
        name: name.to_owned(),
        applies_later_erasures: !args.without_later_erasures,
        evaluator: query::VIEW_EVALUATOR,
    };
    let restore = async {
        let on_event = show_progress("restoring");
        Ok(backup::restore_database(options, &client, &on_event).await?)
    };
    let outcome = interruptible(restore).await?;

    let earlier = if outcome.is_continued {
        " after those of an interrupted run"
    } else {
        ""
    };
    notify(&format!(
        "restored database {database} of backup {} as {name} ({}{earlier})",
        outcome.id,
        format_count(outcome.rows, "row")
    ));
    if outcome.follows_original {
        notify(&format!(
            "left out the devices that this cluster remembers as erased from {database} since; \
             later erasures there reach {name} too"
        ));
    } else {
        notify(&format!(
            "the backup is from an unrelated cluster, so repeat the erasures of its original in \
             {name}"
        ));
    }
    if outcome.follows_original && outcome.later_erasures.is_none() {
        notify("warning: any other device that was erased after the backup is restored");
    } else {
        print_erasures(outcome.later_erasures.as_ref(), outcome.later_clusters);
    }
    for objects in &outcome.left_behind {
        let names = objects.names.join(", ");
        notify(&format!("left these {} behind: {names}", objects.kind));
    }
    if !outcome.paused_policies.is_empty() {
        notify(&format!(
            "retention is paused in {}; resume it with: alluvium cluster resume-retention --db {}",
            outcome.paused_policies.join(", "),
            shell_word(name)
        ));
    }
    Ok(())
}

async fn restore_node(args: &RestoreArgs, data_dir: &Path) -> anyhow::Result<()> {
    crate::commands::ensure_owner_keeps_access(data_dir)?;

    let options = RestoreOptions {
        from: args.from.clone(),
        backup: args.backup.clone(),
        data_dir: data_dir.to_owned(),
        object_store: args.object_store.0.clone(),
        applies_later_erasures: !args.without_later_erasures,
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
    if let Some(store) = &outcome.node.object_store {
        notify(&format!(
            "of these, the object store {store} has {}",
            format_files(outcome.tiered_files)
        ));
    }
    print_erasures(outcome.later_erasures.as_ref(), outcome.later_clusters);
    print_credentials(&outcome);
    print_next_steps(data_dir, &outcome.node);
    Ok(())
}

/// Prints the period whose erasures were applied, and each reason why some may be missing.
fn print_erasures(erasures: Option<&LaterErasures>, later_clusters: usize) {
    let Some(erasures) = erasures else {
        return notify("warning: devices that were erased after the backup are restored");
    };
    let LaterErasures { from, until, .. } = erasures;
    if from == until {
        notify(&format!(
            "erasures are covered until {}, the time of the cluster's newest backup; repeat any \
             later ones",
            until.to_rfc3339()
        ));
    } else {
        notify(&format!(
            "applied {} ({}) requested from {} until {}, the time of the cluster's newest backup; \
             repeat any later ones, and each DELETE since the backup that removed personal data",
            format_count(erasures.applied as u64, "later erasure"),
            format_count(erasures.devices as u64, "device"),
            from.to_rfc3339(),
            until.to_rfc3339()
        ));
    }

    if erasures.unknown > 0 {
        notify(&format!(
            "warning: could not apply {}, because the newest backup has no record of the devices: \
             they were erased by release 0.1, or longer ago than erasure_memory; erase them again",
            format_count(erasures.unknown as u64, "later erasure")
        ));
    }
    if now_ns().saturating_sub(from.0) > erasures.memory_ns {
        notify(&format!(
            "warning: the backup is older than erasure_memory ({}), so devices that were erased \
             after it may be back; erase them again",
            format_duration(erasures.memory_ns)
        ));
    }
    if later_clusters > 0 {
        notify(&format!(
            "warning: there are newer backups of {}, whose erasures are not applied; repeat those \
             of a cluster that was restored from this one",
            format_count(later_clusters as u64, "other cluster")
        ));
    }
}

/// Prints the revocations that were applied, and the period whose revocations are missing.
fn print_credentials(outcome: &RestoreOutcome) {
    let revoked = &outcome.later_revocations;
    for (description, names) in [
        ("left out these revoked tokens", &revoked.tokens),
        ("left out these revoked issuers", &revoked.issuers),
        (
            "added these later tokens in their place",
            &revoked.replacements,
        ),
    ] {
        if !names.is_empty() {
            notify(&format!("{description}: {}", names.join(", ")));
        }
    }

    let node = &outcome.node;
    let known = match outcome.later_erasures {
        Some(LaterErasures { from, until, .. }) if from != until => "the cluster's newest backup",
        _ => "the backup",
    };
    if node.tokens > 0 {
        notify(&format!(
            "restored {}; revoke any that were revoked after {known}, and repeat the changes since \
             the restored backup to the tables that assign their devices",
            format_count(node.tokens as u64, "access token")
        ));
    }
    if node.issuers > 0 {
        notify(&format!(
            "warning: restored {}, but denials after {known} are lost; repeat each later \
             'alluvium issuer deny', 'remove-key' and 'revoke'",
            format_count(node.issuers as u64, "issuer")
        ));
    }
}

fn print_next_steps(dir: &Path, summary: &RestoreSummary) {
    if summary.purged_changes > 0 {
        notify(&format!(
            "purged {} from system.dropped, whose rows may have erased ids",
            format_count(summary.purged_changes as u64, "saved change")
        ));
    }

    let store = summary.object_store.as_ref();
    notify(&format!(
        "start the node with: alluvium serve --data-dir {}{}",
        dir.display(),
        store.map_or_else(String::new, |url| format!(" --object-store {url}"))
    ));
    if !summary.paused_databases.is_empty() {
        notify(&format!(
            "retention is paused in {}; resume it with: alluvium cluster resume-retention",
            summary.paused_databases.join(", ")
        ));
    }
}
