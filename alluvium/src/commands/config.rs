//! `alluvium config show|default|check`: prints the effective settings with their sources, prints a
//! default configuration file, or validates a file.

use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};

use crate::exit::ExitError;
use server::config::{self, EffectiveSetting, LoadedConfig, MemoryBudgets, Settings};

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
         alluvium config show\n  \
         alluvium config default > alluvium.toml\n  \
         alluvium config check alluvium.toml")]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    command: Option<ConfigCommand>,
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Print the effective value and source of every setting, and the division of memory; accepts
    /// the same flags as 'serve'
    Show(Box<ShowArgs>),
    /// Print a configuration file with every setting commented out at its default value
    #[command(after_help = "Examples:\n  alluvium config default > alluvium.toml")]
    Default,
    /// Validate a configuration file without starting a node
    Check(CheckArgs),
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
         alluvium config show\n  \
         ALLUVIUM_SHARDS=4 alluvium config show --listen 127.0.0.1:0 --format json")]
struct ShowArgs {
    /// Configuration file [default: ./alluvium.toml or /etc/alluvium/alluvium.toml, if present]
    #[arg(long, env = "ALLUVIUM_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,

    /// Output format
    #[arg(long, value_name = "toml|json", default_value = "toml")]
    format: ShowFormat,

    #[command(flatten)]
    settings: Settings,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ShowFormat {
    Toml,
    Json,
}

#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  alluvium config check\n  alluvium config check /etc/alluvium/alluvium.toml"
)]
struct CheckArgs {
    /// Configuration file to validate [default: ./alluvium.toml or /etc/alluvium/alluvium.toml]
    file: Option<PathBuf>,

    /// Alternative to the positional argument, for consistency with 'serve'
    #[arg(long, env = "ALLUVIUM_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
}

pub(crate) fn run(args: &ConfigArgs, argv: &[OsString]) -> anyhow::Result<()> {
    match &args.command {
        None => {
            let file = std::env::var_os("ALLUVIUM_CONFIG").filter(|path| !path.is_empty());
            let loaded = config::load_without_flags(file.as_ref().map(Path::new))?;
            Ok(write!(std::io::stdout(), "{}", format_toml(&loaded))?)
        }
        Some(ConfigCommand::Show(args)) => show(args, argv),
        Some(ConfigCommand::Default) => {
            Ok(write!(std::io::stdout(), "{}", config::default_file())?)
        }
        Some(ConfigCommand::Check(args)) => check(args, argv),
    }
}

fn show(args: &ShowArgs, argv: &[OsString]) -> anyhow::Result<()> {
    let loaded = config::load(
        &super::command_line(),
        argv,
        &["config", "show"],
        args.config.as_deref(),
    )?;
    let text = match args.format {
        ShowFormat::Toml => format_toml(&loaded),
        ShowFormat::Json => format_json(&loaded)?,
    };
    Ok(std::io::stdout().write_all(text.as_bytes())?)
}

/// Formats the settings as a valid `alluvium.toml`, with their sources as aligned comments.
fn format_toml(loaded: &LoadedConfig) -> String {
    let lines: Vec<String> = loaded.effective.iter().map(format_toml_line).collect();
    let widest = lines.iter().map(String::len).max().unwrap_or(0);
    loaded
        .effective
        .iter()
        .zip(lines)
        .map(|(setting, line)| format!("{line:widest$}  # {}\n", setting.source))
        .chain([format_memory_division(&loaded.settings)])
        .collect()
}

/// Formats the memory budgets as a block of comments.
fn format_memory_division(settings: &Settings) -> String {
    let budgets = MemoryBudgets::new(settings);
    let parts = budgets.parts().into_iter().filter(|(_, bytes)| *bytes > 0);
    let rows: String = parts
        .chain([("total", budgets.total())])
        .map(|(name, bytes)| format!("# {:>8} MiB  {name}\n", bytes.div_ceil(1 << 20)))
        .collect();
    format!("\n# Division of memory_bytes, for all shards together:\n{rows}")
}

fn format_toml_line(setting: &EffectiveSetting) -> String {
    if config::is_secret(&setting.key) && !setting.value.is_empty() {
        // Print a comment, because a redacted placeholder would be read back as the secret itself.
        format!("# {} is set", setting.key)
    } else {
        format!("{} = {}", setting.key, config::toml_value(&setting.value))
    }
}

fn format_json(loaded: &LoadedConfig) -> anyhow::Result<String> {
    let settings: Vec<_> = loaded
        .effective
        .iter()
        .map(
            |s| serde_json::json!({"key": s.key, "value": s.value, "origin": s.source.to_string()}),
        )
        .collect();
    Ok(serde_json::to_string_pretty(&settings)? + "\n")
}

fn check(args: &CheckArgs, argv: &[OsString]) -> anyhow::Result<()> {
    // Only the flag conflicts with the positional argument. `ALLUVIUM_CONFIG` may be set for
    // `serve` and point to a different file.
    let is_flag = |arg: &OsString| arg.to_string_lossy().split('=').next() == Some("--config");
    if let Some(file) = args.file.as_ref().filter(|_| argv.iter().any(is_flag)) {
        return Err(ExitError::Usage(format!(
            "only one file can be checked at a time; pass either {} or --config",
            file.display()
        ))
        .into());
    }

    let loaded = config::load_file_only(args.file.as_deref().or(args.config.as_deref()))?;
    let Some(file) = &loaded.file else {
        return Err(ExitError::Usage(format!(
            "no configuration file found; pass a path or create one of: {}",
            config::DEFAULT_FILES.join(", ")
        ))
        .into());
    };

    // Seed nodes are often set in the service's environment, while the file is shared by all nodes.
    let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    if !is_set("ALLUVIUM_JOIN") && !is_set("ALLUVIUM_BOOTSTRAP_EXPECT") {
        super::serve::ensure_cluster_is_discoverable(&loaded.settings)?;
    }
    server::node::validate_config(&loaded)?;

    let set_count = loaded
        .effective
        .iter()
        .filter(|s| matches!(s.source, config::SettingSource::File(_)))
        .count();
    writeln!(
        std::io::stderr(),
        "{} is valid ({set_count} of {} settings set)",
        file.display(),
        loaded.effective.len()
    )?;
    Ok(())
}
