//! `alluvium token create|list|revoke|reset`: access token management.
//!
//! The secret of a new token is printed once, as the only output on stdout, and is never stored.
//! `reset` recovers from the loss of the last admin token; it requires the data directory of a
//! stopped node instead of a token.

use std::io::Write;
use std::path::PathBuf;
use std::time::SystemTime;

use clap::{Args, Subcommand};
use client::Client;
use cluster::Permission;
use http::Method;
use model::Timestamp;
use serde::Deserialize;

use super::connection::ConnectionArgs;
use crate::exit::ExitError;
use crate::output::format::Column::Text;
use crate::output::format::{self, OutputFormat, OutputSchema};
use crate::output::table::escape_control_chars;
use server::auth::tokens;
use server::config;

const TOKEN_API_PATH: &str = "/api/v3/configure/token";
const DATABASE_API_PATH: &str = "/api/v3/configure/database";

#[derive(Args, Debug)]
#[command(after_help = "Examples:
  alluvium token create admin --permissions admin    the first token enables authentication
  export ALLUVIUM_TOKEN=$(alluvium token create admin --permissions admin)
  alluvium token create gateway --permissions write --db home
  alluvium token list
  alluvium token revoke gateway
  alluvium token reset --data-dir ./alluvium-data    replace a lost admin token, offline")]
pub(crate) struct TokenArgs {
    #[command(subcommand)]
    command: TokenCommand,
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    /// Create a token and print its secret (shown only once)
    Create(CreateArgs),
    /// List tokens (secrets are never stored or shown)
    List(ListArgs),
    /// Revoke a token with immediate effect
    Revoke(RevokeArgs),
    /// Create a new admin token on a stopped node, to recover from losing the last one
    Reset(ResetArgs),
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
         alluvium token create admin --permissions admin    the first token enables \
         authentication\n  \
         alluvium token create gateway --permissions write --db home")]
struct CreateArgs {
    /// Token name
    name: String,

    /// Permissions to grant: read, append (to existing tables and columns), write, admin
    #[arg(
        long,
        value_name = "PERMISSION,...",
        value_delimiter = ',',
        required = true
    )]
    permissions: Vec<Permission>,

    /// Restrict the token to one database [default: all databases]
    #[arg(long = "db", env = "ALLUVIUM_DB", value_name = "NAME")]
    database: Option<String>,

    /// Time after which the token is rejected and its connections are closed, such as 90d
    /// [default: never]
    #[arg(long, value_name = "DURATION")]
    expires: Option<String>,

    #[command(flatten)]
    server: ConnectionArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  alluvium token list")]
struct ListArgs {
    /// Output format [default: table on a terminal, otherwise csv]
    #[arg(long, value_name = "FORMAT")]
    format: Option<OutputFormat>,

    #[command(flatten)]
    server: ConnectionArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  alluvium token revoke gateway")]
struct RevokeArgs {
    /// Token name
    name: String,

    #[command(flatten)]
    server: ConnectionArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  alluvium token reset --data-dir ./alluvium-data")]
struct ResetArgs {
    /// Data directory of a stopped node [default: same as for 'alluvium serve']
    #[arg(long, env = "ALLUVIUM_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// Configuration file to read the data directory from [default: ./alluvium.toml or
    /// /etc/alluvium/alluvium.toml, if present]
    #[arg(long, env = "ALLUVIUM_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,

