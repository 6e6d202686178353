//! `alluvium sql`: runs a single query, a script from stdin, or the interactive shell.

mod completion;
mod execute;
mod format;
mod shell;
mod splitter;
mod type_ahead;

use std::io::{IsTerminal, Read, Write};

use clap::Args;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

pub(super) use self::execute::{DisplayOptions, execute_and_print};
pub(super) use self::format::ResultFormat;
use super::connection::ServerArgs;
use crate::exit::ExitError;
use crate::output::format::OutputFormat;
use server::config::HumanDuration;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
         alluvium sql 'SELECT * FROM phone LIMIT 5'\n  \
         alluvium sql --db home --format parquet 'SELECT * FROM phone' > phone.parquet\n  \
         alluvium sql --format chart 'SELECT time, battery FROM phone'\n  \
         alluvium sql                 open the interactive shell; type \\? for help\n  \
         alluvium sql < report.sql    run a script")]
pub(crate) struct SqlArgs {
    /// SQL to run; if omitted, opens the interactive shell, or reads standard input if it is not a
    /// terminal
    query: Option<String>,

    /// Output format [default: table on a terminal, otherwise csv]
    #[arg(long, value_name = "FORMAT")]
    format: Option<ResultFormat>,

    /// Timeout for each query [default: the server's query timeout]
    #[arg(long, value_name = "DURATION")]
    timeout: Option<HumanDuration>,

    /// Allow reads from any replica, even if a shard has no leader (consistency=stale); the latest
    /// points may be missing
    #[arg(long)]
    stale: bool,

    #[command(flatten)]
    server: ServerArgs,
}

pub(crate) fn run(args: SqlArgs) -> anyhow::Result<()> {
    let is_terminal = std::io::stdout().is_terminal();
    let format = args
        .format
        .unwrap_or_else(|| ResultFormat::Rows(OutputFormat::or_default(None)));

    let mut client = args.server.client()?;
    client.timeout = args.timeout.map(|timeout| timeout.0);
    client.stale = args.stale;
    let runtime = super::client_runtime()?;

    let script = match args.query {
        Some(query) => query,
        None if std::io::stdin().is_terminal() && is_terminal => {
            return shell::run(&runtime, client, format);
        }
        None => {
            let mut script = String::new();
            std::io::stdin().read_to_string(&mut script)?;
            script
        }
    };

    let display = DisplayOptions {
        format,
        expanded: false,
    };

    let statements = splitter::split(script.strip_prefix('\u{feff}').unwrap_or(&script));
    if statements.is_empty() {
        return Err(ExitError::Usage(
            "no query given; pass one as an argument, such as 'SELECT 1'".to_owned(),
        )
        .into());
    }
    if statements.len() > 1 && format.is_binary() {
        let name = format.wire_format().name();
        let count = statements.len();
        let message = format!(
            "{name} output holds a single result, but there are {count} statements; run them \
             separately, or use csv, json or jsonl"
        );
        return Err(ExitError::Usage(message).into());
    }

    exit_on_ctrl_c(&runtime)?;
    for (index, sql) in statements.iter().enumerate() {
        let result = runtime
            .block_on(execute_and_print(
                &client,
                sql,
                display,
                &mut std::io::stdout().lock(),
            ))
            .and_then(|summary| {
                if format.is_rendered() {
                    Ok(writeln!(std::io::stderr(), "{summary}")?)
                } else {
                    Ok(())
                }
            });

        match result {
            Err(error) if super::exit_code(&error).is_none() && index + 1 < statements.len() => {
                let executed = index + 1;
                let total = statements.len();
                return Err(ExitError::Partial(format!(
                    "output closed: only {executed} of {total} statements were run"
                ))
                .into());
            }
            result => result?,
        }
    }

    Ok(())
}

/// Makes Ctrl-C exit the process, even while it is blocked writing to stdout. Exiting closes the
/// connections, which makes the server cancel their queries.
fn exit_on_ctrl_c(runtime: &Runtime) -> std::io::Result<()> {
    let _guard = runtime.enter();
    let mut interrupts = signal(SignalKind::interrupt())?;
    runtime.spawn(async move {
        interrupts.recv().await;
        // Print nothing: stderr may be blocked on the same pipe.
        std::process::exit(ExitError::Interrupted.code().into());
    });
    Ok(())
}
