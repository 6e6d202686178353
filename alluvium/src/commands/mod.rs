//! Command-line interface. Each command has its own module with its flags, logic and output.
//!
//! Data is written to stdout and everything else to stderr. The default subcommand is `serve`.

mod backup;
mod cluster;
mod completions;
mod config;
mod connection;
mod demo;
mod doctor;
mod inspect;
mod issuer;
mod man;
mod serve;
mod simulate;
mod sql;
mod subscribe;
mod tail;
mod token;
mod verify;
mod write;

use std::ffi::{OsStr, OsString};
use std::future::Future;
use std::io::{IsTerminal, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;
use std::time::SystemTime;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use server::node;
use server::telemetry::LoggingError;
use storage::fs::DirLock;

use crate::exit::ExitError;
use crate::output::table::escape_control_chars;

const EXAMPLES: &str = "\
Examples:
  alluvium                              start a node on http://127.0.0.1:2558
  alluvium demo                         explore a simulated fleet in the web console
  curl '127.0.0.1:2558/write?db=home' -d 'phone,device_id=p1 battery=71.5'
  alluvium sql --db home 'SELECT * FROM phone'
  alluvium write --db home points.lp    import line protocol, CSV, JSON or Parquet
  alluvium simulate --points 1000000 --verify
  alluvium cluster dev                  run 3 ingest, 3 storage and 3 query nodes locally

Exit codes: 0 success, 1 failure or corruption found, 2 usage error, 3 server unreachable,
4 partial success, 130 interrupted.";

/// A sharded time-series database for device telemetry: line protocol in, SQL and Parquet out.
#[derive(Debug, Parser)]
#[command(name = "alluvium", version, after_help = EXAMPLES, max_term_width = 110, disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a node (default command)
    Serve(Box<serve::ServeArgs>),
    /// Start a temporary node with a simulated fleet, to explore in the web console
    Demo(demo::DemoArgs),
    /// Run a SQL query, or open the interactive shell
    Sql(sql::SqlArgs),
    /// Print the rows of a table as they are written
    Tail(tail::TailArgs),
    /// Import line protocol, InfluxDB exports, CSV, JSON or Parquet
    Write(Box<write::WriteArgs>),
    /// Store the messages of an MQTT broker or a Kafka cluster
    Subscribe(subscribe::SubscribeArgs),
    /// Generate load from simulated devices and optionally verify the stored data
    Simulate(simulate::SimulateArgs),
    /// Run a local development cluster, or manage a running cluster
    Cluster(cluster::ClusterArgs),
    /// Back up a running node or cluster, or list and verify backups
    Backup(backup::BackupArgs),
    /// Restore a backup as a new node, or one of its databases into a running cluster
    Restore(backup::restore::RestoreArgs),
    /// Export tables as Parquet files for other tools, and keep them up to date
    Export(backup::export::ExportArgs),
    /// Compare a database with its copy in another cluster
    Verify(verify::VerifyArgs),
    /// Inspect manifests, WAL segments and Parquet files
    Inspect(inspect::InspectArgs),
    /// Verify all checksums in the data directory of a stopped node (read-only)
    Doctor(doctor::DoctorArgs),
    /// Create, list, revoke or reset access tokens
    Token(token::TokenArgs),
    /// Manage the issuers of device tokens, and sign such tokens
    Issuer(issuer::IssuerArgs),
    /// Show the effective settings, print the defaults or validate a configuration file
    Config(config::ConfigArgs),
    /// Generate a shell completion script
    Completions(completions::CompletionsArgs),
    /// Generate the man pages
    Man(man::ManArgs),
}

impl Command {
    /// Returns whether the command, or one of its subcommands, creates files in a data directory.
    fn may_write_data_dir(&self) -> bool {
        matches!(
            self,
            Command::Serve(_)
                | Command::Demo(_)
                | Command::Cluster(_)
                | Command::Restore(_)
                | Command::Token(_)
        )
    }
}

