//! Device tokens: JSON Web Tokens (RFC 7519) that are signed with ES256 or Ed25519.
//!
//! This crate reads keys, signs tokens and verifies their signatures. It reads no clock and knows
//! no issuers, so the caller decides whether the claims are acceptable.
//!
//! | Module | Contents |
//! |---|---|
//! | `keys` | key pairs and their PEM files |
//! | `provider` | the signature algorithms of `ring`, for `jsonwebtoken` |

mod keys;
mod provider;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::Header;
use jsonwebtoken::dangerous::insecure_decode_claims;
use serde::{Deserialize, Deserializer, Serialize};

pub use self::keys::{Algorithm, PrivateKey, PublicKey};

/// An invalid key or token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The text is not a public key of a supported algorithm.
    #[error(
        "invalid public key: expected one P-256 or Ed25519 key in PEM format ('BEGIN PUBLIC KEY'); \
         create it with 'alluvium issuer keygen' or 'openssl pkey -pubout'"
    )]
    InvalidPublicKey,
    /// The text is not a private key of a supported algorithm.
    #[error(
        "invalid private key: expected an unencrypted P-256 or Ed25519 key in PEM format; create \
         it with 'alluvium issuer keygen'"
    )]
    InvalidPrivateKey,
    /// The token cannot be decoded, or a claim is missing or has the wrong type.
    #[error(
        "{0:.200}; send a JWT with the strings iss, aud and sub and the Unix times iat and exp"
    )]
    Malformed(String),
    /// The key did not sign the token.
    #[error("no key of its issuer has signed it; check iss, and sign with ES256 or EdDSA")]
    WrongSignature,
    /// The token is for another database.
    #[error("aud is not the database of its issuer")]
    WrongAudience,
    /// The claim `scope_value` does not fit the issuer, for this reason.
    #[error("claim scope_value: {0}")]
    ScopeValue(String),
}

impl From<jsonwebtoken::errors::Error> for Error {
    fn from(error: jsonwebtoken::errors::Error) -> Error {
        Error::Malformed(error.to_string())
    }
}

/// A time in seconds since the Unix epoch. A fraction is rounded up when it is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct UnixTime(pub i64);

impl<'de> Deserialize<'de> for UnixTime {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<UnixTime, D::Error> {
        f64::deserialize(from).map(|seconds| UnixTime(seconds.ceil() as i64))
    }
}

/// The claims of a device token, other than its audience.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// The name of the issuer.
    pub iss: String,
    /// The device, as the value of the routing tag.
    pub sub: String,
    /// The time of signing.
    pub iat: UnixTime,
    /// The expiry.
    pub exp: UnixTime,
    /// The start of the validity, if that is later than `iat`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nbf: Option<UnixTime>,
    /// The time of the earliest row that the device may read. Without it, it reads nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_from: Option<UnixTime>,
    /// The value of the issuer's scope tag in the device's rows, if the issuer has such a tag.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scope_value: Option<String>,
}

impl Claims {
    /// Returns the claims of a token that only writes, from `now` for `lifetime_s` seconds.
    pub fn new(issuer: &str, device: &str, now: UnixTime, lifetime_s: i64) -> Claims {
        Claims {
            iss: issuer.to_owned(),
            sub: device.to_owned(),
            iat: now,
            exp: UnixTime(now.0.saturating_add(lifetime_s)),
            nbf: None,
            read_from: None,
            scope_value: None,
        }
    }
}

/// Returns whether `secret` has the three parts of a JWT.
pub fn is_jwt(secret: &str) -> bool {
    secret.split('.').count() == 3
}

/// Returns the issuer that `token` names. It only selects the keys for [`verify`].
pub fn unverified_issuer(token: &str) -> Result<String, Error> {
    Ok(insecure_decode_claims::<Claims>(token)?.iss)
}

