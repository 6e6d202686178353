//! TLS configuration from PEM files, reloaded when the files change.
//!
//! Renewal replaces the certificate and the key one after the other. While they do not match, the
//! old pair stays in use and the reload is retried. Established connections keep their original
//! certificate.
//!
//! Nodes use mutual TLS with certificates from the same CA (`--rpc-ca`). Hostnames are not
//! verified, because nodes change addresses: any certificate signed by that CA identifies a node. A
//! certificate outside its validity period is still used, since the local clock may be wrong, and
//! an error is logged.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use client::CertificateProblem;
use cluster::Clock;
use model::Timestamp;
use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error as TlsError, RootCertStore,
    ServerConfig, SignatureScheme,
};

/// Interval between checks for changed files.
const RELOAD_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Error loading a TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file could not be read or parsed.
    #[error("could not read {expected} from {}: {reason}", path.display())]
    File {
        /// Expected contents of the file.
        expected: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// Description of the problem.
        reason: String,
    },
    /// The certificate is unsupported or does not match the key.
    #[error("invalid certificate in {}: {reason}", path.display())]
    InvalidCertificate {
        /// Path of the certificate file.
        path: PathBuf,
        /// Description of the problem.
        reason: String,
    },
}

/// Paths of the PEM files for one TLS endpoint.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// Certificate chain.
    pub cert: PathBuf,
    /// Private key.
    pub key: PathBuf,
    /// CA for verifying the other side. Setting it enables mutual TLS.
    pub ca: Option<PathBuf>,
}

impl TlsFiles {
    fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.cert, &self.key].into_iter().chain(&self.ca)
    }
}

/// Reloadable TLS configuration for a listener and, with mutual TLS, for outgoing peer connections.
pub struct ReloadableTls {
    files: TlsFiles,
    server: ArcSwap<ServerConfig>,
    client: Option<Arc<ArcSwap<ClientConfig>>>,
    /// Certificate currently in use.
    current_cert: Mutex<CertificateDer<'static>>,
    file_stamps: Mutex<Vec<FileStamp>>,
}

/// Inode, ctime (seconds and nanoseconds) and size of a file, used to detect changes. Unlike mtime,
/// ctime cannot be preserved by `cp -p`.
type FileStamp = Option<(u64, i64, i64, u64)>;

impl ReloadableTls {
    /// Loads the configuration from `files`.
    pub fn load(files: TlsFiles) -> Result<Arc<ReloadableTls>, Error> {
        // Stat the files before reading them, so that the next check detects a concurrent change.
        let file_stamps = read_file_stamps(&files);
        let server = ArcSwap::new(build_server_config(&files)?);
        let client = build_peer_client_config(&files)?.map(|config| Arc::new(ArcSwap::new(config)));
        let current_cert = Mutex::new(load_certificates(&files.cert)?.swap_remove(0));
        Ok(Arc::new(ReloadableTls {
            files,
            server,
            client,
            current_cert,
            file_stamps: Mutex::new(file_stamps),
        }))
    }

    /// Returns the current server configuration, for use with the next connection.
    pub fn server(&self) -> Arc<ServerConfig> {
        self.server.load_full()
    }

    /// Returns a handle to the latest client configuration for peer connections, or `None` without
    /// mutual TLS.
    pub fn client(&self) -> Option<Arc<ArcSwap<ClientConfig>>> {
        self.client.clone()
    }

    /// Reloads the files if they have changed, and returns whether they had.
    pub fn reload_if_changed(&self) -> Result<bool, Error> {
        let current_stamps = read_file_stamps(&self.files);
        if *self.file_stamps.lock() == current_stamps {
            return Ok(false);
        }
        let server = build_server_config(&self.files)?;
        let client = build_peer_client_config(&self.files)?;
        *self.current_cert.lock() = load_certificates(&self.files.cert)?.swap_remove(0);
        self.server.store(server);
        if let (Some(current), Some(client)) = (&self.client, client) {
            current.store(client);
        }
        *self.file_stamps.lock() = current_stamps;
        Ok(true)
    }

    /// Polls the files for changes forever. Each distinct problem is logged once.
    pub async fn run_reload_loop(self: Arc<ReloadableTls>, clock: Clock) {
        let cert = self.files.cert.display();
        let mut last_error = String::new();
        let mut last_validity_error = None;
        loop {
            match self.reload_if_changed() {
                Ok(true) => {
                    tracing::info!(%cert, "certificate reloaded");
                    last_error.clear();
                }
                Ok(false) => last_error.clear(),
                Err(error) if error.to_string() != last_error => {
                    tracing::warn!(
                        %error,
                        "failed to reload certificate; keeping the previous one"
                    );
                    last_error = error.to_string();
                }
                Err(_) => {}
            }

            let validity_problem = validity_error(&self.current_cert.lock(), clock());
            if let Some(reason) = validity_problem
                .as_ref()
                .filter(|_| validity_problem != last_validity_error)
            {
                tracing::error!(%cert, "certificate {reason}; new connections will fail; renew it or correct the \
                     system clock");
            }
            last_validity_error = validity_problem;

            tokio::time::sleep(RELOAD_POLL_INTERVAL).await;
        }
    }
}

