//! Detection of archived objects: those in S3 Glacier or in Azure's archive tier.
//!
//! An archived object is listed with its size, but cannot be read until its owner restores it.
//! `object_store` does not report storage classes, so the test is a read of the first byte.

use std::error::Error as _;

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, RetryError};

/// The codes in the XML error with which S3 and Azure refuse to read an archived object.
const ERROR_CODES: [&str; 3] = [
    "<Code>InvalidObjectState</Code>",
    "<Code>BlobArchived</Code>",
    "<Code>BlobBeingRehydrated</Code>",
];
const CONCURRENT_PROBES: usize = 32;

/// Returns whether a read has failed with `error` because its object is archived.
pub fn is_archived(error: &Error) -> bool {
    std::iter::successors(error.source(), |&cause| cause.source())
        .find_map(|cause| cause.downcast_ref::<RetryError>()?.body())
        .is_some_and(|body| ERROR_CODES.iter().any(|code| body.contains(code)))
}

/// Returns the archived ones among `keys`, in their order. No object may be empty.
///
/// An object that is missing, or that the credentials may not read, does not count as archived.
///
/// # Errors
///
/// Fails if the store does.
pub async fn find_archived(store: &dyn ObjectStore, keys: Vec<Path>) -> Result<Vec<Path>, Error> {
    let probe = move |key: Path| async move {
        match store.get_range(&key, 0..1).await {
            Err(error) if is_archived(&error) => Ok(Some(key)),
            Ok(_) | Err(Error::NotFound { .. } | Error::PermissionDenied { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    };
    let probes = stream::iter(keys)
        .map(probe)
        .buffered(CONCURRENT_PROBES)
        .try_collect::<Vec<Option<Path>>>()
        .boxed();
    Ok(probes.await?.into_iter().flatten().collect())
}
