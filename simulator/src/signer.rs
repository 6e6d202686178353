//! Gives each simulated device its own token, as the backend of a vendor would.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use device_token::{Claims, PrivateKey, UnixTime};
use model::Timestamp;

use crate::fleet::PointInfo;

/// Lifetime of a token in seconds. It is short, because the limit of the issuer is unknown.
const LIFETIME_S: i64 = 600;

/// Signs the token of a device when it first sends, and again after half of its lifetime.
#[derive(Debug)]
pub struct TokenSigner {
    issuer: String,
    key: PrivateKey,
    clock: fn() -> Timestamp,
    /// The latest token of each device, by its index in the fleet.
    tokens: Mutex<HashMap<u32, SignedToken>>,
}

#[derive(Debug)]
struct SignedToken {
    text: Arc<str>,
    renew_at_s: i64,
}

impl TokenSigner {
    /// Creates a signer for the issuer of this name. `clock` returns the real time.
    pub fn new(issuer: &str, key: PrivateKey, clock: fn() -> Timestamp) -> TokenSigner {
        TokenSigner {
            issuer: issuer.to_owned(),
            key,
            clock,
            tokens: Mutex::default(),
        }
    }

    /// Returns a valid token for the device of `point`.
    pub(crate) fn token(&self, database: &str, point: &PointInfo) -> Arc<str> {
        let now_s = (self.clock)().seconds();
        let mut tokens = self.tokens.lock().expect("no sender panicked");
        if let Some(token) = tokens
            .get(&point.device)
            .filter(|token| now_s < token.renew_at_s)
        {
            return token.text.clone();
        }

        let device = point.kind.device_id(point.device);
        let claims = Claims::new(&self.issuer, &device, UnixTime(now_s), LIFETIME_S);
        let text: Arc<str> = device_token::sign(&claims, database, &self.key).into();
        tokens.insert(
            point.device,
            SignedToken {
                text: text.clone(),
                renew_at_s: now_s + LIFETIME_S / 2,
            },
        );
        text
    }
}
