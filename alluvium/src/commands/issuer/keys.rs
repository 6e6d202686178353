//! `alluvium issuer keygen` and `sign`, and the reading of key files.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use device_token::{Algorithm, Claims, PrivateKey, PublicKey, UnixTime};
use model::Timestamp;
use model::time::SECOND;
use server::auth::tokens::parse_lifetime;

use crate::commands::token::now;

#[derive(Args, Debug)]
#[command(after_help = "Examples:
  alluvium issuer keygen --private-key vendor.key --public-key vendor.pub")]
pub(super) struct KeygenArgs {
    /// File to create for the key that signs tokens; keep it off the nodes and the devices
    #[arg(long, value_name = "FILE", default_value = "issuer.key")]
    private_key: PathBuf,

    /// File to create for the key that verifies tokens
    #[arg(long, value_name = "FILE", default_value = "issuer.pub")]
    public_key: PathBuf,

    /// Signature algorithm: ES256 or EdDSA
    #[arg(long, value_name = "NAME", default_value = "ES256")]
    algorithm: Algorithm,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:
  alluvium issuer sign vendor watch-17 --private-key vendor.key --read-from now")]
pub(super) struct SignArgs {
    /// Issuer name
    name: String,

    /// Device id: the value of the device tag in its rows
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    device: String,

    /// Database of the issuer
    #[arg(
        long,
        env = "ALLUVIUM_DB",
        value_name = "NAME",
        default_value = "default"
    )]
    db: String,

    /// Private key of the issuer in PEM format
    #[arg(long, value_name = "FILE", default_value = "issuer.key")]
    private_key: PathBuf,

    /// Lifetime of the token; at most the --max-lifetime of the issuer
    #[arg(long, value_name = "DURATION", default_value = "90d", value_parser = parse_lifetime)]
    expires: i64,

    /// Let the token read the device's rows from this time on: now, RFC 3339 or Unix seconds
    /// [default: it reads nothing]
    #[arg(long, value_name = "TIME", value_parser = parse_read_from)]
    read_from: Option<i64>,

    /// Value of the issuer's --scope-tag in the device's rows, such as its customer
    #[arg(long, value_name = "VALUE", value_parser = NonEmptyStringValueParser::new())]
    scope_value: Option<String>,
}

fn parse_read_from(text: &str) -> Result<i64, String> {
    if text == "now" {
        return Ok(now().seconds());
    }
    text.parse().or_else(|_| {
        let nanos = arrow::compute::kernels::cast_utils::string_to_timestamp_nanos(text);
        nanos.map(|nanos| Timestamp(nanos).seconds()).map_err(|_| {
            "expected now, Unix seconds, or a time such as 2026-01-01T00:00:00Z".to_owned()
        })
    })
}

pub(super) fn generate(args: &KeygenArgs) -> anyhow::Result<()> {
    for path in [&args.private_key, &args.public_key] {
        ensure!(
            !path.exists(),
            "{} already exists: name other files with --private-key and --public-key",
            path.display()
        );
    }

    let key = PrivateKey::generate(args.algorithm);
    create_file(&args.private_key, 0o600, &key.to_pem())?;
    create_file(&args.public_key, 0o644, &key.public_key().to_pem())?;
    Ok(writeln!(
        io::stderr(),
        "wrote {} key {} to {} (private) and {} (public)",
        args.algorithm.name(),
        key.public_key().id(),
        args.private_key.display(),
        args.public_key.display()
    )?)
}

fn create_file(path: &Path, mode: u32, text: &str) -> anyhow::Result<()> {
    let write = || {
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    };
    write().with_context(|| format!("could not create {}", path.display()))
}

pub(super) fn sign(args: &SignArgs) -> anyhow::Result<()> {
    let key = read_private_key(&args.private_key)?;
    let lifetime_s = args.expires / SECOND;
    let claims = Claims {
        read_from: args.read_from.map(UnixTime),
        scope_value: args.scope_value.clone(),
        ..Claims::new(
            &args.name,
            &args.device,
            UnixTime(now().seconds()),
            lifetime_s,
        )
    };
    Ok(writeln!(
        io::stdout(),
        "{}",
        device_token::sign(&claims, &args.db, &key)
    )?)
}

pub(in crate::commands) fn read_private_key(path: &Path) -> anyhow::Result<PrivateKey> {
    read_key(path, PrivateKey::from_pem)
}

pub(super) fn read_public_key(path: &Path) -> anyhow::Result<PublicKey> {
    read_key(path, PublicKey::from_pem)
}

fn read_key<K>(
    path: &Path,
    parse: fn(&str) -> Result<K, device_token::Error>,
) -> anyhow::Result<K> {
    let read = || anyhow::Ok(parse(&String::from_utf8_lossy(&fs::read(path)?))?);
    read().with_context(|| format!("could not read {}", path.display()))
}
