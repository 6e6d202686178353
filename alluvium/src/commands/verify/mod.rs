//! `alluvium verify`: compares a database with its copy in another cluster, by table and UTC day.
//!
//! It is only a client. Each side computes row counts and sums of row hashes in SQL, so no rows are
//! transferred.

mod compare;
mod database;
mod digest;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use arrow::compute::kernels::cast_utils::Parser;
use arrow::datatypes::Date32Type;
use clap::Args;
use client::Client;
use model::Timestamp;
use model::schema::{ALERT_HISTORY_TABLE, REPLICATION_STATUS_TABLE, sql_name};
use serde_json::{Value, json};

use self::compare::Comparison;
use self::database::{Database, Replication};
use super::connection::{ServerArgs, parse_token};
use super::{interruptible, now_ns, print_line};
use crate::exit::ExitError;
use crate::output::format::Column::{Number, Text};
use crate::output::format::{self, OutputFormat, OutputSchema};
use crate::output::table::{escape_control_chars, format_count};

/// Time between the two rounds, in which a replication delivers the rows that were on their way.
const PAUSE: Duration = Duration::from_secs(3);
/// Tables that each cluster writes for itself.
const LOCAL_TABLES: [&str; 2] = [ALERT_HISTORY_TABLE, REPLICATION_STATUS_TABLE];

const DIFFERENCE_COLUMNS: OutputSchema = OutputSchema {
    table_columns: &[
        Text("table"),
        Text("day"),
        Number("source_rows"),
        Number("target_rows"),
    ],
    ..OutputSchema::EMPTY
};

const RESEND_CAVEATS: &str = "\
A resend also restores rows that were deleted or erased only at the target,
so repeat those statements at the source first.
A resend cannot remove extra rows or values: delete them at the target.";

#[derive(Args, Debug)]
#[command(mut_arg("url", |url| url.help("URL of any node of the source")))]
#[command(after_help = "Examples:\n  \
    alluvium verify --db fleet --against https://centre:2558\n  \
    alluvium verify --db fleet --against http://new:2558 --from 2026-03-01\n\n\
    It compares the row count and a sum of row hashes for each table and UTC day, and prints the \
    days that differ twice, three seconds apart. It covers the source's tables and columns, on the \
    whole days that both sides retain. Numbers are compared by value, and rows without a value are \
    skipped. Rows with a time after the start of the command are ignored if they are still being \
    written.\n\n\
    It needs 'read' at both sides. If several sources share the target, use a target token with \
    the scope of this one. The exit code is 0 if the sides are equal, and 1 if days differ.")]
pub(super) struct VerifyArgs {
    /// URL of any node of the target
    #[arg(long, value_name = "URL")]
    against: String,

    /// Database at the target [default: that of the database's only replication, or the same name]
    #[arg(long, value_name = "NAME")]
    against_db: Option<String>,

    /// Access token for the target, if it requires one
    #[arg(long, env = "ALLUVIUM_AGAINST_TOKEN", value_name = "TOKEN", hide_env_values = true, value_parser = parse_token)]
    against_token: Option<String>,

    /// File with the access token for the target; overrides --against-token
    #[arg(long, value_name = "FILE")]
    against_token_file: Option<PathBuf>,

    /// CA certificates for verifying an HTTPS target, in PEM format [default: system trust store]
    #[arg(long, value_name = "FILE")]
    against_ca_file: Option<PathBuf>,

    /// Table to compare; may be repeated [default: those of the replication, or all]
    #[arg(long = "table", value_name = "NAME")]
    tables: Vec<String>,

    /// First day to compare, such as 2026-03-01
    #[arg(long, value_name = "DATE", value_parser = parse_day)]
    from: Option<i32>,

    /// Last day to compare
    #[arg(long, value_name = "DATE", value_parser = parse_day)]
    to: Option<i32>,

    /// Output format of the days that differ [default: table on a terminal, otherwise csv]
    #[arg(long, value_name = "FORMAT")]
    format: Option<OutputFormat>,

    #[command(flatten)]
    server: ServerArgs,
}

/// A day of a table that differed in both rounds.
struct Difference {
    table: String,
    day: i32,
    source_rows: u64,
    target_rows: u64,
}

pub(super) async fn run(args: VerifyArgs) -> anyhow::Result<()> {
    interruptible(verify(&args)).await
}