    /// Token name; an existing token with this name is replaced
    #[arg(long, value_name = "NAME", default_value = "admin", value_parser = parse_token_name)]
    name: String,
}

/// Token as returned by the HTTP API.
#[derive(Deserialize)]
struct TokenResponse {
    name: String,
    permissions: Vec<Permission>,
    database: Option<String>,
    created: String,
    expires: Option<String>,
    token: Option<String>,
}

impl TokenResponse {
    fn format_permissions(&self) -> String {
        let names: Vec<&str> = self.permissions.iter().map(|p| p.name()).collect();
        names.join(",")
    }
}

pub(crate) fn run(args: TokenArgs) -> anyhow::Result<()> {
    match args.command {
        TokenCommand::Reset(args) => reset(&args),
        TokenCommand::Create(args) => super::client_runtime()?.block_on(create(args)),
        TokenCommand::List(args) => super::client_runtime()?.block_on(list(args)),
        TokenCommand::Revoke(args) => super::client_runtime()?.block_on(revoke(args)),
    }
}

async fn create(args: CreateArgs) -> anyhow::Result<()> {
    let client = args.server.client()?;
    let request = serde_json::json!({
        "name": args.name,
        "permissions": args.permissions,
        "database": args.database,
        "expires": args.expires,
    });
    let response = client.post_json(TOKEN_API_PATH, &request).await?;
    let created_token: TokenResponse = serde_json::from_slice(&response)?;

    let scope = created_token
        .database
        .as_deref()
        .map_or("all databases".to_owned(), |name| {
            format!("database {name}")
        });
    let expiry = created_token
        .expires
        .as_ref()
        .map_or(String::new(), |time| format!("; expires {time}"));
    let mut err = std::io::stderr();
    writeln!(
        err,
        "created token {} ({}; {}{expiry}); its secret is shown only once:",
        escape_control_chars(&created_token.name),
        created_token.format_permissions(),
        escape_control_chars(&scope)
    )?;

    writeln!(
        std::io::stdout(),
        "{}",
        created_token.token.unwrap_or_default()
    )
    .map_err(|error| {
        let hint = "hint: revoke it with 'alluvium token revoke'; if it is the only admin token, \
             replace it with 'alluvium token reset'";
        ExitError::Failed(format!(
            "token {} was created, but its secret could not be printed: {error}\n  {hint}",
            created_token.name
        ))
    })?;

    // The token has been created, so a failure of this lookup is ignored.
    if let Some(name) = &created_token.database
        && list_databases(&client)
            .await
            .is_ok_and(|names| !names.contains(name))
    {
        writeln!(
            err,
            "note: database {} does not exist yet; --db takes a single database name, or omit it \
             to allow all databases",
            escape_control_chars(name)
        )?;
    }
    Ok(())
}

/// Returns the names of all databases.
async fn list_databases(client: &Client) -> anyhow::Result<Vec<String>> {
    #[derive(Deserialize)]
    struct DatabaseEntry {
        #[serde(rename = "iox::database")]
        name: String,
    }
    let response = client
        .get(&format!("{DATABASE_API_PATH}?policies=all"))
        .await?;
    let entries: Vec<DatabaseEntry> = serde_json::from_slice(&response)?;
    Ok(entries.into_iter().map(|database| database.name).collect())
}

async fn list(args: ListArgs) -> anyhow::Result<()> {
    let client = args.server.client()?;
    let body = client.get(TOKEN_API_PATH).await?;
    let mut out = std::io::stdout();
    let format = OutputFormat::or_default(args.format);
    if format == OutputFormat::Json {
        out.write_all(&body)?;
        return Ok(writeln!(out)?);
    }

    let tokens: Vec<TokenResponse> = serde_json::from_slice(&body)?;
    let row = |token: &TokenResponse| {
        serde_json::json!({
            "name": token.name,
            "permissions": token.format_permissions(),
            "database": token.database,
            "created": token.created,
            "expires": token.expires,
        })
    };
    let columns = OutputSchema {
        table_columns: &[
            Text("name"),
            Text("permissions"),
            Text("database"),
            Text("created"),
            Text("expires"),
        ],
        ..OutputSchema::EMPTY
    };

    format::print(
        &mut out,
        format,
        &columns,
        &tokens.iter().map(row).collect::<Vec<_>>(),
    )
}

async fn revoke(args: RevokeArgs) -> anyhow::Result<()> {
    let client = args.server.client()?;
    client
        .send(
            Method::DELETE,
            TOKEN_API_PATH,
            &[("name", &args.name)],
            &[],
            "",
        )
        .await?;
    Ok(writeln!(
        std::io::stderr(),
        "revoked token {}",
        escape_control_chars(&args.name)
    )?)
}

fn parse_token_name(text: &str) -> Result<String, String> {
    cluster::auth::check_token_name(text)
        .map(|()| text.to_owned())
        .map_err(|error| error.to_string())
}

fn reset(args: &ResetArgs) -> anyhow::Result<()> {
    let dir = &match &args.data_dir {
        Some(dir) => dir.clone(),
        None => {
            config::load_without_flags(args.config.as_deref())?
                .settings
                .data_dir
        }
    };
    let _lock = super::lock_stopped_data_dir(dir)?;
    // Overwrite an unreadable reset file too, since it would prevent the node from starting.
    let replaced = tokens::read_reset_token(dir).ok().flatten();
    let secret = tokens::write_reset_token(dir, &args.name, now())?;

    let mut err = std::io::stderr();
    if let Some(earlier) = replaced {
        let name = escape_control_chars(&earlier.name);
        let created_at = tokens::format_time(earlier.created);
        writeln!(
            err,
            "replacing the pending reset of token {name} from {created_at}; its secret is no \
             longer valid"
        )?;
    }

    writeln!(
        err,
        "admin token {} will be created on the next start of this node; other tokens are \
         unaffected. Its secret is shown only once:",
        escape_control_chars(&args.name)
    )?;
    Ok(writeln!(std::io::stdout(), "{secret}")?)
}

#[expect(
    clippy::disallowed_methods,
    reason = "the CLI is allowed to read the wall clock"
)]
pub(super) fn now() -> Timestamp {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    Timestamp(i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
}
