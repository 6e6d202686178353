//! Verification of device tokens, and the state that a node keeps for recent devices.
//!
//! A signature costs several times as much as a small write, so it is verified once and the token is
//! then found by its hash. Everything else about a token is checked again for each request.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cluster::auth::{DeviceToken, Issuer, device_hash};
use cluster::{Access, Cluster, Identity, Scope, TokenHash};
use device_token::{Claims, Error, PublicKey};
use model::Timestamp;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;

use super::quota::DeviceQuota;

/// Delay of the response to an invalid device token or an exceeded quota. A client that retries at
/// once then costs next to nothing.
pub(crate) const REJECTION_DELAY: Duration = Duration::from_millis(100);
/// Maximum length of a token in bytes.
const MAX_TOKEN_BYTES: usize = 8 << 10;
/// Maximum length of the claim `sub` in bytes.
const MAX_DEVICE_BYTES: usize = 255;

/// The verified tokens and the quotas of recent devices. All ports of a node share them.
pub struct DeviceRegistry {
    /// The tokens by their hash.
    tokens: RecentMap<DeviceToken>,
    /// The quotas by device hash. The keyed limiter of `governor` has no bound on its size.
    quotas: RecentMap<DeviceQuota>,
    /// Keeps half of the threads free of verifications.
    verification_permits: Semaphore,
    verifications: Counter,
    pub(crate) failed_logins: Counter,
    pub(crate) quota_rejections: Counter,
    pub(super) denied_devices: Gauge,
}

impl DeviceRegistry {
    /// Creates a registry that remembers between `capacity` and twice as many devices. It must be
    /// called on the runtime of the client connections.
    pub fn new(capacity: usize) -> Arc<DeviceRegistry> {
        let threads = tokio::runtime::Handle::current().metrics().num_workers();
        Arc::new(DeviceRegistry {
            tokens: RecentMap::new(capacity),
            quotas: RecentMap::new(capacity),
            verification_permits: Semaphore::new(threads.div_ceil(2)),
            verifications: Counter::default(),
            failed_logins: Counter::default(),
            quota_rejections: Counter::default(),
            denied_devices: Gauge::default(),
        })
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "alluvium_auth_failures",
            "Requests and logins with an invalid token",
            self.failed_logins.clone(),
        );
        registry.register(
            "alluvium_device_token_verifications",
            "Device tokens that had to be verified because they were not in the cache",
            self.verifications.clone(),
        );
        registry.register(
            "alluvium_device_tokens_cached",
            "Verified device tokens in the cache",
            self.tokens.size.clone(),
        );
        registry.register(
            "alluvium_device_quotas",
            "Devices whose usage is being counted",
            self.quotas.size.clone(),
        );
        registry.register(
            "alluvium_device_quota_rejections",
            "Requests and messages that exceeded the quota of their device",
            self.quota_rejections.clone(),
        );
        registry.register(
            "alluvium_denied_devices",
            "Entries in the deny list of all issuers",
            self.denied_devices.clone(),
        );
    }

    /// Returns the quota of the sender, if it is a device.
    pub(crate) fn quota(&self, access: &Access) -> Option<Arc<DeviceQuota>> {
        let Identity::Device(issuer, token) = &access.identity else {
            return None;
        };
        // A device of one customer must not use up the quota of another's with the same id.
        let scoped_key = access.scoped_key("");
        let key = scoped_key.as_ref().unwrap_or(&token.device_hash);
        let known = self
            .quotas
            .get(key)
            .filter(|quota| quota.has_rates_of(issuer));
        Some(known.unwrap_or_else(|| self.quotas.insert(key, DeviceQuota::new(issuer))))
    }

    /// Returns the token with this hash, if its signature was verified recently.
    pub(super) fn find(&self, hash: &TokenHash) -> Option<Arc<DeviceToken>> {
        self.tokens.get(hash)
    }

    /// Verifies the signature and the audience of `secret`, and remembers it under `hash`.
    pub(super) async fn verify(
        &self,
        cluster: &Cluster,
        secret: &str,
        hash: &TokenHash,
    ) -> Result<Arc<DeviceToken>, Error> {
        if secret.len() > MAX_TOKEN_BYTES {
            return Err(Error::Malformed(format!(
                "it is longer than {MAX_TOKEN_BYTES} bytes"
            )));
        }
        let name = device_token::unverified_issuer(secret)?;
        let issuers = cluster.token_service().issuers();
        let issuer = issuers.get(name.as_str()).ok_or(Error::WrongSignature)?;

        // The other ready tasks run between any two verifications.
        let _permit = self.verification_permits.acquire().await;
        tokio::task::yield_now().await;
        self.verifications.inc();

        for key in issuer.keys.iter().rev() {
            match device_token::verify(secret, &issuer.database, &PublicKey::from_pem(&key.pem)?) {
                Err(Error::WrongSignature) => {}
                claims => {
                    return Ok(self
                        .tokens
                        .insert(hash, to_token(claims?, issuer, &key.id)?));
                }
            }
        }
        Err(Error::WrongSignature)
    }
}

