//! The location of an object store, for backups and for the tier.
//!
//! ```text
//! file:///var/lib/alluvium-history    a directory, which the first write creates
//! s3://bucket/prefix                  S3 or a compatible service, configured by AWS_* variables
//! gs://bucket/prefix                  Google Cloud Storage, configured by GOOGLE_* variables
//! az://container/prefix               Azure Blob Storage, configured by AZURE_* variables
//! ```

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzure, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorage, GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ObjectStore, RetryConfig};
use url::Url;

/// Maximum duration of one request. It is long enough to send a part of 16 MiB at 1 Mbit/s.
const REQUEST_TIMEOUT: &str = "150s";
/// A shorter value of a variable is not a key, and could be any word of a message.
const MIN_SECRET_BYTES: usize = 16;

/// A validated URL of a store. It contains no credentials, so it may be logged.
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
                "invalid object store URL: {reason}; use file:///absolute/path, \
                 s3://bucket/prefix, gs://bucket/prefix or az://container/prefix"
            )
        };

        let url = Url::parse(text).map_err(|error| invalid(&error))?;
        if !matches!(url.scheme(), "file" | "s3" | "gs" | "az") {
            return Err(invalid(&format!("unsupported scheme '{}'", url.scheme())));
        }
        let has_credentials = !url.username().is_empty() || url.password().is_some();
        if has_credentials || url.port().is_some() || url.query().is_some() {
            let variables = variables_of(url.scheme());
            return Err(invalid(&format!(
                "credentials, endpoints and options belong in the {variables} variables"
            )));
        }
        if url.fragment().is_some() {
            return Err(invalid(&"a '#' must be written as %23"));
        }

        match (url.scheme(), url.host_str()) {
            ("file", None) if text.contains("://") => {}
            ("file", _) => return Err(invalid(&"the path is not absolute")),
            (_, Some(_)) => {}
            (_, None) => return Err(invalid(&"it names no bucket")),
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

    /// Returns the pattern of the environment variables that configure the store, such as `AWS_*`.
    pub fn variables(&self) -> &'static str {
        variables_of(self.url.scheme())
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
    /// A completed write is durable: a `file://` store syncs the file and its directories. A
    /// request to a service that fails transiently is retried for up to `retry_for`.
    ///
    /// # Errors
    ///
    /// Fails if its [variables](Self::variables) are invalid.
    pub fn open(&self, retry_for: Duration) -> object_store::Result<Arc<dyn ObjectStore>> {
        self.build(retry_for).map_err(|error| match error {
            object_store::Error::Generic { store, source } => object_store::Error::Generic {
                store,
                source: self.hide_values(source.to_string()).into(),
            },
            error => error,
        })
    }

    /// Replaces the values of this store's variables in `message` with their names. The library quotes a
    /// value that it cannot use, which may be a key in the wrong variable.
    fn hide_values(&self, mut message: String) -> String {
        let prefix = self.variables().trim_end_matches('*');
        for (name, value) in std::env::vars_os() {
            let name = name.to_string_lossy();
            if name.starts_with(prefix) && value.len() >= MIN_SECRET_BYTES {
                message = message.replace(&*value.to_string_lossy(), &format!("${name}"));
            }
        }
        message
    }

    fn build(&self, retry_for: Duration) -> object_store::Result<Arc<dyn ObjectStore>> {
        let prefix = self.prefix.clone();
        let Some(bucket) = self.url.host_str() else {
            let directory = LocalFileSystem::new().with_fsync(true);
            return Ok(Arc::new(PrefixStore::new(directory, prefix)));
        };

        // The HTTP client panics without a default provider. An error means that one is installed.
        #[expect(
            deprecated,
            reason = "aws-lc-rs would add a second cryptography library"
        )]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let retry = RetryConfig {
            retry_timeout: retry_for,
            ..RetryConfig::default()
        };
        Ok(match self.url.scheme() {
            "gs" => Arc::new(PrefixStore::new(open_google(bucket, retry)?, prefix)),
            "az" => Arc::new(PrefixStore::new(open_azure(bucket, retry)?, prefix)),
            _ => Arc::new(PrefixStore::new(open_s3(bucket, retry)?, prefix)),
        })
    }
}

fn variables_of(scheme: &str) -> &'static str {
    match scheme {
        "gs" => "GOOGLE_*",
        "az" => "AZURE_*",
        _ => "AWS_*",
    }
}

/// As with the AWS tools, naming an `http://` endpoint is enough to allow it.
fn is_plain_http(endpoint: Option<String>) -> bool {
    endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"))
}

fn open_google(bucket: &str, retry: RetryConfig) -> object_store::Result<GoogleCloudStorage> {
    let mut builder = GoogleCloudStorageBuilder::from_env()
        .with_bucket_name(bucket)
        .with_retry(retry);
    if std::env::var_os("GOOGLE_TIMEOUT").is_none() {
        let timeout = GoogleConfigKey::Client(ClientConfigKey::Timeout);
        builder = builder.with_config(timeout, REQUEST_TIMEOUT);
    }
    builder.build()
}

fn open_azure(container: &str, retry: RetryConfig) -> object_store::Result<MicrosoftAzure> {
    let mut builder = MicrosoftAzureBuilder::from_env()
        .with_container_name(container)
        .with_retry(retry);
    if std::env::var_os("AZURE_TIMEOUT").is_none() {
        let timeout = AzureConfigKey::Client(ClientConfigKey::Timeout);
        builder = builder.with_config(timeout, REQUEST_TIMEOUT);
    }
    if is_plain_http(builder.get_config_value(&AzureConfigKey::Endpoint)) {
        builder = builder.with_allow_http(true);
    }

    let has_account = builder
        .get_config_value(&AzureConfigKey::AccountName)
        .is_some();
    builder.build().map_err(|error| match error {
        object_store::Error::Generic { store, source } if !has_account => {
            let message = format!(
                "{source}; set AZURE_STORAGE_ACCOUNT_NAME, and AZURE_STORAGE_ACCOUNT_KEY for a key \
                 (a connection string is not read)"
            );
            object_store::Error::Generic {
                store,
                source: message.into(),
            }
        }
        error => error,
    })
}

fn open_s3(bucket: &str, retry: RetryConfig) -> object_store::Result<AmazonS3> {
    let mut builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_retry(retry);
    if std::env::var_os("AWS_TIMEOUT").is_none() {
        let timeout = AmazonS3ConfigKey::Client(ClientConfigKey::Timeout);
        builder = builder.with_config(timeout, REQUEST_TIMEOUT);
    }
    let endpoint = builder
        .get_config_value(&AmazonS3ConfigKey::S3Endpoint)
        .or_else(|| builder.get_config_value(&AmazonS3ConfigKey::Endpoint));
    if is_plain_http(endpoint) {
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
            "az://container@account.blob.core.windows.net",
            "gs:///prefix",
            "ftp://bucket",
        ] {
            let error = text.parse::<ObjectStoreUrl>().unwrap_err();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