async fn verify(args: &VerifyArgs) -> anyhow::Result<()> {
    let (mut comparison, replications) = connect(args).await?;
    let tables = select_tables(args, &comparison.source, &replications)?;
    describe_omissions(&comparison, &tables).await?;

    let (source_rows, differences) = find_differences(&mut comparison, &tables).await?;

    // A closed standard output must not hide a difference.
    let format = OutputFormat::or_default(args.format);
    let rows: Vec<Value> = differences.iter().map(to_row).collect();
    let printed = if rows.is_empty() && format == OutputFormat::Table {
        Ok(())
    } else {
        format::print(&mut std::io::stdout(), format, &DIFFERENCE_COLUMNS, &rows)
    };
    if !differences.is_empty() {
        return Err(ExitError::Failed(describe_repair(&differences, &replications)).into());
    }
    notify(&format!(
        "no differences in {} of {}",
        format_count(source_rows, "row"),
        format_count(tables.len() as u64, "table")
    ));
    printed
}

/// Loads both schemas. Also returns the replications that may have filled the target.
async fn connect(args: &VerifyArgs) -> anyhow::Result<(Comparison, Vec<Replication>)> {
    let started = Timestamp(now_ns());
    let days = args.from.unwrap_or(i32::MIN)..=args.to.unwrap_or(i32::MAX);
    if days.is_empty() {
        return Err(ExitError::Usage("--from is later than --to".to_owned()).into());
    }
    let mut client = target_client(args)?;

    let source = Database::open(args.server.client()?).await?;
    let mut replications = source.replications().await?;
    client.db = match (&args.against_db, &replications[..]) {
        (Some(name), _) => name.clone(),
        (None, [only]) => only.target_database.clone(),
        (None, _) => args.server.db.clone(),
    };
    if args.against_db.is_none() && replications.len() > 1 {
        notify(&format!(
            "note: '{}' has several replications, so their options are not used as defaults:",
            args.server.db
        ));
        replications.iter().for_each(describe_replication);
    }

    let target = Database::open(client).await.map_err(blame_target)?;
    let identity = source.identity().await?;
    if identity.0.is_some() && identity == target.identity().await.map_err(blame_target)? {
        let message = "--against leads to the source itself: use the URL of the target";
        return Err(ExitError::Usage(message.to_owned()).into());
    }

    if args.against_db.is_some() {
        replications.retain(|replication| target.policy.is_named(&replication.target_database));
    }
    let comparison = Comparison {
        source,
        target,
        days,
        started,
    };
    Ok((comparison, replications))
}

fn target_client(args: &VerifyArgs) -> anyhow::Result<Client> {
    let token = match &args.against_token_file {
        None => args.against_token.clone(),
        Some(path) => {
            let text = std::fs::read_to_string(path).map_err(|error| {
                ExitError::Usage(format!("could not read {}: {error}", path.display()))
            })?;
            Some(text.trim().to_owned())
        }
    };
    Client::new(&args.against, token, args.against_ca_file.as_deref())
        .map_err(|error| ExitError::Usage(format!("--against: {error}")).into())
}

/// Attributes a failed request to the target. The usual hints would name the flags of the source.
fn blame_target(error: anyhow::Error) -> anyhow::Error {
    let message = |hint: &str| format!("target: {error}\n  hint: {hint}");
    let exit = match error.downcast_ref() {
        Some(client::Error::Unreachable { .. }) => {
            ExitError::Unreachable(message("check --against"))
        }
        Some(client::Error::UntrustedCertificate { .. }) => {
            ExitError::Unreachable(message("check --against and --against-ca-file"))
        }
        Some(client::Error::Rejected(response))
            if matches!(response.status.as_u16(), 401 | 403 | 404) =>
        {
            ExitError::Failed(message(
                "check --against-db, and pass a token that may read it with --against-token-file",
            ))
        }
        _ => ExitError::Failed(format!("target: {error:#}")),
    };
    exit.into()
}

/// Returns the tables of `--table`, or else those that the replication carries.
fn select_tables(
    args: &VerifyArgs,
    source: &Database,
    replications: &[Replication],
) -> Result<BTreeSet<String>, ExitError> {
    let is_carried =
        |name: &String| source.table(name).is_some() && !LOCAL_TABLES.contains(&&**name);
    if let Some(name) = args.tables.iter().find(|name| !is_carried(name)) {
        return Err(ExitError::Usage(format!(
            "table '{name}' not found in '{}', or it is not one that a replication carries",
            args.server.db
        )));
    }

    let names: Vec<String> = match replications {
        _ if !args.tables.is_empty() => args.tables.clone(),
        [only] if let Some(list) = &only.tables => list.split(',').map(str::to_owned).collect(),
        _ => source.tables.keys().cloned().collect(),
    };
    Ok(names.into_iter().filter(is_carried).collect())
}

