//! `alluvium issuer`: manages the issuers of device tokens. The subcommands in `keys` need no server.

pub(super) mod keys;

use std::io::{self, Write};
use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use cluster::auth::MAX_CLOCK_SKEW_S;
use http::Method;
use model::text::quote_identifier;
use serde_json::{Value, json};
use server::config::ByteCount;
use server::http::routes::ISSUER_PATH;

use self::keys::{KeygenArgs, SignArgs, read_public_key};
use super::connection::{ConnectionArgs, ServerArgs};
use super::token::create_with_limit;
use crate::output::format::Column::{Number, Text};
use crate::output::format::{self, OutputFormat, OutputSchema};
use crate::output::table::escape_control_chars;

#[derive(Args, Debug)]
#[command(after_help = "Examples:
  alluvium issuer keygen --private-key vendor.key --public-key vendor.pub
  alluvium issuer create vendor --tables watch,phone --public-key vendor.pub
  alluvium issuer sign vendor watch-17 --private-key vendor.key
  alluvium issuer deny vendor watch-17")]
pub(crate) struct IssuerArgs {
    #[command(subcommand)]
    command: IssuerCommand,
}

#[derive(Debug, Subcommand)]
enum IssuerCommand {
    /// Accept the device tokens that a key signs
    Create(CreateArgs),
    /// List the issuers and the ids of their keys
    #[command(after_help = "Examples:\n  alluvium issuer list")]
    List {
        /// Output format [default: table on a terminal, otherwise csv]
        #[arg(long, value_name = "FORMAT")]
        format: Option<OutputFormat>,
        #[command(flatten)]
        server: ConnectionArgs,
    },
    /// Change the tables, the views or the quotas of an issuer
    #[command(
        after_help = "Examples:\n  alluvium issuer alter vendor --tables watch,phone,scale\n  \
            alluvium issuer alter vendor --views watch_daily",
        group = ArgGroup::new("change").required(true).multiple(true)
            .args(["tables", "views", "requests_per_second", "bytes_per_second"])
    )]
    Alter {
        #[command(flatten)]
        issuer: ExistingIssuer,
        /// All tables that its devices reach from now on
        #[arg(long, value_name = "TABLE,...", value_delimiter = ',')]
        tables: Option<Vec<String>>,
        /// All views that its devices may read from now on; '' for none
        #[arg(long, value_name = "VIEW,...", value_delimiter = ',')]
        views: Option<Vec<String>>,
        #[command(flatten)]
        quotas: QuotaArgs,
    },
    /// Accept a further key, to start a rotation
    #[command(after_help = "Examples:\n  alluvium issuer add-key vendor --public-key new.pub")]
    AddKey {
        #[command(flatten)]
        issuer: ExistingIssuer,
        /// P-256 or Ed25519 public key in PEM format
        #[arg(long, value_name = "FILE")]
        public_key: PathBuf,
    },
    /// Reject all tokens that a key has signed
    #[command(
        after_help = "Examples:\n  alluvium issuer remove-key vendor --public-key old.pub",
        group = ArgGroup::new("key").required(true).args(["key_id", "public_key"])
    )]
    RemoveKey {
        #[command(flatten)]
        issuer: ExistingIssuer,
        /// Id of the key, as shown by 'alluvium issuer list'
        key_id: Option<String>,
        /// File with the key, instead of its id
        #[arg(long, value_name = "FILE")]
        public_key: Option<PathBuf>,
    },
    /// Reject the tokens that one device has been issued until now
    #[command(after_help = "Examples:\n  alluvium issuer deny vendor watch-17")]
    Deny {
        #[command(flatten)]
        issuer: ExistingIssuer,
        /// Device id, exactly as in the claim sub
        device: String,
    },
    /// Remove an issuer and reject all its tokens
    #[command(after_help = "Examples:\n  alluvium issuer revoke vendor")]
    Revoke(ExistingIssuer),
    /// Generate a key pair
    Keygen(KeygenArgs),
    /// Sign and print the token of a device
    Sign(SignArgs),
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:
  alluvium issuer create vendor --tables watch,phone --public-key vendor.pub")]
struct CreateArgs {
    /// Issuer name, which its tokens have in the claim iss
    name: String,

    /// The only tables that its devices reach
    #[arg(long, value_name = "TABLE,...", value_delimiter = ',', required = true)]
    tables: Vec<String>,

    /// Plain and materialized views of which each device may read its own rows. They must select the
    /// device tag and a timestamp named time
    #[arg(long, value_name = "VIEW,...", value_delimiter = ',')]
    views: Option<Vec<String>>,

    /// P-256 or Ed25519 public key in PEM format
    #[arg(long, value_name = "FILE")]
    public_key: PathBuf,

    /// Tag that its rows get from the claim scope_value
    #[arg(long, value_name = "TAG")]
    scope_tag: Option<String>,

    /// Longest accepted time from iat to exp [default: a year]
    #[arg(long, value_name = "DURATION")]
    max_lifetime: Option<String>,

    #[command(flatten)]
    quotas: QuotaArgs,

    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Args, Debug)]
struct QuotaArgs {
    /// Requests or messages per second of one device on one node; a new issuer has 1000
    #[arg(long, value_name = "N")]
    requests_per_second: Option<u64>,

    /// Decompressed bytes per second of one device on one node; a new issuer has 4MiB
    #[arg(long, value_name = "BYTES")]
    bytes_per_second: Option<ByteCount>,
}

#[derive(Args, Debug)]
struct ExistingIssuer {
    /// Issuer name
    name: String,