/// Parses `argv`, whose first element is the program name, runs the command and returns its exit
/// code.
pub fn run(mut argv: Vec<OsString>) -> ExitCode {
    ignore_empty_no_color();
    move_common_flags_after_subcommand(&mut argv);
    escape_leading_sql_comment(&mut argv);
    if defaults_to_serve(argv.get(1).map(OsString::as_os_str)) {
        argv.insert(1.min(argv.len()), "serve".into());
    }

    let matches = server::config::ignore_empty_env(command_line()).try_get_matches_from(&argv);
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => {
            // Printing fails only if the output stream is closed.
            let _ = match invalid_env_variable(&error, &argv) {
                Some(EnvFlag { flag, variable }) => {
                    let text = error.render().to_string().replace(
                        &format!("'{flag}'"),
                        &format!("the environment variable {variable}"),
                    );
                    write!(std::io::stderr(), "{text}")
                }
                None => error.print(),
            };
            return ExitCode::from(if error.use_stderr() { 2 } else { 0 });
        }
    };

    if cli.command.may_write_data_dir() {
        node::create_files_for_owner_only();
    }
    let result = match cli.command {
        Command::Serve(args) => serve::run(&args, &argv),
        Command::Demo(args) => client_runtime().and_then(|r| r.block_on(demo::run(args))),
        Command::Sql(args) => sql::run(args),
        Command::Tail(args) => client_runtime().and_then(|runtime| {
            let result = runtime.block_on(tail::run(args));
            // Do not wait for a blocking write to a full pipe.
            runtime.shutdown_background();
            result
        }),
        Command::Write(args) => client_runtime().and_then(|runtime| {
            let result = runtime.block_on(write::run(*args));
            // Do not wait for a blocking read of a terminal or pipe, which may never return.
            runtime.shutdown_background();
            result
        }),
        Command::Subscribe(args) => client_runtime().and_then(|r| r.block_on(subscribe::run(args))),
        Command::Simulate(args) => client_runtime().and_then(|runtime| {
            let result = runtime.block_on(simulate::run(args));
            // Do not wait for the blocking task that may still be generating lines for `--out`.
            runtime.shutdown_background();
            result
        }),
        Command::Cluster(args) => cluster::run(args),
        Command::Backup(args) => client_runtime().and_then(|r| r.block_on(backup::run(args))),
        Command::Restore(args) => {
            client_runtime().and_then(|r| r.block_on(backup::restore::run(args, &argv)))
        }
        Command::Export(args) => {
            client_runtime().and_then(|r| r.block_on(backup::export::run(args)))
        }
        Command::Verify(args) => client_runtime().and_then(|r| r.block_on(verify::run(args))),
        Command::Inspect(args) => inspect::run(&args),
        Command::Doctor(args) => doctor::run(&args),
        Command::Token(args) => token::run(args),
        Command::Issuer(args) => client_runtime().and_then(|r| r.block_on(issuer::run(args))),
        Command::Config(args) => config::run(&args, &argv),
        Command::Completions(args) => completions::run(&args),
        Command::Man(args) => man::run(&args),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report_error(&error),
    }
}

/// Treats an empty `NO_COLOR` as unset, as no-color.org specifies. clap does this already, but the
/// `console` crate, which colors all other output, does not.
fn ignore_empty_no_color() {
    let env_equals =
        |name: &str, value: &str| std::env::var_os(name).is_some_and(|set| set == value);
    if env_equals("NO_COLOR", "") && !env_equals("CLICOLOR", "0") && !console::is_dumb() {
        console::set_colors_enabled(console::colors_enabled() || std::io::stdout().is_terminal());
        console::set_colors_enabled_stderr(
            console::colors_enabled_stderr() || std::io::stderr().is_terminal(),
        );
    }
}

/// Returns the complete clap definition, used for completions, man pages and loading settings.
fn command_line() -> clap::Command {
    Cli::command()
}

/// A flag whose value came from the environment.
struct EnvFlag {
    /// The flag as clap prints it.
    flag: String,
    /// Name of its environment variable.
    variable: String,
}

