//! `alluvium man DIR`: generates a man page for each command from the clap definition.

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  alluvium man ~/.local/share/man/man1")]
pub(crate) struct ManArgs {
    /// Directory for the pages, which is created if missing
    dir: PathBuf,
}

pub(crate) fn run(args: &ManArgs) -> anyhow::Result<()> {
    std::fs::create_dir_all(&args.dir)
        .and_then(|()| clap_mangen::generate_to(super::command_line(), &args.dir))
        .with_context(|| format!("could not write man pages to {}", args.dir.display()))
}