    #[command(flatten)]
    server: ConnectionArgs,
}

impl ExistingIssuer {
    /// Sends a request that changes the issuer, and prints `outcome` followed by its name.
    async fn send(&self, method: Method, body: Value, outcome: &str) -> anyhow::Result<()> {
        let parameters = [("name", self.name.as_str())];
        let headers = [("content-type", "application/json")];
        let client = self.server.client()?;
        client
            .send(method, ISSUER_PATH, &parameters, &headers, body.to_string())
            .await?;
        notify(&format!("{outcome} issuer {}", self.name))
    }
}

pub(crate) async fn run(args: IssuerArgs) -> anyhow::Result<()> {
    match args.command {
        IssuerCommand::Create(args) => create(args).await,
        IssuerCommand::List { format, server } => list(format, &server).await,
        IssuerCommand::Alter {
            issuer,
            tables,
            views,
            quotas,
        } => {
            let change = json!({
                "tables": tables,
                "requests_per_second": quotas.requests_per_second,
                "bytes_per_second": quotas.bytes_per_second.map(|bytes| bytes.0),
            });
            let body = json!({"alter": with_views(change, views)});
            issuer.send(Method::PATCH, body, "altered").await
        }
        IssuerCommand::AddKey { issuer, public_key } => {
            let key = read_public_key(&public_key)?;
            let outcome = format!("added key {} to", key.id());
            issuer
                .send(Method::PATCH, json!({"add_key": key.to_pem()}), &outcome)
                .await
        }
        IssuerCommand::RemoveKey {
            issuer,
            key_id,
            public_key,
        } => {
            let id = match public_key {
                Some(path) => read_public_key(&path)?.id(),
                None => key_id.unwrap_or_default(),
            };
            let outcome = format!("removed key {id} from");
            issuer
                .send(Method::PATCH, json!({"remove_key": id}), &outcome)
                .await
        }
        IssuerCommand::Deny { issuer, device } => {
            let outcome = format!("denied device {device} of");
            issuer
                .send(Method::PATCH, json!({"deny": device}), &outcome)
                .await?;
            notify(&format!(
                "to admit it again, sign a new token in more than {MAX_CLOCK_SKEW_S} s"
            ))
        }
        IssuerCommand::Revoke(issuer) => issuer.send(Method::DELETE, Value::Null, "revoked").await,
        IssuerCommand::Keygen(args) => keys::generate(&args),
        IssuerCommand::Sign(args) => keys::sign(&args),
    }
}

async fn create(args: CreateArgs) -> anyhow::Result<()> {
    let key = read_public_key(&args.public_key)?;
    let client = args.server.client()?;
    let request = json!({
        "name": args.name,
        "database": args.server.db,
        "tables": args.tables,
        "public_key": key.to_pem(),
        "max_lifetime": args.max_lifetime,
        "requests_per_second": args.quotas.requests_per_second,
        "bytes_per_second": args.quotas.bytes_per_second.map(|bytes| bytes.0),
    });
    let request = with_views(request, args.views);
    let scope_tag = args.scope_tag.map(|tag| ("scope_tag", tag.into()));
    create_with_limit(&client, ISSUER_PATH, &args.name, request, scope_tag).await?;
    notify(&format!(
        "created issuer {} (database {}; {} key {})",
        args.name,
        args.server.db,
        key.algorithm().name(),
        key.id()
    ))?;

    for table in &args.tables {
        let sql = format!("SHOW COLUMNS FROM {}", quote_identifier(table));
        if let Err(client::Error::Rejected(response)) = client.sql(&sql, "csv").await
            && response.status.is_client_error()
        {
            notify(&format!(
                "note: table '{table}' does not exist yet; devices cannot create it"
            ))?;
        }
    }
    Ok(())
}

/// Adds `views` to a request if they are given.
fn with_views(mut request: Value, views: Option<Vec<String>>) -> Value {
    if let Some(mut views) = views {
        views.retain(|name| !name.is_empty());
        request["views"] = views.into();
    }
    request
}

async fn list(format: Option<OutputFormat>, server: &ConnectionArgs) -> anyhow::Result<()> {
    let body = server.client()?.get(ISSUER_PATH).await?;
    let format = OutputFormat::or_default(format);
    if format == OutputFormat::Json {
        return Ok(writeln!(
            io::stdout(),
            "{}",
            String::from_utf8_lossy(&body)
        )?);
    }

    let mut issuers: Vec<Value> = serde_json::from_slice(&body)?;
    for issuer in &mut issuers {
        for list in ["tables", "views", "keys"] {
            let names: Option<Vec<String>> = serde_json::from_value(issuer[list].take())?;
            issuer[list] = names.unwrap_or_default().join(",").into();
        }
    }

    let columns = OutputSchema {
        table_columns: &[
            Text("name"),
            Text("database"),
            Text("tables"),
            Text("keys"),
            Text("max_lifetime"),
            Number("requests_per_second"),
            Number("bytes_per_second"),
            Text("scope_tag"),
            Text("views"),
        ],
        extra_columns: &[Text("created"), Text("scope_tag"), Text("views")],
        table_headers: &[
            ("requests_per_second", "requests/s"),
            ("bytes_per_second", "bytes/s"),
        ],
        ..OutputSchema::EMPTY
    };
    format::print(&mut io::stdout(), format, &columns, &issuers)
}

fn notify(message: &str) -> anyhow::Result<()> {
    Ok(writeln!(io::stderr(), "{}", escape_control_chars(message))?)
}
