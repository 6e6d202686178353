//! The location of an object store, for backups and for the tier.
//!
//! ```text
//! file:///var/lib/alluvium-history    a directory, which the first write creates
//! s3://bucket/prefix                  S3 or a compatible service, configured by AWS_* variables
//! ```

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ObjectStore, RetryConfig};
use url::Url;

/// Maximum duration of one request. It is long enough to send a part of 16 MiB at 1 Mbit/s.
const REQUEST_TIMEOUT: &str = "150s";

/// A validated `file://` or `s3://` URL. It contains no credentials, so it may be logged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectStoreUrl {
    url: Url,
    /// The directory, or the prefix within the bucket.
    prefix: Path,
}

impl FromStr for ObjectStoreUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<ObjectStoreUrl, String> {
        let invalid = |reason: &dyn fmt::Display| {
            format!(
                "invalid object store URL: {reason}; use file:///absolute/path or \
                 s3://bucket/prefix"
            )
        };

        let url = Url::parse(text).map_err(|error| invalid(&error))?;
        let has_credentials = !url.username().is_empty() || url.password().is_some();
        if has_credentials || url.port().is_some() || url.query().is_some() {
            return Err(invalid(
                &"credentials, endpoints and options belong in the AWS_* variables",
            ));
        }
        if url.fragment().is_some() {
            return Err(invalid(&"a '#' must be written as %23"));
        }

        match (url.scheme(), url.host_str()) {
            ("file", None) if text.contains("://") => {}
            ("file", _) => return Err(invalid(&"the path is not absolute")),
            ("s3", Some(_)) => {}
            ("s3", None) => return Err(invalid(&"it names no bucket")),
            (scheme, _) => return Err(invalid(&format!("unsupported scheme '{scheme}'"))),
        }
        let prefix = Path::from_url_path(url.path()).map_err(|error| invalid(&error))?;
        Ok(ObjectStoreUrl { url, prefix })
    }
}

impl fmt::Display for ObjectStoreUrl {
    /// Writes the URL without a trailing slash.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.url.as_str();
        f.write_str(text.strip_suffix('/').unwrap_or(text))
    }
}

impl ObjectStoreUrl {
    /// Returns the directory of a `file://` URL.
    pub fn directory(&self) -> Option<PathBuf> {
        (self.url.scheme() == "file").then(|| PathBuf::from(format!("/{}", self.prefix)))
    }

    /// Returns the URL of the objects of one cluster in this store.
    pub(crate) fn for_cluster(&self, cluster_id: u128) -> ObjectStoreUrl {
        format!("{self}/{cluster_id:032x}")
            .parse()
            .expect("a valid URL stays valid with another path segment")
    }

    /// Returns a client whose paths are relative to this URL. No request is sent, and nothing is
    /// created.
    ///
    /// A completed write is durable: a `file://` store syncs the file and its directories. An S3
    /// request that fails transiently is retried for up to `retry_for`.
    ///
    /// # Errors
    ///
    /// Fails if the `AWS_*` variables are invalid.
    pub fn open(&self, retry_for: Duration) -> object_store::Result<Arc<dyn ObjectStore>> {
        let prefix = self.prefix.clone();
        match self.url.host_str() {
            Some(bucket) => Ok(Arc::new(PrefixStore::new(
                open_bucket(bucket, retry_for)?,
                prefix,
            ))),
            None => Ok(Arc::new(PrefixStore::new(
                LocalFileSystem::new().with_fsync(true),
                prefix,
            ))),
        }
    }
}

fn open_bucket(bucket: &str, retry_for: Duration) -> object_store::Result<AmazonS3> {
    // The HTTP client panics without a default provider. An error means that one is installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_retry(RetryConfig {
            retry_timeout: retry_for,
            ..RetryConfig::default()
        });
    if std::env::var_os("AWS_TIMEOUT").is_none() {
        let timeout = AmazonS3ConfigKey::Client(ClientConfigKey::Timeout);
        builder = builder.with_config(timeout, REQUEST_TIMEOUT);
    }
    let endpoint = builder
        .get_config_value(&AmazonS3ConfigKey::S3Endpoint)
        .or_else(|| builder.get_config_value(&AmazonS3ConfigKey::Endpoint));
    // As with the AWS tools, naming an http:// endpoint is enough to allow it.
    if endpoint.is_some_and(|endpoint| endpoint.starts_with("http://")) {
        builder = builder.with_allow_http(true);
    }
    builder.build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_absolute_directories_and_buckets_are_accepted() {
        let url: ObjectStoreUrl = "file:///var/cold%20data/".parse().unwrap();
        assert_eq!(url.directory(), Some(PathBuf::from("/var/cold data")));
        assert_eq!(url.to_string(), "file:///var/cold%20data");
        let url: ObjectStoreUrl = "s3://bucket".parse().unwrap();
        assert_eq!(url.directory(), None);
        for text in [
            "/var/cold",
            "file://cold/data",
            "file:cold",
            "s3:///prefix",
            "s3://key:secret@bucket",
            "gs://bucket",
        ] {
            let error = text.parse::<ObjectStoreUrl>().unwrap_err();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