/// Returns the flag with the invalid value, if that value came from the environment. clap's message
/// names the flag in either case.
fn invalid_env_variable(error: &clap::Error, argv: &[OsString]) -> Option<EnvFlag> {
    if !matches!(
        error.kind(),
        ErrorKind::InvalidValue | ErrorKind::ValueValidation
    ) {
        return None;
    }

    let ContextValue::String(flag) = error.get(ContextKind::InvalidArg)? else {
        return None;
    };
    let name = flag.strip_prefix("--")?.split([' ', '=']).next()?;
    let matches_flag = |arg: &OsString| {
        arg.to_string_lossy()
            .strip_prefix("--")
            .is_some_and(|rest| rest.split('=').next() == Some(name))
    };
    if argv.iter().any(matches_flag) {
        return None;
    }

    let mut commands = vec![command_line()];
    while let Some(command) = commands.pop() {
        let variable = command
            .get_arguments()
            .find(|arg| arg.get_long() == Some(name))
            .and_then(clap::Arg::get_env);
        if let Some(variable) = variable.filter(|variable| std::env::var_os(variable).is_some()) {
            return Some(EnvFlag {
                flag: flag.clone(),
                variable: variable.to_string_lossy().into_owned(),
            });
        }
        commands.extend(command.get_subcommands().cloned());
    }
    None
}

/// Rewrites `--url U cluster status` to `cluster status --url U`, because these flags are defined
/// on the subcommands.
fn move_common_flags_after_subcommand(argv: &mut [OsString]) {
    let mut flags_end = 1;
    while let Some(arg) = argv.get(flags_end).map(|arg| arg.to_string_lossy())
        && ["--url", "--db", "--token", "--format"]
            .contains(&arg.split('=').next().unwrap_or_default())
    {
        flags_end += if arg.contains('=') { 1 } else { 2 };
    }
    let all = command_line();
    let mut command = &all;
    let mut command_end = flags_end;
    while let Some(inner) = argv
        .get(command_end)
        .and_then(|arg| command.find_subcommand(arg))
    {
        (command, command_end) = (inner, command_end + 1);
    }
    if let Some(args) = argv.get_mut(1..command_end) {
        args.rotate_left(flags_end - 1);
    }
}

/// Prepends a space to a query that starts with a `--` comment, so that clap does not parse it as a
/// flag. Example: `alluvium sql "$(cat report.sql)"`.
fn escape_leading_sql_comment(argv: &mut [OsString]) {
    if argv.get(1).is_none_or(|command| command != "sql") {
        return;
    }
    for arg in argv {
        let Some(text) = arg
            .to_str()
            .filter(|text| text.starts_with("--") && text.contains('\n'))
        else {
            continue;
        };
        // The value of a real flag such as `--token=...` may also contain a newline.
        if text
            .split('=')
            .next()
            .is_some_and(|name| name.contains(char::is_whitespace))
        {
            *arg = format!(" {text}").into();
        }
    }
}

fn defaults_to_serve(first: Option<&OsStr>) -> bool {
    match first.map(|arg| arg.to_string_lossy()) {
        None => true,
        Some(arg) => {
            arg.starts_with('-') && !["-h", "--help", "-V", "--version"].contains(&arg.as_ref())
        }
    }
}

/// Locks the data directory of a stopped node. Fails instead of creating a missing directory.
fn lock_stopped_data_dir(dir: &Path) -> anyhow::Result<DirLock> {
    if !dir.join("identity").is_file() {
        let message = format!(
            "{} is not an alluvium data directory; specify one with --data-dir DIR",
            dir.display()
        );
        return Err(ExitError::Failed(message).into());
    }
    ensure_owner_keeps_access(&dir.join("identity"))?;
    Ok(DirLock::acquire(dir)?)
}

/// Fails if this process runs as root and `path` belongs to another user, whose node could not open
/// the new files.
fn ensure_owner_keeps_access(path: &Path) -> Result<(), ExitError> {
    let owner = path.metadata().map_or(0, |metadata| metadata.uid());
    if owner == 0 || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    Err(ExitError::Failed(format!(
        "{} belongs to user {owner}, who could not open files that root creates; run this command \
         with sudo -u '#{owner}'",
        path.display()
    )))
}

fn client_runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?)
}

