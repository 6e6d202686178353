//! The command line: one file per command, with its flags, its work and its printing.
//!
//! Data goes to standard output, everything else to standard error. Without a subcommand the program serves.

mod cluster;
mod completions;
mod config;
mod demo;
mod doctor;
mod inspect;
mod rows;
mod serve;
mod simulate;
mod sql;
mod token;
mod write;

use std::ffi::{OsStr, OsString};
use std::future::Future;
use std::io::{IsTerminal, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use storage::disk::DirLock;

use crate::client;
use crate::exit::Exit;
use crate::node;
use crate::print::printable;

const EXAMPLES: &str = "\
Examples:
  alluvium                                    a node in ./alluvium-data on http://127.0.0.1:2558
  alluvium demo                               see all of it in half a minute
  curl '127.0.0.1:2558/write?db=home' -d 'phone,device_id=p1 battery=71.5'
  alluvium sql --db home 'SELECT * FROM phone'
  alluvium write --db home points.lp          send files of line protocol
  alluvium simulate --points 1000000 --verify
  alluvium cluster dev                        3 ingest, 3 storage and 3 query nodes on this machine

Exit codes: 0 done, 1 failed or damage found, 2 wrong usage, 3 server not reachable, 4 done in part, 130 interrupted.";

/// A sharded time-series database for device telemetry: line protocol in, SQL and Parquet out.
#[derive(Debug, Parser)]
#[command(name = "alluvium", version, after_help = EXAMPLES, max_term_width = 110, disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a node (the default)
    Serve(Box<serve::ServeArgs>),
    /// See all of it in half a minute: devices write, SQL answers, every point is checked
    Demo(demo::DemoArgs),
    /// Run one query, or open the shell when none is given
    Sql(sql::SqlArgs),
    /// Send line protocol from files or standard input
    Write(write::WriteArgs),
    /// Play a fleet of devices that writes and can check what it wrote
    Simulate(simulate::SimulateArgs),
    /// Start a whole cluster on this machine, look at and change a running one
    Cluster(cluster::ClusterArgs),
    /// Print what a file of a data directory holds and whether its checksums are right
    Inspect(inspect::InspectArgs),
    /// Check every checksum of a stopped data directory; changes nothing
    Doctor(doctor::DoctorArgs),
    /// Make, list, revoke access tokens; get in again without one
    Token(token::TokenArgs),
    /// Show the settings in effect, print a default file, check a file
    Config(config::ConfigArgs),
    /// Print the completion script for a shell
    Completions(completions::CompletionsArgs),
}

/// Runs the command of the arguments; the first one is the program's name.
pub fn run(mut argv: Vec<OsString>) -> ExitCode {
    forget_empty_no_color();
    move_common_flags_behind_the_command(&mut argv);
    take_no_comment_for_a_flag(&mut argv);
    if serves_by_default(argv.get(1).map(OsString::as_os_str)) {
        argv.insert(1.min(argv.len()), "serve".into());
    }
    let matches = crate::config::without_empty_variables(command_line()).try_get_matches_from(&argv);
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => {
            // Printing fails only when nobody listens any more.
            let _ = match variable_behind(&error, &argv) {
                Some((flag, variable)) => {
                    let text = error.render().to_string().replace(&format!("'{flag}'"), &format!("the environment variable {variable}"));
                    write!(std::io::stderr(), "{text}")
                }
                None => error.print(),
            };
            return ExitCode::from(if error.use_stderr() { 2 } else { 0 });
        }
    };
    let done = match cli.command {
        Command::Serve(args) => serve::run(&args, &argv),
        Command::Demo(args) => client_runtime().and_then(|r| r.block_on(demo::run(args))),
        Command::Sql(args) => sql::run(args),
        Command::Write(args) => client_runtime().and_then(|runtime| {
            let done = runtime.block_on(write::run(args));
            // A read of a terminal or a pipe may never return, and nobody waits for it any more.
            runtime.shutdown_background();
            done
        }),
        Command::Simulate(args) => client_runtime().and_then(|runtime| {
            let done = runtime.block_on(simulate::run(args));
            // Lines for a file may still be made, and nobody waits for them any more.
            runtime.shutdown_background();
            done
        }),
        Command::Cluster(args) => cluster::run(args),
        Command::Inspect(args) => inspect::run(&args),
        Command::Doctor(args) => doctor::run(&args),
        Command::Token(args) => token::run(args),
        Command::Config(args) => config::run(&args, &argv),
        Command::Completions(args) => completions::run(&args),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report(&error),
    }
}

