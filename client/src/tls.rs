//! TLS trust configuration: a CA file, or else the system CA bundle.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};

use crate::error::Error;

/// Locations of the system CA bundle on common distributions.
const SYSTEM_CA_PATHS: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Builds a TLS configuration that trusts the CAs in the PEM file `ca_file`. The default is the
/// file named by `SSL_CERT_FILE`, or else the system CA bundle.
///
/// # Errors
///
/// Fails if there is no such file, or if it contains no usable certificate.
pub fn load_tls_config(ca_file: Option<&Path>) -> Result<Arc<ClientConfig>, Error> {
    let path = ca_file
        .map(Path::to_owned)
        .or_else(system_ca_path)
        .ok_or(Error::NoSystemCa)?;
    let invalid_file = |reason: String| Error::InvalidCaFile {
        path: path.clone(),
        reason,
    };
    let certificates = CertificateDer::pem_file_iter(&path)
        .and_then(|certificates| certificates.collect::<Result<Vec<_>, _>>())
        .map_err(|error| invalid_file(error.to_string()))?;
    let mut roots = RootCertStore::empty();
    let reason = match roots.add_parsable_certificates(certificates) {
        (0, 0) => "the file contains no PEM certificates",
        (0, _) => "the file contains no valid CA certificates",
        _ => return Ok(Arc::new(config_trusting(roots))),
    };
    Err(invalid_file(reason.to_owned()))
}

/// Returns a configuration that rejects every server, for clients that use only plain HTTP.
pub fn config_without_trust() -> ClientConfig {
    config_trusting(RootCertStore::empty())
}

#[expect(
    deprecated,
    reason = "aws-lc-rs would add a second cryptography library"
)]
fn config_trusting(roots: RootCertStore) -> ClientConfig {
    ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default protocol versions")
        .with_root_certificates(roots)
        .with_no_client_auth()
}

fn system_ca_path() -> Option<PathBuf> {
    let from_env = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    from_env
        .into_iter()
        .chain(SYSTEM_CA_PATHS.iter().map(PathBuf::from))
        .find(|path| path.is_file())
}
