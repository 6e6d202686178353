//! `alluvium completions SHELL`: generates a shell completion script from the clap definition.

use clap::Args;
use clap_complete::Shell;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
         alluvium completions bash > /etc/bash_completion.d/alluvium\n  \
         alluvium completions zsh > ~/.zfunc/_alluvium\n  \
         alluvium completions fish > ~/.config/fish/completions/alluvium.fish")]
pub(crate) struct CompletionsArgs {
    /// Shell to generate the script for
    shell: Shell,
}

pub(crate) fn run(args: &CompletionsArgs) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(
        args.shell,
        &mut super::command_line(),
        "alluvium",
        &mut script,
    );
    std::io::Write::write_all(&mut std::io::stdout(), &script)?;
    Ok(())
}