/// Signals that arrive within this window count as one.
const SIGNAL_DEBOUNCE: Duration = Duration::from_millis(100);

/// Handlers for SIGINT and SIGTERM. Once they are installed, neither signal terminates the process.
struct ShutdownSignals {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
}

impl ShutdownSignals {
    fn install() -> anyhow::Result<ShutdownSignals> {
        use tokio::signal::unix::{SignalKind, signal};
        Ok(ShutdownSignals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// Waits for a second signal. Duplicates of the first one are ignored, because supervisors
    /// often signal both a process and its process group.
    async fn wait_for_second_signal(&mut self) {
        let duplicates = async {
            loop {
                self.next().await;
            }
        };
        let _: Result<(), _> = tokio::time::timeout(SIGNAL_DEBOUNCE, duplicates).await;
        self.next().await;
    }

    /// Waits for the next signal and returns its name.
    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// Runs `work` until it completes or SIGINT or SIGTERM arrives. A signal drops the future, which
/// closes its connections and makes the server cancel their requests.
async fn interruptible<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut signals = ShutdownSignals::install()?;
    tokio::select! {
        result = work => result,
        _ = signals.next() => Err(ExitError::Interrupted.into()),
    }
}

/// Prints a line and ignores a broken pipe. Used by commands whose exit code matters more than
/// their output.
fn print_line(mut out: impl Write, line: &str) -> std::io::Result<()> {
    match writeln!(out, "{line}") {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

/// Prints a command's error and returns the corresponding exit code.
fn report_error(error: &anyhow::Error) -> ExitCode {
    let Some(code) = exit_code(error) else {
        return ExitCode::SUCCESS;
    };
    // Stderr may be closed too, in which case the error cannot be reported.
    let _ = writeln!(
        std::io::stderr(),
        "{} {}",
        console::style("error:").for_stderr().red().bold(),
        format_error_chain(error)
    );
    ExitCode::from(code)
}

/// Formats an error and its causes, omitting causes that the message already contains. A failed
/// request is followed by its hint.
///
/// Control characters are escaped because the message may quote untrusted input.
fn format_error_chain(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for message in error.chain().map(ToString::to_string) {
        if text.is_empty() {
            text = message;
        } else if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
    }
    let request_error = error.chain().find_map(|cause| cause.downcast_ref());
    if let Some(hint) = request_error.and_then(connection::error_hint) {
        text = format!("{text}\n  hint: {hint}");
    }
    text.split('\n')
        .map(escape_control_chars)
        .collect::<Vec<_>>()
        .join("\n")
}

/// Returns the exit code for `error`, or `None` for a broken pipe, which is not a failure.
fn exit_code(error: &anyhow::Error) -> Option<u8> {
    for cause in error.chain() {
        if let Some(exit) = cause.downcast_ref::<ExitError>() {
            return Some(exit.code());
        }
        if cause.is::<server::config::Error>()
            || matches!(
                cause.downcast_ref(),
                Some(LoggingError::InvalidFilter { .. })
            )
            || cause
                .downcast_ref::<node::Error>()
                .is_some_and(node::Error::is_config_error)
            || cause
                .downcast_ref()
                .is_some_and(import::Error::is_usage_error)
        {
            return Some(2);
        }

        match cause.downcast_ref::<client::Error>() {
            Some(
                client::Error::Unreachable { .. } | client::Error::UntrustedCertificate { .. },
            ) => return Some(3),
            Some(
                client::Error::InvalidUrl { .. }
                | client::Error::InvalidCaFile { .. }
                | client::Error::NoSystemCa,
            ) => return Some(2),
            _ => {}
        }

        if cause
            .downcast_ref::<std::io::Error>()
            .is_some_and(|e| e.kind() == std::io::ErrorKind::BrokenPipe)
        {
            return None;
        }
    }

    Some(1)
}

/// Returns the wall-clock time in nanoseconds since the Unix epoch.
#[expect(
    clippy::disallowed_methods,
    reason = "the CLI is allowed to read the wall clock"
)]
fn now_ns() -> i64 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |since| since.as_nanos() as i64)
}

