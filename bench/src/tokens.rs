//! The tokens of the load generator's requests.

use std::collections::HashMap;
use std::time::UNIX_EPOCH;

use device_token::{Claims, PrivateKey, UnixTime};

/// The name of the issuer and of its database.
const NAME: &str = "bench";
const DAY_S: i64 = 86_400;

/// The source of each request's token.
pub(crate) enum Tokens {
    /// All requests have this token, if any.
    Shared(Option<String>),
    /// A request has the token of the device in its first line.
    PerDevice {
        key: PrivateKey,
        /// The tokens that have been signed, by device.
        signed: HashMap<String, String>,
    },
}

impl Tokens {
    /// Returns the token for the request with `body`.
    pub(crate) fn token_for(&mut self, body: &[u8]) -> Option<&str> {
        let (key, signed) = match self {
            Tokens::Shared(token) => return token.as_deref(),
            Tokens::PerDevice { key, signed } => (key, signed),
        };

        let (_, rest) = std::str::from_utf8(body).ok()?.split_once("device_id=")?;
        let device = rest.split([',', ' ']).next()?;
        Some(signed.entry(device.to_owned()).or_insert_with(|| {
            // EdDSA is deterministic, so a device keeps its token from one load to the next.
            let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() as i64;
            let midnight = UnixTime(now_s - now_s % DAY_S);
            device_token::sign(&Claims::new(NAME, device, midnight, 2 * DAY_S), NAME, key)
        }))
    }
}