fn to_token(claims: Claims, issuer: &Issuer, key_id: &Arc<str>) -> Result<DeviceToken, Error> {
    if !(1..=MAX_DEVICE_BYTES).contains(&claims.sub.len()) {
        return Err(Error::Malformed(format!(
            "sub must have 1 to {MAX_DEVICE_BYTES} bytes"
        )));
    }
    Ok(DeviceToken {
        issuer: issuer.name.clone(),
        database: issuer.database.clone(),
        key_id: key_id.clone(),
        device_hash: device_hash(&issuer.name, &claims.sub),
        device: claims.sub,
        scope: to_scope(claims.scope_value, issuer)?,
        issued_s: claims.iat.0,
        not_before_s: claims.nbf.unwrap_or(claims.iat).0.max(claims.iat.0),
        expires_s: claims.exp.0,
        read_from: claims.read_from.map(|time| Timestamp::from_seconds(time.0)),
    })
}

/// Returns the scope for the claim `scope_value`. The claim is refused if it would limit nothing,
/// because its signer relies on it.
fn to_scope(value: Option<String>, issuer: &Issuer) -> Result<Option<Arc<Scope>>, Error> {
    let reason = match (&issuer.scope_tag, value) {
        (None, None) => return Ok(None),
        (Some(tag), Some(value)) => match Scope::new(tag, [value]) {
            Ok(scope) => return Ok(Some(Arc::new(scope))),
            Err(error) => error.to_string(),
        },
        (Some(tag), None) => format!("it is missing; set it to the value of the tag {tag}"),
        (None, Some(_)) => {
            "its issuer has no scope tag; leave it out, or create an issuer with --scope-tag"
                .to_owned()
        }
    };
    Err(Error::ScopeValue(reason))
}

/// Number of parts of a [`RecentMap`]. Each has its own lock, and grows and is freed on its own.
const STRIPES: usize = 64;

/// A bounded map that forgets the entries that were not used while `capacity` others were.
struct RecentMap<V> {
    stripes: Vec<Mutex<Generations<V>>>,
    stripe_capacity: usize,
    size: Gauge,
}

struct Generations<V> {
    current: HashMap<TokenHash, Arc<V>>,
    previous: HashMap<TokenHash, Arc<V>>,
}

impl<V> RecentMap<V> {
    fn new(capacity: usize) -> RecentMap<V> {
        let empty = || {
            Mutex::new(Generations {
                current: HashMap::new(),
                previous: HashMap::new(),
            })
        };
        RecentMap {
            stripes: std::iter::repeat_with(empty).take(STRIPES).collect(),
            stripe_capacity: capacity.div_ceil(STRIPES),
            size: Gauge::default(),
        }
    }

    fn get(&self, key: &TokenHash) -> Option<Arc<V>> {
        let mut stripe = self.stripes[key.bucket(STRIPES)].lock();
        if let Some(value) = stripe.current.get(key) {
            return Some(value.clone());
        }

        let value = stripe.previous.remove(key)?;
        drop(stripe);
        self.size.dec();
        Some(self.insert(key, value))
    }

    fn insert(&self, key: &TokenHash, value: impl Into<Arc<V>>) -> Arc<V> {
        let value = value.into();
        let mut stripe = self.stripes[key.bucket(STRIPES)].lock();
        if stripe.current.len() >= self.stripe_capacity {
            self.size.dec_by(stripe.previous.len() as i64);
            stripe.previous = std::mem::take(&mut stripe.current);
        }
        if stripe.current.insert(key.clone(), value.clone()).is_none() {
            self.size.inc();
        }
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_is_bounded_and_keeps_the_entry_that_is_in_use() {
        let map: RecentMap<u32> = RecentMap::new(10 * STRIPES);
        let key = |number: u32| TokenHash::from_secret(&number.to_string());
        for number in 0..10_000 {
            map.insert(&key(number), number);
            assert_eq!(map.get(&key(0)).as_deref(), Some(&0));
        }

        assert_eq!(map.get(&key(1)), None);
        let stripes = map.stripes.iter().map(Mutex::lock);
        let size: usize = stripes
            .map(|stripe| stripe.current.len() + stripe.previous.len())
            .sum();
        assert!(size <= 20 * STRIPES);
        assert_eq!(map.size.get(), size as i64);
    }
}
