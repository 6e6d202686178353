//! `alluvium sql`: one query, a script from standard input, or the shell.

mod ask;
mod completion;
mod shell;
mod statement;
mod typed_ahead;

use std::io::{IsTerminal, Read, Write};

use clap::Args;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

pub(super) use self::ask::{Look, ask};
use super::rows::Format;
use crate::client::{Client, ServerArgs};
use crate::config::Span;
use crate::exit::Exit;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  alluvium sql 'SELECT * FROM phone LIMIT 5'\n  \
    alluvium sql --db home --format parquet 'SELECT * FROM phone' > phone.parquet\n  \
    alluvium sql                                 the shell; \\? tells what it knows\n  \
    alluvium sql < report.sql")]
pub(super) struct SqlArgs {
    /// The query; without it the shell opens, or standard input is read when it is no terminal
    query: Option<String>,

    /// How rows are printed [default: table on a terminal, csv otherwise]
    #[arg(long, value_name = "FORMAT")]
    format: Option<Format>,

    /// How long each query may take [default: as long as the server gives it]
    #[arg(long, value_name = "TIME")]
    timeout: Option<Span>,

    /// Read any replica, also where a shard has no leader (consistency=stale); the newest points may be missing
    #[arg(long)]
    stale: bool,

    #[command(flatten)]
    server: ServerArgs,
}

pub(super) fn run(args: SqlArgs) -> anyhow::Result<()> {
    let terminal = std::io::stdout().is_terminal();
    let format = Format::or_usual(args.format);
    let mut client = Client::new(&args.server)?;
    client.timeout = args.timeout.map(|timeout| timeout.0);
    client.stale = args.stale;
    let runtime = super::client_runtime()?;
    let script = match args.query {
        Some(query) => query,
        None if std::io::stdin().is_terminal() && terminal => return shell::run(&runtime, client, format),
        None => {
            let mut script = String::new();
            std::io::stdin().read_to_string(&mut script)?;
            script
        }
    };
    let look = Look { format, expanded: false };
    let statements = statement::split(script.strip_prefix('\u{feff}').unwrap_or(&script));
    if statements.is_empty() {
        return Err(Exit::Usage("there is no query: give one, such as 'SELECT 1'".to_owned()).into());
    }
    if statements.len() > 1 && matches!(format, Format::Parquet | Format::Arrow) {
        let (name, several) = (format.name(), statements.len());
        let why = format!("{name} holds one answer, and there are {several} statements: ask them one by one, or take csv, json or jsonl");
        return Err(Exit::Usage(why).into());
    }
    end_at_ctrl_c(&runtime)?;
    for (done, sql) in statements.iter().enumerate() {
        let told = runtime.block_on(ask(&client, sql, look, &mut std::io::stdout().lock())).and_then(|answered| match format {
            Format::Table => Ok(writeln!(std::io::stderr(), "{answered}")?),
            _ => Ok(()),
        });
        match told {
            Err(error) if super::exit_code(&error).is_none() && done + 1 < statements.len() => {
                let (run, all) = (done + 1, statements.len());
                return Err(Exit::Partly(format!("nobody reads the answers any more: only {run} of {all} statements were run")).into());
            }
            told => told?,
        }
    }
    Ok(())
}

/// Has Ctrl-C end the program, also while it waits for the reader of its rows. Its connections close, and the server cancels what they asked.
fn end_at_ctrl_c(runtime: &Runtime) -> std::io::Result<()> {
    let _within = runtime.enter();
    let mut interrupts = signal(SignalKind::interrupt())?;
    runtime.spawn(async move {
        interrupts.recv().await;
        // Without a word: standard error may go to the same reader.
        std::process::exit(Exit::Interrupted.code().into());
    });
    Ok(())
}