/// Describes why `cert` is outside its validity period at `now`, if it is. Dates are checked before
/// issuers, so no CA is needed.
fn validity_error(cert: &CertificateDer<'_>, now: Timestamp) -> Option<String> {
    let now = UnixTime::since_unix_epoch(Duration::from_nanos(now.0.try_into().ok()?));
    let format_date =
        |time: UnixTime| Timestamp::from_seconds(time.as_secs().cast_signed()).to_rfc3339();
    match verify_server_cert_signed_by_trust_anchor(
        &cert.try_into().ok()?,
        &RootCertStore::empty(),
        &[],
        now,
        &[],
    )
    .err()?
    {
        TlsError::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. }) => {
            Some(format!("expired at {}", format_date(not_after)))
        }
        TlsError::InvalidCertificate(CertificateError::NotValidYetContext {
            not_before, ..
        }) => Some(format!("is not valid before {}", format_date(not_before))),
        _ => None,
    }
}

fn read_file_stamps(files: &TlsFiles) -> Vec<FileStamp> {
    files
        .paths()
        .map(|path| {
            std::fs::metadata(path)
                .ok()
                .map(|m| (m.ino(), m.ctime(), m.ctime_nsec(), m.len()))
        })
        .collect()
}

fn provider() -> Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "aws-lc-rs would add a second cryptography library"
    )]
    Arc::new(ring::default_provider())
}

fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let to_error = |reason: String| Error::File {
        expected: "certificates",
        path: path.to_owned(),
        reason,
    };
    let certs: Vec<_> = CertificateDer::pem_file_iter(path)
        .map_err(|e| to_error(e.to_string()))?
        .collect::<Result<_, _>>()
        .map_err(|e| to_error(e.to_string()))?;
    if certs.is_empty() {
        Err(to_error("the file contains no PEM certificates".to_owned()))
    } else {
        Ok(certs)
    }
}

fn load_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, Error> {
    PrivateKeyDer::from_pem_file(path).map_err(|e| Error::File {
        expected: "a private key",
        path: path.to_owned(),
        reason: e.to_string(),
    })
}

fn load_root_store(path: &Path) -> Result<Arc<RootCertStore>, Error> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(load_certificates(path)?);
    if roots.is_empty() {
        Err(Error::File {
            expected: "CA certificates",
            path: path.to_owned(),
            reason: "the file contains no valid CA certificates".to_owned(),
        })
    } else {
        Ok(Arc::new(roots))
    }
}

fn build_server_config(files: &TlsFiles) -> Result<Arc<ServerConfig>, Error> {
    let invalid_certificate = |e: &dyn std::fmt::Display| Error::InvalidCertificate {
        path: files.cert.clone(),
        reason: e.to_string(),
    };

    let config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| invalid_certificate(&e))?;
    let config = match &files.ca {
        None => config.with_no_client_auth(),
        Some(path) => {
            let verifier =
                WebPkiClientVerifier::builder_with_provider(load_root_store(path)?, provider())
                    .build();
            config.with_client_cert_verifier(verifier.map_err(|e| invalid_certificate(&e))?)
        }
    };

    let mut config = config
        .with_single_cert(
            load_certificates(&files.cert)?,
            load_private_key(&files.key)?,
        )
        .map_err(|e| match CertificateProblem::of(&e) {
            Some(CertificateProblem::Version1) => {
                invalid_certificate(&CertificateProblem::VERSION_1_HINT)
            }
            _ => invalid_certificate(&e),
        })?;

    config.alpn_protocols = match files.ca {
        None => vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()],
        Some(_) => vec![b"h2".to_vec()],
    };
    Ok(Arc::new(config))
}

fn build_peer_client_config(files: &TlsFiles) -> Result<Option<Arc<ClientConfig>>, Error> {
    let Some(path) = &files.ca else {
        return Ok(None);
    };
    let invalid_certificate = |e: &dyn std::fmt::Display| Error::InvalidCertificate {
        path: files.cert.clone(),
        reason: e.to_string(),
    };

    let inner = WebPkiServerVerifier::builder_with_provider(load_root_store(path)?, provider())
        .build()
        .map_err(|e| invalid_certificate(&e))?;

    let mut config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| invalid_certificate(&e))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(PeerCertVerifier { inner }))
        .with_client_auth_cert(
            load_certificates(&files.cert)?,
            load_private_key(&files.key)?,
        )
        .map_err(|e| invalid_certificate(&e))?;

    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Some(Arc::new(config)))
}

/// Verifier that accepts any certificate signed by the cluster CA, regardless of its hostname.
#[derive(Debug)]
struct PeerCertVerifier {
    inner: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for PeerCertVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        match self.inner.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        ) {
            // The chain is verified before the name, so it is known to be valid here.
            Err(TlsError::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(ServerCertVerified::assertion()),
            other => other,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_valid_within_its_validity_period() {
        let cert =
            CertificateDer::from_pem_slice(include_bytes!("../../tests/tls/expired.pem")).unwrap();
        let at = |seconds: i64| validity_error(&cert, Timestamp(seconds * 1_000_000_000));
        assert_eq!(
            at(1_577_836_799).as_deref(),
            Some("is not valid before 2020-01-01T00:00:00Z")
        );
        assert_eq!([at(1_577_836_800), at(1_609_459_200)], [None, None]);
        assert_eq!(
            at(1_609_459_201).as_deref(),
            Some("expired at 2021-01-01T00:00:00Z")
        );
    }
}