/// Returns a random ID for this run.
#[expect(
    clippy::disallowed_methods,
    reason = "the CLI is allowed to use OS randomness"
)]
fn random_run_id() -> u128 {
    rand::random()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_map_to_exit_codes() {
        let unreachable = || client::Error::Unreachable {
            url: String::new(),
            reason: String::new(),
        };
        let missing_table = import::Error::Read {
            input: String::new(),
            source: Box::new(import::Error::MissingTable { format: "CSV" }),
        };
        let broken_pipe = std::io::Error::from(std::io::ErrorKind::BrokenPipe);

        for (error, code) in [
            (anyhow::anyhow!("something"), Some(1)),
            (
                server::config::load_isolated(&[("shards", "0")])
                    .unwrap_err()
                    .into(),
                Some(2),
            ),
            (
                anyhow::Error::from(ExitError::Partial(String::new())).context("more"),
                Some(4),
            ),
            (anyhow::Error::from(unreachable()), Some(3)),
            (import::Error::from(unreachable()).into(), Some(3)),
            (::backup::Error::from(unreachable()).into(), Some(3)),
            (missing_table.into(), Some(2)),
            (
                anyhow::Error::from(broken_pipe).context("could not print"),
                None,
            ),
        ] {
            assert_eq!(exit_code(&error), code, "{error:#}");
        }
    }

    #[test]
    fn common_flags_may_precede_the_subcommand() {
        for (input, expected) in [
            (
                "alluvium --url u --token=t cluster status --format json",
                "alluvium cluster status --url u --token=t --format json",
            ),
            (
                "alluvium --db sql sql -- --db",
                "alluvium sql --db sql -- --db",
            ),
            ("alluvium --listen a", "alluvium --listen a"),
            ("alluvium --url", "alluvium --url"),
            ("alluvium", "alluvium"),
        ] {
            let mut argv: Vec<OsString> = input.split(' ').map(Into::into).collect();
            move_common_flags_after_subcommand(&mut argv);
            assert_eq!(argv.join(OsStr::new(" ")), expected);
        }
    }

    #[test]
    fn error_cause_is_printed_once() {
        let cause = || std::io::Error::other("disk full");
        assert_eq!(
            format_error_chain(&anyhow::Error::from(cause()).context("could not write x")),
            "could not write x: disk full"
        );
        assert_eq!(
            format_error_chain(
                &anyhow::Error::from(cause()).context("could not write x: disk full\n  take y")
            ),
            "could not write x: disk full\n  take y"
        );
    }

    #[test]
    fn wrapped_request_error_keeps_its_hint() {
        let error = import::Error::from(client::Error::NoSystemCa);
        assert_eq!(
            format_error_chain(&error.into()),
            "no system CA certificates found\n  hint: specify them with --ca-file FILE"
        );
    }

    #[test]
    fn control_characters_in_errors_are_escaped() {
        assert_eq!(
            format_error_chain(&anyhow::anyhow!("no table \u{1b}[31m\n  \\d lists them")),
            "no table \\u{1b}[31m\n  \\d lists them"
        );
    }

    #[test]
    fn clap_definition_is_valid() {
        command_line().debug_assert();
    }

    #[test]
    fn every_help_has_examples_that_fit_80_columns() {
        let mut commands = vec![command_line()];
        while let Some(command) = commands.pop() {
            let help = command
                .get_after_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            assert!(
                help.starts_with("Examples:\n  alluvium"),
                "{}: {help}",
                command.get_name()
            );
            // A description follows two spaces and may wrap. The command itself must fit, since
            // users copy it.
            for line in help.lines().filter_map(|line| line.strip_prefix("  ")) {
                let copied = line.split("  ").next().unwrap_or_default();
                assert!(copied.chars().count() + 2 <= 80, "{copied}");
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }

    #[test]
    fn flags_without_a_subcommand_default_to_serve() {
        for (arg, serves) in [
            (None, true),
            (Some("--listen"), true),
            (Some("--help"), false),
            (Some("-V"), false),
            (Some("sql"), false),
        ] {
            assert_eq!(defaults_to_serve(arg.map(OsStr::new)), serves, "{arg:?}");
        }
    }
}
