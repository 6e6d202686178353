//! Device tokens: JSON Web Tokens (RFC 7519) that are signed with ES256 or EdDSA.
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

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Header, Validation};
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
        match error.kind() {
            ErrorKind::InvalidSignature | ErrorKind::InvalidAlgorithm => Error::WrongSignature,
            ErrorKind::InvalidAudience => Error::WrongAudience,
            _ => Error::Malformed(error.to_string()),
        }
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
    Ok(jsonwebtoken::dangerous::insecure_decode_claims::<Claims>(token)?.iss)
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
    provider::install();
    let mut validation = Validation::new(key.algorithm().into());
    validation.validate_exp = false;
    validation.set_required_spec_claims(&["aud"]);
    validation.set_audience(&[database]);
    Ok(jsonwebtoken::decode(token, &key.decoding_key(), &validation)?.claims)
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
