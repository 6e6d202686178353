//! TLS trust configuration: a CA file, or else the system's CAs.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use rustls_native_certs::{ErrorKind, load_native_certs};

use crate::error::Error;

/// Builds a TLS configuration that trusts the CAs in the PEM file `ca_file`. The default is
/// [`load_system_roots`].
///
/// # Errors
///
/// Fails if there is no such file, or if it contains no usable certificate.
pub fn load_tls_config(ca_file: Option<&Path>) -> Result<Arc<ClientConfig>, Error> {
    let Some(path) = ca_file else {
        return Ok(Arc::new(config_trusting(load_system_roots()?)));
    };
    let invalid_file = |reason: String| Error::InvalidCaFile {
        path: path.to_owned(),
        reason,
    };
    let certificates = CertificateDer::pem_file_iter(path)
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

/// Loads the CAs that `SSL_CERT_FILE` and `SSL_CERT_DIR` name, or else those of the system.
///
/// # Errors
///
/// Fails if there is no usable certificate.
pub fn load_system_roots() -> Result<RootCertStore, Error> {
    let mut loaded = load_native_certs();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(loaded.certs);
    match loaded.errors.pop().map(|error| error.kind) {
        _ if !roots.is_empty() => Ok(roots),
        Some(ErrorKind::Io { inner, path }) => Err(Error::InvalidCaFile {
            path,
            reason: format!("{inner}; correct or unset SSL_CERT_FILE and SSL_CERT_DIR"),
        }),
        _ => Err(Error::NoSystemCa),
    }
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
