//! Connects `jsonwebtoken` to `ring`, which TLS already uses. Its own providers would add a second
//! cryptographic library, and algorithms that must never be accepted.

use jsonwebtoken::Algorithm;
use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::signature::{Error, Signer, Verifier};
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, ED25519, EcdsaKeyPair,
    Ed25519KeyPair, KeyPair as _, UnparsedPublicKey,
};

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |&algorithm, key| {
        let pair = KeyPair::new(algorithm, key.as_bytes()).ok_or(ErrorKind::InvalidKeyFormat)?;
        Ok(Box::new(pair))
    },
    verifier_factory: |&algorithm, key| {
        let raw = key.try_get_as_bytes()?.to_vec();
        let key = match algorithm {
            Algorithm::ES256 => UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, raw),
            Algorithm::EdDSA => UnparsedPublicKey::new(&ED25519, raw),
            _ => return Err(ErrorKind::InvalidAlgorithm.into()),
        };
        Ok(Box::new(VerifyingKey { algorithm, key }))
    },
    // These serve only JSON Web Keys, which are never read from a token.
    key_utils: KeyUtils::new_unimplemented(),
};

/// Makes this the provider of the process. Later calls have no effect.
pub(crate) fn install() {
    let _ = PROVIDER.install_default();
}

/// A parsed private key.
pub(crate) enum KeyPair {
    Es256(EcdsaKeyPair),
    EdDsa(Ed25519KeyPair),
}

impl KeyPair {
    /// Parses a PKCS #8 key. Returns `None` unless it is a valid key for `algorithm`.
    pub(crate) fn new(algorithm: Algorithm, pkcs8: &[u8]) -> Option<KeyPair> {
        let pair = match algorithm {
            Algorithm::ES256 => {
                let random = SystemRandom::new();
                EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8, &random)
                    .map(KeyPair::Es256)
            }
            Algorithm::EdDSA => {
                Ed25519KeyPair::from_pkcs8_maybe_unchecked(pkcs8).map(KeyPair::EdDsa)
            }
            _ => return None,
        };
        pair.ok()
    }

    pub(crate) fn public_key(&self) -> &[u8] {
        match self {
            KeyPair::Es256(pair) => pair.public_key().as_ref(),
            KeyPair::EdDsa(pair) => pair.public_key().as_ref(),
        }
    }
}

impl Signer<Vec<u8>> for KeyPair {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature = match self {
            KeyPair::Es256(pair) => pair
                .sign(&SystemRandom::new(), message)
                .map_err(|_| Error::new())?,
            KeyPair::EdDsa(pair) => pair.sign(message),
        };
        Ok(signature.as_ref().to_vec())
    }
}

impl JwtSigner for KeyPair {
    fn algorithm(&self) -> Algorithm {
        match self {
            KeyPair::Es256(_) => Algorithm::ES256,
            KeyPair::EdDsa(_) => Algorithm::EdDSA,
        }
    }
}

struct VerifyingKey {
    algorithm: Algorithm,
    key: UnparsedPublicKey<Vec<u8>>,
}

impl Verifier<Vec<u8>> for VerifyingKey {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), Error> {
        self.key
            .verify(message, signature)
            .map_err(|_| Error::new())
    }
}

impl JwtVerifier for VerifyingKey {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}