/// Returns a token with `claims` for `database`.
pub fn sign(claims: &Claims, database: &str, key: &PrivateKey) -> String {
    #[derive(Serialize)]
    struct Payload<'a> {
        aud: &'a str,
        #[serde(flatten)]
        claims: &'a Claims,
    }

    provider::install();
    let header = Header::new(key.public_key().algorithm().into());
    let payload = Payload {
        aud: database,
        claims,
    };
    jsonwebtoken::encode(&header, &payload, &key.encoding_key())
        .expect("the key was validated when it was read")
}

/// Returns the claims of `token` if `key` signed it for `database`. It checks none of the times.
/// The key alone determines the algorithm.
pub fn verify(token: &str, database: &str, key: &PublicKey) -> Result<Claims, Error> {
    #[derive(Deserialize)]
    #[serde(
        untagged,
        expecting = "aud is neither a string nor an array of strings"
    )]
    enum Audience {
        One(String),
        Several(Vec<String>),
    }

    #[derive(Deserialize)]
    struct Payload {
        aud: Audience,
    }

    verify_signature(token, key)?;
    let claims = insecure_decode_claims(token)?;
    let is_for_database = match insecure_decode_claims::<Payload>(token)?.aud {
        Audience::One(name) => name == database,
        Audience::Several(names) => names.iter().any(|name| name == database),
    };
    is_for_database
        .then_some(claims)
        .ok_or(Error::WrongAudience)
}

/// Checks the header and the signature. `jsonwebtoken` cannot parse a header with `Ed25519`.
fn verify_signature(token: &str, key: &PublicKey) -> Result<(), Error> {
    /// The parameters that matter. A key in the header is never read.
    #[derive(Deserialize)]
    struct Parameters {
        alg: String,
        b64: Option<bool>,
        crit: Option<Vec<String>>,
    }

    let malformed = |reason: &str| Error::Malformed(reason.to_owned());
    let Some((message, signature)) = token.rsplit_once('.').filter(|_| is_jwt(token)) else {
        return Err(malformed("it does not have three parts"));
    };
    let header = message.split('.').next().unwrap_or_default();
    let header = URL_SAFE_NO_PAD
        .decode(header)
        .map_err(|error| malformed(&error.to_string()))?;
    let Parameters { alg, b64, crit } =
        serde_json::from_slice(&header).map_err(|error| malformed(&error.to_string()))?;

    // An unknown critical extension invalidates a token (RFC 7515, section 4.1.11, and RFC 7797).
    if b64 == Some(false) || crit.is_some_and(|names| names != ["b64"] || b64.is_none()) {
        return Err(malformed(
            "its header has an unsupported extension (crit or b64)",
        ));
    }

    provider::install();
    let algorithm = key.algorithm();
    let is_signed = algorithm.names().contains(&alg.as_str())
        && jsonwebtoken::crypto::verify(
            signature,
            message.as_bytes(),
            &key.decoding_key(),
            algorithm.into(),
        )?;
    is_signed.then_some(()).ok_or(Error::WrongSignature)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_signing_key_and_the_audience_verify_a_token() {
        let keys: Vec<PrivateKey> = [Algorithm::Es256, Algorithm::EdDsa]
            .repeat(2)
            .into_iter()
            .map(PrivateKey::generate)
            .collect();
        let claims = Claims::new("vendor", "w1", UnixTime(10), 60);

        for key in &keys {
            let reloaded = PrivateKey::from_pem(&key.to_pem()).unwrap();
            let public = PublicKey::from_pem(&key.public_key().to_pem()).unwrap();
            let token = sign(&claims, "home", &reloaded);

            assert_eq!(verify(&token, "home", &public).as_ref(), Ok(&claims));
            assert_eq!(verify(&token, "work", &public), Err(Error::WrongAudience));
            for other in keys
                .iter()
                .map(PrivateKey::public_key)
                .filter(|other| **other != public)
            {
                assert_eq!(verify(&token, "home", other), Err(Error::WrongSignature));
            }
            assert!(PublicKey::from_pem(&key.to_pem()).is_err());
        }
    }
}