/// An empty `NO_COLOR` is none (no-color.org). clap knows that, and `console`, which the others ask, takes it for one.
fn forget_empty_no_color() {
    let is = |name: &str, value: &str| std::env::var_os(name).is_some_and(|set| set == value);
    if is("NO_COLOR", "") && !is("CLICOLOR", "0") && !console::is_dumb() {
        console::set_colors_enabled(console::colors_enabled() || std::io::stdout().is_terminal());
        console::set_colors_enabled_stderr(console::colors_enabled_stderr() || std::io::stderr().is_terminal());
    }
}

/// The whole command line, for completion scripts and for reading settings.
fn command_line() -> clap::Command {
    Cli::command()
}

/// What clap calls the flag of a wrong value, and the variable that the value came from: clap blames the flag either way.
fn variable_behind(error: &clap::Error, argv: &[OsString]) -> Option<(String, String)> {
    if !matches!(error.kind(), ErrorKind::InvalidValue | ErrorKind::ValueValidation) {
        return None;
    }
    let ContextValue::String(flag) = error.get(ContextKind::InvalidArg)? else { return None };
    let name = flag.strip_prefix("--")?.split([' ', '=']).next()?;
    let given = |word: &OsString| word.to_string_lossy().strip_prefix("--").is_some_and(|rest| rest.split('=').next() == Some(name));
    if argv.iter().any(given) {
        return None;
    }
    let mut commands = vec![command_line()];
    while let Some(command) = commands.pop() {
        let variable = command.get_arguments().find(|arg| arg.get_long() == Some(name)).and_then(clap::Arg::get_env);
        if let Some(variable) = variable.filter(|variable| std::env::var_os(variable).is_some()) {
            return Some((flag.clone(), variable.to_string_lossy().into_owned()));
        }
        commands.extend(command.get_subcommands().cloned());
    }
    None
}

/// Makes `--url U cluster status` of the same meaning as `cluster status --url U`: the flags belong to the commands that have them.
fn move_common_flags_behind_the_command(argv: &mut [OsString]) {
    let mut flags_end = 1;
    while let Some(word) = argv.get(flags_end).map(|word| word.to_string_lossy())
        && ["--url", "--db", "--token", "--format"].contains(&word.split('=').next().unwrap_or_default())
    {
        flags_end += if word.contains('=') { 1 } else { 2 };
    }
    let all = command_line();
    let (mut command, mut command_end) = (&all, flags_end);
    while let Some(inner) = argv.get(command_end).and_then(|word| command.find_subcommand(word)) {
        (command, command_end) = (inner, command_end + 1);
    }
    if let Some(words) = argv.get_mut(1..command_end) {
        words.rotate_left(flags_end - 1);
    }
}

/// A query may begin with a comment, as in `alluvium sql "$(cat report.sql)"`: a space before it tells it from a flag.
fn take_no_comment_for_a_flag(argv: &mut [OsString]) {
    if argv.get(1).is_none_or(|command| command != "sql") {
        return;
    }
    for word in argv {
        let Some(text) = word.to_str().filter(|text| text.starts_with("--") && text.contains('\n')) else { continue };
        // The value of `--token=…` may end with a line's end.
        if text.split('=').next().is_some_and(|name| name.contains(char::is_whitespace)) {
            *word = format!(" {text}").into();
        }
    }
}

fn serves_by_default(first: Option<&OsStr>) -> bool {
    match first.map(|word| word.to_string_lossy()) {
        None => true,
        Some(word) => word.starts_with('-') && !["-h", "--help", "-V", "--version"].contains(&word.as_ref()),
    }
}

/// Takes the data directory of a stopped node; a mistyped one is not made.
fn take_stopped(dir: &Path) -> anyhow::Result<DirLock> {
    if !dir.join("identity").is_file() {
        let why = format!("{} is no data directory of alluvium; --data-dir DIR names one", dir.display());
        return Err(Exit::Failed(why).into());
    }
    Ok(DirLock::take(dir)?)
}

fn client_runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_multi_thread().enable_all().build()?)
}

/// Signals so close to each other are one.
const TOGETHER: Duration = Duration::from_millis(100);

/// Ctrl-C and SIGTERM, listened to from now on: neither ends the process by itself any more.
struct ToldToEnd {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
}

