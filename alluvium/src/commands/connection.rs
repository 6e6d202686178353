//! Flags that select a server, and hints that name these flags when a request fails.

use std::convert::Infallible;
use std::path::PathBuf;

use clap::Args;
use client::{CertificateProblem, Client, Error};
use http::StatusCode;
use model::schema::DEFAULT_DATABASE;

/// A server's URL and the credentials for it.
#[derive(Args, Clone, Debug)]
pub(super) struct ConnectionArgs {
    /// URL of the server, or of any node of a cluster
    #[arg(
        long,
        env = "ALLUVIUM_URL",
        value_name = "URL",
        default_value = "http://127.0.0.1:2558"
    )]
    pub(super) url: String,

    /// Access token, if the server requires one
    #[arg(long, env = "ALLUVIUM_TOKEN", value_name = "TOKEN", hide_env_values = true, value_parser = parse_token)]
    pub(super) token: Option<String>,

    /// CA certificates for verifying an HTTPS server, in PEM format [default: system trust store]
    #[arg(long, env = "ALLUVIUM_CA_FILE", value_name = "FILE")]
    pub(super) ca_file: Option<PathBuf>,
}

impl ConnectionArgs {
    /// Creates a client for the selected server.
    pub(super) fn client(&self) -> Result<Client, Error> {
        Client::new(&self.url, self.token.clone(), self.ca_file.as_deref())
    }
}

/// A server and one of its databases.
#[derive(Args, Clone, Debug)]
pub(super) struct ServerArgs {
    #[command(flatten)]
    pub(super) connection: ConnectionArgs,

    /// Database name
    #[arg(
        long,
        env = "ALLUVIUM_DB",
        value_name = "NAME",
        default_value = "default"
    )]
    pub(super) db: String,
}

impl ServerArgs {
    /// Creates a client for the selected server and database.
    pub(super) fn client(&self) -> Result<Client, Error> {
        let mut client = self.connection.client()?;
        client.db.clone_from(&self.db);
        Ok(client)
    }
}

/// Parses a token argument by trimming whitespace. Tokens read from files often end in a newline,
/// which is invalid in an HTTP header. The server trims its admin token in the same way.
pub(super) fn parse_token(text: &str) -> Result<String, Infallible> {
    Ok(text.trim().to_owned())
}

/// Remedy for a server that accepts no connections.
pub(super) const UNREACHABLE_HINT: &str =
    "start a server with 'alluvium serve', or select another one with --url or ALLUVIUM_URL";

/// Returns a remedy for `error` in terms of command-line flags, if there is one.
pub(super) fn error_hint(error: &Error) -> Option<&'static str> {
    Some(match error {
        Error::NoSystemCa => "specify them with --ca-file FILE",
        Error::Unreachable { .. } => UNREACHABLE_HINT,
        Error::UntrustedCertificate { problem, .. } => certificate_hint(*problem),
        Error::UnexpectedResponse { .. } => "check that --url points to an alluvium node",
        Error::Rejected(response) if response.status == StatusCode::UNAUTHORIZED => {
            "pass --token TOKEN or set ALLUVIUM_TOKEN"
        }
        // Usually the user forgot to select a database. The server does not reveal whether the
        // token is scoped to another database or is missing the permission altogether.
        Error::Rejected(response)
            if response.status == StatusCode::FORBIDDEN && response.db == DEFAULT_DATABASE =>
        {
            "if the token is scoped to another database, pass --db NAME or set ALLUVIUM_DB"
        }
        _ => return None,
    })
}

/// Returns a remedy for a rejected server certificate.
pub(super) fn certificate_hint(problem: CertificateProblem) -> &'static str {
    match problem {
        CertificateProblem::CaUsedAsEndEntity => {
            "the server presents a CA certificate (CA:TRUE), which can only sign other \
             certificates; a self-signed server certificate works:\n  \
             openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365 \
             -keyout tls.key -out tls.crt -subj /CN=alluvium -addext \
             basicConstraints=critical,CA:FALSE -addext \
             subjectAltName=DNS:localhost,IP:127.0.0.1\n  \
             substitute the server's names and addresses, then pass tls.crt as --tls-cert to the \
             server and as --ca-file to the client"
        }
        CertificateProblem::UnknownIssuer => {
            "the certificate's issuer is not trusted: pass its CA certificate with --ca-file FILE"
        }
        CertificateProblem::WrongName => {
            "the certificate is not valid for this host name: use one of its names in --url, or \
             add this name to its subjectAltName"
        }
        CertificateProblem::Expired => {
            "the certificate has expired: install a new one on the server"
        }
        CertificateProblem::NotYetValid => {
            "the certificate is not valid yet: check the clocks of the client and the server"
        }
        CertificateProblem::Version1 => CertificateProblem::VERSION_1_HINT,
        CertificateProblem::Other => "install a different certificate on the server",
    }
}