/// Names the data of the source that is not compared.
async fn describe_omissions(
    comparison: &Comparison,
    tables: &BTreeSet<String>,
) -> anyhow::Result<()> {
    for (name, table) in &comparison.source.tables {
        if table.is_attribute_table() {
            notify(&format!(
                "note: the attribute table '{name}' is not carried"
            ));
        }
    }
    for name in comparison.source.views_with_frozen_buckets().await? {
        notify(&format!(
            "note: the materialized view '{name}' has frozen buckets, which are not carried"
        ));
    }

    let mut tables_by_first_day = BTreeMap::<i32, u64>::new();
    for day in tables
        .iter()
        .filter_map(|table| comparison.first_retained_day(table))
    {
        if day > *comparison.days.start() {
            *tables_by_first_day.entry(day).or_default() += 1;
        }
    }
    for (day, count) in tables_by_first_day {
        notify(&format!(
            "note: skipping the days of {} before {}, the first that both sides retain whole",
            format_count(count, "table"),
            format_day(day)
        ));
    }
    Ok(())
}

/// Runs both rounds. Returns the number of source rows that were compared, and the differences.
async fn find_differences(
    comparison: &mut Comparison,
    tables: &BTreeSet<String>,
) -> anyhow::Result<(u64, Vec<Difference>)> {
    let mut compared_rows = 0;
    let mut suspects = Vec::new();
    for table in tables {
        let round = comparison.first_round(table).await?;
        compared_rows += round.source.values().map(|digest| digest.rows).sum::<u64>();
        if !round.differing_days().is_empty() {
            suspects.push((table, round));
        }
    }

    if !suspects.is_empty() {
        tokio::time::sleep(PAUSE).await;
        // The rows that arrived meanwhile may have created tables and columns.
        comparison.target.reload().await.map_err(blame_target)?;
    }

    let mut differences = Vec::new();
    for (table, first) in suspects {
        let outcome = comparison.second_round(table, &first).await?;
        if outcome.ignores_recent_rows {
            notify(&format!(
                "note: '{table}' is being written to, so its rows from {} on are ignored",
                Timestamp::from_seconds(comparison.started.seconds()).to_rfc3339()
            ));
        }
        for (day, (source_rows, target_rows)) in outcome.days {
            differences.push(Difference {
                table: table.clone(),
                day,
                source_rows,
                target_rows,
            });
        }
    }
    Ok((compared_rows, differences))
}

/// Prints a replication with the flags that compare what it carries.
fn describe_replication(replication: &Replication) {
    let tables = replication.tables.iter().flat_map(|list| list.split(','));
    let tables: String = tables.map(|table| format!(" --table {table}")).collect();
    notify(&format!(
        "  {} (to {}): --against-db {}{tables}",
        replication.name, replication.remote, replication.target_database
    ));
}

/// Returns the statement that repairs the differences, or its alternatives, with its caveats.
fn describe_repair(differences: &[Difference], replications: &[Replication]) -> String {
    let days: BTreeSet<i32> = differences
        .iter()
        .map(|difference| difference.day)
        .collect();
    let first_day = format_day(days.first().copied().unwrap_or_default());
    let resend = |name: &str| format!("  ALTER REPLICATION {name} RESEND FROM '{first_day}'");

    let remedy = match replications {
        [] => format!(
            "run this at the source, with the name of the replication:\n{}",
            resend("<name>")
        ),
        [only] => format!("run this at the source:\n{}", resend(&sql_name(&only.name))),
        several => {
            let statements: Vec<String> = several
                .iter()
                .map(|one| format!("{}  -- to {}", resend(&sql_name(&one.name)), one.remote))
                .collect();
            format!(
                "run the statement for this target at the source:\n{}",
                statements.join("\n")
            )
        }
    };
    format!(
        "the target differs on {}\nTo repair missing and changed rows, {remedy}\n{RESEND_CAVEATS}",
        format_count(days.len() as u64, "day")
    )
}

fn to_row(difference: &Difference) -> Value {
    json!({
        "table": difference.table,
        "day": format_day(difference.day),
        "source_rows": difference.source_rows,
        "target_rows": difference.target_rows,
    })
}

/// Parses `YYYY-MM-DD` as days since 1970.
fn parse_day(text: &str) -> Result<i32, &'static str> {
    <Date32Type as Parser>::parse(text)
        .filter(|day| format_day(*day) == text)
        .ok_or("expected a date such as 2026-03-01")
}

fn format_day(day: i32) -> String {
    let mut text = Timestamp(*Timestamp::times_of_day(day).start()).to_rfc3339();
    text.truncate("YYYY-MM-DD".len());
    text
}

/// Prints a message for the operator. A closed stderr must not affect the outcome.
fn notify(message: &str) {
    let _ = print_line(std::io::stderr(), &escape_control_chars(message));
}