impl ToldToEnd {
    fn listen() -> anyhow::Result<ToldToEnd> {
        use tokio::signal::unix::{SignalKind, signal};
        Ok(ToldToEnd { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Returns when another one comes. What ends a process often tells its whole group too: those that come with the first are it.
    async fn another(&mut self) {
        let together = async {
            loop {
                self.next().await;
            }
        };
        let _: Result<(), _> = tokio::time::timeout(TOGETHER, together).await;
        self.next().await;
    }

    /// Returns with the signal's name when one comes.
    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// Runs to the end or until Ctrl-C or SIGTERM, which drop the work: its connections close, and the server cancels what they asked.
async fn interruptible<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut signals = ToldToEnd::listen()?;
    tokio::select! {
        done = work => done,
        _ = signals.next() => Err(Exit::Interrupted.into()),
    }
}

/// Prints a line of a command whose exit code counts for more than its words: a reader that has gone away is no reason to end.
fn say(mut out: impl Write, line: &str) -> std::io::Result<()> {
    match writeln!(out, "{line}") {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        said => said,
    }
}

/// Prints why a command failed and gives its exit code.
fn report(error: &anyhow::Error) -> ExitCode {
    let Some(code) = exit_code(error) else { return ExitCode::SUCCESS };
    // Standard error may be closed too; then there is nobody left to tell.
    let _ = writeln!(std::io::stderr(), "{} {}", console::style("error:").for_stderr().red().bold(), told(error));
    ExitCode::from(code)
}

/// An error with its causes, but for those that it has told already.
///
/// It may quote what others have written: a terminal must not obey that.
fn told(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for words in error.chain().map(ToString::to_string) {
        match text.is_empty() {
            true => text = words,
            false if !text.contains(&words) => text = format!("{text}: {words}"),
            false => {}
        }
    }
    text.split('\n').map(printable).collect::<Vec<_>>().join("\n")
}

/// `None` where the reader of standard output went away, which is no failure.
fn exit_code(error: &anyhow::Error) -> Option<u8> {
    for cause in error.chain() {
        if let Some(exit) = cause.downcast_ref::<Exit>() {
            return Some(exit.code());
        }
        if cause.downcast_ref::<node::Error>().is_some_and(node::Error::is_of_settings) {
            return Some(2);
        }
        match cause.downcast_ref::<client::Error>() {
            Some(client::Error::Unreachable { .. } | client::Error::Untrusted { .. }) => return Some(3),
            Some(client::Error::BadAddress { .. } | client::Error::Tls(_)) => return Some(2),
            _ => {}
        }
        if cause.downcast_ref::<std::io::Error>().is_some_and(|e| e.kind() == std::io::ErrorKind::BrokenPipe) {
            return None;
        }
    }
    Some(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_end_has_its_exit_code() {
        let unreachable = client::Error::Unreachable { url: String::new(), why: String::new() };
        let gone = std::io::Error::from(std::io::ErrorKind::BrokenPipe);
        for (error, code) in [
            (anyhow::anyhow!("something"), Some(1)),
            (anyhow::Error::from(Exit::Partly(String::new())).context("more"), Some(4)),
            (anyhow::Error::from(unreachable), Some(3)),
            (anyhow::Error::from(gone).context("could not print"), None),
        ] {
            assert_eq!(exit_code(&error), code, "{error:#}");
        }
    }

    #[test]
    fn common_flags_may_stand_before_the_command() {
        for (given, meant) in [
            ("alluvium --url u --token=t cluster status --format json", "alluvium cluster status --url u --token=t --format json"),
            ("alluvium --db sql sql -- --db", "alluvium sql --db sql -- --db"),
            ("alluvium --listen a", "alluvium --listen a"),
            ("alluvium --url", "alluvium --url"),
            ("alluvium", "alluvium"),
        ] {
            let mut argv: Vec<OsString> = given.split(' ').map(Into::into).collect();
            move_common_flags_behind_the_command(&mut argv);
            assert_eq!(argv.join(OsStr::new(" ")), meant);
        }
    }

    #[test]
    fn a_cause_is_told_once() {
        let cause = || std::io::Error::other("no room");
        assert_eq!(told(&anyhow::Error::from(cause()).context("could not write x")), "could not write x: no room");
        assert_eq!(
            told(&anyhow::Error::from(cause()).context("could not write x: no room\n  take y")),
            "could not write x: no room\n  take y"
        );
    }

    #[test]
    fn a_terminal_obeys_nothing_that_an_error_quotes() {
        assert_eq!(told(&anyhow::anyhow!("no table \u{1b}[31m\n  \\d lists them")), "no table \\u{1b}[31m\n  \\d lists them");
    }

    #[test]
    fn the_command_line_is_consistent() {
        command_line().debug_assert();
    }

    #[test]
    fn every_help_has_examples_that_fit_80_columns() {
        let mut commands = vec![command_line()];
        while let Some(command) = commands.pop() {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.starts_with("Examples:\n  alluvium"), "{}: {help}", command.get_name());
            // What a command does stands behind two spaces and may be wrapped; the command itself is copied.
            for line in help.lines().filter_map(|line| line.strip_prefix("  ")) {
                let copied = line.split("  ").next().unwrap_or_default();
                assert!(copied.chars().count() + 2 <= 80, "{copied}");
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }

    #[test]
    fn flags_without_a_command_belong_to_serve() {
        for (word, serves) in [(None, true), (Some("--listen"), true), (Some("--help"), false), (Some("-V"), false), (Some("sql"), false)] {
            assert_eq!(serves_by_default(word.map(OsStr::new)), serves, "{word:?}");
        }
    }
}
